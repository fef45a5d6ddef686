//! Protects the annotations by which local-path volumes are backed up, restored and moved.

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use pod_rules::volume_record::RECORD;
use pod_rules::volume_status::{Action, REQUEST, Request};
use serde_json::Value;

use super::write::{Authority, Write, permission};
use crate::auth::authz::Authorizer;
use crate::auth::authz::bootstrap_policy::CONTROLLER_MANAGER;
use crate::auth::authz::rbac::{self, SubjectKind};
use crate::types::{AdmissionRequest, Lookup, Operation, RequestInfo};

const CONTROLLERS_GROUP: &str = "system:serviceaccounts:kube-system";
/// They create PVCs from templates, and may have any rights.
const TEMPLATE_CONTROLLERS: [&str; 3] = [
    CONTROLLER_MANAGER,
    "system:serviceaccount:kube-system:ephemeral-volume-controller",
    "system:serviceaccount:kube-system:statefulset-controller",
];

/// Writes into a request to undelete a volume since when its user has had access. Like the history, the controller then gives
/// nobody what was deleted before that.
pub async fn mark_undeletion(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    request: &mut AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let write = Write { lookup, authorizer, request };
    let [old, new] = write.versions().map(|claim| meta::annotation(claim, REQUEST));
    // Validation refuses one that does not decode.
    let Some(Ok(mut order)) = new.map(Request::decode) else { return Ok(()) };
    if old == new || order.action != Action::Undelete {
        return Ok(());
    }

    // A controller copies the request from a template, such as a StatefulSet's, whose author is unknown.
    let user = write.request.user;
    let copies_templates = TEMPLATE_CONTROLLERS.contains(&user.name.as_str());
    if !copies_templates && write.user_has(Authority::Administrator).await? {
        return Ok(());
    }
    if copies_templates || user.in_group(CONTROLLERS_GROUP) {
        order.access_since = Some(u64::MAX);
    } else {
        order.access_since = Some(find_oldest_access(&write).await?);
    }
    let text = serde_json::to_string(&order).map_err(ApiError::internal)?;
    if let Some(claim) = request.object.as_deref_mut() {
        meta::set_annotation(claim, REQUEST, &text);
    }
    Ok(())
}

/// The revision since which a binding and its role let the user create pods in the namespace. Other authorizers prove no earlier
/// access.
async fn find_oldest_access(write: &Write<'_, '_>) -> Result<u64, ApiError> {
    let user = write.request.user;
    let namespace = &write.request.info.namespace;
    let create_pods = RequestInfo { namespace: namespace.clone(), ..permission("create", "", "pods") };
    let is_user = |subject: rbac::BoundSubject| match subject.kind {
        SubjectKind::User => subject.name == user.name,
        SubjectKind::Group => user.in_group(&subject.name),
    };

    let mut oldest = u64::MAX;
    for (plural, scope) in [("clusterrolebindings", ""), ("rolebindings", namespace.as_str())] {
        // One that is unreadable grants nothing.
        let bindings: Vec<_> =
            write.lookup.scan(rbac::GROUP, plural, Some(scope), "").await?.flatten().collect();
        for binding in bindings {
            let subjects = binding.array_field("subjects").iter();
            if !subjects.filter_map(|subject| rbac::read_subject(subject, scope)).any(is_user) {
                continue;
            }

            let (kind, role) = (binding.str_at("/roleRef/kind"), binding.str_at("/roleRef/name"));
            let rules = write.authorizer.rbac().role_rules(kind, role, scope).await?;
            if rules.is_some_and(|rules| rules.iter().any(|rule| rule.allows(&create_pods))) {
                let role_changed = find_role_change(write.lookup, kind, role, scope).await?;
                oldest = oldest.min(revision_of(&binding).max(role_changed));
            }
        }
    }
    Ok(oldest)
}

/// The revision of a role's last change. That of an aggregated one does not count, since each new operator changes `edit`.
async fn find_role_change(
    lookup: &dyn Lookup,
    kind: &str,
    name: &str,
    namespace: &str,
) -> Result<u64, ApiError> {
    let (plural, namespace) = if kind == "Role" { ("roles", namespace) } else { ("clusterroles", "") };
    let Some(role) = lookup.get(rbac::GROUP, plural, namespace, name).await? else { return Ok(u64::MAX) };
    Ok(if role["aggregationRule"].is_null() { revision_of(&role) } else { 0 })
}

fn revision_of(object: &Value) -> u64 {
    meta::resource_version(object).parse().unwrap_or(u64::MAX)
}

/// Checks a write of a PVC.
pub async fn validate_claim(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let [old, new] = write.versions().map(|claim| meta::annotation(claim, REQUEST));
    let Some(text) = new else { return Ok(()) };
    if old == new {
        return Ok(());
    }

    let request = Request::decode(text).map_err(|error| write.refuse(error))?;
    if request.namespace_uid.is_some() {
        return write
            .require(Authority::Administrator, "an earlier namespace may have been another team's")
            .await;
    }

    // Whoever may run a pod with a PVC has its files anyway.
    let reason =
        format!("the annotation {REQUEST} has a volume's files read or replaced, and its pods stopped");
    write.require(Authority::PodCreator, &reason).await?;
    let namespace = write.request.info.namespace.clone();
    if write.allows(&RequestInfo { namespace, ..permission("delete", "", "pods") }).await? {
        return Ok(());
    }
    Err(write.refuse(format_args!("{reason}, so this requires permission to delete pods in the namespace")))
}

/// Checks a write of a PersistentVolume. CSI sidecars and backup tools may update all of those.
pub async fn validate_volume(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let [old, new] = write.versions().map(|volume| meta::annotation(volume, RECORD));
    if write.request.operation == Operation::Delete || old == new {
        return Ok(());
    }

    let reason = format!("the annotation {RECORD} tells nodes which directories to write and remove");
    write.require(Authority::Administrator, &reason).await
}
