//! Works out what Argo CD or Flux would do to get from one commit to the next. Pure.
//!
//! Argo CD's rules are those of `getSyncTasks` in its gitops-engine. Flux's are in the documentation of its Kustomization.

use std::collections::BTreeSet;

use api_machinery::meta;
use clap::ValueEnum;
use import::copy::Objects;
use serde_json::Value;
use small_code::StableSort;

use crate::objects::{find, locate};
use crate::release::{self, has_entry};

pub const ARGO_HOOK: &str = "argocd.argoproj.io/hook";
const ARGO_OPTIONS: &str = "argocd.argoproj.io/sync-options";
const ARGO_PREFIX: &str = "argocd.argoproj.io/";
const FLUX_PREFIX: &str = "kustomize.toolkit.fluxcd.io/";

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
        [(ARGO_PREFIX, Deployer::Argocd), (FLUX_PREFIX, Deployer::Flux)]
            .into_iter()
            .find_map(|(prefix, deployer)| has_key(prefix).then_some(deployer))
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
        let deployer = deployer.or_else(|| Deployer::named_by(&objects)).unwrap_or_else(|| {
            let existing = Vec::from_iter(
                objects.iter().chain(&previous).filter_map(|object| find(live, object, namespace)),
            );
            Deployer::named_by(&existing).unwrap_or(Deployer::Argocd)
        });

        let mut sync = Sync {
            deployer,
            namespace: namespace.to_owned(),
            tasks: Vec::new(),
            unread: Vec::new(),
            has_previous,
        };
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
                Some(existing) if meta::kind(&existing) != "Secret" => sync.add_prune(existing, live),
                Some(_) => sync.add_prune(object, live),
                None if !has_read(&location.resource, meta::namespace(&object)) => sync.unread.push(object),
                None => {}
            }
        }
        if deployer == Deployer::Argocd {
            sync.reverse_prunes();
        }

        for object in objects {
            match deployer {
                Deployer::Argocd => sync.add_for_argo(object),
                Deployer::Flux => sync.add_for_flux(object, live),
            }
        }
        sync.tasks.stable_sort_by_key(|task| task.wave);
        sync
    }

    pub fn waves(&self) -> impl Iterator<Item = &[Task]> {
        self.tasks.chunk_by(|a, b| a.wave == b.wave)
    }

    fn add_prune(&mut self, object: Value, live: &Objects) {
        let (is_kept, wave) = match self.deployer {
            Deployer::Argocd => (has_entry(&object, ARGO_OPTIONS, "Prune=false"), wave_of(&object)),
            Deployer::Flux => {
                let is_disabled =
                    ["prune", "reconcile"].iter().any(|key| has_flux_setting(&object, key, "disabled"));
                let is_ignored = has_flux_setting(&object, "ssa", "Ignore");
                (
                    is_disabled || is_ignored || kustomization_of(&object, live)["spec"]["prune"] == false,
                    i64::MAX,
                )
            }
        };
        if !is_kept {
            self.tasks.push(Task { wave: (Phase::Main, wave), operation: Operation::Prune, object });
        }
    }

    /// What was created last is deleted first.
    fn reverse_prunes(&mut self) {
        let waves = Vec::from_iter(BTreeSet::from_iter(self.tasks.iter().map(|task| task.wave.1)));
        for task in &mut self.tasks {
            let later = waves.iter().filter(|wave| **wave > task.wave.1).count();
            task.wave.1 =
                if has_entry(&task.object, ARGO_OPTIONS, "PruneLast=true") { i64::MAX } else { waves[later] };
        }
    }

    fn add_for_argo(&mut self, object: Value) {
        let wave = wave_of(&object);
        if !is_hook(&object) {
            let operation =
                match ["Force=true", "Replace=true"].map(|option| has_entry(&object, ARGO_OPTIONS, option)) {
                    [true, true] => Operation::Recreate,
                    [true, false] => Operation::Force,
                    [false, _] => Operation::Apply,
                };
            return self.tasks.push(Task { wave: (Phase::Main, wave), operation, object });
        }

        // Argo CD cannot tell an installation from an upgrade. Hooks of other types, such as Skip, do not run in a sync.
        let phases: [(Phase, &str, &[&str]); 3] = [
            (Phase::Before, "PreSync", &["pre-install", "pre-upgrade"]),
            (Phase::Main, "Sync", &[]),
            (Phase::After, "PostSync", &["post-install", "post-upgrade"]),
        ];
        for (phase, own, of_helm) in phases {
            let runs = if meta::annotation(&object, ARGO_HOOK).is_some() {
                has_entry(&object, ARGO_HOOK, own)
            } else {
                of_helm.iter().any(|event| has_entry(&object, release::HOOK, event))
            };
            if runs {
                self.tasks.push(Task {
                    wave: (phase, wave),
                    operation: Operation::Hook,
                    object: object.clone(),
                });
            }
        }
    }

    fn add_for_flux(&mut self, object: Value, live: &Objects) {
        let existing = find(live, &object, &self.namespace).unwrap_or_default();
        let is_set =
            |key, value| [&object, &existing].iter().any(|version| has_flux_setting(version, key, value));
        if is_set("ssa", "Ignore")
            || is_set("reconcile", "disabled")
            || (!existing.is_null() && is_set("ssa", "IfNotPresent"))
        {
            return;
        }

        let is_forced =
            is_set("force", "enabled") || kustomization_of(&existing, live)["spec"]["force"] == true;
        let operation = if is_forced { Operation::Force } else { Operation::Apply };
        self.tasks.push(Task { wave: (Phase::Main, 0), operation, object });
    }
}

fn is_hook(object: &Value) -> bool {
    meta::annotation(object, ARGO_HOOK).or(meta::annotation(object, release::HOOK)).is_some()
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

fn wave_of(object: &Value) -> i64 {
    let keys = ["argocd.argoproj.io/sync-wave", "helm.sh/hook-weight"];
    keys.iter().find_map(|key| meta::annotation(object, key)?.parse().ok()).unwrap_or(0)
}

fn has_flux_setting(object: &Value, name: &str, wanted: &str) -> bool {
    let key = format!("{FLUX_PREFIX}{name}");
    meta::annotation(object, &key)
        .or(meta::label(object, &key))
        .is_some_and(|value| value.eq_ignore_ascii_case(wanted))
}

/// Null if the user may not read it. It then counts as pruning, and as not forcing.
fn kustomization_of(object: &Value, live: &Objects) -> Value {
    let [namespace, name] = ["namespace", "name"]
        .map(|field| meta::label(object, &format!("{FLUX_PREFIX}{field}")).unwrap_or_default());
    live.get("kustomizations.kustomize.toolkit.fluxcd.io", namespace, name).unwrap_or_default()
}
