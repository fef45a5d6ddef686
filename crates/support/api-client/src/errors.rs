//! Classifies the API server's errors.

/// Whether a write failed because the object has changed, already exists, or was replaced by another with its name.
///
/// All of these are a 409, except that a patch with the UID of a replaced object is invalid.
pub fn is_conflict(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };

    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    status.code == 409 || (status.code == 422 && causes.any(|cause| cause.field == "metadata.uid"))
}

/// Whether the object is gone or [has changed](is_conflict), so that a watch will show what to do next.
pub fn is_outdated(error: &kube::Error) -> bool {
    is_conflict(error) || matches!(error, kube::Error::Api(status) if status.code == 404)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn of_invalid_fields_only_the_uid_is_a_conflict() {
        for (field, expected) in [("metadata.uid", true), ("spec.replicas", false)] {
            let status = json!({"code": 422, "details": {"causes": [{"field": field}]}});
            let error = kube::Error::Api(serde_json::from_value(status).expect("a Status"));
            assert_eq!(is_conflict(&error), expected, "{field}");
        }
    }
}
