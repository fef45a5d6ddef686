//! Tracks an update on the stored text of `managedFields`. Only the entries whose fields change are decoded.

use serde_json::Value;

use super::managed::{MAX_UPDATERS, ManagedFields, ManagedFieldsEntry, Operation};
use super::set::FieldSet;
use super::{Changes, Tracked, WriteAttributes, fields_v1, new_entry, transfer_ownership};
use crate::clock;
use crate::json::scan::{self, Cursor};

/// The result of [`super::track`] for a live object that has `list` as its `managedFields`, and a request that sends no
/// other list. `None` in the rare cases that need the decoded list.
pub fn track_stored(list: &[u8], live: &Value, new: &Value, write: &WriteAttributes<'_>) -> Option<Tracked> {
    let mut entries = Vec::new();
    Cursor::new(list).items(|cursor| {
        entries.push(read_entry(cursor)?);
        Some(())
    })?;

    let is_comparable = |entry: &ManagedFieldsEntry<'_>| entry.api_version == write.api_version;
    let is_served = write.versions.iter().any(|version| version == write.api_version);
    let is_simple = (1..MAX_UPDATERS).contains(&entries.len()) && entries.iter().all(is_comparable);
    if !is_simple || !is_served || write.subresource == "scale" {
        return None;
    }

    let changes = Changes::between(Some(live), new, write);
    let writer = new_entry(write, Operation::Update);
    let mut decoded = Vec::with_capacity(entries.len());
    for entry in &entries {
        let text = entry.unchanged_fields?.as_bytes();
        let is_unchanged = is_unaffected(text, &changes, entry.is_same_manager(&writer))?;
        decoded.push(if is_unchanged { None } else { Some(serde_json::from_slice::<Value>(text).ok()?) });
    }

    let mut managed = ManagedFields { entries: Vec::with_capacity(entries.len() + 1) };
    for (entry, fields) in entries.into_iter().zip(&decoded) {
        managed.entries.push(match fields {
            Some(fields) => {
                let fields = FieldSet { is_member: false, ..fields_v1::decode(fields).ok()? };
                ManagedFieldsEntry { fields, unchanged_fields: None, ..entry }
            }
            None => entry,
        });
    }

    let changed = transfer_ownership(&mut managed, changes, None, write);
    Some(Tracked { json: managed.encode(), changed })
}

/// Whether a `FieldsV1` value stays as it is: the writer's has all of the taken fields, or another manager's has none, and
/// it has no removed field.
fn is_unaffected(fields: &[u8], changes: &Changes<'_>, is_writer: bool) -> Option<bool> {
    let count_owned = |set: &FieldSet<'_>| {
        if set.is_empty() { Some(0) } else { count_common(&mut Cursor::new(fields), set) }
    };

    let expected = if is_writer { count_paths(&changes.taken) } else { 0 };
    Some(count_owned(&changes.taken)? == expected && count_owned(&changes.removed)? == 0)
}

/// An entry whose fields stay text; `None` if it is invalid or has no fields.
fn read_entry<'a>(cursor: &mut Cursor<'a>) -> Option<ManagedFieldsEntry<'a>> {
    const KEYS: [&str; 7] =
        ["apiVersion", "fieldsType", "fieldsV1", "manager", "operation", "subresource", "time"];
    let mut values: [&'a [u8]; 7] = [b"\"\""; 7];
    cursor.members(|key, cursor| {
        let index = KEYS.iter().position(|known| known.as_bytes() == scan::unquoted(key))?;
        values[index] = cursor.skip()?;
        Some(())
    })?;
    let [api_version, fields_type, fields, manager, operation, subresource, time] = values;

    let operation = match scan::unquoted(operation) {
        b"Apply" => Operation::Apply,
        b"Update" => Operation::Update,
        _ => return None,
    };
    if scan::unquoted(fields_type) != b"FieldsV1" || !fields.starts_with(b"{\"f:") {
        return None;
    }

    Some(ManagedFieldsEntry {
        manager: scan::decode_string(manager)?,
        operation,
        api_version: scan::decode_string(api_version)?,
        time: clock::parse(&scan::decode_string(time)?).filter(crate::timestamp::is_in_range),
        subresource: scan::decode_string(subresource)?,
        fields: FieldSet::default(),
        unchanged_fields: Some(std::str::from_utf8(fields).ok()?),
    })
}

/// The number of paths in a set.
fn count_paths(set: &FieldSet<'_>) -> usize {
    usize::from(set.is_member) + set.children.iter().map(|(_, inner)| count_paths(inner)).sum::<usize>()
}

/// How many paths of `set` are also in the `FieldsV1` value at the cursor.
fn count_common(cursor: &mut Cursor<'_>, set: &FieldSet<'_>) -> Option<usize> {
    let mut common = 0;
    let mut has_children = false;
    let mut is_marked = false;
    cursor.members(|key, cursor| {
        if key == b"\".\"" {
            is_marked = true;
            return cursor.skip().map(drop);
        }

        has_children = true;
        if set.children.is_empty() {
            return cursor.skip().map(drop);
        }

        let step = scan::decode_string(key)?;
        let element = fields_v1::parse_path_element(&step).ok()??;
        let Some(inner) = set.get(&element) else { return cursor.skip().map(drop) };
        common += count_common(cursor, inner)?;
        Some(())
    })?;

    Some(common + usize::from(set.is_member && (is_marked || !has_children)))
}
