//! Finds the last change that somebody meant, among those with which controllers and nodes react to it.

use pod_rules::{deleted_volumes, volume_record, volume_status, volume_usage};
use serde_json::Value;

use super::timeline::{self, Entry};
use crate::explanation::diff::FieldChange;
use crate::explanation::users::is_component;

/// The orders and reports of local-path volumes, which belong to no version. An old order would be carried out again.
pub const VOLUME_ANNOTATIONS: [&str; 5] = [
    volume_status::REQUEST,
    volume_status::STATUS,
    volume_record::RECORD,
    volume_usage::USAGE,
    deleted_volumes::DELETED,
];
/// What the Deployment controller writes after each rollout, possibly through another server.
const REVISION_ANNOTATION: &str = r#"metadata.annotations["deployment.kubernetes.io/revision"]"#;

/// Why there is no change to undo.
#[derive(Debug, PartialEq, Eq)]
pub enum NoIntent {
    /// The history has none.
    NotRecorded,
    /// A later change is known only by its result, so it may be the one that the user means.
    Gap,
}

/// Whether the entry is a user's change. A creation or deletion counts whoever made it, since earlier entries are about
/// another object.
pub fn ends_search(entry: &Entry) -> bool {
    let before = entry.before.as_ref();
    let after = entry.after.as_ref();
    if before.is_none() || after.is_none() {
        return true;
    }
    !is_component(&entry.user)
        && timeline::transition(before, after, false).is_some_and(|(_, fields)| !is_volume_operation(&fields))
}

/// A backup, restore or move is nothing that a revert could undo.
fn is_volume_operation(fields: &[FieldChange]) -> bool {
    let paths = VOLUME_ANNOTATIONS.map(|key| format!("metadata.annotations[{}]", Value::from(key)));
    !fields.is_empty() && fields.iter().all(|field| paths.contains(&field.path))
}

/// The change that `--revert` undoes. `entries` are sorted by revision.
pub fn last_change<'a>(entries: &'a [Entry], current: Option<&Value>) -> Result<&'a Entry, NoIntent> {
    for row in timeline::rows(entries, current, false).iter().rev() {
        let is_echo = matches!(row.fields.as_slice(), [field] if field.path == REVISION_ANNOTATION);
        match row.entry {
            Some(entry) if ends_search(entry) => return Ok(entry),
            None if !is_echo && !is_volume_operation(&row.fields) => return Err(NoIntent::Gap),
            _ => {}
        }
    }
    Err(NoIntent::NotRecorded)
}

/// Whether the object itself shows that at most its status or metadata has changed since the entry.
pub fn is_current(entry: &Entry, current: Option<&Value>) -> bool {
    let (Some(after), Some(current)) = (&entry.after, current) else { return false };
    let (after, current) = (&after["metadata"], &current["metadata"]);

    let is_same = |field: &str| !current[field].is_null() && current[field] == after[field];
    let revision = current["resourceVersion"].as_str().and_then(|text| text.parse().ok());
    revision == Some(entry.revision) || (is_same("uid") && is_same("generation"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn state(value: u64) -> Value {
        json!({"metadata": {"resourceVersion": "99"}, "value": value})
    }

    fn update(revision: u64, user: &str) -> Entry {
        let before = Some(state(revision - 1));
        Entry { revision, user: user.to_owned(), before, after: Some(state(revision)), ..Entry::default() }
    }

    #[test]
    fn changes_by_components_are_skipped() {
        for (user, expected) in [
            ("system:kube-controller-manager", 1),
            ("system:serviceaccount:kube-system:deployment-controller", 1),
            ("system:serviceaccount:kube-system:horizontal-pod-autoscaler", 1),
            ("system:node:a", 1),
            ("system:skiff:volumes", 1),
            ("system:serviceaccount:kube-system:admin-user", 2),
            ("system:serviceaccount:ci:release-controller", 2),
            ("system:skiff:addons", 2),
        ] {
            let entries = [update(1, "ann"), update(2, user)];
            assert_eq!(
                last_change(&entries, Some(&state(2))).map(|entry| entry.revision),
                Ok(expected),
                "{user}"
            );
        }
    }

    #[test]
    fn only_a_revision_or_a_generation_rules_out_a_later_change() {
        let after = json!({"metadata": {"uid": "a", "generation": 2}});
        let entry = Entry { revision: 7, after: Some(after), ..Entry::default() };
        for (metadata, expected) in [
            (json!({"uid": "a", "resourceVersion": "7"}), true),
            (json!({"uid": "a", "resourceVersion": "9"}), false),
            (json!({"uid": "a", "resourceVersion": "9", "generation": 2}), true),
            (json!({"uid": "a", "resourceVersion": "9", "generation": 4}), false),
            (json!({"uid": "b", "resourceVersion": "9", "generation": 2}), false),
        ] {
            assert_eq!(is_current(&entry, Some(&json!({"metadata": metadata}))), expected, "{metadata}");
        }
        assert!(!is_current(&entry, None));
    }

    #[test]
    fn the_orders_and_reports_of_volumes_are_skipped() {
        for key in VOLUME_ANNOTATIONS {
            let mut annotated = state(1);
            annotated["metadata"]["annotations"] = json!({key: "{}"});
            let entries = [update(1, "ann"), Entry { after: Some(annotated.clone()), ..update(2, "ann") }];

            for recorded in [&entries[..], &entries[..1]] {
                assert_eq!(
                    last_change(recorded, Some(&annotated)).map(|entry| entry.revision),
                    Ok(1),
                    "{key}"
                );
            }
        }
    }

    #[test]
    fn the_search_stops_at_a_creation_and_at_unrecorded_changes() {
        let found = |entries: &[Entry], current: Value| {
            last_change(entries, Some(&current)).map(|entry| entry.revision)
        };
        let creation = Entry { before: None, ..update(2, "system:apiserver") };
        assert_eq!(found(&[update(1, "ann"), creation], state(2)), Ok(2));
        assert_eq!(found(&[update(1, "system:apiserver")], state(1)), Err(NoIntent::NotRecorded));
        assert_eq!(found(&[update(1, "ann"), update(3, "system:apiserver")], state(3)), Err(NoIntent::Gap));
        let mut echoed = state(1);
        echoed["metadata"]["annotations"] = json!({"deployment.kubernetes.io/revision": "2"});
        assert_eq!(found(&[update(1, "ann")], echoed), Ok(1));
    }
}
