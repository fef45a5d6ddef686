//! `networking.k8s.io/v1`: Ingresses, IngressClasses, NetworkPolicies, ServiceCIDRs and IPAddresses.

mod validate;

pub(crate) use validate::validate_domain_prefixed_path;

use std::sync::Arc;

use api_machinery::resource::{Cell, Resource, Rules};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::entry::{
    GroupVersion, column, columns_reading, computed, keep_spec_and_metadata, selectable, texts, with_status,
};
use crate::fill::{Fill, at_mut, each_mut, fill, get, set, text};
use crate::print::{NONE, load_balancer_address, or_none, selector, truncated_list};

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.networking.v1";
    let group_version = GroupVersion { arena, group: "networking.k8s.io", version: "v1", package };
    vec![
        ingress_class_resource(&group_version),
        ingress_resource(&group_version),
        ip_address_resource(&group_version),
        policy_resource(&group_version),
        service_cidr_resource(&group_version),
    ]
}

fn ingress_class_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        has_generation: true,
        columns: columns_reading(
            &["spec"],
            &[
                column("Controller", "string", Cell::Path(".spec.controller".into())),
                column("Parameters", "string", computed(class_parameters_cell)),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            default: |class| {
                if let Some(parameters) = at_mut(class, &["spec", "parameters"]) {
                    fill(parameters, &[("scope", Fill::TextIfAbsent("Cluster"))]);
                }
            },
            validate: validate::class,
            validate_update: validate::class_update,
            ..Rules::default()
        },
        ..group_version.cluster_kind("IngressClass", "ingressclasses")
    }
}

fn class_parameters_cell(class: &Value, _: Timestamp) -> Value {
    let Some(parameters) = get(&class["spec"], "parameters") else { return Value::from(NONE) };
    let kind = match text(parameters, "apiGroup") {
        "" => text(parameters, "kind").to_owned(),
        group => format!("{}.{group}", text(parameters, "kind")),
    };
    Value::from(format!("{kind}/{}", text(parameters, "name")))
}

fn ingress_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["ing"]),
        subresources: with_status(),
        has_generation: true,
        columns: columns_reading(
            &["spec.ingressClassName", "spec.rules.host", "spec.tls", "status"],
            &[
                column(
                    "Class",
                    "string",
                    computed(|object, _| or_none(text(&object["spec"], "ingressClassName"))),
                ),
                column("Hosts", "string", computed(hosts_cell)),
                column("Address", "string", computed(addresses_cell)),
                column("Ports", "string", computed(|object, _| ports_cell(object))),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            validate: validate::ingress,
            validate_create: validate::new_ingress,
            validate_status_update: validate::ingress_status,
            prepare_create: |object| set(object, "status", json!({"loadBalancer": {}})),
            ..Rules::default()
        },
        ..group_version.kind("Ingress", "ingresses")
    }
}

fn hosts_cell(ingress: &Value, _: Timestamp) -> Value {
    let rules = ingress["spec"]["rules"].array_or_empty().iter();
    let hosts: Vec<&str> = rules.map(|rule| text(rule, "host")).filter(|host| !host.is_empty()).collect();
    truncated_list(&hosts, "*")
}

fn addresses_cell(ingress: &Value, _: Timestamp) -> Value {
    let entries = ingress["status"]["loadBalancer"]["ingress"].array_or_empty();
    let addresses: Vec<&str> = entries.iter().map(load_balancer_address).collect();
    Value::from(addresses.join(","))
}

fn ports_cell(ingress: &Value) -> Value {
    let tls = ingress["spec"]["tls"].as_array().is_some_and(|t| !t.is_empty());
    Value::from(if tls { "80, 443" } else { "80" })
}

fn ip_address_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["ip"]),
        columns: columns_reading(&["spec"], &[column("ParentRef", "string", computed(parent_cell))]),
        selectable: selectable(&[]),
        rules: Rules {
            validate: validate::address,
            validate_update: validate::address_update,
            name: |name, _| crate::check::canonical_ip(name),
            ..Rules::default()
        },
        ..group_version.cluster_kind("IPAddress", "ipaddresses")
    }
}

fn parent_cell(address: &Value, _: Timestamp) -> Value {
    let parent = &address["spec"]["parentRef"];
    let parts = [text(parent, "resource"), text(parent, "namespace"), text(parent, "name")];
    let parts: Vec<&str> = parts.into_iter().filter(|p| !p.is_empty()).collect();
    let group = text(parent, "group");
    Value::from(if group.is_empty() { parts.join("/") } else { format!("{group}/{}", parts.join("/")) })
}

fn policy_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["netpol"]),
        has_generation: true,
        columns: columns_reading(
            &["spec.podSelector"],
            &[
                column(
                    "Pod-Selector",
                    "string",
                    computed(|object, _| selector(&object["spec"]["podSelector"])),
                ),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules { default: policy_defaults, validate: validate::policy, ..Rules::default() },
        ..group_version.kind("NetworkPolicy", "networkpolicies")
    }
}

/// Follows upstream's `SetDefaults_NetworkPolicy`.
fn policy_defaults(policy: &mut Value) {
    let Some(spec) = crate::fill::object_at(policy, &["spec"]) else { return };
    if spec["policyTypes"].as_array().is_none_or(Vec::is_empty) {
        let egress = spec["egress"].as_array().is_some_and(|rules| !rules.is_empty());
        set(spec, "policyTypes", if egress { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) });
    }

    for direction in ["ingress", "egress"] {
        for rule in each_mut(spec, direction) {
            for port in each_mut(rule, "ports") {
                fill(port, &[("protocol", Fill::TextIfAbsent("TCP"))]);
            }
        }
    }
}

fn service_cidr_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        subresources: with_status(),
        columns: columns_reading(
            &["spec"],
            &[
                column(
                    "CIDRs",
                    "string",
                    computed(|object, _| {
                        let ranges =
                            object["spec"]["cidrs"].array_or_empty().iter().filter_map(Value::as_str);
                        Value::from(ranges.collect::<Vec<_>>().join(","))
                    }),
                ),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            validate_create: validate::service_cidr,
            prepare_status: keep_spec_and_metadata,
            validate_update: validate::service_cidr_update,
            ..Rules::default()
        },
        ..group_version.cluster_kind("ServiceCIDR", "servicecidrs")
    }
}
