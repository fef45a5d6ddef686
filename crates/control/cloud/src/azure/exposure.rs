//! The annotations of Azure's own manager that shape a load balancer. Pure.

use crate::provider::{LoadBalancerSpec, ProviderResult};
use crate::rest::is_name;
use crate::rest::service::{
    self, annotation, check_protocols, flag_annotation, invalid_value, name_annotation, valid_ranges,
    validate_ipv4,
};

const INTERNAL: &str = "service.beta.kubernetes.io/azure-load-balancer-internal";
pub(super) const SUBNET: &str = "service.beta.kubernetes.io/azure-load-balancer-internal-subnet";
const ADDRESS: &str = "service.beta.kubernetes.io/azure-load-balancer-ipv4";
const ADDRESS_NAME: &str = "service.beta.kubernetes.io/azure-pip-name";
const ADDRESS_GROUP: &str = "service.beta.kubernetes.io/azure-load-balancer-resource-group";
const DNS_LABEL: &str = "service.beta.kubernetes.io/azure-dns-label-name";
const IDLE_TIMEOUT: &str = "service.beta.kubernetes.io/azure-load-balancer-tcp-idle-timeout";
const DISABLE_RESET: &str = "service.beta.kubernetes.io/azure-load-balancer-disable-tcp-reset";
const ALLOWED_RANGES: &str = "service.beta.kubernetes.io/azure-allowed-ip-ranges";
const ALLOWED_TAGS: &str = "service.beta.kubernetes.io/azure-allowed-service-tags";
/// Asks for a deny rule, which every restricted Service here has.
const DENY_OTHERS: &str = "service.beta.kubernetes.io/azure-deny-all-except-load-balancer-source-ranges";
/// Each service tag takes a security rule for each protocol.
const MAX_SERVICE_TAGS: usize = 16;

/// A Service's validated settings.
pub(super) struct Exposure<'a> {
    pub(super) is_internal: bool,
    pub(super) subnet: Option<&'a str>,
    pub(super) address: Option<&'a str>,
    pub(super) address_name: Option<&'a str>,
    pub(super) address_group: Option<&'a str>,
    pub(super) dns_label: Option<&'a str>,
    /// In minutes.
    pub(super) idle_timeout: u8,
    pub(super) tcp_reset: bool,
}

/// The clients that a Service admits.
pub(super) struct Clients {
    pub(super) is_restricted: bool,
    /// Whether kube-proxy, which knows only the source ranges, admits others too.
    pub(super) needs_security_group: bool,
    pub(super) ranges: Vec<String>,
    pub(super) service_tags: Vec<String>,
}

/// Any value but `false` selects the more private choice.
pub(super) fn is_internal(spec: &LoadBalancerSpec) -> bool {
    annotation(spec, INTERNAL).is_some_and(|value| !value.eq_ignore_ascii_case("false"))
}

/// The annotation that keeps a port off the load balancer.
fn no_rule_annotation(port: u16) -> String {
    format!("service.beta.kubernetes.io/port_{port}_no_lb_rule")
}

/// Whether a port is kept off the load balancer. Any value but `false` selects the more private choice.
pub(super) fn is_port_omitted(spec: &LoadBalancerSpec, port: u16) -> bool {
    annotation(spec, &no_rule_annotation(port)).is_some_and(|value| !value.eq_ignore_ascii_case("false"))
}

fn list_annotation(spec: &LoadBalancerSpec, name: &str) -> Vec<String> {
    let Some(text) = annotation(spec, name) else { return Vec::new() };
    text.split(',').map(|entry| entry.trim().to_owned()).collect()
}

fn source_ranges(spec: &LoadBalancerSpec) -> Vec<String> {
    [spec.source_ranges.clone(), list_annotation(spec, ALLOWED_RANGES)].concat()
}

fn has_own_address(spec: &LoadBalancerSpec) -> bool {
    spec.requested_address.is_none() && annotation(spec, ADDRESS).or(annotation(spec, ADDRESS_NAME)).is_none()
}

impl Clients {
    /// Never fails: what is invalid admits no client.
    pub(super) fn of(spec: &LoadBalancerSpec) -> Self {
        let ranges = source_ranges(spec);
        let mut service_tags = list_annotation(spec, ALLOWED_TAGS);
        let is_restricted = !ranges.is_empty() || !service_tags.is_empty();

        service_tags.retain(|tag| is_name(tag));
        service_tags.truncate(MAX_SERVICE_TAGS);
        let needs_security_group = is_restricted && spec.source_ranges.is_empty();
        Self { is_restricted, needs_security_group, ranges: valid_ranges(&ranges), service_tags }
    }
}

impl<'a> Exposure<'a> {
    pub(super) fn of(spec: &'a LoadBalancerSpec) -> ProviderResult<Self> {
        check_protocols(spec)?;
        let minutes = annotation(spec, IDLE_TIMEOUT).unwrap_or("4");
        let Ok(idle_timeout @ 4..=100) = minutes.parse::<u8>() else {
            return Err(invalid_value(IDLE_TIMEOUT, minutes, "4 to 100 minutes"));
        };

        let in_field = validate_ipv4("spec.loadBalancerIP", spec.requested_address.as_deref())?;
        let address = validate_ipv4(ADDRESS, annotation(spec, ADDRESS))?.or(in_field);
        if let Some(other) = in_field
            && in_field != address
        {
            return Err(invalid_value("spec.loadBalancerIP", other, &format!("the same as {ADDRESS}")));
        }

        Ok(Self {
            is_internal: is_internal(spec),
            subnet: name_annotation(spec, SUBNET)?,
            address,
            address_name: name_annotation(spec, ADDRESS_NAME)?,
            address_group: name_annotation(spec, ADDRESS_GROUP)?,
            dns_label: name_annotation(spec, DNS_LABEL)?,
            idle_timeout,
            tcp_reset: !flag_annotation(spec, DISABLE_RESET)?,
        })
    }
}

pub(super) fn warnings(spec: &LoadBalancerSpec) -> Vec<String> {
    let mut supported =
        vec![INTERNAL, ADDRESS, IDLE_TIMEOUT, DISABLE_RESET, ALLOWED_RANGES, ALLOWED_TAGS, DENY_OTHERS];
    if is_internal(spec) {
        supported.push(SUBNET);
    } else if has_own_address(spec) {
        supported.push(DNS_LABEL);
    } else {
        supported.extend([ADDRESS_NAME, ADDRESS_GROUP]);
    }
    let port_annotations: Vec<String> = spec.ports.iter().map(|port| no_rule_annotation(port.port)).collect();
    supported.extend(port_annotations.iter().map(String::as_str));

    let prefixes = ["service.beta.kubernetes.io/azure-", "service.beta.kubernetes.io/port_"];
    let mut warnings = service::warnings(spec, &source_ranges(spec), &prefixes, &supported);

    if flag_annotation(spec, INTERNAL).is_err() {
        warnings.push(format!("{INTERNAL} is not true or false: the load balancer is internal"));
    }
    if Clients::of(spec).service_tags.len() < list_annotation(spec, ALLOWED_TAGS).len() {
        warnings.push(format!(
            "{ALLOWED_TAGS}: invalid tags, and those after the first {MAX_SERVICE_TAGS}, admit no client"
        ));
    }

    let has_more = annotation(spec, ALLOWED_TAGS).or(annotation(spec, ALLOWED_RANGES)).is_some();
    if has_more && !spec.source_ranges.is_empty() {
        warnings.push(format!(
            "The nodes admit only spec.loadBalancerSourceRanges: to admit more, move those ranges to {ALLOWED_RANGES}"
        ));
    }
    warnings
}
