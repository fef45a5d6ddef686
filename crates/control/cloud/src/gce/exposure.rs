//! The annotations of Google's own controllers that shape a load balancer. Pure.

use crate::provider::{LoadBalancerSpec, ProviderResult};
use crate::rest::service::{
    self, annotation, check_protocols, flag_annotation, invalid_value, name_annotation, validate_ipv4,
};

const TYPES: [&str; 2] = ["networking.gke.io/load-balancer-type", "cloud.google.com/load-balancer-type"];
const SUBNET: &str = "networking.gke.io/internal-load-balancer-subnet";
const GLOBAL_ACCESS: &str = "networking.gke.io/internal-load-balancer-allow-global-access";
const ADDRESS_NAME: &str = "networking.gke.io/load-balancer-ip-addresses";
const TIER: &str = "cloud.google.com/network-tier";
/// Asks for a backend service, which every load balancer here has.
const BACKEND_SERVICE: &str = "cloud.google.com/l4-rbs";
/// The most instances behind one backend service.
pub(super) const MAX_BACKENDS: usize = 250;

/// A Service's validated settings.
pub(super) struct Exposure<'a> {
    pub(super) is_internal: bool,
    pub(super) subnet: Option<&'a str>,
    pub(super) global_access: bool,
    pub(super) tier: Option<&'static str>,
    pub(super) address: Option<&'a str>,
    pub(super) address_name: Option<&'a str>,
}

/// The `loadBalancingScheme`. An unknown type selects the more private one.
pub(super) fn scheme(spec: &LoadBalancerSpec) -> &'static str {
    let mut types = TYPES.iter().filter_map(|name| annotation(spec, name));
    if types.any(|value| !value.eq_ignore_ascii_case("External")) { "INTERNAL" } else { "EXTERNAL" }
}

fn tier_annotation(spec: &LoadBalancerSpec) -> ProviderResult<Option<&'static str>> {
    let Some(value) = annotation(spec, TIER) else { return Ok(None) };
    match ["PREMIUM", "STANDARD"].into_iter().find(|tier| tier.eq_ignore_ascii_case(value)) {
        Some(tier) => Ok(Some(tier)),
        None => Err(invalid_value(TIER, value, "Premium or Standard")),
    }
}

impl<'a> Exposure<'a> {
    pub(super) fn of(spec: &'a LoadBalancerSpec) -> ProviderResult<Self> {
        check_protocols(spec)?;
        let subnet = name_annotation(spec, SUBNET)?;
        let global_access = flag_annotation(spec, GLOBAL_ACCESS)?;
        let tier = tier_annotation(spec)?;

        let is_internal = scheme(spec) == "INTERNAL";
        Ok(Self {
            is_internal,
            subnet: if is_internal { subnet } else { None },
            global_access: is_internal && global_access,
            tier: if is_internal { None } else { tier },
            address: validate_ipv4("spec.loadBalancerIP", spec.requested_address.as_deref())?,
            address_name: name_annotation(spec, ADDRESS_NAME)?,
        })
    }
}

pub(super) fn warnings(spec: &LoadBalancerSpec) -> Vec<String> {
    let is_internal = scheme(spec) == "INTERNAL";
    let mut supported = vec![TYPES[0], TYPES[1], ADDRESS_NAME, BACKEND_SERVICE];
    supported.extend_from_slice(if is_internal { &[SUBNET, GLOBAL_ACCESS] } else { &[TIER] });
    let prefixes = ["networking.gke.io/", "cloud.google.com/"];
    let mut warnings = service::warnings(spec, &spec.source_ranges, &prefixes, &supported);

    for name in TYPES {
        if is_internal && annotation(spec, name).is_some_and(|value| !value.eq_ignore_ascii_case("Internal"))
        {
            warnings.push(format!("{name} is invalid or contradicted: the load balancer is internal"));
        }
    }
    if spec.nodes.len() > MAX_BACKENDS {
        warnings.push(format!("Only {MAX_BACKENDS} of the nodes receive traffic from the load balancer"));
    }
    warnings
}
