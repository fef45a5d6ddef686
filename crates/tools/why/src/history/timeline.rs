//! An object's recorded changes, and the gaps between them.

use serde_json::{Value, json};

use crate::explanation::diff::{self, FieldChange};

/// A change as the server sends it.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// The store's revision of the write.
    pub revision: u64,
    /// In RFC 3339.
    pub time: String,
    /// The authenticated or impersonated user.
    pub user: String,
    /// The field manager or the client program.
    pub manager: String,
    /// The revision of `before`.
    pub before_revision: Option<u64>,
    /// `None` for a creation.
    pub before: Option<Value>,
    /// `None` for a deletion.
    pub after: Option<Value>,
}

impl Entry {
    pub(super) fn parse(mut item: Value) -> Option<Entry> {
        let mut state = |field: &str| item.get_mut(field).map(Value::take).filter(Value::is_object);
        let before = state("before");
        let after = state("after");

        let text = |field: &str| item[field].as_str().map(str::to_owned);
        Some(Entry {
            revision: item["revision"].as_u64()?,
            time: text("time")?,
            user: text("user")?,
            manager: text("manager")?,
            before_revision: item["beforeRevision"].as_u64(),
            before,
            after,
        })
    }

    /// The state that a revision stands for, if this entry has it. That of a deletion is the last one.
    pub fn state_at(&self, revision: u64) -> Option<&Value> {
        if revision == self.revision {
            self.after.as_ref().or(self.before.as_ref())
        } else if self.before_revision == Some(revision) {
            self.before.as_ref()
        } else {
            None
        }
    }
}

/// A change as it is shown.
pub struct Row<'a> {
    /// `None` for changes that were not recorded, and are known only by their result.
    pub entry: Option<&'a Entry>,
    /// The revision that has the result, if that can be restored.
    pub revision: Option<u64>,
    pub action: &'static str,
    pub fields: Vec<FieldChange>,
}

impl Row<'_> {
    pub fn to_value(&self) -> Value {
        let field = |change: &FieldChange| json!({"path": change.path, "before": change.before, "after": change.after});
        let mut row = json!({
            "revision": self.revision, "action": self.action, "recorded": self.entry.is_some(),
            "fields": self.fields.iter().map(field).collect::<Vec<_>>(),
        });
        if let Some(entry) = self.entry {
            row["time"] = entry.time.as_str().into();
            row["user"] = entry.user.as_str().into();
            row["manager"] = entry.manager.as_str().into();
            row["previousRevision"] = entry.before_revision.into();
        }
        row
    }
}

/// Whether an object is marked for deletion.
pub fn is_deleting(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// What happened between two states; `None` if they are the same.
pub fn transition(
    before: Option<&Value>,
    after: Option<&Value>,
    hide: bool,
) -> Option<(&'static str, Vec<FieldChange>)> {
    Some(match (before, after) {
        (None, None) => return None,
        (None, Some(_)) => ("created", Vec::new()),
        (Some(_), None) => ("deleted", Vec::new()),
        (Some(before), Some(after)) => {
            let fields = diff::changes(before, after, hide);
            if fields.is_empty() {
                return None;
            }
            let is_marked = is_deleting(after) && !is_deleting(before);
            (if is_marked { "marked for deletion" } else { "updated" }, fields)
        }
    })
}

/// The rows for entries that are sorted by revision. `current` is the object as it was just before they were read.
pub fn rows<'a>(entries: &'a [Entry], current: Option<&Value>, hide: bool) -> Vec<Row<'a>> {
    let mut rows = Vec::new();
    let mut last = None;
    for entry in entries {
        if let Some(last) = last {
            rows.extend(gap_after(last, entry.before.as_ref(), entry.before_revision, hide));
        }

        let (action, fields) =
            transition(entry.before.as_ref(), entry.after.as_ref(), hide).unwrap_or(("updated", Vec::new()));
        rows.push(Row { entry: Some(entry), revision: Some(entry.revision), action, fields });
        last = Some(entry);
    }

    if let Some(last) = last
        && may_have_changed(last, current)
    {
        rows.extend(gap_after(last, current, None, hide));
    }
    rows
}

/// The unrecorded changes between the result of an entry and the `next` known state, if there are any.
fn gap_after(last: &Entry, next: Option<&Value>, revision: Option<u64>, hide: bool) -> Option<Row<'static>> {
    let (action, fields) = transition(last.after.as_ref(), next, hide)?;
    Some(Row { entry: None, revision, action, fields })
}

/// Whether `current` may be newer than the result of an entry. Objects in different versions cannot be compared.
fn may_have_changed(last: &Entry, current: Option<&Value>) -> bool {
    let Some(current) = current else { return true };

    let revision = current["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse::<u64>().ok());
    let comparable = last.after.as_ref().is_none_or(|after| after["apiVersion"] == current["apiVersion"]);
    comparable && revision > Some(last.revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_another_server_wrote_is_a_gap_and_not_the_next_users_change() {
        let state = |a: u8, b: u8| json!({"metadata": {"resourceVersion": "9"}, "a": a, "b": b});
        let entries = [
            Entry { revision: 2, after: Some(state(0, 0)), ..Entry::default() },
            Entry {
                revision: 6,
                before_revision: Some(4),
                before: Some(state(1, 0)),
                after: Some(state(1, 1)),
                ..Entry::default()
            },
        ];
        let brief = |current: Option<&Value>| -> Vec<String> {
            let paths =
                |row: &Row<'_>| row.fields.iter().map(|field| field.path.as_str()).collect::<String>();
            let line = |row: &Row<'_>| format!("{} {} {}", row.entry.is_some(), row.action, paths(row));
            rows(&entries, current, false).iter().map(line).collect()
        };
        assert_eq!(brief(Some(&state(1, 1))), ["true created ", "false updated a", "true updated b"]);
        assert_eq!(brief(Some(&state(2, 1)))[3], "false updated a");
        assert_eq!(brief(None)[3], "false deleted ");
        assert_eq!(
            [4, 5, 6].map(|revision| entries[1].state_at(revision).cloned()),
            [Some(state(1, 0)), None, Some(state(1, 1))]
        );
    }
}
