//! Lists the objects of all further kinds that the API server has, for a list of problems.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api_client::path::escape;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Event;
use kube::Client;
use serde_json::{Value, json};
use small_code::CollectBTree;

use crate::explanation::similar;
use crate::general::warnings;
use crate::query::reader::{self, BuiltInResource, ListableResource};
use crate::snapshot::event_log::{subject_key, subject_uid};
use crate::snapshot::requests::{self, Error};
use crate::snapshot::unseen::Unseen;

/// On an object or a namespace, it keeps their problems from being sent as notifications.
pub const SILENCE_ANNOTATION: &str = "skiff.dev/silence";

const MAX_CONCURRENT_LISTS: usize = 8;
const PAGE_SIZE: usize = 200;
/// A conversion webhook that does not respond holds up the lists of its kind.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const CRDS: &str = "customresourcedefinitions";
/// Built-in resources that are large or many, and have no status or references. Their metadata shows which ones to examine.
const BY_METADATA: [&str; 13] = [
    "clusterroles",
    "configmaps",
    "controllerrevisions",
    CRDS,
    "endpoints",
    "endpointslices",
    "ipaddresses",
    "leases",
    "podtemplates",
    "resourceslices",
    "roles",
    "secrets",
    "serviceaccounts",
];

/// Which objects are listed.
#[derive(Clone, Copy)]
pub enum Extent<'a> {
    All,
    Namespace(&'a str),
    ClusterScoped,
}

/// What was read, and what could not be.
#[derive(Default)]
pub struct Listing {
    pub objects: Vec<Value>,
    pub unseen: Vec<Unseen>,
    /// The kinds whose list is incomplete. `None` if it is unknown which kinds there are.
    pub unlisted: Option<BTreeSet<String>>,
}

enum Failure {
    Request(Error),
    TimedOut,
    OverLimit,
}

struct Lister<'a> {
    client: &'a Client,
    namespace: Option<&'a str>,
    resources: &'a [ListableResource],
    /// The UIDs of the objects that have a warning, or their names if it has no UID.
    warned: BTreeSet<&'a str>,
    max_bytes: u64,
    bytes: AtomicU64,
}

/// Lists all but the `known` resources, until the responses decode to `max_bytes`.
pub async fn list(
    client: &Client,
    extent: Extent<'_>,
    known: &[BuiltInResource],
    events: &[Event],
    max_bytes: u64,
) -> Listing {
    let mut listing = Listing { unlisted: Some(BTreeSet::new()), ..Listing::default() };
    let resources = reader::discover_listable(client).await.unwrap_or_else(|error| {
        listing.unseen.push(Unseen::failed("further kinds", &error));
        listing.unlisted = None;
        Vec::new()
    });

    let warned = events.iter().filter(|event| warnings::is_warning(event));
    let lister = Lister {
        client,
        namespace: if let Extent::Namespace(namespace) = extent { Some(namespace) } else { None },
        resources: &resources,
        warned: warned.map(subject_key).collect_btree(),
        max_bytes,
        bytes: 0.into(),
    };

    // Those with a status come first, in case the limit is reached.
    let (last, first): (Vec<_>, Vec<_>) = resources
        .iter()
        .filter(|resource| is_wanted(resource, extent, known))
        .partition(|resource| is_listed_by_metadata(resource));
    let wanted = [first, last].concat();
    let lists = Vec::from_iter(wanted.iter().map(|resource| lister.list(resource)));
    let outcomes: Vec<_> = futures::stream::iter(lists).buffered(MAX_CONCURRENT_LISTS).collect().await;

    let mut forbidden = Vec::new();
    let mut left_out = Vec::new();
    for (resource, (objects, failure)) in wanted.iter().zip(outcomes) {
        listing.objects.extend(objects);
        if let (Some(_), Some(unlisted)) = (&failure, &mut listing.unlisted) {
            unlisted.insert(resource.path.kind.clone());
        }

        let plural = resource.plural.as_str();
        match failure {
            Some(Failure::Request(error)) if error.is_forbidden() => forbidden.push(plural),
            // Its CRD has just been deleted.
            Some(Failure::Request(error)) if error.is_not_found() => {}
            Some(Failure::Request(error)) => listing.unseen.push(Unseen::failed(text!("{}", plural), &error)),
            Some(Failure::TimedOut) => {
                listing.unseen.push(Unseen::because(text!("{}", plural), "the request timed out"))
            }
            Some(Failure::OverLimit) => left_out.push(plural),
            None => {}
        }
    }

    if !forbidden.is_empty() {
        listing.unseen.push(Unseen::because(similar::list(&forbidden), "forbidden"));
    }
    if !left_out.is_empty() {
        let limit = text!("further kinds are read only up to {} MiB", max_bytes >> 20);
        listing.unseen.push(Unseen::because(text!("all {}", similar::list(&left_out)), limit));
    }
    add_unlisted_subjects(&mut listing.objects, events);
    listing
}

fn is_built_in(resource: &ListableResource) -> bool {
    !resource.group.contains('.') || resource.group.ends_with(".k8s.io")
}

fn is_listed_by_metadata(resource: &ListableResource) -> bool {
    is_built_in(resource) && BY_METADATA.contains(&resource.plural.as_str())
}

fn is_wanted(resource: &ListableResource, extent: Extent<'_>, known: &[BuiltInResource]) -> bool {
    let is_known =
        known.iter().any(|known| known.plural == resource.plural && known.group() == resource.group);
    let is_event = resource.plural == "events" && is_built_in(resource);
    let is_within = match extent {
        Extent::All => true,
        Extent::Namespace(_) => resource.path.is_namespaced,
        Extent::ClusterScoped => !resource.path.is_namespaced,
    };
    !is_known && !is_event && is_within
}

/// Skiff's components report on a manifest by the name of a ConfigMap, which need not exist.
fn add_unlisted_subjects(objects: &mut Vec<Value>, events: &[Event]) {
    let mut unlisted = BTreeSet::new();
    for event in events.iter().filter(|event| warnings::is_warning(event) && subject_uid(event).is_none()) {
        let subject = &event.involved_object;
        if let (Some("ConfigMap"), Some(name)) = (subject.kind.as_deref(), subject.name.as_deref()) {
            unlisted.insert((
                event.metadata.namespace.as_deref().unwrap_or_default().to_owned(),
                name.to_owned(),
            ));
        }
    }
    for object in objects.iter().filter(|object| meta::kind(object) == "ConfigMap") {
        unlisted.remove(&(meta::namespace(object).to_owned(), meta::name(object).to_owned()));
    }

    for (namespace, name) in unlisted {
        objects.push(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": namespace, "name": name}}));
    }
}

impl Lister<'_> {
    /// The objects of one resource that need examining, as far as they could be read.
    async fn list(&self, resource: &ListableResource) -> (Vec<Value>, Option<Failure>) {
        let mut objects = Vec::new();
        let failure = self.read_pages(resource, &mut objects).await.err();
        (objects, failure)
    }

    async fn read_pages(&self, resource: &ListableResource, objects: &mut Vec<Value>) -> Result<(), Failure> {
        let by_metadata = is_listed_by_metadata(resource);
        let accept = if by_metadata { requests::METADATA_LIST } else { requests::JSON };
        let collection = resource.path.collection_in(self.namespace);

        let mut query = format!("limit={PAGE_SIZE}");
        loop {
            let mut page = self.read(&format!("{collection}?{query}"), accept).await?;
            let token = escape(page.str_at("/metadata/continue")).to_string();

            if by_metadata && let Some(Value::Array(items)) = page.get_mut("items") {
                items.retain(|item| self.needs_examining(resource, item));
            }

            for item in reader::into_items(page, &resource.api_version, &resource.path.kind) {
                if !by_metadata || resource.plural != CRDS {
                    objects.push(item);
                    continue;
                }
                match self.read(&resource.path.object("", meta::name(&item)), requests::JSON).await {
                    Err(Failure::Request(error)) if error.is_not_found() => {}
                    crd => objects.push(crd?),
                }
            }

            if token.is_empty() {
                return Ok(());
            }
            query = format!("limit={PAGE_SIZE}&continue={token}");
        }
    }

    fn needs_examining(&self, resource: &ListableResource, item: &Value) -> bool {
        meta::is_deleting(item)
            || meta::annotation(item, SILENCE_ANNOTATION).is_some()
            || self.warned.contains(meta::uid(item))
            || self.warned.contains(meta::name(item))
            || (resource.plural == CRDS && !self.is_plain_crd(item))
    }

    /// Whether a CRD is established and has no conversion webhook, by its metadata. Its schemas may have megabytes.
    fn is_plain_crd(&self, crd: &Value) -> bool {
        let name = meta::name(crd).split_once('.');
        let mut served = self.resources.iter();
        let Some(served) = served.find(|served| name == Some((&served.plural, &served.group))) else {
            return false;
        };

        match crd.array_at("/metadata/managedFields") {
            [] => served.version_count == 1,
            writes => {
                writes.iter().all(|write| write.pointer("/fieldsV1/f:spec/f:conversion/f:webhook").is_none())
            }
        }
    }

    async fn read(&self, path: &str, accept: &str) -> Result<Value, Failure> {
        if self.bytes.load(Ordering::Relaxed) > self.max_bytes {
            return Err(Failure::OverLimit);
        }

        let reading =
            tokio::time::timeout(REQUEST_TIMEOUT, requests::read_with_size(self.client, path, accept));
        let (response, size) = reading.await.map_err(|_| Failure::TimedOut)?.map_err(Failure::Request)?;
        self.bytes.fetch_add(size, Ordering::Relaxed);
        Ok(response)
    }
}
