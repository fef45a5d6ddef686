//! Whether a pod can run on a node, and if not, why: the first filter that says no, in upstream's order and words.

use std::borrow::Cow;

use k8s_openapi::api::core::v1::{Node, Taint};
use pod_rules::{affinity, ports, taints};

use crate::columns::Columns;
use crate::demand::Demand;
use crate::dra::Shortfall;
use crate::fit::Shortage;
use crate::neighbours::{Against, Neighbours};
use crate::profile::Plugin;
use crate::volumes::Conflict;

/// The filter that said no.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reject {
    /// The pod's claims keep it from every node; why.
    Claims(String),
    /// The pod names its nodes, and this is not one of them.
    NotNamed,
    /// The node takes no new pods.
    Unschedulable,
    /// The node has a taint that the pod does not tolerate.
    Taint,
    /// Node selector or required node affinity.
    Affinity,
    /// The node is not one for pods of this profile.
    Enforced,
    /// A host port is taken.
    Ports,
    /// Something runs short.
    Resources(Shortage),
    /// The volumes that it needs.
    Volumes(Conflict),
    /// The pods around.
    Pods(Against),
    /// The devices for its ResourceClaims.
    Devices(Shortfall),
}

impl Reject {
    /// Filters are asked in this order.
    fn order(&self) -> u8 {
        match self {
            Reject::Claims(_) => 0,
            Reject::NotNamed => 1,
            Reject::Unschedulable => 2,
            Reject::Taint => 3,
            Reject::Affinity | Reject::Enforced => 4,
            Reject::Ports => 5,
            Reject::Resources(_) => 6,
            Reject::Volumes(_) => 7,
            Reject::Pods(Against::SpreadLabel | Against::Spread) => 8,
            Reject::Pods(Against::Near | Against::Apart | Against::OthersApart) => 9,
            Reject::Devices(_) => 10,
        }
    }

    /// Whether fewer pods on the node could change the answer.
    pub fn depends_on_pods(&self) -> bool {
        match self {
            Reject::Ports => true,
            Reject::Resources(shortage) => !shortage.hopeless,
            Reject::Volumes(conflict) => *conflict == Conflict::Exclusive,
            Reject::Pods(against) => !matches!(against, Against::SpreadLabel | Against::Near),
            Reject::Claims(_)
            | Reject::NotNamed
            | Reject::Unschedulable
            | Reject::Taint
            | Reject::Affinity
            | Reject::Enforced
            | Reject::Devices(_) => false,
        }
    }

    /// Upstream's words; several if several resources run short.
    pub fn reasons<'a>(&self, demand: &'a Demand) -> Vec<Cow<'a, str>> {
        let text = match self {
            Reject::Claims(why) => return vec![Cow::Owned(why.clone())],
            Reject::NotNamed => "node(s) didn't satisfy plugin(s) [NodeAffinity]",
            Reject::Unschedulable => "node(s) were unschedulable",
            Reject::Taint => "node(s) had untolerated taint(s)",
            Reject::Affinity => "node(s) didn't match Pod's node affinity/selector",
            Reject::Enforced => "node(s) didn't match scheduler-enforced node affinity",
            Reject::Ports => "node(s) didn't have free ports for the requested pod ports",
            Reject::Resources(shortage) => return shortage.reasons(demand),
            Reject::Volumes(conflict) => conflict.reason(),
            Reject::Pods(Against::SpreadLabel) => {
                "node(s) didn't match pod topology spread constraints (missing required label)"
            }
            Reject::Pods(Against::Spread) => "node(s) didn't match pod topology spread constraints",
            Reject::Pods(Against::Near) => "node(s) didn't match pod affinity rules",
            Reject::Pods(Against::Apart) => "node(s) didn't match pod anti-affinity rules",
            Reject::Pods(Against::OthersApart) => "node(s) didn't satisfy existing pods anti-affinity rules",
            Reject::Devices(shortfall) => return vec![Cow::Owned(shortfall.reason().to_owned())],
        };
        vec![Cow::Borrowed(text)]
    }
}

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

/// The first of the filters that says no to a node whatever pods it has.
pub fn node_reject(node: &Node, demand: &Demand) -> Option<Reject> {
    let asks = |filter| demand.profile.asks(filter);
    let name = node.metadata.name.as_deref().unwrap_or("");
    let named = demand.named.as_ref().is_none_or(|names| names.iter().any(|named| named == name));
    if !named && asks(Plugin::NodeAffinity) {
        return Some(Reject::NotNamed);
    }
    let spec = node.spec.as_ref();
    let closed = spec.is_some_and(|spec| spec.unschedulable == Some(true));
    if closed && asks(Plugin::NodeUnschedulable) && !tolerates_cordon(demand) {
        return Some(Reject::Unschedulable);
    }
    let found = spec.and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let hard = [taints::NO_SCHEDULE, taints::NO_EXECUTE];
    let tainted = !found.is_empty() && taints::untolerated(&demand.pod, found, &hard).is_some();
    if tainted && asks(Plugin::TaintToleration) {
        return Some(Reject::Taint);
    }
    if !asks(Plugin::NodeAffinity) {
        return None;
    }
    if !demand.profile.allows(node) {
        return Some(Reject::Enforced);
    }
    (demand.selective && !affinity::matches_required(&demand.pod, node)).then_some(Reject::Affinity)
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

/// Pods that tolerate the taint of an unschedulable node may run on one (those of daemon sets do).
fn tolerates_cordon(demand: &Demand) -> bool {
    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: taints::NO_SCHEDULE.to_owned(),
        ..Taint::default()
    };
    taints::untolerated(&demand.pod, std::slice::from_ref(&taint), &[taints::NO_SCHEDULE]).is_none()
}
