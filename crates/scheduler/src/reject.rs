//! Why a filter rejects a node, in upstream's order and with upstream's messages.

use std::borrow::Cow;

use crate::demand::Demand;
use crate::dra::Shortfall;
use crate::fit::Shortage;
use crate::volumes::Conflict;

/// What stands against a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Against {
    /// The label by which the pod is spread is missing.
    SpreadLabel,
    /// There would be too many of the pod's kind.
    Spread,
    /// The pods that it must be near to are not.
    Near,
    /// Pods that it must not be near to are.
    Apart,
    /// Pods that must not be near to it are.
    OthersApart,
}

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
    pub(crate) fn order(&self) -> u8 {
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
