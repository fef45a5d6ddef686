//! Lists all objects of a cluster through its API. The lists are not consistent with each other: the API cannot provide that.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, bail, ensure};
use api_client::path;
use api_machinery::clock::Clock;
use api_machinery::value_ext::ValueExt;
use api_machinery::{encode, meta};
use apiserver::Foreign;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use kube::Client;
use serde_json::Value;

use super::discovery::{JSON, Source, Storage, built_in_sources, get};
use super::objects::{ClusterCopy, MAX_BYTES, Unread, describe, empty_secret, resource_key};

const PAGE_SIZE: usize = 250;
const MAX_PAGES: usize = 20_000;
/// Few enough to leave a production API server to its other clients.
const CONCURRENT_LISTS: usize = 4;
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";

/// How much of a Secret is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrets {
    /// Everything.
    Whole,
    /// The name and the type. Not even the metadata: `kubectl apply` leaves the values in an annotation.
    NamesOnly,
}

/// How a cluster is read.
pub struct ReadOptions<'a> {
    /// How much of a Secret is read.
    pub secrets: Secrets,
    /// Where a resource is listed if the user may not list it in all namespaces.
    pub own_namespaces: &'a [String],
    /// Gets the number of objects so far, after each page.
    pub progress: &'a (dyn Fn(usize) + Sync),
}

/// A resource in one namespace, or in all.
type Listing = (Source, Option<String>);

struct Reader<'a> {
    client: &'a Client,
    options: &'a ReadOptions<'a>,
    count: AtomicUsize,
    bytes: AtomicUsize,
}

/// Copies what the client's user may read.
pub async fn read(client: &Client, options: &ReadOptions<'_>) -> Result<ClusterCopy> {
    let version = api_client::version::real_version(&get(client, "/version", JSON).await?).to_owned();
    let mut copy = ClusterCopy { version, ..ClusterCopy::default() };
    let reader = Reader { client, options, count: AtomicUsize::new(0), bytes: AtomicUsize::new(0) };

    let (tables, built_in): (Vec<Source>, Vec<Source>) =
        built_in_sources(client).await?.into_iter().partition(|source| reader.reads_table(source));
    let listings = built_in.into_iter().map(|source| (source, None)).collect();
    let mut failed = reader.list_all(listings, &mut copy).await;

    let crds = copy.objects.list("customresourcedefinitions.apiextensions.k8s.io");
    let custom = crds.filter_map(|crd| Some((Source::of_crd(&crd)?, None))).collect();
    failed.extend(reader.list_all(custom, &mut copy).await);

    // The rows of a table name no namespace, so each namespace is listed separately.
    let mut namespaces =
        Vec::from_iter(copy.objects.list("namespaces").map(|one| meta::name(&one).to_owned()));
    if namespaces.is_empty() {
        namespaces = options.own_namespaces.to_vec();
    }
    let mut failed_tables = reader.list_all(in_namespaces(&tables, &namespaces), &mut copy).await;
    failed_tables.dedup_by_key(|source| source.resource());
    failed.extend(failed_tables);

    // A user who may not list a resource in all namespaces may still list it in their own.
    let failed_again = reader.list_all(in_namespaces(&failed, options.own_namespaces), &mut copy).await;
    for source in failed.iter().filter(|source| source.is_namespaced) {
        let resource = source.resource();
        if !failed_again.iter().any(|again| again.resource() == resource) {
            copy.read_in_own_namespaces.push(resource);
        }
    }

    reader.check_size()?;
    copy.time = Clock::system().now();
    Ok(copy)
}

/// The names of a namespace's Secrets that match a label selector. Nothing else of them is read.
pub async fn read_secret_names(client: &Client, namespace: &str, selector: &str) -> Result<Vec<String>> {
    let collection = path::collection("v1", Some(namespace), "secrets")?;
    let url = format!("{collection}?labelSelector={}&includeObject=None", path::escape(selector));
    let table = get(client, &url, TABLE).await?;
    Ok(table.array_field("rows").iter().map(|row| row.str_at("/cells/0").to_owned()).collect())
}

/// The `resourceVersion` of a Secret, from its table. Nothing else of it is read.
pub async fn read_secret_version(client: &Client, namespace: &str, name: &str) -> Result<u64> {
    let collection = path::collection("v1", Some(namespace), "secrets")?;
    let table =
        get(client, &format!("{collection}/{}?includeObject=None", path::segment(name)?), TABLE).await?;
    Ok(meta::resource_version(&table).parse()?)
}

fn in_namespaces(sources: &[Source], namespaces: &[String]) -> Vec<Listing> {
    let mut listings = Vec::new();
    for source in sources.iter().filter(|source| source.is_namespaced) {
        listings.extend(namespaces.iter().map(|namespace| (source.clone(), Some(namespace.clone()))));
    }
    listings
}

impl Reader<'_> {
    fn reads_table(&self, source: &Source) -> bool {
        self.options.secrets == Secrets::NamesOnly && source.resource() == "secrets"
    }

    fn check_size(&self) -> Result<()> {
        let bytes = self.bytes.load(Ordering::Relaxed);
        ensure!(bytes <= MAX_BYTES, "the cluster has more than {} GiB of objects", MAX_BYTES >> 30);
        Ok(())
    }

    /// Adds the objects or the error of each list to the copy. Returns the resources that failed.
    async fn list_all(&self, listings: Vec<Listing>, copy: &mut ClusterCopy) -> Vec<Source> {
        let mut lists = Vec::new();
        for (source, namespace) in listings {
            lists.push(async move { (self.list(&source, namespace.as_deref()).await, source) }.boxed());
        }

        let mut failed = Vec::new();
        let mut results = futures::stream::iter(lists).buffer_unordered(CONCURRENT_LISTS);
        while let Some((result, source)) = results.next().await {
            match result {
                Ok(entries) => copy.objects.0.extend(entries),
                Err(error) => {
                    let resource = source.resource();
                    if let Err(position) = copy.unread.binary_search_by(|known| known.resource.cmp(&resource))
                    {
                        copy.unread.insert(position, Unread { resource, reason: format!("{error:#}") });
                    }
                    failed.push(source);
                }
            }
        }
        failed
    }

    async fn list(&self, source: &Source, namespace: Option<&str>) -> Result<Vec<(Arc<str>, Bytes)>> {
        let collection = path::collection(&source.api_version, namespace, &source.plural)?;
        let resource = source.resource();
        let mut entries = Vec::new();
        let mut next = String::new();

        for _ in 0..MAX_PAGES {
            let url = format!("{collection}?limit={PAGE_SIZE}&continue={}", path::escape(&next));
            let mut page = if self.reads_table(source) {
                self.read_secret_names(&url, namespace.unwrap_or_default()).await?
            } else {
                get(self.client, &url, JSON).await?
            };

            let items = page.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take);
            for object in items.unwrap_or_default() {
                let key = resource_key(&resource, meta::namespace(&object), meta::name(&object));
                let stored = encode_item(source, object)?;
                self.bytes.fetch_add(stored.len(), Ordering::Relaxed);
                self.count.fetch_add(1, Ordering::Relaxed);
                entries.push((key.into(), stored));
            }
            self.check_size()?;
            (self.options.progress)(self.count.load(Ordering::Relaxed));

            next = page.str_at("/metadata/continue").to_owned();
            if next.is_empty() {
                return Ok(entries);
            }
        }
        bail!("the list has more than {MAX_PAGES} pages")
    }

    /// A page of Secrets, from the table that `kubectl get secrets` prints.
    async fn read_secret_names(&self, url: &str, namespace: &str) -> Result<Value> {
        let mut page = get(self.client, &format!("{url}&includeObject=None"), TABLE).await?;
        ensure!(page["kind"] == "Table", "the response is not a table");

        let rows = page.array_field("rows").iter();
        page["items"] =
            rows.map(|row| empty_secret(namespace, row.str_at("/cells/0"), row.str_at("/cells/1"))).collect();
        Ok(page)
    }
}

fn encode_item(source: &Source, mut object: Value) -> Result<Bytes> {
    path::segment(meta::name(&object))?;
    // The items of a built-in list have no apiVersion and no kind.
    object["apiVersion"] = source.api_version.as_str().into();
    object["kind"] = source.kind.as_str().into();

    match &source.storage {
        Storage::BuiltIn(resource) => {
            let description = describe(&object);
            Foreign::encode_built_in(resource, object).context(description)
        }
        Storage::Custom => Ok(encode::stored(&object)?),
        Storage::Unsupported => bail!("Skiff does not serve {} in {}", source.plural, source.api_version),
    }
}
