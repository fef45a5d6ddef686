//! The settings that a Service's annotations give its load balancer, apart from who may reach it. Pure.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::provider::{LoadBalancerPort, LoadBalancerSpec, ProviderError, ProviderResult};

pub(super) const PREFIX: &str = "service.beta.kubernetes.io/aws-load-balancer-";
/// The annotations that take effect here, without [`PREFIX`].
pub(super) const SUPPORTED: [&str; 24] = [
    "access-log-enabled",
    "access-log-s3-bucket-name",
    "access-log-s3-bucket-prefix",
    "additional-resource-tags",
    "attributes",
    "backend-protocol",
    "cross-zone-load-balancing-enabled",
    "eip-allocations",
    "healthcheck-healthy-threshold",
    "healthcheck-interval",
    "healthcheck-path",
    "healthcheck-port",
    "healthcheck-protocol",
    "healthcheck-success-codes",
    "healthcheck-timeout",
    "healthcheck-unhealthy-threshold",
    "private-ipv4-addresses",
    "proxy-protocol",
    "ssl-cert",
    "ssl-negotiation-policy",
    "ssl-ports",
    "subnets",
    "target-group-attributes",
    "target-node-labels",
];
/// ELB's default for the HTTP health checks of network load balancers.
pub(super) const DEFAULT_SUCCESS_CODES: &str = "200-399";
/// The most entries of a list. AWS allows no more tags either.
const MAX_ENTRIES: usize = 50;
/// The port that stands for a node's health where the Service's own port is UDP, which cannot be checked.
const KUBELET_PORT: &str = "10250";

pub(super) type Pairs = BTreeMap<String, String>;

/// The trimmed value of an annotation, unless it is empty.
pub(super) fn annotation<'a>(spec: &'a LoadBalancerSpec, suffix: &str) -> Option<&'a str> {
    let value = spec.annotations.get(&format!("{PREFIX}{suffix}"))?.trim();
    if value.is_empty() { None } else { Some(value) }
}

pub(super) fn invalid_annotation(suffix: &str, problem: &str) -> ProviderError {
    ProviderError::Permanent(format!("annotation {PREFIX}{suffix} {problem}"))
}

fn parse_list(spec: &LoadBalancerSpec, suffix: &str) -> ProviderResult<Vec<String>> {
    let entries = annotation(spec, suffix).unwrap_or_default().split(',').map(str::trim);
    let entries: Vec<String> = entries.filter(|entry| !entry.is_empty()).map(str::to_owned).collect();
    if entries.len() > MAX_ENTRIES {
        return Err(invalid_annotation(suffix, &format!("has more than {MAX_ENTRIES} entries")));
    }
    Ok(entries)
}

/// A list of `KEY=VALUE`. A bare key has an empty value.
fn parse_pairs(spec: &LoadBalancerSpec, suffix: &str) -> ProviderResult<Pairs> {
    let mut pairs = Pairs::new();
    for entry in parse_list(spec, suffix)? {
        let (key, value) = entry.split_once('=').unwrap_or((&entry, ""));
        if key.is_empty() {
            return Err(invalid_annotation(suffix, "must be a list of KEY=VALUE"));
        }
        pairs.insert(key.trim().to_owned(), value.trim().to_owned());
    }
    Ok(pairs)
}

/// The value in lower case, which must be one of `allowed`.
fn parse_choice(spec: &LoadBalancerSpec, suffix: &str, allowed: &[&str]) -> ProviderResult<Option<String>> {
    match annotation(spec, suffix).map(str::to_ascii_lowercase) {
        Some(value) if !allowed.contains(&value.as_str()) => {
            Err(invalid_annotation(suffix, &format!("must be one of: {}", allowed.join(", "))))
        }
        value => Ok(value),
    }
}

fn parse_number(
    spec: &LoadBalancerSpec,
    suffix: &str,
    range: RangeInclusive<u16>,
    default: u16,
) -> ProviderResult<u16> {
    let Some(text) = annotation(spec, suffix) else { return Ok(default) };
    if let Ok(number) = text.parse()
        && range.contains(&number)
    {
        return Ok(number);
    }
    Err(invalid_annotation(suffix, &format!("must be a number from {} to {}", range.start(), range.end())))
}

/// What a port's listener and target group look like.
#[derive(Debug)]
pub(super) struct PortSettings {
    pub port: LoadBalancerPort,
    /// `TCP`, `UDP` or `TLS`.
    pub listener_protocol: String,
    pub target_protocol: String,
    /// The parameters of the target group's health check.
    pub health_check: Vec<(&'static str, String)>,
}

/// The validated annotations.
#[derive(Debug)]
pub(super) struct Settings {
    pub ports: Vec<PortSettings>,
    /// The certificates of TLS listeners, the default one first.
    pub certificates: Vec<String>,
    pub tls_policy: Option<String>,
    pub attributes: Pairs,
    pub target_group_attributes: Pairs,
    pub tags: Pairs,
    /// IDs or `Name` tags.
    pub subnets: Vec<String>,
    pub addresses: Option<FixedAddresses>,
}

/// The Elastic IPs or the private addresses that a Service requests.
#[derive(Debug)]
pub(super) struct FixedAddresses {
    /// The field of a subnet mapping that takes them.
    pub field: &'static str,
    /// One for each subnet, in the same order.
    pub values: Vec<String>,
}

impl Settings {
    pub fn from_spec(spec: &LoadBalancerSpec) -> ProviderResult<Self> {
        let certificates = parse_list(spec, "ssl-cert")?;
        let tags = parse_pairs(spec, "additional-resource-tags")?;
        if tags.keys().any(|key| key.starts_with("kubernetes.io/") || key.starts_with("skiff.dev/")) {
            return Err(invalid_annotation(
                "additional-resource-tags",
                "must not set tags below kubernetes.io/ or skiff.dev/",
            ));
        }
        let addresses = fixed_addresses(spec)?;

        Ok(Self {
            ports: port_settings(spec, !certificates.is_empty())?,
            certificates,
            tls_policy: annotation(spec, "ssl-negotiation-policy").map(str::to_owned),
            attributes: balancer_attributes(spec)?,
            target_group_attributes: target_group_attributes(spec)?,
            tags,
            subnets: parse_list(spec, "subnets")?,
            addresses,
        })
    }
}

fn fixed_addresses(spec: &LoadBalancerSpec) -> ProviderResult<Option<FixedAddresses>> {
    let public = parse_list(spec, "eip-allocations")?;
    let private = parse_list(spec, "private-ipv4-addresses")?;

    if public.is_empty() && private.is_empty() {
        Ok(None)
    } else if private.is_empty() {
        Ok(Some(FixedAddresses { field: "AllocationId", values: public }))
    } else if public.is_empty() {
        Ok(Some(FixedAddresses { field: "PrivateIPv4Address", values: private }))
    } else {
        Err(invalid_annotation("eip-allocations", "cannot be combined with private-ipv4-addresses"))
    }
}

/// Whether an entry of `ssl-ports` means this port.
fn selects_port(entry: &str, port: &LoadBalancerPort) -> bool {
    port.protocol == "TCP" && (entry == "*" || entry == port.name || entry == port.port.to_string())
}

fn selects_any(entry: &str, spec: &LoadBalancerSpec) -> bool {
    spec.ports.iter().any(|port| selects_port(entry, port))
}

fn port_settings(spec: &LoadBalancerSpec, has_certificate: bool) -> ProviderResult<Vec<PortSettings>> {
    let selected = parse_list(spec, "ssl-ports")?;
    // A misspelt port must not be served without TLS. Charts often list further ports, which only give an event.
    if has_certificate && !selected.is_empty() && !selected.iter().any(|entry| selects_any(entry, spec)) {
        return Err(invalid_annotation("ssl-ports", "must list names or numbers of the Service's TCP ports"));
    }

    let backend = parse_choice(spec, "backend-protocol", &["tcp", "http", "ssl", "https"])?;
    let encrypts_backend = matches!(backend.as_deref(), Some("ssl" | "https"));

    let mut settings = Vec::new();
    for port in &spec.ports {
        let is_selected = selected.is_empty() || selected.iter().any(|entry| selects_port(entry, port));
        let is_tls = has_certificate && port.protocol == "TCP" && is_selected;
        let protocol = |tls: bool| if tls { "TLS".to_owned() } else { port.protocol.clone() };
        settings.push(PortSettings {
            port: port.clone(),
            listener_protocol: protocol(is_tls),
            target_protocol: protocol(is_tls && encrypts_backend),
            health_check: health_check(spec, port)?,
        });
    }
    Ok(settings)
}

/// By default, nodes are checked by the Service's own health check, or by connecting to the node port.
fn health_check(
    spec: &LoadBalancerSpec,
    port: &LoadBalancerPort,
) -> ProviderResult<Vec<(&'static str, String)>> {
    let (default_protocol, default_port) = match (spec.health_check_port, port.protocol.as_str()) {
        (Some(check), _) => ("HTTP", check.to_string()),
        (None, "UDP") => ("TCP", KUBELET_PORT.to_owned()),
        (None, _) => ("TCP", "traffic-port".to_owned()),
    };
    let protocol = parse_choice(spec, "healthcheck-protocol", &["tcp", "http", "https"])?;
    let protocol = protocol.as_deref().unwrap_or(default_protocol).to_ascii_uppercase();
    let check_port = match annotation(spec, "healthcheck-port") {
        None => default_port,
        Some("traffic-port") => "traffic-port".to_owned(),
        Some(_) => parse_number(spec, "healthcheck-port", 1..=u16::MAX, 0)?.to_string(),
    };

    let interval = parse_number(spec, "healthcheck-interval", 5..=300, 30)?;
    let timeout = parse_number(spec, "healthcheck-timeout", 2..=120, (interval - 1).min(10))?;
    let healthy_threshold = parse_number(spec, "healthcheck-healthy-threshold", 2..=10, 5)?;
    let unhealthy_threshold = parse_number(spec, "healthcheck-unhealthy-threshold", 2..=10, 2)?;
    let mut check = vec![
        ("HealthCheckPort", check_port),
        ("HealthCheckIntervalSeconds", interval.to_string()),
        ("HealthCheckTimeoutSeconds", timeout.to_string()),
        ("HealthyThresholdCount", healthy_threshold.to_string()),
        ("UnhealthyThresholdCount", unhealthy_threshold.to_string()),
    ];

    let path = annotation(spec, "healthcheck-path");
    let codes = annotation(spec, "healthcheck-success-codes");
    if protocol != "TCP" {
        let default_path = if spec.health_check_port.is_some() { "/healthz" } else { "/" };
        check.push(("HealthCheckPath", path.unwrap_or(default_path).to_owned()));
        check.push(("Matcher.HttpCode", codes.unwrap_or(DEFAULT_SUCCESS_CODES).to_owned()));
    }
    check.push(("HealthCheckProtocol", protocol));
    Ok(check)
}

/// Describes the annotations that lack another one, or a port, to take full effect.
pub(super) fn incomplete_warnings(spec: &LoadBalancerSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    if annotation(spec, "ssl-cert").is_none() {
        warn_of_unused(spec, &["ssl-ports", "ssl-negotiation-policy"], "ssl-cert", &mut warnings);
    }

    let checks_http = match annotation(spec, "healthcheck-protocol") {
        Some(protocol) => !protocol.eq_ignore_ascii_case("tcp"),
        None => spec.health_check_port.is_some(),
    };
    if !checks_http {
        let http_only = ["healthcheck-path", "healthcheck-success-codes"];
        warn_of_unused(spec, &http_only, "healthcheck-protocol http or https", &mut warnings);
    }

    if let Ok(entries) = parse_list(spec, "ssl-ports")
        && !entries.iter().all(|entry| selects_any(entry, spec))
    {
        warnings.push(format!("{PREFIX}ssl-ports lists a port that is not among the Service's TCP ports"));
    }
    warnings
}

fn warn_of_unused(spec: &LoadBalancerSpec, suffixes: &[&str], needed: &str, warnings: &mut Vec<String>) {
    for suffix in suffixes {
        if annotation(spec, suffix).is_some() {
            warnings.push(format!("{PREFIX}{suffix} has no effect without {PREFIX}{needed}"));
        }
    }
}

/// Switches that have an annotation of their own are off without it. Other attributes keep their last value.
fn balancer_attributes(spec: &LoadBalancerSpec) -> ProviderResult<Pairs> {
    let mut attributes = parse_pairs(spec, "attributes")?;
    for (suffix, key) in [
        ("cross-zone-load-balancing-enabled", "load_balancing.cross_zone.enabled"),
        ("access-log-enabled", "access_logs.s3.enabled"),
    ] {
        let value = parse_choice(spec, suffix, &["true", "false"])?.or(attributes.remove(key));
        attributes.insert(key.to_owned(), value.unwrap_or_else(|| "false".to_owned()));
    }

    for (suffix, key) in [
        ("access-log-s3-bucket-name", "access_logs.s3.bucket"),
        ("access-log-s3-bucket-prefix", "access_logs.s3.prefix"),
    ] {
        if let Some(value) = annotation(spec, suffix) {
            attributes.insert(key.to_owned(), value.to_owned());
        }
    }
    Ok(attributes)
}

fn target_group_attributes(spec: &LoadBalancerSpec) -> ProviderResult<Pairs> {
    let mut attributes = parse_pairs(spec, "target-group-attributes")?;
    let proxies = parse_choice(spec, "proxy-protocol", &["*"])?.is_some();
    for (key, is_on) in [("proxy_protocol_v2.enabled", proxies), ("stickiness.enabled", spec.client_affinity)]
    {
        if is_on || !attributes.contains_key(key) {
            attributes.insert(key.to_owned(), is_on.to_string());
        }
    }

    if spec.client_affinity {
        attributes.insert("stickiness.type".to_owned(), "source_ip".to_owned());
    }
    Ok(attributes)
}
