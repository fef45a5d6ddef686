//! Table cell formatting that several kinds share, as in upstream's printers.

use std::borrow::Borrow;

use api_machinery::value_ext::ValueExt;
use api_machinery::{clock, table};
use jiff::Timestamp;
use serde_json::{Map, Value};
use small_code::StableSort;

use crate::fill::text;

/// The cell of an unset value.
pub const NONE: &str = "<none>";

pub fn or_none(text: &str) -> Value {
    Value::from(if text.is_empty() { NONE } else { text })
}

pub fn joined<'a>(texts: impl Iterator<Item = &'a str>) -> Value {
    or_none(&texts.collect::<Vec<_>>().join(","))
}

/// The first three items, followed by the number of the others.
pub fn truncated_list(items: &[impl Borrow<str>], if_empty: &str) -> Value {
    const MAX_LISTED: usize = 3;

    match items.len() {
        0 => if_empty.into(),
        1..=MAX_LISTED => items.join(",").into(),
        count => format!("{} + {} more...", items[..MAX_LISTED].join(","), count - MAX_LISTED).into(),
    }
}

/// The IP address of an entry of `status.loadBalancer.ingress`, or else its hostname.
pub fn load_balancer_address(ingress: &Value) -> &str {
    match text(ingress, "ip") {
        "" => text(ingress, "hostname"),
        ip => ip,
    }
}

/// Labels as `a=b,c=d`, or `<none>`.
pub fn labels(labels: &Value) -> Value {
    let pairs: Vec<String> = labels
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", value.str_or_empty()))
        .collect();
    or_none(&pairs.join(","))
}

/// A label selector in its string form, `<none>` when empty or absent.
pub fn selector(selector: &Value) -> Value {
    let mut terms: Vec<String> = Vec::new();
    for (key, value) in selector["matchLabels"].as_object().into_iter().flatten() {
        terms.push(format!("{key}={}", value.str_or_empty()));
    }

    for expression in selector["matchExpressions"].array_or_empty() {
        let key = text(expression, "key");
        let values: Vec<&str> =
            expression["values"].array_or_empty().iter().filter_map(Value::as_str).collect();
        terms.push(match text(expression, "operator") {
            "In" => format!("{key} in ({})", values.join(",")),
            "NotIn" => format!("{key} notin ({})", values.join(",")),
            "Exists" => key.to_owned(),
            _ => format!("!{key}"),
        });
    }

    terms.stable_sort();
    or_none(&terms.join(","))
}

pub fn container_names(spec: &Value) -> Value {
    Value::from(container_texts(spec, "name"))
}

pub fn images(spec: &Value) -> Value {
    Value::from(container_texts(spec, "image"))
}

fn container_texts(spec: &Value, field: &str) -> String {
    let containers = spec["containers"].array_or_empty().iter();
    containers.map(|container| text(container, field)).collect::<Vec<_>>().join(",")
}

/// A number of `status` or `spec`; 0 if absent.
pub fn integer_or_zero(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

/// How long ago a time was, or `<unknown>`.
pub fn since(time: &Value, now: Timestamp) -> String {
    match time.as_str().and_then(clock::parse) {
        Some(then) => table::since(then, now),
        None => "<unknown>".to_owned(),
    }
}

/// How many entries the maps have together.
pub fn count_entries<'a>(maps: impl IntoIterator<Item = &'a Value>) -> usize {
    maps.into_iter().filter_map(Value::as_object).map(Map::len).sum()
}

/// Access modes in short, such as `RWO,ROX`.
pub fn access_modes(modes: &Value) -> String {
    const SHORT: [(&str, &str); 4] = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];

    let mut names = Vec::new();
    for (mode, short_name) in SHORT {
        if modes.array_or_empty().iter().any(|listed| listed == mode) {
            names.push(short_name);
        }
    }
    names.join(",")
}
