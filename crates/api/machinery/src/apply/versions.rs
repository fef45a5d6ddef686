//! Field management for kinds whose two versions name fields differently.
//!
//! Each manager's fields are named as in the version that it used. Objects are converted to compare them with those fields.

use serde_json::Value;

use super::managed::{ManagedFields, ManagedFieldsEntry};
use super::set::FieldSet;
use super::{Changes, WriteAttributes, merge, typed};
use crate::schema::View;

/// A version of the kind in which fields have other names than in the request's.
#[derive(Clone, Copy, Debug)]
pub struct OtherVersion<'a> {
    /// Such as `autoscaling/v1`.
    pub api_version: &'a str,
    /// Its schema.
    pub schema: View<'a>,
    /// Converts an object of the request's version to this one.
    pub convert: fn(&mut Value),
    /// The reverse.
    pub convert_back: fn(&mut Value),
}

impl OtherVersion<'_> {
    pub(super) fn is_used_by(&self, entry: &ManagedFieldsEntry<'_>) -> bool {
        entry.api_version == self.api_version
    }

    fn converted(&self, object: &Value) -> Value {
        let mut object = object.clone();
        (self.convert)(&mut object);
        object
    }
}

/// An object before and after a write, in the other version.
pub(super) struct Converted<'a> {
    write: WriteAttributes<'a>,
    before: Option<Value>,
    after: Value,
}

impl<'a> Converted<'a> {
    /// `None` unless a manager uses the other version.
    pub fn of(
        managed: &ManagedFields<'_>,
        before: Option<&Value>,
        after: &Value,
        write: &WriteAttributes<'a>,
    ) -> Option<Converted<'a>> {
        let other = write.other?;
        if !managed.entries.iter().any(|entry| other.is_used_by(entry)) {
            return None;
        }

        Some(Converted {
            write: WriteAttributes { schema: other.schema, api_version: other.api_version, ..*write },
            before: before.map(|before| other.converted(before)),
            after: other.converted(after),
        })
    }

    pub fn changes(&self) -> Changes<'_> {
        Changes::between(self.before.as_ref(), &self.after, &self.write)
    }
}

/// Removes the fields of the manager's `last` apply that are neither `stated` now nor owned by `others`.
pub(super) fn prune<'a>(
    object: &mut Value,
    last: &ManagedFieldsEntry<'_>,
    stated: FieldSet<'a>,
    others: &ManagedFields<'a>,
    write: &WriteAttributes<'_>,
) {
    let mut owned = stated;
    let mut owned_in_other = FieldSet::default();
    for entry in &others.entries {
        let is_other = write.other.is_some_and(|other| other.is_used_by(entry));
        let set = if is_other { &mut owned_in_other } else { &mut owned };
        set.add(entry.fields.clone());
    }

    match write.other {
        Some(other) if other.is_used_by(last) => {
            let mut kept = owned_part(object, &owned, write.schema);
            (other.convert)(&mut kept);
            (other.convert)(object);
            prune_except(object, last, owned_in_other, &kept, other.schema);
            (other.convert_back)(object);
        }
        Some(other) if !owned_in_other.is_empty() => {
            let mut kept = owned_part(&other.converted(object), &owned_in_other, other.schema);
            (other.convert_back)(&mut kept);
            prune_except(object, last, owned, &kept, write.schema);
        }
        _ => merge::prune(object, &last.fields, &owned, Some(write.schema)),
    }
}

/// Prunes the fields of `last` that are neither `owned` nor present in the partial object `kept`.
fn prune_except(
    object: &mut Value,
    last: &ManagedFieldsEntry<'_>,
    owned: FieldSet<'_>,
    kept: &Value,
    schema: View<'_>,
) {
    let mut all = typed::applied_field_set(kept, Some(schema));
    all.add(owned);
    merge::prune(object, &last.fields, &all, Some(schema));
}

/// A copy of the object with only the `owned` fields.
fn owned_part(object: &Value, owned: &FieldSet<'_>, schema: View<'_>) -> Value {
    let mut part = object.clone();
    merge::prune(&mut part, &typed::applied_field_set(object, Some(schema)), owned, Some(schema));
    part
}
