//! `why.skiff.dev`: explains why an object is not in its desired state, for `kubectl get why`. Specific to Skiff.
//!
//! An explanation is named after its object, such as `deployment.web`, and is never stored.

use std::sync::Arc;

use api_machinery::resource::{Cell, Column, Resource};
use api_machinery::schema::Arena;

use crate::entry::{GroupVersion, column, texts};

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let group_version =
        GroupVersion { arena, group: "why.skiff.dev", version: "v1", package: "dev.skiff.why.v1" };
    vec![Resource {
        short_names: texts(&["why"]),
        // The table shows only `cells`, because the other fields contain users' text verbatim.
        columns: vec![
            Column { format: "name".into(), ..column("Name", "string", Cell::Path(".cells[0]".into())) },
            column("State", "string", Cell::Path(".cells[1]".into())),
            column("Cause", "string", Cell::Path(".cells[2]".into())),
        ],
        ..group_version.computed("Explanation", "explanations")
    }]
}
