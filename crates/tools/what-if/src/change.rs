//! The changes that can be tried.

use std::fmt;

use import::copy::describe;
use serde_json::Value;

/// A change to a cluster.
#[derive(Clone, Debug)]
pub enum Change {
    /// Drains the nodes one after another, as `kubectl drain --ignore-daemonsets --delete-emptydir-data --force` does.
    Drain(Vec<String>),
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
impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |targets: &[Target]| {
            abbreviate(&Vec::from_iter(
                targets.iter().map(|target| format!("{}/{}", target.resource, target.name)),
            ))
        };
        match self {
            Change::Drain(nodes) => write!(formatter, "draining {}", abbreviate(nodes)),
            Change::Lose(nodes) => write!(formatter, "losing {}", abbreviate(nodes)),
            Change::Apply { objects, .. } => write!(formatter, "applying {}", count(objects.len(), "object")),
            Change::Replace(object) => write!(formatter, "editing {}", describe(object)),
            Change::Delete(targets) => write!(formatter, "deleting {}", names(targets)),
            Change::Scale(targets, replicas) => write!(formatter, "scaling {} to {replicas}", names(targets)),
        }
    }
}

/// The first few names, and the number of the others.
pub(crate) fn abbreviate(names: &[String]) -> String {
    match names.split_at_checked(4) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// "1 pod" or "2 pods".
pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
