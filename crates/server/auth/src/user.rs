//! The identity that an authenticator returns.

use std::collections::BTreeMap;

const AUTHENTICATED: &str = "system:authenticated";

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
    /// Adds the group `system:authenticated`, unless the authenticator has decided that itself.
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
        texts.map(|text| text.len() + 48).sum::<usize>() + if self.extra.is_empty() { 0 } else { 640 }
    }
}
