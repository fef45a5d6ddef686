//! Deletes a cluster. Searches for every part of it, so it also works on a half-created one.

use std::time::Duration;

use anyhow::{Context, Result};
use host::cgroup::Hierarchy;
use host::machines::Networks;
use host::mount::{LinuxMounts, unmount_under};
use host::process::Identity;

use crate::internet;
use crate::layout::Layout;

/// A cgroup stays busy for a moment after its last process exits.
const CGROUP_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const CGROUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Stops and removes a cluster. Succeeds if it does not exist.
pub async fn remove(layout: &Layout) -> Result<()> {
    // Nodes and switch first, so that their parents reap them. Then the rest: a parent may have started another node
    // meanwhile.
    let first = find_processes(layout, |words| words.get(1).is_some_and(|word| word == "cluster"))?;
    let networks = Networks::of(&first).context("cannot open the nodes' network namespaces")?;
    kill_all(&first).await?;
    // A parent may fork between the search and its own end, so search until nothing is left.
    loop {
        let rest = find_processes(layout, |_| true)?;
        if rest.is_empty() {
            break;
        }
        kill_all(&rest).await?;
    }
    // Commands that were entering a node when their parent was killed.
    kill_all(&networks.into_processes().context("cannot read /proc")?).await?;
    remove_cgroups(layout).await?;
    // Also if cluster.json is damaged.
    if layout.description_file().exists() && layout.description().map_or(true, |known| known.internet) {
        internet::close(layout).await?;
    }
    unmount_under(&LinuxMounts, &layout.directory)
        .context("cannot unmount the mounts below the cluster's directory")?;
    host::remove::remove_tree(&layout.directory)
        .with_context(|| format!("cannot remove {}", layout.directory.display()))
}

async fn kill_all(processes: &[Identity]) -> Result<()> {
    for process in processes {
        process.kill().context("cannot kill a process of the cluster")?;
    }
    for process in processes {
        crate::process::wait_for_exit(*process, "a process of the cluster").await?;
    }
    Ok(())
}

/// The switch, the nodes' init processes and their parents. All other processes terminate with these.
fn find_processes(layout: &Layout, filter: impl Fn(&[String]) -> bool) -> Result<Vec<Identity>> {
    let directory = layout.directory.to_string_lossy();
    let is_of_cluster = |words: &[String]| {
        let part = |command: &[String]| {
            let kind = matches!(command[1].as_str(), "run-node" | "run-switch");
            command[0] == "cluster" && kind && command[2] == directory
        };
        words.windows(3).any(part) && filter(words)
    };
    host::machines::find_processes(is_of_cluster).context("cannot read /proc")
}

async fn remove_cgroups(layout: &Layout) -> Result<()> {
    let Ok(hierarchy) = Hierarchy::detect() else { return Ok(()) };
    let group = layout.cgroup();
    let deadline = tokio::time::Instant::now() + CGROUP_TIMEOUT;
    loop {
        match hierarchy.remove(&group) {
            Err(_) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(CGROUP_RETRY_INTERVAL).await
            }
            outcome => return outcome.with_context(|| format!("cannot remove the cgroup {group}")),
        }
    }
}
