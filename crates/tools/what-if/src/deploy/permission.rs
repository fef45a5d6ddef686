//! What a deployer may write, where its limits cannot be read. The objects that it has today show what is permitted.

use std::collections::BTreeSet;

use api_machinery::meta;
use import::copy::Objects;
use serde_json::Value;

use super::annotations::is_hook;
use crate::objects::{Location, locate};

/// The first object of a kind that the deployer does not have in that namespace `today`.
pub fn first_of_its_kind<'a, 'b>(
    objects: &'a [Value],
    today: impl IntoIterator<Item = &'b Value>,
    namespace: &str,
    live: &Objects,
) -> Option<&'a Value> {
    let locations = today.into_iter().filter_map(|object| locate(live, object, namespace));
    let known = BTreeSet::from_iter(locations.map(|location| (location.namespace, location.resource)));

    objects.iter().find(|object| {
        let Some(Location { namespace, resource, .. }) = locate(live, object, namespace) else {
            return false;
        };
        // Secrets are often not read, and hooks are often gone.
        if !namespace.is_empty() && (meta::kind(object) == "Secret" || is_hook(object)) {
            return !known.iter().any(|(other, _)| *other == namespace);
        }
        !known.contains(&(namespace, resource))
    })
}
