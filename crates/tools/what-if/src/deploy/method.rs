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

/// A field that was edited by hand, and that the manifest lacks. The copy keeps it, but a three-way merge removes it if the
/// previous manifest had it, which only Helm's Secret tells.
pub fn edited_field(manifest: &Value, existing: &Value) -> Option<String> {
    const EDITORS: [&str; 4] = ["kubectl", "kubectl-edit", "kubectl-patch", "kubectl-set"];

    let mut edits = existing.array_at("/metadata/managedFields").iter().filter(|entry| {
        EDITORS.contains(&entry.str_field("manager"))
            && entry["operation"] == "Update"
            && entry["subresource"] != "status"
    });
    edits.find_map(|entry| find_absent(&entry["fieldsV1"], manifest))
}

/// The path of the first managed field that the manifest lacks, apart from labels and annotations.
fn find_absent(managed: &Value, manifest: &Value) -> Option<String> {
    fields(managed).find_map(|(key, children)| {
        let (step, value) = match key.split_once(':')? {
            ("f", "metadata") => return None,
            ("f", name) => (format!(".{name}"), &manifest[name]),
            ("k", keys) => {
                // The manifest may leave a key to its default, such as a port's protocol.
                let keys: Value = untrusted_json::from_str(keys).ok()?;
                let has_keys = |item: &&Value| {
                    fields(&keys).all(|(name, key)| item[name].is_null() || item[name] == *key)
                };
                let item = manifest.array_or_empty().iter().find(has_keys);
                (format!("[{}]", keys.str_field("name")), item.unwrap_or(&Value::Null))
            }
            _ => return None,
        };
        if value.is_null() { Some(step) } else { Some(step + &find_absent(children, value)?) }
    })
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
