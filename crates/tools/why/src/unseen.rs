//! What an explanation had to do without.

use crate::requests::Error;
use crate::text::Text;

/// Something that could not be read or examined.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unseen {
    pub(crate) what: Text,
    reason: Option<Text>,
}

impl Unseen {
    /// `what` completes "Could not list ...".
    pub fn new(what: impl Into<Text>) -> Unseen {
        Unseen { what: what.into(), reason: None }
    }

    pub(crate) fn because(what: impl Into<Text>, reason: impl Into<Text>) -> Unseen {
        Unseen { what: what.into(), reason: Some(reason.into()) }
    }

    pub(crate) fn failed(what: impl Into<Text>, error: &Error) -> Unseen {
        Unseen::because(what, text!("{}", error))
    }

    /// What it is, with the reason.
    pub fn to_text(&self) -> Text {
        match &self.reason {
            Some(reason) => text!("{} ({})", self.what, reason),
            None => self.what.clone(),
        }
    }
}

/// Names all that the user may not read in one entry.
pub fn merge_forbidden(unseen: &[Unseen]) -> Vec<Text> {
    let mut forbidden = Vec::new();
    let mut entries = Vec::new();
    for entry in unseen {
        if !entry.reason.as_ref().is_some_and(|reason| reason.contains("forbidden")) {
            entries.push(entry.to_text());
        } else if !forbidden.contains(&&entry.what) {
            forbidden.push(&entry.what);
        }
    }

    if !forbidden.is_empty() {
        entries.insert(0, text!("{} (forbidden)", Text::join(&forbidden, ", ")));
    }
    entries
}
