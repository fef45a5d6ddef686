//! `pods/status`: what an update keeps from the stored pod, and what it must satisfy.

use std::collections::BTreeSet;

use api_machinery::field::Errors;
use api_machinery::resource::copy_field;
use serde_json::{Value, json};

use super::security::MAX_ID;
use crate::at::At;
use crate::check;
use crate::check::table::{QUALIFIED, SUBDOMAIN};
use crate::fill::{at, each_mut, get, items, keep_old, object_at, set, text};

const NOT_NEGATIVE: &str = "must be a non-negative integer";

pub(super) fn prepare(new: &mut Value, old: &Value) {
    copy_field(new, old, "spec");
    if let Some(metadata) = new.get_mut("metadata") {
        keep_old(metadata, &old["metadata"], "ownerReferences");
    }
    let (Some(status), before) = (object_at(new, &["status"]), &old["status"]) else { return };
    // Older clients do not know these fields.
    for field in ["qosClass", "observedGeneration"] {
        if get(status, field).is_none() {
            keep_old(status, before, field);
        }
    }
    for condition in each_mut(status, "conditions").filter(|c| get(c, "observedGeneration").is_none()) {
        let mut known = before["conditions"].as_array().into_iter().flatten();
        if let Some(known) = known.find(|known| text(known, "type") == text(condition, "type")) {
            keep_old(condition, known, "observedGeneration");
        }
    }
    // `podIP` is the first of `podIPs`, and wins where they differ.
    let first = status["podIPs"][0]["ip"].as_str().unwrap_or_default().to_owned();
    match text(status, "podIP").to_owned() {
        ip if ip == first => {}
        ip if ip.is_empty() => set(status, "podIP", first),
        ip => set(status, "podIPs", json!([{"ip": ip}])),
    }
}

pub(super) fn validate(new: &Value, old: &Value, e: &mut Errors) {
    let (root, old_root) = (At::root(new), At::root(old));
    super::update::annotations(&root, &old_root, e);
    let (spec, status, before) = (root.get("spec"), root.get("status"), old_root.get("status"));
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
    no_revival(&status.get("containerStatuses"), &before.get("containerStatuses"), &old["spec"], e);
    claim_statuses(&status.get("resourceClaimStatuses"), &spec.get("resourceClaims"), e);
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
        families.extend(check::parse_ip(text(entry, "ip")).map(|ip| ip.is_ipv4()));
    }
    if list.len() > 1 && families.len() != list.len() {
        list.invalid(e, "may specify no more than one IP for each IP family");
    }
}

fn claim_statuses(statuses: &At, claims: &At, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for status in statuses.items() {
        let name = status.get("name");
        if !claims.array().iter().any(|claim| text(claim, "name") == name.text()) {
            name.invalid_text(e, "must match the name of an entry in `spec.resourceClaims`");
        }
        if !seen.insert(name.text()) {
            name.duplicate_as(e, name.text());
        }
        check::name_if_set(&status.at("name", status.get("resourceClaimName").value()), SUBDOMAIN, e);
    }
}

fn linux_user(user: &At, spec: &At, e: &mut Errors) {
    if user.is_set() && spec.get("os").get("name").text() == "windows" {
        return user.forbidden(e, "cannot be set for a windows pod");
    }
    check::between(&user.get("uid"), 0, MAX_ID, e);
    check::between(&user.get("gid"), 0, MAX_ID, e);
    user.get("supplementalGroups").items().for_each(|group| check::between(&group, 0, MAX_ID, e));
}

/// A container that ended for good does not run again.
fn no_revival(new: &At, old: &At, spec: &Value, e: &mut Errors) {
    for (index, before) in old.array().iter().enumerate() {
        let (Some(ended), name) = (at(before, &["state", "terminated"]), text(before, "name")) else {
            continue;
        };
        let revived = new
            .array()
            .iter()
            .any(|now| text(now, "name") == name && at(now, &["state", "terminated"]).is_none());
        if revived && !restarts(spec, name, ended["exitCode"].as_i64().unwrap_or(0)) {
            new.index(index).get("state").forbidden(e, "may not be transitioned to non-terminated state");
        }
    }
}

/// Whether the pod's policy, or the container's own policy or rules, restart it after this exit.
fn restarts(spec: &Value, name: &str, exit_code: i64) -> bool {
    let by_policy = |holder: &Value| match text(holder, "restartPolicy") {
        "Always" => true,
        policy => policy == "OnFailure" && exit_code != 0,
    };
    let by_rule = |rule: &Value| {
        let listed =
            rule["exitCodes"]["values"].as_array().is_some_and(|codes| codes.contains(&exit_code.into()));
        listed == (rule["exitCodes"]["operator"] == "In")
    };
    // A rule of any container can restart all of them.
    let restarts_all = |container: &Value| {
        items(container, "restartPolicyRules").any(|rule| rule["action"] == "RestartAllContainers")
    };
    by_policy(spec)
        || items(spec, "containers").chain(items(spec, "initContainers")).any(restarts_all)
        || items(spec, "containers")
            .filter(|container| text(container, "name") == name)
            .any(|container| by_policy(container) || items(container, "restartPolicyRules").any(by_rule))
}
