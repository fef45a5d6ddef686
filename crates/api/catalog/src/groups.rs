//! API groups with only a few kinds: events, authentication, authorization, policy, scheduling, coordination, node,
//! discovery.

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::resource::{Cell, Resource, Rules, Scope};
use api_machinery::schema::Arena;
use api_machinery::{meta, names};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::at::At;
use crate::check;
use crate::core::{endpoint_ip, event};
use crate::entry::{GroupVersion, columns, computed, selectable, texts, with_status};
use crate::fill::{Fill, each_mut, fill, get, object_at, set, set_if_absent, text};
use crate::print::number;

pub(crate) fn events(arena: &Arc<Arena>) -> Vec<Resource> {
    let events =
        GroupVersion { arena, group: "events.k8s.io", version: "v1", package: "io.k8s.api.events.v1" };
    vec![Resource {
        short_names: texts(&["ev"]),
        columns: event::table(),
        selectable: event::view_selectable(),
        view_of: Some(event::VIEW),
        rules: Rules {
            validate_create: event::validate_view_create,
            validate_update: event::validate_view_update,
            allow_create_on_update: true,
            ..Rules::default()
        },
        ..events.kind("Event", "events")
    }]
}

pub(crate) fn authentication(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.authentication.v1";
    let family = GroupVersion { arena, group: "authentication.k8s.io", version: "v1", package };
    vec![
        family.review("SelfSubjectReview", "selfsubjectreviews"),
        family.review("TokenReview", "tokenreviews"),
    ]
}

pub(crate) fn authorization(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.authorization.v1";
    let family = GroupVersion { arena, group: "authorization.k8s.io", version: "v1", package };
    let review = |kind, plural, validate: fn(&Value, &mut Errors)| {
        let review = family.review(kind, plural);
        Resource { rules: Rules { validate, ..review.rules }, ..review }
    };
    vec![
        Resource {
            scope: Scope::Namespaced,
            ..review("LocalSubjectAccessReview", "localsubjectaccessreviews", validate_local_review)
        },
        review("SelfSubjectAccessReview", "selfsubjectaccessreviews", validate_attributes),
        family.review("SelfSubjectRulesReview", "selfsubjectrulesreviews"),
        review("SubjectAccessReview", "subjectaccessreviews", |review, e| {
            validate_attributes(review, e);
            validate_subject(review, e);
        }),
    ]
}

fn validate_attributes(review: &Value, e: &mut Errors) {
    let root = At::root(review);
    let spec = root.get("spec");
    let metadata = root.get("metadata");
    // The request path sets the namespace of a local review. No other metadata is allowed.
    if metadata.entries().any(|(field, at)| !matches!(field, "namespace" | "managedFields") && !at.is_empty())
    {
        let local = !metadata.get("namespace").is_empty();
        metadata.invalid(e, if local { "must be empty except for namespace" } else { "must be empty" });
    }
    let resource = spec.get("resourceAttributes");
    let other = spec.get("nonResourceAttributes");
    match (resource.is_set(), other.is_set()) {
        (true, true) => other.invalid(e, "cannot be specified in combination with resourceAttributes"),
        (false, false) => resource.invalid_as(
            e,
            Value::Null,
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        ),
        _ => {}
    }
    for selector in ["fieldSelector", "labelSelector"] {
        selector_attributes(&resource.get(selector), selector == "labelSelector", e);
    }
}

/// A field or label selector of a review: either raw or as requirements.
fn selector_attributes(selector: &At, of_labels: bool, e: &mut Errors) {
    if !selector.is_set() {
        return;
    }
    let raw = selector.get("rawSelector");
    let parts = selector.get("requirements");
    match (raw.is_empty(), parts.is_empty()) {
        (false, false) => raw.invalid(e, "may not specified at the same time as requirements"),
        (true, true) => {
            let path = selector.path();
            parts.required(e, &format!("when {path} is specified, requirements or rawSelector is required"));
        }
        _ => {}
    }
    for part in parts.items() {
        let key = part.get("key");
        let operator = part.get("operator");
        let values = part.get("values");
        match operator.text() {
            "In" | "NotIn" if values.is_empty() => {
                values.required(e, "must be specified when `operator` is 'In' or 'NotIn'");
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                values.forbidden(e, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
            }
            _ => {}
        }
        if of_labels {
            key.all_invalid(e, names::is_qualified_name(key.text()));
            values.items().for_each(|value| check::name(&value, names::is_valid_label_value, e));
        } else if key.is_empty() {
            key.required(e, "must be specified");
        }
    }
}

fn validate_subject(review: &Value, e: &mut Errors) {
    let root = At::root(review);
    let spec = root.get("spec");
    if spec.get("user").is_empty() && spec.get("groups").is_empty() {
        spec.get("user").invalid_text(e, "at least one of user or group must be specified");
    }
}

fn validate_local_review(review: &Value, e: &mut Errors) {
    validate_attributes(review, e);
    validate_subject(review, e);
    let root = At::root(review);
    let spec = root.get("spec");
    let metadata = root.get("metadata");
    let other = spec.get("nonResourceAttributes");
    if other.is_set() {
        other.invalid(e, "disallowed on this kind of request");
    }
    let resource = spec.get("resourceAttributes");
    let namespace = resource.get("namespace");
    if resource.is_set() && namespace.text() != metadata.get("namespace").text() {
        namespace.invalid_text(e, "must match metadata.namespace");
    }
}

pub(crate) fn policy(arena: &Arc<Arena>) -> Vec<Resource> {
    let policy = GroupVersion { arena, group: "policy", version: "v1", package: "io.k8s.api.policy.v1" };
    vec![Resource {
        short_names: texts(&["pdb"]),
        subresources: with_status(),
        has_generation: true,
        columns: columns(&[
            ("Min Available", "string", 0, computed(|b, _| or_not_set(&b["spec"]["minAvailable"]))),
            ("Max Unavailable", "string", 0, computed(|b, _| or_not_set(&b["spec"]["maxUnavailable"]))),
            (
                "Allowed Disruptions",
                "integer",
                0,
                computed(|b, _| Value::from(number(&b["status"]["disruptionsAllowed"]))),
            ),
            ("Age", "string", 0, Cell::Age),
        ]),
        rules: Rules {
            // Clients require these fields.
            prepare_create: |budget| {
                let nothing = json!({
                    "currentHealthy": 0, "desiredHealthy": 0, "disruptionsAllowed": 0, "expectedPods": 0,
                });
                set(budget, "status", nothing);
            },
            validate: validate_budget,
            validate_status_update: validate_budget_status,
            allow_unconditional_update: false,
            name: names::path_segment_name,
            ..Rules::default()
        },
        ..policy.kind("PodDisruptionBudget", "poddisruptionbudgets")
    }]
}

fn or_not_set(value: &Value) -> Value {
    match value {
        Value::String(text) => Value::from(text.as_str()),
        Value::Number(number) => Value::from(number.to_string()),
        _ => Value::from("N/A"),
    }
}

fn validate_budget(budget: &Value, e: &mut Errors) {
    let root = At::root(budget);
    let spec = root.get("spec");
    let least = spec.get("minAvailable");
    let most = spec.get("maxUnavailable");
    if least.is_set() && most.is_set() {
        spec.invalid(e, "minAvailable and maxUnavailable cannot be both set");
    }
    for at in [&least, &most] {
        check::int_or_percent(at, e);
        check::at_most_all(at, e);
    }
    check::label_selector(&spec.get("selector"), e);
    check::one_of(&spec.get("unhealthyPodEvictionPolicy"), &["AlwaysAllow", "IfHealthyBudget"], e);
}

fn validate_budget_status(new: &Value, _: &Value, e: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    check::conditions(&status.get("conditions"), usize::MAX, e);
    for field in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
        check::not_negative(&status.get(field), e);
    }
}

pub(crate) fn scheduling(arena: &Arc<Arena>) -> Vec<Resource> {
    let family = GroupVersion {
        arena,
        group: "scheduling.k8s.io",
        version: "v1",
        package: "io.k8s.api.scheduling.v1",
    };
    vec![Resource {
        short_names: texts(&["pc"]),
        columns: columns(&[
            ("Value", "integer", 0, Cell::Path(".value".into())),
            ("Global-Default", "boolean", 0, computed(|c, _| Value::from(c["globalDefault"] == true))),
            ("Age", "string", 0, Cell::Age),
            ("PreemptionPolicy", "string", 0, Cell::Path(".preemptionPolicy".into())),
        ]),
        rules: Rules {
            default: |class| fill(class, &[("preemptionPolicy", Fill::TextIfAbsent("PreemptLowerPriority"))]),
            // The generation never advances.
            prepare_create: |class| meta::set_generation(class, 1),
            validate_create: validate_priority_class,
            validate_update: |new, old, e| {
                let (new, old) = (At::root(new), At::root(old));
                if new.get("value").int().unwrap_or(0) != old.get("value").int().unwrap_or(0) {
                    new.get("value").forbidden(e, "may not be changed in an update.");
                }
                check::immutable(&new.get("preemptionPolicy"), &old.get("preemptionPolicy"), e);
            },
            ..Rules::default()
        },
        ..family.cluster_kind("PriorityClass", "priorityclasses")
    }]
}

/// The maximum value of a user-defined PriorityClass.
const MAX_USER_PRIORITY: i64 = 1_000_000_000;

fn validate_priority_class(class: &Value, e: &mut Errors) {
    let root = At::root(class);
    let metadata = root.get("metadata");
    let name = metadata.get("name");
    let value = root.get("value");
    let system = [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];
    let known = system.iter().find(|(known, _)| *known == name.text());
    if name.text().starts_with("system-") {
        let why = match known {
            None => format!("{} is not a known system priority class", name.text()),
            Some((_, number)) if value.int() != Some(*number) => {
                format!("value of {} PriorityClass must be {number}", name.text())
            }
            Some(_) if root.get("globalDefault").flag() => {
                format!("globalDefault of {} PriorityClass must be false", name.text())
            }
            Some(_) => return preemption_policy(&root, e),
        };
        let detail = "priority class names with 'system-' prefix are reserved for system use only. error: ";
        name.forbidden(e, &format!("{detail}{why}"));
    } else if value.int().unwrap_or(0) > MAX_USER_PRIORITY {
        let detail = format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}");
        value.forbidden(e, &detail);
    }
    preemption_policy(&root, e);
}

fn preemption_policy(class: &At, e: &mut Errors) {
    check::required_one_of(&class.get("preemptionPolicy"), &["PreemptLowerPriority", "Never"], e);
}

pub(crate) fn coordination(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.coordination.v1";
    let family = GroupVersion { arena, group: "coordination.k8s.io", version: "v1", package };
    vec![Resource {
        columns: columns(&[
            ("Holder", "string", 0, computed(|lease, _| Value::from(text(&lease["spec"], "holderIdentity")))),
            ("Age", "string", 0, Cell::Age),
        ]),
        rules: Rules {
            validate: validate_lease,
            allow_create_on_update: true,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..family.kind("Lease", "leases")
    }]
}

fn validate_lease(lease: &Value, e: &mut Errors) {
    let root = At::root(lease);
    let spec = root.get("spec");
    if spec.get("leaseDurationSeconds").int().is_some_and(|s| s <= 0) {
        spec.get("leaseDurationSeconds").invalid(e, "must be greater than 0");
    }
    if spec.get("leaseTransitions").int().is_some_and(|n| n < 0) {
        spec.get("leaseTransitions").invalid(e, "must be greater than or equal to 0");
    }
    let strategy = spec.get("strategy");
    let preferred = spec.get("preferredHolder");
    // Upstream's path has the field twice.
    let named = strategy.at("strategy", strategy.value());
    if strategy.text().contains('/') {
        check::name(&named, names::is_qualified_name, e);
    } else {
        check::one_of(&named, &["OldestEmulationVersion"], e);
    }
    if !preferred.is_empty() && strategy.is_empty() {
        preferred.forbidden(e, "may only be specified if `strategy` is defined");
    }
}

pub(crate) fn node(arena: &Arc<Arena>) -> Vec<Resource> {
    let family = GroupVersion { arena, group: "node.k8s.io", version: "v1", package: "io.k8s.api.node.v1" };
    vec![Resource {
        columns: columns(&[
            ("Handler", "string", 0, Cell::Path(".handler".into())),
            ("Age", "string", 0, Cell::Age),
        ]),
        rules: Rules {
            validate: validate_runtime_class,
            validate_update: |new, old, e| {
                let (new, old) = (At::root(new), At::root(old));
                check::immutable(&new.get("handler"), &old.get("handler"), e);
            },
            allow_create_on_update: true,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..family.cluster_kind("RuntimeClass", "runtimeclasses")
    }]
}

fn validate_runtime_class(class: &Value, e: &mut Errors) {
    let root = At::root(class);
    let handler = root.get("handler");
    let overhead = root.get("overhead");
    let scheduling = root.get("scheduling");
    handler.all_invalid(e, names::is_dns1123_label(handler.text()));
    crate::core::pod::validate::overhead(&root.at("overhead", overhead.get("podFixed").value()), e);
    check::labels(&scheduling.get("nodeSelector"), e);
    let tolerations = scheduling.get("tolerations");
    // Upstream's path has the field twice.
    crate::core::pod::scheduling::tolerations(&tolerations.at("tolerations", tolerations.value()), e);
    let mut seen = std::collections::BTreeSet::new();
    for toleration in tolerations.items() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|field| toleration.get(field).text())) {
            toleration.duplicate(e);
        }
    }
}

pub(crate) fn discovery(arena: &Arc<Arena>) -> Vec<Resource> {
    let family =
        GroupVersion { arena, group: "discovery.k8s.io", version: "v1", package: "io.k8s.api.discovery.v1" };
    vec![Resource {
        has_generation: true,
        selectable: selectable(&[]),
        columns: columns(&[
            ("AddressType", "string", 0, Cell::Path(".addressType".into())),
            ("Ports", "string", 0, computed(slice_ports)),
            ("Endpoints", "string", 0, computed(slice_endpoints)),
            ("Age", "string", 0, Cell::Age),
        ]),
        rules: Rules {
            default: slice_defaults,
            prepare_create: |slice| {
                drop_deprecated_topology(slice, &Value::Null);
            },
            prepare_update: |new, old| {
                // Upstream counts a topology as a change before it drops it.
                if drop_deprecated_topology(new, old) || meta::labels(new) != meta::labels(old) {
                    meta::set_generation(new, meta::generation(old).saturating_add(1));
                }
            },
            validate: validate_slice,
            validate_update: |new, old, e| {
                // Unchanged endpoints are not validated, even against another address type.
                if !e.is_empty() && new["endpoints"] == old["endpoints"] {
                    e.retain(|error| !error.field.starts_with("endpoints"));
                }
                let (new, old) = (At::root(new), At::root(old));
                check::immutable(&new.get("addressType"), &old.get("addressType"), e);
            },
            ..Rules::default()
        },
        ..family.kind("EndpointSlice", "endpointslices")
    }]
}

/// The ports or addresses that a table cell lists before "+ N more".
const MAX_LISTED: usize = 3;

fn shortened(all: &[String], empty: &str) -> Value {
    match all.len() {
        0 => Value::from(empty),
        n if n > MAX_LISTED => {
            Value::from(format!("{} + {} more...", all[..MAX_LISTED].join(","), n - MAX_LISTED))
        }
        _ => Value::from(all.join(",")),
    }
}

fn slice_ports(slice: &Value, _: Timestamp) -> Value {
    let ports = slice["ports"].as_array().into_iter().flatten();
    let all: Vec<String> = ports
        .map(|port| match (get(port, "port"), text(port, "name")) {
            (Some(number), _) => number.to_string(),
            (None, "") => "*".to_owned(),
            (None, name) => name.to_owned(),
        })
        .collect();
    shortened(&all, "<unset>")
}

fn slice_endpoints(slice: &Value, _: Timestamp) -> Value {
    let endpoints = slice["endpoints"].as_array().into_iter().flatten();
    let addresses = endpoints.flat_map(|e| e["addresses"].as_array().into_iter().flatten());
    let all: Vec<String> = addresses.filter_map(Value::as_str).map(str::to_owned).collect();
    shortened(&all, "<unset>")
}

fn slice_defaults(slice: &mut Value) {
    for port in each_mut(slice, "ports") {
        set_if_absent(port, "name", "");
        fill(port, &[("protocol", Fill::TextIfAbsent("TCP"))]);
    }
    for endpoint in each_mut(slice, "endpoints") {
        object_at(endpoint, &["conditions"]);
    }
}

/// `v1` cannot write `deprecatedTopology`; unchanged endpoints keep what they have. Returns whether any was dropped.
fn drop_deprecated_topology(slice: &mut Value, old: &Value) -> bool {
    let mut dropped = false;
    if slice["endpoints"] != old["endpoints"] {
        for endpoint in each_mut(slice, "endpoints") {
            let topology = crate::fill::remove(endpoint, "deprecatedTopology").unwrap_or_default();
            dropped |= topology.as_object().is_some_and(|topology| !topology.is_empty());
        }
    }
    dropped
}

fn validate_slice(slice: &Value, e: &mut Errors) {
    let root = At::root(slice);
    let kind = root.get("addressType");
    check::required_one_of(&kind, &["FQDN", "IPv4", "IPv6"], e);
    let endpoints = root.get("endpoints");
    if endpoints.len() > 1000 {
        endpoints.too_many(e, endpoints.len(), 1000);
    } else {
        endpoints.items().for_each(|endpoint| slice_endpoint(&endpoint, kind.text(), e));
    }
    let ports = root.get("ports");
    if ports.len() > 20_000 {
        return ports.too_many(e, ports.len(), 20_000);
    }
    let mut seen = std::collections::BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        check::name(&name, names::is_dns1123_label, e);
        if !seen.insert(name.text()) {
            name.duplicate(e);
        }
        check::one_of(&port.get("protocol"), &["SCTP", "TCP", "UDP"], e);
        check::name_if_set(&port.get("appProtocol"), names::is_qualified_name, e);
    }
}

/// The maximum number of zone hints, and of node hints.
const MAX_HINTS: usize = 8;

fn slice_endpoint(endpoint: &At, kind: &str, e: &mut Errors) {
    let addresses = endpoint.get("addresses");
    if addresses.is_empty() {
        addresses.required(e, "must contain at least 1 address");
    } else if addresses.len() > 100 {
        addresses.too_many(e, addresses.len(), 100);
    }
    for address in addresses.items() {
        let before = e.len();
        match kind {
            "FQDN" => domain_name(&address, e),
            "IPv4" => _ = check::ip(&address, e),
            "IPv6" => address.all_invalid(e, check::canonical_ip(address.text())),
            _ => continue,
        }
        if kind != "FQDN" && e.len() == before {
            // Upstream names the list here.
            if address.text().contains(':') != (kind == "IPv6") {
                addresses.invalid_as(e, address.text(), format!("must be an {kind} address"));
            }
            endpoint_ip(&address, e);
        }
    }
    check::name_if_set(&endpoint.get("hostname"), names::is_dns1123_label, e);
    check::name_if_set(&endpoint.get("nodeName"), names::is_dns1123_subdomain, e);
    let hints = endpoint.get("hints");
    let checks: [(&str, check::NameCheck); 2] =
        [("forZones", names::is_valid_label_value), ("forNodes", names::is_dns1123_subdomain)];
    for (field, check) in checks {
        let list = hints.get(field);
        if list.len() > MAX_HINTS {
            return list.too_many(e, list.len(), MAX_HINTS);
        }
        check::unique_field(&list, "name", e);
        for hint in list.items() {
            hint.get("name").all_invalid(e, check(hint.get("name").text()));
        }
    }
}

/// A fully qualified domain name, with or without a final dot.
fn domain_name(address: &At, e: &mut Errors) {
    let name = address.text().strip_suffix('.').unwrap_or(address.text());
    let messages = names::is_dns1123_subdomain(name);
    if address.is_empty() {
        address.required(e, "");
    } else if !messages.is_empty() {
        address.invalid_as(e, name, messages.join(","));
    } else if !name.contains('.') {
        address.invalid_as(e, name, "should be a domain with at least two segments separated by dots");
    } else if let Some((label, messages)) = check::first_invalid_label(name) {
        address.invalid_as(e, label, messages.join(","));
    }
}
