//! Asks registries about the images that a change brings. This is the only part of a forecast that contacts more than the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use futures::{FutureExt as _, StreamExt as _};
use image_store::Error;
use image_store::lookup::{Offer, look_up};
use serde_json::Value;
use why::{Quoted, Text, text};

use crate::objects::{containers, find, registry_of, same_container, template_of};
use crate::state::State;

const MAX_IMAGES: usize = 200;
const CONCURRENT_LOOKUPS: usize = 8;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// What a registry has said about an image.
#[derive(Clone, Debug)]
pub enum Lookup {
    Found(Offer),
    /// With the error.
    Missing(Quoted),
    /// With the reason.
    Unknown(Text),
}

/// By the image's name.
pub type Lookups = BTreeMap<String, Lookup>;

/// Looks up the images that the manifests pull in another way than today.
pub async fn look_up_new(manifests: &[Value], namespace: &str, state: &State) -> Lookups {
    let pods = state.samples();
    let running =
        BTreeSet::from_iter(pods.values().flat_map(containers).map(|container| container.str_field("image")));

    // Each with an image that the nodes have got from the same registry, and preferably its predecessor.
    let mut wanted = BTreeMap::new();
    for manifest in manifests {
        let Some(new) = template_of(manifest) else { continue };
        let live = find(&state.objects, manifest, namespace).unwrap_or_default();
        let old = template_of(&live).unwrap_or(&Value::Null);
        let pulls_alike = ["imagePullSecrets", "nodeSelector", "affinity"]
            .iter()
            .all(|field| is_same(&old["spec"][field], &new["spec"][field]));

        for container in
            containers(new).into_iter().filter(|container| container["imagePullPolicy"] != "Never")
        {
            let image = container.str_field("image");
            let predecessor = same_container(old, container).map(|old| old.str_field("image"));
            if !image.is_empty() && (predecessor != Some(image) || !pulls_alike) {
                let mut known = predecessor
                    .filter(|old| running.contains(old))
                    .into_iter()
                    .chain(running.iter().copied());
                wanted.insert(
                    image.to_owned(),
                    known.find(|known| registry_of(known) == registry_of(image)).map(str::to_owned),
                );
            }
        }
    }

    let lookups = wanted.into_iter().enumerate().map(|(index, (image, precedent))| {
        async move {
            if index >= MAX_IMAGES {
                return (image, Lookup::Unknown(text!("only {} images are looked up", MAX_IMAGES)));
            }
            let lookup = look_up_beside(&image, precedent.as_deref()).await;
            (image, lookup)
        }
        .boxed()
    });
    let mut found: Lookups =
        futures::stream::iter(lookups).buffer_unordered(CONCURRENT_LOOKUPS).collect().await;

    for node in state.objects.list("nodes") {
        for name in node.array_at("/status/images").iter().flat_map(|image| image.array_field("names")) {
            if let Some(lookup @ Lookup::Missing(_)) = found.get_mut(name.str_or_empty()) {
                *lookup =
                    Lookup::Unknown(text!("its registry lacks it, but node {} has it", meta::name(&node)));
            }
        }
    }
    found
}

/// The API server drops empty lists and maps.
fn is_same(old: &Value, new: &Value) -> bool {
    old == new || (old.is_null() && matches!(new.to_string().as_str(), "[]" | "{}"))
}

async fn look_up_beside(image: &str, precedent: Option<&str>) -> Lookup {
    let lookup = look_up_one(image).await;
    if let (Lookup::Missing(_), Some(precedent)) = (&lookup, precedent)
        && !matches!(look_up_one(precedent).await, Lookup::Found(_))
    {
        // The nodes use a mirror or archives, or the registry hides a private repository.
        return Lookup::Unknown(text!(
            "its registry shows you neither that nor {}, which runs today",
            precedent
        ));
    }
    lookup
}

async fn look_up_one(image: &str) -> Lookup {
    match tokio::time::timeout(LOOKUP_TIMEOUT, look_up(image)).await {
        Ok(Ok(offer)) => Lookup::Found(offer),
        Ok(Err(error)) => {
            let message = Quoted::new(&error.to_string());
            let is_invalid = matches!(error, Error::InvalidReference { .. } | Error::InvalidDigest);
            if is_invalid || error.is_not_found() {
                Lookup::Missing(message)
            } else {
                Lookup::Unknown(message.into())
            }
        }
        Err(_) => {
            Lookup::Unknown(text!("its registry has not responded within {}s", LOOKUP_TIMEOUT.as_secs()))
        }
    }
}

/// The architecture of a Linux node, if it has reported one.
pub fn architecture_of(node: &Value) -> Option<&str> {
    if meta::label(node, "kubernetes.io/os").is_some_and(|system| system != "linux") {
        return None;
    }
    let reported = node["status"]["nodeInfo"]["architecture"].as_str().filter(|name| !name.is_empty());
    meta::label(node, "kubernetes.io/arch").or(reported)
}

/// Why a container does not get its image on a node, which is null for a pod that is not scheduled.
pub fn obstacle(lookups: &Lookups, container: &Value, node: &Value) -> Option<Text> {
    let image = container.str_field("image");
    match lookups.get(image).filter(|_| container["imagePullPolicy"] != "Never")? {
        Lookup::Missing(error) => Some(text!("cannot pull its image {}: {}", image, error)),
        Lookup::Found(offer) => {
            let architecture = architecture_of(node).filter(|architecture| !offer.runs_on(architecture))?;
            Some(text!("has the image {}, which is not built for linux/{}", image, architecture))
        }
        Lookup::Unknown(_) => None,
    }
}
