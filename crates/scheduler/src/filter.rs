//! Whether a pod can run on a node, and if not, why: the first filter that says no, in upstream's order and words.

use k8s_openapi::api::core::v1::Node;
use pod_rules::ports;

use crate::columns::Columns;
use crate::demand::Demand;
use crate::dra::Shortfall;
use crate::neighbours::Neighbours;
use crate::profile::Plugin;
use crate::reject::Reject;
use crate::suitability::node_reject;

/// The first filter that says no to the pod, which has these pods around it, on the node in this slot; `None` if it can run
/// there, or there is no node.
pub fn first_reject(
    columns: &Columns,
    slot: usize,
    demand: &Demand,
    around: &Neighbours<'_>,
) -> Option<Reject> {
    let mut first = None;
    sift(columns, [slot], demand, around, |_, reject| first = Some(reject));
    first
}

/// Those of some slots whose nodes can run the pod. Of the other nodes, `refused` is told the first filter that said no.
///
/// Filter by filter and not node by node: most filters have nothing to say about most pods, which is then asked once.
pub fn sift(
    columns: &Columns,
    slots: impl IntoIterator<Item = usize>,
    demand: &Demand,
    around: &Neighbours<'_>,
    refused: impl FnMut(usize, Reject),
) -> Vec<usize> {
    let mut sieve = Sieve { left: Vec::from_iter(slots), refused };
    sieve.left.retain(|slot| columns.node(*slot).is_some());
    let asks = |filter| demand.profile.asks(filter);
    if let Some(why) = columns.volumes().refusal(demand) {
        sieve.pass(|_| Some(Reject::Claims(why.clone())));
    }
    if demand.claims_devices
        && let Some(why) = columns.dra.refusal(&demand.pod)
    {
        sieve.pass(|_| Some(Reject::Claims(why.clone())));
    }
    sieve.pass(columns.suitability(demand, |node| node.reject.clone()));
    let ports = &demand.usage.ports;
    if !ports.is_empty() && asks(Plugin::NodePorts) {
        sieve.pass(|slot| ports::conflict(ports, columns.ports(slot)).then_some(Reject::Ports));
    }
    if asks(Plugin::NodeResourcesFit) {
        sieve.pass(
            columns.fit(demand, |fit| fit.shortage.any().then(|| Reject::Resources(fit.shortage.clone()))),
        );
    }
    if !demand.usage.claims.is_empty() {
        sieve.pass(|slot| {
            let conflict = columns.volumes().choose(demand, columns.node(slot)?).err()?;
            asks(conflict.filter()).then_some(Reject::Volumes(conflict))
        });
    }
    if around.has_spread() && asks(Plugin::PodTopologySpread) {
        sieve.pass(|slot| around.against_spread(slot).map(Reject::Pods));
    }
    if around.has_affinity() && asks(Plugin::InterPodAffinity) {
        sieve.pass(|slot| around.against_affinity(slot).map(Reject::Pods));
    }
    if demand.claims_devices {
        let shortfall = |slot: usize| columns.dra.shortfall(&demand.pod, columns.node(slot)?);
        let error = sieve
            .left
            .iter()
            .filter_map(|slot| shortfall(*slot))
            .find(|one| matches!(one, Shortfall::Error(_)));
        sieve.pass(|slot| error.clone().or_else(|| shortfall(slot)).map(Reject::Devices));
    }
    sieve.left
}

/// The slots that no filter has refused so far.
struct Sieve<F> {
    left: Vec<usize>,
    refused: F,
}

impl<F: FnMut(usize, Reject)> Sieve<F> {
    fn pass(&mut self, filter: impl Fn(usize) -> Option<Reject>) {
        self.left.retain(|slot| filter(*slot).map(|reject| (self.refused)(*slot, reject)).is_none());
    }
}

/// What a change of a node means for a pod that was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Help {
    /// Nothing.
    None,
    /// The filter that said no says yes, and a later one no: there is something new to say.
    News,
    /// The pod can run there.
    Room,
}

/// What it means for a pod that the node in a slot changed from `before`, or has more room (`None`). What the pods around
/// mean is only looked at when it is decided.
pub fn help(columns: &Columns, slot: usize, before: Option<&Node>, demand: &Demand) -> Help {
    match first_reject(columns, slot, demand, &Neighbours::default()) {
        None if columns.node(slot).is_some() => Help::Room,
        None => Help::None,
        Some(now) => match before.and_then(|before| node_reject(before, demand)) {
            Some(before) if before.order() < now.order() => Help::News,
            _ => Help::None,
        },
    }
}
