//! Argo CD's settings outside the manifests: Applications, their projects, and its ConfigMap.

use std::collections::BTreeSet;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::{Value, json};
use why::{Text, text};

use crate::deploy::annotations::ARGO_OPTIONS;
use crate::deploy::method::LAST_APPLIED;
use crate::finding::Subject;
use crate::objects::{fields, group_of, is_custom_resource, locate};

pub const TRACKING_ID: &str = "argocd.argoproj.io/tracking-id";
pub const MANAGER: &str = "argocd-controller";
pub const APPLICATIONS: &str = "applications.argoproj.io";
pub const OPTIONS: &str = "argocd.argoproj.io/sync-options";
const INSTANCE: &str = "argocd.argoproj.io/instance";

/// The Applications that have a commit's objects today.
pub struct Applications {
    found: Vec<Value>,
    /// Stands in if the user may not read them, or they are in another cluster.
    inferred: Value,
}

impl Applications {
    pub fn find(existing: &[Value], dropped: &[Value], live: &Objects) -> Applications {
        let names = BTreeSet::from_iter(existing.iter().chain(dropped).filter_map(tracked_by));
        let mut found = Vec::from_iter(live.list(APPLICATIONS));
        found.retain(|application| names.iter().any(|name| is_named(application, name)));

        let options = Vec::from_iter(infer_option(existing));
        Applications { found, inferred: json!({"spec": {"syncPolicy": {"syncOptions": options}}}) }
    }

    /// That of a live object. A new one, which is null, joins the first.
    pub fn of(&self, existing: &Value) -> &Value {
        let name = tracked_by(existing).unwrap_or_default();
        let own = self.found.iter().find(|application| is_named(application, name));
        own.or(self.found.first()).unwrap_or(&self.inferred)
    }

    /// Their options that are not simulated.
    pub fn unknowns(&self) -> Vec<Text> {
        let mut unknowns = Vec::new();
        for application in &self.found {
            for option in options_of(application).iter().map(ValueExt::str_or_empty) {
                let is_known = match option {
                    "RespectIgnoreDifferences=true" => {
                        application.array_at("/spec/ignoreDifferences").is_empty()
                    }
                    "FailOnSharedResource=true" => self.found.len() == 1,
                    _ => ARGO_OPTIONS.contains(&option),
                };
                if !is_known {
                    unknowns.push(text!(
                        "The option {} of {} is not simulated.",
                        option,
                        Subject::of(application)
                    ));
                }
            }
        }
        unknowns
    }
}

pub fn has_option(application: &Value, option: &str) -> bool {
    options_of(application).iter().any(|own| own == option)
}

fn options_of(application: &Value) -> &[Value] {
    application.array_at("/spec/syncPolicy/syncOptions")
}

/// Argo CD 3 tracks objects by an annotation, and 2 by a label.
fn tracked_by(object: &Value) -> Option<&str> {
    match meta::annotation(object, TRACKING_ID) {
        Some(id) => id.split(':').next(),
        None => meta::label(object, INSTANCE).or(meta::label(object, "app.kubernetes.io/instance")),
    }
}

/// Outside Argo CD's own namespace, the name begins with the Application's.
fn is_named(application: &Value, name: &str) -> bool {
    let own = (meta::namespace(application), meta::name(application));
    name.split_once('_').map_or(name == own.1, |qualified| qualified == own)
}

/// Whether Argo CD has a live object. Most charts set the label that Argo CD 2 tracks, so that shows nothing.
pub fn is_tracked(object: &Value) -> bool {
    meta::annotation(object, TRACKING_ID).or(meta::label(object, INSTANCE)).is_some()
        || object.array_at("/metadata/managedFields").iter().any(|entry| entry["manager"] == MANAGER)
}

/// The Application's way to write, from its traces on the live objects that have no such option themselves.
fn infer_option(existing: &[Value]) -> Option<&'static str> {
    let has_write = |object: &Value, operation: &str| {
        let options = meta::annotation(object, OPTIONS).unwrap_or_default();
        let mut entries = object.array_at("/metadata/managedFields").iter();
        !options.contains("ServerSideApply")
            && !options.contains("Replace")
            && entries.any(|entry| {
                entry.str_field("manager").starts_with("argocd-") && entry["operation"] == operation
            })
    };

    if existing.iter().any(|object| has_write(object, "Apply")) {
        return Some("ServerSideApply=true");
    }
    // A client-side apply leaves its annotation, and a replacement removes it.
    let is_replaced = existing.iter().any(|object| has_write(object, "Update"))
        && existing.iter().all(|object| meta::annotation(object, LAST_APPLIED).is_none());
    is_replaced.then_some("Replace=true")
}

pub fn project_of(application: &Value, live: &Objects) -> Option<Value> {
    let name = application["spec"]["project"].as_str()?;
    live.list("appprojects.argoproj.io").find(|project| meta::name(project) == name)
}

/// Says so unless the project plainly permits a new object. A global project or a more complex pattern may still permit it.
pub fn project_doubt(application: &Value, object: &Value, namespace: &str, live: &Objects) -> Option<Text> {
    let project = project_of(application, live)?;
    let spec = &project["spec"];
    let is_listed = |list: &str| {
        spec.array_field(list).iter().any(|entry| {
            is_match(entry.str_field("group"), group_of(object))
                && is_match(entry.str_field("kind"), meta::kind(object))
                && entry["name"].as_str().is_none_or(|name| is_match(name, meta::name(object)))
        })
    };

    let namespace = locate(live, object, namespace)?.namespace;
    let is_permitted = if namespace.is_empty() {
        is_listed("clusterResourceWhitelist") && !is_listed("clusterResourceBlacklist")
    } else {
        let patterns =
            Vec::from_iter(spec.array_field("destinations").iter().map(|one| one.str_field("namespace")));
        let is_denied =
            |pattern: &&str| pattern.strip_prefix('!').is_some_and(|rest| is_match(rest, &namespace));
        (spec.array_field("namespaceResourceWhitelist").is_empty() || is_listed("namespaceResourceWhitelist"))
            && !is_listed("namespaceResourceBlacklist")
            && patterns.iter().any(|pattern| is_match(pattern, &namespace))
            && !patterns.iter().any(is_denied)
    };

    if is_permitted {
        return None;
    }
    Some(text!("{} may not permit {}.", Subject::of(&project), Subject::of(object)))
}

/// A pattern with at most one `*`.
fn is_match(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == text,
    }
}

/// The kinds for which argocd-cm has a health check in Lua, as `GROUP_KIND` or `KIND`.
pub fn custom_health_checks(live: &Objects) -> Vec<String> {
    let mut kinds = Vec::new();
    for (_, stored) in live.entries("configmaps").filter(|(key, _)| key.ends_with("/argocd-cm")) {
        let settings = Objects::decode(stored);
        let keys = fields(&settings["data"]).map(|(key, _)| key);
        kinds.extend(
            keys.filter_map(|key| key.strip_prefix("resource.customizations.health.")).map(str::to_owned),
        );

        // The older form is one YAML map, by `GROUP/KIND`.
        let all = settings["data"].str_field("resource.customizations");
        if all.contains("health.lua") {
            let keys =
                all.lines().filter(|line| !line.starts_with(' ')).filter_map(|line| line.split_once(':'));
            kinds.extend(keys.map(|(key, _)| key.trim_matches(['"', '\'']).replace('/', "_")));
        }
    }
    kinds
}

/// Custom resources are left out, since no script of theirs is run anyway.
pub fn has_custom_check(checks: &[String], object: &Value) -> bool {
    let name = match group_of(object) {
        "" => meta::kind(object).to_owned(),
        group => format!("{group}_{}", meta::kind(object)),
    };
    !is_custom_resource(object) && checks.iter().any(|pattern| is_match(pattern, &name))
}
