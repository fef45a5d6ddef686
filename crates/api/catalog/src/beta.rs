//! Beta versions of kinds that are stored as `v1`. A server has them only if `--runtime-config` asks for that.
//!
//! They have the fields of `v1`, and `build.rs` gives them its schemas. The two deprecated fields of a PodCertificateRequest that
//! only `v1beta1` has are unknown.

use std::sync::Arc;

use api_machinery::resource::{Resource, ViewOf};
use api_machinery::schema::{Arena, SchemaRef};
use serde_json::Value;

const VERSION: &str = "v1beta1";

/// By group and plural, with upstream's warning.
const KINDS: [(&str, &str, Option<&str>); 4] = [
    (
        "admissionregistration.k8s.io",
        "mutatingadmissionpolicies",
        Some(
            "admissionregistration.k8s.io/v1beta1 MutatingAdmissionPolicy is deprecated in v1.37+, unavailable in v1.40+; use \
             admissionregistration.k8s.io/v1 MutatingAdmissionPolicy",
        ),
    ),
    (
        "admissionregistration.k8s.io",
        "mutatingadmissionpolicybindings",
        Some(
            "admissionregistration.k8s.io/v1beta1 MutatingAdmissionPolicyBinding is deprecated in v1.37+, unavailable in v1.40+; use \
             admissionregistration.k8s.io/v1 MutatingAdmissionPolicyBinding",
        ),
    ),
    (
        "certificates.k8s.io",
        "clustertrustbundles",
        Some("certificates.k8s.io/v1beta1 ClusterTrustBundle is deprecated in v1.37+, unavailable in v1.40+"),
    ),
    ("certificates.k8s.io", "podcertificaterequests", None),
];

fn set_version(object: &mut Value, version: &str) {
    if let Some(Value::String(api_version)) = object.get_mut("apiVersion")
        && let Some(slash) = api_version.find('/')
    {
        api_version.replace_range(slash + 1.., version);
    }
}

/// The beta view of a stored resource, if it has one.
pub(crate) fn view_of(arena: &Arc<Arena>, stored: &Resource) -> Option<Resource> {
    let (group, plural, deprecation) =
        KINDS.into_iter().find(|(group, plural, _)| stored.group == *group && stored.plural == *plural)?;
    let definition = stored.definition.replace(".v1.", &format!(".{VERSION}."));

    Some(Resource {
        version: VERSION.into(),
        schema: SchemaRef::of(arena, &definition).expect("build.rs copies the schema of each of these kinds"),
        definition: definition.into(),
        deprecation,
        view_of: Some(ViewOf {
            group,
            version: "v1",
            plural,
            to_stored: |object| set_version(object, "v1"),
            from_stored: |object| set_version(object, VERSION),
        }),
        ..stored.clone()
    })
}
