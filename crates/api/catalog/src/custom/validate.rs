//! Validates custom resources against their schema, with upstream's messages.
//!
//! Validation ratchets: unchanged values pass, since the schema may have become stricter.

use std::cmp::Ordering;

use api_machinery::correlate::{MapLists, OldItems, is_unchanged};
use api_machinery::field::{ErrorKind, FieldError, Path, go_quote};
use serde_json::{Map, Number, Value};

use super::check::{Bound, Junctors, Numbers, RareValidations, ValueValidations};

/// Validates a value. `old` is the correlated old value, if any. The paths in messages leave out `path_prefix`.
pub(super) fn validate_value(
    check: &ValueValidations,
    value: &Value,
    old: Option<&Value>,
    path: &Path<'_>,
    path_prefix: &str,
    errors: &mut Vec<FieldError>,
) {
    Validator { errors, path_prefix }.validate_node(check, value, old, path);
    if let Some(first) = errors.iter().position(FieldError::is_omission) {
        errors.truncate(first + 1);
        errors[first].detail = "further errors are not reported".to_owned();
    }
}

/// Errors after so many, or after one with a longer path, are only counted.
const MAX_ERRORS: usize = 1000;
const MAX_PATH_BYTES: usize = 4096;
/// A floating-point number counts as an integer only up to here, since it skips integers beyond.
const MAX_EXACT_INTEGER: f64 = ((1u64 << 53) - 1) as f64;

/// How well a value matches a schema. If it satisfies no alternative, the errors of the best match are reported.
type MatchScore = u64;

struct Validator<'e> {
    errors: &'e mut Vec<FieldError>,
    path_prefix: &'e str,
}

impl Validator<'_> {
    fn validate_node(
        &mut self,
        check: &ValueValidations,
        value: &Value,
        old: Option<&Value>,
        path: &Path<'_>,
    ) -> MatchScore {
        let start = self.errors.len();
        let mut score = self.validate_type(check, value, path) + 1;
        let rare = check.rare.as_deref();
        if value.is_null() {
            self.validate_enum(rare, value, path);
        } else {
            score += 1;
            if let Some(junctors) = rare.and_then(|rare| rare.junctors.as_deref()) {
                score += self.validate_junctors(junctors, value, old, path);
            }
            score += match value {
                Value::String(text) => self.validate_string(rare, text, path),
                Value::Number(number) => {
                    self.validate_number_format(check, number, path);
                    self.validate_number(rare, number, path)
                }
                Value::Array(items) => self.validate_items(check, items, old, path),
                _ => 0,
            };
            self.validate_enum(rare, value, path);
            if let Value::Object(fields) = value {
                score += self.validate_properties(check, fields, old, path);
            }
        }

        // Ratcheting: an unchanged value passes, with everything below it.
        if self.errors.len() > start && is_unchanged(Some(check), value, old) {
            self.errors.truncate(start);
        }
        score
    }

    fn push(&mut self, kind: ErrorKind, path: &Path<'_>, value: Option<String>, detail: String) {
        let is_last = |error: &FieldError| error.is_omission() || error.field.len() > MAX_PATH_BYTES;
        if self.errors.len() >= MAX_ERRORS || self.errors.last().is_some_and(is_last) {
            return self.errors.push(FieldError::new(ErrorKind::TooMany, &Path::root(), None, ""));
        }
        self.errors.push(FieldError { kind, field: path.to_string(), value, detail });
    }

    /// The message for a value that does not meet a requirement.
    fn describe(&self, path: &Path<'_>, requirement: &str) -> String {
        let path = path.to_string();
        format!("{} in body {requirement}", path.strip_prefix(self.path_prefix).unwrap_or(&path))
    }

    fn invalid(&mut self, path: &Path<'_>, value: String, requirement: String) {
        self.push(ErrorKind::Invalid, path, Some(value), self.describe(path, &requirement));
    }

    /// Upstream reports errors about a whole value without a path.
    fn push_without_path(&mut self, detail: String) {
        self.push(ErrorKind::Invalid, &Path::new("<nil>"), Some("\"\"".to_owned()), detail);
    }

    fn validate_type(&mut self, check: &ValueValidations, value: &Value, path: &Path<'_>) -> MatchScore {
        let literal = check.literal();
        if (check.types.is_any() && literal.is_none()) || (value.is_null() && check.nullable) {
            return 1;
        }

        let (name, format) = match value {
            Value::Null => ("null", ""),
            Value::Bool(_) => ("boolean", ""),
            Value::Number(number) if number.is_i64() => ("integer", "int64"),
            Value::Number(_) => ("number", "float64"),
            Value::String(_) => ("string", ""),
            Value::Array(_) => ("array", ""),
            Value::Object(_) => ("object", ""),
        };
        let whole =
            value.as_f64().is_some_and(|number| number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER);
        let as_integer = name == "number" && whole && check.types.has("integer");
        if check.types.has(name) || as_integer || (name == "integer" && check.types.has("number")) {
            return 1;
        }

        let (names, schema_format) = match literal {
            Some(literal) => (literal.name.to_string(), &*literal.format),
            None => (check.types.names(), check.format().map_or("", |format| format.name)),
        };
        let is_numeric = check.types.has("integer") || check.types.has("number");
        let (expected, actual) = match value {
            _ if schema_format.is_empty() || schema_format == format => (names, name),
            // Upstream leaves these to the format.
            Value::String(_) | Value::Array(_) if literal.is_some() && !is_numeric => return 1,
            Value::String(_) | Value::Array(_) | Value::Null => (names, name),
            _ => (schema_format.to_owned(), format),
        };
        if expected.is_empty() {
            return 1;
        }

        let shown = go_quote(actual);
        let detail = self.describe(path, &format!("must be of type {expected}: {shown}"));
        self.push(ErrorKind::TypeInvalid, path, Some(shown), detail);
        0
    }

    fn validate_junctors(
        &mut self,
        junctors: &Junctors,
        value: &Value,
        old: Option<&Value>,
        path: &Path<'_>,
    ) -> MatchScore {
        let mut score = 0;
        let quoted_path = || go_quote(&path.to_string());

        if !junctors.any_of.is_empty() {
            let alternatives = self.try_alternatives(&junctors.any_of, value, old, path);
            score += alternatives.score;
            if alternatives.valid == 0 {
                self.push_without_path(format!(
                    "{} must validate at least one schema (anyOf)",
                    quoted_path()
                ));
                self.errors.extend(alternatives.closest_errors);
            }
        }

        if !junctors.one_of.is_empty() {
            let alternatives = self.try_alternatives(&junctors.one_of, value, old, path);
            score += alternatives.score;
            if alternatives.valid != 1 {
                let detail = match alternatives.valid {
                    0 => "Found none valid".to_owned(),
                    several => format!("Found {several} valid alternatives"),
                };
                self.push_without_path(format!(
                    "{} must validate one and only one schema (oneOf). {detail}",
                    quoted_path()
                ));
                self.errors.extend(alternatives.closest_errors);
            }
        }

        if !junctors.all_of.is_empty() {
            let mut valid = 0;
            for check in &junctors.all_of {
                let error_count = self.errors.len();
                score += self.validate_node(check, value, old, path);
                valid += usize::from(self.errors.len() == error_count);
            }
            if valid < junctors.all_of.len() {
                let detail = if valid == 0 { ". None validated" } else { "" };
                self.push_without_path(format!(
                    "{} must validate all the schemas (allOf){detail}",
                    quoted_path()
                ));
            }
        }

        if let Some(not) = &junctors.not {
            let error_count = self.errors.len();
            self.validate_node(not, value, old, path);
            if self.errors.len() == error_count {
                self.push_without_path(format!("{} must not validate the schema (not)", quoted_path()));
            } else {
                self.errors.truncate(error_count);
            }
        }
        score
    }

    fn try_alternatives(
        &mut self,
        checks: &[ValueValidations],
        value: &Value,
        old: Option<&Value>,
        path: &Path<'_>,
    ) -> Alternatives {
        let mut alternatives = Alternatives { valid: 0, score: 0, closest_errors: Vec::new() };
        let mut best = None;
        for check in checks {
            let error_count = self.errors.len();
            let score = self.validate_node(check, value, old, path);
            let errors = self.errors.split_off(error_count);
            if errors.is_empty() {
                if alternatives.valid == 0 {
                    alternatives.score = score;
                }
                alternatives.valid += 1;
                alternatives.closest_errors.clear();
            } else if alternatives.valid == 0 && best.is_none_or(|best| score > best) {
                best = Some(score);
                alternatives.score = score;
                alternatives.closest_errors = errors;
            }
        }
        alternatives
    }

    fn validate_enum(&mut self, rare: Option<&RareValidations>, value: &Value, path: &Path<'_>) {
        let Some(rare) = rare.filter(|rare| !rare.enumeration.is_empty()) else { return };
        let equal = |allowed: &Value| match (allowed, value) {
            (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
            (allowed, value) => allowed == value,
        };
        if rare.enumeration.iter().any(equal) {
            return;
        }

        let shown = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let names: Vec<String> = rare.enumeration.iter().map(|value| go_quote(&shown(value))).collect();
        let actual = match value {
            Value::Null | Value::String(_) => go_quote(&shown(value)),
            other => other.to_string(),
        };
        let detail = format!("supported values: {}", names.join(", "));
        self.push(ErrorKind::NotSupported, path, Some(actual), detail);
    }

    fn validate_string(&mut self, rare: Option<&RareValidations>, text: &str, path: &Path<'_>) -> MatchScore {
        let Some(rare) = rare else { return 1 };
        let length = || saturating_i32(text.chars().count());
        // Characters are counted only if the string has too many bytes.
        if let Some(max) = rare.max_length
            && saturating_i32(text.len()) > max
            && length() > max
        {
            let detail = match max {
                ..=-1 => "value is too long".to_owned(),
                1 => "may not be more than 1 byte".to_owned(),
                _ => format!("may not be more than {max} bytes"),
            };
            self.push(ErrorKind::TooLong, path, None, detail);
        } else if let Some(min) = rare.min_length
            && length() < min
        {
            self.invalid(path, go_quote(text), format!("should be at least {min} chars long"));
        } else if let Some(pattern) = &rare.pattern {
            let source = &pattern.source;
            match pattern.compiled() {
                Ok(compiled) if compiled.is_match(text) => {}
                Ok(_) => self.invalid(path, go_quote(text), format!("should match '{source}'")),
                Err(error) => {
                    let requirement = format!("should match '{source}, but pattern is invalid: {error}'");
                    self.invalid(path, go_quote(text), requirement);
                }
            }
        }

        if let Some(format) = rare.format
            && !format.fits(text)
        {
            let shown = go_quote(text);
            let detail = self.describe(path, &format!("must be of type {}: {shown}", format.name));
            self.push(ErrorKind::TypeInvalid, path, Some(shown), detail);
            return 0;
        }
        1
    }

    /// A typed Go client cannot decode a list in which one number overflows its field.
    fn validate_number_format(&mut self, check: &ValueValidations, number: &Number, path: &Path<'_>) {
        let Some(format) = check.format() else { return };

        let number = number.as_f64().unwrap_or_default();
        let fits = match format.name {
            "int32" => (f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&number),
            "float" => (number as f32).is_finite(),
            _ => true,
        };
        if !fits {
            let types = check.types.names();
            self.push_without_path(format!(
                "Checked value must be of type {types} with format {} in {path}",
                format.name
            ));
        }
    }

    fn validate_number(
        &mut self,
        rare: Option<&RareValidations>,
        number: &Number,
        path: &Path<'_>,
    ) -> MatchScore {
        let numbers = rare.and_then(|rare| rare.numbers.as_deref());
        let Some(Numbers { maximum, minimum, multiple_of }) = numbers else { return 1 };

        let start = self.errors.len();
        if let Some(factor) = *multiple_of {
            // Upstream truncates the factor for an integer, so it does not take 1 for a multiple of 0.5.
            // Stored data: custom resources have such values, so only defaults are refused for that.
            let truncates = number.is_i64() && rare.is_some_and(|rare| rare.literal.is_some());
            if factor <= 0.0 || (truncates && factor < 1.0) {
                let factor = format_limit(number, factor);
                let detail = format!("factor MultipleOf declared for {path} must be positive: {factor}");
                self.push(ErrorKind::Invalid, path, Some(factor), detail);
            } else if !is_multiple(number, factor) {
                let factor = if factor < 1.0 { format_float(factor) } else { format_limit(number, factor) };
                self.invalid(path, format_number(number), format!("should be a multiple of {factor}"));
            }
        }

        if let Some(bound) = maximum.filter(|bound| exceeds(number, bound, Ordering::Greater)) {
            let comparison = if bound.exclusive { "less than" } else { "less than or equal to" };
            let requirement = format!("should be {comparison} {}", format_limit(number, bound.limit));
            self.invalid(path, format_number(number), requirement);
        }
        if let Some(bound) = minimum.filter(|bound| exceeds(number, bound, Ordering::Less)) {
            let comparison = if bound.exclusive { "greater than" } else { "greater than or equal to" };
            let requirement = format!("should be {comparison} {}", format_limit(number, bound.limit));
            self.invalid(path, format_number(number), requirement);
        }
        u64::from(self.errors.len() == start)
    }

    fn validate_items(
        &mut self,
        check: &ValueValidations,
        items: &[Value],
        old: Option<&Value>,
        path: &Path<'_>,
    ) -> MatchScore {
        let mut score = 1;
        if let Some(inner) = &check.items {
            let old_items = OldItems::new(check.map_keys(), old, items.len());
            for (index, item) in items.iter().enumerate() {
                score += self.validate_node(inner, item, old_items.old_value_of(item), &path.index(index));
            }
        }

        let Some(rare) = check.rare.as_deref() else { return score };
        let count = saturating_i32(items.len());
        if let Some(min) = rare.min_items.filter(|min| count < *min) {
            self.invalid(path, count.to_string(), format!("should have at least {min} items"));
        }
        if let Some(max) = rare.max_items.filter(|max| count > *max) {
            self.too_many(count, max, path);
        }
        if rare.unique_items && super::objects::duplicates(items.iter()).next().is_some() {
            self.invalid(path, "\"\"".to_owned(), "shouldn't contain duplicates".to_owned());
        }
        score
    }

    fn too_many(&mut self, count: i32, max: i32, path: &Path<'_>) {
        let detail = match max {
            ..=-1 => "has too many items".to_owned(),
            1 => "must have at most 1 item".to_owned(),
            _ => format!("must have at most {max} items"),
        };
        self.push(ErrorKind::TooMany, path, Some(count.to_string()), detail);
    }

    fn validate_properties(
        &mut self,
        check: &ValueValidations,
        fields: &Map<String, Value>,
        old: Option<&Value>,
        path: &Path<'_>,
    ) -> MatchScore {
        let count = saturating_i32(fields.len());
        let rare = check.rare.as_deref();
        if let Some(rare) = rare {
            if let Some(min) = rare.min_properties
                && count < min
            {
                self.invalid(path, count.to_string(), format!("should have at least {min} properties"));
            }
            if let Some(max) = rare.max_properties
                && count > max
            {
                self.too_many(count, max, path);
            }
        }

        let mut score = 0;
        for (name, value) in fields {
            if let Some(inner) = check.property(name) {
                let old = old.and_then(|old| old.get(name));
                score += self.validate_node(inner, value, old, &path.child(name));
            } else if rare.is_some_and(|rare| rare.closed) {
                // Stored data: a field from before it was forbidden may stay while others are removed.
                if old.is_some_and(|old| old.get(name) == Some(value)) {
                    continue;
                }
                let detail = format!("{path}.{name} in body is a forbidden property");
                self.push(ErrorKind::Invalid, path, Some(go_quote(name)), detail);
            }
        }

        for name in rare.map(|rare| &rare.required[..]).unwrap_or_default() {
            if !fields.contains_key(&**name) {
                self.push(ErrorKind::Required, &path.child(name), None, String::new());
            }
        }
        score
    }
}

fn saturating_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// The result of validating a value against each schema of an `anyOf` or `oneOf`.
struct Alternatives {
    /// The number of schemas that the value satisfies.
    valid: usize,
    score: MatchScore,
    /// The errors of the best match, if the value satisfies none.
    closest_errors: Vec<FieldError>,
}

/// Whether a number is beyond a bound, on this side of it.
fn exceeds(number: &Number, bound: &Bound, side: Ordering) -> bool {
    let order = match number.as_i64() {
        // An integer is compared with the truncated limit.
        Some(whole) => whole.cmp(&(bound.limit as i64)),
        None => {
            number.as_f64().and_then(|number| number.partial_cmp(&bound.limit)).unwrap_or(Ordering::Equal)
        }
    };
    order == side || (order.is_eq() && bound.exclusive)
}

fn is_multiple(number: &Number, factor: f64) -> bool {
    if let Some(whole) = number.as_i64()
        && factor >= 1.0
    {
        return whole % (factor as i64) == 0;
    }

    let number = number.as_f64().unwrap_or_default();
    let times = if factor < 1.0 { 1.0 / factor * number } else { number / factor };
    // Tolerates floating-point error.
    (times - times.round()).abs() <= 1e-9 * times.abs().max(1.0)
}

fn format_number(number: &Number) -> String {
    match number.as_i64() {
        Some(whole) => whole.to_string(),
        None => format_float(number.as_f64().unwrap_or_default()),
    }
}

/// A limit in the form of the number that it limits.
fn format_limit(number: &Number, limit: f64) -> String {
    if number.is_i64() { (limit as i64).to_string() } else { format_float(limit) }
}

/// Go's `%v` of a number with a fraction.
fn format_float(number: f64) -> String {
    if number == 0.0 || (1e-4..1e21).contains(&number.abs()) {
        return number.to_string();
    }

    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = match exponent.strip_prefix('-') {
        Some(magnitude) => ('-', magnitude),
        None => ('+', exponent),
    };
    format!("{digits}e{sign}{exponent:0>2}")
}
