//! The runtime cost of one evaluation. Library functions charge their work here, and compile regular expressions through it.
//!
//! There are two sums. The price follows cel-go. The surcharge is for work that cel-go does not count or does not do, such as
//! copying long lists. The cost is the larger one, so an ordinary rule pays no more than upstream, and both are bounded.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::cost::{Charge, Range};
use crate::pattern::Pattern;
use crate::value::{EvalError, Value};

/// How many visited values make a unit of surcharge.
pub(crate) const VALUES_PER_UNIT: usize = 8;
/// The fixed cost of compiling a regular expression at runtime.
const COMPILE_COST: u64 = 500;
/// The cost of each unit of work in that compilation.
const COMPILE_COST_PER_UNIT: u64 = 4;
/// The size of the cache of regular expressions compiled at runtime.
const MAX_CACHED_PATTERNS: usize = 16;

/// How cel-go would run a call, which decides its price.
#[derive(Clone, Copy)]
pub(crate) enum Dispatch {
    /// The checker found one overload.
    Static,
    /// An operand is `dyn`. cel-go looks up the formulas of its operators by overload, and finds none.
    Dynamic,
    /// The call is replaced by a constant, or by a lookup in a constant set.
    Precomputed,
}

/// Upstream's `traversalCost` rounds a short string down to nothing, and a list or map may hold only such strings.
fn has_traversal_price(item: &Value<'_>) -> bool {
    match item {
        Value::String(text) => text.as_str().len() >= 10,
        Value::Bytes(bytes) => bytes.len() >= 10,
        Value::List(_) | Value::Map(_) => false,
        _ => true,
    }
}

/// Tracks the cost of an evaluation against its limit.
pub struct Meter<'a> {
    /// The constant regular expressions, which the type checker compiled.
    patterns: &'a BTreeMap<String, Arc<Pattern>>,
    cached_patterns: Vec<(String, Arc<Pattern>)>,
    price: u64,
    surcharge: u64,
    limit: u64,
    /// Visited values that do not yet add up to a unit of surcharge.
    work: usize,
}

impl<'a> Meter<'a> {
    pub(crate) fn new(patterns: &'a BTreeMap<String, Arc<Pattern>>, limit: u64) -> Meter<'a> {
        Meter { patterns, cached_patterns: Vec::new(), price: 0, surcharge: 0, limit, work: 0 }
    }

    pub(crate) fn cost(&self) -> u64 {
        self.price.max(self.surcharge)
    }

    fn check_limit(&self) -> Result<(), EvalError> {
        if self.cost() > self.limit { Err(EvalError::CostExceeded) } else { Ok(()) }
    }

    /// Charges what upstream charges too.
    pub(crate) fn charge(&mut self, cost: u64) -> Result<(), EvalError> {
        self.price = self.price.saturating_add(cost);
        self.check_limit()
    }

    /// Charges for work that is free upstream.
    pub(crate) fn surcharge(&mut self, cost: u64) -> Result<(), EvalError> {
        self.surcharge = self.surcharge.saturating_add(cost);
        self.check_limit()
    }

    /// Takes back the price of reading one variable.
    pub(crate) fn refund_variable(&mut self) -> Result<(), EvalError> {
        self.price = self.price.saturating_sub(1);
        self.charge_work(1)
    }

    /// Charges for a call's worst case, even if a function such as `in` can stop early. Follows cel-go's `costCall` and
    /// upstream's `CallCost`.
    pub(crate) fn charge_call(
        &mut self,
        charge: Charge,
        dispatch: Dispatch,
        args: &[Value<'_>],
    ) -> Result<(), EvalError> {
        use Charge::{AddText, Compare, Decode, Encode, Items, MatchesFunction, Parse};

        let full = charge.of_sizes(&|index| args.get(index).map_or(0, Value::size));
        let price = match (charge, dispatch, args) {
            (_, Dispatch::Precomputed, _) => 0,
            (Parse | MatchesFunction, ..)
            | (AddText | Compare | Decode | Encode | Items(_), Dispatch::Dynamic, _)
            | (Compare, _, [Value::Opaque(_), _]) => full.min(1),
            (Charge::Walk, _, [Value::List(list), ..]) => {
                list.iter().filter(has_traversal_price).count() as u64
            }
            _ => full,
        };
        self.charge(price)?;

        let unpaid = full - price;
        match charge {
            // A search in a short string has no price.
            Charge::Search => self.charge_work(1),
            Charge::One | Charge::Walk | Items(_) => self.charge_work(unpaid as usize),
            Parse => self.charge_work(2 * unpaid as usize),
            _ => self.surcharge(unpaid),
        }
    }

    /// Charges for visiting values inside a list or map.
    pub(crate) fn charge_work(&mut self, values: usize) -> Result<(), EvalError> {
        self.work = self.work.saturating_add(values);
        let cost = self.work / VALUES_PER_UNIT;
        self.work %= VALUES_PER_UNIT;
        self.surcharge(cost as u64)
    }

    /// Charges for allocating a list.
    pub(crate) fn charge_new_list(&mut self, items: usize) -> Result<(), EvalError> {
        self.surcharge(items as u64 / 4)
    }

    /// Charges for allocating a string.
    pub(crate) fn charge_text(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.surcharge(bytes as u64 / 16)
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
        self.surcharge(if extra == 0 { 0 } else { Charge::Matches.estimate(&sizes, None).cost.max })?;
        Ok(pattern)
    }

    fn compile_cached(&mut self, source: &str) -> Result<Arc<Pattern>, EvalError> {
        if let Some((_, pattern)) = self.cached_patterns.iter().find(|(known, _)| known == source) {
            return Ok(Arc::clone(pattern));
        }

        self.surcharge(COMPILE_COST)?;
        let (pattern, effort) = Pattern::compile_measured(source);
        self.surcharge(COMPILE_COST_PER_UNIT * effort)?;
        let pattern = Arc::new(pattern.map_err(|error| EvalError::failed(error.to_string()))?);

        if self.cached_patterns.len() == MAX_CACHED_PATTERNS {
            self.cached_patterns.remove(0);
        }
        self.cached_patterns.push((source.to_owned(), Arc::clone(&pattern)));
        Ok(pattern)
    }
}
