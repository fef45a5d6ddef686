//! Reports a problem for as long as it lasts. Events expire, so the warning is repeated, and another event marks its end.
//! `skiff why` reads both.

use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use small_code::SpawnBoxed;
use tokio::sync::watch;

use crate::Context;
use crate::events::{EventType, Recorder, node_reference};

/// How often the warning is repeated. The recorder drops more frequent events of one kind.
pub const REPEAT_INTERVAL: Duration = Duration::from_mins(5);

/// A problem of a node's machine, with the reasons of its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The reason of the warning.
    pub reason: &'static str,
    /// The reason of the event that ends the problem.
    pub resolved_reason: &'static str,
}

/// A server cannot take its scheduled snapshots.
pub const SNAPSHOT_FAILED: Problem = Problem { reason: "SnapshotFailed", resolved_reason: "SnapshotSaved" };
/// A server cannot upload its snapshots, or remove old ones.
pub const SNAPSHOT_UPLOAD_FAILED: Problem =
    Problem { reason: "SnapshotUploadFailed", resolved_reason: "SnapshotUploaded" };
/// A server cannot save a snapshot in the repository of the volumes' backups, or remove old ones.
pub const REPOSITORY_SNAPSHOT_FAILED: Problem =
    Problem { reason: "RepositorySnapshotFailed", resolved_reason: "RepositorySnapshotSaved" };
/// A server's backups leave its machine, and it has no passphrase for them.
pub const BACKUPS_UNSEALED: Problem = Problem { reason: "BackupsUnsealed", resolved_reason: "BackupsSealed" };
/// A server has a passphrase, but its bucket still has plain-text snapshots of the cluster.
pub const UNSEALED_SNAPSHOTS: Problem =
    Problem { reason: "UnsealedSnapshots", resolved_reason: "NoUnsealedSnapshots" };
/// A server seals its snapshots with another passphrase than some other server.
pub const PASSPHRASES_DIFFER: Problem =
    Problem { reason: "PassphrasesDiffer", resolved_reason: "PassphrasesMatch" };
/// A kubelet runs, but its Node was deleted. A kubelet that starts has registered its Node.
pub const NODE_DELETED: Problem = Problem { reason: "NodeDeleted", resolved_reason: "Starting" };
/// A node's pods have used up the PIDs that are not reserved for the system.
pub const POD_PIDS_EXHAUSTED: Problem =
    Problem { reason: "PodPIDsExhausted", resolved_reason: "PodPIDsAvailable" };

/// Reports one problem of one node, until it is dropped.
pub struct ProblemReporter(watch::Sender<Option<String>>);

impl ProblemReporter {
    /// Starts without a problem.
    pub fn new(context: &Context, events: Recorder, node: &str, problem: Problem) -> Self {
        let (sender, receiver) = watch::channel(None);
        let reporting = report(events, node_reference(node), problem, receiver);
        context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(reporting));
        Self(sender)
    }

    /// Sets the problem's description, or ends the problem. A new description waits for the next repetition.
    pub fn set(&self, description: Option<String>) {
        self.0.send_replace(description);
    }
}

async fn report(
    events: Recorder,
    node: ObjectReference,
    problem: Problem,
    mut description: watch::Receiver<Option<String>>,
) {
    loop {
        let Ok(current) = description.wait_for(Option::is_some).await.map(|current| current.clone()) else {
            return;
        };
        events.event(&node, EventType::Warning, problem.reason, current.unwrap_or_default());

        let has_ended = async { description.wait_for(Option::is_none).await.is_ok() };
        match tokio::time::timeout(REPEAT_INTERVAL, has_ended).await {
            Ok(true) => {
                let note = format!("The problem {} has ended", problem.reason);
                events.event(&node, EventType::Normal, problem.resolved_reason, note);
            }
            Ok(false) => return,
            Err(_elapsed) => {}
        }
    }
}
