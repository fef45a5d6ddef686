//! API groups with only a few kinds: events, authentication, authorization, policy, scheduling, coordination, node,
//! discovery.

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::resource::{Cell, Resource, Rules, Scope};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, names};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::at::At;
use crate::check;
use crate::core::{event, validate_endpoint_ip};
use crate::entry::{
    GroupVersion, column, columns, columns_reading, computed, selectable, texts, with_status,
};
use crate::fill::{Fill, each_mut, fill, get, object_at, set, set_if_absent, text};
use crate::print::{integer_or_zero, truncated_list};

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
    let group_version = GroupVersion { arena, group: "authentication.k8s.io", version: "v1", package };
    vec![
        group_version.review("SelfSubjectReview", "selfsubjectreviews"),
        group_version.review("TokenReview", "tokenreviews"),
    ]
}

pub(crate) fn authorization(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.authorization.v1";
    let group_version = GroupVersion { arena, group: "authorization.k8s.io", version: "v1", package };
    let review = |kind, plural, validate: fn(&Value, &mut Errors)| {
        let review = group_version.review(kind, plural);
        Resource { rules: Rules { validate, ..review.rules }, ..review }
    };

    vec![
        Resource {
            scope: Scope::Namespaced,
            ..review("LocalSubjectAccessReview", "localsubjectaccessreviews", validate_local_review)
        },
        review("SelfSubjectAccessReview", "selfsubjectaccessreviews", validate_attributes),
        group_version.review("SelfSubjectRulesReview", "selfsubjectrulesreviews"),
        review("SubjectAccessReview", "subjectaccessreviews", |review, errors| {
            validate_attributes(review, errors);
            validate_subject(review, errors);
        }),
    ]
}

fn validate_attributes(review: &Value, errors: &mut Errors) {
    let root = At::root(review);
    let spec = root.get("spec");
    let metadata = root.get("metadata");

    // The request path sets the namespace of a local review. No other metadata is allowed.
    if metadata.entries().any(|(field, at)| !matches!(field, "namespace" | "managedFields") && !at.is_empty())
    {
        let local = !metadata.get("namespace").is_empty();
        metadata.invalid(errors, if local { "must be empty except for namespace" } else { "must be empty" });
    }

    let resource = spec.get("resourceAttributes");
    let non_resource = spec.get("nonResourceAttributes");
    match (resource.is_set(), non_resource.is_set()) {
        (true, true) => {
            non_resource.invalid(errors, "cannot be specified in combination with resourceAttributes")
        }
        (false, false) => resource.invalid_as(
            errors,
            Value::Null,
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        ),
        _ => {}
    }

    for selector in ["fieldSelector", "labelSelector"] {
        validate_selector_attributes(&resource.get(selector), selector == "labelSelector", errors);
    }
}

/// A field or label selector of a review: either raw or as requirements.
fn validate_selector_attributes(selector: &At, of_labels: bool, errors: &mut Errors) {
    if !selector.is_set() {
        return;
    }

    let raw = selector.get("rawSelector");
    let requirements = selector.get("requirements");
    match (raw.is_empty(), requirements.is_empty()) {
        (false, false) => raw.invalid(errors, "may not specified at the same time as requirements"),
        (true, true) => {
            let path = selector.path();
            requirements.required(
                errors,
                &format!("when {path} is specified, requirements or rawSelector is required"),
            );
        }
        _ => {}
    }

    for requirement in requirements.items() {
        let key = requirement.get("key");
        let operator = requirement.get("operator");
        let values = requirement.get("values");
        match operator.text() {
            "In" | "NotIn" if values.is_empty() => {
                values.required(errors, "must be specified when `operator` is 'In' or 'NotIn'");
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                values
                    .forbidden(errors, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
            }
            _ => {}
        }

        if of_labels {
            key.all_invalid(errors, names::is_qualified_name(key.text()));
            for value in values.items() {
                check::name(&value, names::is_valid_label_value, errors);
            }
        } else if key.is_empty() {
            key.required(errors, "must be specified");
        }
    }
}

fn validate_subject(review: &Value, errors: &mut Errors) {
    let root = At::root(review);
    let spec = root.get("spec");
    if spec.get("user").is_empty() && spec.get("groups").is_empty() {
        spec.get("user").invalid_text(errors, "at least one of user or group must be specified");
    }
}

fn validate_local_review(review: &Value, errors: &mut Errors) {
    validate_attributes(review, errors);
    validate_subject(review, errors);

    let root = At::root(review);
    let spec = root.get("spec");
    let metadata = root.get("metadata");
    let non_resource = spec.get("nonResourceAttributes");
    if non_resource.is_set() {
        non_resource.invalid(errors, "disallowed on this kind of request");
    }

    let resource = spec.get("resourceAttributes");
    let namespace = resource.get("namespace");
    if resource.is_set() && namespace.text() != metadata.get("namespace").text() {
        namespace.invalid_text(errors, "must match metadata.namespace");
    }
}

pub(crate) fn policy(arena: &Arc<Arena>) -> Vec<Resource> {
    let policy = GroupVersion { arena, group: "policy", version: "v1", package: "io.k8s.api.policy.v1" };
    vec![Resource {
        short_names: texts(&["pdb"]),
        subresources: with_status(),
        has_generation: true,
        columns: columns_reading(
            &["spec", "status.disruptionsAllowed"],
            &[
                column(
                    "Min Available",
                    "string",
                    computed(|budget, _| or_not_set(&budget["spec"]["minAvailable"])),
                ),
                column(
                    "Max Unavailable",
                    "string",
                    computed(|budget, _| or_not_set(&budget["spec"]["maxUnavailable"])),
                ),
                column(
                    "Allowed Disruptions",
                    "integer",
                    computed(|budget, _| {
                        Value::from(integer_or_zero(&budget["status"]["disruptionsAllowed"]))
                    }),
                ),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            // Clients require these fields.
            prepare_create: |budget| {
                let empty_status = json!({
                    "currentHealthy": 0, "desiredHealthy": 0, "disruptionsAllowed": 0, "expectedPods": 0,
                });
                set(budget, "status", empty_status);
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

/// Follows upstream's `ValidatePodDisruptionBudgetSpec`.
fn validate_budget(budget: &Value, errors: &mut Errors) {
    let root = At::root(budget);
    let spec = root.get("spec");

    let min_available = spec.get("minAvailable");
    let max_unavailable = spec.get("maxUnavailable");
    if min_available.is_set() && max_unavailable.is_set() {
        spec.invalid(errors, "minAvailable and maxUnavailable cannot be both set");
    }
    for at in [&min_available, &max_unavailable] {
        check::int_or_percent(at, errors);
        check::at_most_100_percent(at, errors);
    }

    check::label_selector(&spec.get("selector"), errors);
    check::one_of(&spec.get("unhealthyPodEvictionPolicy"), &["AlwaysAllow", "IfHealthyBudget"], errors);
}

fn validate_budget_status(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    check::conditions(&status.get("conditions"), usize::MAX, errors);
    for field in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
        check::not_negative(&status.get(field), errors);
    }
}

pub(crate) fn scheduling(arena: &Arc<Arena>) -> Vec<Resource> {
    let group_version = GroupVersion {
        arena,
        group: "scheduling.k8s.io",
        version: "v1",
        package: "io.k8s.api.scheduling.v1",
    };
    vec![Resource {
        short_names: texts(&["pc"]),
        columns: columns_reading(
            &["globalDefault"],
            &[
                column("Value", "integer", Cell::Path(".value".into())),
                column(
                    "Global-Default",
                    "boolean",
                    computed(|class, _| Value::from(class["globalDefault"] == true)),
                ),
                column("Age", "string", Cell::Age),
                column("PreemptionPolicy", "string", Cell::Path(".preemptionPolicy".into())),
            ],
        ),
        rules: Rules {
            default: |class| fill(class, &[("preemptionPolicy", Fill::TextIfAbsent("PreemptLowerPriority"))]),
            // The generation never advances.
            prepare_create: |class| meta::set_generation(class, 1),
            validate_create: validate_priority_class,
            validate_update: validate_priority_class_update,
            ..Rules::default()
        },
        ..group_version.cluster_kind("PriorityClass", "priorityclasses")
    }]
}

/// The maximum value of a user-defined PriorityClass.
const MAX_USER_PRIORITY: i64 = 1_000_000_000;

/// Follows upstream's `ValidatePriorityClass`.
fn validate_priority_class(class: &Value, errors: &mut Errors) {
    let root = At::root(class);
    let metadata = root.get("metadata");
    let name = metadata.get("name");
    let value = root.get("value");

    if name.text().starts_with("system-") {
        if let Some(problem) = system_class_error(name.text(), &root) {
            let detail = "priority class names with 'system-' prefix are reserved for system use only";
            name.forbidden(errors, &format!("{detail}. error: {problem}"));
        }
    } else if value.int().unwrap_or(0) > MAX_USER_PRIORITY {
        let detail = format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}");
        value.forbidden(errors, &detail);
    }

    check::required_one_of(&root.get("preemptionPolicy"), &["PreemptLowerPriority", "Never"], errors);
}

/// Why a class is not one of the two built-in ones. Follows upstream's `IsKnownSystemPriorityClass`.
fn system_class_error(name: &str, class: &At) -> Option<String> {
    let value = match name {
        "system-cluster-critical" => 2_000_000_000,
        "system-node-critical" => 2_000_001_000,
        _ => return Some(format!("{name} is not a known system priority class")),
    };

    if class.get("value").int() != Some(value) {
        return Some(format!("value of {name} PriorityClass must be {value}"));
    }
    if class.get("globalDefault").flag() {
        return Some(format!("globalDefault of {name} PriorityClass must be false"));
    }
    None
}

fn validate_priority_class_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    if new.get("value").int().unwrap_or(0) != old.get("value").int().unwrap_or(0) {
        new.get("value").forbidden(errors, "may not be changed in an update.");
    }
    check::immutable(&new.get("preemptionPolicy"), &old.get("preemptionPolicy"), errors);
}

pub(crate) fn coordination(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.coordination.v1";
    let group_version = GroupVersion { arena, group: "coordination.k8s.io", version: "v1", package };
    vec![Resource {
        columns: columns_reading(
            &["spec.holderIdentity"],
            &[
                column(
                    "Holder",
                    "string",
                    computed(|lease, _| Value::from(text(&lease["spec"], "holderIdentity"))),
                ),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            validate: validate_lease,
            allow_create_on_update: true,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.kind("Lease", "leases")
    }]
}

/// Follows upstream's `ValidateLeaseSpec`.
fn validate_lease(lease: &Value, errors: &mut Errors) {
    let root = At::root(lease);
    let spec = root.get("spec");
    if spec.get("leaseDurationSeconds").int().is_some_and(|s| s <= 0) {
        spec.get("leaseDurationSeconds").invalid(errors, "must be greater than 0");
    }
    check::not_negative(&spec.get("leaseTransitions"), errors);

    let strategy = spec.get("strategy");
    let preferred = spec.get("preferredHolder");
    // Upstream's path has the field twice.
    let named = strategy.child_with_value("strategy", strategy.value());
    if strategy.text().contains('/') {
        check::name(&named, names::is_qualified_name, errors);
    } else {
        check::one_of(&named, &["OldestEmulationVersion"], errors);
    }
    if !preferred.is_empty() && strategy.is_empty() {
        preferred.forbidden(errors, "may only be specified if `strategy` is defined");
    }
}

pub(crate) fn node(arena: &Arc<Arena>) -> Vec<Resource> {
    let group_version =
        GroupVersion { arena, group: "node.k8s.io", version: "v1", package: "io.k8s.api.node.v1" };
    vec![Resource {
        columns: columns(&[
            column("Handler", "string", Cell::Path(".handler".into())),
            column("Age", "string", Cell::Age),
        ]),
        rules: Rules {
            validate: validate_runtime_class,
            validate_update: |new, old, errors| {
                check::immutable(&At::root(new).get("handler"), &At::root(old).get("handler"), errors);
            },
            allow_create_on_update: true,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.cluster_kind("RuntimeClass", "runtimeclasses")
    }]
}

/// Follows upstream's `ValidateRuntimeClass`.
fn validate_runtime_class(class: &Value, errors: &mut Errors) {
    let root = At::root(class);
    let handler = root.get("handler");
    let overhead = root.get("overhead");
    let scheduling = root.get("scheduling");

    check::required_name(&handler, names::is_dns1123_label, errors);
    crate::core::pod::validate::overhead(
        &root.child_with_value("overhead", overhead.get("podFixed").value()),
        errors,
    );
    check::labels(&scheduling.get("nodeSelector"), errors);

    let tolerations = scheduling.get("tolerations");
    crate::core::pod::scheduling::validate_tolerations(&tolerations, errors);

    let mut seen = std::collections::BTreeSet::new();
    for toleration in tolerations.items() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|field| toleration.get(field).text())) {
            toleration.duplicate(errors);
        }
    }
}

pub(crate) fn discovery(arena: &Arc<Arena>) -> Vec<Resource> {
    let group_version =
        GroupVersion { arena, group: "discovery.k8s.io", version: "v1", package: "io.k8s.api.discovery.v1" };
    vec![Resource {
        has_generation: true,
        selectable: selectable(&[]),
        columns: columns_reading(
            &["endpoints.addresses", "ports"],
            &[
                column("AddressType", "string", Cell::Path(".addressType".into())),
                column("Ports", "string", computed(slice_ports_cell)),
                column("Endpoints", "string", computed(slice_endpoints_cell)),
                column("Age", "string", Cell::Age),
            ],
        ),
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
            validate_update: validate_slice_update,
            ..Rules::default()
        },
        ..group_version.kind("EndpointSlice", "endpointslices")
    }]
}

fn slice_ports_cell(slice: &Value, _: Timestamp) -> Value {
    let ports = slice["ports"].array_or_empty().iter();
    let all: Vec<String> = ports
        .map(|port| match (get(port, "port"), text(port, "name")) {
            (Some(number), _) => number.to_string(),
            (None, "") => "*".to_owned(),
            (None, name) => name.to_owned(),
        })
        .collect();
    truncated_list(&all, "<unset>")
}

fn slice_endpoints_cell(slice: &Value, _: Timestamp) -> Value {
    let endpoints = slice["endpoints"].array_or_empty().iter();
    let addresses = endpoints.flat_map(|endpoint| endpoint["addresses"].array_or_empty().iter());
    let all: Vec<String> = addresses.filter_map(Value::as_str).map(str::to_owned).collect();
    truncated_list(&all, "<unset>")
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

/// Follows upstream's `ValidateEndpointSlice`.
fn validate_slice(slice: &Value, errors: &mut Errors) {
    let root = At::root(slice);
    let kind = root.get("addressType");
    check::required_one_of(&kind, &["FQDN", "IPv4", "IPv6"], errors);

    let endpoints = root.get("endpoints");
    if endpoints.len() > 1000 {
        endpoints.too_many(errors, endpoints.len(), 1000);
    } else {
        for endpoint in endpoints.items() {
            validate_slice_endpoint(&endpoint, kind.text(), errors);
        }
    }

    let ports = root.get("ports");
    if ports.len() > 20_000 {
        return ports.too_many(errors, ports.len(), 20_000);
    }

    let mut seen = std::collections::BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        check::name(&name, names::is_dns1123_label, errors);
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }
        check::one_of(&port.get("protocol"), &["SCTP", "TCP", "UDP"], errors);
        check::name_if_set(&port.get("appProtocol"), names::is_qualified_name, errors);
    }
}

fn validate_slice_update(new: &Value, old: &Value, errors: &mut Errors) {
    // Unchanged endpoints are not validated, even against another address type.
    if !errors.is_empty() && new["endpoints"] == old["endpoints"] {
        errors.retain(|error| !error.field.starts_with("endpoints"));
    }
    check::immutable(&At::root(new).get("addressType"), &At::root(old).get("addressType"), errors);
}

/// The maximum number of zone hints, and of node hints.
const MAX_HINTS: usize = 8;

fn validate_slice_endpoint(endpoint: &At, address_type: &str, errors: &mut Errors) {
    let addresses = endpoint.get("addresses");
    if addresses.is_empty() {
        addresses.required(errors, "must contain at least 1 address");
    } else if addresses.len() > 100 {
        addresses.too_many(errors, addresses.len(), 100);
    }

    for address in addresses.items() {
        let error_count = errors.len();
        match address_type {
            "FQDN" => validate_domain_name(&address, errors),
            "IPv4" => _ = check::ip(&address, errors),
            "IPv6" => address.all_invalid(errors, check::canonical_ip(address.text())),
            _ => continue,
        }
        if address_type != "FQDN" && errors.len() == error_count {
            // Upstream's `validateEndpoints` reports this at the list, without an index.
            if address.text().contains(':') != (address_type == "IPv6") {
                addresses.invalid_as(errors, address.text(), format!("must be an {address_type} address"));
            }
            validate_endpoint_ip(&address, errors);
        }
    }

    check::name_if_set(&endpoint.get("hostname"), names::is_dns1123_label, errors);
    check::name_if_set(&endpoint.get("nodeName"), names::is_dns1123_subdomain, errors);

    let hints = endpoint.get("hints");
    let checks: [(&str, check::NameCheck); 2] =
        [("forZones", names::is_valid_label_value), ("forNodes", names::is_dns1123_subdomain)];
    for (field, check) in checks {
        let list = hints.get(field);
        if list.len() > MAX_HINTS {
            return list.too_many(errors, list.len(), MAX_HINTS);
        }
        check::unique_field(&list, "name", errors);
        for hint in list.items() {
            hint.get("name").all_invalid(errors, check(hint.get("name").text()));
        }
    }
}

/// A fully qualified domain name, with or without a final dot.
fn validate_domain_name(address: &At, errors: &mut Errors) {
    let name = address.text().strip_suffix('.').unwrap_or(address.text());
    let messages = names::is_dns1123_subdomain(name);
    if address.is_empty() {
        address.required(errors, "");
    } else if !messages.is_empty() {
        address.invalid_as(errors, name, messages.join(","));
    } else if !name.contains('.') {
        address.invalid_as(errors, name, "should be a domain with at least two segments separated by dots");
    } else if let Some((label, messages)) = check::first_invalid_label(name) {
        address.invalid_as(errors, label, messages.join(","));
    }
}
