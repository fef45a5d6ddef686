//! The operator: each poster owns a ConfigMap with its text and a Deployment that serves it, and has an entry in an archive
//! in the operator's namespace. Owner references cannot cross namespaces, so a finalizer removes that entry.
//! It installs its own CRD and webhooks, with a certificate that lasts as long as the process.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::StreamExt;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingWebhookConfiguration,
};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, DeleteParams, DynamicObject, Patch, PatchParams};
use kube::{Client, Resource, ResourceExt};
use kube_runtime::controller::Action;
use kube_runtime::finalizer::{self, Event, finalizer};
use kube_runtime::wait::{await_condition, conditions::is_crd_established};
use kube_runtime::{Controller, watcher};
use serde_json::{Value, json};

use crate::kinds::{GROUP, definition, definition_name, poster, text};
use crate::serve::{Certificate, serve};
use crate::{SERVICE, hooks, kinds};

/// The operator's state.
struct Printer {
    client: Client,
    /// The operator's namespace.
    namespace: String,
}

fn apply() -> PatchParams {
    PatchParams::apply("printer").force()
}

/// Serves the webhooks and reconciles posters until a fatal error.
pub async fn run(client: Client, namespace: String) -> Result<()> {
    let certificate = Certificate::new(SERVICE, &namespace)?;
    let bundle = certificate.bundle.clone();
    let all = watcher::Config::default;
    let controller = Controller::new_with(Api::all_with(client.clone(), &poster()), all(), poster())
        .owns(Api::<ConfigMap>::all(client.clone()), all())
        .owns(Api::<Deployment>::all(client.clone()), all());
    let posters = controller.store();
    let serving = serve(certificate.config(None)?, move |request| hooks::reply(posters.clone(), request));
    let operating = async {
        install(&client, &namespace, &bundle).await?;
        let printer = Arc::new(Printer { client, namespace });
        let again = |_, _: &_, _| Action::requeue(Duration::from_millis(200));
        let results = controller.run(reconcile, again, printer);
        results.filter_map(async |result| result.err()).for_each(async |error| eprintln!("{error}")).await;
        Ok(())
    };
    tokio::select! {
        done = serving => done,
        done = operating => done,
    }
}

/// Applies the CRD with its conversion webhook, and the admission webhooks.
async fn install(client: &Client, namespace: &str, bundle: &str) -> Result<()> {
    let to = |path: &str| {
        let service = json!({"name": SERVICE, "namespace": namespace, "path": path});
        json!({"service": service, "caBundle": bundle})
    };
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    let name = definition_name();
    definitions.patch(&name, &apply(), &Patch::Apply(definition(&to("/convert")))).await?;
    await_condition(definitions, &name, is_crd_established()).await?;
    let configuration = |kind: &str, path: &str, operations: Value| {
        let rules = json!([{"operations": operations, "apiGroups": [GROUP], "apiVersions": ["v2"], "resources": ["posters"]}]);
        let webhook = json!({"name": format!("{}.{GROUP}", &path[1..]), "clientConfig": to(path), "rules": rules,
            "sideEffects": "None", "admissionReviewVersions": ["v1"]});
        Patch::Apply(json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
            "metadata": {"name": GROUP}, "webhooks": [webhook]}))
    };
    let sign = configuration("MutatingWebhookConfiguration", "/sign", json!(["CREATE"]));
    Api::<MutatingWebhookConfiguration>::all(client.clone()).patch(GROUP, &apply(), &sign).await?;
    let compare = configuration("ValidatingWebhookConfiguration", "/compare", json!(["CREATE", "UPDATE"]));
    Api::<ValidatingWebhookConfiguration>::all(client.clone()).patch(GROUP, &apply(), &compare).await?;
    Ok(())
}

async fn reconcile(
    found: Arc<DynamicObject>,
    printer: Arc<Printer>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    let namespace = found.namespace().unwrap_or_default();
    let posters = Api::namespaced_with(printer.client.clone(), &namespace, &poster());
    finalizer(&posters, &format!("{GROUP}/archive"), found, async |event| match event {
        Event::Apply(poster) => printer.hang(&posters, &poster).await,
        Event::Cleanup(poster) => printer.forget(&poster).await,
    })
    .await
}

impl Printer {
    fn archive(&self, poster: &DynamicObject) -> (Api<ConfigMap>, String) {
        let entry = format!("{}.{}", poster.namespace().unwrap_or_default(), poster.name_any());
        (Api::namespaced(self.client.clone(), &self.namespace), entry)
    }

    async fn hang(&self, posters: &Api<DynamicObject>, poster: &DynamicObject) -> kube::Result<Action> {
        let name = poster.name_any();
        let namespace = poster.namespace().unwrap_or_default();
        let words = |metadata: Value| {
            let data = json!({"index.html": text(poster)});
            Patch::Apply(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}))
        };
        let (archive, entry) = self.archive(poster);
        archive.patch(&entry, &apply(), &words(json!({}))).await?;
        let metadata = json!({"ownerReferences": [poster.controller_owner_ref(&kinds::poster())]});
        let pages: Api<ConfigMap> = Api::namespaced(self.client.clone(), &namespace);
        pages.patch(&name, &apply(), &words(metadata.clone())).await?;
        let labels = json!({"poster": name});
        let container = json!({"name": "wall", "image": "skiff.local/nginx:1.22",
            "volumeMounts": [{"name": "words", "mountPath": "/usr/share/nginx/html"}]});
        let pod =
            json!({"containers": [container], "volumes": [{"name": "words", "configMap": {"name": name}}]});
        let wall = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": {
            "replicas": poster.data["spec"]["print"]["copies"], "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod}}});
        let walls: Api<Deployment> = Api::namespaced(self.client.clone(), &namespace);
        let wall = walls.patch(&name, &apply(), &Patch::Apply(wall)).await?;
        let hanging = wall.status.and_then(|status| status.ready_replicas).unwrap_or_default();
        let status =
            json!({"apiVersion": format!("{GROUP}/v2"), "kind": "Poster", "status": {"hanging": hanging}});
        posters.patch_status(&name, &apply(), &Patch::Apply(status)).await?;
        Ok(Action::await_change())
    }

    async fn forget(&self, poster: &DynamicObject) -> kube::Result<Action> {
        let (archive, entry) = self.archive(poster);
        match archive.delete(&entry, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => {}
            other => drop(other?),
        }
        Ok(Action::await_change())
    }
}
