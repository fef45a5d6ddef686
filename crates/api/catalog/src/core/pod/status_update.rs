//! `pods/status`: what an update keeps from the stored pod, and what it must satisfy.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::Errors;
use api_machinery::resource::copy_field;
use serde_json::{Value, json};

use super::security::MAX_ID;
use crate::at::At;
use crate::check;
use crate::check::table::{LABEL, QUALIFIED, SUBDOMAIN};
use crate::fill::{each_mut, get, items, keep_old, object_at, set, text};

const NOT_NEGATIVE: &str = "must be a non-negative integer";

pub(super) fn prepare(new: &mut Value, old: &Value) {
    copy_field(new, old, "spec");
    if let Some(metadata) = new.get_mut("metadata") {
        keep_old(metadata, &old["metadata"], "ownerReferences");
    }
    let (Some(status), before) = (object_at(new, &["status"]), &old["status"]) else { return };
    // Older clients do not know this field.
    if get(status, "qosClass").is_none() {
        keep_old(status, before, "qosClass");
    }
    // `podIP` is the first of `podIPs`, and wins where they differ.
    let first = status["podIPs"][0]["ip"].as_str().unwrap_or_default().to_owned();
    match text(status, "podIP").to_owned() {
        ip if ip == first => {}
        ip if ip.is_empty() => set(status, "podIP", first),
        ip => set(status, "podIPs", json!([{"ip": ip}])),
    }
}

/// Restores the observed generations, which older clients omit. As upstream, their managers have lost them by then.
pub(super) fn keep_observed_generations(new: &mut Value, old: &Value, _now: &str) {
    let (Some(status), before) = (new.get_mut("status"), &old["status"]) else { return };
    if *status == *before {
        return;
    }
    if get(status, "observedGeneration").is_none() {
        keep_old(status, before, "observedGeneration");
    }
    // Conditions of one type are paired in order.
    let mut known: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for condition in before["conditions"].as_array().into_iter().flatten().rev() {
        known.entry(text(condition, "type")).or_default().push(condition);
    }
    for condition in each_mut(status, "conditions") {
        if let Some(stored) = known.get_mut(text(condition, "type")).and_then(Vec::pop)
            && get(condition, "observedGeneration").is_none()
        {
            keep_old(condition, stored, "observedGeneration");
        }
    }
}

pub(super) fn validate(new: &Value, old: &Value, e: &mut Errors) {
    let (root, old_root) = (At::root(new), At::root(old));
    super::update::annotations(&root, &old_root, e);
    let spec = root.get("spec");
    let status = root.get("status");
    let before = old_root.get("status");
    super::annotations::validate(&root.get("metadata").get("annotations"), &spec, e);
    for condition in status.get("conditions").items() {
        observed_generation(&condition, e);
        let kind = condition.get("type").text();
        // Upstream's name of the field.
        QUALIFIED(kind).into_iter().for_each(|message| condition.get("Type").invalid_as(e, kind, message));
    }
    check::name(&status.get("nominatedNodeName"), SUBDOMAIN, e);
    observed_generation(&status, e);
    if status.get("qosClass").is_set() && before.get("qosClass").is_set() {
        check::immutable(&status.get("qosClass"), &before.get("qosClass"), e);
    }
    super::state_transitions::validate(&status, &before, &old["spec"], e);
    claim_statuses(&status.get("resourceClaimStatuses"), &spec.get("resourceClaims"), e);
    extended_resource_claim(&status.get("extendedResourceClaimStatus"), &new["spec"], e);
    addresses(&status.get("podIPs"), e);
    let hosts = status.get("hostIPs");
    if !hosts.is_empty() && hosts.index(0).get("ip").text() != status.get("hostIP").text() {
        hosts.index(0).get("ip").invalid_text(e, "must be equal to `hostIP`");
    }
    addresses(&hosts, e);
    for list in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        status
            .get(list)
            .items()
            .for_each(|container| linux_user(&container.get("user").get("linux"), &spec, e));
    }
    for (list, containers) in
        [("containerStatuses", "containers"), ("initContainerStatuses", "initContainers")]
    {
        let containers = spec.get(containers);
        let positions = containers.positions_by_name();
        for container in status.get(list).items() {
            let declared = positions.get(container.get("name").text()).map(|at| &containers.array()[*at]);
            container
                .get("allocatedResourcesStatus")
                .items()
                .for_each(|resource| resource_health(&resource, declared, e));
        }
    }
    for container in status.get("ephemeralContainerStatuses").items() {
        let resources = container.get("allocatedResourcesStatus");
        if !resources.is_empty() {
            resources.forbidden(e, "must not be specified in container status");
        }
    }
}

fn observed_generation(holder: &At, e: &mut Errors) {
    if holder.get("observedGeneration").int().is_some_and(|generation| generation < 0) {
        holder.get("observedGeneration").invalid(e, NOT_NEGATIVE);
    }
}

/// At most one address of each family.
fn addresses(list: &At, e: &mut Errors) {
    let mut families = BTreeSet::new();
    for (index, entry) in list.array().iter().enumerate() {
        // Upstream names the entry, not its `ip`.
        let name = format!("{}[{index}]", list.path());
        check::ip(&At::named(&name, &entry["ip"]), e);
        families.extend(check::parse_sloppy_ip(text(entry, "ip")).map(|ip| ip.to_canonical().is_ipv4()));
    }
    if list.len() > 1 && families.len() != list.len() {
        list.invalid(e, "may specify no more than one IP for each IP family");
    }
}

fn claim_statuses(statuses: &At, claims: &At, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    let declared = claims.positions_by_name();
    for status in statuses.items() {
        let name = status.get("name");
        if !declared.contains_key(name.text()) {
            name.invalid_text(e, "must match the name of an entry in `spec.resourceClaims`");
        }
        if !seen.insert(name.text()) {
            name.duplicate_as(e, name.text());
        }
        check::name_if_set(&status.at("name", status.get("resourceClaimName").value()), SUBDOMAIN, e);
    }
}

/// The ResourceClaim that serves extended resources: each mapping names a container and one of its requests.
fn extended_resource_claim(status: &At, spec: &Value, e: &mut Errors) {
    if !status.is_set() {
        return;
    }
    let mappings = status.get("requestMappings");
    if mappings.is_empty() {
        mappings.required(e, "at least one request mapping is required");
    }
    let mut seen = BTreeSet::new();
    for mapping in mappings.items() {
        let container = mapping.get("containerName");
        let resource = mapping.get("resourceName");
        let mut containers = items(spec, "containers").chain(items(spec, "initContainers"));
        match containers.find(|one| one["name"] == container.text()) {
None => container.invalid_text(e, "must match the name of an entry in spec.initContainers.name or spec.containers.name"),
Some(found) if found["resources"]["requests"][resource.text()].is_null() => resource.invalid_text(e, "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests"),
Some(_) => {}
}
        // Upstream's path leaves the mapping out.
        let request = status.at("requestName", mapping.get("requestName").value());
        request.all_invalid(e, LABEL(request.text()));
        if !seen.insert((container.text(), resource.text())) {
            container.duplicate(e);
            resource.duplicate(e);
        }
    }
    check::required_name(&status.get("resourceClaimName"), SUBDOMAIN, e);
}

/// An entry of `allocatedResourcesStatus`: it names a request or a claim of its container, and each device once.
fn resource_health(status: &At, container: Option<&Value>, e: &mut Errors) {
    let name = status.get("name");
    if let Some(resources) = container.map(|container| &container["resources"]) {
        let claim_name = |claim: &Value| match text(claim, "request") {
            "" => format!("claim:{}", text(claim, "name")),
            request => format!("claim:{}/{request}", text(claim, "name")),
        };
        let is_claim = name.text().starts_with("claim:");
        if is_claim && !items(resources, "claims").any(|claim| claim_name(claim) == name.text()) {
            name.invalid(e, "must match one of the container's resource claims in a format 'claim:<claimName>/<request>' or 'claim:<claimName>' if request is empty");
        } else if !is_claim && resources["requests"][name.text()].is_null() {
            name.invalid_text(e, "must match one of the container's resource requests");
        }
    }
    let devices = status.get("resources");
    devices
        .items()
        .for_each(|device| check::supported(&device.get("health"), &["Healthy", "Unhealthy", "Unknown"], e));
    check::unique_field(&devices, "resourceID", e);
}

fn linux_user(user: &At, spec: &At, e: &mut Errors) {
    if user.is_set() && spec.get("os").get("name").text() == "windows" {
        return user.forbidden(e, "cannot be set for a windows pod");
    }
    check::between(&user.get("uid"), 0, MAX_ID, e);
    check::between(&user.get("gid"), 0, MAX_ID, e);
    user.get("supplementalGroups").items().for_each(|group| check::between(&group, 0, MAX_ID, e));
}
