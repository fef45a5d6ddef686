//! The changes that can be tried.

use serde_json::Value;
use why::{Piece, Text, text};

use crate::finding::Subject;
use crate::gitops::{Operation, Sync};
use crate::release::Release;

/// A change to a cluster.
#[derive(Clone, Debug)]
pub enum Change {
    /// Drains the nodes one after another, as `kubectl drain --ignore-daemonsets --delete-emptydir-data --force` does.
    Drain(Vec<String>),
    /// Replaces the nodes with new ones like them, as the upgrade of a node pool does.
    UpgradeNodes {
        /// In this order.
        nodes: Vec<String>,
        /// So many new nodes join before as many old ones are drained. With 0, each old one is deleted first.
        surge: usize,
    },
    /// Installs or upgrades a Helm release.
    Release(Box<Release>),
    /// Rolls a commit out, as Argo CD or Flux does.
    Sync(Sync),
    /// Powers the nodes off at once, for good.
    Lose(Vec<String>),
    /// Applies objects in this order.
    Apply {
        /// The objects of the manifests.
        objects: Vec<Value>,
        /// For those that name none.
        namespace: String,
    },
    /// Replaces an object, as `kubectl edit` does.
    Replace(Value),
    /// Deletes objects with their dependents.
    Delete(Vec<Target>),
    /// Sets the replicas of workloads.
    Scale(Vec<Target>, u32),
}

impl Change {
    /// The nodes that it takes away; none if it writes objects.
    pub(crate) fn nodes(&self) -> &[String] {
        match self {
            Change::Drain(nodes) | Change::Lose(nodes) | Change::UpgradeNodes { nodes, .. } => nodes,
            _ => &[],
        }
    }

    /// Whether it only changes where pods run, or how many.
    pub(crate) fn only_moves_pods(&self) -> bool {
        !self.nodes().is_empty() || matches!(self, Change::Scale(..))
    }
}

/// An object as kubectl's arguments name it.
#[derive(Clone, Debug)]
pub struct Target {
    /// Any name of its resource, such as `deploy` or `deployments.apps`.
    pub resource: String,
    /// Ignored for a cluster-scoped resource.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// The subject of a sentence: "draining node-1".
impl Piece for Change {
    fn add_to(&self, text: &mut Text) {
        let names = |targets: &[Target]| {
            abbreviate(&Vec::from_iter(
                targets.iter().map(|target| text!("{}/{}", target.resource, target.name)),
            ))
        };

        let phrase = match self {
            Change::Drain(nodes) => text!("draining {}", abbreviate(nodes)),
            Change::UpgradeNodes { nodes, .. } => text!("replacing {}", abbreviate(nodes)),
            Change::Release(release) if release.is_upgrade => text!("upgrading the release {}", release.name),
            Change::Release(release) => {
                text!("installing a release of {}", count(release.objects.len(), "object"))
            }
            Change::Sync(sync) => {
                let tasks = sync.waves().flatten();
                let (pruned, applied): (Vec<_>, Vec<_>) =
                    tasks.partition(|task| task.operation == Operation::Prune);
                match pruned.len() + sync.unread.len() {
                    0 => text!("applying {}", count(applied.len(), "object")),
                    pruned => text!("applying {} and pruning {}", count(applied.len(), "object"), pruned),
                }
            }
            Change::Lose(nodes) => text!("losing {}", abbreviate(nodes)),
            Change::Apply { objects, .. } => text!("applying {}", count(objects.len(), "object")),
            Change::Replace(object) => text!("editing {}", Subject::of(object)),
            Change::Delete(targets) => text!("deleting {}", names(targets)),
            Change::Scale(targets, replicas) => text!("scaling {} to {}", names(targets), replicas),
        };
        phrase.add_to(text);
    }
}

/// The first few names, and the number of the others.
pub(crate) fn abbreviate(names: &[impl Piece]) -> Text {
    match names.split_at_checked(4) {
        Some((first, rest)) if !rest.is_empty() => {
            text!("{} and {} more", Text::join(first, ", "), rest.len())
        }
        _ => Text::join(names, ", "),
    }
}

/// "1 pod" or "2 pods".
pub(crate) fn count(number: usize, noun: &'static str) -> Text {
    text!("{} {}{}", number, Text::from(noun), if number == 1 { "" } else { "s" })
}
