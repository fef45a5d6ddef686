//! Eviction rate limits by zone: the more nodes of a zone are unhealthy, the less likely the nodes are at fault. Pure.
//!
//! Upstream counts only NotReady nodes, which is too late for pods with short tolerations. Of nodes that fail together,
//! the first is marked up to a renewal interval before the last, and the first to return makes the zone look healthy
//! before the last is back. So nodes that missed renewals count too, and after a halt each node gets a new grace
//! period.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use tokio::time::Instant;

use super::plan::is_ready;
use super::policy::{Policy, interval};

/// A kubelet's Lease renewal interval.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// A node without a heartbeat for this long has missed renewals.
pub const MISSED_AFTER: Duration = Duration::from_secs(20);

/// The eviction mode of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// At the normal rate.
    Normal,
    /// At the secondary rate.
    Slow,
    /// No new evictions start.
    Halted,
    /// No node in the cluster is ready: eviction taints are removed.
    Lifted,
}

impl Mode {
    fn empties(self) -> bool {
        matches!(self, Mode::Normal | Mode::Slow)
    }
}

/// The zones of all nodes.
#[derive(Debug, Default)]
pub struct Zones {
    policy: Policy,
    /// The zone of each node, and whether it is ready.
    nodes: BTreeMap<String, (String, bool)>,
    /// How many nodes each zone has, and how many of them are not ready.
    counts: BTreeMap<String, (usize, usize)>,
    modes: BTreeMap<String, Mode>,
    /// When the next eviction may start in each zone.
    next: BTreeMap<String, Instant>,
}

fn zone(node: &Node) -> String {
    let label = |name: &str| {
        node.metadata.labels.as_ref().and_then(|labels| labels.get(name)).map_or("", String::as_str)
    };
    format!("{}/{}", label("topology.kubernetes.io/region"), label("topology.kubernetes.io/zone"))
}

impl Zones {
    /// No zones yet.
    pub fn new(policy: Policy) -> Self {
        Self { policy, ..Self::default() }
    }

    /// Records a node's state, and returns whether any zone's mode changed. When a returning node ends a halt, the
    /// others may be about to return.
    pub fn see(&mut self, name: &str, node: Option<&Node>, now: Instant) -> bool {
        let known = node.map(|node| (zone(node), is_ready(node)));
        if known.as_ref() == self.nodes.get(name) {
            return false;
        }
        let before = self.set(name, known);
        let modes = self.evaluate(&BTreeSet::new());
        let changed = modes != self.modes;
        self.next.retain(|zone, _| modes.contains_key(zone));
        if before.is_some_and(|(_, ready)| !ready) && node.is_some_and(is_ready) {
            let halted = |zone: &String| self.modes.get(zone).is_some_and(|mode| !mode.empties());
            let resumed = modes.iter().filter(|(zone, mode)| mode.empties() && halted(zone));
            self.next.extend(resumed.map(|(zone, _)| (zone.clone(), now + self.policy.grace)));
        }
        self.modes = modes;
        changed
    }

    /// Records a node's zone and readiness, and returns the previous values.
    fn set(&mut self, name: &str, known: Option<(String, bool)>) -> Option<(String, bool)> {
        if let Some((zone, ready)) = &known {
            let (all, failed) = self.counts.entry(zone.clone()).or_default();
            *all += 1;
            *failed += usize::from(!ready);
        }
        let before = match known {
            Some(known) => self.nodes.insert(name.to_owned(), known),
            None => self.nodes.remove(name),
        };
        if let Some((zone, ready)) = &before
            && let Some((all, failed)) = self.counts.get_mut(zone)
        {
            *all -= 1;
            *failed -= usize::from(!ready);
        }
        self.counts.retain(|_, (all, _)| *all > 0);
        before
    }

    fn evaluate(&self, silent: &BTreeSet<String>) -> BTreeMap<String, Mode> {
        let mut counts = self.counts.clone();
        for (zone, ready) in silent.iter().filter_map(|name| self.nodes.get(name)) {
            if let Some((_, failed)) = counts.get_mut(zone) {
                *failed += usize::from(*ready);
            }
        }
        let lifted = counts.values().all(|(all, failed)| all == failed);
        let mode = |(all, failed): (usize, usize)| match () {
            () if lifted => Mode::Lifted,
            // A whole zone failed while others are healthy: evict at the normal rate.
            () if all == failed => Mode::Normal,
            () if failed > 2 && failed as f64 >= all as f64 * self.policy.unhealthy_zone => {
                if all > self.policy.large_zone { Mode::Slow } else { Mode::Halted }
            }
            () => Mode::Normal,
        };
        counts.into_iter().map(|(zone, count)| (zone, mode(count))).collect()
    }

    /// The mode of a node's zone.
    pub fn mode(&self, name: &str) -> Mode {
        let zone = self.nodes.get(name).map(|(zone, _)| zone.as_str()).unwrap_or_default();
        self.modes.get(zone).copied().unwrap_or(Mode::Normal)
    }

    /// Takes a token to start evicting from a node; `silent` nodes have missed renewals. Without one, returns how long
    /// to wait, or `None` to wait for a mode change.
    pub fn take(
        &mut self,
        name: &str,
        silent: &BTreeSet<String>,
        now: Instant,
    ) -> Result<(), Option<Duration>> {
        let zone = self.nodes.get(name).map(|(zone, _)| zone.clone()).unwrap_or_default();
        let mode = self.evaluate(silent).get(&zone).copied().unwrap_or(Mode::Normal);
        let interval = match mode {
            Mode::Normal => interval(self.policy.eviction_rate),
            Mode::Slow => interval(self.policy.secondary_eviction_rate),
            // No event reports the end of a mode that is caused by missed renewals alone.
            Mode::Halted | Mode::Lifted => return Err((mode != self.mode(name)).then_some(RENEW_INTERVAL)),
        };
        let interval = interval.ok_or(None)?;
        match self.next.get(&zone) {
            Some(next) if *next > now => Err(Some(*next - now)),
            _ => {
                self.next.insert(zone, now + interval);
                Ok(())
            }
        }
    }
}
