//! What would be worse after the move than it is today, as far as objects and files show it. Pure.

pub(crate) mod machines;
pub(crate) mod routes;
pub(crate) mod workloads;

use std::collections::BTreeSet;

/// The most names in one concern.
const MAX_NAMES: usize = 20;

/// Something that would be worse than today. Both parts may contain users' text.
#[derive(Clone, Debug)]
pub struct Concern {
    /// What would happen, as a sentence.
    pub problem: String,
    /// What to do about it.
    pub remedy: String,
}

impl Concern {
    /// Creates one.
    pub fn new(problem: String, remedy: &str) -> Concern {
        Concern { problem, remedy: remedy.to_owned() }
    }

    /// One for all that is affected in the same way; `None` if nothing is.
    pub(crate) fn about(names: &[String], problem: &str, remedy: &str) -> Option<Concern> {
        let mut distinct = BTreeSet::new();
        distinct.extend(names.iter().map(String::as_str));
        if distinct.is_empty() {
            return None;
        }

        let mut list = Vec::from_iter(distinct.iter().copied().take(MAX_NAMES)).join(", ");
        if distinct.len() > MAX_NAMES {
            list += &format!(" and {} more", distinct.len() - MAX_NAMES);
        }
        Some(Concern::new(format!("{problem}: {list}."), remedy))
    }
}
