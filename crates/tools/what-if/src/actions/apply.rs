//! Applies, replaces or deletes one object.

use std::time::Duration;

use anyhow::Result;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use apiserver::ApiServer;
use http::Method;
use kube::Client;
use serde_json::{Value, json};
use why::{Quoted, text};

use super::log::ActionLog;
use crate::finding::Subject;
use crate::prepare::isolation::isolate;
use crate::release;
use crate::requests::{JSON, MERGE_PATCH, get, send};

const MANAGER: &str = "what-if";
/// The field managers that have probably applied the previous version of a manifest.
const DEPLOYERS: [&str; 7] = [
    "argocd-controller",
    "helm",
    "helm-controller",
    "kubectl",
    "kubectl-client-side-apply",
    "kustomize-controller",
    "skiff-addons",
];
/// Enough for a CRD to be served, a Namespace to get its ServiceAccount, and a quota its status.
const CONTROLLER_DELAY: Duration = Duration::from_secs(2);

/// What became of a manifest. The log has the reason for a refusal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Applied {
    Accepted,
    /// It exists, and validation refuses the update, as for an immutable field.
    Invalid,
    Refused,
}

pub async fn apply(
    client: &Client,
    server: &ApiServer,
    mut object: Value,
    namespace: &str,
    log: &mut ActionLog,
) -> Result<Applied> {
    let Some(path) = prepare_object(server, &mut object, namespace, log)? else {
        return Ok(Applied::Refused);
    };

    let existing = get(client, &path).await?;
    let mut takeover_refusal = None;
    if existing.is_success() {
        takeover_refusal = take_over_fields(server, &path, &existing.body).await?;
    }

    let url = format!("{path}?fieldManager={MANAGER}&force=true&fieldValidation=Strict");
    let response = send(client, Method::PATCH, &url, "application/apply-patch+yaml", &object).await?;
    if !response.is_success() {
        log.refuse(&object, response.message());
        return Ok(if response.code == 422 && existing.is_success() {
            Applied::Invalid
        } else {
            Applied::Refused
        });
    }

    // A policy may refuse the object as it is today, and admit the manifest.
    if let Some(reason) = takeover_refusal {
        let subject = Subject::of(&object);
        log.unknowns.push(text!(
            "Fields that the manifest drops from {} stay in the copy: {}",
            subject,
            Quoted::new(&reason)
        ));
    }

    let old_replicas = existing.body["spec"]["replicas"].as_u64();
    let replicas = response.body["spec"]["replicas"].as_u64();
    if object["spec"]["replicas"].is_null() && replicas == Some(1) && old_replicas > replicas {
        log.unknowns.push(text!(
            "{} falls to one replica, since its manifest no longer has a number.",
            Subject::of(&object)
        ));
    }

    if response.code == 201
        && matches!(meta::kind(&object), "CustomResourceDefinition" | "Namespace" | "ResourceQuota")
    {
        tokio::time::sleep(CONTROLLER_DELAY).await;
    }
    if comparable_part(existing.body) != comparable_part(response.body.clone()) {
        log.written.push(response.body);
    }
    Ok(Applied::Accepted)
}

pub async fn replace(
    client: &Client,
    server: &ApiServer,
    mut object: Value,
    log: &mut ActionLog,
) -> Result<()> {
    let Some(path) = prepare_object(server, &mut object, "default", log)? else { return Ok(()) };

    // The copy has revisions of its own, and no Secret's UID.
    let existing = get(client, &path).await?.body;
    meta::set_text(&mut object, "resourceVersion", meta::resource_version(&existing));
    meta::set_uid(&mut object, meta::uid(&existing));

    let response = send(client, Method::PUT, &path, JSON, &object).await?;
    log.record(object, &response);
    Ok(())
}

/// Does nothing if the object is gone, as the dependent of an earlier one may be.
pub async fn delete(client: &Client, path: &str, log: &mut ActionLog) -> Result<()> {
    let object = get(client, path).await?.body;
    let response =
        send(client, Method::DELETE, path, JSON, &json!({"propagationPolicy": "Background"})).await?;
    if response.code != 404 {
        log.record(object, &response);
    }
    Ok(())
}

/// Prepares an object for the copy and returns its path. An unknown kind goes into the log.
fn prepare_object(
    server: &ApiServer,
    object: &mut Value,
    default_namespace: &str,
    log: &mut ActionLog,
) -> Result<Option<String>> {
    let Some(path) = path_of(server, object, default_namespace)? else {
        log.refuse_kind(object);
        return Ok(None);
    };

    isolate(object);
    let namespace = namespace_of(server, object, default_namespace).unwrap_or_default().to_owned();
    meta::set_namespace(object, &namespace);
    Ok(Some(path))
}

/// `None` if its kind is not served.
pub fn path_of(server: &ApiServer, object: &Value, default_namespace: &str) -> Result<Option<String>> {
    let catalog = server.catalog();
    let Some(resource) = catalog.of_kind(meta::api_version(object), meta::kind(object)) else {
        return Ok(None);
    };
    let namespace = namespace_of(server, object, default_namespace);
    Ok(Some(api_client::path::object(
        meta::api_version(object),
        namespace,
        &resource.plural,
        meta::name(object),
    )?))
}

/// `None` for a cluster-scoped object.
fn namespace_of<'a>(server: &ApiServer, object: &'a Value, default_namespace: &'a str) -> Option<&'a str> {
    let is_namespaced = server.catalog().of_kind(meta::api_version(object), meta::kind(object))?.namespaced();
    match meta::namespace(object) {
        _ if !is_namespaced => None,
        "" => Some(default_namespace),
        own => Some(own),
    }
}

/// A field that the manifest no longer has is removed only if the applier owns it. kubectl moves from client-side to server-side
/// apply in the same way. Returns the reason if the API server refuses.
async fn take_over_fields(server: &ApiServer, path: &str, existing: &Value) -> Result<Option<String>> {
    let mut entries = existing.array_at("/metadata/managedFields").to_vec();
    let deployers = entries.iter_mut().filter(|entry| is_of_deployer(entry));
    let Some(entry) = deployers.max_by_key(|entry| entry["fieldsV1"].to_string().len()) else {
        return Ok(None);
    };
    entry["manager"] = MANAGER.into();
    entry["operation"] = "Apply".into();

    let client = server.client(apiserver::loopback::identity());
    let patch = json!({"metadata": {"managedFields": entries}});
    let response = send(&client, Method::PATCH, path, MERGE_PATCH, &patch).await?;
    Ok(if response.is_success() { None } else { Some(response.message().to_owned()) })
}

/// Whether an entry of `managedFields` probably comes from the previous version of the manifest.
fn is_of_deployer(entry: &Value) -> bool {
    // Helm's library writes under the name of the program that uses it, such as Terraform's provider.
    let is_helm =
        entry["fieldsV1"]["f:metadata"]["f:annotations"][format!("f:{}", release::NAME)].is_object();
    (is_helm || DEPLOYERS.contains(&entry.str_field("manager"))) && entry["subresource"].is_null()
}

/// An object without what changes at every apply.
fn comparable_part(mut object: Value) -> Value {
    object["status"].take();
    let labels = object["metadata"]["labels"].take();
    let mut annotations = meta::annotations(&object).cloned().unwrap_or_default();
    annotations.retain(|key, _| {
        key != "kubectl.kubernetes.io/last-applied-configuration" && !key.starts_with("meta.helm.sh/")
    });
    object["metadata"] = json!({"labels": labels, "annotations": annotations});
    object
}
