//! Which of the nodes that can run a pod are best for it. Each aspect gives every node 0 to 100 points; a profile weighs them.
//! Integers only, so that the same state gives the same answer everywhere.

use crate::columns::Columns;
use crate::demand::Demand;
use crate::neighbours::Neighbours;
use crate::profile::{POINTS, Plugin};

/// Which of these nodes?
struct Question<'a> {
    columns: &'a Columns,
    demand: &'a Demand,
    around: &'a Neighbours<'a>,
    feasible: &'a [usize],
}

/// Points for each of the feasible nodes; `None` if it makes no difference.
type Aspect = fn(&Question<'_>) -> Option<Vec<i64>>;

const ASPECTS: [(Plugin, Aspect); 8] = [
    (Plugin::TaintToleration, taints),
    (Plugin::NodeAffinity, preference),
    (Plugin::PodTopologySpread, crowding),
    (Plugin::InterPodAffinity, liking),
    (Plugin::NodeResourcesFit, room),
    (Plugin::NodeResourcesBalancedAllocation, balance),
    (Plugin::ImageLocality, images),
    (Plugin::DynamicResources, subrequests),
];

/// The best of the feasible slots; several if they are equally good.
pub fn best(columns: &Columns, demand: &Demand, around: &Neighbours<'_>, feasible: &[usize]) -> Vec<usize> {
    if feasible.len() < 2 {
        return feasible.to_vec();
    }
    let question = Question { columns, demand, around, feasible };
    let mut totals = vec![0; feasible.len()];
    for (plugin, aspect) in ASPECTS {
        let weight = demand.profile.weight(plugin);
        let points = if weight == 0 { None } else { aspect(&question) };
        for (total, points) in totals.iter_mut().zip(points.unwrap_or_default()) {
            *total += weight * points;
        }
    }
    let Some(most) = totals.iter().max() else { return Vec::new() };
    feasible.iter().zip(&totals).filter(|(_, total)| *total == most).map(|(slot, _)| *slot).collect()
}

impl Question<'_> {
    fn each(&self, value: impl Fn(usize) -> i64) -> Vec<i64> {
        self.feasible.iter().map(|slot| value(*slot)).collect()
    }
}

/// The fewer soft taints the pod does not tolerate, the better.
fn taints(question: &Question<'_>) -> Option<Vec<i64>> {
    let Question { columns, demand, .. } = question;
    let soft = question.each(columns.suitability(demand, |node| node.soft_taints));
    let most = soft.iter().copied().max().filter(|most| *most > 0)?;
    Some(soft.into_iter().map(|soft| POINTS - soft * POINTS / most).collect())
}

/// What the pod, and the profile for all pods, prefer.
fn preference(question: &Question<'_>) -> Option<Vec<i64>> {
    let Question { columns, demand, .. } = question;
    if !demand.preferring && demand.profile.added_affinity.is_none() {
        return None;
    }
    let preferred = question.each(columns.suitability(demand, |node| node.preference));
    let most = preferred.iter().copied().max().filter(|most| *most > 0)?;
    Some(preferred.into_iter().map(|preferred| preferred * POINTS / most).collect())
}

/// All points for the least crowded, in proportion for more; none without the labels that the pod asks for.
fn crowding(question: &Question<'_>) -> Option<Vec<i64>> {
    let around = Some(question.around).filter(|around| around.has_even())?;
    let crowding: Vec<Option<i64>> = question.feasible.iter().map(|slot| around.crowding(*slot)).collect();
    let most = crowding.iter().flatten().copied().max()?;
    let least = crowding.iter().flatten().copied().min()?;
    let points = |crowding: i64| if most > 0 { POINTS * (most + least - crowding) / most } else { POINTS };
    Some(crowding.into_iter().map(|crowding| crowding.map_or(0, points)).collect())
}

/// No points where the pod and those around like each other least, all where they do most.
fn liking(question: &Question<'_>) -> Option<Vec<i64>> {
    let around = question.around;
    let liking: Option<Vec<i64>> = question.feasible.iter().map(|slot| around.liking(*slot)).collect();
    let liking = liking?;
    let (least, most) = (liking.iter().copied().min()?, liking.iter().copied().max()?);
    (most > least).then(|| liking.iter().map(|liking| (liking - least) * POINTS / (most - least)).collect())
}

/// How much is left, or used, as the profile wants it.
fn room(question: &Question<'_>) -> Option<Vec<i64>> {
    let Question { columns, demand, .. } = question;
    Some(question.each(columns.fit(demand, |fit| fit.room)))
}

/// The closer the used parts of resources are to each other, the better. A pod that asks for nothing does not matter.
fn balance(question: &Question<'_>) -> Option<Vec<i64>> {
    let Question { columns, demand, .. } = question;
    let requests = &demand.usage.requests;
    let asks = requests.milli_cpu != 0 || requests.memory != 0 || !requests.extended.is_empty();
    asks.then(|| question.each(columns.fit(demand, |fit| fit.balance)))
}

fn images(question: &Question<'_>) -> Option<Vec<i64>> {
    let Question { columns, demand, feasible, .. } = question;
    columns.images().points(&demand.images, feasible, columns.present())
}

/// Nodes that can satisfy earlier `firstAvailable` subrequests are better.
fn subrequests(question: &Question<'_>) -> Option<Vec<i64>> {
    let Question { columns, demand, .. } = question;
    if !demand.claims_devices {
        return None;
    }
    let preferred = question.each(|slot| {
        let preference = columns.node(slot).map_or(0, |node| columns.dra.preference(&demand.pod, node));
        i64::try_from(preference).unwrap_or(0)
    });
    let (least, most) = (preferred.iter().copied().min()?, preferred.iter().copied().max()?);
    (most > least).then(|| preferred.iter().map(|one| (one - least) * POINTS / (most - least)).collect())
}
