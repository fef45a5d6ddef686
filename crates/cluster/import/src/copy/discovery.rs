//! Finds the resources that a cluster stores, and the version in which each is read.

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_machinery::resource::Resource;
use api_machinery::value_ext::ValueExt;
use api_machinery::{encode, meta};
use apiserver::catalog::Catalog;
use futures::AsyncReadExt as _;
use kube::Client;
use serde_json::Value;

pub(super) const JSON: &str = "application/json";
/// Enough for a page of objects that each reach etcd's default size limit.
const MAX_RESPONSE_BYTES: u64 = 512 << 20;

/// A resource to list.
#[derive(Clone)]
pub(super) struct Source {
    pub api_version: String,
    pub kind: String,
    pub plural: String,
    pub is_namespaced: bool,
    pub storage: Storage,
}

/// How Skiff stores a resource.
#[derive(Clone)]
pub(super) enum Storage {
    BuiltIn(Arc<Resource>),
    Custom,
    /// Not at all, or not in a version that the cluster serves.
    Unsupported,
}

impl Source {
    /// Its name with its group.
    pub fn resource(&self) -> String {
        match self.api_version.split_once('/') {
            Some((group, _)) => format!("{}.{group}", self.plural),
            None => self.plural.clone(),
        }
    }

    /// A custom resource in its storage version, which needs no conversion webhook, or else in any that is served.
    pub fn of_crd(crd: &Value) -> Option<Source> {
        let conditions = crd.array_at("/status/conditions");
        let is_established = conditions
            .iter()
            .any(|condition| condition["type"] == "Established" && condition["status"] == "True");
        if !is_established {
            return None;
        }

        let served = crd.array_at("/spec/versions").iter().filter(|version| version["served"] == true);
        let version = served.max_by_key(|version| version["storage"] == true)?;
        let (plural, group) = meta::name(crd).split_once('.')?;
        Some(Source {
            api_version: format!("{group}/{}", version.str_field("name")),
            kind: crd.str_at("/spec/names/kind").to_owned(),
            plural: plural.to_owned(),
            is_namespaced: crd["spec"]["scope"] == "Namespaced",
            storage: Storage::Custom,
        })
    }
}

/// The only request that is ever sent to the cluster.
pub(super) async fn get(client: &Client, path: &str, accept: &str) -> Result<Value> {
    let request = http::Request::get(path).header(http::header::ACCEPT, accept).body(Vec::new())?;
    let body = match client.request_stream(request).await {
        Ok(body) => body,
        Err(kube::Error::Api(status)) => bail!("{}", status.message),
        Err(kube::Error::Service(cause)) => return Err(anyhow!(cause)),
        Err(error) => return Err(error.into()),
    };

    let mut bytes = Vec::new();
    Box::pin(body.take(MAX_RESPONSE_BYTES + 1)).read_to_end(&mut bytes).await?;
    ensure!(
        bytes.len() as u64 <= MAX_RESPONSE_BYTES,
        "the response has more than {} MiB",
        MAX_RESPONSE_BYTES >> 20
    );
    encode::parse_nested(&bytes).context("the response is not JSON")
}

/// The stored resources of Kubernetes' own groups, except Events. Aggregated servers keep their objects themselves.
pub(super) async fn built_in_sources(client: &Client) -> Result<Vec<Source>> {
    let catalog = Catalog::built_in();
    let stored = Vec::from_iter(catalog.stored().into_values());

    let groups = get(client, "/apis", JSON).await?;
    let mut api_versions = vec!["v1"];
    for group in groups.array_field("groups") {
        if stored.iter().any(|resource| *resource.group == *group.str_field("name")) {
            api_versions.extend(
                group.array_field("versions").iter().map(|version| version.str_field("groupVersion")),
            );
        }
    }

    let mut sources: Vec<Source> = Vec::new();
    for api_version in api_versions {
        let listed = get(client, &api_client::path::group_version(api_version)?, JSON).await?;
        for resource in listed.array_field("resources") {
            let plural = resource.str_field("name");
            if plural == "events" || !resource.array_field("verbs").contains(&"watch".into()) {
                continue;
            }

            let own = stored.iter().find(|own| own.api_version() == api_version && *own.plural == *plural);
            let source = Source {
                api_version: api_version.to_owned(),
                kind: resource.str_field("kind").to_owned(),
                plural: plural.to_owned(),
                is_namespaced: resource["namespaced"] == true,
                storage: own.cloned().map_or(Storage::Unsupported, Storage::BuiltIn),
            };

            match sources.iter_mut().find(|known| known.resource() == source.resource()) {
                Some(known) if own.is_some() => *known = source,
                Some(_) => {}
                None => sources.push(source),
            }
        }
    }
    Ok(sources)
}
