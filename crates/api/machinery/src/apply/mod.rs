//! Field management and server-side apply.
//!
//! [`track`] computes `metadata.managedFields` after an update, and [`apply`] merges an apply configuration into the
//! live object. Both are pure. The list is returned as JSON text that is spliced into the stored bytes, so that a write
//! builds no second tree.
//!
//! Objects are in the version of the request, and each manager names fields as its own version does. Nothing here knows a
//! kind.

mod check;
mod fields_v1;
mod last_applied;
mod managed;
mod merge;
mod set;
mod stored;
mod typed;
mod versions;

use std::borrow::Cow;

use jiff::Timestamp;
use serde_json::Value;
use small_code::StableSort;

pub use self::fields_v1::FieldsError;
pub use self::managed::ManagedFieldsError;
use self::managed::{ManagedFields, ManagedFieldsEntry, Operation, managed_fields_of};
use self::set::{FieldSet, PathElement};
pub use self::stored::track_stored;
use self::typed::difference;
use self::versions::Converted;
pub use self::versions::OtherVersion;
use crate::schema::View;
use crate::status::{ApiError, Cause, Reason};

/// The manager of the fields that were unmanaged when an object was first applied.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

const SCALE: &str = "scale";

/// Metadata that identifies the object or that the server sets. No manager owns it.
const UNOWNED_METADATA: [&str; 8] = [
    "creationTimestamp",
    "generation",
    "managedFields",
    "name",
    "namespace",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// The fields that a request path can own: the complement of upstream's reset fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnableFields {
    /// The whole object.
    Whole,
    /// All but `status`, which belongs to the status subresource.
    ButStatus,
    /// `status` and metadata.
    Status,
    /// `status` and metadata, except for these fields of the metadata, and those of the status that start with `status.`.
    StatusExcept(&'static [&'static str]),
    /// Only metadata.
    Metadata,
}

impl OwnableFields {
    fn includes(self, field: &str) -> bool {
        match self {
            OwnableFields::Whole => true,
            OwnableFields::ButStatus => field != "status",
            OwnableFields::Status | OwnableFields::StatusExcept(_) => field == "status",
            OwnableFields::Metadata => false,
        }
    }

    fn has_metadata(self, field: &str) -> bool {
        !UNOWNED_METADATA.contains(&field) && !self.resets(field)
    }

    fn resets(self, field: &str) -> bool {
        matches!(self, OwnableFields::StatusExcept(reset) if reset.contains(&field))
    }

    fn resets_status(self, field: &str) -> bool {
        let OwnableFields::StatusExcept(reset) = self else { return false };
        reset.iter().any(|name| name.strip_prefix("status.") == Some(field))
    }
}

/// The attributes of a write that field management needs.
#[derive(Clone, Copy, Debug)]
pub struct WriteAttributes<'a> {
    /// The schema of the object.
    pub schema: View<'a>,
    /// The field manager.
    pub manager: &'a str,
    /// The subresource of the request, or empty.
    pub subresource: &'a str,
    /// The version of the object, such as `apps/v1`.
    pub api_version: &'a str,
    /// All served versions. Managers that used any other are dropped.
    pub versions: &'a [String],
    /// The version that names fields differently, if the kind has one. It counts as served.
    pub other: Option<OtherVersion<'a>>,
    /// The fields that the request can own.
    pub part: OwnableFields,
    /// The time of the write.
    pub now: Timestamp,
}

/// The `managedFields` after a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tracked {
    /// The list as JSON; empty when there is none.
    pub json: String,
    /// Whether any manager's fields changed, ignoring timestamps.
    pub changed: bool,
}

/// A failed server-side apply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The applied object does not fit the schema.
    #[error("failed to create typed patch object ({object}): {why}")]
    NotTyped {
        /// `NAMESPACE/NAME; GROUP/VERSION, Kind=KIND`.
        object: String,
        /// The schema violations.
        why: check::Violations,
    },
    /// The apply configuration sets `managedFields`.
    #[error("metadata.managedFields must be nil")]
    HasManagedFields,
    /// The stored `managedFields` are invalid.
    #[error("failed to decode managed fields: {0}")]
    Managed(#[from] ManagedFieldsError),
    /// The other managers of the fields that would change, each with the paths.
    #[error("{}", conflict_message(.0))]
    Conflicts(Vec<(String, Vec<String>)>),
}

fn conflict_message(conflicts: &[(String, Vec<String>)]) -> String {
    let count: usize = conflicts.iter().map(|(_, paths)| paths.len()).sum();
    if let [(manager, paths)] = conflicts
        && let [path] = paths.as_slice()
    {
        return format!("Apply failed with 1 conflict: conflict with {manager}: {path}");
    }

    let mut lines = Vec::new();
    for (manager, paths) in conflicts {
        lines.push(format!("conflicts with {manager}:"));
        lines.extend(paths.iter().map(|path| format!("- {path}")));
    }
    format!("Apply failed with {count} conflicts: {}", lines.join("\n"))
}

impl From<ApplyError> for ApiError {
    fn from(error: ApplyError) -> ApiError {
        let text = error.to_string();
        match error {
            ApplyError::NotTyped { .. } | ApplyError::Managed(_) => {
                ApiError::new(Reason::Unknown, text).with_code(500)
            }
            ApplyError::HasManagedFields => ApiError::bad_request(text),
            ApplyError::Conflicts(conflicts) => {
                let mut response = ApiError::new(Reason::Conflict, text);
                for (manager, paths) in conflicts {
                    for field in paths {
                        let message = format!("conflict with {manager}");
                        response = response.with_cause(Cause {
                            reason: "FieldManagerConflict".to_owned(),
                            message,
                            field,
                        });
                    }
                }
                response
            }
        }
    }
}

/// `managedFields` after an update: the manager becomes the only owner of what it added or changed. `live` is `None` on
/// create. The request may replace the list, except through a subresource; a single empty entry resets it, and updates
/// are then not tracked until the next apply.
pub fn track(live: Option<&Value>, new: &Value, write: &WriteAttributes<'_>) -> Tracked {
    let (mut managed, mut changed) = initial_managers(live, new, write);
    if managed.entries.is_empty() && live.is_some() {
        return Tracked { json: String::new(), changed };
    }

    changed |= record_update(&mut managed, live, new, write);
    managed.cap_update_managers();
    Tracked { json: managed.encode(), changed }
}

/// The `managedFields` of a write whose list mutating admission has replaced with `list`.
pub fn track_replaced(live: Option<&Value>, list: &[Value]) -> Result<Tracked, ManagedFieldsError> {
    let without_times = |mut managed: ManagedFields<'_>| {
        for entry in &mut managed.entries {
            entry.time = None;
        }
        managed.encode()
    };

    let managed = ManagedFields::decode(list)?;
    let stored = ManagedFields::decode(managed_fields_of(live)).map(without_times);
    let changed = stored != Ok(without_times(managed.clone()));
    Ok(Tracked { json: managed.encode(), changed })
}

/// The managers to start from, and whether they differ from the stored ones.
fn initial_managers<'a>(
    live: Option<&'a Value>,
    new: &'a Value,
    write: &WriteAttributes<'_>,
) -> (ManagedFields<'a>, bool) {
    let stored = managed_fields_of(live);
    let sent = managed_fields_of(Some(new));

    if write.subresource.is_empty() {
        if let [only] = sent
            && only.as_object().is_some_and(serde_json::Map::is_empty)
        {
            return (ManagedFields::default(), !stored.is_empty());
        }
        // Clients that do not understand the list must not lose it by accident.
        if let Ok(managed) = ManagedFields::decode(sent)
            && !managed.entries.is_empty()
        {
            return (managed, sent != stored);
        }
    }

    match ManagedFields::decode(stored) {
        Ok(managed) => (managed, false),
        Err(_) => (ManagedFields::default(), true),
    }
}

/// What a write does to the fields of one version.
struct Changes<'a> {
    api_version: &'a str,
    /// The fields that it adds or modifies.
    taken: FieldSet<'a>,
    removed: FieldSet<'a>,
}

impl<'a> Changes<'a> {
    fn between(before: Option<&'a Value>, after: &'a Value, write: &WriteAttributes<'a>) -> Changes<'a> {
        let mut found = difference(before, Some(after), write.schema);
        found.added.add(found.modified);
        strip_unownable_fields(&mut found.added, write.part);
        strip_unownable_fields(&mut found.removed, write.part);
        Changes { api_version: write.api_version, taken: found.added, removed: found.removed }
    }

    /// The changes of an update. Upstream tracks a scale on the Scale object, which omits zero replicas, and has no
    /// `managedFields` to update while the replicas have no manager.
    fn of_update(
        live: Option<&'a Value>,
        new: &'a Value,
        write: &WriteAttributes<'a>,
        is_managed: impl FnOnce(&FieldSet<'a>) -> bool,
    ) -> Changes<'a> {
        let mut changes = Changes::between(live, new, write);
        if write.subresource == SCALE && (is_zero(&changes.taken, new) || !is_managed(&changes.taken)) {
            changes.removed.add(std::mem::take(&mut changes.taken));
        }
        changes
    }

    /// These changes, or those in the other version if the entry uses that.
    fn seen_by<'b>(
        &'b self,
        entry: &ManagedFieldsEntry<'_>,
        other: Option<&'b Changes<'b>>,
    ) -> &'b Changes<'b> {
        match other {
            Some(other) if entry.api_version == other.api_version => other,
            _ => self,
        }
    }
}

/// Whether the set is a single field whose value is 0.
fn is_zero(set: &FieldSet<'_>, value: &Value) -> bool {
    match set.children.as_slice() {
        [] => value.as_i64() == Some(0),
        [(PathElement::Field(name), inner)] => is_zero(inner, &value[&**name]),
        _ => false,
    }
}

/// Assigns added and changed fields to the writing manager. Returns whether any ownership changed.
fn record_update<'a>(
    managed: &mut ManagedFields<'a>,
    live: Option<&'a Value>,
    new: &'a Value,
    write: &WriteAttributes<'a>,
) -> bool {
    let dropped_entries = drop_unserved_versions(managed, write);
    let changes = Changes::of_update(live, new, write, |fields| {
        managed.entries.iter().any(|entry| !entry.fields.intersection(fields).is_empty())
    });

    let converted = Converted::of(managed, live, new, write);
    let in_other = converted.as_ref().map(Converted::changes);
    transfer_ownership(managed, changes, in_other.as_ref(), write) || dropped_entries
}

/// Moves the changed fields from their managers to the updating one. Returns whether any ownership changed.
fn transfer_ownership<'a>(
    managed: &mut ManagedFields<'a>,
    changes: Changes<'a>,
    in_other: Option<&Changes<'_>>,
    write: &WriteAttributes<'a>,
) -> bool {
    let writer = new_entry(write, Operation::Update);
    let mut changed = false;
    for other in &mut managed.entries {
        let changes = changes.seen_by(other, in_other);
        if !other.is_same_manager(&writer) {
            changed |= other.fields.subtract(&changes.taken);
        }
        changed |= other.fields.subtract(&changes.removed);
    }
    managed.entries.retain(|entry| entry.unchanged_fields.is_some() || !entry.fields.is_empty());

    let taken = changes.taken;
    if taken.is_empty() {
        return changed;
    }

    match managed.entries.iter_mut().find(|entry| entry.is_same_manager(&writer)) {
        Some(own_entry) => {
            if own_entry.unchanged_fields.is_none() {
                changed |= own_entry.fields.add(taken);
            }
            own_entry.time = writer.time.or(own_entry.time);
        }
        None => {
            changed = true;
            managed.entries.push(ManagedFieldsEntry { fields: taken, ..writer });
        }
    }
    changed
}

fn new_entry<'a>(write: &WriteAttributes<'a>, operation: Operation) -> ManagedFieldsEntry<'a> {
    ManagedFieldsEntry {
        manager: Cow::Borrowed(write.manager),
        operation,
        api_version: Cow::Borrowed(write.api_version),
        // Upstream copies the entry of a Scale to its object without the time.
        time: (write.subresource != SCALE).then_some(write.now),
        subresource: Cow::Borrowed(write.subresource),
        fields: FieldSet::default(),
        unchanged_fields: None,
    }
}

fn drop_unserved_versions(managed: &mut ManagedFields<'_>, write: &WriteAttributes<'_>) -> bool {
    let before = managed.entries.len();
    managed.entries.retain(|entry| {
        write.versions.iter().any(|version| *version == entry.api_version)
            || write.other.is_some_and(|other| other.is_used_by(entry))
    });
    managed.entries.len() != before
}

fn strip_unownable_fields(set: &mut FieldSet<'_>, part: OwnableFields) {
    set.is_member = false;
    set.children.retain_mut(|(element, inner)| {
        let PathElement::Field(name) = element else { return true };
        match &**name {
            "apiVersion" | "kind" => false,
            "metadata" => {
                inner.is_member = false;
                inner.children.retain(|(element, _)| match element {
                    PathElement::Field(name) => part.has_metadata(name),
                    _ => true,
                });
                !inner.is_empty()
            }
            "status" if matches!(part, OwnableFields::StatusExcept(_)) => {
                inner.children.retain(
                    |(element, _)| !matches!(element, PathElement::Field(name) if part.resets_status(name)),
                );
                !inner.is_empty()
            }
            name => part.includes(name),
        }
    });
}

/// The result of a server-side apply.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The merged object. It still has the `managedFields` of the live one.
    pub object: Value,
    /// Its `managedFields`.
    pub tracked: Tracked,
}

/// Merges an apply configuration into the live object, which is `None` on create. Fields that the manager no longer
/// sets are removed unless another manager owns them. Changing another manager's field is a conflict unless `force` is
/// set.
pub fn apply(
    live: Option<&Value>,
    applied: &Value,
    write: &WriteAttributes<'_>,
    force: bool,
) -> Result<Applied, ApplyError> {
    if applied.pointer("/metadata/managedFields").is_some_and(|list| !list.is_null()) {
        return Err(ApplyError::HasManagedFields);
    }
    validate_against_schema(applied, write.schema, write.api_version)?;

    let mut managed = ManagedFields::decode(managed_fields_of(live))?;
    let mut changed = drop_unserved_versions(&mut managed, write);
    if managed.entries.is_empty()
        && let Some(live) = live
    {
        // The fields of an untracked object get an owner first, so that changing them is a conflict.
        let first = WriteAttributes { manager: BEFORE_FIRST_APPLY, ..*write };
        changed |= record_update(&mut managed, None, live, &first);
    }

    let mut applied_fields = typed::applied_field_set(applied, Some(write.schema));
    // Includes unowned fields: the name keeps `metadata` when its last owned field is pruned.
    let unstripped = applied_fields.clone();
    strip_unownable_fields(&mut applied_fields, write.part);

    let writer = new_entry(write, Operation::Apply);
    let last_apply = managed.take_entry(&writer);
    let empty_object = Value::Object(serde_json::Map::new());
    let before = live.unwrap_or(&empty_object);
    let mut object = merge::merge(before, applied, Some(write.schema));
    if let Some(last_apply) = &last_apply {
        versions::prune(&mut object, last_apply, unstripped, &managed, write);
    }

    let mut changes = Changes::between(Some(before), &object, write);
    keep_emptied(&mut changes.removed);
    let converted = Converted::of(&managed, live, &object, write);
    let in_other = converted.as_ref().map(Converted::changes);
    let object_changed = !changes.taken.is_empty() || !changes.removed.is_empty();

    // Only changed values conflict: applying a field's current value shares its ownership.
    let conflicts = find_conflicts(&managed, &changes, in_other.as_ref());
    if !force && !conflicts.is_empty() {
        reject_conflicts(conflicts, live, write)?;
    }

    for other in &mut managed.entries {
        let changes = changes.seen_by(other, in_other.as_ref());
        changed |= other.fields.subtract(&changes.taken);
        changed |= other.fields.subtract(&changes.removed);
    }
    managed.entries.retain(|entry| !entry.fields.is_empty());

    let same_fields = match &last_apply {
        Some(last) => last.fields == applied_fields && last.api_version == writer.api_version,
        None => applied_fields.is_empty(),
    };
    changed |= !same_fields;
    if !applied_fields.is_empty() {
        // An apply that changes nothing keeps its timestamp, or the timestamp alone would make it a write.
        let time = match last_apply {
            Some(last) if same_fields && !object_changed => last.time.or(writer.time),
            _ => writer.time,
        };
        managed.entries.push(ManagedFieldsEntry { fields: applied_fields, time, ..writer });
    }

    let json = managed.encode();
    last_applied::update_annotation(&mut object, applied, write);
    Ok(Applied { object, tracked: Tracked { json, changed } })
}

/// Upstream leaves a null where pruning empties a field, so another manager of the field itself keeps it.
fn keep_emptied(removed: &mut FieldSet<'_>) {
    for (element, below) in &mut removed.children {
        if !below.is_member {
            keep_emptied(below);
        } else if matches!(element, PathElement::Field(_)) && !below.children.is_empty() {
            below.is_member = false;
        }
    }
}

/// An ApplyConfiguration mutation that cannot be merged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MergeError {
    /// It does not fit the schema.
    #[error("failed to convert patch object to typed object: {0}")]
    NotTyped(ApplyError),
    /// It would replace an atomic value.
    #[error("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}", .0.join(", "))]
    Atomic(Vec<String>),
}

/// Merges an apply configuration into an object, without field management.
pub fn merge_unmanaged(
    live: &Value,
    applied: &Value,
    schema: View<'_>,
    api_version: &str,
) -> Result<Value, MergeError> {
    validate_against_schema(applied, schema, api_version).map_err(MergeError::NotTyped)?;

    let mut atomic = Vec::new();
    typed::collect_atomic_paths(applied, schema, &mut String::new(), &mut atomic);
    if !atomic.is_empty() {
        return Err(MergeError::Atomic(atomic));
    }
    Ok(merge::merge(live, applied, Some(schema)))
}

/// Whether an applied object fits the schema of the version in which it was sent.
pub fn validate_against_schema(
    applied: &Value,
    schema: View<'_>,
    api_version: &str,
) -> Result<(), ApplyError> {
    match check::schema_violations(applied, schema) {
        None => Ok(()),
        Some(why) => Err(ApplyError::NotTyped { object: describe_object(applied, api_version), why }),
    }
}

/// The fields of another manager that an apply would change.
struct Conflict<'a, 'b> {
    owner: &'b ManagedFieldsEntry<'a>,
    fields: FieldSet<'a>,
}

fn find_conflicts<'a, 'b>(
    managed: &'b ManagedFields<'a>,
    changes: &Changes<'_>,
    in_other: Option<&Changes<'_>>,
) -> Vec<Conflict<'a, 'b>> {
    let mut found = Vec::new();
    for entry in &managed.entries {
        let fields = entry.fields.intersection(&changes.seen_by(entry, in_other).taken);
        if !fields.is_empty() {
            found.push(Conflict { owner: entry, fields });
        }
    }

    found.stable_sort_by(|a, b| a.owner.compare_managers(b.owner));
    found
}

/// Fails, unless every conflicting field was set by kubectl's client-side apply.
fn reject_conflicts(
    mut conflicts: Vec<Conflict<'_, '_>>,
    live: Option<&Value>,
    write: &WriteAttributes<'_>,
) -> Result<(), ApplyError> {
    if let Some(last_configuration) = last_applied::read_annotation(live, write) {
        let allowed = last_applied::unchanged_fields(&last_configuration, live, write);
        for conflict in &mut conflicts {
            conflict.fields.subtract(&allowed);
        }
        conflicts.retain(|conflict| !conflict.fields.is_empty());
        if conflicts.is_empty() {
            return Ok(());
        }
    }

    let reported =
        conflicts.into_iter().map(|Conflict { owner, fields }| (owner.describe_manager(), fields.paths()));
    Err(ApplyError::Conflicts(reported.collect()))
}

fn describe_object(object: &Value, api_version: &str) -> String {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let namespace = crate::meta::namespace(object);
    let name = crate::meta::name(object);
    format!("{namespace}/{name}; {group}/{version}, Kind={}", crate::meta::kind(object))
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod properties;
