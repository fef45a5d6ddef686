//! `skiff history --forget`: has the servers erase an object's changes, and says which copies remain.

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

use super::target::{Target, status_code};
use crate::command::print;
use crate::snapshot::requests::Error;

/// The object's path follows. A DELETE of that path itself, with a parameter, would delete the object on other servers.
const FORGET_PATH: &str = "/v1-skiff/history";

const REMAINING_COPIES: &str = "\
This does not reach:
  - the object's current value, if it exists, which its next change records again
  - copies in other objects, such as ReplicaSets, pods and Helm's records of releases
  - the disk of a server that has been off for longer than it keeps its history
  - the logs of pods that still exist
  - the store's own earlier revisions, until it is compacted
  - snapshots, backups, audit logs, and a history that a restore has set aside
Replace a password or key that has leaked.
";

pub async fn run(target: &Target) -> Result<()> {
    let label = target.label();
    let request = http::Request::delete(format!("{FORGET_PATH}{}", target.path())).body(Vec::new())?;
    let response = match target.client.request_text(request).await.map_err(Error::from) {
        Err(error) if matches!(status_code(&error), Some(404 | 405)) => {
            bail!(
                "the server cannot forget {label}: that needs `skiff server` 0.6 or later, and an object that it stores"
            )
        }
        response => response.with_context(|| format!("failed to forget {label}"))?,
    };

    let response: Value = serde_json::from_str(&response).context("the server sent an invalid response")?;
    let erased = response["erased"].as_u64().context("the server did not confirm the erasure")?;
    if erased == 0 {
        print(&format!("The history has no change of {label}.\n"))?;
    } else {
        print(&format!("Changes of {label} erased from the history: {erased}.\n"))?;
    }
    if let Some(records @ 1..) = response["erasedOnNodes"].as_u64() {
        print(&format!("Records of its last day erased from the nodes: {records}.\n"))?;
    }
    print(REMAINING_COPIES)
}
