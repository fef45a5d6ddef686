//! What Flux's Kustomizations and HelmReleases have in common.

use std::time::Duration;

use api_machinery::value_ext::ValueExt;
use api_machinery::{duration, meta};
use import::copy::Objects;
use serde_json::Value;
use why::{Text, text};

use super::permission::first_of_its_kind;
use crate::finding::Subject;
use crate::objects::fields;
use crate::pods::condition;

/// The object of `resource` that the labels with this prefix name. Null if the user may not read it.
pub fn owner_of(object: &Value, prefix: &str, resource: &str, live: &Objects) -> Value {
    let [namespace, name] = ["namespace", "name"]
        .map(|field| meta::label(object, &format!("{prefix}{field}")).unwrap_or_default());
    live.get(resource, namespace, name).unwrap_or_default()
}

/// Says so if the object's labels name an owner that the copy lacks. Its settings could change every step.
pub fn unread_owner(object: &Value, prefix: &str, resource: &str, live: &Objects) -> Option<Text> {
    let name = meta::label(object, &format!("{prefix}name"))?;
    let namespace = meta::label(object, &format!("{prefix}namespace"))?;
    if live.contains(resource, namespace, name) {
        return None;
    }
    Some(text!(
        "Flux's settings are in {}/{} of {}, which is not in this cluster, or you may not list it.",
        namespace,
        name,
        resource
    ))
}

/// Flux writes as the owner's ServiceAccount if it has one, which is how tenants are confined.
pub fn account_doubt<'a>(
    owner: &Value,
    objects: &[Value],
    today: impl IntoIterator<Item = &'a Value>,
    namespace: &str,
    live: &Objects,
) -> Option<Text> {
    let account = owner["spec"]["serviceAccountName"].as_str().filter(|name| !name.is_empty())?;
    let object = first_of_its_kind(objects, today, namespace, live)?;
    Some(text!(
        "Flux writes as the ServiceAccount {}, which may not be permitted to create {}.",
        account,
        Subject::of(object)
    ))
}

/// The settings in one section of the owner that are in use, and not among the known ones.
pub fn unknown_settings(owner: &Value, section: &Value, known: &[&str]) -> Vec<Text> {
    let mut unknowns = Vec::new();
    for (name, value) in fields(section) {
        let is_unused = matches!(value.to_string().as_str(), "null" | "false" | "[]" | "{}" | "\"\"");
        if !is_unused && !known.contains(&name.as_str()) {
            unknowns.push(text!("The setting {} of {} is not simulated.", name, Subject::of(owner)));
        }
    }
    unknowns
}

/// Flux applies nothing until all that `dependsOn` names is ready.
pub fn unready_dependency(owner: &Value, resource: &str, live: &Objects) -> Option<Text> {
    let unready = owner.array_at("/spec/dependsOn").iter().find(|dependency| {
        let namespace = dependency["namespace"].as_str().unwrap_or(meta::namespace(owner));
        let other = live.get(resource, namespace, dependency.str_field("name")).unwrap_or_default();
        condition(&other, "Ready")["status"] != "True" || !dependency["readyExpr"].is_null()
    })?;
    Some(text!("{} waits for {}, which may not be ready.", Subject::of(owner), unready.str_field("name")))
}

pub fn parse_duration(setting: &Value) -> Option<Duration> {
    let nanoseconds = duration::parse_nanoseconds(setting.as_str()?)?;
    Some(Duration::from_nanos(u64::try_from(nanoseconds).ok()?))
}
