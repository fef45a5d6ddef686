//! Admission of CertificateSigningRequests. The requesting user is recorded in the spec. Approving, signing and
//! attesting need a permission on the signer (CertificateApproval, CertificateSigning, ClusterTrustBundleAttest).
//! Requests for `system:masters` are rejected (CertificateSubjectRestriction).

use api_client::subject::{Subject, SubjectError};
use api_machinery::clock::{Clock, rfc3339};
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use super::forbidden;
use crate::auth::authz::{Authorizer, MASTERS, escalation};
use crate::types::{AdmissionRequest, Operation, RequestInfo, UserInfo};

const GROUP: &str = "certificates.k8s.io";
const API_CLIENT: &str = "kubernetes.io/kube-apiserver-client";

fn is_csr(request: &AdmissionRequest<'_>) -> bool {
    request.resource.group == GROUP && request.resource.plural == "certificatesigningrequests"
}

/// Records the requesting user, and timestamps new conditions.
pub fn admit(clock: &Clock, request: &mut AdmissionRequest<'_>) {
    if !is_csr(request) {
        return;
    }
    let Some(csr) = request.object.as_deref_mut() else { return };

    match (request.operation, request.info.subresource.as_str()) {
        (Operation::Create, "") => {
            if let Some(Value::Object(spec)) = csr.get_mut("spec") {
                set_requester(spec, request.user);
            }
        }
        (Operation::Update, "approval" | "status") => {
            timestamp_conditions(csr, request.old, &rfc3339(clock.now()))
        }
        _ => {}
    }
}

fn set_requester(spec: &mut Map<String, Value>, user: &UserInfo) {
    // Approvers trust these fields, so none may keep a value that the client sent.
    for field in ["username", "uid", "groups", "extra"] {
        spec.remove(field);
    }

    spec.insert("username".to_owned(), user.name.as_str().into());
    if !user.uid.is_empty() {
        spec.insert("uid".to_owned(), user.uid.as_str().into());
    }
    if !user.groups.is_empty() {
        spec.insert("groups".to_owned(), json!(user.groups));
    }
    if !user.extra.is_empty() {
        spec.insert("extra".to_owned(), json!(user.extra));
    }
}

/// Fills in missing times. As in upstream's `populateConditionTimestamps`, a condition whose status is unchanged keeps
/// the time of its last transition.
fn timestamp_conditions(object: &mut Value, old: Option<&Value>, now: &str) {
    let Some(Value::Array(conditions)) = object.pointer_mut("/status/conditions") else { return };
    let old_conditions = old.unwrap_or(&Value::Null)["status"].array_field("conditions");

    for condition in conditions.iter_mut().filter(|condition| condition.is_object()) {
        let transition = old_conditions
            .iter()
            .filter(|old| old["type"] == condition["type"] && old["status"] == condition["status"])
            .find_map(|old| old["lastTransitionTime"].as_str());
        for (field, time) in [("lastUpdateTime", now), ("lastTransitionTime", transition.unwrap_or(now))] {
            if condition.get(field).is_none_or(Value::is_null) {
                condition[field] = time.into();
            }
        }
    }
}

/// Checks that the user may request, approve, sign or attest this.
pub async fn validate(authorizer: &Authorizer, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if request.resource.group != GROUP {
        return Ok(());
    }

    let updates_status = request.operation == Operation::Update && request.info.subresource == "status";
    match &*request.resource.plural {
        "certificatesigningrequests" => validate_csr(authorizer, request).await,
        "clustertrustbundles" => authorize_attestation(authorizer, request).await,
        // Any status change counts as signing.
        "podcertificaterequests" if updates_status => {
            require_signer_permission(authorizer, request, "sign").await
        }
        _ => Ok(()),
    }
}

async fn validate_csr(authorizer: &Authorizer, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(csr) = request.object.as_deref() else { return Ok(()) };
    match (request.operation, request.info.subresource.as_str()) {
        (Operation::Create, "") => restrict_subject(request, csr),
        (Operation::Update, "approval") => require_signer_permission(authorizer, request, "approve").await,
        (Operation::Update, "status") if is_signing(csr, request.old) => {
            require_signer_permission(authorizer, request, "sign").await
        }
        _ => Ok(()),
    }
}

/// Whether a status change is a signer's: any change of the certificate or the conditions.
fn is_signing(new: &Value, old: Option<&Value>) -> bool {
    let Some(old) = old else { return true };
    new.str_at("/status/certificate") != old.str_at("/status/certificate")
        || new.array_at("/status/conditions") != old.array_at("/status/conditions")
}

/// Writing a bundle for a signer needs the `attest` permission. That includes its labels, by which pods select bundles.
async fn authorize_attestation(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let Some(object) = request.object.as_deref() else { return Ok(()) };
    let signer = object.str_at("/spec/signerName");

    if let Some(old) = request.old {
        if old.str_at("/spec/signerName") != signer {
            return Err(forbidden(request, "changing signerName is forbidden"));
        }
        if escalation::only_collector_fields_changed(object, Some(old)) {
            return Ok(());
        }
    }

    if signer.is_empty() || has_signer_permission(authorizer, request, "attest", signer).await? {
        return Ok(());
    }
    Err(forbidden(request, format_args!("user not permitted to attest for signerName {signer:?}")))
}

async fn require_signer_permission(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    verb: &str,
) -> Result<(), ApiError> {
    // The stored signer counts, so that a user cannot substitute one they have permission for.
    let object = request.old.or(request.object.as_deref());
    let signer = object.map(|object| object.str_at("/spec/signerName")).unwrap_or_default();
    if has_signer_permission(authorizer, request, verb, signer).await? {
        return Ok(());
    }
    Err(forbidden(request, format_args!("user not permitted to {verb} requests with signerName {signer:?}")))
}

/// Whether the user has a permission on a signer, or on its whole domain.
async fn has_signer_permission(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    verb: &str,
    signer: &str,
) -> Result<bool, ApiError> {
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);
    for name in [signer.to_owned(), format!("{domain}/*")] {
        let info = RequestInfo {
            verb: verb.to_owned(),
            api_group: GROUP.to_owned(),
            api_version: "*".to_owned(),
            resource: "signers".to_owned(),
            name,
            is_resource: true,
            ..RequestInfo::default()
        };
        if authorizer.allows(request.user, &info).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The subject that a CertificateSigningRequest asks for; `None` if it holds no CSR.
pub fn requested_subject(object: &Value) -> Option<Result<Subject, SubjectError>> {
    let bytes = STANDARD.decode(object.str_at("/spec/request")).ok()?;
    let block = trust::pem::blocks(&bytes).next()?;
    let (_, parsed) = X509CertificationRequest::from_der(block.contents()).ok()?;
    Some(Subject::read(&parsed.certification_request_info.subject))
}

/// A client certificate for `system:masters` would bypass authorization, and could not be revoked.
fn restrict_subject(request: &AdmissionRequest<'_>, object: &Value) -> Result<(), ApiError> {
    if object.str_at("/spec/signerName") != API_CLIENT {
        return Ok(());
    }

    let Some(subject) = requested_subject(object) else {
        return Err(forbidden(request, "failed to parse CSR: PEM block type must be CERTIFICATE REQUEST"));
    };
    let subject =
        subject.map_err(|error| forbidden(request, format_args!("failed to parse CSR: {error}")))?;

    if subject.organizations.iter().any(|group| group == MASTERS) {
        let why = format!("use of {API_CLIENT} signer with {MASTERS} group is not allowed");
        return Err(forbidden(request, why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Objects, Write, resource};
    use super::*;
    use api_machinery::resource::Scope;

    #[tokio::test]
    async fn conditions_and_the_labels_of_bundles_need_a_permission_on_the_signer() {
        let authorizer = Authorizer::new(Objects::of(&[]));
        let stored = json!({"metadata": {"name": "x"}, "spec": {"signerName": "example.com/a"}});
        for (plural, subresource, change, is_allowed) in [
            (
                "certificatesigningrequests",
                "status",
                json!({"status": {"conditions": [{"type": "Seen"}]}}),
                false,
            ),
            ("certificatesigningrequests", "status", json!({"status": {}}), true),
            ("clustertrustbundles", "", json!({"metadata": {"labels": {"live": "true"}}}), false),
            ("clustertrustbundles", "", json!({"metadata": {"finalizers": ["a"]}}), true),
        ] {
            let changed = api_machinery::patch::merge::apply(&stored, &change);
            let kind = resource(GROUP, "Kind", plural, Scope::Cluster);
            let write = Write::new(Operation::Update, kind, "", Some(changed), Some(stored.clone()));
            let outcome = validate(&authorizer, &write.to(subresource, "x").request()).await;
            assert_eq!(outcome.is_ok(), is_allowed, "{change}");
        }
    }

    #[test]
    fn an_unchanged_condition_keeps_its_transition_time() {
        let stored = |kind: &str| json!({"type": kind, "status": "True", "lastTransitionTime": "then"});
        let old = json!({"status": {"conditions": [stored("A"), stored("B")]}});
        let sent = json!([{"type": "A", "status": "True"}, {"type": "B", "status": "False"}]);
        let mut new = json!({"status": {"conditions": sent}});
        timestamp_conditions(&mut new, Some(&old), "now");
        let expected = json!([
            {"type": "A", "status": "True", "lastUpdateTime": "now", "lastTransitionTime": "then"},
            {"type": "B", "status": "False", "lastUpdateTime": "now", "lastTransitionTime": "now"},
        ]);
        assert_eq!(new["status"]["conditions"], expected);
    }
}
