//! The records as the server sends them, and the sentences that describe them. Times are seconds since the Unix epoch.

use serde::Deserialize;
use serde_json::Value;

use super::growth;
use super::sample::Sample;
use crate::snapshot::{format_bytes, format_seconds};
use crate::text::{Quoted, Text};

const MAX_NAMED_NODES: usize = 5;

/// The records of one object.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct LastDay {
    /// The server's time.
    pub now: i64,
    exits: Vec<Exit>,
    usage: Vec<Usage>,
    /// Whether older exits were left out.
    pub truncated: bool,
    damaged: bool,
    hidden: bool,
    forbidden: Vec<String>,
    missing: Vec<MissingNode>,
    /// All of it, for `-o json`.
    #[serde(skip)]
    pub(crate) document: Value,
}

/// A pod, or a node itself.
#[derive(Clone, Debug, Deserialize)]
pub struct Pod {
    /// Empty for a node.
    pub namespace: String,
    /// Empty for a node.
    pub name: String,
    uid: String,
    /// The node that has recorded it.
    pub node: String,
    /// Whether it was deleted. Another pod may have its name.
    pub gone: bool,
}

/// The end of one instance of a container.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Exit {
    pod: Pod,
    container: String,
    started: i64,
    /// When it ended.
    pub finished: i64,
    code: i32,
    reason: String,
    message: String,
    /// Whether it has failed or was evicted, as opposed to having completed or been stopped with its pod.
    pub failed: bool,
    memory_limit: String,
    log: Option<String>,
    /// The same for exits that are alike.
    pub(super) group: String,
}

/// The samples of a pod or a node.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    pod: Pod,
    memory_limit: u64,
    /// Oldest first.
    pub samples: Vec<Sample>,
}

impl Usage {
    /// The pod's limit or the node's capacity, in bytes.
    pub fn memory_limit(&self) -> Option<f64> {
        (self.memory_limit > 0).then_some(self.memory_limit as f64 * 1024.0)
    }
}

#[derive(Clone, Debug, Deserialize)]
struct MissingNode {
    node: String,
    reason: Absence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum Absence {
    NotRecording,
    #[serde(other)]
    Unavailable,
}

/// The records of one pod, or of a node.
pub struct PodDay<'a> {
    /// Which one.
    pub pod: &'a Pod,
    /// Failures first, and then the newest.
    pub exits: Vec<&'a Exit>,
    /// `None` if it has not run for long enough, or the user may not read it.
    pub usage: Option<&'a Usage>,
}

impl LastDay {
    /// Whether it has no record.
    pub fn is_empty(&self) -> bool {
        self.exits.is_empty() && self.usage.is_empty()
    }

    /// The pods with the newest failures come first.
    pub fn pods(&self) -> Vec<PodDay<'_>> {
        let mut pods: Vec<PodDay<'_>> = Vec::new();
        let of_exits = self.exits.iter().map(|exit| &exit.pod);
        for pod in of_exits.chain(self.usage.iter().map(|usage| &usage.pod)) {
            if !pods.iter().any(|known| known.pod.is_same(pod)) {
                let exits = self.exits.iter().filter(|exit| exit.pod.is_same(pod)).collect();
                pods.push(PodDay {
                    pod,
                    exits,
                    usage: self.usage.iter().find(|usage| usage.pod.is_same(pod)),
                });
            }
        }
        pods
    }

    /// Why records may be missing, in whole sentences.
    pub fn caveats(&self) -> Vec<Text> {
        let mut caveats = Vec::new();
        if let Some(nodes) = self.nodes_that_are(Absence::Unavailable) {
            caveats.push(text!("The last day's records on {} are missing: no response.", nodes));
        }
        if let Some(nodes) = self.nodes_that_are(Absence::NotRecording) {
            let why = Text::from("that needs Skiff 0.6 or later, and a --last-day-max-size above 0");
            caveats.push(text!("The last day is not recorded on {}: {}.", nodes, why));
        }
        if self.damaged {
            caveats.push("Some records are damaged, as after a power cut, and were skipped.".into());
        }
        if self.hidden {
            let sentence = "Earlier records are hidden, because you are not known to have had access when they were made.";
            caveats.push(sentence.into());
        }
        if !self.forbidden.is_empty() {
            caveats.push(text!(
                "You may not read {}, so a part of the last day is left out.",
                Text::join(&self.forbidden, ", ")
            ));
        }
        caveats
    }

    /// Whether there may be records that the user would see with all nodes up, or with earlier access.
    pub(super) fn may_lack_records(&self) -> bool {
        self.damaged
            || self.hidden
            || self.missing.iter().any(|missing| missing.reason == Absence::Unavailable)
    }

    fn nodes_that_are(&self, reason: Absence) -> Option<Text> {
        let absent = self.missing.iter().filter(|missing| missing.reason == reason);
        match &Vec::from_iter(absent.map(|missing| missing.node.as_str()))[..] {
            [] => None,
            [""] => Some("one node".into()),
            [only] => Some(text!("node {}", only)),
            names if names.len() > MAX_NAMED_NODES || names.contains(&"") => {
                Some(text!("{} nodes", names.len()))
            }
            names => Some(text!("nodes {}", Text::join(names, ", "))),
        }
    }
}

impl Pod {
    /// A node is believed only about itself.
    fn is_same(&self, other: &Pod) -> bool {
        self.uid == other.uid && self.node == other.node
    }

    /// `Pod web-1 on node a, deleted`.
    pub fn label(&self) -> Text {
        match (self.name.as_str(), self.gone) {
            ("", _) => text!("Node {}", self.node),
            (name, false) => text!("Pod {} on node {}", name, self.node),
            (name, true) => text!("Pod {} on node {}, deleted", name, self.node),
        }
    }
}

impl Exit {
    /// `Container main: killed for memory at 03:12 UTC (6 h ago), after growing for 5 h from 40Mi to 250Mi`.
    pub fn describe(&self, usage: Option<&Usage>, now: i64) -> Text {
        let is_about_memory = matches!(self.reason.as_str(), "OOMKilled" | "Evicted");
        let what = match (self.reason.as_str(), self.code) {
            ("OOMKilled", _) => "killed for memory".into(),
            ("Evicted", _) => "evicted".into(),
            ("Killing", code) => text!("stopped by the kubelet, with code {},", code),
            ("DeadlineExceeded", _) => "stopped for exceeding activeDeadlineSeconds".into(),
            ("NodeShutdown", _) => "stopped with its node".into(),
            ("Unknown", _) => "found dead, as after a power cut,".into(),
            (_, 0) if !self.failed => "ended with code 0".into(),
            (_, code) if !self.failed => text!("stopped with its pod, with code {},", code),
            ("" | "Error", code) => text!("failed with code {}", code),
            (reason, code) => text!("ended with code {} ({})", code, Quoted::new(reason)),
        };
        let age = format_seconds(now.saturating_sub(self.finished));
        let mut sentence = text!(
            "Container {}: {} at {} UTC ({} ago)",
            self.container,
            what,
            clock_time(self.finished),
            age
        );

        let samples = usage.map_or(&[][..], |usage| &usage.samples);
        let growth = if is_about_memory { growth::find(samples, self.started, self.finished) } else { None };
        sentence = match growth {
            Some((first, last)) => {
                let (from, to) = (format_bytes(first.memory as i64), format_bytes(last.memory as i64));
                let period = format_seconds(self.finished.saturating_sub(first.time));
                text!("{}, after growing for {} from {} to {}", sentence, period, from, to)
            }
            // Its time is when the runtime has noticed.
            None if self.reason == "Unknown" => sentence,
            None => text!(
                "{}, after running for {}",
                sentence,
                format_seconds(self.finished.saturating_sub(self.started))
            ),
        };

        if self.reason == "OOMKilled" && !self.memory_limit.is_empty() {
            sentence = text!("{}; its limit was {}", sentence, self.memory_limit);
        }
        if !self.message.trim().is_empty() {
            sentence = text!("{}: {}", sentence, Quoted::new(self.message.trim()));
        }
        sentence
    }

    /// The last lines of its log; `None` if there is none that the user may read.
    pub fn log_lines(&self) -> Option<Vec<Quoted>> {
        Some(self.log.as_ref()?.lines().map(|line| Quoted::new(&line.replace('\t', "    "))).collect())
    }
}

/// `03:12`, in UTC.
pub fn clock_time(time: i64) -> String {
    let minutes = time.rem_euclid(24 * 3600) / 60;
    format!("{:02}:{:02}", minutes / 60, minutes % 60)
}
