//! Discovery documents, legacy and aggregated. They are built once for each state of a group.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use api_machinery::resource::{Resource, Storage, Verbs};
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};
use small_code::{CollectBTree, StableSort};

/// The content of an API group.
pub struct ApiGroup<'a> {
    pub name: &'a str,
    /// The preferred one first.
    pub versions: Vec<&'a str>,
    pub resources: &'a [Arc<Resource>],
    /// The storage version of each custom resource, by plural.
    pub crd_storage: BTreeMap<&'a str, &'a Resource>,
}

/// The discovery documents of one group.
#[derive(Clone, Debug, Default)]
pub struct GroupDiscovery {
    /// `/apis/GROUP` without `kind` and `apiVersion`.
    pub group: Value,
    /// `/api/v1` and `/apis/GROUP/VERSION` by version.
    resources: Arc<BTreeMap<String, Value>>,
    pub aggregated: Arc<str>,
    /// The hashes of its OpenAPI documents by version.
    pub hashes: OnceLock<BTreeMap<String, String>>,
}

impl GroupDiscovery {
    pub fn of(group: &ApiGroup<'_>) -> GroupDiscovery {
        let versions = &group.versions;
        let resources = versions.iter().map(|version| ((*version).to_owned(), resource_list(group, version)));
        let items = versions.iter().map(|version| aggregated_version(group, version)).collect();
        GroupDiscovery {
            resources: Arc::new(resources.collect_btree()),
            ..GroupDiscovery::listing(group.name, versions, items)
        }
    }

    /// A group's entries in the lists of groups. `items` are its versions in aggregated discovery.
    pub fn listing(name: &str, versions: &[&str], items: Vec<Value>) -> GroupDiscovery {
        GroupDiscovery {
            group: group_value(name, versions),
            aggregated: aggregated_group(name, items),
            ..GroupDiscovery::default()
        }
    }

    fn versions(&self) -> impl Iterator<Item = &str> {
        let versions = self.group.array_field("versions").iter();
        versions.filter_map(|version| version["version"].as_str())
    }

    /// `/api/v1` or `/apis/GROUP/VERSION`.
    pub fn resources(&self, version: &str) -> Option<&Value> {
        self.resources.get(version)
    }
}

/// The discovery documents that list all groups.
#[derive(Debug)]
pub struct RootDiscovery {
    /// `/`.
    pub root: Value,
    pub core: Vec<String>,
    /// `/api`, aggregated.
    pub core_aggregated: TaggedDocument,
    /// `/apis`.
    pub groups: Value,
    /// `/apis`, aggregated.
    pub groups_aggregated: TaggedDocument,
}

impl RootDiscovery {
    pub fn new(core: &[GroupDiscovery], named: &[GroupDiscovery]) -> RootDiscovery {
        let listed: Vec<&Value> = named.iter().map(|discovery| &discovery.group).collect();
        let versions = core.iter().flat_map(GroupDiscovery::versions);
        RootDiscovery {
            root: root_paths(core, named),
            core: versions.map(str::to_owned).collect(),
            core_aggregated: all_aggregated(core),
            groups: json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": listed}),
            groups_aggregated: all_aggregated(named),
        }
    }

    /// `/apis/GROUP`.
    pub fn group(&self, name: &str) -> Option<Value> {
        let mut groups = self.groups.array_field("groups").iter();
        groups.find(|group| group["name"] == name).map(as_group)
    }

    /// `/api`.
    pub fn core(&self, address: SocketAddr) -> Value {
        json!({
            "kind": "APIVersions", "versions": self.core,
            "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": address.to_string()}],
        })
    }
}

fn as_group(item: &Value) -> Value {
    let mut value = item.clone();
    value["kind"] = "APIGroup".into();
    value["apiVersion"] = "v1".into();
    value
}

fn root_paths(core: &[GroupDiscovery], named: &[GroupDiscovery]) -> Value {
    const FIXED_PATHS: [&str; 12] = [
        "/.well-known/openid-configuration",
        "/api",
        "/apis",
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/version",
    ];

    let mut paths = Vec::from(FIXED_PATHS.map(str::to_owned));
    paths.extend(core.iter().flat_map(GroupDiscovery::versions).map(|version| format!("/api/{version}")));
    for discovery in named {
        let name = discovery.group.str_field("name");
        paths.push(format!("/apis/{name}"));
        paths.extend(discovery.versions().map(|version| format!("/apis/{name}/{version}")));
    }

    paths.stable_sort();
    json!({"paths": paths})
}

fn group_value(name: &str, versions: &[&str]) -> Value {
    let versions: Vec<Value> = versions
        .iter()
        .map(|version| json!({"groupVersion": format!("{name}/{version}"), "version": version}))
        .collect();
    json!({"name": name, "preferredVersion": versions.first(), "versions": versions})
}

fn verb_names(verbs: Verbs) -> Vec<&'static str> {
    verbs.iter().map(|verb| verb.as_str()).collect()
}

fn as_strs(list: &[api_machinery::resource::Text]) -> Vec<&str> {
    list.iter().map(|text| &**text).collect()
}

/// One subresource as both forms of discovery need it.
struct Subresource<'a> {
    name: &'a str,
    group: &'a str,
    version: &'a str,
    kind: &'a str,
    verbs: Verbs,
}

fn subresources(resource: &Resource) -> Vec<Subresource<'_>> {
    let mut subs: Vec<Subresource<'_>> = resource
        .subresources
        .others
        .iter()
        .map(|sub| Subresource {
            name: &sub.name,
            group: &sub.group,
            version: &sub.version,
            kind: &sub.kind,
            verbs: sub.verbs,
        })
        .collect();

    if resource.subresources.scale.is_some() {
        subs.push(Subresource {
            name: "scale",
            group: "autoscaling",
            version: "v1",
            kind: "Scale",
            verbs: Verbs::GET_PATCH_UPDATE,
        });
    }
    if resource.subresources.status {
        subs.push(Subresource {
            name: "status",
            group: &resource.group,
            version: &resource.version,
            kind: &resource.kind,
            verbs: Verbs::GET_PATCH_UPDATE,
        });
    }

    subs.stable_sort_by_key(|sub| sub.name);
    // Upstream lists `status` before `scale` for custom resources.
    if resource.defined.is_some() {
        subs.reverse();
    }
    subs
}

fn resources_of_version<'a>(group: &ApiGroup<'a>, version: &str) -> Vec<&'a Resource> {
    let all = group.resources.iter().map(|resource| &**resource);
    let mut found: Vec<&Resource> = all.filter(|resource| resource.version == version).collect();
    found.stable_sort_by(|a, b| a.plural.cmp(&b.plural));
    found
}

/// Identifies the version in which a resource is stored, so that clients can tell when objects need migrating.
fn storage_version_hash(group: &ApiGroup<'_>, resource: &Resource) -> String {
    let custom = group.crd_storage.get(&*resource.plural);
    let (group, version) = match (resource.view_of, custom) {
        (Some(view), _) => (view.group, view.version),
        (None, Some(stored)) => (&*stored.group, &*stored.version),
        (None, None) => (&*resource.group, &*resource.version),
    };

    let kind = format!("{group}/{version}/{}", resource.kind);
    STANDARD.encode(&ring::digest::digest(&ring::digest::SHA256, kind.as_bytes()).as_ref()[..8])
}

/// Upstream lists `create` after `patch` for custom resources.
fn resource_verbs(resource: &Resource) -> Vec<&'static str> {
    let mut names = verb_names(resource.verbs);
    if resource.defined.is_some() && resource.verbs == Verbs::ALL {
        names[..6].rotate_left(1);
    }
    names
}

fn resource_list(group: &ApiGroup<'_>, version: &str) -> Value {
    let name = api_machinery::resource::group_version(group.name, version);
    let mut list = Vec::new();
    for resource in resources_of_version(group, version) {
        let mut entry = json!({
            "name": resource.plural, "singularName": resource.singular, "namespaced": resource.namespaced(),
            "kind": resource.kind, "verbs": resource_verbs(resource),
        });
        add_short_names_and_categories(&mut entry, resource);
        if resource.storage == Storage::Stored {
            entry["storageVersionHash"] = storage_version_hash(group, resource).into();
        }
        list.push(entry);

        for sub in subresources(resource) {
            let mut entry = json!({
                "name": format!("{}/{}", resource.plural, sub.name), "singularName": "",
                "namespaced": resource.namespaced(), "kind": sub.kind, "verbs": verb_names(sub.verbs),
            });
            if (sub.group, sub.version) != (&*resource.group, &*resource.version) {
                entry["group"] = sub.group.into();
                entry["version"] = sub.version.into();
            }
            list.push(entry);
        }
    }

    let mut document = json!({"kind": "APIResourceList", "groupVersion": name, "resources": list});
    if !group.name.is_empty() {
        document["apiVersion"] = "v1".into();
    }
    document
}

fn add_short_names_and_categories(entry: &mut Value, resource: &Resource) {
    if !resource.short_names.is_empty() {
        entry["shortNames"] = as_strs(&resource.short_names).into();
    }
    if !resource.categories.is_empty() {
        entry["categories"] = as_strs(&resource.categories).into();
    }
}

/// A version of this server's own in aggregated discovery.
fn aggregated_version(group: &ApiGroup<'_>, version: &str) -> Value {
    let found = resources_of_version(group, version);
    let resources: Vec<Value> = found.into_iter().map(aggregated_resource).collect();
    json!({"version": version, "resources": resources, "freshness": "Current"})
}

fn aggregated_group(name: &str, versions: Vec<Value>) -> Arc<str> {
    let metadata = match name {
        "" => json!({"creationTimestamp": null}),
        name => json!({"name": name, "creationTimestamp": null}),
    };
    json!({"metadata": metadata, "versions": versions}).to_string().into()
}

fn all_aggregated(groups: &[GroupDiscovery]) -> TaggedDocument {
    let items: Vec<&str> = groups.iter().map(|discovery| &*discovery.aggregated).collect();
    let head = json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {},
    });

    // The groups are already encoded, so they are spliced in before the closing brace.
    let mut document = head.to_string();
    document.pop();
    document.push_str(&format!(",\"items\":[{}]}}", items.join(",")));
    TaggedDocument::new(document)
}

fn aggregated_resource(resource: &Resource) -> Value {
    let kind =
        |group: &str, version: &str, kind: &str| json!({"group": group, "version": version, "kind": kind});
    let mut entry = json!({
        "resource": resource.plural,
        "responseKind": kind(&resource.group, &resource.version, &resource.kind),
        "scope": if resource.namespaced() { "Namespaced" } else { "Cluster" },
        "singularResource": resource.singular,
        "verbs": resource_verbs(resource),
    });
    add_short_names_and_categories(&mut entry, resource);

    let subs: Vec<Value> = subresources(resource)
        .into_iter()
        .map(|sub| {
            json!({
                "subresource": sub.name,
                "responseKind": kind(sub.group, sub.version, sub.kind),
                "verbs": verb_names(sub.verbs),
            })
        })
        .collect();
    if !subs.is_empty() {
        entry["subresources"] = subs.into();
    }
    entry
}

/// A document with its ETag.
#[derive(Debug)]
pub struct TaggedDocument {
    pub bytes: Bytes,
    tag: String,
}

impl TaggedDocument {
    pub fn new(bytes: impl Into<Bytes>) -> TaggedDocument {
        let bytes = bytes.into();
        TaggedDocument { tag: hash(&bytes), bytes }
    }

    pub fn tag(&self) -> &str {
        &self.tag
    }
}

/// The SHA-256 of bytes in upper-case hexadecimal, as upstream's tags are.
fn hash(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    hex::encode_upper(digest)
}
