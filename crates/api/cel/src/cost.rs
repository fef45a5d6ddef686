//! Cost formulas of functions, over ranges of sizes. The estimator passes the bounds of schemas, the evaluator actual
//! sizes.
//!
//! The figures are upstream's, since they decide which rules are accepted. [`crate::meter`] also counts the work that
//! they do not cover.

/// The cost limit of one evaluation.
pub const PER_CALL_LIMIT: u64 = 1_000_000;
/// The error when expressions together cost more than their budget.
pub(crate) const BUDGET_EXHAUSTED: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";
/// The cost budget of all validation rules of one object.
pub const PER_OBJECT_BUDGET: u64 = 10_000_000;

/// A range of sizes or costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    /// The lower bound.
    pub min: u64,
    /// The upper bound, inclusive.
    pub max: u64,
}

/// The cost of traversing one character.
const STRING_TRAVERSAL_COST: f64 = 0.1;
/// The cost factor of each character of a regular expression.
const REGEX_COST_FACTOR: f64 = 0.25;
pub(crate) const NEW_LIST: u64 = 10;
pub(crate) const NEW_MAP: u64 = 30;
pub(crate) const NEW_MESSAGE: u64 = 40;
/// An address has four bytes or sixteen.
const ADDRESS: Range = Range { min: 4, max: 16 };

impl Range {
    /// Zero.
    pub const ZERO: Range = Range::exactly(0);
    /// Unbounded.
    pub const ANY: Range = Range { min: 0, max: u64::MAX };

    /// A range of one number.
    pub const fn exactly(value: u64) -> Range {
        Range { min: value, max: value }
    }

    /// From zero to a number.
    pub const fn up_to(max: u64) -> Range {
        Range { min: 0, max }
    }

    /// With both ends no higher than `most`.
    #[must_use]
    pub fn at_most(self, most: u64) -> Range {
        Range { min: self.min.min(most), max: self.max.min(most) }
    }

    /// The sum.
    #[must_use]
    pub fn plus(self, other: Range) -> Range {
        Range { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }

    /// The product.
    #[must_use]
    pub fn times(self, other: Range) -> Range {
        Range { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }

    /// Scaled and rounded up.
    #[must_use]
    pub fn scaled(self, factor: f64) -> Range {
        // Conversions from floating point saturate.
        let scale =
            |value: u64| if value == u64::MAX { value } else { (value as f64 * factor).ceil() as u64 };
        Range { min: scale(self.min), max: scale(self.max) }
    }

    /// The smallest range that contains both.
    #[must_use]
    pub fn union(self, other: Range) -> Range {
        Range { min: self.min.min(other.min), max: self.max.max(other.max) }
    }

    fn traversal_cost(self) -> Range {
        self.scaled(STRING_TRAVERSAL_COST)
    }
}

/// The cost of a call, and the size of its result if known.
#[derive(Clone, Copy, Debug)]
pub struct Estimate {
    /// The cost of the call itself, without that of evaluating its arguments.
    pub cost: Range,
    /// The size of the result.
    pub result: Option<Range>,
}

/// The cost formula of a function. Numbers are argument positions, with the target first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Charge {
    /// Nothing beyond the operands that are evaluated.
    Free,
    /// A cost of one.
    One,
    /// An authorization check. Upstream's `CallCost` prices it so that an expression can afford two.
    Authorization,
    /// A traversal of the string at this position; the result is no longer than it.
    Text(usize),
    /// A traversal of the first string, rounded down at run time.
    Search,
    /// A traversal of a prefix or suffix, at run time of no more than the whole string.
    Affix,
    /// A traversal of the first string. The static estimate counts it as one.
    Parse,
    /// Two traversals of the first string; the result has at most that many parts.
    Split,
    /// Two traversals; the length of the result depends on the replacement.
    Replace,
    /// A traversal of the result.
    Join,
    /// The length of the string times that of the regular expression.
    Matches,
    /// Like `Matches`, but the static estimate counts it as one.
    MatchesFunction,
    /// Like `Matches`, with substrings as the result.
    Find,
    /// The product of the traversals of both strings.
    Contains,
    /// The size of the list at that position.
    Items(usize),
    /// A traversal of the first list, and of its items if they are strings.
    Walk,
    /// A traversal of both strings.
    AddText,
    /// A cost of one; the result is as long as both lists together.
    AddList,
    /// A traversal of the smaller operand.
    Compare,
    /// Converting a string to bytes: up to four for each character.
    Encode,
    /// Converting bytes to a string.
    Decode,
    /// Quoting a string, which at most doubles its length.
    Quote,
    /// `containsIP`.
    InRange {
        /// Whether the argument is a string.
        parses_text: bool,
    },
    /// `containsCIDR`.
    RangeInRange {
        /// Whether the argument is a string.
        parses_text: bool,
    },
    /// The product of the sizes of two lists, times this factor.
    Pairs(u64),
}

impl Charge {
    /// The cost at run time, given the actual size of the operand at each position.
    pub(crate) fn of_sizes(self, size: &dyn Fn(usize) -> u64) -> u64 {
        let traversal = |length: u64| Range::exactly(length).traversal_cost().max;
        match self {
            Charge::Free => 0,
            Charge::One => 1,
            Charge::Search => size(0) / 10,
            Charge::Affix => traversal(size(0).min(size(1))),
            Charge::InRange { parses_text } => {
                traversal(2 * size(0)) + if parses_text { traversal(size(1)) } else { 0 }
            }
            Charge::RangeInRange { parses_text } => {
                Charge::InRange { parses_text }.of_sizes(size) + traversal(size(0)) + 1
            }
            _ => self.estimate(&[Range::exactly(size(0)), Range::exactly(size(1))], None).cost.max,
        }
    }

    /// Applies the formula to the sizes of the target and the arguments. `elements` is the size of the target's items, if
    /// they are strings.
    pub fn estimate(self, sizes: &[Range], elements: Option<Range>) -> Estimate {
        let size = |index: usize| sizes.get(index).copied().unwrap_or(Range::ZERO);
        let one = Range::exactly(1);

        let (cost, result) = match self {
            Charge::Free => (Range::ZERO, None),
            Charge::One => (one, None),
            Charge::Authorization => (Range::exactly(350_000), None),
            Charge::Text(index) => (size(index).traversal_cost(), Some(Range::up_to(size(index).max))),
            Charge::Search => return Charge::Text(0).estimate(sizes, elements),
            Charge::Affix => return Charge::Text(1).estimate(sizes, elements),
            Charge::Parse => (size(0).traversal_cost(), None),
            Charge::Split => (size(0).scaled(2.0 * STRING_TRAVERSAL_COST), Some(Range::up_to(size(0).max))),
            Charge::Replace => (
                size(0).scaled(2.0 * STRING_TRAVERSAL_COST),
                Some(replaced_length(size(0), size(1), size(2))),
            ),
            Charge::Join => {
                let separators =
                    Range { min: size(0).min.saturating_sub(1), max: size(0).max.saturating_sub(1) };
                let length = size(0).times(elements.unwrap_or(Range::ZERO)).plus(size(1).times(separators));
                (length.traversal_cost(), Some(length))
            }
            Charge::Matches | Charge::MatchesFunction => (regex_cost(size(0), size(1)), None),
            Charge::Find => (regex_cost(size(0), size(1)), Some(Range::up_to(size(0).max))),
            Charge::Contains => (size(0).traversal_cost().times(size(1).traversal_cost()), None),
            Charge::Items(index) => (size(index), None),
            Charge::Walk => {
                let item_cost = one.plus(elements.map_or(Range::ZERO, Range::traversal_cost));
                (size(0).times(item_cost), None)
            }
            Charge::AddText => {
                let length = size(0).plus(size(1));
                (length.traversal_cost(), Some(length))
            }
            Charge::AddList => (one, Some(size(0).plus(size(1)))),
            Charge::Compare => {
                let most = size(0).max.min(size(1).max);
                (Range { min: most.min(1), max: most }.traversal_cost(), None)
            }
            Charge::Encode => (
                size(0).traversal_cost(),
                Some(Range { min: size(0).min, max: size(0).max.saturating_mul(4) }),
            ),
            Charge::Decode => {
                (size(0).traversal_cost(), Some(Range { min: size(0).min / 4, max: size(0).max }))
            }
            Charge::Quote => (
                size(0).traversal_cost(),
                Some(Range { min: size(0).min, max: size(0).max.saturating_mul(2) }),
            ),
            Charge::InRange { parses_text } => (address_comparison_cost(parses_text, size(1)), None),
            Charge::RangeInRange { parses_text } => {
                (address_comparison_cost(parses_text, size(1)).plus(ADDRESS.traversal_cost()).plus(one), None)
            }
            Charge::Pairs(times) => (size(0).times(size(1)).times(Range::exactly(times)).plus(one), None),
        };

        Estimate { cost, result }
    }
}

/// The cost of comparing every pair of a list's items.
pub(crate) fn pairwise_cost(size: Range, has_string_items: bool) -> Range {
    size.times(size).scaled(if has_string_items { 2.0 + STRING_TRAVERSAL_COST } else { 2.0 })
}

/// Adds one to the string's length, so that an expensive pattern is not free on an empty string.
fn regex_cost(text: Range, pattern: Range) -> Range {
    text.plus(Range::exactly(1)).traversal_cost().times(pattern.scaled(REGEX_COST_FACTOR))
}

fn address_comparison_cost(parses_text: bool, other: Range) -> Range {
    let compared = ADDRESS.plus(ADDRESS).traversal_cost();
    if parses_text { compared.plus(other.traversal_cost()) } else { compared }
}

/// The length of the result of `replace`. It is greatest if the shortest `from` is replaced by the longest `to`.
fn replaced_length(text: Range, from: Range, to: Range) -> Range {
    let max = if from.min == 0 {
        text.max.saturating_add(1).saturating_mul(to.max).saturating_add(text.max)
    } else if to.max <= from.min {
        text.max
    } else {
        text.max.div_ceil(from.min).saturating_mul(to.max)
    };

    let min = match text.min.checked_div(from.max) {
        Some(count) if to.min < from.max => count.saturating_mul(to.min),
        _ => text.min,
    };
    Range { min, max }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures() {
        let sizes = [Range { min: 0, max: 100 }, Range::exactly(12)];
        let cost = |charge: Charge| charge.estimate(&sizes, None).cost;
        assert_eq!(cost(Charge::Matches), Range { min: 3, max: 33 });
        assert_eq!(cost(Charge::Contains), Range { min: 0, max: 20 });
        assert_eq!(cost(Charge::Compare), Range { min: 1, max: 2 });
        assert_eq!(cost(Charge::AddText), Range { min: 2, max: 12 });
        assert_eq!(Charge::Matches.estimate(&[Range::ANY, Range::exactly(8)], None).cost.max, u64::MAX);
    }
}
