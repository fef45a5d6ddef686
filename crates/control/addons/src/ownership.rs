//! Decides which fields of a manifest are left to a controller that has changed them. Pure.
//!
//! Restoring such a field starts a fight: an autoscaler's replicas or an injected CA bundle would flip every few seconds.

use api_machinery::untrusted_json;
use serde_json::Value;

use crate::api::{FIELD_MANAGER, ManagedFields};

/// How often a field is restored after a change by a client that is not known to be a controller or a person.
const MAX_RESTORES: u32 = 2;

/// Removes the fields that are left to other managers from `body`. Returns those managers. `restores` counts how often a
/// manager's change has been undone, and is called once for each manager whose change is about to be.
pub(crate) fn leave_fields_to_controllers(
    body: &mut Value,
    managed: &[ManagedFields],
    mut restores: impl FnMut(&str) -> u32,
) -> Vec<String> {
    let is_own = |entry: &&ManagedFields| entry.manager == FIELD_MANAGER && entry.operation == "Apply";
    let own = managed.iter().find(is_own).map_or(&Value::Null, |entry| &entry.fields_v1);

    let mut controllers = Vec::new();
    for entry in managed {
        let manager = entry.manager.as_str();
        if manager == FIELD_MANAGER || manager.starts_with("kubectl") || entry.subresource == "status" {
            continue;
        }

        let mut has_yielded = remove_taken(body, &entry.fields_v1, own, is_placeholder);
        let mut without = body.clone();
        if remove_taken(&mut without, &entry.fields_v1, own, |_| true)
            && (is_built_in_controller(manager) || restores(manager) >= MAX_RESTORES)
        {
            *body = without;
            has_yielded = true;
        }
        if has_yielded {
            controllers.push(entry.manager.clone());
        }
    }
    controllers
}

/// Controllers inside the server send no User-Agent, so their manager is their user name.
fn is_built_in_controller(manager: &str) -> bool {
    manager.ends_with("kube-controller-manager") || manager.starts_with("system:serviceaccount:kube-system:")
}

/// Such as `caBundle: ""`, or `rules: []` of an aggregated ClusterRole: the manifest expects a controller to fill it in.
fn is_placeholder(value: &Value) -> bool {
    value.is_null() || *value == "" || value.as_array().is_some_and(Vec::is_empty)
}

/// Removes the selected fields that are in the field set `theirs` and no longer in `own`. Returns whether there were any.
fn remove_taken(value: &mut Value, theirs: &Value, own: &Value, is_selected: fn(&Value) -> bool) -> bool {
    let mut has_removed = false;
    for (key, below) in theirs.as_object().into_iter().flatten() {
        let is_leaf = below.as_object().is_some_and(|children| children.is_empty());
        if let (Some(name), Some(fields)) = (key.strip_prefix("f:"), value.as_object_mut()) {
            let Some(field) = fields.get_mut(name) else { continue };
            if !is_leaf {
                has_removed |= remove_taken(field, below, &own[key], is_selected);
            } else if own[key].is_null() && is_selected(field) {
                fields.remove(name);
                has_removed = true;
            }
        } else if let Some(keys) = key.strip_prefix("k:")
            // An item that another manager has replaced as a whole is restored: without its keys it could not be applied.
            && !own[key].is_null()
            && let Some(item) = list_item(value, keys)
        {
            has_removed |= remove_taken(item, below, &own[key], is_selected);
        }
    }
    has_removed
}

/// The item of a list that has these merge keys. A key that the manifest leaves to its default, such as a port's protocol, matches.
fn list_item<'a>(list: &'a mut Value, keys: &str) -> Option<&'a mut Value> {
    let keys: serde_json::Map<String, Value> = untrusted_json::from_str(keys).ok()?;
    let has_keys = |item: &Value| keys.iter().all(|(name, key)| item.get(name).is_none_or(|own| own == key));
    list.as_array_mut()?.iter_mut().find(|item| has_keys(item))
}
