//! ResourceQuotas and LimitRanges.

use std::collections::BTreeSet;

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::quantity::Quantity;
use api_machinery::resource::{Cell, Column, DerivedFields};
use serde_json::Value;
use small_code::CollectBTree;

use crate::at::At;
use crate::check::{self, resources};
use crate::entry::{column, columns_reading, computed};
use crate::fill::{each_mut, get, object_at, set_if_absent, text};

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &["status"],
        &[
            column("Request", "string", computed(|quota, _| usage_cell(quota, false))),
            column("Limit", "string", computed(|quota, _| usage_cell(quota, true))),
            column("Age", "string", Cell::Age),
        ],
    )
}

fn usage_cell(quota: &Value, limits: bool) -> Value {
    let mut pieces = Vec::new();
    for (name, hard) in quota["status"]["hard"].as_object().into_iter().flatten() {
        if name.starts_with("limits.") != limits {
            continue;
        }

        let used = match text(&quota["status"]["used"], name) {
            "" => "0",
            used => used,
        };
        pieces.push(format!("{name}: {used}/{}", hard.as_str().unwrap_or("0")));
    }
    Value::from(pieces.join(", "))
}

pub(crate) fn validate_quota(quota: &Value, errors: &mut Errors) {
    let root = At::root(quota);
    let spec = root.get("spec");
    for (name, quantity) in spec.get("hard").entries() {
        validate_quota_name(&quantity, name, errors);
        resources::validate_quantity(&quantity, name, errors);
    }
    validate_scopes(&spec, errors);
    validate_scope_selector(&spec, errors);
}

const SCOPES: [&str; 7] = [
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
const CONFLICTING_SCOPES: [[&str; 2]; 2] =
    [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
const MUST_BE_EXISTS: &str = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";

/// Follows upstream's `validateResourceQuotaScopes`.
fn validate_scopes(spec: &At, errors: &mut Errors) {
    let scopes = spec.get("scopes");
    let scope_names: Vec<&str> = scopes.items().map(|scope| scope.text()).collect();
    for scope in &scope_names {
        if !SCOPES.contains(scope) {
            scopes.invalid(errors, "unsupported scope");
        }
        validate_scope_resources(spec, scope, &scopes, &scopes, errors);
    }
    forbid_conflicting_scopes(&scope_names, &scopes, &scopes, errors);
}

/// Follows upstream's `validateScopedResourceSelectorRequirement`, whose paths have no index.
fn validate_scope_selector(spec: &At, errors: &mut Errors) {
    let selector = spec.get("scopeSelector");
    let expressions = selector.get("matchExpressions");
    let mut selected = Vec::new();
    for requirement in expressions.items() {
        let scope = requirement.get("scopeName");
        let operator = requirement.get("operator");
        if !SCOPES.contains(&scope.text()) {
            expressions.get("scopeName").invalid_as(errors, scope.text(), "unsupported scope");
        }
        validate_scope_resources(spec, scope.text(), &expressions, &selector, errors);

        let takes_no_values = !matches!(scope.text(), "PriorityClass" | "VolumeAttributesClass");
        if takes_no_values && SCOPES.contains(&scope.text()) && operator.text() != "Exists" {
            expressions.get("operator").invalid_as(errors, operator.text(), MUST_BE_EXISTS);
        }

        let values = requirement.get("values");
        match operator.text() {
            "In" | "NotIn" if values.is_empty() => expressions.get("values").required(
                errors,
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
            ),
            "In" | "NotIn" => {}
            "Exists" | "DoesNotExist" if !values.is_empty() => expressions.get("values").invalid_as(
                errors,
                values.value().cloned(),
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
            ),
            "Exists" | "DoesNotExist" => {}
            other => expressions.get("operator").invalid_as(errors, other, "not a valid selector operator"),
        }
        selected.push(scope.text());
    }

    forbid_conflicting_scopes(&selected, &expressions, &spec.get("scopes"), errors);
}

/// The resources that a quota with this scope may limit.
fn validate_scope_resources(spec: &At, scope: &str, at: &At, shown: &At, errors: &mut Errors) {
    let compute = ["pods", "cpu", "memory", "limits.cpu", "limits.memory", "requests.cpu", "requests.memory"];
    let is_allowed = |name: &str| match scope {
        "BestEffort" => name == "pods",
        "VolumeAttributesClass" => matches!(name, "persistentvolumeclaims" | "requests.storage"),
        known if SCOPES.contains(&known) => compute.contains(&name),
        _ => true,
    };

    for (name, _) in spec.get("hard").entries() {
        if resources::is_standard_for_quota(name) && !is_allowed(name) {
            at.invalid_as(errors, shown.value().cloned(), "unsupported scope applied to resource");
        }
    }
}

fn forbid_conflicting_scopes(scope_names: &[&str], at: &At, shown: &At, errors: &mut Errors) {
    for pair in CONFLICTING_SCOPES {
        if pair.iter().all(|scope| scope_names.contains(scope)) {
            at.invalid_as(errors, shown.value().cloned(), "conflicting scopes");
        }
    }
}

/// Quota resource names: compute resources, their `requests.` and `limits.` forms, and object counts.
fn validate_quota_name(at: &At, name: &str, errors: &mut Errors) {
    resources::validate_name(at, name, errors);
    if !name.contains('/') && !resources::is_standard_for_quota(name) {
        at.invalid_as(errors, name, "must be a standard resource for quota");
    }
}

pub(crate) fn validate_quota_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    let scopes = spec.get("scopes");
    let old_scopes = old_spec.get("scopes");
    if scopes.texts().collect_btree::<BTreeSet<_>>() != old_scopes.texts().collect_btree::<BTreeSet<_>>() {
        scopes.invalid(errors, check::IMMUTABLE);
    }
}

pub(crate) fn validate_quota_status(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    for list in ["hard", "used"] {
        for (name, quantity) in status.get(list).entries() {
            validate_quota_name(&quantity, name, errors);
            resources::validate_quantity(&quantity, name, errors);
        }
    }
}

pub(crate) fn quota_defaults(quota: &mut Value) {
    for part in ["spec", "status"] {
        if let Some(part) = quota.get_mut(part) {
            crate::fill::round_resources(part, &["hard", "used"]);
        }
    }
}

/// As in upstream's `SetDefaults_LimitRangeItem`, a container's `default` falls back to `max`, and its `defaultRequest` to
/// `default` and then `min`.
pub(crate) fn limit_range_defaults(range: &mut Value) {
    let Some(spec) = range.get_mut("spec") else { return };
    for limit in each_mut(spec, "limits") {
        crate::fill::round_resources(
            limit,
            &["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"],
        );
    }

    for limit in each_mut(spec, "limits").filter(|l| text(l, "type") == "Container") {
        for (from, to) in [("max", "default"), ("default", "defaultRequest"), ("min", "defaultRequest")] {
            let Some(amounts) = get(limit, from).and_then(Value::as_object).cloned() else { continue };
            if let Some(target) = object_at(limit, &[to]) {
                for (name, amount) in amounts {
                    set_if_absent(target, &name, amount);
                }
            }
        }
    }
}

/// A LimitRange without a name gets a UUID as its name.
pub(crate) const LIMIT_RANGE_NAME: DerivedFields = DerivedFields {
    on_create: |range| {
        if meta::name(range).is_empty() {
            let uid = meta::uid(range).to_owned();
            meta::set_name(range, &uid);
        }
        Vec::new()
    },
    ..DerivedFields::NONE
};

/// Follows upstream's `ValidateLimitRange`.
pub(crate) fn validate_limit_range(range: &Value, errors: &mut Errors) {
    let root = At::root(range);
    let spec = root.get("spec");
    let limits = spec.get("limits");
    for limit in limits.items() {
        validate_limit_type(&limit.get("type"), errors);

        let mut names = BTreeSet::new();
        for list in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
            let amounts = limit.get(list);
            if limit.get("type").text() == "Pod" && list.starts_with("default") && !amounts.is_empty() {
                amounts.forbidden(errors, "may not be specified when `type` is 'Pod'");
                continue;
            }
            for (name, quantity) in amounts.entries() {
                match limit.get("type").text() {
                    "Pod" | "Container" => {
                        resources::validate_container_resource_name(&quantity, name, errors)
                    }
                    _ => resources::validate_name(&quantity, name, errors),
                }
                names.insert(name);
            }
        }

        let bounds_storage = ["min", "max"].iter().any(|list| limit.get(list).key("storage").is_set());
        if limit.get("type").text() == "PersistentVolumeClaim" && !bounds_storage {
            limit.get("limits").required(
                errors,
                "either minimum or maximum storage value is required, but neither was provided",
            );
        }

        for name in names {
            validate_order(&limit, name, errors);
            validate_ratio(&limit, name, errors);
        }
    }
    check::unique_field(&limits, "type", errors);
}

fn validate_limit_type(at: &At, errors: &mut Errors) {
    let name = at.text();
    let messages = api_machinery::names::is_qualified_name(name);
    let is_valid = messages.is_empty();
    for message in messages {
        at.invalid_text(errors, message);
    }

    if is_valid && !name.contains('/') && !["Container", "PersistentVolumeClaim", "Pod"].contains(&name) {
        at.invalid(errors, "must be a standard limit type or fully qualified");
    }
}

/// Two lists of a LimitRange item, of which `low` may not exceed `high`.
struct OrderRule {
    low: &'static str,
    high: &'static str,
    /// The list in the error's path.
    reported_at: &'static str,
    /// The list whose value the error shows.
    shown: &'static str,
    /// The error detail, with a `{}` for each of the two values.
    detail: &'static str,
}

const ORDER_RULES: [OrderRule; 6] = [
    OrderRule {
        low: "min",
        high: "max",
        reported_at: "min",
        shown: "min",
        detail: "min value {} is greater than max value {}",
    },
    OrderRule {
        low: "min",
        high: "defaultRequest",
        reported_at: "defaultRequest",
        shown: "defaultRequest",
        detail: "min value {} is greater than default request value {}",
    },
    OrderRule {
        low: "defaultRequest",
        high: "max",
        reported_at: "defaultRequest",
        shown: "defaultRequest",
        detail: "default request value {} is greater than max value {}",
    },
    OrderRule {
        low: "defaultRequest",
        high: "default",
        reported_at: "defaultRequest",
        shown: "defaultRequest",
        detail: "default request value {} is greater than default limit value {}",
    },
    OrderRule {
        low: "min",
        high: "default",
        reported_at: "default",
        shown: "min",
        detail: "min value {} is greater than default value {}",
    },
    OrderRule {
        low: "default",
        high: "max",
        reported_at: "default",
        shown: "max",
        detail: "default value {} is greater than max value {}",
    },
];

/// Checks that min, default request, default and max are in ascending order.
fn validate_order(limit: &At, name: &str, errors: &mut Errors) {
    let amount = |list: &str| {
        // Defaults for pods have already been rejected as a whole.
        if limit.get("type").text() == "Pod" && list.starts_with("default") {
            return None;
        }
        resources::parse(&limit.get(list).key(name))
    };

    for OrderRule { low, high, reported_at, shown, detail } in ORDER_RULES {
        let (Some(low), Some(high)) = (amount(low), amount(high)) else { continue };
        if low > high {
            let detail = detail.replacen("{}", &low.to_string(), 1).replacen("{}", &high.to_string(), 1);
            let shown = amount(shown).map(|amount| amount.to_string());
            limit.get(reported_at).key(name).invalid_as(errors, shown, detail);
        }
    }

    let overcommits = resources::is_native(name) && !name.starts_with("hugepages-");
    if let (Some(default_limit), Some(requested)) = (amount("default"), amount("defaultRequest"))
        && !overcommits
        && default_limit != requested
    {
        let detail =
            format!("default value {default_limit} must equal to defaultRequest value {requested} in {name}");
        limit.get("defaultRequest").key(name).invalid_as(errors, requested.to_string(), detail);
    }
}

fn validate_ratio(limit: &At, name: &str, errors: &mut Errors) {
    let amount = |list: &str| limit.get(list).value().and_then(|list| Quantity::from_json(list.get(name)?));
    let Some(ratio) = amount("maxLimitRequestRatio") else { return };
    let ratios = limit.get("maxLimitRequestRatio");
    let at = ratios.key(name);

    if ratio.millis() < 1000 {
        at.invalid_as(errors, ratio.to_string(), format!("ratio {ratio} is less than 1"));
    }

    if let (Some(min), Some(max)) = (amount("min"), amount("max")) {
        // In nanos, an amount of bytes has more digits than a float holds.
        let millis = |amount: Quantity| (amount.nanos() / 1_000_000) as f64;
        let max_ratio = millis(max) / millis(min);
        if millis(ratio) / 1000.0 > max_ratio {
            let max_ratio = format!("{max_ratio:.6}").replace("inf", "Inf");
            at.invalid_as(
                errors,
                ratio.to_string(),
                format!("ratio {ratio} is greater than max/min = {max_ratio}"),
            );
        }
    }
}
