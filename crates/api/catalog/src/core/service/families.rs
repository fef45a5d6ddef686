//! Derives a Service's IP families from the request, the stored object and the cluster's families.
//!
//! The API server then allocates a cluster IP for each family that has none.

use api_machinery::field::Errors;
use api_machinery::range;
use serde_json::{Value, json};

use super::{EXTERNAL_NAME, HEADLESS, needs_cluster_ip, string_items};
use crate::at::At;
use crate::check;
use crate::fill::{set, text};

const SINGLE: &str = "SingleStack";
const PREFER: &str = "PreferDualStack";
const REQUIRE: &str = "RequireDualStack";

const IMMUTABLE_ONCE_SET: &str = "may not change once set";

/// A list with one entry per IP family, and the words for its entries in messages.
struct PerFamilyList {
    field: &'static str,
    singular: &'static str,
    plural: &'static str,
}

const LISTS: [PerFamilyList; 2] = [
    PerFamilyList { field: "clusterIPs", singular: "cluster IP", plural: "cluster IPs" },
    PerFamilyList { field: "ipFamilies", singular: "IP family", plural: "IP families" },
];

/// Sets `ipFamilyPolicy` and `ipFamilies` of a new Service, or of one that replaces `old`, and drops the secondary IP
/// and family if the policy says so. `configured` lists the cluster's families, the primary one first. Invalid address
/// fields are reported before anything is derived from them.
/// Follows upstream's `initIPFamilyFields`.
pub fn resolve_ip_families(
    service: &mut Value,
    old: Option<&Value>,
    configured: &[&str],
    errors: &mut Errors,
) {
    let old = old.map(|old| &old["spec"]);
    let Some(spec) = service.get_mut("spec").filter(|spec| spec.is_object()) else { return };
    if !needs_cluster_ip(spec) || old.is_some_and(|old| is_unchanged_prefer_dual_stack(spec, old)) {
        return;
    }

    if spec["ipFamilyPolicy"].is_null() {
        let policy = match old.map_or("", |old| text(old, "ipFamilyPolicy")) {
            "" if is_headless_without_selector(spec) => REQUIRE,
            "" => SINGLE,
            previous => previous,
        };
        set(spec, "ipFamilyPolicy", policy);
    }

    validate(&At::named("spec", spec), errors);
    if !errors.is_empty()
        && let Some(old) = old
    {
        allow_known_addresses(&At::named("spec", old), errors);
    }
    if !errors.is_empty() {
        return;
    }

    release_secondary_family(spec, old, errors);
    derive_families_from_ips(spec, configured, errors);
    if errors.is_empty() {
        default_families(spec, configured, errors);
    }
}

/// An unchanged PreferDualStack Service neither gains nor loses an IP when the cluster's ranges change.
fn is_unchanged_prefer_dual_stack(spec: &Value, old: &Value) -> bool {
    text(spec, "type") == text(old, "type")
        && text(spec, "ipFamilyPolicy") == PREFER
        && ["", PREFER].contains(&text(old, "ipFamilyPolicy"))
        && LISTS.iter().all(|list| string_items(&spec[list.field]) == string_items(&old[list.field]))
}

/// A headless Service without a selector may have any families, since its endpoints are managed by others.
fn is_headless_without_selector(spec: &Value) -> bool {
    text(spec, "clusterIP") == HEADLESS
        && spec["selector"].as_object().is_none_or(|selector| selector.is_empty())
}

/// The secondary IP and family are released only by changing the policy to SingleStack.
fn release_secondary_family(spec: &mut Value, old: Option<&Value>, errors: &mut Errors) {
    let single = text(spec, "ipFamilyPolicy") == SINGLE;
    for PerFamilyList { field, singular, plural } in LISTS {
        let previous = old.map(|old| string_items(&old[field])).unwrap_or_default();
        let current = string_items(&spec[field]);
        let detail = match (single, current.len()) {
            (true, 2..) if current == previous => {
                set(spec, field, json!([previous[0]]));
                continue;
            }
            (true, 2) => format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {plural} are specified"
            ),
            (false, 1..) if current.len() < previous.len() => {
                format!("must be 'SingleStack' to release the secondary {singular}")
            }
            _ => continue,
        };
        At::named("spec", spec).get("ipFamilyPolicy").invalid(errors, detail);
    }
}

/// Derives the families from the cluster IPs.
fn derive_families_from_ips(spec: &mut Value, configured: &[&str], errors: &mut Errors) {
    let mut families: Vec<String> =
        string_items(&spec["ipFamilies"]).into_iter().map(str::to_owned).collect();

    let spec_at = At::named("spec", spec);
    let addresses = spec_at.get("clusterIPs");
    for address in addresses.items().skip(families.len()) {
        let Some(family) = check::parse_ip(address.text()).map(range::family) else { continue };
        if configured.contains(&family) {
            families.push(family.to_owned());
        } else {
            let detail = format!("{family} is not configured on this cluster");
            address.invalid_as(errors, addresses.value().cloned().unwrap_or_default(), detail);
        }
    }

    set(spec, "ipFamilies", families);
}

fn default_families(spec: &mut Value, configured: &[&str], errors: &mut Errors) {
    let mut families: Vec<String> =
        string_items(&spec["ipFamilies"]).into_iter().map(str::to_owned).collect();
    let policy = text(spec, "ipFamilyPolicy").to_owned();
    let allows_any_family = is_headless_without_selector(spec);

    if !allows_any_family {
        let spec_at = At::named("spec", spec);
        if policy == REQUIRE && configured.len() < 2 {
            let detail = "this cluster is not configured for dual-stack services";
            spec_at.get("ipFamilyPolicy").invalid(errors, detail);
        }
        for family in spec_at.get("ipFamilies").items() {
            if !configured.contains(&family.text()) {
                family.invalid(errors, "not configured on this cluster");
            }
        }
        if !errors.is_empty() {
            return;
        }
    }

    if families.is_empty()
        && let Some(&primary) = configured.first()
    {
        families.push(primary.to_owned());
    }
    if policy != SINGLE && families.len() == 1 && (allows_any_family || configured.len() == 2) {
        let secondary = if families[0] == "IPv4" { "IPv6" } else { "IPv4" };
        families.push(secondary.to_owned());
    }
    set(spec, "ipFamilies", families);
}

/// Cluster IPs, families and policy must be consistent.
/// Follows upstream's `ValidateServiceClusterIPsRelatedFields`.
pub(super) fn validate(spec: &At, errors: &mut Errors) {
    let ips = spec.get("clusterIPs");
    let first = spec.get("clusterIP");
    match (first.text(), ips.texts().next()) {
        ("", Some(_)) => ips.invalid(errors, "must be empty when `clusterIP` is not specified"),
        (address, None) if !address.is_empty() => ips.required(errors, ""),
        (address, Some(listed)) if address != listed => {
            ips.invalid(errors, "first value must match `clusterIP`")
        }
        _ => {}
    }

    let families = spec.get("ipFamilies");
    for (index, family) in families.items().enumerate() {
        check::supported(&family, &["IPv4", "IPv6"], errors);
        if families.texts().take(index).any(|other| other == family.text()) {
            family.duplicate(errors);
        }
    }
    check::one_of(&spec.get("ipFamilyPolicy"), &[PREFER, REQUIRE, SINGLE], errors);

    let error_count = errors.len();
    for (index, ip) in ips.items().enumerate() {
        if index > 0 || ip.text() != HEADLESS {
            check::ip(&ip, errors);
        } else if ips.len() > 1 {
            ips.invalid(errors, "'None' must be the first and only value");
        }
    }
    let well_formed = errors.len() == error_count;
    if ips.len() > 2 {
        ips.invalid(errors, "may only hold up to 2 values");
    }
    if !well_formed {
        return;
    }

    let family_of = |ip: &str| check::parse_ip(ip).map(range::family);
    let ip_families: Vec<_> = ips.texts().map(family_of).collect();
    if ip_families.len() > 1 && ip_families.iter().all(|family| *family == ip_families[0]) {
        ips.invalid(errors, "may specify no more than one IP for each IP family");
    }
    for (index, (ip, family)) in ips.items().zip(families.texts()).enumerate() {
        if family_of(ip.text()).is_some_and(|own| own != family) && ["IPv4", "IPv6"].contains(&family) {
            ip.invalid(errors, format!("expected an {family} value as indicated by `ipFamilies[{index}]`"));
        }
    }
}

fn is_headless(spec: &At) -> bool {
    spec.get("clusterIPs").texts().eq([HEADLESS])
}

/// Drops the errors about malformed addresses that the stored Service already has, at any index.
fn allow_known_addresses(old: &At, errors: &mut Errors) {
    let stored = old.get("clusterIPs");
    let malformed = stored.texts().filter(|ip| check::parse_sloppy_ip(ip).is_none());
    let known: Vec<String> = malformed.map(api_machinery::field::go_quote).collect();

    errors.retain(|error| {
        !error.field.starts_with("spec.clusterIPs[")
            || error.value.as_ref().is_none_or(|value| !known.contains(value))
    });
}

/// The primary IP and family are immutable. A secondary one may be added, or removed by changing the policy.
pub(super) fn validate_change(new: &At, old: &At, errors: &mut Errors) {
    allow_known_addresses(old, errors);
    if [new, old].iter().any(|spec| spec.get("type").text() == EXTERNAL_NAME) {
        return;
    }

    if !is_headless(old) || !is_headless(new) {
        validate_list_update(new, old, "clusterIPs", "clusterIP", errors);
    }
    if !is_headless(old) && !is_headless(new) {
        validate_list_update(new, old, "ipFamilies", "ipFamily", errors);
    }
}

/// Follows upstream's `validateUpgradeDowngradeClusterIPs` and `validateUpgradeDowngradeIPFamilies`.
fn validate_list_update(new: &At, old: &At, list: &str, singular: &str, errors: &mut Errors) {
    let current = new.get(list);
    let previous = old.get(list);
    let shown = || current.value().cloned().unwrap_or_else(|| json!([]));

    if current.len() == previous.len() {
        for (index, (entry, old_entry)) in current.texts().zip(previous.texts()).enumerate() {
            if entry != old_entry {
                // Upstream reports all family errors at index 0.
                let shown_index = if list == "ipFamilies" { 0 } else { index };
                current.index(shown_index).invalid_as(errors, shown(), IMMUTABLE_ONCE_SET);
            }
        }
        return;
    }

    if current.is_empty() {
        current.index(0).invalid_as(errors, shown(), format!("primary {singular} can not be unset"));
    } else if !previous.is_empty() && current.texts().next() != previous.texts().next() {
        current.index(0).invalid_as(errors, shown(), IMMUTABLE_ONCE_SET);
    }

    let policy = new.get("ipFamilyPolicy");
    if current.len() == 1 && previous.len() == 2 && policy.text() != SINGLE {
        policy
            .invalid(errors, format!("must be set to 'SingleStack' when releasing the secondary {singular}"));
    }
}
