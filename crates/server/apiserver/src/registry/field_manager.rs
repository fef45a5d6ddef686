//! The field manager of a request, and the part of the object that its subresource may own.
//!
//! `api_machinery::apply` computes `managedFields`. It works in the version of the request, so the stored form of a view's
//! objects is converted for it.

use std::borrow::Cow;

use api_machinery::apply::{
    self, Applied, ApplyError, OtherVersion, OwnableFields, Tracked, WriteAttributes,
};
use api_machinery::field::is_printable;
use api_machinery::resource::Resource;
use http::header::USER_AGENT;
use jiff::Timestamp;
use serde_json::Value;

use super::context::Registry;
use crate::call::query::MAX_MANAGER_BYTES;
use crate::call::{Lens, ResourceCall};

/// The manager of a request that identifies neither a program nor a user.
const UNKNOWN_MANAGER: &str = "unknown";

/// The field manager of one request.
pub struct FieldManager<'a> {
    call: &'a ResourceCall,
    manager: String,
    subresource: &'a str,
    api_version: String,
    versions: Vec<String>,
    /// The other one of a view and its stored resource, with its `apiVersion`.
    other: Option<(&'a Resource, String)>,
    part: OwnableFields,
    now: Timestamp,
}

impl<'a> FieldManager<'a> {
    /// The field manager of a request. `manager` is its `fieldManager` option, or empty.
    pub fn new(registry: &Registry, call: &'a ResourceCall, lens: &Lens, manager: &str) -> FieldManager<'a> {
        let manager = if manager.is_empty() { default_manager(call) } else { manager.to_owned() };
        let stored = &call.stored;
        let (requested, other) = if call.is_view() {
            (&call.resource, Some(stored))
        } else {
            (stored, api_catalog::catalog().view_of(stored))
        };

        FieldManager {
            call,
            manager,
            subresource: &call.info.subresource,
            api_version: requested.api_version(),
            versions: registry.cache.catalog().versions_of(&requested.group, &requested.plural),
            other: other.map(|other| (&**other, other.api_version())),
            part: ownable_fields(stored, lens),
            now: registry.clock.now(),
        }
    }

    fn write_context(&self) -> WriteAttributes<'_> {
        let requested = if self.call.is_view() { &self.call.resource } else { &self.call.stored };
        WriteAttributes {
            schema: requested.schema.view(),
            manager: &self.manager,
            subresource: self.subresource,
            api_version: &self.api_version,
            versions: &self.versions,
            other: self.other_version(),
            part: self.part,
            now: self.now,
        }
    }

    fn other_version(&self) -> Option<OtherVersion<'_>> {
        let (other, api_version) = self.other.as_ref()?;
        let (convert, convert_back) = match other.view_of {
            Some(view) => (view.from_stored, view.to_stored),
            None => self.call.resource.view_of.map(|view| (view.to_stored, view.from_stored))?,
        };
        Some(OtherVersion { api_version, schema: other.schema.view(), convert, convert_back })
    }

    /// A stored object in the version of the request.
    fn to_requested_version<'v>(&self, object: &'v Value) -> Cow<'v, Value> {
        if self.call.is_view() {
            Cow::Owned(self.call.to_view(object.clone()))
        } else {
            Cow::Borrowed(object)
        }
    }

    /// The `managedFields` after an update. Both objects are in the stored form.
    pub fn track(&self, live: Option<&Value>, new: &Value) -> Tracked {
        let live = live.map(|live| self.to_requested_version(live));
        apply::track(live.as_deref(), &self.to_requested_version(new), &self.write_context())
    }

    /// Like [`FieldManager::track`], on the text of the stored list; `None` if that must be decoded. Not for a view.
    pub fn track_stored(&self, list: &[u8], live: &Value, new: &Value) -> Option<Tracked> {
        apply::track_stored(list, live, new, &self.write_context())
    }

    /// Applies a configuration in the version of the request. The live object and the result are in the stored form.
    pub fn apply(&self, live: Option<&Value>, applied: &Value, force: bool) -> Result<Applied, ApplyError> {
        let live = live.map(|live| self.to_requested_version(live));
        let Applied { object, tracked } =
            apply::apply(live.as_deref(), applied, &self.write_context(), force)?;
        Ok(Applied { object: self.call.to_stored(object), tracked })
    }
}

fn ownable_fields(stored: &Resource, lens: &Lens) -> OwnableFields {
    match lens {
        Lens::Status if stored.rules.status_resets.is_empty() => OwnableFields::Status,
        Lens::Status => OwnableFields::StatusExcept(stored.rules.status_resets),
        Lens::Main if !stored.rules.managed_spec => OwnableFields::Metadata,
        Lens::Main | Lens::Part("finalize") if stored.subresources.status => OwnableFields::ButStatus,
        _ => OwnableFields::Whole,
    }
}

/// The default manager: the first part of the user agent, or else the user name.
fn default_manager(call: &ResourceCall) -> String {
    let agent = call
        .headers
        .get(USER_AGENT)
        .map(|agent| String::from_utf8_lossy(agent.as_bytes()))
        .unwrap_or_default();
    let program = agent.split('/').next().unwrap_or_default();
    let user = call.user.name.strip_prefix("system:").unwrap_or(&call.user.name);

    for candidate in [program, user] {
        let name = sanitize_manager(candidate);
        if !name.is_empty() {
            return name;
        }
    }
    UNKNOWN_MANAGER.to_owned()
}

/// A name without unprintable characters, truncated to the limit.
fn sanitize_manager(name: &str) -> String {
    let mut short = String::new();
    for character in name.chars().filter(|character| is_printable(*character)) {
        if short.len() + character.len_utf8() > MAX_MANAGER_BYTES {
            break;
        }
        short.push(character);
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_printable_and_short() {
        assert_eq!(sanitize_manager("kube\u{7}ctl\t"), "kubectl");
        assert_eq!(sanitize_manager(&"é".repeat(100)).len(), MAX_MANAGER_BYTES);
    }
}
