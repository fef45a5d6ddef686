//! The resources that the cluster serves, each in its preferred version.

use std::fmt;
use std::sync::Arc;

use api_client::path::escape;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use serde_json::Value;

use crate::api::{self, Unavailable};

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,\
                          application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList";

/// The resources whose objects are applications.
pub const WORKLOADS: [&str; 5] =
    ["deployments.apps", "statefulsets.apps", "daemonsets.apps", "cronjobs.batch", "jobs.batch"];

#[derive(Clone, Default)]
pub struct Resource {
    /// As kubectl accepts it: `pods`, `deployments.apps`.
    pub id: String,
    pub group: String,
    pub api_version: String,
    pub plural: String,
    pub kind: String,
    pub short_names: Vec<String>,
    pub is_namespaced: bool,
    pub is_scalable: bool,
    pub verbs: Vec<String>,
}

impl Resource {
    fn parse(group: &str, version: &str, described: &Value) -> Resource {
        let plural = described.str_field("resource");
        let subresources = described.array_field("subresources");
        let strings = |field: &str| {
            described.array_field(field).iter().map(|item| item.str_or_empty().to_owned()).collect()
        };

        Resource {
            id: if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") },
            group: group.to_owned(),
            api_version: if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") },
            plural: plural.to_owned(),
            kind: described.str_at("/responseKind/kind").to_owned(),
            short_names: strings("shortNames"),
            is_namespaced: described["scope"] == "Namespaced",
            is_scalable: subresources.iter().any(|entry| entry["subresource"] == "scale"),
            verbs: strings("verbs"),
        }
    }

    /// Whether kubectl takes this lowercase word for the resource.
    pub fn has_name(&self, word: &str) -> bool {
        [&self.id, &self.plural, &self.kind]
            .into_iter()
            .chain(&self.short_names)
            .any(|name| name.eq_ignore_ascii_case(word))
    }

    pub fn supports(&self, verb: &str) -> bool {
        self.verbs.iter().any(|supported| supported == verb)
    }

    /// The plural with the capitals of the kind: `NetworkPolicies`.
    pub fn title(&self) -> String {
        let mut kind = self.kind.chars();
        let capitalize =
            |letter: char| kind.next().filter(|own| own.eq_ignore_ascii_case(&letter)).unwrap_or(letter);
        self.plural.chars().map(capitalize).collect()
    }

    pub fn collection_path(&self, namespace: &str) -> String {
        let root = if self.group.is_empty() { "api" } else { "apis" };
        if self.is_namespaced && !namespace.is_empty() {
            format!("/{root}/{}/namespaces/{}/{}", self.api_version, escape(namespace), self.plural)
        } else {
            format!("/{root}/{}/{}", self.api_version, self.plural)
        }
    }
}

/// Names an object, which need not exist.
#[derive(Clone)]
pub struct ObjectRef {
    pub resource: Arc<Resource>,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
}

impl ObjectRef {
    pub fn new(resource: &Arc<Resource>, namespace: &str, name: &str) -> ObjectRef {
        let namespace = if resource.is_namespaced { namespace } else { "" };
        ObjectRef { resource: resource.clone(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Refuses names from the browser with which the path would be another object's, or a collection's.
    pub fn validated(self) -> Result<ObjectRef, Unavailable> {
        let is_valid =
            |name: &str| !name.is_empty() && api_machinery::names::is_path_segment(name).is_empty();
        if is_valid(&self.name) && (!self.resource.is_namespaced || is_valid(&self.namespace)) {
            return Ok(self);
        }
        Err(Unavailable::Invalid(format!("invalid name {:?} or namespace {:?}", self.name, self.namespace)))
    }

    pub fn path(&self) -> String {
        format!("{}/{}", self.resource.collection_path(&self.namespace), escape(&self.name))
    }

    pub fn is_secret(&self) -> bool {
        self.resource.id == "secrets"
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() {
            out.write_str(&self.name)
        } else {
            write!(out, "{}/{}", self.namespace, self.name)
        }
    }
}

/// All resources that can be listed.
pub struct Catalog {
    pub resources: Vec<Arc<Resource>>,
}

impl Catalog {
    pub async fn read(client: &Client) -> Result<Catalog, Unavailable> {
        let mut catalog = Catalog { resources: Vec::new() };
        for root in ["/api", "/apis"] {
            let groups = api::parse(&api::get_bytes(client, root, AGGREGATED).await?)?;
            for group in groups.array_field("items") {
                catalog.add_group(group);
            }
        }

        if catalog.resources.is_empty() {
            return Err(Unavailable::Invalid("the API server has no aggregated discovery".to_owned()));
        }
        Ok(catalog)
    }

    fn add_group(&mut self, group: &Value) {
        // Versions come in order of preference.
        for version in group.array_field("versions") {
            for described in version.array_field("resources") {
                let resource =
                    Resource::parse(group.str_at("/metadata/name"), version.str_field("version"), described);
                if resource.supports("list") && !self.resources.iter().any(|known| known.id == resource.id) {
                    self.resources.push(Arc::new(resource));
                }
            }
        }
    }

    /// As in kubectl, the first group that has the name wins.
    pub fn find_by_name(&self, word: &str) -> Option<&Arc<Resource>> {
        self.resources.iter().find(|resource| resource.has_name(word))
    }

    /// Without an API version, the first group that has the kind wins.
    pub fn find_kind(&self, api_version: &str, kind: &str) -> Option<&Arc<Resource>> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let mut candidates = self.resources.iter().filter(|resource| resource.kind == kind);
        candidates.find(|resource| api_version.is_empty() || resource.group == group)
    }
}
