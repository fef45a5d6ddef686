//! How Flux's helm-controller differs from Helm's defaults. See `Upgrade` in its package `action`.

use std::time::Duration;

use api_machinery::meta;
use import::copy::Objects;
use serde_json::Value;

use super::Release;
use crate::deploy::annotations::FLUX_HELM;
use crate::deploy::flux_settings::{
    account_doubt, owner_of, parse_duration, unknown_settings, unread_owner, unready_dependency,
};

const HELM_RELEASES: &str = "helmreleases.helm.toolkit.fluxcd.io";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

/// The settings that are simulated, that only render the chart, or that have no effect on an upgrade that succeeds.
const KNOWN_SETTINGS: [&str; 19] = [
    "chart",
    "chartRef",
    "dependsOn",
    "driftDetection",
    "install",
    "interval",
    "maxHistory",
    "persistentClient",
    "releaseName",
    "rollback",
    "serviceAccountName",
    "storageNamespace",
    "targetNamespace",
    "test",
    "timeout",
    "uninstall",
    "upgrade",
    "values",
    "valuesFrom",
];
const KNOWN_UPGRADE_SETTINGS: [&str; 9] = [
    "cleanupOnFail",
    "disableSchemaValidation",
    "disableTakeOwnership",
    "disableWait",
    "disableWaitForJobs",
    "preserveValues",
    "remediation",
    "strategy",
    "timeout",
];

/// Does nothing unless the release's live objects have Flux's labels.
pub fn adjust(release: &mut Release, installed: &[Value], live: &Objects) {
    let name_label = format!("{}name", FLUX_HELM.prefix);
    let Some(labelled) = installed.iter().find(|object| meta::label(object, &name_label).is_some()) else {
        return;
    };
    let owner = owner_of(labelled, FLUX_HELM.prefix, HELM_RELEASES, live);
    let spec = &owner["spec"];
    let upgrade = &spec["upgrade"];

    match unread_owner(labelled, FLUX_HELM.prefix, HELM_RELEASES, live) {
        Some(unknown) => release.unknowns.push(unknown),
        None => release
            .assumptions
            .push("Flux upgrades the release, with the settings that its HelmRelease has today.".into()),
    }
    // Its action `Unlock` marks a pending revision as failed, and the upgrade follows.
    release.unfinished = None;
    release.force_conflicts();
    release.takes_ownership = upgrade["disableTakeOwnership"] != true;

    let mut known = KNOWN_UPGRADE_SETTINGS.to_vec();
    if release.crds.is_empty() || upgrade["crds"] == "Skip" {
        known.push("crds");
    }
    release.unknowns.extend(unknown_settings(&owner, spec, &KNOWN_SETTINGS));
    release.unknowns.extend(unknown_settings(&owner, upgrade, &known));
    release.unknowns.extend(unknown_settings(
        &owner,
        &spec["test"],
        &["filters", "ignoreFailures", "timeout"],
    ));
    release.unknowns.extend(unready_dependency(&owner, HELM_RELEASES, live));
    release.unknowns.extend(account_doubt(&owner, &release.objects, installed, &release.namespace, live));
    release.unknowns.extend(FLUX_HELM.unknowns(&release.objects));
    if upgrade["disableWait"] == true {
        return;
    }

    let timeout = parse_duration(&upgrade["timeout"]).or(parse_duration(&spec["timeout"]));
    release.health_checks.timeout = timeout.unwrap_or(DEFAULT_TIMEOUT);
    for object in &release.objects {
        if meta::kind(object) != "Job" || upgrade["disableWaitForJobs"] != true {
            release.unknowns.extend(release.health_checks.add(object.clone(), &release.namespace, live));
        }
    }
}
