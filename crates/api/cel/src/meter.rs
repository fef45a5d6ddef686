//! The runtime cost of one evaluation. Library functions charge their work here, and compile regular expressions through it.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::cost::{Charge, Range};
use crate::pattern::Pattern;
use crate::value::EvalError;

/// The fixed cost of compiling a regular expression at runtime.
const COMPILE_COST: u64 = 500;
/// The cost of each unit of work in that compilation.
const COMPILE_COST_PER_UNIT: u64 = 4;
/// The size of the cache of regular expressions compiled at runtime.
const MAX_CACHED_PATTERNS: usize = 16;

/// Tracks the cost of an evaluation against its limit.
pub struct Meter<'a> {
    /// The constant regular expressions, which the type checker compiled.
    patterns: &'a BTreeMap<String, Arc<Pattern>>,
    cached_patterns: Vec<(String, Arc<Pattern>)>,
    cost: u64,
    limit: u64,
    /// Visited values that do not yet add up to a unit of cost.
    work: usize,
}

impl<'a> Meter<'a> {
    pub(crate) fn new(patterns: &'a BTreeMap<String, Arc<Pattern>>, limit: u64) -> Meter<'a> {
        Meter { patterns, cached_patterns: Vec::new(), cost: 0, limit, work: 0 }
    }

    pub(crate) fn cost(&self) -> u64 {
        self.cost
    }

    pub(crate) fn charge(&mut self, cost: u64) -> Result<(), EvalError> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.limit { Err(EvalError::CostExceeded) } else { Ok(()) }
    }

    /// Charges for visiting values inside a list or map.
    pub(crate) fn charge_work(&mut self, values: usize) -> Result<(), EvalError> {
        self.work = self.work.saturating_add(values);
        let cost = self.work / 8;
        self.work %= 8;
        self.charge(cost as u64)
    }

    /// Charges for allocating a list.
    pub(crate) fn charge_new_list(&mut self, items: usize) -> Result<(), EvalError> {
        self.charge(items as u64 / 4)
    }

    /// Charges for allocating a string.
    pub(crate) fn charge_text(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.charge(bytes as u64 / 16)
    }

    /// A compiled pattern. Charges for matching `subject` if the automaton is larger than the pattern's length
    /// suggests.
    pub(crate) fn pattern(&mut self, source: &str, subject: &str) -> Result<Arc<Pattern>, EvalError> {
        let pattern = match self.patterns.get(source) {
            Some(pattern) => Arc::clone(pattern),
            None => self.compile_cached(source)?,
        };

        let extra = pattern.weight.saturating_sub(source.chars().count() as u64);
        let sizes = [Range::exactly(subject.len() as u64), Range::exactly(extra)];
        self.charge(if extra == 0 { 0 } else { Charge::Matches.estimate(&sizes, None).cost.max })?;
        Ok(pattern)
    }

    fn compile_cached(&mut self, source: &str) -> Result<Arc<Pattern>, EvalError> {
        if let Some((_, pattern)) = self.cached_patterns.iter().find(|(known, _)| known == source) {
            return Ok(Arc::clone(pattern));
        }

        self.charge(COMPILE_COST)?;
        let (pattern, effort) = Pattern::compile_measured(source);
        self.charge(COMPILE_COST_PER_UNIT * effort)?;
        let pattern = Arc::new(pattern.map_err(|error| EvalError::failed(error.to_string()))?);

        if self.cached_patterns.len() == MAX_CACHED_PATTERNS {
            self.cached_patterns.remove(0);
        }
        self.cached_patterns.push((source.to_owned(), Arc::clone(&pattern)));
        Ok(pattern)
    }
}
