//! Applies or replaces one object.

use std::time::Duration;

use anyhow::Result;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use apiserver::ApiServer;
use http::Method;
use kube::Client;
use serde_json::{Value, json};
use why::{Quoted, text};

use super::request::{ActionLog, JSON, MERGE_PATCH, get, send};
use crate::finding::Subject;
use crate::prepare::isolation::isolate;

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
const CONTROLLER_DELAY: Duration = Duration::from_secs(5);

pub async fn apply(
    client: &Client,
    server: &ApiServer,
    mut object: Value,
    namespace: &str,
    log: &mut ActionLog,
) -> Result<()> {
    // `helm template` also prints the hooks of tests, rollbacks and deletions.
    let hook = meta::annotation(&object, "helm.sh/hook").map(str::to_owned);
    if hook.as_ref().is_some_and(|events| !events.contains("-install") && !events.contains("-upgrade")) {
        return Ok(());
    }
    let Some(path) = locate(server, &mut object, namespace, log)? else { return Ok(()) };

    let existing = get(client, &path).await?;
    let mut takeover_refusal = None;
    if existing.is_success() && hook.is_some() && matches!(meta::kind(&object), "Job" | "Pod") {
        // They are immutable, so Helm deletes the last release's first.
        let response =
            send(client, Method::DELETE, &path, JSON, &json!({"propagationPolicy": "Background"})).await?;
        log.record(existing.body.clone(), &response);
        tokio::time::sleep(CONTROLLER_DELAY).await;
    } else if existing.is_success() {
        takeover_refusal = take_over_fields(server, &path, &existing.body).await?;
    }

    let url = format!("{path}?fieldManager={MANAGER}&force=true&fieldValidation=Strict");
    let response = send(client, Method::PATCH, &url, "application/apply-patch+yaml", &object).await?;
    if !response.is_success() {
        log.refuse(&object, response.message());
        return Ok(());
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

    if response.code == 201
        && matches!(meta::kind(&object), "CustomResourceDefinition" | "Namespace" | "ResourceQuota")
    {
        tokio::time::sleep(CONTROLLER_DELAY).await;
    }
    if contents(existing.body) != contents(response.body.clone()) {
        log.written.push(response.body);
    }
    Ok(())
}

pub async fn replace(
    client: &Client,
    server: &ApiServer,
    mut object: Value,
    log: &mut ActionLog,
) -> Result<()> {
    let Some(path) = locate(server, &mut object, "default", log)? else { return Ok(()) };

    // The copy has revisions of its own, and no Secret's UID.
    let existing = get(client, &path).await?.body;
    meta::set_text(&mut object, "resourceVersion", meta::resource_version(&existing));
    meta::set_uid(&mut object, meta::uid(&existing));

    let response = send(client, Method::PUT, &path, JSON, &object).await?;
    log.record(object, &response);
    Ok(())
}

/// Prepares an object for the copy and returns its path. An unknown kind goes into the log.
fn locate(
    server: &ApiServer,
    object: &mut Value,
    default_namespace: &str,
    log: &mut ActionLog,
) -> Result<Option<String>> {
    let catalog = server.catalog();
    let Some(resource) = catalog.of_kind(meta::api_version(object), meta::kind(object)) else {
        log.refuse(
            object,
            &format!(
                "no matches for kind {:?} in version {:?}",
                meta::kind(object),
                meta::api_version(object)
            ),
        );
        return Ok(None);
    };

    isolate(object);
    if !resource.namespaced() {
        meta::set_namespace(object, "");
    } else if meta::namespace(object).is_empty() {
        meta::set_namespace(object, default_namespace);
    }

    let namespace = resource.namespaced().then(|| meta::namespace(object));
    Ok(Some(api_client::path::object(
        meta::api_version(object),
        namespace,
        &resource.plural,
        meta::name(object),
    )?))
}

/// A field that the manifest no longer has is removed only if the applier owns it. kubectl moves from client-side to server-side
/// apply in the same way. Returns the reason if the API server refuses.
async fn take_over_fields(server: &ApiServer, path: &str, existing: &Value) -> Result<Option<String>> {
    let mut entries = existing.array_at("/metadata/managedFields").to_vec();
    let is_deployer = |entry: &&mut Value| {
        DEPLOYERS.contains(&entry.str_field("manager")) && entry["subresource"].is_null()
    };
    let Some(entry) =
        entries.iter_mut().filter(is_deployer).max_by_key(|entry| entry["fieldsV1"].to_string().len())
    else {
        return Ok(None);
    };
    entry["manager"] = MANAGER.into();
    entry["operation"] = "Apply".into();

    let client = server.client(apiserver::loopback::identity());
    let patch = json!({"metadata": {"managedFields": entries}});
    let response = send(&client, Method::PATCH, path, MERGE_PATCH, &patch).await?;
    Ok((!response.is_success()).then(|| response.message().to_owned()))
}

/// An object without what changes at every apply.
fn contents(mut object: Value) -> Value {
    object["status"].take();
    let labels = object["metadata"]["labels"].take();
    let mut annotations = meta::annotations(&object).cloned().unwrap_or_default();
    annotations.retain(|key, _| {
        key != "kubectl.kubernetes.io/last-applied-configuration" && !key.starts_with("meta.helm.sh/")
    });
    object["metadata"] = json!({"labels": labels, "annotations": annotations});
    object
}
