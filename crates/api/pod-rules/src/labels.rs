//! Label selectors in their typed form, compiled once and matched often, and the index values by which labels
//! find the selectors that may match them.

use std::collections::BTreeMap;

use api_machinery::selector::{LabelSelector as Compiled, Operator, Requirement, SelectorError};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use small_code::CollectBTree;

/// Labels as objects have them.
pub type Labels = BTreeMap<String, String>;

/// Compiles a selector. Absence selects nothing, an empty selector everything.
pub fn compile(selector: Option<&LabelSelector>) -> Result<Compiled, SelectorError> {
    let Some(selector) = selector else { return Ok(Compiled::nothing()) };

    let mut requirements = Vec::new();
    for (key, value) in selector.match_labels.iter().flatten() {
        requirements.push(Requirement::new(key, Operator::Equals, [value.clone()])?);
    }

    for expression in selector.match_expressions.iter().flatten() {
        let operator = match expression.operator.as_str() {
            "In" => Operator::In,
            "NotIn" => Operator::NotIn,
            "Exists" => Operator::Exists,
            "DoesNotExist" => Operator::DoesNotExist,
            other => return Err(SelectorError(format!("{other:?} is not a valid label selector operator"))),
        };
        let values = expression.values.iter().flatten().cloned();
        requirements.push(Requirement::new(&expression.key, operator, values)?);
    }

    Ok(Compiled::of(requirements))
}

/// Whether a compiled selector selects an object with these labels.
pub fn matches(selector: &Compiled, labels: Option<&Labels>) -> bool {
    selector.matches_with(|key| labels.and_then(|labels| labels.get(key)).map(String::as_str))
}

/// Compiles and matches at once. A selector that cannot be compiled selects nothing.
pub fn selects(selector: Option<&LabelSelector>, labels: Option<&Labels>) -> bool {
    compile(selector).is_ok_and(|selector| matches(&selector, labels))
}

/// The maximum number of a selector's labels that are indexed.
const MAX_INDEXED_LABELS: usize = 8;
/// Ends the index value of a path that leads on to longer ones.
const BRANCH: char = '*';

/// The labels that a selector requires: `matchLabels`, and `In` expressions with one value.
pub fn required(selector: &LabelSelector) -> impl Iterator<Item = (&str, &str)> {
    let labels = selector.match_labels.iter().flatten().map(|(key, value)| (key.as_str(), value.as_str()));
    let expressions =
        selector.match_expressions.iter().flatten().filter(|expression| expression.operator == "In");
    labels.chain(expressions.filter_map(|expression| match expression.values.as_deref()? {
        [value] => Some((expression.key.as_str(), value.as_str())),
        _ => None,
    }))
}

/// As [`required`], for a compiled selector.
pub fn required_by(selector: &Compiled) -> impl Iterator<Item = (&str, &str)> {
    let keys = selector.requirements().iter().map(Requirement::key);
    keys.filter_map(|key| Some((key, selector.exact(key)?)))
}

fn push_label(path: &mut String, key: &str, value: &str) {
    path.extend(["/", key, "=", value]);
}

/// The index values of a selector that requires these labels within a scope, such as a namespace.
///
/// They form a tree: the selector is at the end of the path of all its labels, and each shorter path is marked as a
/// branch. So a label that all selectors share, or that only one has, makes no lookup slower.
pub fn index_values<'a>(scope: &str, required: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<String> {
    let required: BTreeMap<&str, &str> = required.collect_btree();

    let mut values = Vec::new();
    let mut path = scope.to_owned();
    for (key, value) in required.into_iter().take(MAX_INDEXED_LABELS) {
        values.push(format!("{path}{BRANCH}"));
        push_label(&mut path, key, value);
    }
    values.push(path);
    values
}

/// The [`index_values`] of the selectors that may match these labels. `exists` tells whether the index has
/// a value. The caller still has to match each selector.
pub fn lookup_values(scope: &str, labels: Option<&Labels>, exists: &dyn Fn(&str) -> bool) -> Vec<String> {
    let labels = Vec::from_iter(labels.into_iter().flatten());
    let mut found = Vec::new();
    collect_indexed_paths(&mut scope.to_owned(), &labels, exists, &mut found);
    found
}

/// Collects `path` and its extensions by any of `labels`, following only the branches that the index has.
fn collect_indexed_paths(
    path: &mut String,
    labels: &[(&String, &String)],
    exists: &dyn Fn(&str) -> bool,
    found: &mut Vec<String>,
) {
    if exists(path) {
        found.push(path.clone());
    }
    if labels.is_empty() {
        return;
    }

    let length = path.len();
    path.push(BRANCH);
    if !exists(path) {
        return;
    }

    for (position, (key, value)) in labels.iter().enumerate() {
        path.truncate(length);
        push_label(path, key, value);
        collect_indexed_paths(path, &labels[position + 1..], exists, found);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The selectors that an index returns for the labels, and the number of lookups.
    fn candidates(selectors: &[String], labels: &str) -> (Vec<String>, usize) {
        let mut index: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for text in selectors {
            for value in index_values("n", required_by(&Compiled::parse(text).expect("a selector"))) {
                index.entry(value).or_default().push(text.clone());
            }
        }
        let pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
        let labels: Labels = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let lookups = Cell::new(0);
        let exists = |value: &str| {
            lookups.set(lookups.get() + 1);
            index.contains_key(value)
        };
        let values = lookup_values("n", Some(&labels), &exists);
        (values.iter().flat_map(|value| index[value].clone()).collect(), lookups.get())
    }

    #[test]
    fn every_matching_selector_is_a_candidate() {
        let selectors = ["", "!z", "a in (1,2)", "a=1", "a=1,b=2", "a=1,c=3", "c in (3)", "a=2", "a=1,d=4"];
        let (found, _) = candidates(&selectors.map(str::to_owned), "a=1,b=2,c=3");
        assert_eq!(found, selectors[..7]);
        let long: Vec<_> = (0..20).map(|number| format!("key-{number}=v")).collect();
        assert_eq!(candidates(&[long.join(",")], &long.join(",")).0.len(), 1);
    }

    #[test]
    fn a_lookup_does_not_grow_with_the_selectors() {
        let apps = |count: usize| -> Vec<_> {
            (0..count).map(|number| format!("instance=prod,name=app-{number}")).collect()
        };
        let labels = "instance=prod,name=app-3,pod-template-hash=x";
        assert_eq!(candidates(&apps(5), labels).0, ["instance=prod,name=app-3"]);
        assert_eq!(candidates(&apps(5), labels), candidates(&apps(1000), labels));
    }
}
