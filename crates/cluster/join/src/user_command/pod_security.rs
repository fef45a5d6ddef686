//! Keeps a person who may create pods in a namespace from reaching the nodes with them.

use anyhow::{Context as _, Result, ensure};
use api_client::path;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use http::Method;
use pki::access::PodSecurityDefaults;
use serde_json::{Value, json};

use super::server;

const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

/// Whether a ClusterRole may write anything. Many kinds lead to pods, custom ones too.
pub(super) fn can_write(role: &Value) -> bool {
    let mut verbs = role.array_field("rules").iter().flat_map(|rule| rule.array_field("verbs"));
    // Rules are aggregated later, and a new cluster's `edit` has none yet.
    let is_aggregated = !role["aggregationRule"].is_null() && meta::name(role) != "view";
    is_aggregated || verbs.any(|verb| !matches!(verb.str_or_empty(), "get" | "list" | "watch"))
}

/// Whether a ClusterRole that is bound in a namespace may change the labels of that.
pub(super) fn can_change_level(role: &Value) -> bool {
    role.array_field("rules").iter().any(|rule| {
        let has = |field, wanted| rule.array_field(field).iter().any(|value| value == wanted || value == "*");
        has("apiGroups", "")
            && has("resources", "namespaces")
            && (has("verbs", "update") || has("verbs", "patch"))
    })
}

/// Makes a namespace enforce `baseline`, unless it has a level. One whose pods or workloads violate that is left to the administrator.
pub(super) async fn enforce_baseline(
    client: &kube::Client,
    defaults: &PodSecurityDefaults,
    namespace: &Value,
) -> Result<()> {
    let name = meta::name(namespace);
    let level = meta::label(namespace, ENFORCE);
    if level == Some("privileged") {
        eprintln!(
            "warning: the namespace {name} has the Pod Security level privileged, so its pods can take over nodes"
        );
        return Ok(());
    }

    let remedy =
        format!("To accept that, run: kubectl label --overwrite namespace {name} {ENFORCE}=privileged");
    let is_exempt = defaults.exempt_namespaces.iter().any(|exempt| exempt == name);
    ensure!(
        defaults.is_enabled && !is_exempt,
        "Pod Security does not apply to the namespace {name}, so whoever creates pods there can take over nodes. {remedy}"
    );
    ensure!(
        name != "kube-system",
        "kube-system has the controllers' service accounts and the join tokens, so whoever writes there can take over the \
         cluster. {remedy}"
    );
    // A label would replace a stricter default.
    if level.is_some() || defaults.is_enforcing {
        return Ok(());
    }

    let path = path::object("v1", None, "namespaces", name)?;
    let patch = json!({"metadata": {"resourceVersion": meta::resource_version(namespace), "labels": {ENFORCE: "baseline"}}});
    let trial = server::send(client, Method::PATCH, &format!("{path}?dryRun=All"), patch.to_string()).await?;
    let mut violations = trial.warnings;
    violations.extend(server::find_workloads_above_baseline(client, name).await?);
    ensure!(
        violations.is_empty(),
        "the namespace {name} needs the Pod Security level baseline, with which some of its pods could not be replaced:\n  {}\n\
         Move those elsewhere, or choose a level yourself: kubectl label namespace {name} {ENFORCE}=LEVEL",
        violations.join("\n  ")
    );

    let labelled = server::send(client, Method::PATCH, &path, patch.to_string()).await?.into_result();
    labelled.with_context(|| format!("cannot label the namespace {name}"))?;
    eprintln!("The namespace {name} now enforces the Pod Security level baseline.");
    Ok(())
}
