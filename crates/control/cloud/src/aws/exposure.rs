//! Decides which clients may reach a load balancer, from its Service. Unclear settings select the more private choice. Pure.

use std::collections::BTreeSet;

use api_machinery::range::Range;
use small_code::CollectBTree;

use super::annotations::{self, PREFIX, SUPPORTED, annotation};
use crate::provider::LoadBalancerSpec;

const PUBLIC: &str = "internet-facing";
/// The scheme of a load balancer that has private addresses only.
pub(super) const INTERNAL: &str = "internal";
/// Unsupported annotations whose purpose is to restrict clients.
const FIREWALL_ANNOTATIONS: [&str; 2] = ["security-groups", "security-group-prefix-lists"];

/// The values of `type` that address the AWS Load Balancer Controller, whose load balancers are internal by default.
const CONTROLLER_TYPES: [&str; 2] = ["external", "nlb-ip"];

/// The ELB scheme. Any value of the `internal` annotation but `false` counts: old manifests set it to `0.0.0.0/0`.
pub(super) fn scheme(spec: &LoadBalancerSpec) -> &'static str {
    let internal = annotation(spec, "internal");
    let scheme = annotation(spec, "scheme");
    let is_internal = if internal.is_none() && scheme.is_none() {
        is_private_by_default(spec)
    } else {
        internal.is_some_and(|value| value != "false")
            || scheme.is_some_and(|value| !value.eq_ignore_ascii_case(PUBLIC))
    };
    if is_internal { INTERNAL } else { PUBLIC }
}

fn is_private_by_default(spec: &LoadBalancerSpec) -> bool {
    annotation(spec, "type").is_some_and(is_controller_type)
        || annotation(spec, "private-ipv4-addresses").is_some()
}

fn is_controller_type(value: &str) -> bool {
    CONTROLLER_TYPES.iter().any(|known| known.eq_ignore_ascii_case(value))
}

fn ipv4_range(text: &str) -> Option<Range> {
    text.parse().ok().filter(Range::is_v4)
}

/// The ranges to admit, in canonical form. `None` admits every client; an empty set admits none.
pub(super) fn allowed_ranges(spec: &LoadBalancerSpec) -> Option<BTreeSet<String>> {
    let has_firewall = FIREWALL_ANNOTATIONS.iter().any(|suffix| annotation(spec, suffix).is_some());
    let ranges: Vec<Range> = spec.source_ranges.iter().filter_map(|text| ipv4_range(text)).collect();

    // Charts list 0.0.0.0/0 by default, which must not undo the restriction of a security group.
    let admits_all = spec.source_ranges.is_empty() || ranges.iter().any(|range| range.prefix() == 0);
    if admits_all && !has_firewall {
        return None;
    }

    Some(ranges.iter().filter(|range| range.prefix() > 0).map(Range::to_string).collect_btree())
}

/// Describes the settings that are not applied as written.
pub(super) fn warnings(spec: &LoadBalancerSpec) -> Vec<String> {
    let mut warnings = annotations::incomplete_warnings(spec);
    let mut ignored = Vec::new();
    for suffix in spec.annotations.keys().filter_map(|name| name.strip_prefix(PREFIX)) {
        let Some(value) = annotation(spec, suffix) else { continue };
        match (suffix, value) {
            ("internal", _) | ("type", "nlb") | ("nlb-target-type", "instance") | ("ip-address-type", "ipv4") => {}
            ("type", _) if is_controller_type(value) => warnings.push(format!(
                "{PREFIX}type {value} is served here, with instance targets: the load balancer is {}",
                scheme(spec)
            )),
            _ if SUPPORTED.contains(&suffix) => {}
            ("scheme", _) if value.eq_ignore_ascii_case(scheme(spec)) => {}
            ("scheme", _) => warnings.push(format!(
                "{PREFIX}scheme is invalid or contradicts {PREFIX}internal: the load balancer is internal"
            )),
            _ if FIREWALL_ANNOTATIONS.contains(&suffix) => warnings.push(format!(
                "{PREFIX}{suffix} is not supported: only clients in spec.loadBalancerSourceRanges are admitted"
            )),
            _ => ignored.push(format!("{PREFIX}{suffix}")),
        }
    }

    if let Some(range) = spec.source_ranges.iter().find(|text| ipv4_range(text).is_none()) {
        let range: String = range.chars().take(64).collect();
        warnings.push(format!("Source range {range:?} is not an IPv4 CIDR and admits no client"));
    }
    if spec.requested_address.is_some() {
        ignored.push("spec.loadBalancerIP".to_owned());
    }

    // Several names share a message, because the recorder combines many similar events into one.
    for names in ignored.chunks(8) {
        warnings.push(format!("Not supported, and ignored by the load balancer: {}", names.join(", ")));
    }
    warnings
}
