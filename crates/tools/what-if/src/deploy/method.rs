//! The ways in which a manifest is written, and where they differ from the forced apply that stands in for most of them.

use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, untrusted_json};
use serde_json::Value;

use crate::objects::fields;

pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum WriteMethod {
    /// A server-side apply that wins every conflict.
    #[default]
    Forced,
    /// The same, and it removes the fields that were added with kubectl, as Flux does.
    Exclusive,
    /// A server-side apply as this field manager, which is Helm 4's way.
    AsManager { name: String, is_forced: bool },
    /// A patch from a three-way merge, which is Helm 3's way.
    Merge,
    /// `kubectl apply`: such a patch, which also stores the manifest in an annotation.
    ClientSide,
    /// `kubectl replace`, or `kubectl create` for a new object.
    Replace,
}

/// Whether the annotations are too large once `kubectl apply` has added the manifest to them.
pub fn is_too_large_for_client_side(manifest: &Value) -> bool {
    /// The deployer adds the namespace, and an annotation that tracks the object.
    const ADDED_BYTES: usize = 512;

    // Go's encoder writes each of these as six bytes.
    let json = manifest.to_string();
    let escapes = 5 * json.matches(['<', '>', '&']).count();
    let annotations = meta::annotations(manifest).into_iter().flatten();
    let own: usize = annotations.map(|(key, value)| key.len() + value.str_or_empty().len()).sum();
    json.len() + escapes + own + ADDED_BYTES > meta::ANNOTATIONS_MAX_BYTES
}

/// A field that the manifest has dropped and another manager has changed, such as the replicas of an autoscaled workload.
/// `kubectl apply` removes it, while it is still in `applied`, the result of a server-side apply.
pub fn contested_field(manifest: &Value, existing: &Value, applied: &Value) -> Option<String> {
    let previous: Value = untrusted_json::from_str(meta::annotation(existing, LAST_APPLIED)?).ok()?;
    let path = find_contested([&previous, manifest, existing, applied].map(|object| &object["spec"]))?;
    Some(format!(".spec{path}"))
}

fn find_contested(versions: [&Value; 4]) -> Option<String> {
    let [previous, manifest, existing, applied] = versions;
    match previous {
        Value::Null => None,
        Value::Object(_) => fields(previous).find_map(|(name, _)| {
            Some(format!(".{name}{}", find_contested(versions.map(|version| &version[name]))?))
        }),
        Value::Array(items) => items.iter().filter_map(|item| item["name"].as_str()).find_map(|name| {
            Some(format!("[{name}]{}", find_contested(versions.map(|list| named_item(list, name)))?))
        }),
        _ if manifest.is_null() && !applied.is_null() && applied == existing && applied != previous => {
            Some(String::new())
        }
        _ => None,
    }
}

fn named_item<'a>(list: &'a Value, name: &str) -> &'a Value {
    list.array_or_empty().iter().find(|item| item["name"] == name).unwrap_or(&Value::Null)
}

/// Another manager of a CA bundle that the manifest sets. The copy has no such bundles, so it shows no conflict on them.
pub fn rival_for_ca_bundle<'a>(manifest: &Value, existing: &'a Value, manager: &str) -> Option<&'a str> {
    let bundles = ["/spec/caBundle", "/spec/conversion/webhook/clientConfig/caBundle"];
    let owned = bundles.into_iter().find(|pointer| manifest.pointer(pointer).is_some())?.replace('/', "/f:");
    let mut entries = existing.array_at("/metadata/managedFields").iter();
    let rival =
        entries.find(|entry| entry["manager"] != manager && entry["fieldsV1"].pointer(&owned).is_some())?;
    Some(rival.str_field("manager"))
}
