//! Classifies API errors for controllers.

pub(crate) use api_client::errors::is_conflict;

/// The object or its namespace does not exist.
pub(crate) fn is_not_found(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

/// A 404 that names the missing object. Any other 404 may only mean that the resource is not served in this version, as
/// during the upgrade of a CRD, and says nothing about the object.
pub(crate) fn is_object_not_found(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };
    status.code == 404 && status.details.as_ref().is_some_and(|details| !details.name.is_empty())
}

/// A 405: the resource does not implement the verb.
pub(crate) fn is_method_not_allowed(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 405)
}

/// Whether a failed write may have taken effect: there was no response, or a 5xx.
pub(crate) fn outcome_is_unknown(error: &kube::Error) -> bool {
    !matches!(error, kube::Error::Api(status) if status.code < 500)
}

/// The namespace is terminating and rejects new objects.
pub(crate) fn is_namespace_terminating(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    causes.any(|cause| cause.reason == "NamespaceTerminating")
}

/// Whether a create failed because the name is taken. A resourceVersion conflict has the same code.
pub(crate) fn is_already_exists(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.reason == "AlreadyExists")
}

/// The server's message, for conditions and events.
pub(crate) fn message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) if !status.message.is_empty() => status.message.clone(),
        error => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_404_with_a_name_is_about_the_object() {
        for (details, expected) in [(json!({"name": "a"}), true), (json!({}), false), (json!(null), false)] {
            let status = json!({"code": 404, "reason": "NotFound", "details": details});
            let error = kube::Error::Api(serde_json::from_value(status).expect("a Status"));
            assert_eq!(is_object_not_found(&error), expected, "{details}");
        }
    }
}
