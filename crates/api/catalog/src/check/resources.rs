//! Validation of resource lists: names, quantities, and requests against limits.

use api_machinery::field::{ErrorKind, Errors, FieldError, Path};
use api_machinery::names;
use api_machinery::quantity::Quantity;
use serde_json::Value;
use small_code::StableSort;

use crate::at::At;

/// Standard resources that count objects.
const COUNTS: [&str; 9] = [
    "pods",
    "services",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];
const AMOUNTS: [&str; 10] = [
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.storage",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
];
const HUGE_PAGES: &str = "hugepages-";
const NOT_AN_INTEGER: &str = "must be an integer";

pub(crate) fn parse(at: &At) -> Option<Quantity> {
    Quantity::from_json(at.value()?)
}

pub(crate) fn is_zero(at: &At) -> bool {
    parse(at).is_none_or(Quantity::is_zero)
}

pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Extended resources have a domain prefix: `example.com/gpu`.
pub(crate) fn is_extended(name: &str) -> bool {
    let quota = format!("requests.{name}");
    !is_native(name) && !name.starts_with("requests.") && names::is_qualified_name(&quota).is_empty()
}

fn is_integer(name: &str) -> bool {
    COUNTS.contains(&name) || is_extended(name)
}

/// Whether a ResourceQuota may limit this resource without a domain.
pub(crate) fn is_standard_for_quota(name: &str) -> bool {
    let huge_pages = name.strip_prefix("requests.").unwrap_or(name).starts_with(HUGE_PAGES);
    COUNTS.contains(&name) || AMOUNTS.contains(&name) || huge_pages
}

pub(crate) fn validate_name(at: &At, name: &str, errors: &mut Errors) {
    let messages = names::is_qualified_name(name);
    let is_valid = messages.is_empty();
    for message in messages {
        at.invalid_as(errors, name, message);
    }

    let known = name == "storage" || is_standard_for_quota(name);
    if is_valid && !name.contains('/') && !known {
        at.invalid_as(errors, name, "must be a standard resource type or fully qualified");
    }
}

pub(crate) fn validate_container_resource_name(at: &At, name: &str, errors: &mut Errors) {
    self::validate_name(at, name, errors);

    let standard = matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with(HUGE_PAGES);
    if !name.contains('/') && !standard {
        at.invalid_as(errors, name, "must be a standard resource for containers");
    } else if !is_native(name) && !is_extended(name) {
        at.invalid_as(errors, name, "doesn't follow extended resource name standard");
    }
}

pub(crate) fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with(HUGE_PAGES)
}

fn validate_pod_resource_name(at: &At, name: &str, errors: &mut Errors) {
    let error_count = errors.len();
    self::validate_name(at, name, errors);
    if errors.len() == error_count && !is_pod_level(name) {
        at.not_supported_as(errors, name, &["cpu", HUGE_PAGES, "memory"]);
    }
}

/// A non-negative quantity, which must be whole for integer resources.
pub(crate) fn validate_quantity(at: &At, name: &str, errors: &mut Errors) {
    let Some(amount) = parse(at) else {
        return at.invalid(
            errors,
            "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'",
        );
    };

    if amount.is_negative() {
        at.invalid_text_or_value(errors, crate::check::NEGATIVE);
    }
    if is_integer(name) && amount.nanos() % 1_000_000_000 != 0 {
        at.invalid_text_or_value(errors, NOT_AN_INTEGER);
    }
}

/// An amount of huge pages is a multiple of their size.
fn validate_huge_page_multiple(at: &At, name: &str, errors: &mut Errors) {
    let (Some(size), Some(amount)) = (name.strip_prefix(HUGE_PAGES), parse(at)) else { return };
    let size = Quantity::parse(size).ok().filter(|size| size.nanos() > 0 && size.millis() % 1000 == 0);
    if size.is_none_or(|size| amount.units() % size.units() != 0) {
        at.invalid_as(
            errors,
            amount.to_string(),
            format!("{amount} is not positive integer multiple of {name}"),
        );
    }
}

/// Follows upstream's `validateResourceRequirements`.
pub(crate) fn validate_requirements(at: &At, pod_level: bool, errors: &mut Errors) {
    let requests = at.get("requests");
    let limits = at.get("limits");
    let mut has_cpu_or_memory = false;
    let check_name = if pod_level { validate_pod_resource_name } else { validate_container_resource_name };

    for (name, limit) in limits.entries() {
        check_name(&limit, name, errors);
        validate_quantity(&limit, name, errors);
        validate_huge_page_multiple(&limit, name, errors);
        has_cpu_or_memory |= matches!(name, "cpu" | "memory");
    }

    for (name, request) in requests.entries() {
        check_name(&request, name, errors);
        validate_quantity(&request, name, errors);
        has_cpu_or_memory |= matches!(name, "cpu" | "memory");
        validate_request_against_limit(&requests, &request, name, &limits, errors);
        validate_huge_page_multiple(&request, name, errors);
    }

    let has_huge_pages = |list: &At| list.entries().any(|(name, _)| name.starts_with(HUGE_PAGES));
    if !has_cpu_or_memory && (has_huge_pages(&limits) || has_huge_pages(&requests)) {
        at.forbidden(errors, "HugePages require cpu or memory");
    }
}

/// As upstream does, reports errors at `requests` or `limits` rather than at their entries.
fn validate_request_against_limit(requests: &At, request: &At, name: &str, limits: &At, errors: &mut Errors) {
    let limit = limits.key(name);
    let overcommit_ok = is_native(name) && !name.starts_with(HUGE_PAGES);
    match (parse(request), parse(&limit)) {
        (Some(requested), Some(max)) if !overcommit_ok && requested != max => {
            let detail = format!("must be equal to {name} limit of {}", canonical_text(&limit));
            requests.invalid_as(errors, canonical_text(request), detail);
        }
        (Some(requested), Some(max)) if requested > max => {
            let detail = format!("must be less than or equal to {name} limit of {}", canonical_text(&limit));
            requests.invalid_as(errors, canonical_text(request), detail);
        }
        (Some(_), None) if !overcommit_ok => {
            limits.required(errors, "Limit must be set for non overcommitable resources")
        }
        _ => {}
    }
}

/// The resource claims that a container names must be among the pod's `declared` ones.
/// Follows upstream's `validateResourceClaimNames`.
pub(crate) fn validate_claim_references(at: &At, declared: &At, errors: &mut Errors) {
    if at.get("claims").is_empty() {
        return;
    }

    let mut declared: Vec<&str> = declared.array().iter().filter_map(|c| c["name"].as_str()).collect();
    declared.retain(|name| !name.is_empty());
    declared.stable_sort();
    declared.dedup();

    let mut seen = std::collections::BTreeSet::<String>::new();
    for claim in at.get("claims").items() {
        let name = claim.get("name").text();
        let request = claim.get("request").text();
        if name.is_empty() {
            claim.required(errors, "");
            continue;
        }

        let claim_key = if request.is_empty() { name.to_owned() } else { format!("{name}/{request}") };
        if seen.contains(name) {
            claim.duplicate_as(errors, name);
        } else {
            super::name(&claim.get("request"), names::is_dns1123_label, errors);
            let prefix = format!("{name}/");
            // The first slash ends the name of an entry.
            let has_seen_request = !name.contains('/')
                && seen.range(prefix.clone()..).next().is_some_and(|key| key.starts_with(&prefix));
            if !seen.insert(claim_key.clone()) || request.is_empty() && has_seen_request {
                claim.duplicate_as(errors, claim_key);
            }
        }

        if declared.binary_search(&name).is_err() {
            let detail = match declared.as_slice() {
                [] => "must be one of the names in pod.spec.resourceClaims which is empty".to_owned(),
                names => format!("must be one of the names in pod.spec.resourceClaims: {}", names.join(", ")),
            };
            errors.push(FieldError::new(
                ErrorKind::NotFound,
                &Path::new(&claim.path()),
                Some(&name.into()),
                detail,
            ));
        }
    }
}

/// The canonical form of a quantity, which upstream's errors show.
pub(crate) fn canonical_text(at: &At) -> String {
    parse(at).map(|quantity| quantity.to_string()).unwrap_or_default()
}

/// Replaces each quantity in `new`, the value of `field`, with the one in `old` if both are the same amount.
pub(super) fn keep_notation(new: &mut Value, old: &Value, field: &str) {
    match new {
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                keep_notation(item, &old[index], field);
            }
        }
        Value::Object(fields) => {
            for (name, value) in fields.iter_mut() {
                let old_value = &old[name.as_str()];
                let is_quantity = matches!(
                    (field, name.as_str()),
                    ("limits" | "requests" | "overhead" | "capacity", _)
                        | ("emptyDir", "sizeLimit")
                        | ("resourceFieldRef", "divisor")
                );
                if !is_quantity {
                    keep_notation(value, old_value, name);
                } else if let Some(amount) = Quantity::from_json(value)
                    && Quantity::from_json(old_value) == Some(amount)
                {
                    value.clone_from(old_value);
                }
            }
        }
        _ => {}
    }
}
