//! Decides whether an update changes an object, and whether it changes its generation.

use api_machinery::normalize;
use api_machinery::resource::Resource;
use bytes::Bytes;
use serde_json::Value;

use crate::storage::watch::CachedObject;

/// Whether `bytes` are the stored object apart from `managedFields`. An apply renews its time there if it removes a
/// default, although defaulting then restores it.
pub fn is_stored_as(stored: &CachedObject, bytes: &Bytes) -> bool {
    *bytes == stored.bytes()
        || CachedObject::new(&stored.key, bytes.clone(), stored.revision).shared_value()
            == stored.shared_value()
}

/// Whether two objects are equal apart from `managedFields`.
pub fn is_same(new: &Value, old: &Value) -> bool {
    is_equal_except(new, old, &["metadata"])
        && is_equal_except(&new["metadata"], &old["metadata"], &["managedFields"])
}

/// Compares the fields of two JSON objects, without copying them. Any other value counts as an empty object.
pub fn is_equal_except(new: &Value, old: &Value, ignored: &[&str]) -> bool {
    let compared_fields = |object| {
        let fields = Value::as_object(object).into_iter().flatten();
        fields.filter(|(key, _)| !ignored.contains(&key.as_str()))
    };
    compared_fields(new).eq(compared_fields(old))
}

/// Whether anything but metadata and status differs. The status counts for a CRD without a status subresource.
pub fn spec_changed(resource: &Resource, new: &Value, old: &Value) -> bool {
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else { return new != old };
    let status_counts = resource.defined.is_some() && !resource.subresources.status;
    let relevant = |key: &str| match key {
        "metadata" | "apiVersion" | "kind" => false,
        key => key != "status" || status_counts,
    };
    let differs = |key: &String| match (new.get(key), old.get(key)) {
        (Some(new), Some(old)) if new == old => false,
        (Some(new), Some(old)) => !normalize::is_equivalent(new, old, resource.schema.view().field(key)),
        _ => true,
    };

    let removed = old.keys().filter(|key| !new.contains_key(*key));
    new.keys().chain(removed).any(|key| relevant(key) && differs(key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn status_that_is_not_set_apart_counts() {
        let definition = |subresources: Value| {
            json!({"spec": {"group": "example.com", "names": {"kind": "Widget", "plural": "widgets"}, "versions": [
                {"name": "v1", "served": true, "storage": true, "subresources": subresources}]}})
        };
        let old = json!({"metadata": {"name": "a"}, "spec": {"x": 1}, "status": {"s": 1}});
        for (subresources, status_counts) in [(json!({}), true), (json!({"status": {}}), false)] {
            let defined =
                api_catalog::custom::define(&definition(subresources)).expect("has the form of a definition");
            let changed = |field: &str| {
                let mut new = old.clone();
                new[field] = json!({"other": 1});
                spec_changed(&defined.storage().resource, &new, &old)
            };
            assert_eq!(
                (changed("metadata"), changed("spec"), changed("status")),
                (false, true, status_counts)
            );
        }
    }
}
