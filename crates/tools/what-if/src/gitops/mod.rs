//! Works out what Argo CD or Flux would do to get from one commit to the next. Pure.

mod application;
mod argo;
mod flux;

use std::collections::BTreeSet;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use clap::ValueEnum;
use import::copy::Objects;
use serde_json::Value;
use why::Text;

use crate::deploy::annotations::{ARGO, FLUX, is_hook};
use crate::deploy::health::HealthChecks;
use crate::deploy::method::WriteMethod;
use crate::objects::{find, locate};

pub const ARGO_HOOK: &str = "argocd.argoproj.io/hook";

/// The program that applies a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Deployer {
    /// Argo CD, with hooks, waves and pruning
    Argocd,
    /// A Kustomization of Flux, with pruning
    Flux,
}

impl Deployer {
    pub fn name(self) -> &'static str {
        match self {
            Deployer::Argocd => "Argo CD",
            Deployer::Flux => "Flux",
        }
    }

    /// The one whose annotations or labels are on these objects.
    pub fn named_by(objects: &[Value]) -> Option<Deployer> {
        let has_key = |prefix: &str| {
            let maps = objects.iter().flat_map(|object| [meta::annotations(object), meta::labels(object)]);
            maps.flatten().any(|map| map.keys().any(|key| key.starts_with(prefix)))
        };
        [(ARGO.prefix, Deployer::Argocd), (FLUX.prefix, Deployer::Flux)]
            .into_iter()
            .find_map(|(prefix, deployer)| has_key(prefix).then_some(deployer))
    }

    /// The one that has these objects in the cluster today.
    pub fn of_live(objects: &[Value], namespace: &str, live: &Objects) -> Option<Deployer> {
        let existing = Vec::from_iter(objects.iter().filter_map(|object| find(live, object, namespace)));
        let mut entries = existing.iter().flat_map(|object| object.array_at("/metadata/managedFields"));
        let is_written_by_argo = entries.any(|entry| entry["manager"] == application::MANAGER);
        Deployer::named_by(&existing).or(is_written_by_argo.then_some(Deployer::Argocd))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Before,
    Main,
    After,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Prune,
    Apply,
    /// Deletes and creates the object if it cannot be updated.
    Force,
    /// Always deletes and creates it.
    Recreate,
    Hook,
}

#[derive(Clone, Debug)]
pub struct Task {
    /// A wave begins when the one before it is healthy.
    wave: (Phase, i64),
    pub operation: Operation,
    pub object: Value,
    pub method: WriteMethod,
    /// Whether the next step waits until the object is healthy, or gone if it is pruned.
    pub is_awaited: bool,
    pub is_skipped_if_unchanged: bool,
}

impl Task {
    fn new(wave: (Phase, i64), operation: Operation, object: Value) -> Task {
        let method = WriteMethod::Forced;
        Task { wave, operation, object, method, is_awaited: false, is_skipped_if_unchanged: false }
    }
}

/// One commit's rollout.
#[derive(Clone, Debug)]
pub struct Sync {
    pub deployer: Deployer,
    /// For objects that name none.
    pub namespace: String,
    /// In their order.
    tasks: Vec<Task>,
    /// What the commit drops, and the user may not read.
    pub unread: Vec<Value>,
    pub has_previous: bool,
    /// The `propagationPolicy` of its deletions.
    pub propagation: &'static str,
    pub health_checks: HealthChecks,
    /// The settings and steps that are not simulated.
    pub unknowns: Vec<Text>,
    pub assumptions: Vec<Text>,
}

impl Sync {
    /// `previous` are the objects of the commit that is deployed. Without a deployer, the objects tell it.
    /// `has_read` says whether `live` has all objects of a resource in a namespace.
    pub fn plan(
        objects: Vec<Value>,
        previous: Option<Vec<Value>>,
        deployer: Option<Deployer>,
        namespace: &str,
        live: &Objects,
        has_read: &dyn Fn(&str, &str) -> bool,
    ) -> Sync {
        let previous = previous.unwrap_or_default();
        let has_previous = !previous.is_empty();
        let deployer = deployer
            .or_else(|| Deployer::named_by(&objects))
            .or_else(|| Deployer::of_live(&objects, namespace, live))
            .or_else(|| Deployer::of_live(&previous, namespace, live))
            .unwrap_or(Deployer::Argocd);

        let mut sync = Sync {
            deployer,
            namespace: namespace.to_owned(),
            tasks: Vec::new(),
            unread: Vec::new(),
            has_previous,
            propagation: "Background",
            health_checks: HealthChecks::default(),
            unknowns: Vec::new(),
            assumptions: Vec::new(),
        };

        let mut dropped = Vec::new();
        let mut seen = BTreeSet::from_iter(
            objects.iter().filter_map(|object| Some(locate(live, object, namespace)?.key)),
        );
        for mut object in previous {
            let Some(location) = locate(live, &object, namespace) else { continue };
            if !seen.insert(location.key.clone()) || (deployer == Deployer::Argocd && is_hook(&object)) {
                continue;
            }

            if meta::namespace(&object).is_empty() {
                meta::set_namespace(&mut object, namespace);
            }
            match live.at(&location.key) {
                // The copy has no annotations of Secrets.
                Some(existing) if meta::kind(&existing) != "Secret" => dropped.push(existing),
                Some(_) => dropped.push(object),
                None if !has_read(&location.resource, meta::namespace(&object)) => sync.unread.push(object),
                None => {}
            }
        }

        match deployer {
            Deployer::Argocd => argo::plan(&mut sync, objects, dropped, live, has_read),
            Deployer::Flux => flux::plan(&mut sync, objects, dropped, live),
        }
        sync
    }

    pub fn waves(&self) -> impl Iterator<Item = &[Task]> {
        self.tasks.chunk_by(|a, b| a.wave == b.wave)
    }
}

/// A hook may have only the start of its name, which its deployer completes.
pub fn name_hook(object: &mut Value) {
    if let Some(start) = object["metadata"]["generateName"].as_str()
        && meta::name(object).is_empty()
        && is_hook(object)
    {
        let name = format!("{start}what-if");
        meta::set_text(object, "name", &name);
    }
}
