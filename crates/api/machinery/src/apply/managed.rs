//! Decoding and encoding of `metadata.managedFields`, and the cap on its `Update` entries.

use std::borrow::Cow;
use std::cmp::Ordering;

use jiff::Timestamp;
use serde_json::Value;
use small_code::StableSort;

use super::fields_v1::{self, FieldsError, push_quoted};
use super::set::FieldSet;
use crate::clock;
use crate::value_ext::ValueExt;

/// The limit on decoded entries, far above any real object's.
const MAX_ENTRIES: usize = 1000;
/// Upstream's length limit for a manager's name.
const MAX_NAME_BYTES: usize = 128;
/// The limit on `Update` entries; the oldest beyond it are merged.
pub(super) const MAX_UPDATERS: usize = 10;
/// The manager of merged `Update` entries.
const MERGED_MANAGER: &str = "ancient-changes";

/// The `operation` of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    /// Server-side apply: fields that the next apply omits are removed.
    Apply,
    Update,
}

impl Operation {
    fn as_str(self) -> &'static str {
        match self {
            Operation::Apply => "Apply",
            Operation::Update => "Update",
        }
    }
}

/// A manager and its fields.
#[derive(Clone, Debug)]
pub(super) struct ManagedFieldsEntry<'a> {
    pub manager: Cow<'a, str>,
    pub operation: Operation,
    /// The version in which the fields are named.
    pub api_version: Cow<'a, str>,
    /// When the manager last changed the object.
    pub time: Option<Timestamp>,
    pub subresource: Cow<'a, str>,
    pub fields: FieldSet<'a>,
    /// The stored text of fields that the write does not affect, in place of `fields`.
    pub unchanged_fields: Option<&'a str>,
}

impl<'a> ManagedFieldsEntry<'a> {
    fn decode(entry: &'a Value, index: usize) -> Result<Self, ManagedFieldsError> {
        let operation = match entry.str_field("operation") {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return Err(ManagedFieldsError::Operation),
        };

        let manager = entry.str_field("manager");
        let subresource = entry.str_field("subresource");
        let api_version = entry.str_field("apiVersion");
        if manager.len() > MAX_NAME_BYTES || subresource.len() > MAX_NAME_BYTES {
            return Err(ManagedFieldsError::TooLarge);
        }
        if api_version.is_empty() {
            return Err(ManagedFieldsError::NoVersion);
        }

        match entry.str_field("fieldsType") {
            "FieldsV1" => {}
            "" => return Err(ManagedFieldsError::NoType(index)),
            other => return Err(ManagedFieldsError::BadType { index, fields_type: other.to_owned() }),
        }
        let mut fields = match entry.get("fieldsV1") {
            None | Some(Value::Null) => FieldSet::default(),
            Some(fields) => fields_v1::decode(fields)?,
        };
        fields.is_member = false;

        Ok(ManagedFieldsEntry {
            manager: Cow::Borrowed(manager),
            operation,
            api_version: Cow::Borrowed(api_version),
            time: clock::parse(entry.str_field("time")).filter(crate::timestamp::is_in_range),
            subresource: Cow::Borrowed(subresource),
            fields,
            unchanged_fields: None,
        })
    }

    fn write_json(&self, out: &mut String) {
        out.push_str("{\"apiVersion\":");
        push_quoted(&self.api_version, out);
        out.push_str(",\"fieldsType\":\"FieldsV1\",\"fieldsV1\":");
        match self.unchanged_fields {
            Some(text) => out.push_str(text),
            None => fields_v1::encode(&self.fields, out),
        }

        out.push_str(",\"manager\":");
        push_quoted(&self.manager, out);
        out.push_str(",\"operation\":\"");
        out.push_str(self.operation.as_str());
        out.push('"');

        if !self.subresource.is_empty() {
            out.push_str(",\"subresource\":");
            push_quoted(&self.subresource, out);
        }
        if let Some(time) = self.time {
            out.push_str(",\"time\":\"");
            out.push_str(&clock::rfc3339(time));
            out.push('"');
        }
        out.push('}');
    }

    /// Orders entries from oldest to newest, and those of the same second by manager.
    fn compare_by_age(&self, other: &ManagedFieldsEntry<'_>) -> Ordering {
        let seconds = |entry: &ManagedFieldsEntry<'_>| entry.time.map_or(0, Timestamp::as_second);
        seconds(self).cmp(&seconds(other)).then_with(|| self.compare_managers(other))
    }

    /// Whether two entries belong to the same manager. As in upstream's `BuildManagerIdentifier`, the API version
    /// distinguishes only `Update` managers.
    pub fn is_same_manager(&self, other: &ManagedFieldsEntry<'_>) -> bool {
        self.compare_managers(other).is_eq()
    }

    pub fn compare_managers(&self, other: &ManagedFieldsEntry<'_>) -> Ordering {
        let version = |entry: &ManagedFieldsEntry<'_>| match entry.operation {
            Operation::Apply => String::new(),
            Operation::Update => entry.api_version.to_string(),
        };
        self.manager
            .cmp(&other.manager)
            .then(self.operation.cmp(&other.operation))
            .then_with(|| version(self).cmp(&version(other)))
            .then_with(|| self.subresource.cmp(&other.subresource))
    }

    /// Whether it stands for several old updaters.
    fn is_bucket(&self) -> bool {
        self.manager == MERGED_MANAGER && self.operation == Operation::Update && self.subresource.is_empty()
    }

    /// As conflicts name it: `"kubectl" with subresource "scale" using apps/v1`.
    pub fn describe_manager(&self) -> String {
        let mut text = crate::field::go_quote(&self.manager);
        if !self.subresource.is_empty() {
            text.push_str(&format!(" with subresource {}", crate::field::go_quote(&self.subresource)));
        }
        if self.operation == Operation::Update {
            text.push_str(&format!(" using {}", self.api_version));
        }
        text
    }
}

/// Invalid `managedFields`, with upstream's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManagedFieldsError {
    /// An unknown `operation`.
    #[error("operation must be `Apply` or `Update`")]
    Operation,
    /// An entry without `apiVersion`.
    #[error("apiVersion must not be empty")]
    NoVersion,
    /// An entry without `fieldsType`.
    #[error("missing fieldsType in managed fields entry {0}")]
    NoType(usize),
    /// A `fieldsType` other than `FieldsV1`.
    #[error("invalid fieldsType {fields_type:?} in managed fields entry {index}")]
    BadType {
        /// The position of the entry.
        index: usize,
        /// Its `fieldsType`.
        fields_type: String,
    },
    /// Too many entries, or a manager name that is too long.
    #[error("too many managed fields entries, or the name of a manager is too long")]
    TooLarge,
    /// An invalid `fieldsV1`.
    #[error("error decoding set from raw json: {0}")]
    Fields(#[from] FieldsError),
}

/// All managers of an object.
#[derive(Clone, Debug, Default)]
pub(super) struct ManagedFields<'a> {
    pub entries: Vec<ManagedFieldsEntry<'a>>,
}

pub(super) fn managed_fields_of(object: Option<&Value>) -> &[Value] {
    let list = object.and_then(|object| object.get("metadata")?.get("managedFields")?.as_array());
    list.map_or(&[], Vec::as_slice)
}

impl<'a> ManagedFields<'a> {
    pub fn decode(list: &'a [Value]) -> Result<ManagedFields<'a>, ManagedFieldsError> {
        if list.len() > MAX_ENTRIES {
            return Err(ManagedFieldsError::TooLarge);
        }

        let mut managed = ManagedFields::default();
        for (index, entry) in list.iter().enumerate() {
            let entry = ManagedFieldsEntry::decode(entry, index)?;
            // Of several entries of one manager, the last counts.
            managed.entries.retain(|known| !known.is_same_manager(&entry));
            managed.entries.push(entry);
        }
        Ok(managed)
    }

    /// Removes and returns the entry that has the same manager as `writer`.
    pub fn take_entry(&mut self, writer: &ManagedFieldsEntry<'_>) -> Option<ManagedFieldsEntry<'a>> {
        let index = self.entries.iter().position(|entry| entry.is_same_manager(writer))?;
        Some(self.entries.remove(index))
    }

    /// As JSON, `Apply` entries first and then by time, like upstream's `sortEncodedManagedFields`; empty without entries.
    pub fn encode(mut self) -> String {
        if self.entries.is_empty() {
            return String::new();
        }

        self.entries.stable_sort_by(|a, b| {
            a.operation
                .cmp(&b.operation)
                .then_with(|| a.compare_by_age(b))
                .then_with(|| a.api_version.cmp(&b.api_version))
        });

        let unchanged: usize =
            self.entries.iter().filter_map(|entry| entry.unchanged_fields).map(str::len).sum();
        let mut out = String::with_capacity(1024 + unchanged);
        for (at, entry) in self.entries.iter().enumerate() {
            out.push(if at == 0 { '[' } else { ',' });
            entry.write_json(&mut out);
        }
        out.push(']');
        out
    }

    /// Bounds the number of `Update` entries by merging the oldest of each version, like upstream's `capUpdateManagers`.
    pub fn cap_update_managers(&mut self) {
        let mut updaters: Vec<usize> =
            (0..self.entries.len()).filter(|at| self.entries[*at].operation == Operation::Update).collect();
        if updaters.len() <= MAX_UPDATERS {
            return;
        }
        updaters.stable_sort_by(|a, b| self.entries[*a].compare_by_age(&self.entries[*b]));

        let mut remaining = updaters.len();
        let mut oldest_per_version: Vec<usize> = Vec::new();
        let mut merged_away: Vec<usize> = Vec::new();
        for at in updaters {
            if remaining <= MAX_UPDATERS {
                break;
            }

            let has_same_version = |first: &usize| {
                *first != at && self.entries[*first].api_version == self.entries[at].api_version
            };
            let bucket = (0..self.entries.len())
                .filter(|other| self.entries[*other].is_bucket())
                .find(has_same_version);
            let Some(first) = bucket.or_else(|| oldest_per_version.iter().copied().find(has_same_version))
            else {
                oldest_per_version.push(at);
                continue;
            };

            let fields = std::mem::take(&mut self.entries[at].fields);
            let time = self.entries[at].time;
            let bucket = &mut self.entries[first];
            bucket.fields.add(fields);
            bucket.time = time;
            bucket.manager = Cow::Borrowed(MERGED_MANAGER);
            bucket.subresource = Cow::Borrowed("");
            merged_away.push(at);
            remaining -= 1;
        }

        let mut at = 0;
        self.entries.retain(|_| {
            at += 1;
            !merged_away.contains(&(at - 1))
        });
    }
}
