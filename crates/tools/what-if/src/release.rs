//! Recognises the output of `helm template`, and works out what Helm would do with it. Pure.
//!
//! Helm keeps a release's manifest in a Secret, which is not read. The annotations of the live objects tell the same.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use api_machinery::meta;
use import::copy::Objects;
use serde_json::Value;

use crate::objects::{find, locate, mentions};

pub const NAME: &str = "meta.helm.sh/release-name";
pub const NAMESPACE: &str = "meta.helm.sh/release-namespace";
pub const HOOK: &str = "helm.sh/hook";
pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
const INSTANCE: &str = "app.kubernetes.io/instance";

/// The objects of files, and what Helm's comments say about them.
#[derive(Default)]
pub struct Manifests {
    pub objects: Vec<Value>,
    /// The chart from which they were rendered.
    pub chart: Option<String>,
    /// The names of the CRDs that come from a chart's `crds` directory.
    pub chart_crds: Vec<String>,
    /// The objects of the commit that is deployed, if the user has named them.
    pub previous: Option<Vec<Value>>,
}

/// A rendered chart.
#[derive(Clone, Debug, Default)]
pub struct Release {
    /// Empty for a new release whose name was not given.
    pub name: String,
    pub namespace: String,
    pub is_upgrade: bool,
    /// False if only the annotations of hooks point to Helm. Argo CD reads those too.
    pub is_from_helm: bool,
    /// Those of the `crds` directory, which Helm installs first and never upgrades.
    pub crds: Vec<Value>,
    pub hooks: Vec<Value>,
    pub objects: Vec<Value>,
    /// The live objects of the release that the chart no longer has.
    pub dropped: Vec<Value>,
}

impl Manifests {
    /// Post-renderers drop Helm's comments. Objects that were saved from a cluster have its label too, but also its annotation.
    pub fn are_rendered_by_helm(&self) -> bool {
        let is_rendered = |object: &Value| {
            meta::label(object, MANAGED_BY) == Some("Helm") && meta::annotation(object, NAME).is_none()
        };
        self.chart.is_some() || self.objects.iter().any(is_hook) || self.objects.iter().all(is_rendered)
    }

    /// Whether Helm has installed one of the objects.
    pub fn are_installed_by_helm(&self, namespace: &str, live: &Objects) -> bool {
        self.objects
            .iter()
            .filter_map(|object| find(live, object, namespace))
            .any(|object| release_of(&object).is_some())
    }

    /// The name of a release that they may be the upgrade of, although nothing in them says so.
    pub fn suspected_release(&self, namespace: &str, live: &Objects) -> Option<String> {
        let existing = Vec::from_iter(self.objects.iter().filter_map(|object| find(live, object, namespace)));
        let installed = installed_objects(live);
        let count = |objects: &[Value], release: (&str, &str)| {
            objects.iter().filter(|object| release_of(object) == Some(release)).count()
        };

        let Some(release) = existing.iter().find_map(release_of) else {
            // A release is often named after its chart.
            let chart = self.chart.as_deref()?;
            let names_release = self.objects.iter().any(|object| meta::label(object, INSTANCE).is_some());
            let is_installed = count(&installed, (namespace, chart)) > 0;
            return if is_installed && !names_release { Some(chart.to_owned()) } else { None };
        };

        // A few objects are an edit, but most of a release is probably its next version.
        let kept = count(&existing, release);
        let dropped = count(&installed, release).saturating_sub(kept);
        if self.are_rendered_by_helm() || dropped == 0 || kept <= dropped {
            return None;
        }
        let (_, name) = release;
        Some(name.to_owned())
    }
}

impl Release {
    /// Without a name, it is the release that has the manifests' objects today.
    pub fn plan(
        manifests: Manifests,
        name: Option<&str>,
        namespace: &str,
        live: &Objects,
    ) -> Result<Release> {
        let installed = installed_objects(live);
        let mut release = Release {
            name: name.unwrap_or_default().to_owned(),
            namespace: namespace.to_owned(),
            ..Release::default()
        };
        if name.is_none() {
            release.identify(&manifests, live, &installed)?;
        }

        release.is_from_helm = manifests.chart.is_some() || !release.name.is_empty();

        let mut kept = BTreeSet::new();
        for object in manifests.objects {
            if is_hook(&object) {
                release.hooks.push(object);
            } else if meta::kind(&object) == "CustomResourceDefinition"
                && manifests.chart_crds.iter().any(|crd| crd == meta::name(&object))
            {
                release.crds.push(object);
            } else {
                kept.extend(locate(live, &object, &release.namespace).map(|location| location.key));
                release.objects.push(object);
            }
        }

        for object in installed {
            if !release.owns(&object) {
                continue;
            }
            release.is_upgrade = true;
            let is_in_chart = locate(live, &object, "").is_some_and(|location| kept.contains(&location.key));
            if !is_in_chart && meta::annotation(&object, "helm.sh/resource-policy") != Some("keep") {
                release.dropped.push(object);
            }
        }
        Ok(release)
    }

    pub fn owns(&self, object: &Value) -> bool {
        release_of(object) == Some((&self.namespace, &self.name))
    }

    fn identify(&mut self, manifests: &Manifests, live: &Objects, installed: &[Value]) -> Result<()> {
        // A cluster-scoped object may belong to another release of the same chart.
        let mut existing =
            Vec::from_iter(manifests.objects.iter().filter_map(|object| find(live, object, &self.namespace)));
        existing.retain(|object| {
            release_of(object).is_some_and(|(namespace, _)| {
                namespace == self.namespace || !meta::namespace(object).is_empty()
            })
        });

        let mut owners = existing.iter().filter_map(release_of);
        if let Some((namespace, name)) = owners.next() {
            ensure!(
                owners.all(|other| other == (namespace, name)),
                "the objects belong to several Helm releases; name one with --release, or use --plain"
            );
            self.namespace = namespace.to_owned();
            self.name = name.to_owned();
            return Ok(());
        }

        // The chart may have renamed all its objects.
        let instance = manifests.objects.iter().find_map(|object| meta::label(object, INSTANCE));
        if let Some(name) = instance
            && installed.iter().any(|object| release_of(object) == Some((&self.namespace, name)))
        {
            self.name = name.to_owned();
        }
        Ok(())
    }
}

/// The namespace and the name.
pub fn release_of(object: &Value) -> Option<(&str, &str)> {
    meta::annotation(object, NAMESPACE).zip(meta::annotation(object, NAME))
}

/// Whether an annotation that is a list with commas has this entry.
pub fn has_entry(hook: &Value, annotation: &str, wanted: &str) -> bool {
    meta::annotation(hook, annotation)
        .is_some_and(|list| list.split(',').any(|entry| entry.trim().eq_ignore_ascii_case(wanted)))
}

fn is_hook(object: &Value) -> bool {
    meta::annotation(object, HOOK).is_some()
}

/// The objects of all releases. Controllers copy annotations to what they create, as a Deployment does to its ReplicaSets.
fn installed_objects(live: &Objects) -> Vec<Value> {
    let annotated =
        live.0.values().filter(|stored| mentions(stored, NAME)).map(|stored| Objects::decode(stored));
    annotated.filter(|object| meta::owner_references(object).is_empty() && !is_hook(object)).collect()
}
