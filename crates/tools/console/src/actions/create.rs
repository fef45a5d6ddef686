//! Creates the objects of a manifest, as `kubectl create` does.

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use api_machinery::{decode, names};
use http::Method;
use maud::html;
use serde_json::{Value, json};

use super::plan::write_url;
use super::{Form, Reply, Step, dialogs};
use crate::cluster::Cluster;
use crate::cluster::discovery::Resource;
use crate::{api, widgets, yaml};

const MAX_OBJECTS: usize = 100;

#[derive(Debug)]
struct Creation {
    label: String,
    /// Empty for a cluster-scoped object.
    namespace: String,
    collection: String,
    object: Value,
}

pub async fn advance(cluster: &Cluster, resource: &Resource, form: &mut Form) -> Result<Reply> {
    if form.step == Step::Open {
        form.input = yaml::to_text(&template(resource))?;
        form.original = form.input.clone();
    }
    if form.namespace.is_empty() {
        form.namespace = cluster.session.namespace.clone();
    }
    if matches!(form.step, Step::Open | Step::Back) {
        return Ok(Reply::Dialog(dialogs::input(form, None)));
    }

    let creations = parse(cluster, form)?;
    let unchecked = dry_run(cluster, &creations).await?;
    if !form.confirms(cluster, &format!("{creations:?}")) {
        let mut command = ShellCommand::new("kubectl create --filename=-");
        // Only where needed, since kubectl refuses the flag if an object names another namespace.
        if creations
            .iter()
            .any(|creation| creation.object.str_at("/metadata/namespace") != creation.namespace)
        {
            command = command.in_namespace(&form.namespace);
        }

        let content = html! {
            @if !unchecked.is_empty() { p.notice { "Not checked, since the namespace is new: " (unchecked.join(", ")) } }
            h3 { "Objects to create, from a dry run" }
            ul.chips { @for creation in &creations { li { (creation.label) } } }
        };
        return Ok(Reply::Dialog(dialogs::confirmation(form, content, &[cluster.select_in(command)])));
    }

    for (index, creation) in creations.iter().enumerate() {
        let url = write_url(&creation.collection, false);
        if let Err(error) = api::write(&cluster.session.client, Method::POST, &url, &creation.object).await {
            bail!("created {}, and stopped at {}: {error}", widgets::count(index, "object"), creation.label);
        }
    }
    Ok(Reply::Done { message: format!("Created {}", widgets::count(creations.len(), "object")), page: None })
}

/// Returns the objects that cannot be checked, because the manifest also creates their namespace.
async fn dry_run<'a>(cluster: &Cluster, creations: &'a [Creation]) -> Result<Vec<&'a str>> {
    let mut new_namespaces = Vec::new();
    let mut unchecked = Vec::new();
    for Creation { label, namespace, collection, object } in creations {
        if !namespace.is_empty() && new_namespaces.contains(&namespace.as_str()) {
            unchecked.push(label.as_str());
            continue;
        }

        let url = write_url(collection, true);
        api::write(&cluster.session.client, Method::POST, &url, object).await.context(label.clone())?;
        if collection == "/api/v1/namespaces" {
            new_namespaces.push(object.str_at("/metadata/name"));
        }
    }
    Ok(unchecked)
}

fn parse(cluster: &Cluster, form: &Form) -> Result<Vec<Creation>> {
    let mut creations = Vec::new();
    for document in decode::yaml::documents(form.input.as_bytes()).context("invalid YAML")? {
        let objects = match document.value["items"].as_array() {
            Some(items) if document.value.str_field("kind").ends_with("List") => items.as_slice(),
            _ => std::slice::from_ref(&document.value),
        };
        ensure!(
            creations.len() + objects.len() <= MAX_OBJECTS,
            "a manifest may have at most {MAX_OBJECTS} objects"
        );

        for object in objects {
            creations.push(
                locate(cluster, object, &form.namespace)
                    .with_context(|| format!("line {}", document.line))?,
            );
        }
    }

    ensure!(!creations.is_empty(), "the YAML has no object");
    Ok(creations)
}

fn locate(cluster: &Cluster, object: &Value, default_namespace: &str) -> Result<Creation> {
    let api_version = object.str_field("apiVersion");
    let kind = object.str_field("kind");
    let version = api_version.split_once('/').map_or(api_version, |(_, version)| version);
    ensure!(
        !kind.is_empty() && names::is_dns1123_label(version).is_empty(),
        "an object needs a valid apiVersion and kind"
    );

    let catalog = cluster.catalog()?;
    let preferred = catalog
        .find_kind(api_version, kind)
        .with_context(|| format!("the cluster has no kind {kind} in {api_version}; create its CRD first"))?;
    let resource = Resource { api_version: api_version.to_owned(), ..Resource::clone(preferred) };

    let metadata = &object["metadata"];
    let mut label =
        format!("{kind} {}", metadata["name"].as_str().unwrap_or(metadata.str_field("generateName")));
    let mut namespace = "";
    if resource.is_namespaced {
        namespace =
            metadata["namespace"].as_str().filter(|name| !name.is_empty()).unwrap_or(default_namespace);
        ensure!(names::is_dns1123_label(namespace).is_empty(), "invalid namespace {namespace:?}");
        label += &format!(" in {namespace}");
    }

    Ok(Creation {
        label,
        namespace: namespace.to_owned(),
        collection: resource.collection_path(namespace),
        object: object.clone(),
    })
}

/// What the editor starts with.
fn template(resource: &Resource) -> Value {
    let labels = json!({"app": "example"});
    let pod = json!({"containers": [{"name": "example", "image": ""}]});
    let mut object =
        json!({"apiVersion": resource.api_version, "kind": resource.kind, "metadata": {"name": "example"}});

    match resource.id.as_str() {
        "pods" => object["spec"] = pod,
        "deployments.apps" | "statefulsets.apps" | "daemonsets.apps" => {
            let template = json!({"metadata": {"labels": labels}, "spec": pod});
            object["spec"] = json!({"selector": {"matchLabels": labels}, "template": template});
        }
        "services" => object["spec"] = json!({"selector": labels, "ports": [{"port": 80}]}),
        "configmaps" => object["data"] = json!({"key": "value"}),
        "secrets" => object["stringData"] = json!({"key": "value"}),
        _ => {}
    }
    object
}
