//! The field manager of a request, and the part of the object that its subresource may own.
//!
//! `api_machinery::apply` computes `managedFields`. They are tracked in the stored form, so managers that use different
//! versions conflict correctly.

use api_machinery::apply::{self, Applied, ApplyError, Part, Tracked, Write};
use api_machinery::field::is_printable;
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
    part: Part,
    now: Timestamp,
}

impl<'a> FieldManager<'a> {
    /// The field manager of a request. `manager` is its `fieldManager` option, or empty.
    pub fn of(registry: &Registry, call: &'a ResourceCall, lens: &Lens, manager: &str) -> FieldManager<'a> {
        let manager = if manager.is_empty() { program(call) } else { manager.to_owned() };
        let stored = &call.stored;
        let part = match lens {
            Lens::Status => Part::Status,
            Lens::Main if !stored.rules.managed_spec => Part::Metadata,
            Lens::Main | Lens::Finalize if stored.subresources.status => Part::ButStatus,
            _ => Part::Whole,
        };
        FieldManager {
            call,
            manager,
            subresource: &call.info.subresource,
            api_version: stored.api_version(),
            versions: registry.cache.catalog().versions_of(&stored.group, &stored.plural),
            part,
            now: registry.clock.now(),
        }
    }

    fn write(&self) -> Write<'_> {
        Write {
            schema: self.call.stored.schema.view(),
            manager: &self.manager,
            subresource: self.subresource,
            api_version: &self.api_version,
            versions: &self.versions,
            part: self.part,
            now: self.now,
        }
    }

    /// The `managedFields` after an update.
    pub fn track(&self, live: Option<&Value>, new: &Value) -> Tracked {
        apply::track(live, new, &self.write())
    }

    pub fn apply(&self, live: Option<&Value>, applied: &Value, force: bool) -> Result<Applied, ApplyError> {
        apply::apply(live, applied, &self.write(), force)
    }
}

/// The default manager: the first part of the user agent, or else the user name.
fn program(call: &ResourceCall) -> String {
    let agent = call.headers.get(USER_AGENT).map(|agent| String::from_utf8_lossy(agent.as_bytes()));
    let name = agent.as_deref().map(|agent| agent.split('/').next().unwrap_or_default()).unwrap_or_default();
    let user = call.user.name.strip_prefix("system:").unwrap_or(&call.user.name);
    let names = [name, user, UNKNOWN_MANAGER].into_iter().map(shortened);
    names.into_iter().find(|name| !name.is_empty()).unwrap_or_default()
}

/// A name without unprintable characters, truncated to the limit.
fn shortened(name: &str) -> String {
    let mut short = String::new();
    for letter in name.chars().filter(|letter| is_printable(*letter)) {
        if short.len() + letter.len_utf8() > MAX_MANAGER_BYTES {
            break;
        }
        short.push(letter);
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_printable_and_short() {
        assert_eq!(shortened("kube\u{7}ctl\t"), "kubectl");
        assert_eq!(shortened(&"é".repeat(100)).len(), MAX_MANAGER_BYTES);
    }
}
