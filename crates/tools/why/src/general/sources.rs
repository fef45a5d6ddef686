//! The ConfigMaps and Secrets from which a pod gets its configuration.

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::advice::{Name, advice};
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::ObjectName;
use crate::explanation::similar;
use crate::explanation::{Cause, Reference};
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};
use crate::text::Text;

/// A longer name or prefix of a variable is ignored, since a prefix is repeated for every key.
const MAX_VARIABLE_BYTES: usize = 256;

/// A namespaced kind that pods and Ingresses refer to by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    pub name: &'static str,
    pub resource: &'static str,
}

pub const CONFIG_MAP: Kind = Kind { name: "ConfigMap", resource: "v1/configmaps" };
pub const SECRET: Kind = Kind { name: "Secret", resource: "v1/secrets" };
pub const SERVICE: Kind = Kind { name: "Service", resource: "v1/services" };
pub const SERVICE_ACCOUNT: Kind = Kind { name: "ServiceAccount", resource: "v1/serviceaccounts" };
pub const PVC: Kind = Kind { name: "PVC", resource: "v1/persistentvolumeclaims" };

impl Kind {
    /// The metadata of all objects in a namespace.
    pub fn list(self, snapshot: &ClusterSnapshot, namespace: &str) -> Option<Arc<Value>> {
        snapshot
            .evidence
            .get(Request::list(self.resource, namespace).metadata_only())
            .filter(|list| !list.is_null())
    }

    /// Whether an object is known not to exist.
    pub fn is_missing(self, snapshot: &ClusterSnapshot, namespace: &str, name: &str) -> bool {
        let Some(list) = self.list(snapshot, namespace) else { return false };
        // Lists are in the order of their names, although the API does not promise that.
        let items = list.array_field("items");
        items.binary_search_by_key(&name, meta::name).is_err() && !similar::item_names(&list).contains(&name)
    }

    pub fn get(self, snapshot: &ClusterSnapshot, namespace: &str, name: &str) -> Option<Arc<Value>> {
        snapshot
            .evidence
            .get(Request::get(self.resource, namespace, name)?)
            .filter(|object| !object.is_null())
    }

    /// The namespaces that have an object with this name.
    pub fn namespaces_with(self, snapshot: &ClusterSnapshot, name: &str) -> Vec<String> {
        if !api_machinery::names::is_dns1123_subdomain(name).is_empty() {
            return Vec::new();
        }

        let request = Request::list(self.resource, "")
            .metadata_only()
            .with("fieldSelector", &format!("metadata.name={name}"));
        let list = snapshot.evidence.get(request).unwrap_or_default();
        list.array_field("items").iter().map(|item| item.str_at("/metadata/namespace").to_owned()).collect()
    }

    /// The object that was probably meant by the name of a missing one.
    pub fn find_intended(self, snapshot: &ClusterSnapshot, namespace: &str, name: &str) -> Option<Cause> {
        let kind = self.name;
        if let Some(similar) = similar::closest(name, &similar::item_names(&*self.list(snapshot, namespace)?))
        {
            return Some(Cause::new(text!("{} {} was meant", kind, similar)).guess());
        }

        let mut elsewhere = self.namespaces_with(snapshot, name);
        elsewhere.retain(|other| other != namespace);
        if elsewhere.is_empty() {
            return None;
        }

        let cause = text!(
            "a {} of that name is in namespace {}, but this one must be in {}",
            kind,
            similar::list(&elsewhere),
            namespace
        );
        Some(Cause::new(cause))
    }
}

/// A reference to a ConfigMap or Secret.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    pub kind: Kind,
    pub name: &'a str,
    /// Empty if all keys are used.
    pub key: &'a str,
    /// The environment variable of that key, or the prefix of those of all keys. `None` for a volume.
    pub variable: Option<&'a str>,
    pub is_optional: bool,
}

impl<'a> Source<'a> {
    fn new(kind: Kind, reference: &'a Value, variable: Option<&'a str>) -> Option<Source<'a>> {
        let name = reference["name"].as_str().or_else(|| reference["secretName"].as_str())?;
        Some(Source {
            kind,
            name,
            key: reference.str_field("key"),
            variable,
            is_optional: reference["optional"] == true,
        })
    }

    pub fn label(&self) -> Text {
        text!("{} {}", self.kind.name, self.name)
    }

    pub fn uses_key(&self, key: &str) -> bool {
        self.key.is_empty() || self.key == key
    }

    /// The environment variable that a key becomes.
    pub fn variable_of(&self, key: &str) -> Option<String> {
        let variable = self.variable.filter(|variable| variable.len() <= MAX_VARIABLE_BYTES)?;
        Some(if self.key.is_empty() { format!("{variable}{key}") } else { variable.to_owned() })
    }
}

/// The sources of a container's environment.
pub fn of_environment(container: &Value) -> Vec<Source<'_>> {
    let mut sources = Vec::new();
    for all in container.array_field("envFrom") {
        let prefix = Some(all.str_field("prefix"));
        sources.extend(Source::new(CONFIG_MAP, &all["configMapRef"], prefix));
        sources.extend(Source::new(SECRET, &all["secretRef"], prefix));
    }
    for variable in container.array_field("env") {
        let name = variable["name"].as_str();
        sources.extend(Source::new(CONFIG_MAP, &variable["valueFrom"]["configMapKeyRef"], name));
        sources.extend(Source::new(SECRET, &variable["valueFrom"]["secretKeyRef"], name));
    }
    sources.truncate(MAX_PARTS);
    sources
}

pub fn of_volume(volume: &Value) -> Vec<Source<'_>> {
    let mut sources = Vec::new();
    for part in std::iter::once(volume).chain(volume.array_at("/projected/sources")) {
        for (kind, reference) in [(CONFIG_MAP, &part["configMap"]), (SECRET, &part["secret"])] {
            let Some(source) = Source::new(kind, reference, None) else { continue };
            // Every pod mounts the cluster's CA, which the control plane keeps in place.
            if source.name == "kube-root-ca.crt" {
                continue;
            }

            match reference.array_field("items") {
                [] => sources.push(source),
                items => {
                    sources.extend(items.iter().map(|item| Source { key: item.str_field("key"), ..source }))
                }
            }
        }
    }
    sources.truncate(MAX_PARTS);
    sources
}

/// All sources of a pod's spec. A volume that no container mounts is not set up, so it does not count.
pub fn of_pod(spec: &Value) -> Vec<Source<'_>> {
    let containers: Vec<&Value> =
        spec.array_field("initContainers").iter().chain(spec.array_field("containers")).collect();
    let mut sources: Vec<Source<'_>> = containers.iter().copied().flat_map(of_environment).collect();
    for volume in spec.array_field("volumes").iter().take(MAX_PARTS) {
        let mut mounts = containers.iter().flat_map(|container| container.array_field("volumeMounts"));
        if mounts.any(|mount| mount["name"] == volume["name"]) {
            sources.extend(of_volume(volume));
        }
    }
    sources.truncate(MAX_PARTS);
    sources
}

/// A ConfigMap or Secret that a pod uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodSource {
    /// `ConfigMap` or `Secret`.
    pub kind: &'static str,
    /// Its name.
    pub name: String,
    /// The key that is used; empty for all.
    pub key: String,
    /// Whether the pod starts without it.
    pub is_optional: bool,
}

/// The ConfigMaps and Secrets of a pod's spec.
pub fn pod_sources(spec: &Value) -> Vec<PodSource> {
    let mut sources = Vec::new();
    for Source { kind, name, key, is_optional, .. } in of_pod(spec) {
        sources.push(PodSource { kind: kind.name, name: name.to_owned(), key: key.to_owned(), is_optional });
    }
    sources
}

/// The keys and values of a ConfigMap or Secret. Those of a Secret are in Base64, and must never be printed.
pub fn entries(object: &Value) -> Vec<(&str, &str)> {
    let maps = ["data", "binaryData"].into_iter().filter_map(|field| object[field].as_object());
    maps.flatten().map(|(key, value)| (key.as_str(), value.str_or_empty())).collect()
}

pub fn keys(object: &Value) -> Vec<&str> {
    entries(object).into_iter().map(|(key, _)| key).collect()
}

/// Why a source cannot be resolved, if it is known that it cannot.
pub fn unresolved(snapshot: &ClusterSnapshot, namespace: &str, source: &Source<'_>) -> Option<Cause> {
    if source.kind.is_missing(snapshot, namespace, source.name) {
        return Some(missing(snapshot, namespace, source.kind, source.name));
    }
    if source.key.is_empty() {
        return None;
    }

    let object = source.kind.get(snapshot, namespace, source.name)?;
    let keys = keys(&object);
    if keys.contains(&source.key) {
        return None;
    }

    let cause = Cause::new(text!("{} has no key {}", source.label(), source.key))
        .listing(text!("its keys are: {}", similar::list(&keys)))
        .blame(ObjectName::new(source.kind.name, namespace, source.name));
    Some(match similar::closest(source.key, &keys) {
        Some(similar) => {
            cause.fix(advice!("Refer to the key {}, or add the missing one.", Name::new(similar)))
        }
        None => cause.fix("Add the key, or correct the reference."),
    })
}

/// The cause for an object that does not exist.
pub fn missing(snapshot: &ClusterSnapshot, namespace: &str, kind: Kind, name: &str) -> Cause {
    let mut because = Vec::from_iter(kind.find_intended(snapshot, namespace, name));
    for (wanted, other) in [(CONFIG_MAP, SECRET), (SECRET, CONFIG_MAP)] {
        if kind == wanted
            && other.list(snapshot, namespace).is_some_and(|list| similar::item_names(&list).contains(&name))
        {
            because = vec![Cause::new(text!("{} is a {}, not a {}", name, other.name, kind.name))];
        }
    }

    let cause = Cause::new(text!("{} {} does not exist", kind.name, name));
    let cause = cause.blame(ObjectName::new(kind.name, namespace, name));
    let cause =
        cause.of_kind(if kind == SECRET { CauseKind::MissingSecret } else { CauseKind::MissingObject });
    if kind == SECRET
        && let Some(creator) = external_secret_for(snapshot, namespace, name)
    {
        let because = vec![Reference::object("externalsecrets.external-secrets.io", namespace, &creator)];
        return cause
            .because(because)
            .fix(advice!("The ExternalSecret {} is to create it.", Name::new(&creator)));
    }
    cause.because(because).fix("Create it, or correct the reference to it.")
}

fn external_secret_for(snapshot: &ClusterSnapshot, namespace: &str, secret: &str) -> Option<String> {
    let list = snapshot.evidence.get(Request::list("external-secrets.io/v1/externalsecrets", namespace))?;
    let mut items = list.array_field("items").iter();
    let creator = items
        .find(|item| item.pointer("/spec/target/name").unwrap_or(&item["metadata"]["name"]) == secret)?;
    Some(creator.str_at("/metadata/name").to_owned())
}

/// What a pod's spec requires and does not exist. Such a pod may still run, but it cannot be created again.
pub fn missing_for(snapshot: &ClusterSnapshot, namespace: &str, spec: &Value) -> Vec<Cause> {
    let mut causes = Vec::new();
    for source in of_pod(spec).iter().filter(|source| !source.is_optional) {
        // Nothing has failed yet, which is no occasion to read a Secret.
        let key = if source.kind == SECRET { "" } else { source.key };
        causes.extend(unresolved(snapshot, namespace, &Source { key, ..*source }));
    }

    let account = spec.str_field("serviceAccountName");
    if !["", "default"].contains(&account) && SERVICE_ACCOUNT.is_missing(snapshot, namespace, account) {
        causes.push(missing(snapshot, namespace, SERVICE_ACCOUNT, account));
    }
    causes.dedup();
    causes
}
