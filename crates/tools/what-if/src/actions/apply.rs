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

use super::log::{ActionLog, refusal};
use crate::deploy::method::{self, LAST_APPLIED, WriteMethod};
use crate::finding::{Finding, Subject};
use crate::objects::{fields, is_custom_resource};
use crate::prepare::isolation::isolate;
use crate::release;
use crate::requests::{JSON, MERGE_PATCH, Response, get, send};

const MANAGER: &str = "what-if";
const APPLY_PATCH: &str = "application/apply-patch+yaml";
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

/// The result of a dry run.
pub enum Preview {
    Unchanged,
    Changed,
    Refused(Box<Finding>),
}

/// One object on its way into the copy.
struct Write<'a> {
    client: &'a Client,
    server: &'a ApiServer,
    path: String,
    object: Value,
    /// Null if it is new.
    existing: Value,
}

pub async fn apply(
    client: &Client,
    server: &ApiServer,
    manifest: &Value,
    namespace: &str,
    method: &WriteMethod,
    log: &mut ActionLog,
) -> Result<Applied> {
    let Some(write) = Write::prepare(client, server, manifest, namespace).await? else {
        log.refuse_kind(manifest);
        return Ok(Applied::Refused);
    };
    let Write { object, existing, .. } = &write;

    if *method == WriteMethod::ClientSide && method::is_too_large_for_client_side(manifest) {
        let finding = refusal(object)
            .because("a client-side apply stores it in an annotation, and those have a limit of 256 KiB")
            .because("the sync option ServerSideApply=true avoids that");
        // Otherwise an Application that was not found may have the option.
        log.blockers
            .push(Finding { is_certain: meta::annotation(existing, LAST_APPLIED).is_some(), ..finding });
        return Ok(Applied::Refused);
    }

    let response = write.send(method, log).await?;
    if !response.is_success() {
        let mut finding = refusal(object).because(Quoted::new(response.message()));
        if response.code == 409 && matches!(method, WriteMethod::AsManager { .. }) {
            finding =
                finding.because("Helm 4 overwrites the field of another manager only with --force-conflicts");
        }
        log.blockers.push(finding);
        return Ok(if response.code == 422 && !existing.is_null() {
            Applied::Invalid
        } else {
            Applied::Refused
        });
    }
    write.describe_doubts(manifest, method, &response.body, log);

    if response.code == 201
        && matches!(meta::kind(object), "CustomResourceDefinition" | "Namespace" | "ResourceQuota")
    {
        tokio::time::sleep(CONTROLLER_DELAY).await;
    }
    if comparable_part(write.existing) != comparable_part(response.body.clone()) {
        log.written.push(response.body);
    }
    Ok(Applied::Accepted)
}

/// Makes a dry run of a forced apply.
pub async fn preview(
    client: &Client,
    server: &ApiServer,
    manifest: &Value,
    namespace: &str,
) -> Result<Preview> {
    // The apply itself reports a kind that is not served.
    let Some(write) = Write::prepare(client, server, manifest, namespace).await? else {
        return Ok(Preview::Changed);
    };

    let takeover_refusal = write.take_over_fields(&WriteMethod::Forced).await?;
    let response = write.apply_as(MANAGER, "force=true&dryRun=All").await?;
    if !response.is_success() {
        let finding = refusal(&write.object).because(Quoted::new(response.message()));
        return Ok(Preview::Refused(Box::new(finding)));
    }

    let is_unchanged =
        takeover_refusal.is_none() && comparable_part(write.existing) == comparable_part(response.body);
    Ok(if is_unchanged { Preview::Unchanged } else { Preview::Changed })
}

impl<'a> Write<'a> {
    /// `None` if the object's kind is not served.
    async fn prepare(
        client: &'a Client,
        server: &'a ApiServer,
        manifest: &Value,
        default_namespace: &str,
    ) -> Result<Option<Write<'a>>> {
        let Some(path) = path_of(server, manifest, default_namespace)? else { return Ok(None) };
        let mut object = manifest.clone();
        isolate(&mut object);
        meta::set_namespace(
            &mut object,
            namespace_of(server, manifest, default_namespace).unwrap_or_default(),
        );

        let response = get(client, &path).await?;
        let existing = if response.is_success() { response.body } else { Value::Null };
        Ok(Some(Write { client, server, path, object, existing }))
    }

    async fn send(&self, method: &WriteMethod, log: &mut ActionLog) -> Result<Response> {
        match method {
            WriteMethod::Replace if self.existing.is_null() => return self.create().await,
            WriteMethod::Replace => return self.replace().await,
            WriteMethod::AsManager { name, is_forced } => {
                // The copy has neither the values nor the managers of a Secret.
                let is_forced = *is_forced || meta::kind(&self.object) == "Secret";
                return self.apply_as(name, &format!("force={is_forced}")).await;
            }
            _ => {}
        }

        let subject = Subject::of(&self.object);
        let takeover_refusal = self.take_over_fields(method).await?;
        let response = self.apply_as(MANAGER, "force=true").await?;
        // A policy may refuse the object as it is today, and admit the manifest.
        if let Some(reason) = takeover_refusal
            && response.is_success()
        {
            let reason = Quoted::new(&reason);
            log.unknowns.push(text!(
                "Fields that the manifest drops from {} stay in the copy: {}",
                subject,
                reason
            ));
        }

        // A server-side apply refuses unknown fields and duplicate list items, which a patch only warns of.
        if !matches!(response.code, 400 | 500)
            || !matches!(method, WriteMethod::Merge | WriteMethod::ClientSide)
        {
            return Ok(response);
        }
        let lenient = if self.existing.is_null() { self.create().await? } else { self.merge().await? };
        if lenient.is_success() {
            let reason = Quoted::new(response.message());
            log.unknowns.push(text!("A part of the manifest of {} may be ignored: {}", subject, reason));
        }
        Ok(lenient)
    }

    async fn apply_as(&self, manager: &str, options: &str) -> Result<Response> {
        let manager = api_client::path::escape(manager);
        let url = format!("{}?fieldManager={manager}&fieldValidation=Strict&{options}", self.path);
        send(self.client, Method::PATCH, &url, APPLY_PATCH, &self.object).await
    }

    async fn create(&self) -> Result<Response> {
        let (collection, _) = self.path.rsplit_once('/').unwrap_or_default();
        send(self.client, Method::POST, collection, JSON, &self.object).await
    }

    async fn merge(&self) -> Result<Response> {
        let media_type = if is_custom_resource(&self.object) {
            MERGE_PATCH
        } else {
            "application/strategic-merge-patch+json"
        };
        send(self.client, Method::PATCH, &self.path, media_type, &self.object).await
    }

    async fn replace(&self) -> Result<Response> {
        // The copy has revisions of its own, and no Secret's UID.
        let mut object = self.object.clone();
        meta::set_text(&mut object, "resourceVersion", meta::resource_version(&self.existing));
        meta::set_uid(&mut object, meta::uid(&self.existing));
        send(self.client, Method::PUT, &self.path, JSON, &object).await
    }

    /// A field that the manifest no longer has is removed only if the applier owns it. kubectl moves from client-side to
    /// server-side apply in the same way. Returns the reason if the API server refuses.
    async fn take_over_fields(&self, method: &WriteMethod) -> Result<Option<String>> {
        let mut entries = self.existing.array_at("/metadata/managedFields").to_vec();
        let deployers = entries.iter().enumerate().filter(|(_, entry)| is_of_deployer(entry));
        let largest = deployers
            .max_by_key(|(_, entry)| (entry["manager"] == MANAGER, entry["fieldsV1"].to_string().len()));
        let Some((index, _)) = largest else { return Ok(None) };

        let mut own = entries.remove(index);
        if own["manager"] == MANAGER && *method != WriteMethod::Exclusive {
            return Ok(None);
        }
        own["manager"] = MANAGER.into();
        own["operation"] = "Apply".into();
        if *method == WriteMethod::Exclusive {
            let is_of_kubectl = |entry: &mut Value| {
                entry.str_field("manager").starts_with("kubectl") && entry["subresource"].is_null()
            };
            for entry in entries.extract_if(.., is_of_kubectl) {
                add_fields(&mut own["fieldsV1"], &entry["fieldsV1"]);
            }
        }
        entries.push(own);

        let client = self.server.client(apiserver::loopback::identity());
        let patch = json!({"metadata": {"managedFields": entries}});
        let response = send(&client, Method::PATCH, &self.path, MERGE_PATCH, &patch).await?;
        Ok(if response.is_success() { None } else { Some(response.message().to_owned()) })
    }

    /// Where the real write may end otherwise than this one, whose result is `applied`.
    fn describe_doubts(&self, manifest: &Value, method: &WriteMethod, applied: &Value, log: &mut ActionLog) {
        let subject = Subject::of(&self.object);
        let old_replicas = self.existing["spec"]["replicas"].as_u64();
        let replicas = applied["spec"]["replicas"].as_u64();
        if manifest["spec"]["replicas"].is_null() && replicas == Some(1) && old_replicas > replicas {
            log.unknowns
                .push(text!("{} falls to one replica, since its manifest no longer has a number.", subject));
        }

        if *method == WriteMethod::ClientSide
            && let Some(field) = method::contested_field(manifest, &self.existing, applied)
        {
            log.unknowns.push(text!(
                "A client-side apply resets {} of {}, which the manifest drops and another manager has set.",
                field,
                subject
            ));
        }
        if *method == WriteMethod::Merge
            && let Some(field) = method::edited_field(manifest, &self.existing)
        {
            log.unknowns.push(text!(
                "Helm 3 resets {} of {}, which was set with kubectl, if the previous manifest had it.",
                field,
                subject
            ));
        }
        if let WriteMethod::AsManager { name, is_forced: false } = method
            && let Some(rival) = method::rival_for_ca_bundle(manifest, &self.existing, name)
        {
            log.unknowns.push(text!("Helm 4 may conflict with {} on the CA bundle of {}.", rival, subject));
        }
    }
}

pub async fn replace(client: &Client, server: &ApiServer, object: &Value, log: &mut ActionLog) -> Result<()> {
    let Some(write) = Write::prepare(client, server, object, "default").await? else {
        log.refuse_kind(object);
        return Ok(());
    };
    let response = write.replace().await?;
    log.record(write.object, &response);
    Ok(())
}

/// Does nothing if the object is gone, as the dependent of an earlier one may be.
pub async fn delete(client: &Client, path: &str, propagation: &str, log: &mut ActionLog) -> Result<()> {
    let object = get(client, path).await?.body;
    let response =
        send(client, Method::DELETE, path, JSON, &json!({"propagationPolicy": propagation})).await?;
    if response.code != 404 {
        log.record(object, &response);
    }
    Ok(())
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

/// Whether an entry of `managedFields` probably comes from the previous version of the manifest.
fn is_of_deployer(entry: &Value) -> bool {
    let manager = entry.str_field("manager");
    (release::owns_name(entry) || manager == MANAGER || DEPLOYERS.contains(&manager))
        && entry["subresource"].is_null()
}

/// The union of two sets of managed fields.
fn add_fields(own: &mut Value, other: &Value) {
    let Value::Object(own) = own else { return };
    for (name, children) in fields(other) {
        add_fields(own.entry(name).or_insert_with(|| json!({})), children);
    }
}

/// An object without what changes at every apply.
fn comparable_part(mut object: Value) -> Value {
    object["status"].take();
    let labels = object["metadata"]["labels"].take();
    let mut annotations = meta::annotations(&object).cloned().unwrap_or_default();
    annotations.retain(|key, _| key != LAST_APPLIED && !key.starts_with("meta.helm.sh/"));
    object["metadata"] = json!({"labels": labels, "annotations": annotations});
    object
}
