//! The filter phase: finds the feasible nodes for a pod, running the filters in upstream's order.

use pod_rules::ports;

use crate::cache::SchedulerCache;
use crate::dra::Shortfall;
use crate::inter_pod::InterPodState;
use crate::node_match::declared_features;
use crate::pod_info::PendingPod;
use crate::profile::Plugin;
use crate::reject::Reject;
use crate::volumes::Conflict;

/// The first filter that rejects the node in this slot; `None` if it is feasible or the slot has no node.
pub fn first_reject(
    cache: &SchedulerCache,
    slot: usize,
    pending: &PendingPod,
    inter_pod: &InterPodState<'_>,
) -> Option<Reject> {
    let mut first = None;
    feasible_nodes(cache, [slot], pending, inter_pod, |_, reject| first = Some(reject));
    first
}

/// Returns the feasible slots. For each other node, calls `on_reject` with the first filter that rejected it.
///
/// Runs filter by filter instead of node by node: most filters do not apply to most pods, which is then checked once.
pub fn feasible_nodes(
    cache: &SchedulerCache,
    slots: impl IntoIterator<Item = usize>,
    pending: &PendingPod,
    inter_pod: &InterPodState<'_>,
    on_reject: impl FnMut(usize, Reject),
) -> Vec<usize> {
    let mut chain = FilterChain { feasible: Vec::from_iter(slots), on_reject };
    chain.feasible.retain(|slot| cache.node(*slot).is_some());
    let has_filter = |filter| pending.profile.has_filter(filter);

    // What upstream finds in `RunPreFilterPlugins` rejects every node for the same reason.
    if has_filter(Plugin::NodeAffinity) && pending.node_names.as_ref().is_some_and(Vec::is_empty) {
        chain.apply(|_| Some(Reject::PreFilter("pod affinity terms conflict".to_owned())));
    }
    if let Some(reason) = cache.volumes().unschedulable_reason(pending) {
        chain.apply(|_| Some(Reject::PreFilter(reason.clone())));
    }
    let needs_devices = cache.needs_devices(pending);
    if needs_devices && let Some(reason) = cache.dra.unschedulable_reason(&pending.pod) {
        chain.apply(|_| Some(Reject::PreFilter(reason.clone())));
    }

    chain.apply(cache.node_match(pending, |node| node.reject.clone()));
    let ports = &pending.info.ports;
    if !ports.is_empty() && has_filter(Plugin::NodePorts) {
        chain.apply(|slot| ports::any_conflict(ports, cache.host_ports(slot)).then_some(Reject::Ports));
    }
    if has_filter(Plugin::NodeResourcesFit) {
        chain.apply(
            cache.fit(pending, |fit| fit.shortage.any().then(|| Reject::Resources(fit.shortage.clone()))),
        );
    }

    if !pending.info.disks.is_empty() && has_filter(Plugin::VolumeRestrictions) {
        chain.apply(|slot| {
            let mut in_use = cache.pods_on(slot).flat_map(|(_, pod)| pod.info.disks.iter());
            let is_taken = in_use.any(|used| pending.info.disks.iter().any(|disk| disk.conflicts_with(used)));
            is_taken.then_some(Reject::Volumes(Conflict::Disk))
        });
    }
    if !pending.info.claims.is_empty() {
        chain.apply(|slot| {
            let on_node = cache.pods_on(slot).flat_map(|(_, pod)| pod.info.claims.iter());
            cache.volumes().conflict(pending, cache.node(slot)?, on_node).map(Reject::Volumes)
        });
    }

    if inter_pod.has_spread() && has_filter(Plugin::PodTopologySpread) {
        chain.apply(|slot| inter_pod.spread_conflict(slot).map(Reject::Pods));
    }
    if inter_pod.has_affinity() && has_filter(Plugin::InterPodAffinity) {
        chain.apply(|slot| inter_pod.affinity_conflict(slot).map(Reject::Pods));
    }

    if needs_devices {
        chain.apply_devices(cache, pending);
    }
    if has_filter(Plugin::NodeDeclaredFeatures) {
        for feature in &pending.required_features {
            chain.apply(|slot| {
                let is_declared = declared_features(cache.node(slot)?).iter().any(|name| name == feature);
                (!is_declared).then_some(Reject::Features)
            });
        }
    }

    chain.feasible
}

/// The slots that no filter has rejected so far.
struct FilterChain<F> {
    feasible: Vec<usize>,
    on_reject: F,
}

impl<F: FnMut(usize, Reject)> FilterChain<F> {
    fn apply(&mut self, filter: impl Fn(usize) -> Option<Reject>) {
        self.feasible.retain(|slot| {
            let Some(reject) = filter(*slot) else { return true };
            (self.on_reject)(*slot, reject);
            false
        });
    }

    fn apply_devices(&mut self, cache: &SchedulerCache, pending: &PendingPod) {
        let shortfall = |slot: usize| cache.dra.shortfall(&pending.pod, cache.node(slot)?);
        // A selector that fails on one node rejects all of them, so that the mistake is noticed.
        let error = self
            .feasible
            .iter()
            .filter_map(|slot| shortfall(*slot))
            .find(|shortfall| matches!(shortfall, Shortfall::Error(_)));
        self.apply(|slot| error.clone().or_else(|| shortfall(slot)).map(Reject::Devices));
    }
}
