//! `pods/ephemeralcontainers`: containers can be added to a pod, but not changed or removed.

use std::collections::BTreeMap;

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::resource::PartialUpdate;
use serde_json::Value;
use small_code::CollectBTree;

use super::validate;
use crate::at::At;
use crate::check;
use crate::fill::{keep_old, text};

pub(crate) const PART: PartialUpdate =
    PartialUpdate { name: "ephemeralcontainers", prepare, validate: validate_only_additions };

fn prepare(new: &mut Value, old: &Value) {
    let requested = super::take_spec_and_reset(new, old);
    keep_old(&mut new["spec"], &requested, "ephemeralContainers");
}

/// Follows upstream's `ValidatePodEphemeralContainersUpdate`.
fn validate_only_additions(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    if meta::annotation(old, super::annotations::MIRROR).is_some() {
        return root.forbidden(errors, "static pods do not support ephemeral containers");
    }
    validate::pod(new, errors);

    let spec = root.get("spec");
    let old_spec = At::named("spec", &old["spec"]);
    let list = spec.get("ephemeralContainers");
    let existing = old_spec.get("ephemeralContainers");
    // Of several containers with one name, the last counts.
    let current: BTreeMap<&str, &Value> =
        list.array().iter().map(|new| (text(new, "name"), new)).collect_btree();

    for old in existing.items() {
        let name = old.get("name").text();
        match current.get(name).copied() {
            None => list
                .forbidden(errors, &format!("existing ephemeral containers {name:?} may not be removed\n")),
            Some(new) if !check::equivalent(Some(new), old.value()) => {
                list.forbidden(
                    errors,
                    &format!("existing ephemeral containers {name:?} may not be changed\n"),
                );
            }
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_second_container_of_one_name_counts_as_a_change() {
        let first = json!({"name": "d", "image": "a"});
        let second = json!({"name": "d", "image": "b"});
        let old = json!({"spec": {"ephemeralContainers": [first]}});
        let mut errors = Errors::new();
        validate_only_additions(
            &json!({"spec": {"ephemeralContainers": [first, second]}}),
            &old,
            &mut errors,
        );
        assert!(errors.iter().any(|error| error.detail.contains("may not be changed")), "{errors:?}");
    }
}
