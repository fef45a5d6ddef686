//! What a pod would leave of a node: whether there is enough for it, and how well the node would be used. Each answer is about
//! one node alone, by what the pods on it take.

use std::borrow::Cow;

use pod_rules::resources::Resources;

use crate::demand::Demand;
use crate::profile::{POINTS, Strategy};
use crate::resources::{Column, NodeResources};

/// Fractions are counted in millionths.
const WHOLE: i64 = 1_000_000;

/// How a pod would fit on a node.
#[derive(Clone, Debug)]
pub struct Fit {
    /// What there is too little of.
    pub shortage: Shortage,
    /// Points for how much would be left, or used, as the profile wants it.
    pub room: i64,
    /// Points for using resources evenly.
    pub balance: i64,
}

/// What of a pod this depends on.
#[derive(Debug, PartialEq)]
pub struct Asked {
    requests: Resources,
    counted: (i64, i64),
}

impl Asked {
    /// Reads it off a pod.
    pub fn by(demand: &Demand) -> Asked {
        let usage = &demand.usage;
        Asked { requests: usage.requests.clone(), counted: (usage.counted_cpu, usage.counted_memory) }
    }
}

impl Fit {
    /// Finds it out.
    pub fn of(resources: &NodeResources, slot: usize, demand: &Demand) -> Fit {
        let question = Question { resources, slot, demand };
        Fit { shortage: question.shortage(), room: question.room(), balance: question.balance() }
    }
}

/// What a node has too little of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shortage {
    /// Room for another pod.
    pub pods: bool,
    /// CPU.
    pub cpu: bool,
    /// Memory.
    pub memory: bool,
    /// Ephemeral storage.
    pub ephemeral: bool,
    /// Other resources, by their position among those that the pod asks for.
    pub extended: Vec<usize>,
    /// Whether more is asked for than the node would have without any pod.
    pub hopeless: bool,
}

impl Shortage {
    /// Upstream's words for each.
    pub fn reasons<'a>(&self, demand: &'a Demand) -> Vec<Cow<'a, str>> {
        let fixed = [
            (self.pods, "Too many pods"),
            (self.cpu, "Insufficient cpu"),
            (self.memory, "Insufficient memory"),
            (self.ephemeral, "Insufficient ephemeral-storage"),
        ];
        let fixed = fixed.into_iter().filter(|(short, _)| *short).map(|(_, text)| Cow::Borrowed(text));
        let names = demand.usage.requests.extended.keys().enumerate();
        let others = names.filter(|(position, _)| self.extended.contains(position));
        fixed.chain(others.map(|(_, name)| Cow::Owned(format!("Insufficient {name}")))).collect()
    }

    /// Whether there is too little of anything.
    pub fn any(&self) -> bool {
        self.pods || self.cpu || self.memory || self.ephemeral || !self.extended.is_empty()
    }
}

/// One node and one pod.
struct Question<'a> {
    resources: &'a NodeResources,
    slot: usize,
    demand: &'a Demand,
}

impl Question<'_> {
    fn shortage(&self) -> Shortage {
        let Question { resources, slot, demand } = *self;
        let mut shortage = Shortage { pods: resources.pod_count.free(slot) < 1, ..Shortage::default() };
        let requests = &demand.usage.requests;
        let mut lacks = |column: Option<&Column>, amount: i64| {
            let (free, all) = column.map_or((0, 0), |column| (column.free(slot), column.allocatable[slot]));
            let short = amount > 0 && amount > free;
            shortage.hopeless |= short && amount > all;
            short
        };
        let cpu = lacks(Some(&resources.cpu), requests.milli_cpu);
        let memory = lacks(Some(&resources.memory), requests.memory);
        let ephemeral = lacks(Some(&resources.ephemeral), requests.ephemeral_storage);
        let mut extended = Vec::new();
        for (position, (name, amount)) in requests.extended.iter().enumerate() {
            if !demand.profile.ignores(name) && lacks(resources.extended.get(name), *amount) {
                extended.push(position);
            }
        }
        Shortage { cpu, memory, ephemeral, extended, ..shortage }
    }

    /// What a node has of a resource, and what is taken of it with the pod. `counted`: pods that ask for no CPU or memory
    /// count as if they did. `None` if it is not about this resource.
    fn taken(&self, resource: &str, counted: bool) -> Option<(i64, i64)> {
        let (resources, slot, usage) = (self.resources, self.slot, &self.demand.usage);
        let requests = &usage.requests;
        let (column, taken, asked) = match resource {
            "cpu" if counted => (&resources.cpu, resources.counted_cpu[slot], usage.counted_cpu),
            "memory" if counted => (&resources.memory, resources.counted_memory[slot], usage.counted_memory),
            "cpu" => (&resources.cpu, resources.cpu.requested[slot], requests.milli_cpu),
            "memory" => (&resources.memory, resources.memory.requested[slot], requests.memory),
            "ephemeral-storage" => {
                (&resources.ephemeral, resources.ephemeral.requested[slot], requests.ephemeral_storage)
            }
            other => {
                let asked = requests.extended.get(other).copied().filter(|asked| *asked > 0)?;
                let column = resources.extended.get(other)?;
                (column, column.requested[slot], asked)
            }
        };
        let all = column.allocatable[slot];
        (all > 0).then(|| (all, taken.saturating_add(asked)))
    }

    fn room(&self) -> i64 {
        let profile = &self.demand.profile;
        let points = |all: i64, taken: i64| match &profile.strategy {
            Strategy::LeastAllocated => (WHOLE - fraction(taken, all)) * POINTS / WHOLE,
            Strategy::MostAllocated => fraction(taken, all) * POINTS / WHOLE,
            Strategy::Ratio(shape) => along(shape, fraction(taken, all) * 100 / WHOLE),
        };
        let (mut sum, mut weights) = (0, 0);
        for one in &profile.resources {
            if let Some((all, taken)) = self.taken(&one.resource, true) {
                sum += one.weight * points(all, taken);
                weights += one.weight;
            }
        }
        if weights > 0 { sum / weights } else { 0 }
    }

    fn balance(&self) -> i64 {
        let balanced = &self.demand.profile.balanced;
        let taken = balanced.iter().filter_map(|resource| self.taken(resource, false));
        (WHOLE - deviation(taken.map(|(all, taken)| fraction(taken, all)))) * POINTS / WHOLE
    }
}

/// A part of a whole in millionths, at most all of it.
fn fraction(part: i64, whole: i64) -> i64 {
    let (part, whole) = (part.max(0), whole.max(1));
    match part.checked_mul(WHOLE) {
        Some(parts) => (parts / whole).min(WHOLE),
        // Exact, and many times slower: it happens from some terabytes on.
        None => {
            let fraction = i128::from(part) * i128::from(WHOLE) / i128::from(whole);
            i64::try_from(fraction).unwrap_or(WHOLE).min(WHOLE)
        }
    }
}

/// The value at `x` of lines between points with rising `x`.
fn along(points: &[(i64, i64)], x: i64) -> i64 {
    let after = points.iter().position(|(at, _)| x <= *at);
    match after {
        None => points.last().map_or(0, |(_, value)| *value),
        Some(0) => points[0].1,
        Some(next) => {
            let ((left, low), (right, high)) = (points[next - 1], points[next]);
            low + (high - low) * (x - left) / (right - left)
        }
    }
}

/// The standard deviation of some fractions.
fn deviation(values: impl Iterator<Item = i64>) -> i64 {
    let (mut count, mut sum, mut squares) = (0, 0, 0);
    for value in values {
        count += 1;
        sum += value;
        squares += value * value;
    }
    if count < 2 {
        return 0;
    }
    let mean = sum / count;
    ((squares - 2 * mean * sum + count * mean * mean) / count).isqrt()
}
