//! The estimated cost of a function call apart from its arguments, and the bounds of its result.

use super::bounds::Bounds;
use crate::ast::{Call, CostClass, Expr, Literal, Node};
use crate::cost::{Charge, Estimate, NEW_LIST, Range, pairwise_cost};

const ONE: Range = Range::exactly(1);

/// `operands` are the target, if there is one, and the arguments.
pub(super) fn estimate<'e>(call: &Call, operands: &[Bounds<'e>], items: Range) -> (Range, Bounds<'e>) {
    let first_operand = call.target.as_ref().or(call.arguments.first());
    let class = first_operand.map(|operand| operand.class).unwrap_or_default();
    if let Some(found) = list_function(call, operands, class) {
        return found;
    }

    let sizes: Vec<Range> = operands.iter().map(|operand| operand.size).collect();
    let has_bounded_strings = class == CostClass::TextList && items.max < u64::MAX;
    let elements = has_bounded_strings.then_some(items);
    let Estimate { cost, result } = estimate_overloads(call, &sizes, elements, class);
    let size = result.unwrap_or(Range::ANY);

    match (call.function.as_str(), operands) {
        ("_[_]" | "_[?_]" | "first" | "last", [base, ..]) => (cost, base.items()),
        ("value" | "orValue" | "or", [base, ..])
        | ("optional.of" | "optional.ofNonZeroValue" | "dyn" | "optional.unwrap" | "unwrapOpt", [base]) => {
            (cost, base.clone())
        }
        ("_+_", [left, right]) => (cost, left.union(right).resized(size)),
        ("_==_", _) if class == CostClass::Opaque => (cost.at_most(1), Bounds::UNKNOWN),
        ("charAt", _) => (cost, Bounds::sized(Range::up_to(1))),
        ("split" | "findAll", [text, ..]) => {
            let limit = integer_literal(call.arguments.get(1)).and_then(|limit| u64::try_from(limit).ok());
            (cost, Bounds::list(size, Bounds::sized(Range::up_to(text.size.max))).capped(limit))
        }
        _ => (cost, Bounds::sized(size)),
    }
}

/// The union over all overloads that the call can resolve to.
fn estimate_overloads(call: &Call, sizes: &[Range], elements: Option<Range>, first: CostClass) -> Estimate {
    let overloads = call.resolved.function.map_or(&[][..], |function| &function.overloads);
    let estimates = call.resolved.overloads.iter().map(|index| {
        let charge = match overloads[*index].charge {
            // Upstream has no estimate for these, and counts them as one.
            Charge::Free | Charge::Parse | Charge::MatchesFunction => Charge::One,
            // Upstream's `EstimateCallCost` treats a target without an item type as a string.
            Charge::Walk if first == CostClass::Other => Charge::Text(0),
            other => other,
        };
        charge.estimate(sizes, elements)
    });

    let union = estimates.reduce(|one, other| Estimate {
        cost: one.cost.union(other.cost),
        result: one.result.into_iter().chain(other.result).reduce(Range::union),
    });
    union.unwrap_or(Estimate { cost: ONE, result: None })
}

/// Functions of the lists extension, whose estimates depend on constant arguments.
fn list_function<'e>(call: &Call, operands: &[Bounds<'e>], class: CostClass) -> Option<(Range, Bounds<'e>)> {
    let list = operands.first()?;
    let argument =
        |index: usize| integer_literal(call.arguments.get(index)).map(|value| value.max(0).unsigned_abs());

    let (work, result) = match call.function.as_str() {
        "lists.range" => {
            let size = Range::up_to(argument(0).unwrap_or(u64::MAX));
            (size, Bounds::list(size, Bounds::sized(ONE)))
        }
        "slice" => {
            let end = argument(1).unwrap_or(list.size.max);
            let size = Range::up_to(end.saturating_sub(argument(0).unwrap_or(0)));
            (size, list.resized(size))
        }
        "flatten" => {
            let depth = if call.arguments.is_empty() { 1 } else { argument(0).unwrap_or(u64::MAX) };
            (list.size.times(Range::exactly(depth)), Bounds::sized(list.size))
        }
        "reverse" => (list.size, list.clone()),
        "distinct" => (pairwise_cost(list.size, false), list.clone()),
        "sort" => (pairwise_cost(list.size, class == CostClass::TextList), list.clone()),
        _ => return None,
    };

    Some((work.plus(Range::exactly(1 + NEW_LIST)), result))
}

fn integer_literal(argument: Option<&Expr>) -> Option<i64> {
    match argument?.node {
        Node::Literal(Literal::Int(value)) => Some(value),
        _ => None,
    }
}
