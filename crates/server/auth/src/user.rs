//! The identity that an authenticator returns.

use std::collections::BTreeMap;

pub(crate) const AUTHENTICATED: &str = "system:authenticated";
/// Estimates of the memory that a string and a non-empty map take besides their text.
pub(crate) const STRING_OVERHEAD_BYTES: usize = 48;
const MAP_OVERHEAD_BYTES: usize = 640;

/// An authenticated user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The user name.
    pub name: String,
    /// The unique ID, or empty.
    pub uid: String,
    /// The groups.
    pub groups: Vec<String>,
    /// Further attributes.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// Like upstream's `AuthenticatedGroupAdder`, adds `system:authenticated` unless the authenticator has decided that itself.
    pub(crate) fn with_authenticated_group(mut self) -> User {
        let is_decided =
            self.groups.iter().any(|group| group == AUTHENTICATED || group == "system:unauthenticated");
        if !is_decided && self.name != "system:anonymous" {
            self.groups.push(AUTHENTICATED.to_owned());
        }
        self
    }

    /// The approximate bytes of memory that it occupies.
    pub(crate) fn size(&self) -> usize {
        let extra = self.extra.iter().flat_map(|(key, values)| values.iter().chain([key]));
        let texts = [&self.name, &self.uid].into_iter().chain(&self.groups).chain(extra);
        let text_bytes: usize = texts.map(|text| text.len() + STRING_OVERHEAD_BYTES).sum();
        if self.extra.is_empty() { text_bytes } else { text_bytes + MAP_OVERHEAD_BYTES }
    }
}
