//! Eviction rate limits by zone: the more nodes of a zone are unhealthy, the less likely the nodes are at fault. Pure.
//!
//! Upstream counts only NotReady nodes, which is too late for pods with short tolerations. Of nodes that fail together,
//! the first is marked up to a renewal interval before the last, and the first to return makes the zone look healthy
//! before the last is back. So nodes that missed renewals count too, and after a halt each node gets a new grace
//! period.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use pod_rules::node_status::is_ready;
use small_code::CollectBTree;
use tokio::time::Instant;

use super::policy::{Policy, interval};

/// The label of a node that does not count towards its zone's health, such as a server that stays up when all workers are cut
/// off. Its own pods are still evicted.
const EXCLUDE_DISRUPTION: &str = "node.kubernetes.io/exclude-disruption";
/// A kubelet's Lease renewal interval.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(10);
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
    fn evicts(self) -> bool {
        matches!(self, Mode::Normal | Mode::Slow)
    }
}

/// The part of a node that matters to its zone.
#[derive(Clone, Debug, PartialEq)]
struct Member {
    zone: String,
    is_ready: bool,
    /// False for a node with the label [`EXCLUDE_DISRUPTION`].
    is_counted: bool,
}

/// The nodes of one zone.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    members: usize,
    /// The members that count towards the zone's health.
    counted: usize,
    /// The counted members that are not ready.
    failed: usize,
}

/// The zones of all nodes.
#[derive(Debug, Default)]
pub struct Zones {
    policy: Policy,
    nodes: BTreeMap<String, Member>,
    counts: BTreeMap<String, Counts>,
    modes: BTreeMap<String, Mode>,
    /// When the next eviction may start in each zone.
    next: BTreeMap<String, Instant>,
}

/// A node's region and zone, as upstream's metrics spell them. The deprecated labels take precedence.
pub fn zone_key(node: &Node) -> String {
    let label = |names: [&str; 2]| {
        let labels = node.metadata.labels.as_ref();
        names.iter().find_map(|name| labels?.get(*name)).map_or("", String::as_str)
    };
    let region = label(["failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"]);
    let zone = label(["failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"]);
    if region.is_empty() && zone.is_empty() { String::new() } else { format!("{region}:\0:{zone}") }
}

fn is_excluded(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUDE_DISRUPTION))
}

impl Zones {
    /// No zones yet.
    pub fn new(policy: Policy) -> Self {
        Self { policy, ..Self::default() }
    }

    /// Records a node's state, and returns whether any zone's mode changed. When a returning node ends a halt, the
    /// others may be about to return.
    pub fn observe_node(&mut self, name: &str, node: Option<&Node>, now: Instant) -> bool {
        let member = node.map(|node| Member {
            zone: zone_key(node),
            is_ready: is_ready(node),
            is_counted: !is_excluded(node),
        });
        if member.as_ref() == self.nodes.get(name) {
            return false;
        }

        let before = self.replace_member(name, member);
        let modes = self.evaluate(&BTreeSet::new());
        let changed = modes != self.modes;
        self.next.retain(|zone, _| modes.contains_key(zone));

        if before.is_some_and(|before| !before.is_ready) && node.is_some_and(is_ready) {
            for (zone, mode) in &modes {
                let was_halted = self.modes.get(zone).is_some_and(|mode| !mode.evicts());
                if was_halted && mode.evicts() {
                    self.next.insert(zone.clone(), now + self.policy.grace);
                }
            }
        }

        self.modes = modes;
        changed
    }

    /// Records or removes a node, and returns its previous state.
    fn replace_member(&mut self, name: &str, member: Option<Member>) -> Option<Member> {
        let before = self.nodes.remove(name);
        if let Some(before) = &before
            && let Some(counts) = self.counts.get_mut(&before.zone)
        {
            counts.members -= 1;
            counts.counted -= usize::from(before.is_counted);
            counts.failed -= usize::from(before.is_counted && !before.is_ready);
        }

        if let Some(member) = member {
            let counts = self.counts.entry(member.zone.clone()).or_default();
            counts.members += 1;
            counts.counted += usize::from(member.is_counted);
            counts.failed += usize::from(member.is_counted && !member.is_ready);
            self.nodes.insert(name.to_owned(), member);
        }

        self.counts.retain(|_, counts| counts.members > 0);
        before
    }

    fn evaluate(&self, silent: &BTreeSet<String>) -> BTreeMap<String, Mode> {
        let mut zones = self.counts.clone();
        for member in silent.iter().filter_map(|name| self.nodes.get(name)) {
            if let Some(counts) = zones.get_mut(&member.zone) {
                counts.failed += usize::from(member.is_counted && member.is_ready);
            }
        }

        let all_failed = zones.values().all(|counts| counts.counted == counts.failed);
        zones.into_iter().map(|(zone, counts)| (zone, self.mode_for(counts, all_failed))).collect_btree()
    }

    /// `all_failed` says that no zone has a ready node.
    fn mode_for(&self, Counts { counted, failed, .. }: Counts, all_failed: bool) -> Mode {
        if counted == 0 {
            return Mode::Normal;
        }
        if all_failed {
            return Mode::Lifted;
        }
        // A whole zone failed while others are healthy: evict at the normal rate.
        if counted == failed {
            return Mode::Normal;
        }

        // One or two failed nodes are no sign of a partition, however small the zone (upstream's
        // `ComputeZoneState`).
        let is_unhealthy = failed > 2 && failed as f64 / counted as f64 >= self.policy.unhealthy_zone;
        if !is_unhealthy {
            return Mode::Normal;
        }
        if counted > self.policy.large_zone { Mode::Slow } else { Mode::Halted }
    }

    /// The mode of a node's zone.
    pub fn mode(&self, name: &str) -> Mode {
        let zone = self.nodes.get(name).map(|member| member.zone.as_str()).unwrap_or_default();
        self.modes.get(zone).copied().unwrap_or(Mode::Normal)
    }

    /// Takes a token to start evicting from a node; `silent` nodes have missed renewals. Without one, returns how long
    /// to wait, or `None` to wait for a mode change.
    pub fn take_eviction_token(
        &mut self,
        name: &str,
        silent: &BTreeSet<String>,
        now: Instant,
    ) -> Result<(), Option<Duration>> {
        let zone = self.nodes.get(name).map(|member| member.zone.clone()).unwrap_or_default();
        let mode = self.evaluate(silent).get(&zone).copied().unwrap_or(Mode::Normal);
        let interval = match mode {
            Mode::Normal => interval(self.policy.eviction_rate),
            Mode::Slow => interval(self.policy.secondary_eviction_rate),
            // No event reports the end of a mode that is caused by missed renewals alone.
            Mode::Halted | Mode::Lifted if mode != self.mode(name) => return Err(Some(RENEW_INTERVAL)),
            Mode::Halted | Mode::Lifted => return Err(None),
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
