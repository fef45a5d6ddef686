//! Reads the load balancer settings of a Service. Pure.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use small_code::StableSort;

use super::{digest, is_name};
use crate::provider::{Ingress, LoadBalancerSpec, ProviderError, ProviderResult, ServiceId};
use crate::request::printable;

pub(crate) const PROTOCOLS: [&str; 2] = ["TCP", "UDP"];
/// The path of both of kube-proxy's health checks.
pub(crate) const HEALTH_PATH: &str = "/healthz";
/// The port of kube-proxy's own health check.
const PROXY_HEALTH_PORT: u16 = 10256;

/// The name prefix of all of a Service's resources.
pub(crate) fn resource_prefix(cluster: &str, service: &ServiceId) -> String {
    format!("skiff-{}", digest(&[cluster, &service.uid], 24))
}

pub(crate) fn annotation<'a>(spec: &'a LoadBalancerSpec, name: &str) -> Option<&'a str> {
    spec.annotations.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
}

/// The error for a field or an annotation.
pub(crate) fn invalid_value(name: &str, value: &str, expected: &str) -> ProviderError {
    ProviderError::Permanent(printable(&format!("{name} must be {expected}, not {value:?}")))
}

/// An annotation that names a resource.
pub(crate) fn name_annotation<'a>(spec: &'a LoadBalancerSpec, name: &str) -> ProviderResult<Option<&'a str>> {
    match annotation(spec, name) {
        Some(value) if !is_name(value) => Err(invalid_value(name, value, "one name")),
        value => Ok(value),
    }
}

pub(crate) fn flag_annotation(spec: &LoadBalancerSpec, name: &str) -> ProviderResult<bool> {
    let Some(value) = annotation(spec, name) else { return Ok(false) };
    value.to_ascii_lowercase().parse().map_err(|_| invalid_value(name, value, "true or false"))
}

/// Validates a requested address.
pub(crate) fn validate_ipv4<'a>(name: &str, value: Option<&'a str>) -> ProviderResult<Option<&'a str>> {
    match value {
        Some(value) if value.parse::<Ipv4Addr>().is_err() => {
            Err(invalid_value(name, value, "an IPv4 address"))
        }
        value => Ok(value),
    }
}

pub(crate) fn check_protocols(spec: &LoadBalancerSpec) -> ProviderResult<()> {
    match spec.ports.iter().find(|port| !PROTOCOLS.contains(&port.protocol.as_str())) {
        Some(port) => Err(invalid_value("spec.ports[].protocol", &port.protocol, "TCP or UDP")),
        None => Ok(()),
    }
}

/// The ports of one protocol, in order.
pub(crate) fn ports(spec: &LoadBalancerSpec, protocol: &str) -> Vec<u16> {
    let mut ports: Vec<u16> =
        spec.ports.iter().filter(|port| port.protocol == protocol).map(|port| port.port).collect();
    ports.stable_sort();
    ports
}

/// Ordered ports as `80` and `8000-8002`, since firewall rules hold few entries.
pub(crate) fn port_ranges(ports: &[u16]) -> Vec<String> {
    let runs = ports.chunk_by(|one, next| one.checked_add(1) == Some(*next));
    runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    })
    .collect()
}

pub(crate) fn health_port(spec: &LoadBalancerSpec) -> u16 {
    spec.health_check_port.unwrap_or(PROXY_HEALTH_PORT)
}

/// The valid IPv4 ranges among `ranges`, without overlaps.
pub(crate) fn valid_ranges(ranges: &[String]) -> Vec<String> {
    let valid: Vec<Ipv4Net> = ranges.iter().filter_map(|range| range.parse::<Ipv4Net>().ok()).collect();
    Ipv4Net::aggregate(&valid).iter().map(Ipv4Net::to_string).collect()
}

/// Warns of invalid `ranges`, and of annotations under `prefixes` that are not `supported`.
pub(crate) fn warnings(
    spec: &LoadBalancerSpec,
    ranges: &[String],
    prefixes: &[&str],
    supported: &[&str],
) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(range) = ranges.iter().find(|range| range.parse::<Ipv4Net>().is_err()) {
        let range: String = range.chars().take(64).collect();
        warnings.push(format!("Source range {range:?} is not an IPv4 CIDR and admits no client"));
    }

    let mut ignored: Vec<&str> = spec.annotations.keys().map(String::as_str).collect();
    ignored
        .retain(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)) && !supported.contains(name));

    // Several names share a message, because the recorder combines many similar events into one.
    for names in ignored.chunks(8) {
        warnings.push(format!("Not supported, and ignored by the load balancer: {}", names.join(", ")));
    }
    warnings
}

/// The status for the address that the cloud reported.
pub(crate) fn ingress(address: &str) -> ProviderResult<Vec<Ingress>> {
    let Ok(ip) = address.parse() else {
        return Err(ProviderError::Transient("the load balancer has no address yet".to_owned()));
    };
    Ok(vec![Ingress { ip: Some(ip), hostname: None }])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_ranges_are_merged() {
        assert_eq!(port_ranges(&[80, 443, 444, 445, 65535]), ["80", "443-445", "65535"]);
        let ranges =
            ["10.1.2.3/16", "10.1.4.0/24", "2001:db8::/32", "nonsense", "192.0.2.1/32"].map(str::to_owned);
        assert_eq!(valid_ranges(&ranges), ["10.1.0.0/16", "192.0.2.1/32"]);
    }
}
