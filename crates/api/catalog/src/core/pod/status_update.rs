//! `pods/status`: what an update keeps from the stored pod, and what it must satisfy.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::Errors;
use api_machinery::resource::copy_field;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::security::MAX_ID;
use crate::at::At;
use crate::check;
use crate::check::table::{LABEL, QUALIFIED, SUBDOMAIN};
use crate::fill::{each_mut, get, items, keep_old, object_at, set, text};

const MAX_HEALTH_MESSAGE_BYTES: usize = 1024;
const NOT_NEGATIVE: &str = "must be a non-negative integer";

pub(super) fn prepare(new: &mut Value, old: &Value) {
    copy_field(new, old, "spec");
    if let Some(metadata) = new.get_mut("metadata") {
        keep_old(metadata, &old["metadata"], "ownerReferences");
    }

    let Some(status) = object_at(new, &["status"]) else { return };
    let old_status = &old["status"];
    // Older clients do not know this field.
    if get(status, "qosClass").is_none() {
        keep_old(status, old_status, "qosClass");
    }

    // `podIP` is the first of `podIPs`, and wins where they differ.
    let first = status["podIPs"][0]["ip"].str_or_empty().to_owned();
    match text(status, "podIP").to_owned() {
        ip if ip == first => {}
        ip if ip.is_empty() => set(status, "podIP", first),
        ip => set(status, "podIPs", json!([{"ip": ip}])),
    }
}

/// Restores the observed generations, which older clients omit. As upstream, this runs after managed fields are updated, so
/// the restored fields have no manager.
pub(super) fn keep_observed_generations(new: &mut Value, old: &Value, _now: &str) {
    let Some(status) = new.get_mut("status") else { return };
    let old_status = &old["status"];
    if *status == *old_status {
        return;
    }

    if get(status, "observedGeneration").is_none() {
        keep_old(status, old_status, "observedGeneration");
    }

    // Conditions of one type are paired in order.
    let mut old_conditions: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for condition in old_status["conditions"].array_or_empty().iter().rev() {
        old_conditions.entry(text(condition, "type")).or_default().push(condition);
    }
    for condition in each_mut(status, "conditions") {
        if let Some(stored) = old_conditions.get_mut(text(condition, "type")).and_then(Vec::pop)
            && get(condition, "observedGeneration").is_none()
        {
            keep_old(condition, stored, "observedGeneration");
        }
    }
}

/// Stored data: a bound pod may still have a nomination, and may keep it.
fn validate_nomination(nominated: &At, old: &At, errors: &mut Errors) {
    check::name(nominated, SUBDOMAIN, errors);

    let is_bound = !old.get("spec").get("nodeName").text().is_empty();
    let is_changed = nominated.text() != old.get("status").get("nominatedNodeName").text();
    if is_bound && is_changed && !nominated.text().is_empty() {
        nominated.forbidden(errors, "may not be set on pods that are already bound to a node");
    }
}

/// Follows upstream's `ValidatePodStatusUpdate`.
pub(super) fn validate(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let old_root = At::root(old);
    super::update::validate_annotations(&root, &old_root, errors);
    let spec = root.get("spec");
    let status = root.get("status");
    let old_status = old_root.get("status");
    super::annotations::validate(&root.get("metadata").get("annotations"), &spec, errors);

    for condition in status.get("conditions").items() {
        validate_observed_generation(&condition, errors);
        let kind = condition.get("type").text();
        // Upstream's `validatePodConditions` capitalizes the field in the error's path.
        for message in QUALIFIED(kind) {
            condition.get("Type").invalid_as(errors, kind, message);
        }
    }

    validate_nomination(&status.get("nominatedNodeName"), &old_root, errors);
    validate_observed_generation(&status, errors);
    if status.get("qosClass").is_set() && old_status.get("qosClass").is_set() {
        check::immutable(&status.get("qosClass"), &old_status.get("qosClass"), errors);
    }

    super::state_transitions::validate(&status, &old_status, &old["spec"], errors);
    validate_claim_statuses(&status.get("resourceClaimStatuses"), &spec.get("resourceClaims"), errors);
    validate_extended_resource_claim(&status.get("extendedResourceClaimStatus"), &new["spec"], errors);

    validate_addresses(&status.get("podIPs"), errors);
    let host_ips = status.get("hostIPs");
    if !host_ips.is_empty() && host_ips.index(0).get("ip").text() != status.get("hostIP").text() {
        host_ips.index(0).get("ip").invalid_text(errors, "must be equal to `hostIP`");
    }
    validate_addresses(&host_ips, errors);

    validate_container_statuses(&status, &spec, errors);
}

fn validate_container_statuses(status: &At, spec: &At, errors: &mut Errors) {
    for list in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        for container in status.get(list).items() {
            validate_linux_user(&container.get("user").get("linux"), spec, errors);
        }
    }

    for (list, containers) in
        [("containerStatuses", "containers"), ("initContainerStatuses", "initContainers")]
    {
        let containers = spec.get(containers);
        let positions = containers.positions_by_name();
        for container in status.get(list).items() {
            let declared = positions.get(container.get("name").text()).map(|at| &containers.array()[*at]);
            for resource in container.get("allocatedResourcesStatus").items() {
                validate_resource_health(&resource, declared, errors);
            }
        }
    }

    for container in status.get("ephemeralContainerStatuses").items() {
        let resources = container.get("allocatedResourcesStatus");
        if !resources.is_empty() {
            resources.forbidden(errors, "must not be specified in container status");
        }
    }
}

fn validate_observed_generation(holder: &At, errors: &mut Errors) {
    if holder.get("observedGeneration").int().is_some_and(|generation| generation < 0) {
        holder.get("observedGeneration").invalid(errors, NOT_NEGATIVE);
    }
}

/// At most one address of each family.
fn validate_addresses(list: &At, errors: &mut Errors) {
    let mut families = BTreeSet::new();
    for (index, entry) in list.array().iter().enumerate() {
        // Upstream's `validatePodIPs` reports errors at the entry, not at its `ip`.
        let name = format!("{}[{index}]", list.path());
        check::ip(&At::named(&name, &entry["ip"]), errors);
        if let Some(ip) = check::parse_sloppy_ip(text(entry, "ip")) {
            families.insert(ip.to_canonical().is_ipv4());
        }
    }

    if list.len() > 1 && families.len() != list.len() {
        list.invalid(errors, "may specify no more than one IP for each IP family");
    }
}

fn validate_claim_statuses(statuses: &At, claims: &At, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    let declared = claims.positions_by_name();
    for status in statuses.items() {
        let name = status.get("name");
        if !declared.contains_key(name.text()) {
            name.invalid_text(errors, "must match the name of an entry in `spec.resourceClaims`");
        }
        if !seen.insert(name.text()) {
            name.duplicate_as(errors, name.text());
        }
        check::name_if_set(&status.get("resourceClaimName"), SUBDOMAIN, errors);
    }
}

/// The ResourceClaim that serves extended resources: each mapping names a container and one of its requests.
fn validate_extended_resource_claim(status: &At, spec: &Value, errors: &mut Errors) {
    const UNKNOWN_CONTAINER: &str =
        "must match the name of an entry in spec.initContainers.name or spec.containers.name";
    const UNKNOWN_RESOURCE: &str = "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests";

    if !status.is_set() {
        return;
    }

    let mappings = status.get("requestMappings");
    if mappings.is_empty() {
        mappings.required(errors, "at least one request mapping is required");
    }

    let mut seen = BTreeSet::new();
    for mapping in mappings.items() {
        let container = mapping.get("containerName");
        let resource = mapping.get("resourceName");
        let mut containers = items(spec, "containers").chain(items(spec, "initContainers"));
        match containers.find(|candidate| candidate["name"] == container.text()) {
            None => container.invalid_text(errors, UNKNOWN_CONTAINER),
            Some(found) if found["resources"]["requests"][resource.text()].is_null() => {
                resource.invalid_text(errors, UNKNOWN_RESOURCE)
            }
            Some(_) => {}
        }

        // Upstream's path leaves the mapping out.
        let request = status.child_with_value("requestName", mapping.get("requestName").value());
        request.all_invalid(errors, LABEL(request.text()));
        // An init container may borrow one resource from the requests of several later containers.
        if !seen.insert((container.text(), resource.text(), request.text())) {
            container.duplicate(errors);
            resource.duplicate(errors);
            mapping.get("requestName").duplicate(errors);
        }
    }

    check::required_name(&status.get("resourceClaimName"), SUBDOMAIN, errors);
}

/// An entry of `allocatedResourcesStatus`: it names a request or a claim of its container, and each device once.
fn validate_resource_health(status: &At, container: Option<&Value>, errors: &mut Errors) {
    let name = status.get("name");
    if let Some(resources) = container.map(|container| &container["resources"]) {
        let claim_name = |claim: &Value| match text(claim, "request") {
            "" => format!("claim:{}", text(claim, "name")),
            request => format!("claim:{}/{request}", text(claim, "name")),
        };
        let is_claim = name.text().starts_with("claim:");
        if is_claim && !items(resources, "claims").any(|claim| claim_name(claim) == name.text()) {
            name.invalid(errors, "must match one of the container's resource claims in a format 'claim:<claimName>/<request>' or 'claim:<claimName>' if request is empty");
        } else if !is_claim && resources["requests"][name.text()].is_null() {
            name.invalid_text(errors, "must match one of the container's resource requests");
        }
    }

    let devices = status.get("resources");
    for device in devices.items() {
        check::supported(&device.get("health"), &["Healthy", "Unhealthy", "Unknown"], errors);
        if device.get("message").text().len() > MAX_HEALTH_MESSAGE_BYTES {
            device.get("message").too_long(errors, MAX_HEALTH_MESSAGE_BYTES);
        }
    }
    check::unique_field(&devices, "resourceID", errors);
}

fn validate_linux_user(user: &At, spec: &At, errors: &mut Errors) {
    if user.is_set() && spec.get("os").get("name").text() == "windows" {
        return user.forbidden(errors, "cannot be set for a windows pod");
    }

    check::between(&user.get("uid"), 0, MAX_ID, errors);
    check::between(&user.get("gid"), 0, MAX_ID, errors);
    for group in user.get("supplementalGroups").items() {
        check::between(&group, 0, MAX_ID, errors);
    }
}
