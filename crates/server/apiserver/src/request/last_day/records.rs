//! The records, as kubelets send them and with what the server adds. Times are seconds since the Unix epoch.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};
use small_code::StableSort;

const MAX_EXITS: usize = 30;
const MAX_SERIES: usize = 10;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LastDay {
    #[serde(skip_deserializing)]
    pub kind: &'static str,
    #[serde(skip_deserializing)]
    pub now: i64,
    /// Failures first, and then the newest.
    pub exits: Vec<Exit>,
    /// Those with the longest runs that have failed come first, and then the newest.
    pub usage: Vec<Usage>,
    /// Whether exits were left out.
    pub truncated: bool,
    pub damaged: bool,
    /// Whether records from before the user's access were left out.
    #[serde(skip_deserializing)]
    pub hidden: bool,
    /// The resources that the user may not read.
    #[serde(skip_deserializing)]
    pub forbidden: Vec<&'static str>,
    #[serde(skip_deserializing)]
    pub missing: Vec<MissingNode>,
}

/// A pod. All fields are empty for a node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Subject {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// One at which it has existed; 0 if none is known.
    #[serde(skip_serializing)]
    pub revision: u64,
    #[serde(skip_serializing)]
    pub may_run_helm: bool,
    #[serde(skip_deserializing)]
    pub node: String,
    /// Whether it was deleted. Another pod may have its name.
    #[serde(skip_deserializing)]
    pub gone: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Exit {
    pub pod: Subject,
    /// The store's, shortly before the exit was recorded.
    #[serde(skip_serializing)]
    pub revision: u64,
    container: String,
    started: i64,
    finished: i64,
    code: i32,
    reason: String,
    message: String,
    failed: bool,
    memory_limit: String,
    pub log: Option<String>,
    /// The same for exits that are alike.
    group: String,
}

/// The time, the revision, thousandths of a CPU, and the working set in KiB.
pub(super) type Sample = (i64, u64, u64, u64);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Usage {
    pub pod: Subject,
    memory_limit: u64,
    /// Oldest first.
    pub samples: Vec<Sample>,
}

/// A node whose records are not in a response.
#[derive(Debug, Serialize)]
pub(super) struct MissingNode {
    /// Empty for a user who may not list nodes.
    pub node: String,
    pub reason: Absence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum Absence {
    /// It is down, or has failed to respond.
    Unavailable,
    /// Its kubelet is older or not Skiff's, or was told to keep none.
    NotRecording,
}

impl LastDay {
    /// Adds a node's response, and drops what exceeds the limits.
    pub fn merge(&mut self, node: &str, mut other: LastDay) {
        // A kubelet sends no more, and choosing among them takes cubic time.
        other.exits.truncate(MAX_EXITS);
        other.usage.truncate(MAX_SERIES);
        let of_exits = other.exits.iter_mut().map(|exit| &mut exit.pod);
        for pod in of_exits.chain(other.usage.iter_mut().map(|usage| &mut usage.pod)) {
            pod.node = node.to_owned();
        }

        self.exits.append(&mut other.exits);
        self.exits.stable_sort_by_key(|exit| Reverse((exit.failed, exit.finished)));
        self.truncated |= other.truncated || self.exits.len() > MAX_EXITS;
        while self.exits.len() > MAX_EXITS
            && let Some(surplus) = oldest_of_largest_group(&self.exits)
        {
            self.exits.remove(surplus);
        }

        self.usage.append(&mut other.usage);
        let exits = &self.exits;
        self.usage.stable_sort_by_key(|usage| {
            Reverse((longest_failed_run(exits, &usage.pod), usage.samples.last().map(|sample| sample.0)))
        });
        self.usage.truncate(MAX_SERIES);
        self.damaged |= other.damaged;
    }
}

/// So a crash loop on many nodes does not take the place of a different exit.
fn oldest_of_largest_group(exits: &[Exit]) -> Option<usize> {
    let group_size = |exit: &Exit| exits.iter().filter(|other| other.group == exit.group).count();
    (0..exits.len()).max_by_key(|index| group_size(&exits[*index]))
}

/// A plot says most about a long run.
fn longest_failed_run(exits: &[Exit], pod: &Subject) -> Option<i64> {
    let failures = exits.iter().filter(|exit| exit.failed && exit.pod.uid == pod.uid);
    failures.map(|exit| exit.finished.saturating_sub(exit.started)).max()
}
