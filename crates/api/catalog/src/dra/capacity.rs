//! Validation of the request policy of a shared device's capacity.

use std::collections::BTreeSet;

use api_machinery::field::Errors;
use api_machinery::quantity::Quantity;

use super::shared::validate_items;
use crate::at::At;
use crate::check;
use crate::check::resources::{canonical_text, parse};

const MAX_VALUES: usize = 10;
const NOT_A_MILLI: &str = "value cannot be represented as a milli value";
const NANOS_PER_MILLI: i128 = 1_000_000;
const NANOS_PER_UNIT: i128 = 1_000_000_000;

/// Follows upstream's `validateRequestPolicy`.
pub(super) fn validate_policy(capacity: &At, errors: &mut Errors) {
    let policy = capacity.get("requestPolicy");
    let default = policy.get("default");
    let values = policy.get("validValues");
    let range = policy.get("validRange");
    let total = parse(&capacity.get("value")).unwrap_or(Quantity::ZERO);

    match (!values.is_empty(), range.is_set()) {
        (true, true) => policy.forbidden(
            errors,
            "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same time",
        ),
        (true, false) if !default.is_set() => default.required(errors, "required when validValues is defined"),
        (false, true) if !default.is_set() => default.required(errors, "required when validRange is defined"),
        (true, false) => validate_valid_values(&values, &default, total, errors),
        (false, true) => validate_valid_range(&range, &default, total, errors),
        (false, false) => {}
    }
}

fn validate_valid_values(values: &At, default: &At, total: Quantity, errors: &mut Errors) {
    let mut previous: Option<Quantity> = None;
    for value in values.items() {
        let quantity = parse(&value);
        if quantity < previous {
            value.invalid_as(errors, canonical_text(&value), "values must be sorted in ascending order");
        }
        previous = quantity;
    }

    validate_items(values, MAX_VALUES, errors, |value, errors| {
        if parse(value) > Some(total) {
            value.invalid_as(
                errors,
                canonical_text(value),
                format!("option is larger than capacity value: {total}"),
            );
        }
    });

    // Upstream looks at no value of a list that is too long, not even for the default.
    let examined = if values.len() > MAX_VALUES { 0 } else { MAX_VALUES };
    let mut seen = BTreeSet::new();
    for value in values.items().take(examined) {
        let nanos = parse(&value).map_or(0, Quantity::nanos);
        if !seen.insert(nanos) {
            let is_whole = nanos % NANOS_PER_UNIT == 0;
            let shown = if is_whole { (nanos / NANOS_PER_UNIT).to_string() } else { canonical_text(&value) };
            value.duplicate_as(errors, shown);
        }
    }

    if !values.items().take(examined).any(|value| parse(&value) == parse(default)) {
        values.invalid_as(
            errors,
            canonical_text(default),
            "default value is not valid according to the requestPolicy",
        );
    }
}

/// Follows upstream's `validateRequestPolicyRange`.
fn validate_valid_range(range: &At, default: &At, total: Quantity, errors: &mut Errors) {
    let min_field = range.get("min");
    let max_field = range.get("max");
    let step = range.get("step");
    let Some(min) = parse(&min_field) else {
        return min_field.required(errors, "required when validRange is defined");
    };

    // Upstream reports the policy's default under the range.
    let default = Bound { at: &range.get("default"), value: parse(default) };
    let shown_default = default.shown();
    if min > total {
        min_field.invalid_as(
            errors,
            canonical_text(&min_field),
            format!("min is larger than capacity value: {total}"),
        );
    }
    if default.value < Some(min) {
        min_field.invalid_as(errors, shown_default.as_str(), format!("default is less than min: {min}"));
    }

    if let Some(max) = parse(&max_field) {
        if min > max {
            max_field.invalid_as(
                errors,
                canonical_text(&min_field),
                format!("min is larger than max: {max}"),
            );
        }
        if max > total {
            max_field.invalid_as(
                errors,
                canonical_text(&max_field),
                format!("max is larger than capacity value: {total}"),
            );
        }
        if default.value > Some(max) {
            max_field.invalid_as(errors, shown_default.as_str(), format!("default is more than max: {max}"));
        }
    }

    let bounds = [
        default,
        Bound { at: &min_field, value: Some(min) },
        Bound { at: &max_field, value: parse(&max_field) },
        Bound { at: &step, value: parse(&step) },
    ];
    if report_invalid_bounds(&bounds, |bound| bound.is_finer_than_milli(), NOT_A_MILLI, errors) {
        return;
    }
    validate_steps(&bounds, total, errors);
}

/// A quantity and its field.
struct Bound<'a, 'p, 'v> {
    at: &'a At<'p, 'v>,
    value: Option<Quantity>,
}

impl Bound<'_, '_, '_> {
    fn shown(&self) -> String {
        self.value.map(|value| value.to_string()).unwrap_or_default()
    }

    fn is_finer_than_milli(&self) -> bool {
        self.value.is_some_and(|value| value.nanos() % NANOS_PER_MILLI != 0)
    }
}

/// Reports each bound that `is_invalid`, and returns whether there was one.
fn report_invalid_bounds(
    bounds: &[Bound],
    is_invalid: fn(&Bound) -> bool,
    detail: &str,
    errors: &mut Errors,
) -> bool {
    for bound in bounds.iter().filter(|bound| is_invalid(bound)) {
        bound.at.invalid_as(errors, bound.shown(), detail);
    }
    bounds.iter().any(is_invalid)
}

/// The default and the maximum must be a whole number of steps above the minimum.
fn validate_steps(bounds: &[Bound; 4], total: Quantity, errors: &mut Errors) {
    let [default, min_field, max_field, step] = bounds;
    let (Some(step_size), Some(min)) = (step.value, min_field.value) else { return };
    if step_size.nanos() <= 0 {
        return step.at.invalid_as(errors, step.shown(), "must be greater than zero");
    }

    let first = min.plus(step_size);
    if first > total {
        let detail = format!("one step {first} is larger than capacity value: {total}");
        step.at.invalid_as(errors, step.shown(), detail);
    }

    let is_negative = |bound: &Bound| bound.value.is_some_and(Quantity::is_negative);
    if report_invalid_bounds(bounds, is_negative, check::NEGATIVE, errors) {
        return;
    }

    for bound in [default, max_field] {
        let Some(value) = bound.value else { continue };
        if (value.nanos() - min.nanos()) % step_size.nanos() != 0 {
            let detail = format!("value is not a multiple of a given step ({step_size}) from ({min})");
            step.at.invalid_as(errors, value.to_string(), detail);
        }
    }
}
