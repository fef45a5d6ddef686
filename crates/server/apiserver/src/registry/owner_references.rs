//! Removal of repeated owner references, with upstream's warning.

use std::collections::BTreeSet;

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

/// Where the duplicates were found. Upstream checks a patched object only after admission.
#[derive(Clone, Copy)]
pub enum Stage {
    /// In the object that the client sent.
    Request,
    Admission,
}

/// Keeps the first of equal owner references, like upstream's `dedupOwnerReferences`. Returns a warning if there were others.
pub fn deduplicate(object: &mut Value, stage: Stage) -> Option<String> {
    let references = object.get_mut("metadata")?.get_mut("ownerReferences")?.as_array_mut()?;
    if references.len() < 2 {
        return None;
    }

    let mut seen = BTreeSet::new();
    let mut uids = Vec::new();
    references.retain(|reference| {
        let first = seen.insert(reference.to_string());
        if !first {
            uids.push(reference.str_field("uid").to_owned());
        }
        first
    });
    if uids.is_empty() {
        return None;
    }

    let when = match stage {
        Stage::Request => "",
        Stage::Admission => " after mutating admission happens",
    };
    Some(format!(
        ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, \
         and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
        uids.join(", ")
    ))
}
