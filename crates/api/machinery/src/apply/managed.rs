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
    /// When fields were last taken.
    pub time: Option<Timestamp>,
    pub subresource: Cow<'a, str>,
    pub fields: FieldSet<'a>,
    /// The stored text of fields that the write does not affect, in place of `fields`.
    pub unchanged_fields: Option<&'a str>,
}

impl ManagedFieldsEntry<'_> {
    /// Whether two entries are the same manager's; an applier is one whatever version it speaks.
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
    /// The fields themselves.
    #[error("error decoding set from raw json: {0}")]
    Fields(#[from] FieldsError),
}

/// All managers of an object.
#[derive(Clone, Debug, Default)]
pub(super) struct ManagedFields<'a>(pub Vec<ManagedFieldsEntry<'a>>);

pub(super) fn managed_fields_of(object: Option<&Value>) -> &[Value] {
    let list = object.and_then(|object| object.get("metadata")?.get("managedFields")?.as_array());
    list.map_or(&[], Vec::as_slice)
}

impl<'a> ManagedFields<'a> {
    pub fn decode(list: &'a [Value]) -> Result<ManagedFields<'a>, ManagedFieldsError> {
        let mut managed = ManagedFields::default();
        if list.len() > MAX_ENTRIES {
            return Err(ManagedFieldsError::TooLarge);
        }
        for (at, entry) in list.iter().enumerate() {
            let text = |field: &str| entry.str_field(field);
            let operation = match text("operation") {
                "Apply" => Operation::Apply,
                "Update" => Operation::Update,
                _ => return Err(ManagedFieldsError::Operation),
            };
            if ["manager", "subresource"].iter().any(|field| text(field).len() > MAX_NAME_BYTES) {
                return Err(ManagedFieldsError::TooLarge);
            }
            if text("apiVersion").is_empty() {
                return Err(ManagedFieldsError::NoVersion);
            }
            match text("fieldsType") {
                "FieldsV1" => {}
                "" => return Err(ManagedFieldsError::NoType(at)),
                other => {
                    return Err(ManagedFieldsError::BadType { index: at, fields_type: other.to_owned() });
                }
            }
            let mut fields = match entry.get("fieldsV1") {
                None | Some(Value::Null) => FieldSet::default(),
                Some(fields) => fields_v1::decode(fields)?,
            };
            fields.is_member = false;
            let entry = ManagedFieldsEntry {
                manager: Cow::Borrowed(text("manager")),
                operation,
                api_version: Cow::Borrowed(text("apiVersion")),
                time: clock::parse(text("time")).filter(crate::timestamp::is_in_range),
                subresource: Cow::Borrowed(text("subresource")),
                fields,
                unchanged_fields: None,
            };
            // Of several entries of one manager, the last counts.
            managed.0.retain(|known| !known.is_same_manager(&entry));
            managed.0.push(entry);
        }
        Ok(managed)
    }

    /// As JSON, `Apply` entries first and then by time; empty if there are no entries.
    pub fn encode(mut self) -> String {
        if self.0.is_empty() {
            return String::new();
        }
        let seconds = |entry: &ManagedFieldsEntry<'_>| entry.time.map_or(0, Timestamp::as_second);
        self.0.stable_sort_by(|a, b| {
            let order = a.operation.cmp(&b.operation).then_with(|| seconds(a).cmp(&seconds(b)));
            order.then_with(|| a.compare_managers(b)).then_with(|| a.api_version.cmp(&b.api_version))
        });
        let unchanged: usize = self.0.iter().filter_map(|entry| entry.unchanged_fields).map(str::len).sum();
        let mut out = String::with_capacity(1024 + unchanged);
        for (at, entry) in self.0.iter().enumerate() {
            out.push(if at == 0 { '[' } else { ',' });
            out.push_str("{\"apiVersion\":");
            push_quoted(&entry.api_version, &mut out);
            out.push_str(",\"fieldsType\":\"FieldsV1\",\"fieldsV1\":");
            match entry.unchanged_fields {
                Some(text) => out.push_str(text),
                None => fields_v1::encode(&entry.fields, &mut out),
            }
            out.push_str(",\"manager\":");
            push_quoted(&entry.manager, &mut out);
            out.push_str(",\"operation\":\"");
            out.push_str(entry.operation.as_str());
            out.push('"');
            if !entry.subresource.is_empty() {
                out.push_str(",\"subresource\":");
                push_quoted(&entry.subresource, &mut out);
            }
            if let Some(time) = entry.time {
                out.push_str(",\"time\":\"");
                out.push_str(&clock::rfc3339(time));
                out.push('"');
            }
            out.push('}');
        }
        out.push(']');
        out
    }

    /// Bounds the number of updaters: the oldest of one version become one entry.
    pub fn cap_update_managers(&mut self) {
        let mut updaters: Vec<usize> =
            (0..self.0.len()).filter(|at| self.0[*at].operation == Operation::Update).collect();
        if updaters.len() <= MAX_UPDATERS {
            return;
        }
        let seconds = |at: &usize| self.0[*at].time.map_or(0, Timestamp::as_second);
        updaters.stable_sort_by(|a, b| {
            seconds(a).cmp(&seconds(b)).then_with(|| self.0[*a].compare_managers(&self.0[*b]))
        });
        let mut remaining = updaters.len();
        let mut oldest_per_version: Vec<usize> = Vec::new();
        let mut merged_away: Vec<usize> = Vec::new();
        for at in updaters {
            if remaining <= MAX_UPDATERS {
                break;
            }
            let has_same_version =
                |first: &usize| *first != at && self.0[*first].api_version == self.0[at].api_version;
            let bucket = (0..self.0.len()).filter(|other| self.0[*other].is_bucket()).find(has_same_version);
            let Some(first) = bucket.or_else(|| oldest_per_version.iter().copied().find(has_same_version))
            else {
                oldest_per_version.push(at);
                continue;
            };
            let fields = std::mem::take(&mut self.0[at].fields);
            let time = self.0[at].time;
            let bucket = &mut self.0[first];
            bucket.fields.add(fields);
            bucket.time = time;
            bucket.manager = Cow::Borrowed(MERGED_MANAGER);
            bucket.subresource = Cow::Borrowed("");
            merged_away.push(at);
            remaining -= 1;
        }
        let mut at = 0;
        self.0.retain(|_| {
            at += 1;
            !merged_away.contains(&(at - 1))
        });
    }
}
