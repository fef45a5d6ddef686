//! Services: defaulting, validation, update strategy and table columns.
//!
//! The API server allocates the cluster IPs and node ports that are left unset.

mod families;
pub(crate) mod source_ranges;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::resource::{Cell, Column};
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::{Value, json};
use small_code::CollectBTree;

use crate::at::At;
use crate::check;
use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{Fill, each_mut, fill, get, items, keep_old, object_at, remove, set, set_if_absent, text};
use crate::print::{NONE, integer_or_zero};

pub use families::resolve_ip_families;

const CLUSTER_IP: &str = "ClusterIP";
const EXTERNAL_NAME: &str = "ExternalName";
const LOAD_BALANCER: &str = "LoadBalancer";
const NODE_PORT: &str = "NodePort";
const HEADLESS: &str = "None";

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &[
            "spec.clusterIP",
            "spec.externalIPs",
            "spec.externalName",
            "spec.ports",
            "spec.selector",
            "spec.type",
            "status.loadBalancer",
        ],
        &[
            column("Type", "string", Cell::Path(".spec.type".into())),
            column(
                "Cluster-IP",
                "string",
                computed(|object, _| crate::print::or_none(text(&object["spec"], "clusterIP"))),
            ),
            column("External-IP", "string", computed(external_ip_cell)),
            column("Port(s)", "string", computed(ports_cell)),
            column("Age", "string", Cell::Age),
            wide_column(
                "Selector",
                "string",
                computed(|object, _| crate::print::labels(&object["spec"]["selector"])),
            ),
        ],
    )
}

fn string_items(list: &Value) -> Vec<&str> {
    list.array_or_empty().iter().filter_map(Value::as_str).collect()
}

fn external_ip_cell(service: &Value, _: Timestamp) -> Value {
    let spec = &service["spec"];
    if text(spec, "type") == EXTERNAL_NAME {
        return Value::from(text(spec, "externalName"));
    }

    let is_load_balancer = text(spec, "type") == LOAD_BALANCER;
    let mut addresses = Vec::new();
    if is_load_balancer {
        for ingress in items(&service["status"]["loadBalancer"], "ingress") {
            addresses.push(crate::print::load_balancer_address(ingress));
        }
    }
    addresses.extend(string_items(&spec["externalIPs"]));

    if is_load_balancer && addresses.is_empty() {
        return Value::from("<pending>");
    }
    crate::print::joined(addresses.into_iter())
}

fn ports_cell(service: &Value, _: Timestamp) -> Value {
    let ports: Vec<String> = items(&service["spec"], "ports").map(format_port).collect();
    if ports.is_empty() { Value::from(NONE) } else { Value::from(ports.join(",")) }
}

fn format_port(port: &Value) -> String {
    let number = integer_or_zero(&port["port"]);
    let protocol = text(port, "protocol");
    match node_port(port) {
        0 => format!("{number}/{protocol}"),
        node_port => format!("{number}:{node_port}/{protocol}"),
    }
}

/// Follows upstream's `SetDefaults_Service`.
pub(crate) fn default(service: &mut Value) {
    let Some(spec) = object_at(service, &["spec"]) else { return };
    fill(spec, &[("sessionAffinity", Fill::Text("None")), ("type", Fill::Text(CLUSTER_IP))]);
    if text(spec, "sessionAffinity") == "None" {
        remove(spec, "sessionAffinityConfig");
    }
    if text(spec, "sessionAffinity") == "ClientIP"
        && let Some(client) = object_at(spec, &["sessionAffinityConfig", "clientIP"])
    {
        set_if_absent(client, "timeoutSeconds", 10_800);
    }

    for port in each_mut(spec, "ports") {
        fill(port, &[("protocol", Fill::Text("TCP"))]);
        let unset = get(port, "targetPort").is_none_or(|t| t == 0 || t == "");
        if unset && let Some(number) = get(port, "port").cloned() {
            set(port, "targetPort", number);
        }
    }

    let kind = text(spec, "type").to_owned();
    if externally_accessible(spec) {
        fill(spec, &[("externalTrafficPolicy", Fill::Text("Cluster"))]);
    }
    if matches!(kind.as_str(), CLUSTER_IP | NODE_PORT | LOAD_BALANCER) {
        fill(spec, &[("internalTrafficPolicy", Fill::TextIfAbsent("Cluster"))]);
    }

    if kind == LOAD_BALANCER {
        set_if_absent(spec, "allocateLoadBalancerNodePorts", true);
        let Some(balancer) = crate::fill::at_mut(service, &["status", "loadBalancer"]) else { return };
        for ingress in each_mut(balancer, "ingress") {
            if !text(ingress, "ip").is_empty() {
                set_if_absent(ingress, "ipMode", "VIP");
            }
        }
    }
}

fn externally_accessible(spec: &Value) -> bool {
    match text(spec, "type") {
        NODE_PORT | LOAD_BALANCER => true,
        CLUSTER_IP => spec["externalIPs"].as_array().is_some_and(|ips| !ips.is_empty()),
        _ => false,
    }
}

pub(crate) fn prepare_create(service: &mut Value) {
    set(service, "status", json!({"loadBalancer": {}}));

    let Some(spec) = service.get_mut("spec").filter(|spec| spec.is_object()) else { return };
    drop_unused_traffic_policy(spec);
    let address = text(spec, "clusterIP").to_owned();
    if !address.is_empty() && string_items(&spec["clusterIPs"]).is_empty() {
        set(spec, "clusterIPs", json!([address]));
    }
}

/// An ExternalName Service has no `internalTrafficPolicy`. An invalid one stays, for validation to refuse.
fn drop_unused_traffic_policy(spec: &mut Value) {
    if !needs_cluster_ip(spec) && TRAFFIC_POLICIES.contains(&text(spec, "internalTrafficPolicy")) {
        remove(spec, "internalTrafficPolicy");
    }
}

fn needs_cluster_ip(spec: &Value) -> bool {
    text(spec, "type") != EXTERNAL_NAME
}

fn needs_health_check(spec: &Value) -> bool {
    text(spec, "type") == LOAD_BALANCER && text(spec, "externalTrafficPolicy") == "Local"
}

fn needs_node_port(spec: &Value) -> bool {
    match text(spec, "type") {
        NODE_PORT => true,
        LOAD_BALANCER => get(spec, "allocateLoadBalancerNodePorts") != Some(&Value::Bool(false)),
        _ => false,
    }
}

/// Keeps allocated values that an update omits, and drops those that the new type does not use.
/// Follows upstream's `patchAllocatedValues` and `dropTypeDependentFields`.
pub(crate) fn prepare_update(new: &mut Value, old: &Value) {
    api_machinery::resource::keep_status(new, old);
    if text(&new["spec"], "type") != LOAD_BALANCER
        && let Some(status) = new.get_mut("status")
    {
        set(status, "loadBalancer", json!({}));
    }

    let old = &old["spec"];
    let Some(spec) = new.get_mut("spec").filter(|s| s.is_object()) else { return };
    sync_cluster_ips(spec, old);
    if needs_cluster_ip(old) && !needs_cluster_ip(spec) {
        drop_unchanged(spec, old, &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"]);
    }
    drop_unused_traffic_policy(spec);

    keep_or_drop_node_ports(spec, old);
    match (needs_health_check(old), needs_health_check(spec)) {
        (true, true) if integer_or_zero(&spec["healthCheckNodePort"]) == 0 => {
            keep_old(spec, old, "healthCheckNodePort")
        }
        (true, false) => drop_unchanged(spec, old, &["healthCheckNodePort"]),
        _ => {}
    }

    if externally_accessible(old) && !externally_accessible(spec) {
        drop_unchanged(spec, old, &["externalTrafficPolicy"]);
    }
    if text(old, "type") == LOAD_BALANCER && text(spec, "type") != LOAD_BALANCER {
        drop_unchanged(spec, old, &["allocateLoadBalancerNodePorts", "loadBalancerClass"]);
    }
}

/// Removes fields that do not apply any more and that the client did not touch.
fn drop_unchanged(spec: &mut Value, old: &Value, fields: &[&str]) {
    for field in fields {
        if get(spec, field) == get(old, field) {
            remove(spec, field);
        }
    }
}

/// Keeps `clusterIP` and `clusterIPs` consistent: older clients set only the former.
/// Follows upstream's `normalizeClusterIPs`.
fn sync_cluster_ips(spec: &mut Value, old: &Value) {
    let keeps_cluster_ip = needs_cluster_ip(old) && needs_cluster_ip(spec);
    if keeps_cluster_ip && text(spec, "clusterIP").is_empty() {
        keep_old(spec, old, "clusterIP");
    }

    let same_cluster_ip = text(spec, "clusterIP") == text(old, "clusterIP");
    if string_items(&spec["clusterIPs"]).is_empty() && (keeps_cluster_ip || same_cluster_ip) {
        keep_old(spec, old, "clusterIPs");
    }
    if !same_cluster_ip && string_items(&spec["clusterIPs"]) == string_items(&old["clusterIPs"]) {
        match text(spec, "clusterIP").to_owned().as_str() {
            "" => {
                remove(spec, "clusterIPs");
            }
            address => set(spec, "clusterIPs", json!([address])),
        }
    }
}

/// Restores omitted node ports by port name, and drops them all when the new type has none and the client chose no new one.
fn keep_or_drop_node_ports(spec: &mut Value, old: &Value) {
    let requested = node_ports(spec);

    if needs_node_port(old) && needs_node_port(spec) {
        let old_by_name =
            BTreeMap::from_iter(items(old, "ports").map(|port| (text(port, "name"), node_port(port))));
        for port in each_mut(spec, "ports").filter(|port| node_port(port) == 0) {
            let allocated = old_by_name.get(text(port, "name")).copied().unwrap_or(0);
            if allocated != 0 && !requested.contains(&allocated) {
                set(port, "nodePort", allocated);
            }
        }
    } else if may_have_node_ports(old) && !may_have_node_ports(spec) && requested.is_subset(&node_ports(old))
    {
        for port in each_mut(spec, "ports") {
            remove(port, "nodePort");
        }
    }
}

fn may_have_node_ports(spec: &Value) -> bool {
    matches!(text(spec, "type"), NODE_PORT | LOAD_BALANCER)
}

/// 0 if the port has none.
fn node_port(port: &Value) -> i64 {
    integer_or_zero(&port["nodePort"])
}

fn node_ports(spec: &Value) -> BTreeSet<i64> {
    items(spec, "ports").map(node_port).filter(|number| *number != 0).collect_btree()
}

const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];
const TYPES: [&str; 4] = [CLUSTER_IP, EXTERNAL_NAME, LOAD_BALANCER, NODE_PORT];

/// Follows upstream's `validateService`.
pub(crate) fn validate(service: &Value, errors: &mut Errors) {
    let root = At::root(service);
    let spec = root.get("spec");
    let kind = spec.get("type").text();
    let headless =
        spec.get("clusterIP").text() == HEADLESS || spec.get("clusterIPs").texts().next() == Some(HEADLESS);
    validate_topology_annotations(&root.get("metadata").get("annotations"), errors);

    let ports = spec.get("ports");
    if ports.is_empty() && !headless && kind != EXTERNAL_NAME {
        ports.required(errors, "");
    }
    validate_by_type(&spec, kind, headless, errors);
    validate_ports(&ports, kind, errors);
    check::labels(&spec.get("selector"), errors);
    validate_affinity(&spec, errors);

    if kind != EXTERNAL_NAME {
        families::validate(&spec, errors);
    }
    for ip in spec.get("externalIPs").items() {
        if check::ip(&ip, errors) {
            super::validate_endpoint_ip(&ip, errors);
        }
    }

    // Upstream spells the field with a capital letter, and allows spaces around a range.
    let ranges =
        spec.child_with_value("LoadBalancerSourceRanges", spec.get("loadBalancerSourceRanges").value());
    for range in ranges.items() {
        if let Some(problem) = check::cidr_problem(range.text().trim()) {
            range.invalid_as(errors, range.text().trim(), problem);
        }
    }

    check::required_one_of(&spec.get("type"), &TYPES, errors);
    validate_policies(&spec, kind, errors);
}

fn validate_topology_annotations(annotations: &At, errors: &mut Errors) {
    const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    let mode = annotations.key("service.kubernetes.io/topology-mode");
    let hints = annotations.key(HINTS);
    if mode.is_set() && hints.is_set() && mode.text() != hints.text() {
        mode.invalid(errors, format!("must match annotations[{HINTS}] when both are specified"));
    }
}

fn validate_by_type(spec: &At, kind: &str, headless: bool, errors: &mut Errors) {
    let cluster_ips = spec.get("clusterIPs");
    match kind {
        LOAD_BALANCER | NODE_PORT if headless => {
            let detail = format!("may not be set to 'None' for {kind} services");
            cluster_ips.index(0).invalid_as(errors, HEADLESS, detail);
        }
        EXTERNAL_NAME => {
            for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
                if spec.get(field).is_set() {
                    spec.get(field).forbidden(errors, "may not be set for ExternalName services");
                }
            }

            let name = spec.get("externalName");
            let domain = name.text().strip_suffix('.').unwrap_or(name.text());
            if domain.is_empty() {
                name.required(errors, "");
            } else {
                for message in names::is_dns1123_subdomain(domain) {
                    name.invalid_as(errors, domain, message);
                }
            }
        }
        _ => {}
    }
}

fn validate_ports(ports: &At, kind: &str, errors: &mut Errors) {
    let mut seen_names = BTreeSet::new();
    let mut seen_node_ports = BTreeSet::new();
    let mut seen_ports = BTreeSet::new();

    for port in ports.items() {
        let name = port.get("name");
        let number = port.get("port");
        let protocol = port.get("protocol");
        if name.is_empty() && ports.len() > 1 {
            name.required(errors, "");
        } else if !name.is_empty() {
            name.all_invalid(errors, names::is_dns1123_label(name.text()));
            if !seen_names.insert(name.text()) {
                name.duplicate(errors);
            }
        }

        check::port_number(&number, errors);
        check::required_one_of(&protocol, &PROTOCOLS, errors);
        check::port(&port.get("targetPort"), errors);
        check::name_if_set(&port.get("appProtocol"), names::is_qualified_name, errors);

        let node_port = port.get("nodePort");
        if let Some(requested) = node_port.int().filter(|n| *n != 0) {
            if kind == CLUSTER_IP {
                node_port.forbidden(errors, "may not be used when `type` is 'ClusterIP'");
            }
            if !seen_node_ports.insert((requested, protocol.text())) {
                node_port.duplicate(errors);
            }
        }

        if !seen_ports.insert((number.int(), protocol.text())) {
            port.duplicate_as(
                errors,
                json!({"port": number.int().unwrap_or(0), "protocol": protocol.text()}),
            );
        }
    }
}

fn validate_affinity(spec: &At, errors: &mut Errors) {
    let affinity = spec.get("sessionAffinity");
    check::required_one_of(&affinity, &["ClientIP", "None"], errors);

    let config = spec.get("sessionAffinityConfig");
    if affinity.text() == "ClientIP" {
        let client = config.get("clientIP");
        let timeout = client.get("timeoutSeconds");
        match timeout.int() {
            None => timeout.required(errors, "when session affinity type is ClientIP"),
            Some(1..=86_400) => {}
            Some(_) => timeout.invalid(errors, "must be greater than 0 and less than 86400"),
        }
    }
}

const TRAFFIC_POLICIES: [&str; 2] = ["Cluster", "Local"];

fn validate_policies(spec: &At, kind: &str, errors: &mut Errors) {
    let allocate = spec.get("allocateLoadBalancerNodePorts");
    if kind == LOAD_BALANCER && !allocate.is_set() {
        allocate.required(errors, "");
    } else if kind != LOAD_BALANCER && allocate.is_set() {
        allocate.forbidden(errors, "may only be used when `type` is 'LoadBalancer'");
    }

    let class = spec.get("loadBalancerClass");
    if kind != LOAD_BALANCER && class.is_set() {
        class.forbidden(errors, "may only be used when `type` is 'LoadBalancer'");
    } else {
        check::name_if_set(&class, names::is_qualified_name, errors);
    }

    let external = spec.get("externalTrafficPolicy");
    let accessible = spec.value().is_some_and(externally_accessible);
    if accessible {
        check::required_one_of(&external, &TRAFFIC_POLICIES, errors);
    } else if !external.is_empty() {
        external.invalid(errors, "may only be set for externally-accessible services");
    }
    check::one_of(&spec.get("internalTrafficPolicy"), &TRAFFIC_POLICIES, errors);
    let distribution = ["PreferClose", "PreferSameZone", "PreferSameNode"];
    check::one_of(&spec.get("trafficDistribution"), &distribution, errors);

    let health_check_port = spec.get("healthCheckNodePort");
    if health_check_port.int().is_some_and(|port| port != 0) {
        if kind == LOAD_BALANCER && external.text() == "Local" {
            check::port_number(&health_check_port, errors);
        } else {
            let detail =
                "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
            health_check_port.invalid(errors, detail);
        }
    }
}

pub(crate) fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    source_ranges::validate_update(new, old, errors);

    let new = At::root(new);
    let old = At::root(old);
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    families::validate_change(&spec, &old_spec, errors);

    let class = spec.get("loadBalancerClass");
    let old_class = old_spec.get("loadBalancerClass");
    let stays_load_balancer =
        spec.get("type").text() == LOAD_BALANCER && old_spec.get("type").text() == LOAD_BALANCER;
    if stays_load_balancer && !check::equal_ignoring_empty(class.value(), old_class.value()) {
        class.invalid(errors, "may not change once set");
    }

    let health_check_port = spec.get("healthCheckNodePort");
    let keeps_health_check =
        [&spec, &old_spec].iter().all(|spec| spec.value().is_some_and(needs_health_check));
    if keeps_health_check && health_check_port.int() != old_spec.get("healthCheckNodePort").int() {
        health_check_port.forbidden(errors, check::IMMUTABLE);
    }
}

/// Follows upstream's `ValidateLoadBalancerStatus`.
pub(crate) fn validate_status(new: &Value, _: &Value, errors: &mut Errors) {
    let list = At::named("status.loadBalancer.ingress", &new["status"]["loadBalancer"]["ingress"]);
    if !list.is_empty() && text(&new["spec"], "type") != LOAD_BALANCER {
        return list.forbidden(errors, "may only be used when `spec.type` is 'LoadBalancer'");
    }

    for ingress in list.items() {
        let ip = ingress.get("ip");
        let mode = ingress.get("ipMode");
        let hostname = ingress.get("hostname");
        if !ip.is_empty() {
            check::ip(&ip, errors);
            check::one_of(&mode, &["Proxy", "VIP"], errors);
        } else if mode.is_set() {
            mode.forbidden(errors, "may not be specified when `ip` is not set");
        }

        check::name(&hostname, names::is_dns1123_subdomain, errors);
        if check::parse_sloppy_ip(hostname.text()).is_some() {
            hostname.invalid(errors, "must be a DNS name, not an IP address");
        }
    }
}
