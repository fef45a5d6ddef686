//! Deletes a cluster. Searches for every part of it, so it also works on a half-created one.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use host::cgroup::Hierarchy;
use host::mount::{LinuxMounts, unmount_under};
use host::process::machines::Networks;

use crate::layout::Layout;
use crate::network::egress;
use crate::owner::process::{find_of_cluster, kill_all};
use crate::owner::user_namespace;
use crate::{context, progress};

/// A cgroup stays busy for a moment after its last process exits.
const CGROUP_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const CGROUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Refuses a directory that is no cluster's, since `--data-dir` and the name can select any.
pub fn refuse_other_directory(layout: &Layout) -> Result<()> {
    let directory = &layout.directory;
    // An interrupted creation or deletion leaves only some of these.
    let own_files = ["cluster.json", "start.lock", "switch.log", "nodes/node-1"];
    if !directory.exists() || own_files.iter().any(|file| directory.join(file).exists()) {
        return Ok(());
    }

    let mut entries = directory.read_dir().with_context(|| format!("cannot read {}", directory.display()))?;
    ensure!(
        entries.next().is_none(),
        "{} is not a cluster's directory; nothing was deleted",
        directory.display()
    );
    Ok(())
}

/// Stops and removes a cluster. Succeeds if it does not exist.
pub async fn remove(layout: &Layout) -> Result<()> {
    // Nodes and switch first, so that their parents reap them. Then the rest: a parent may have started another node
    // meanwhile.
    let mut first = find_of_cluster(layout)?;
    first.retain(|process| process.arguments().get(1).is_some_and(|word| word == "cluster"));
    let networks = Networks::of(&first).context("cannot open the nodes' network namespaces")?;
    kill_all(&first).await?;

    // A parent may fork between the search and its own end, so search until nothing is left.
    loop {
        let rest = find_of_cluster(layout)?;
        if rest.is_empty() {
            break;
        }
        kill_all(&rest).await?;
    }

    // Commands that were entering a node when their parent was killed.
    kill_all(&networks.into_processes().context("cannot read /proc")?).await?;
    remove_cgroups(&layout.cgroup()).await?;

    // Also if cluster.json is damaged.
    let had_egress =
        layout.description_file().exists() && layout.description().map_or(true, |known| known.internet);
    if had_egress || user_namespace::is_inside() {
        egress::close(layout, None).await?;
    }
    if let Err(error) = context::remove(layout).await {
        progress::note(&format!("warning: the cluster's context stays in your kubeconfig: {error:#}"));
    }

    unmount_under(&LinuxMounts, &layout.directory)
        .context("cannot unmount the mounts below the cluster's directory")?;
    // The large parts go first, so that what an interruption leaves is still recognised as a cluster.
    for directory in
        [layout.directory.join("nodes"), layout.directory.join("registry"), layout.directory.clone()]
    {
        host::files::remove::remove_tree(&directory)
            .with_context(|| format!("cannot remove {}", layout.directory.display()))?;
    }
    Ok(())
}

pub async fn remove_cgroups(group: &str) -> Result<()> {
    let Ok(hierarchy) = Hierarchy::detect() else { return Ok(()) };
    let deadline = tokio::time::Instant::now() + CGROUP_TIMEOUT;
    loop {
        match hierarchy.remove(group) {
            Err(_) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(CGROUP_RETRY_INTERVAL).await
            }
            outcome => return outcome.with_context(|| format!("cannot remove the cgroup {group}")),
        }
    }
}
