//! The tasks of Flux's kustomize-controller. See its `reconcile`, and `ApplyAllStaged` in Flux's package `ssa`.

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::{Value, json};
use small_code::StableSort;
use why::text;

use super::{Operation, Phase, Sync, Task};
use crate::deploy::annotations::FLUX;
use crate::deploy::flux_settings::{
    account_doubt, owner_of, parse_duration, unknown_settings, unread_owner, unready_dependency,
};
use crate::deploy::health::Rules;
use crate::deploy::method::WriteMethod;
use crate::finding::Subject;
use crate::objects::{find, locate};

const KUSTOMIZATIONS: &str = "kustomizations.kustomize.toolkit.fluxcd.io";
/// The stage of all that is not a definition or a class.
const LAST_STAGE: i64 = 2;

/// The settings that are simulated, or have no effect on a rollout.
const KNOWN_SETTINGS: [&str; 13] = [
    "decryption",
    "deletionPolicy",
    "dependsOn",
    "force",
    "healthChecks",
    "interval",
    "path",
    "prune",
    "retryInterval",
    "serviceAccountName",
    "sourceRef",
    "timeout",
    "wait",
];
/// Those that `flux build kustomization` carries out.
const BUILD_SETTINGS: [&str; 10] = [
    "buildMetadata",
    "commonMetadata",
    "components",
    "ignoreMissingComponents",
    "images",
    "namePrefix",
    "nameSuffix",
    "patches",
    "postBuild",
    "targetNamespace",
];

/// `dropped` are the live objects that the commit no longer has.
pub fn plan(sync: &mut Sync, objects: Vec<Value>, dropped: Vec<Value>, live: &Objects) {
    let existing =
        Vec::from_iter(objects.iter().map(|object| find(live, object, &sync.namespace).unwrap_or_default()));
    sync.unknowns.extend(FLUX.unknowns(&objects));
    sync.unknowns.extend(FLUX.unknowns(&dropped));

    let mut owners = BTreeMap::new();
    for object in existing.iter().chain(&objects).chain(&dropped) {
        let owner = kustomization_of(object, live);
        if !owner.is_null() {
            owners.insert(Subject::of(&owner), owner);
        }
    }
    let mut all = existing.iter().chain(&objects).chain(&dropped);
    sync.unknowns.extend(all.find_map(|object| unread_owner(object, FLUX.prefix, KUSTOMIZATIONS, live)));
    if owners.is_empty() {
        sync.assumptions
            .push("No Kustomization was found, so it prunes, and neither forces nor waits.".into());
    }
    for owner in owners.values() {
        check_settings(sync, owner, &objects, live);
        add_health_checks(sync, owner, &objects, live);

        let today = existing.iter().chain(&dropped);
        sync.unknowns.extend(account_doubt(owner, &objects, today, &sync.namespace, live));
    }

    for (object, existing) in objects.into_iter().zip(&existing) {
        // A new object joins the first Kustomization.
        let own = kustomization_of(existing, live);
        let owner = if own.is_null() { owners.values().next().unwrap_or(&own) } else { &own };
        add_object(sync, object, existing, owner, live);
    }

    for object in dropped {
        let is_kept = has_setting(&object, "prune", "disabled")
            || is_ignored(&object)
            || kustomization_of(&object, live)["spec"]["prune"] == false;
        if !is_kept {
            sync.tasks.push(Task::new((Phase::Main, i64::MAX), Operation::Prune, object));
        }
    }
    sync.tasks.stable_sort_by_key(|task| task.wave);
}

fn check_settings(sync: &mut Sync, owner: &Value, objects: &[Value], live: &Objects) {
    let mut known = KNOWN_SETTINGS.to_vec();
    // Flux's build labels each object with the name of its Kustomization.
    let name_label = format!("{}name", FLUX.prefix);
    if objects.iter().all(|object| meta::label(object, &name_label).is_some()) {
        known.extend(BUILD_SETTINGS);
    }
    if !objects.iter().any(|object| object.to_string().contains("${")) {
        known.push("postBuild");
    }
    let target = owner.str_at("/spec/targetNamespace");
    let mut locations = objects.iter().filter_map(|object| locate(live, object, &sync.namespace));
    if locations.all(|location| location.namespace.is_empty() || location.namespace == target) {
        known.push("targetNamespace");
    }

    sync.unknowns.extend(unknown_settings(owner, &owner["spec"], &known));
    sync.unknowns.extend(unready_dependency(owner, KUSTOMIZATIONS, live));
}

/// The checks that a Kustomization names. With `wait`, it checks all that it applies instead.
fn add_health_checks(sync: &mut Sync, owner: &Value, objects: &[Value], live: &Objects) {
    const MARGIN: Duration = Duration::from_secs(30);

    let spec = &owner["spec"];
    let by_default = parse_duration(&spec["interval"]).unwrap_or_default().saturating_sub(MARGIN);
    let timeout = parse_duration(&spec["timeout"]).unwrap_or(by_default).max(MARGIN);
    sync.health_checks.timeout = sync.health_checks.timeout.min(timeout);
    if spec["wait"] == true {
        return;
    }

    for check in spec.array_field("healthChecks") {
        let reference = json!({
            "apiVersion": check["apiVersion"].as_str().unwrap_or("apps/v1"), "kind": check["kind"],
            "metadata": {"name": check["name"], "namespace": check.str_field("namespace")},
        });
        let key_of = |object: &Value| Some(locate(live, object, &sync.namespace)?.key);
        let manifest = objects.iter().find(|object| {
            meta::name(object) == meta::name(&reference) && key_of(object) == key_of(&reference)
        });

        if manifest.is_none() && find(live, &reference, &sync.namespace).is_none() {
            sync.unknowns.push(text!("Flux waits for {}, which was not found.", Subject::of(&reference)));
            continue;
        }
        let object = manifest.cloned().unwrap_or(reference);
        sync.unknowns.extend(sync.health_checks.add(object, &sync.namespace, live));
    }
}

fn add_object(sync: &mut Sync, object: Value, existing: &Value, owner: &Value, live: &Objects) {
    let is_left_alone = !existing.is_null() && has_setting(&object, "ssa", "IfNotPresent");
    if is_left_alone || is_ignored(&object) || is_ignored(existing) {
        return;
    }

    let is_set = |name, value| has_setting(&object, name, value) || has_setting(existing, name, value);
    let is_forced = is_set("force", "enabled") || owner["spec"]["force"] == true;
    let operation = if is_forced { Operation::Force } else { Operation::Apply };
    let method = if is_set("ssa", "Merge") { WriteMethod::Forced } else { WriteMethod::Exclusive };

    let stage = match meta::kind(&object) {
        "CSIDriver" | "ClusterRole" | "CustomResourceDefinition" | "Namespace" => 0,
        kind if kind.ends_with("Class") => 1,
        _ => LAST_STAGE,
    };
    let is_awaited = stage < LAST_STAGE;
    if is_awaited {
        sync.unknowns.extend(Rules::Flux.doubt(&object, existing, live));
    } else if owner["spec"]["wait"] == true {
        sync.unknowns.extend(sync.health_checks.add(object.clone(), &sync.namespace, live));
    }
    sync.tasks.push(Task { method, is_awaited, ..Task::new((Phase::Main, stage), operation, object) });
}

fn is_ignored(object: &Value) -> bool {
    has_setting(object, "ssa", "Ignore") || has_setting(object, "reconcile", "disabled")
}

fn has_setting(object: &Value, name: &str, wanted: &str) -> bool {
    let key = format!("{}{name}", FLUX.prefix);
    meta::annotation(object, &key)
        .or(meta::label(object, &key))
        .is_some_and(|value| value.eq_ignore_ascii_case(wanted))
}

fn kustomization_of(object: &Value, live: &Objects) -> Value {
    owner_of(object, FLUX.prefix, KUSTOMIZATIONS, live)
}
