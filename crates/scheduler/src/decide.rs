//! One decision: the best nodes for a pod, or why there is none. Every node is looked at, and of each that said no the first
//! filter that did so is kept.

use std::collections::BTreeMap;

use crate::columns::Columns;
use crate::demand::Demand;
use crate::dra::Shortfall;
use crate::filter::sift;
use crate::neighbours::Neighbours;
use crate::preempt::Attempt;
use crate::reject::Reject;
use crate::score;

/// Where a pod goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// To one of these slots, which are equally good.
    Assign(Vec<usize>),
    /// Nowhere.
    Refuse(Refusal),
}

/// Why a pod goes nowhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusal {
    /// Slot of every node, and the first filter that said no there.
    pub nodes: Vec<(usize, Reject)>,
}

/// Decides about a pod, of which [`Columns::learn`] was told.
pub fn decide(columns: &Columns, demand: &Demand) -> Decision {
    decide_with(columns, demand, None)
}

/// As [`decide`], for a pod to which the node in a slot was promised: it goes there if it can.
pub fn decide_with(columns: &Columns, demand: &Demand, promised: Option<usize>) -> Decision {
    let around = Neighbours::of(columns, demand);
    let feasible = sift(columns, 0..columns.slots(), demand, &around, |_, _| {});
    if feasible.is_empty() {
        return Decision::Refuse(Refusal { nodes: refusals(columns, demand) });
    }
    if let Some(promised) = promised.filter(|slot| feasible.contains(slot)) {
        return Decision::Assign(vec![promised]);
    }
    Decision::Assign(score::best(columns, demand, &around, &feasible))
}

/// The nodes that cannot run a pod and why, also where others can.
pub fn refusals(columns: &Columns, demand: &Demand) -> Vec<(usize, Reject)> {
    let around = Neighbours::of(columns, demand);
    let mut refused = Vec::new();
    sift(columns, 0..columns.slots(), demand, &around, |slot, reject| refused.push((slot, reject)));
    refused.sort_by_key(|(slot, _)| *slot);
    refused
}

impl Refusal {
    /// Why the nodes that passed all other filters cannot provide the pod's devices.
    pub fn shortfalls(&self) -> impl Iterator<Item = &Shortfall> {
        self.nodes.iter().filter_map(|(_, reject)| match reject {
            Reject::Devices(shortfall) => Some(shortfall),
            _ => None,
        })
    }

    /// What the event and the condition say.
    pub fn message(&self, demand: &Demand, preemption: &Attempt) -> String {
        if self.nodes.is_empty() {
            return "no nodes available to schedule pods".to_owned();
        }
        let filters = match self.nodes.first() {
            // That is no node's fault.
            Some((_, Reject::Claims(why))) => why.clone(),
            _ => {
                let reasons = self.nodes.iter().flat_map(|(_, reject)| reject.reasons(demand));
                histogram(reasons.map(std::borrow::Cow::into_owned))
            }
        };
        let total = self.nodes.len();
        let mut message = format!("0/{total} nodes are available: {filters}.");
        let reached_devices = self.shortfalls().next().is_some();
        let claims = if reached_devices { "still not schedulable" } else { "no new claims to deallocate" };
        message.push_str(&match preemption {
            Attempt::Victims(..) => return message,
            Attempt::Off => format!(" {claims}"),
            Attempt::NotEligible(_) | Attempt::Hopeless(_) => format!(" {claims}, preemption: "),
        });
        match preemption {
            Attempt::Victims(..) | Attempt::Off => {}
            Attempt::NotEligible(why) => message.push_str(why),
            Attempt::Hopeless(outcomes) => {
                let outcomes = histogram(outcomes.iter().cloned());
                message.push_str(&format!("0/{total} nodes are available: {outcomes}."));
            }
        }
        message
    }
}

/// How often each text occurs, as upstream lists it: sorted with the number in front, as text.
fn histogram(texts: impl IntoIterator<Item = String>) -> String {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for text in texts {
        *counts.entry(text).or_default() += 1;
    }
    let mut lines: Vec<String> = counts.into_iter().map(|(text, count)| format!("{count} {text}")).collect();
    lines.sort();
    lines.join(", ")
}
