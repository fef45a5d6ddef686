//! Chooses devices for all of a pod's requests on one node: a depth-first search with a limit on its steps.

use std::collections::{BTreeMap, BTreeSet};

use pod_rules::resource_claims::MAX_DEVICES;

use super::Shortfall;
use super::candidates::{Candidate, Candidates, NodeView, SelectorCache};
use super::capacity::{Amounts, Draw};
use super::constraints;
use super::pools::PublishedDevice;
use super::requests::{Alternative, Requests};

/// The most devices that are tried on one node.
const STEPS_PER_NODE: u64 = 100_000;
/// The most that are tried in one attempt to schedule a pod, apart from [`MIN_STEPS_PER_NODE`].
const STEPS_PER_POD: u64 = 1_000_000;
/// The search budget of each node, so that hard nodes do not hide an easy one.
const MIN_STEPS_PER_NODE: u64 = 500;
/// The most devices for one pod. This bounds the depth of the recursion.
const MAX_DEVICES_PER_POD: usize = 256;

/// The search budget that all nodes share in one attempt to schedule a pod.
#[derive(Debug, Default)]
pub(super) struct SearchState {
    selectors: SelectorCache,
    steps: u64,
}

/// A device that was chosen.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    /// Index in [`Requests::requests`].
    pub request: usize,
    /// Index among that request's alternatives.
    pub alternative: usize,
    pub device: PublishedDevice,
    /// The consumed capacity, if the device is shared.
    pub share: Option<Amounts>,
}

/// Finds the first combination of devices that satisfies all requests.
pub(super) fn search(view: &NodeView<'_>, state: &mut SearchState) -> Result<Vec<Selection>, Shortfall> {
    let requests = view.requests;
    let mut candidates: Vec<Vec<Candidates<'_>>> = Vec::new();
    for (index, request) in requests.requests.iter().enumerate() {
        let alternatives = 0..request.alternatives.len();
        let found = alternatives.map(|alternative| view.candidates(index, alternative, &mut state.selectors));
        candidates.push(found.collect::<Result<_, _>>()?);
        if !candidates[index].iter().any(Candidates::are_enough) {
            let key = &requests.claims[request.claim].key;
            let name = &request.name;
            let detail = format!("too few free devices match request {name} of ResourceClaim {key}");
            return Err(explain_failure(view, &candidates, detail));
        }
    }

    if !has_enough_in_total(requests, &candidates) {
        let detail = "the requests together need more devices than are free".to_owned();
        return Err(explain_failure(view, &candidates, detail));
    }

    let limit = STEPS_PER_POD.saturating_sub(state.steps).clamp(MIN_STEPS_PER_NODE, STEPS_PER_NODE);
    let mut search = Search {
        requests,
        candidates: &candidates,
        chosen: Vec::new(),
        drawn: BTreeMap::new(),
        steps_left: limit,
    };
    let found = search.satisfy(0);
    state.steps += limit - search.steps_left;
    if !found? {
        let detail = "no combination of the free devices satisfies all requests and constraints".to_owned();
        return Err(explain_failure(view, &candidates, detail));
    }

    let selections = search.chosen.iter().map(|chosen| Selection {
        request: chosen.request,
        alternative: chosen.alternative,
        device: chosen.candidate.device.clone(),
        share: chosen.candidate.footprint.share.clone(),
    });
    Ok(selections.collect())
}

/// Why there is no allocation. A failed selector or an unusable pool may be the cause, and then explains more.
fn explain_failure(view: &NodeView<'_>, candidates: &[Vec<Candidates<'_>>], detail: String) -> Shortfall {
    let mut devices = candidates.iter().flatten().flat_map(|candidates| &candidates.devices);
    if let Some(error) = devices.find_map(|candidate| candidate.error.clone()) {
        return Shortfall::Error(error.to_string());
    }

    for pool in &view.pools {
        if let Some(reason) = pool.invalid.as_ref().or(pool.unknown_counter.as_ref()) {
            return Shortfall::Pool(format!("pool {} is invalid: {reason}", pool.name));
        }
    }
    match view.pools.iter().find(|pool| !pool.is_complete) {
        Some(pool) => Shortfall::Insufficient(format!(
            "{detail}; pool {} is not used until its ResourceSlices match its resourceSliceCount",
            pool.name
        )),
        None => Shortfall::Insufficient(detail),
    }
}

/// Rules out the common hopeless case, which the search would need factorial time for.
fn has_enough_in_total(requests: &Requests, candidates: &[Vec<Candidates<'_>>]) -> bool {
    let mut needed = 0;
    let mut devices = BTreeSet::new();
    for (request, candidates) in requests.requests.iter().zip(candidates) {
        let can_share = candidates
            .iter()
            .flat_map(|all| &all.devices)
            .any(|candidate| candidate.footprint.share.is_some());
        if can_share || request.alternatives.iter().any(|alternative| alternative.admin_access) {
            continue;
        }

        let possible = candidates.iter().filter(|candidates| candidates.are_enough());
        needed += fewest_needed(candidates);
        devices.extend(
            possible.flat_map(|candidates| &candidates.devices).map(|candidate| &candidate.device.id),
        );
    }
    needed <= devices.len()
}

/// The number of devices of a request's smallest alternative that has enough candidates.
fn fewest_needed(alternatives: &[Candidates<'_>]) -> usize {
    let possible = alternatives.iter().filter(|candidates| candidates.are_enough());
    possible.map(|candidates| candidates.needed).min().unwrap_or(0)
}

struct ChosenDevice<'a> {
    claim: usize,
    request: usize,
    alternative: usize,
    candidate: &'a Candidate<'a>,
}

struct Search<'a> {
    requests: &'a Requests,
    /// By request, then by alternative.
    candidates: &'a [Vec<Candidates<'a>>],
    chosen: Vec<ChosenDevice<'a>>,
    /// What the chosen devices take from each [`Draw::source`].
    drawn: BTreeMap<&'a str, i128>,
    steps_left: u64,
}

impl<'a> Search<'a> {
    /// Satisfies this request and all later ones.
    fn satisfy(&mut self, request: usize) -> Result<bool, Shortfall> {
        let Some(alternatives) = self.candidates.get(request) else { return Ok(true) };
        let claim = self.requests.requests[request].claim;
        let in_claim = self.chosen.iter().filter(|chosen| chosen.claim == claim).count();

        // If an alternative leaves too few of the claim's devices for its later requests, every combination would fail.
        let later = self.requests.requests.iter().zip(self.candidates).skip(request + 1);
        let reserved: usize = later
            .take_while(|(other, _)| other.claim == claim)
            .map(|(_, candidates)| fewest_needed(candidates))
            .sum();

        for (alternative, candidates) in alternatives.iter().enumerate() {
            if !candidates.are_enough() || in_claim + reserved + candidates.needed > MAX_DEVICES {
                continue;
            }
            if self.chosen.len() + candidates.needed > MAX_DEVICES_PER_POD {
                return Err(Shortfall::SearchLimit);
            }
            if self.choose(request, alternative, &candidates.devices, candidates.needed)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Chooses `needed` more of `devices`, in their order, and then satisfies the later requests.
    fn choose(
        &mut self,
        request: usize,
        alternative: usize,
        devices: &'a [Candidate<'a>],
        needed: usize,
    ) -> Result<bool, Shortfall> {
        if needed == 0 {
            return self.satisfy(request + 1);
        }

        let wanted = &self.requests.requests[request];
        // Enough devices must follow the chosen one.
        let possible_firsts = (devices.len() + 1).saturating_sub(needed);
        for (position, candidate) in devices.iter().enumerate().take(possible_firsts) {
            let footprint = &candidate.footprint;
            let steps = 1 + (footprint.capacity.len() + footprint.counters.len()) as u64 / 4;
            self.steps_left = self.steps_left.checked_sub(steps).ok_or(Shortfall::SearchLimit)?;

            if self.is_taken(wanted.claim, &wanted.alternatives[alternative], candidate) {
                continue;
            }
            if let Some(error) = &candidate.error {
                return Err(Shortfall::Error(error.to_string()));
            }

            let draws = self.draws(candidate);
            let is_possible = self.meets_constraints(wanted.claim, candidate)
                && draws.clone().all(|draw| self.has_enough_left(draw))
                && self.is_compatible(candidate);
            if !is_possible {
                continue;
            }

            for draw in draws.clone() {
                *self.drawn.entry(&draw.source).or_default() += draw.amount;
            }
            self.chosen.push(ChosenDevice { claim: wanted.claim, request, alternative, candidate });
            if self.choose(request, alternative, &devices[position + 1..], needed - 1)? {
                return Ok(true);
            }

            // Backtrack.
            self.chosen.pop();
            for draw in draws {
                *self.drawn.entry(&draw.source).or_default() -= draw.amount;
            }
        }
        Ok(false)
    }

    fn has_enough_left(&self, draw: &Draw) -> bool {
        draw.amount + self.drawn.get(&*draw.source).unwrap_or(&0) <= draw.available
    }

    /// What choosing the candidate takes, given the devices that are chosen.
    fn draws(&self, candidate: &'a Candidate<'a>) -> impl Iterator<Item = &'a Draw> + Clone + use<'a> {
        let mut chosen = self.chosen.iter().map(|chosen| chosen.candidate);
        let has_drawn =
            chosen.any(|other| other.device.id == candidate.device.id && other.footprint.share.is_some());
        let counters = if has_drawn { &[][..] } else { &candidate.footprint.counters[..] };
        candidate.footprint.capacity.iter().chain(counters)
    }

    /// Devices on one counter set need a compatibility group in common.
    fn is_compatible(&self, candidate: &Candidate<'_>) -> bool {
        candidate.footprint.groups.iter().all(|own| {
            let others = self.chosen.iter().flat_map(|chosen| &chosen.candidate.footprint.groups);
            let others = others.filter(|other| other.counter_set == own.counter_set);
            own.names.iter().any(|name| others.clone().all(|other| other.names.contains(name)))
        })
    }

    /// Unless a device has shares, admin access lets two claims have it, but never one claim twice.
    fn is_taken(&self, claim: usize, alternative: &Alternative, candidate: &Candidate<'_>) -> bool {
        let mut same = self.chosen.iter().filter(|chosen| chosen.candidate.device.id == candidate.device.id);
        same.any(|chosen| {
            let other = &self.requests.requests[chosen.request].alternatives[chosen.alternative];
            let are_shares =
                candidate.footprint.share.is_some() && chosen.candidate.footprint.share.is_some();
            !are_shares && (chosen.claim == claim || !(alternative.admin_access || other.admin_access))
        })
    }

    fn meets_constraints(&self, claim: usize, candidate: &Candidate<'_>) -> bool {
        self.requests.constraints(claim).iter().enumerate().all(|(index, constraint)| {
            let chosen = self.chosen.iter().filter(|chosen| chosen.claim == claim);
            let chosen = chosen.filter_map(|chosen| chosen.candidate.values[index].as_deref());
            candidate.values[index].as_ref().is_none_or(|new| constraints::admits(constraint, new, &chosen))
        })
    }
}
