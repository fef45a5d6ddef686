//! Validation of the kinds of `networking.k8s.io`.

use api_machinery::field::{Errors, Path};
use api_machinery::names;
use ipnet::IpNet;
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::fill::text;

const MAX_CONTROLLER_BYTES: usize = 250;
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

pub(super) fn class_update(new: &Value, old: &Value, errors: &mut Errors) {
    let controller = At::named("spec.controller", &new["spec"]["controller"]);
    if controller.text() != text(&old["spec"], "controller") {
        controller.invalid_text(errors, check::IMMUTABLE);
    }
}

pub(super) fn address_update(new: &Value, old: &Value, errors: &mut Errors) {
    check::immutable(
        &At::root(new).get("spec").get("parentRef"),
        &At::root(old).get("spec").get("parentRef"),
        errors,
    );
}

/// Follows upstream's `validateIngressClassSpec`.
pub(super) fn class(class: &Value, errors: &mut Errors) {
    let root = At::root(class);
    let spec = root.get("spec");
    let controller = spec.get("controller");
    if controller.must_be_set(errors) {
        if controller.text().len() > MAX_CONTROLLER_BYTES {
            controller.too_long(errors, MAX_CONTROLLER_BYTES);
        }
        validate_domain_prefixed_path(&controller, errors);
    }

    let parameters = spec.get("parameters");
    if !parameters.is_set() {
        return;
    }
    validate_object_reference(&parameters, errors);

    let scope = parameters.get("scope");
    let namespace = parameters.get("namespace");
    match scope.text() {
        "Namespace" if namespace.is_set() => {
            namespace.all_invalid(errors, names::is_dns1123_label(namespace.text()));
        }
        "Namespace" => namespace.required(errors, "`parameters.scope` is set to 'Namespace'"),
        "Cluster" if namespace.is_set() => {
            namespace.forbidden(errors, "`parameters.scope` is set to 'Cluster'");
        }
        "Cluster" => {}
        _ => scope.not_supported(errors, &["Cluster", "Namespace"]),
    }
}

fn validate_object_reference(reference: &At, errors: &mut Errors) {
    check::name_if_set(&reference.get("apiGroup"), names::is_dns1123_subdomain, errors);
    check::required_name(&reference.get("kind"), names::is_path_segment, errors);
    check::required_name(&reference.get("name"), names::is_path_segment, errors);
}

/// A name such as `example.com/controller`.
pub(crate) fn validate_domain_prefixed_path(at: &At, errors: &mut Errors) {
    const PATH: &str = r"[A-Za-z0-9/\-._~%!$&'()*+,;=:]+";

    if !at.must_be_set(errors) {
        return;
    }
    let (domain, path) = at.text().split_once('/').unwrap_or_default();
    if domain.is_empty() || path.is_empty() {
        return at.invalid(errors, "must be a domain-prefixed path (such as \"acme.io/foo\")");
    }

    for message in names::is_dns1123_subdomain(domain) {
        at.invalid_as(errors, domain, message);
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte);
    if !path.bytes().all(allowed) {
        at.invalid_as(errors, path, format!("Invalid path (regex used for validation is '{PATH}')"));
    }
}

/// Follows upstream's `ValidateIngressSpec`.
pub(super) fn ingress(ingress: &Value, errors: &mut Errors) {
    let root = At::root(ingress);
    let spec = root.get("spec");
    let rules = spec.get("rules");
    let backend = spec.get("defaultBackend");

    if rules.is_empty() && !backend.is_set() {
        spec.invalid_as(
            errors,
            rules.value().cloned(),
            "either `defaultBackend` or `rules` must be specified",
        );
    }
    if backend.is_set() {
        validate_ingress_backend(&backend, errors);
    }

    for rule in rules.items() {
        let host = rule.get("host");
        validate_not_an_address(&host, errors);
        if !host.is_empty() {
            validate_ingress_host(&host, errors);
        }

        let http = rule.get("http");
        let paths = http.get("paths");
        if http.is_set() {
            paths.must_be_set(errors);
        }
        for path in paths.items() {
            validate_ingress_path(&path, errors);
        }
    }

    for tls in spec.get("tls").items() {
        for host in tls.get("hosts").items() {
            validate_ingress_host(&host, errors);
        }
        check::name(&tls.get("secretName"), names::is_dns1123_subdomain, errors);
    }

    check::name_if_set(&spec.get("ingressClassName"), names::is_dns1123_subdomain, errors);
}

/// The deprecated class annotation must equal `ingressClassName`.
pub(super) fn new_ingress(ingress: &Value, errors: &mut Errors) {
    let root = At::root(ingress);
    let spec = root.get("spec");
    let metadata = root.get("metadata");
    let class = spec.get("ingressClassName");
    let annotations = metadata.get("annotations");
    let annotation = annotations.key(CLASS_ANNOTATION);

    if annotation.is_set() && class.is_set() && annotation.text() != class.text() {
        let path = format!("annotations.{CLASS_ANNOTATION}");
        let detail = "must match `ingressClassName` when both are specified";
        errors.invalid(&Path::new(&path), annotation.text(), detail);
    }
}

pub(super) fn ingress_status(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    let balancer = status.get("loadBalancer");
    for ingress in balancer.get("ingress").items() {
        let ip = ingress.get("ip");
        let host = ingress.get("hostname");
        if !ip.is_empty() {
            check::ip(&ip, errors);
        }
        check::name(&host, names::is_dns1123_subdomain, errors);
        validate_not_an_address(&host, errors);
    }
}

fn validate_not_an_address(host: &At, errors: &mut Errors) {
    if check::parse_sloppy_ip(host.text()).is_some() {
        host.invalid(errors, "must be a DNS name, not an IP address");
    }
}

fn validate_ingress_host(host: &At, errors: &mut Errors) {
    let check = if host.text().contains('*') {
        names::is_wildcard_dns1123_subdomain
    } else {
        names::is_dns1123_subdomain
    };
    host.all_invalid(errors, check(host.text()));
}

/// Follows upstream's `validateHTTPIngressPath`.
fn validate_ingress_path(path: &At, errors: &mut Errors) {
    let kind = path.get("pathType");
    if !kind.is_set() {
        return kind.required(errors, "pathType must be specified");
    }

    let url_path = path.get("path");
    match kind.text() {
        "Exact" | "Prefix" => {
            if !url_path.text().starts_with('/') {
                url_path.invalid_text(errors, "must be an absolute path");
            }
            for forbidden in ["//", "/./", "/../", "%2f", "%2F"] {
                if url_path.text().contains(forbidden) {
                    url_path.invalid(errors, format!("must not contain '{forbidden}'"));
                }
            }
            for forbidden in ["/..", "/."] {
                if url_path.text().ends_with(forbidden) {
                    url_path.invalid(errors, format!("cannot end with '{forbidden}'"));
                }
            }
        }
        "ImplementationSpecific" => {
            if !url_path.is_empty() && !url_path.text().starts_with('/') {
                url_path.invalid(errors, "must be an absolute path");
            }
        }
        _ => kind.not_supported(errors, &["Exact", "ImplementationSpecific", "Prefix"]),
    }

    validate_ingress_backend(&path.get("backend"), errors);
}

fn validate_ingress_backend(backend: &At, errors: &mut Errors) {
    let service = backend.get("service");
    let resource = backend.get("resource");
    match (service.is_set(), resource.is_set()) {
        (true, true) => backend.invalid_as(errors, "", "cannot set both resource and service backends"),
        (false, false) => backend.invalid_as(errors, "", "resource or service backend is required"),
        (false, true) => validate_object_reference(&resource, errors),
        (true, false) => {
            let name = service.get("name");
            let port = service.get("port");
            check::required_name(&name, names::is_dns1123_label, errors);

            let by_name = port.get("name");
            let by_number = port.get("number");
            match (by_name.is_empty(), by_number.int().unwrap_or(0) == 0) {
                (true, true) => backend.required(errors, "port name or number is required"),
                (false, false) => backend.invalid_as(errors, "", "cannot set both port name & port number"),
                (false, true) => by_name.all_invalid(errors, names::is_valid_port_name(by_name.text())),
                (true, false) => check::port_number(&by_number, errors),
            }
        }
    }
}

/// Follows upstream's `ValidateNetworkPolicySpec`.
pub(super) fn policy(policy: &Value, errors: &mut Errors) {
    let root = At::root(policy);
    let spec = root.get("spec");
    check::label_selector(&spec.get("podSelector"), errors);

    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            for port in rule.get("ports").items() {
                validate_policy_port(&port, errors);
            }
            for peer in rule.get(peers).items() {
                validate_policy_peer(&peer, errors);
            }
        }
    }

    let types = spec.get("policyTypes");
    if types.len() > 2 {
        return types.invalid(errors, "may not specify more than two policyTypes");
    }
    for kind in types.items() {
        check::supported(&kind, &["Ingress", "Egress"], errors);
    }
}

fn validate_policy_port(port: &At, errors: &mut Errors) {
    let protocol = port.get("protocol");
    let first = port.get("port");
    let last = port.get("endPort");
    check::one_of(&protocol, &["TCP", "UDP", "SCTP"], errors);

    match first.value() {
        Some(Value::Number(_)) => {
            check::port_number(&first, errors);
            if last.is_set() && last.int() < first.int() {
                last.invalid_as(errors, first.int(), "must be greater than or equal to `port`");
            }
            if last.is_set() {
                check::port_number(&last, errors);
            }
        }
        Some(_) => {
            if last.is_set() {
                last.invalid(errors, "may not be specified when `port` is non-numeric");
            }
            check::port(&first, errors);
        }
        None if last.is_set() => last.invalid(errors, "may not be specified when `port` is not specified"),
        None => {}
    }
}

fn validate_policy_peer(peer: &At, errors: &mut Errors) {
    let pods = peer.get("podSelector");
    let namespaces = peer.get("namespaceSelector");
    let block = peer.get("ipBlock");
    check::label_selector(&pods, errors);
    check::label_selector(&namespaces, errors);
    if block.is_set() {
        validate_ip_block(&block, errors);
    }

    let selected = pods.is_set() || namespaces.is_set();
    if !selected && !block.is_set() {
        peer.required(errors, "must specify a peer");
    } else if selected && block.is_set() {
        peer.forbidden(errors, "may not specify both ipBlock and another peer");
    }
}

fn validate_ip_block(block: &At, errors: &mut Errors) {
    let range = block.get("cidr");
    if !range.must_be_set(errors) {
        return;
    }
    check::cidr(&range, errors);
    let Some(net) = check::parse_cidr(range.text()) else { return };

    for except in block.get("except").items() {
        check::cidr(&except, errors);
        let is_outside = |inner: IpNet| inner.prefix_len() <= net.prefix_len() || !net.contains(&inner);
        if check::parse_cidr(except.text()).is_some_and(is_outside) {
            except.invalid(errors, "must be a strict subset of `cidr`");
        }
    }
}

pub(super) fn address(address: &Value, errors: &mut Errors) {
    let root = At::root(address);
    let spec = root.get("spec");
    let parent = spec.get("parentRef");
    if !parent.is_set() {
        return parent.required(errors, "");
    }

    // The group is optional, because Services are in the core group.
    check::name(&parent.get("group"), names::is_dns1123_subdomain, errors);
    check::required_name(&parent.get("resource"), names::is_path_segment, errors);
    check::required_name(&parent.get("name"), names::is_path_segment, errors);
    check::name(&parent.get("namespace"), names::is_path_segment, errors);
}

/// Follows upstream's `validateServiceCIDRSpec`.
pub(super) fn service_cidr(object: &Value, errors: &mut Errors) {
    let root = At::root(object);
    let spec = root.get("spec");
    let ranges = spec.get("cidrs");
    match ranges.len() {
        0 => return ranges.required(errors, "at least one CIDR required"),
        1 | 2 => {}
        _ => return ranges.invalid_as(errors, spec.value().cloned(), "may only hold up to 2 values"),
    }

    for range in ranges.items() {
        validate_canonical_cidr(&range, errors);
    }

    let families: Vec<bool> =
        ranges.texts().filter_map(check::parse_cidr).map(|net| net.addr().is_ipv4()).collect();
    if let [first, second] = families[..]
        && first == second
    {
        let detail =
            "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        ranges.invalid(errors, detail);
    }
}

fn validate_canonical_cidr(range: &At, errors: &mut Errors) {
    if check::cidr(range, errors)
        && let Some(net) = check::parse_cidr(range.text())
        && net.to_string() != range.text()
    {
        range.invalid(errors, format!("must be in canonical form (\"{net}\")"));
    }
}

/// The CIDRs are immutable, except that one of the other family may be added.
pub(super) fn service_cidr_update(new: &Value, old: &Value, errors: &mut Errors) {
    let ranges = At::named("spec.cidrs", &new["spec"]["cidrs"]);
    let old_ranges = At::named("spec.cidrs", &old["spec"]["cidrs"]);
    let becomes_dual_stack = old_ranges.len() == 1 && ranges.len() == 2;
    if ranges.len() != old_ranges.len() && !becomes_dual_stack {
        return ranges.invalid(errors, check::IMMUTABLE);
    }

    for (range, old_range) in ranges.items().zip(old_ranges.items()) {
        check::immutable(&range, &old_range, errors);
    }
    if becomes_dual_stack {
        service_cidr(new, errors);
    }
}
