//! Tells a Service's mistyped selector from one that selects another variant of an application, such as an idle canary.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use pod_rules::status;
use serde_json::{Map, Value, json};

use crate::explanation::similar;
use crate::general::subject::PodSubject;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};

/// The last parts of the label keys that say which application a pod is, and not which of its variants.
const IDENTITY_KEYS: [&str; 6] = ["app", "component", "instance", "k8s-app", "name", "run"];

/// The selector that was meant, if the Service is evidently for this pod. No label is ever dropped, since the selector
/// would then match pods that it was written to exclude.
pub fn corrected(service: &Value, pod: &PodSubject<'_>) -> Option<Value> {
    let selector = service["spec"]["selector"].as_object()?;
    let labels = pod.labels().as_object()?;
    // With a single label there is no variant to tell apart, and the names show the intent.
    let is_namesake = selector.len() == 1
        && pod.workload().is_some_and(|workload| meta::name(workload) == meta::name(service))
        && other_services(pod.snapshot, service, pod.labels()).is_empty();

    let mut corrected = Map::new();
    for (key, wanted) in selector {
        let (key, value) = match labels.get_key_value(key) {
            Some(label @ (_, own)) if own == wanted || is_typo(own, wanted) => label,
            Some(label) if is_namesake && is_identity(key) => label,
            Some(_) => return None,
            None => labels.iter().find(|(other, own)| *own == wanted && is_other_spelling(other, key))?,
        };
        corrected.insert(key.clone(), value.clone());
    }
    (corrected.len() == selector.len()).then(|| corrected.into())
}

/// Whether the Service is for a variant of a running application, and that variant does not run at the moment.
pub fn is_for_idle_variant(snapshot: &ClusterSnapshot, service: &Value) -> bool {
    let pods = snapshot.pods.iter().filter(|pod| status::is_active(*pod)).take_while(|_| snapshot.has_time());
    pods.map(|pod| json!(pod.metadata.labels)).any(|labels| selects_variant_of(snapshot, service, &labels))
}

fn selects_variant_of(snapshot: &ClusterSnapshot, service: &Value, labels: &Value) -> bool {
    let name = meta::name(service);
    let selector = service["spec"]["selector"].as_object().into_iter().flatten().take(MAX_PARTS);
    let (matched, unmatched): (Vec<_>, Vec<_>) = selector.partition(|(key, value)| labels[*key] == **value);

    let is_variant = unmatched.iter().all(|(key, wanted)| {
        let own = labels.str_field(key);
        // As `web-green` is of `web` or `web-blue`.
        let stem = wanted.str_or_empty().rsplit_once('-').map(|(stem, _)| stem);
        let has_same_stem = stem.is_some_and(|stem| own == stem || own.starts_with(&format!("{stem}-")));
        has_same_stem || (!matched.is_empty() && !is_identity(key))
    });

    if !is_variant {
        return false;
    }

    // `web` is the Service in use, beside `web-blue` or `web-preview`.
    let is_spare = other_services(snapshot, service, labels).iter().any(|other| !other.starts_with(name));
    let is_named_after_variant = !matched.is_empty()
        && unmatched.iter().any(|(key, value)| name.split('-').any(|part| part == *key || **value == part));
    is_spare || is_named_after_variant
}

/// The names of the other Services that select pods with these labels.
fn other_services<'a>(snapshot: &'a ClusterSnapshot, service: &Value, labels: &Value) -> Vec<&'a str> {
    let mut names = Vec::new();
    for other in &snapshot.services {
        if let Some(name) = other.metadata.name.as_deref().filter(|name| *name != meta::name(service))
            && let Some(selector) = other.spec.as_ref().and_then(|spec| spec.selector.as_ref())
            && !selector.is_empty()
            && similar::has_labels(labels, &json!(selector))
        {
            names.push(name);
        }
    }
    names
}

fn is_identity(key: &str) -> bool {
    key.rsplit('/').next().is_some_and(|name| IDENTITY_KEYS.contains(&name))
}

fn is_other_spelling(key: &str, other: &str) -> bool {
    similar::is_similar(key, other) || (is_identity(key) && is_identity(other))
}

/// Stricter than [`similar::is_similar`]: another number, suffix or last letter makes a variant, as in `web-2` or `web-b`.
fn is_typo(one: &Value, other: &Value) -> bool {
    let [one, other] = [one, other].map(|value| value.str_or_empty().to_lowercase());
    let digits = |value: &str| value.replace(|letter: char| !letter.is_ascii_digit(), "");
    let joined = |value: &str| value.replace(['-', '_', '.'], "");
    let [stem, other_stem] = [&one, &other].map(|value| value.get(..value.len().saturating_sub(1)));
    if digits(&one) != digits(&other) || (one != other && stem == other_stem) {
        return false;
    }
    if joined(&one) == joined(&other) {
        return true;
    }

    let is_slip = |(one, other): (&str, &str)| {
        one == other || (one.len().abs_diff(other.len()) <= 1 && similar::is_similar(one, other))
    };
    one.split('-').count() == other.split('-').count() && one.split('-').zip(other.split('-')).all(is_slip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variant_is_no_typo() {
        for (one, other) in
            [("web", "wbe"), ("frontend", "front-end"), ("shop-api", "shop-apii"), ("web", "Web")]
        {
            assert!(is_typo(&one.into(), &other.into()), "{one} {other}");
        }
        for (one, other) in [
            ("web", "web-canary"),
            ("web-a", "web-b"),
            ("slota", "slotb"),
            ("web1", "web2"),
            ("v1.10", "v1.11"),
        ] {
            assert!(!is_typo(&one.into(), &other.into()), "{one} {other}");
        }
    }
}
