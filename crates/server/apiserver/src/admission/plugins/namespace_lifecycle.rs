//! NamespaceLifecycle: rejects creation in a missing or terminating namespace, and deletion of the system namespaces.

use api_machinery::status::{ApiError, Cause};
use api_machinery::value_ext::ValueExt;

use super::{forbidden, object_name};
use crate::types::{AdmissionRequest, Lookup, Operation};

const IMMORTAL_NAMESPACES: [&str; 3] = ["default", "kube-system", "kube-public"];

pub async fn admit(lookup: &dyn Lookup, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if request.resource.group.is_empty() && request.resource.plural == "namespaces" {
        if request.operation == Operation::Delete && IMMORTAL_NAMESPACES.contains(&object_name(request)) {
            return Err(forbidden(request, "this namespace may not be deleted"));
        }
        return Ok(());
    }

    let namespace = request.info.namespace.as_str();
    // An access review must not reveal whether a namespace exists (upstream's `isAccessReview`).
    let is_review = request.resource.group == "authorization.k8s.io";
    let adds_content = matches!(request.operation, Operation::Create | Operation::Update);
    if namespace.is_empty() || !adds_content || is_review {
        return Ok(());
    }

    let Some(found) = lookup.get("", "namespaces", "", namespace).await? else {
        return Err(ApiError::not_found("", "namespaces", namespace));
    };
    // Updates must go on in a terminating namespace, or no finalizer could be removed.
    if request.operation != Operation::Create || found.str_at("/status/phase") != "Terminating" {
        return Ok(());
    }

    // Controllers recognize the cause, and stop retrying.
    let why = format!("unable to create new content in namespace {namespace} because it is being terminated");
    Err(forbidden(request, why).with_cause(Cause {
        reason: "NamespaceTerminating".to_owned(),
        message: format!("namespace {namespace} is being terminated"),
        field: "metadata.namespace".to_owned(),
    }))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Objects, Write, resource};
    use super::*;
    use api_machinery::resource::Scope;
    use serde_json::json;

    #[tokio::test]
    async fn namespaces_come_first_and_go_last() {
        let lookup = Objects::of(&[
            ("", "namespaces", json!({"metadata": {"name": "a"}, "status": {"phase": "Active"}})),
            ("", "namespaces", json!({"metadata": {"name": "z"}, "status": {"phase": "Terminating"}})),
        ]);
        let table = [
            (Operation::Create, "a", None),
            (Operation::Create, "b", Some("namespaces \"b\" not found")),
            (
                Operation::Create,
                "z",
                Some(
                    "pods \"p\" is forbidden: unable to create new content in namespace z because it is being terminated",
                ),
            ),
            (Operation::Update, "z", None),
            (Operation::Delete, "z", None),
            (Operation::Delete, "b", None),
            (Operation::Connect, "b", None),
        ];
        for (operation, namespace, want) in table {
            let pod = json!({"metadata": {"name": "p"}});
            let mut write = Write::new(
                operation,
                resource("", "Pod", "pods", Scope::Namespaced),
                namespace,
                Some(pod),
                None,
            );
            let error = admit(&*lookup, &write.request()).await.err();
            assert_eq!(error.as_ref().map(ApiError::message), want, "{operation:?} in {namespace}");
            if error.as_ref().is_some_and(|error| error.code() == 403) {
                let causes = error.and_then(|error| error.details().map(|details| details.causes.clone()));
                assert_eq!(causes.expect("a cause")[0].reason, "NamespaceTerminating");
            }
        }
        for (name, refused) in
            [("default", true), ("kube-system", true), ("a", false), ("kube-node-lease", false)]
        {
            let old = json!({"metadata": {"name": name}});
            let namespaces = resource("", "Namespace", "namespaces", Scope::Cluster);
            let mut write = Write::new(Operation::Delete, namespaces, "", None, Some(old));
            assert_eq!(admit(&*lookup, &write.request()).await.is_err(), refused, "{name}");
        }
    }
}
