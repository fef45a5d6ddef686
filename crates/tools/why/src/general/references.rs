//! Finds references to what does not exist in the spec of any kind, by the API conventions for their names and fields.

use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, names};
use serde_json::Value;

use crate::explanation::{Cause, Reference};
use crate::general::attempts;
use crate::general::conditions::{condition, group_of};
use crate::general::sources::{self, CONFIG_MAP, Kind, SECRET, SERVICE, SERVICE_ACCOUNT};
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};

/// Deeper fields are mostly patterns and patches for other objects.
const MAX_DEPTH: usize = 4;
/// Fields that name what a controller is to create, what was needed only once, or what is in another cluster or namespace.
const IGNORED_FIELDS: [&str; 10] = [
    "bootstrap",
    "claimRef",
    "dataSourceRef",
    "externalSecretSpec",
    "generators",
    "privateKeySecretRef",
    "pushSecretSpec",
    "values",
    "volumeSnapshotRef",
    "writeConnectionSecretToRef",
];
/// The kinds whose names are read from lists, which serve any number of references.
const COMMON_KINDS: [Kind; 4] = [SECRET, CONFIG_MAP, SERVICE, SERVICE_ACCOUNT];

/// An object that another one names.
#[derive(Debug, PartialEq, Eq)]
struct Mention<'a> {
    /// `None` if the reference does not say.
    group: Option<&'a str>,
    kind: &'a str,
    namespace: Option<&'a str>,
    name: &'a str,
    /// Whether the kind follows only from the name of the field.
    is_inferred: bool,
}

/// The causes for missing objects, or placeholders for them, apart from those that `stated` follows already.
pub fn causes(snapshot: &ClusterSnapshot, object: &Value, stated: &[Cause]) -> Vec<Cause> {
    let group = group_of(object);
    let kind = meta::kind(object);
    let has_own_rules = match group {
        "networking.k8s.io" => kind == "Ingress",
        "gateway.networking.k8s.io" => kind == "Gateway" || kind.ends_with("Route"),
        _ => false,
    };
    if has_own_rules || attempts::is_attempt(object) {
        return Vec::new();
    }

    let mut mentions = unconventional_mentions(object);
    collect(&object["spec"], MAX_DEPTH, &mut mentions);
    // A Certificate's Secret is its result.
    if group == "cert-manager.io" && kind == "Certificate" {
        mentions.retain(|mention| object["spec"]["secretName"] != mention.name || mention.kind != "Secret");
    }

    let mut causes = Vec::new();
    for mention in mentions.iter().take(MAX_PARTS) {
        let is_followed = stated.iter().any(|cause| cause.follows(mention.name));
        if is_followed || !names::is_dns1123_subdomain(mention.name).is_empty() {
            continue;
        }
        if let Some(cause) = check(snapshot, object, mention)
            && !causes.contains(&cause)
        {
            causes.push(cause);
        }
    }
    causes
}

fn check(snapshot: &ClusterSnapshot, object: &Value, mention: &Mention<'_>) -> Option<Cause> {
    let namespace = mention.namespace.unwrap_or(meta::namespace(object));
    let is_core = matches!(mention.group, None | Some("" | "core"));
    let Some(kind) = COMMON_KINDS.into_iter().find(|kind| is_core && kind.name == mention.kind) else {
        let resource = format!("{}.{}", mention.kind, mention.group.unwrap_or(group_of(object)));
        let reference =
            Reference::Mentioned { resource, namespace: namespace.to_owned(), name: mention.name.to_owned() };
        return Some(reference.into());
    };

    // An object without a namespace may mean that of its controller.
    if !names::is_dns1123_label(namespace).is_empty() || !kind.is_missing(snapshot, namespace, mention.name) {
        return None;
    }
    let cause = sources::missing(snapshot, namespace, kind, mention.name);
    let works_without = mention.is_inferred && condition(object, "Ready", "True").is_some();
    Some(if works_without { cause.note() } else { cause })
}

fn collect<'a>(parent: &'a Value, depth: usize, found: &mut Vec<Mention<'a>>) {
    let Some(fields) = parent.as_object() else { return };
    if depth == 0 || parent["optional"] == true {
        return;
    }

    for (field, value) in fields {
        let lower = field.to_ascii_lowercase();
        if found.len() >= MAX_PARTS || IGNORED_FIELDS.contains(&field.as_str()) || lower.ends_with("template")
        {
            continue;
        }
        for item in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter().take(MAX_PARTS)
        {
            match mention(&lower, parent, item) {
                Some(mention) => found.push(mention),
                None => collect(item, depth - 1, found),
            }
        }
    }
}

/// Reads `issuerRef: {kind, name}`, `secretRef: {name}` and `secretName: NAME`. `field` is in lower case.
fn mention<'a>(field: &str, parent: &'a Value, value: &'a Value) -> Option<Mention<'a>> {
    let namespace = |holder: &'a Value| holder["namespace"].as_str().filter(|name| !name.is_empty());
    if let Some(name) = value.as_str() {
        // Other fields of that ending often name what is to be created.
        if field != "secretname" {
            return None;
        }
        return Some(Mention {
            group: None,
            kind: "Secret",
            namespace: namespace(parent),
            name,
            is_inferred: true,
        });
    }

    let stem = field.strip_suffix("ref").or(field.strip_suffix("refs"))?;
    let name = value["name"].as_str()?;
    if value["optional"] == true {
        return None;
    }

    let of_version =
        value["apiVersion"].as_str().map(|version| version.rsplit_once('/').map_or("", |(group, _)| group));
    let mut group = value["group"].as_str().or(value["apiGroup"].as_str()).or(of_version);
    let stated_kind = value["kind"].as_str().filter(|kind| !kind.is_empty());
    let kind = match (stated_kind, stem.trim_end_matches("key")) {
        (Some(kind), _) => kind,
        (None, stem) if stem.ends_with("secret") => "Secret",
        (None, stem) if stem.ends_with("configmap") => "ConfigMap",
        (None, "serviceaccount") => "ServiceAccount",
        (None, "issuer") => "Issuer",
        (None, "scaletarget") => "Deployment",
        (None, _) => return None,
    };
    if matches!(kind, "Deployment" | "StatefulSet" | "DaemonSet") {
        group = group.or(Some("apps"));
    }
    Some(Mention { group, kind, namespace: namespace(value), name, is_inferred: stated_kind.is_none() })
}

/// The references of built-in and packaged kinds that do not follow the conventions.
fn unconventional_mentions(object: &Value) -> Vec<Mention<'_>> {
    let mut found = Vec::new();
    match (group_of(object), meta::kind(object)) {
        ("admissionregistration.k8s.io", kind) => {
            if let Some(kind) = kind.strip_suffix("Binding") {
                let name = object.str_at("/spec/policyName");
                found.push(Mention { group: None, kind, namespace: None, name, is_inferred: false });
            }
        }
        ("traefik.io", "IngressRoute") => {
            for route in object.array_at("/spec/routes").iter().take(MAX_PARTS) {
                for (field, default_kind) in [("services", "Service"), ("middlewares", "Middleware")] {
                    found.extend(route.array_field(field).iter().take(MAX_PARTS).map(|target| Mention {
                        group: None,
                        kind: target["kind"].as_str().unwrap_or(default_kind),
                        namespace: target["namespace"].as_str(),
                        name: target.str_field("name"),
                        is_inferred: false,
                    }));
                }
            }
        }
        _ => {}
    }
    found
}
