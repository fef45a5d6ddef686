//! `flowcontrol.apiserver.k8s.io`: FlowSchemas and PriorityLevelConfigurations. The `flow-control` crate
//! enforces them.

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::resource::{Cell, Resource, Rules};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::at::At;
use crate::check;
use crate::entry::{GroupVersion, column, columns_reading, computed, keep_spec_and_metadata, with_status};
use crate::fill::{Fill, at, fill, object_at};
use crate::print::NONE;

/// The maximum `matchingPrecedence`, which is that of the FlowSchema `catch-all`.
const MAX_PRECEDENCE: i64 = 10_000;
const MAX_QUEUES: i64 = 10_000_000;
/// The hash bits available for shuffle sharding.
const HASH_BITS: f64 = 60.0;
/// An annotation that only upstream's conversion to `v1beta3` may set.
const PRESERVE_ZERO_SHARES: &str = "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares";
const VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.flowcontrol.v1";
    let group_version = GroupVersion { arena, group: "flowcontrol.apiserver.k8s.io", version: "v1", package };
    vec![flow_schema_resource(&group_version), priority_level_resource(&group_version)]
}

fn flow_schema_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        subresources: with_status(),
        has_generation: true,
        columns: columns_reading(
            &["spec.distinguisherMethod", "spec.matchingPrecedence", "status"],
            &[
                column("PriorityLevel", "string", Cell::Path(".spec.priorityLevelConfiguration.name".into())),
                column(
                    "MatchingPrecedence",
                    "string",
                    computed(|schema, _| cell_at(schema, &["spec", "matchingPrecedence"])),
                ),
                column(
                    "DistinguisherMethod",
                    "string",
                    computed(|schema, _| cell_at(schema, &["spec", "distinguisherMethod", "type"])),
                ),
                column("Age", "string", Cell::Age),
                column("MissingPL", "string", computed(|schema, _| dangling_cell(schema))),
            ],
        ),
        rules: Rules {
            default: |schema| {
                if let Some(spec) = object_at(schema, &["spec"]) {
                    fill(spec, &[("matchingPrecedence", Fill::NonZero(1000))]);
                }
            },
            validate: validate_flow_schema,
            validate_status_update: validate_status,
            prepare_status: keep_spec_and_metadata,
            ..Rules::default()
        },
        ..group_version.cluster_kind("FlowSchema", "flowschemas")
    }
}

fn priority_level_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        subresources: with_status(),
        has_generation: true,
        columns: columns_reading(
            &["spec"],
            &[
                column("Type", "string", Cell::Path(".spec.type".into())),
                column("NominalConcurrencyShares", "string", computed(|level, _| shares_cell(level))),
                column("Queues", "string", computed(|level, _| queuing_cell(level, "queues"))),
                column("HandSize", "string", computed(|level, _| queuing_cell(level, "handSize"))),
                column(
                    "QueueLengthLimit",
                    "string",
                    computed(|level, _| queuing_cell(level, "queueLengthLimit")),
                ),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            default: level_defaults,
            validate: validate_priority_level,
            validate_status_update: validate_status,
            prepare_status: keep_spec_and_metadata,
            ..Rules::default()
        },
        ..group_version.cluster_kind("PriorityLevelConfiguration", "prioritylevelconfigurations")
    }
}

fn cell_at(object: &Value, path: &[&str]) -> Value {
    match at(object, path) {
        Some(Value::String(text)) => Value::from(text.as_str()),
        Some(value) => Value::from(value.to_string()),
        None => Value::from(NONE),
    }
}

fn queuing_cell(level: &Value, field: &str) -> Value {
    cell_at(level, &["spec", "limited", "limitResponse", "queuing", field])
}

fn shares_cell(level: &Value) -> Value {
    let part = if level["spec"]["type"] == "Exempt" { "exempt" } else { "limited" };
    cell_at(level, &["spec", part, "nominalConcurrencyShares"])
}

fn dangling_cell(schema: &Value) -> Value {
    let mut conditions = schema["status"]["conditions"].array_or_empty().iter();
    let dangling = conditions.rfind(|condition| condition["type"] == "Dangling");
    Value::from(dangling.and_then(|condition| condition["status"].as_str()).unwrap_or("?"))
}

fn level_defaults(level: &mut Value) {
    let Some(spec) = object_at(level, &["spec"]) else { return };
    if let Some(limited) = spec.get_mut("limited").filter(|limited| limited.is_object()) {
        fill(limited, &[("nominalConcurrencyShares", Fill::Int(30)), ("lendablePercent", Fill::Int(0))]);
        if let Some(queuing) =
            limited["limitResponse"].get_mut("queuing").filter(|queuing| queuing.is_object())
        {
            fill(
                queuing,
                &[
                    ("handSize", Fill::NonZero(8)),
                    ("queues", Fill::NonZero(64)),
                    ("queueLengthLimit", Fill::NonZero(50)),
                ],
            );
        }
    }

    if let Some(exempt) = spec.get_mut("exempt") {
        fill(exempt, &[("nominalConcurrencyShares", Fill::Int(0)), ("lendablePercent", Fill::Int(0))]);
    }
}

/// The specs of the two mandatory FlowSchemas.
fn mandatory_schema(name: &str) -> Option<Value> {
    let group = |name: &str| json!({"kind": "Group", "group": {"name": name}});
    let rules = |subjects: Value| {
        json!([{
            "subjects": subjects,
            "resourceRules": [{
                "verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": true,
            }],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
        }])
    };

    match name {
        "exempt" => Some(json!({
            "priorityLevelConfiguration": {"name": "exempt"}, "matchingPrecedence": 1,
            "rules": rules(json!([group("system:masters")])),
        })),
        "catch-all" => Some(json!({
            "priorityLevelConfiguration": {"name": "catch-all"}, "matchingPrecedence": MAX_PRECEDENCE,
            "distinguisherMethod": {"type": "ByUser"},
            "rules": rules(json!([group("system:unauthenticated"), group("system:authenticated")])),
        })),
        _ => None,
    }
}

/// Follows upstream's `ValidateFlowSchema`.
fn validate_flow_schema(schema: &Value, errors: &mut Errors) {
    let root = At::root(schema);
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let name = metadata.get("name").text();

    let precedence = spec.get("matchingPrecedence");
    match precedence.int().unwrap_or(0) {
        number if number <= 0 => precedence.invalid_as(errors, number, "must be a positive value"),
        number if number > MAX_PRECEDENCE => {
            precedence.invalid(errors, format!("must not be greater than {MAX_PRECEDENCE}"))
        }
        1 if name != "exempt" => {
            precedence.invalid(errors, "only the schema named 'exempt' may have matchingPrecedence 1");
        }
        _ => {}
    }

    let method = spec.get("distinguisherMethod");
    if method.is_set() && !["ByNamespace", "ByUser"].contains(&method.get("type").text()) {
        method.get("type").not_supported_as(errors, method.value().cloned(), &["ByNamespace", "ByUser"]);
    }

    let reference = spec.get("priorityLevelConfiguration");
    let level = reference.get("name");
    if level.is_empty() {
        level.required(errors, "must reference a priority level")
    } else {
        level.all_invalid(errors, names::is_dns1123_subdomain(level.text()))
    }

    for rule in spec.get("rules").items() {
        validate_policy_rule(&rule, errors);
    }
    if mandatory_schema(name).is_some_and(|fixed| !check::equal_ignoring_empty(spec.value(), Some(&fixed))) {
        spec.invalid(errors, format!("spec of '{name}' must equal the fixed value"));
    }
}

fn validate_status(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    let conditions = status.get("conditions");
    check::unique_field(&conditions, "type", errors);
    for condition in conditions.items() {
        condition.get("type").must_be_set(errors);
    }
}

/// Follows upstream's `ValidateFlowSchemaPolicyRulesWithSubjects`.
fn validate_policy_rule(rule: &At, errors: &mut Errors) {
    let subjects = rule.get("subjects");
    if subjects.is_empty() {
        subjects.required(errors, "subjects must contain at least one value");
    }
    for subject in subjects.items() {
        validate_policy_subject(&subject, errors);
    }

    let resources = rule.get("resourceRules");
    let urls = rule.get("nonResourceRules");
    if resources.is_empty() && urls.is_empty() {
        rule.required(errors, "at least one of resourceRules and nonResourceRules has to be non-empty");
    }
    for rule in resources.items() {
        validate_resource_rule(&rule, errors);
    }
    for rule in urls.items() {
        validate_non_resource_rule(&rule, errors);
    }
}

fn validate_non_resource_rule(rule: &At, errors: &mut Errors) {
    validate_verbs(&rule.get("verbs"), errors);
    let urls = rule.get("nonResourceURLs");
    if urls.is_empty() {
        urls.required(errors, "nonResourceURLs must contain at least one value");
    } else if !validate_wildcard(&urls, "non-resource URLs", errors) {
        for url in urls.items() {
            validate_non_resource_url(&url, errors);
        }
    }
}

/// Each subject kind, and the field that only it may set.
const SUBJECTS: [(&str, &str); 3] =
    [("ServiceAccount", "serviceAccount"), ("User", "user"), ("Group", "group")];

fn validate_policy_subject(subject: &At, errors: &mut Errors) {
    let kind = subject.get("kind");
    let Some((_, field)) = SUBJECTS.iter().find(|(known, _)| *known == kind.text()) else {
        return kind.not_supported(errors, &["Group", "ServiceAccount", "User"]);
    };

    let identity = subject.get(field);
    if !identity.is_set() {
        identity.required(errors, &format!("{field} is required when subject kind is '{}'", kind.text()));
    } else if *field == "serviceAccount" {
        let name = identity.get("name");
        let namespace = identity.get("namespace");
        if name.must_be_set(errors) && name.text() != "*" {
            check::name(&name, names::is_dns1123_subdomain, errors);
        }
        if namespace.is_empty() {
            namespace.required(errors, "must specify namespace for service account")
        } else {
            namespace.all_invalid(errors, names::is_dns1123_label(namespace.text()))
        }
    } else {
        identity.get("name").must_be_set(errors);
    }

    for (kind, other) in SUBJECTS.iter().filter(|(_, other)| other != field) {
        if subject.get(other).is_set() {
            let detail = format!("{other} is forbidden when subject kind is not '{kind}'");
            subject.get(other).forbidden(errors, &detail);
        }
    }
}

/// Whether a list has a `*`, which must then be its only item.
fn validate_wildcard(list: &At, what: &str, errors: &mut Errors) -> bool {
    let has_wildcard = list.texts().any(|text| text == "*");
    if has_wildcard && list.len() > 1 {
        list.invalid(errors, format!("if '*' is present, must not specify other {what}"));
    }
    has_wildcard
}

fn validate_verbs(verbs: &At, errors: &mut Errors) {
    if verbs.is_empty() {
        verbs.required(errors, "verbs must contain at least one value");
    } else if !validate_wildcard(verbs, "verbs", errors) && !verbs.texts().all(|verb| VERBS.contains(&verb)) {
        verbs.not_supported_as(errors, verbs.array().to_vec(), VERBS);
    }
}

fn validate_resource_rule(rule: &At, errors: &mut Errors) {
    validate_verbs(&rule.get("verbs"), errors);

    for (field, singular, plural) in
        [("apiGroups", "api group", "api groups"), ("resources", "resource", "resources")]
    {
        let list = rule.get(field);
        if list.is_empty() {
            list.required(errors, &format!("resource rules must supply at least one {singular}"));
        } else {
            validate_wildcard(&list, plural, errors);
        }
    }

    let namespaces = rule.get("namespaces");
    if namespaces.is_empty() {
        if !rule.get("clusterScope").flag() {
            let detail = "resource rules that are not cluster scoped must supply at least one namespace";
            namespaces.required(errors, detail);
        }
    } else if !validate_wildcard(&namespaces, "namespaces", errors) {
        for namespace in namespaces.items() {
            for message in names::is_dns1123_label(namespace.text()) {
                namespace.invalid(
                    errors,
                    format!("each member of this list must be '*' or a DNS-1123 label; {message}"),
                );
            }
        }
    }
}

/// Follows upstream's `ValidateNonResourceURLPath`.
fn validate_non_resource_url(url: &At, errors: &mut Errors) {
    let path = url.text();
    let wildcards = path.matches('*').count();
    let detail = match path {
        "" => "must not be empty",
        "/" => return,
        _ if !path.starts_with('/') => "must start with slash",
        _ if path.contains(' ') => "must not contain white-space",
        _ if path.contains("//") => "must not contain double slash",
        _ if wildcards > 1 || (wildcards == 1 && !path.ends_with("/*")) => {
            "wildcard can only do suffix matching"
        }
        _ => return,
    };
    url.invalid_text(errors, detail);
}

/// Follows upstream's `ValidatePriorityLevelConfiguration`.
fn validate_priority_level(level: &Value, errors: &mut Errors) {
    let root = At::root(level);
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let name = metadata.get("name").text();

    let annotations = metadata.get("annotations");
    if annotations.key(PRESERVE_ZERO_SHARES).is_set() {
        annotations.forbidden(errors, &format!("annotation '{PRESERVE_ZERO_SHARES}' is forbidden"));
    }

    let kind = spec.get("type");
    let limited = spec.get("limited");
    let exempt = spec.get("exempt");
    if (name == "exempt") != (kind.text() == "Exempt") {
        kind.invalid_text(errors, "must be 'Exempt' if and only if `name` is 'exempt'");
    }

    match kind.text() {
        "Exempt" => {
            if limited.is_set() {
                limited.forbidden(errors, "must be nil if the type is not Limited");
            }
            validate_shares(&exempt, errors);
            validate_lendable_percent(&exempt, errors);
        }
        "Limited" => {
            if exempt.is_set() {
                exempt.forbidden(errors, "must be nil if the type is Limited");
            }
            if limited.is_set() {
                validate_limited_level(&limited, errors)
            } else {
                limited.required(errors, "must not be empty when type is Limited")
            }
        }
        _ => kind.not_supported(errors, &["Exempt", "Limited"]),
    }

    validate_mandatory_level(name, &spec, errors);
}

/// Follows upstream's `ValidateIfMandatoryPriorityLevelConfigurationObject`.
fn validate_mandatory_level(name: &str, spec: &At, errors: &mut Errors) {
    if name == "exempt" {
        let mut rest = spec.value().cloned().unwrap_or_default();
        crate::fill::remove(&mut rest, "exempt");
        if rest != json!({"type": "Exempt"}) {
            let detail = "spec of 'exempt' except the 'spec.exempt' field must equal the fixed value";
            spec.invalid(errors, detail);
        }
    } else if name == "catch-all" {
        let fixed = json!({"type": "Limited", "limited": {
            "nominalConcurrencyShares": 5, "lendablePercent": 0, "limitResponse": {"type": "Reject"},
        }});
        if !check::equal_ignoring_empty(spec.value(), Some(&fixed)) {
            spec.invalid(errors, "spec of 'catch-all' must equal the fixed value");
        }
    }
}

fn validate_shares(level: &At, errors: &mut Errors) {
    let shares = level.get("nominalConcurrencyShares");
    if shares.int().is_some_and(|shares| shares < 0) {
        shares.invalid(errors, "must be a non-negative integer");
    }
}

fn validate_lendable_percent(level: &At, errors: &mut Errors) {
    let lendable = level.get("lendablePercent");
    if lendable.int().is_some_and(|percent| !(0..=100).contains(&percent)) {
        lendable.invalid(errors, "must be between 0 and 100, inclusive");
    }
}

fn validate_limited_level(limited: &At, errors: &mut Errors) {
    validate_shares(limited, errors);
    validate_limit_response(&limited.get("limitResponse"), errors);
    validate_lendable_percent(limited, errors);

    let borrowing = limited.get("borrowingLimitPercent");
    if borrowing.int().is_some_and(|percent| percent < 0) {
        borrowing.invalid(errors, "if specified, must be a non-negative integer");
    }
}

fn validate_limit_response(response: &At, errors: &mut Errors) {
    let kind = response.get("type");
    let queuing = response.get("queuing");
    match kind.text() {
        "Reject" if queuing.is_set() => {
            queuing.forbidden(errors, "must be nil if limited.limitResponse.type is not Limited");
        }
        "Reject" => {}
        "Queue" if queuing.is_set() => validate_queues(&queuing, errors),
        "Queue" => queuing.required(errors, "must not be empty if limited.limitResponse.type is Limited"),
        _ => kind.not_supported(errors, &["Queue", "Reject"]),
    }
}

fn validate_queues(queuing: &At, errors: &mut Errors) {
    let length = queuing.get("queueLengthLimit");
    if length.int().unwrap_or(0) <= 0 {
        length.invalid(errors, "must be positive");
    }

    let queues = queuing.get("queues");
    let deck = queues.int().unwrap_or(0);
    if deck <= 0 {
        queues.invalid(errors, "must be positive");
    } else if deck > MAX_QUEUES {
        queues.invalid(errors, format!("must not be greater than {MAX_QUEUES}"));
    }

    let hand = queuing.get("handSize");
    let size = hand.int().unwrap_or(0);
    if size <= 0 {
        hand.invalid(errors, "must be positive");
    } else if size > deck {
        hand.invalid(errors, format!("should not be greater than queues ({deck})"));
    } else if required_entropy_bits(deck, size) > HASH_BITS {
        let detail = format!(
            "required entropy bits of deckSize {deck} and handSize {size} should not be greater than {HASH_BITS}"
        );
        hand.invalid(errors, detail);
    }
}

/// The bits of a hash that choose `hand` of `deck` queues.
fn required_entropy_bits(deck: i64, hand: i64) -> f64 {
    let number = |value| i32::try_from(value).map_or(f64::INFINITY, f64::from);
    number(hand) * number(deck).log2()
}
