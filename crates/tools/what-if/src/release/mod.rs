//! Recognises the output of `helm template`, and works out what Helm would do with it. Pure.
//!
//! Helm keeps a release's manifest in a Secret, which is not read. The annotations of the live objects tell the same.

mod flux;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use anyhow::{Result, ensure};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use flate2::Compression;
use flate2::write::DeflateEncoder;
use import::copy::Objects;
use serde_json::Value;
use why::{Text, text};

use crate::deploy::annotations::HELM;
use crate::deploy::health::{Health, HealthChecks, assess_completion, runs_to_completion};
use crate::deploy::method::WriteMethod;
use crate::finding::Subject;
use crate::objects::{Location, fields, find, locate, mentions};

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

/// What label selectors have told about the Secrets of the change's namespaces. Their annotations are not read.
#[derive(Clone, Debug, Default)]
pub struct SecretLabels {
    /// Where they could be read.
    pub namespaces: Vec<String>,
    /// Those with Helm's label.
    pub of_helm: Vec<Subject>,
    /// Helm's records of the revisions whose operation has not finished.
    pub unfinished: Vec<Subject>,
    /// And those of the deployed revisions.
    pub deployed: Vec<Subject>,
    /// The `resourceVersion` of those records and of Helm's Secrets, where it could be read.
    pub versions: BTreeMap<Subject, u64>,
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
    /// Helm keeps the one with which the release was written last.
    pub method: WriteMethod,
    /// Its Secrets that somebody else writes too.
    pub filled_secrets: Vec<Subject>,
    /// Whether it takes objects that are not its own.
    pub takes_ownership: bool,
    /// None unless Flux upgrades it.
    pub health_checks: HealthChecks,
    pub secret_labels: SecretLabels,
    /// The record of its last revision, if an operation on that has not finished.
    pub unfinished: Option<Subject>,
    /// The settings and steps that are not simulated.
    pub unknowns: Vec<Text>,
    pub assumptions: Vec<Text>,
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
        secret_labels: &SecretLabels,
    ) -> Result<Release> {
        let mut installed = installed_objects(live);
        let mut release = Release {
            name: name.unwrap_or_default().to_owned(),
            namespace: namespace.to_owned(),
            secret_labels: secret_labels.clone(),
            ..Release::default()
        };
        if name.is_none() {
            release.identify(&manifests, live, &installed)?;
        }

        release.is_from_helm = manifests.chart.is_some() || !release.name.is_empty();
        release.unknowns = HELM.unknowns(&manifests.objects);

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

        installed.retain(|object| release.owns(object));
        release.is_upgrade = !installed.is_empty();
        release.learn_method(&installed);
        release.find_unfinished(live);
        release.check_size()?;
        flux::adjust(&mut release, &installed, live);
        release.find_filled_secrets(live);

        for object in installed {
            let is_in_chart = locate(live, &object, "").is_some_and(|location| kept.contains(&location.key));
            if !is_in_chart && meta::annotation(&object, "helm.sh/resource-policy") != Some("keep") {
                release.dropped.push(object);
            }
        }
        Ok(release)
    }

    /// As with Helm's `--force-conflicts`.
    pub fn force_conflicts(&mut self) {
        if let WriteMethod::AsManager { is_forced, .. } = &mut self.method {
            *is_forced = true;
        }
    }

    pub fn owns(&self, object: &Value) -> bool {
        release_of(object) == Some((&self.namespace, &self.name))
    }

    /// Helm 4 applies on the server's side, unless Helm 3 wrote the release last. See its `getUpgradeServerSideValue`.
    fn learn_method(&mut self, installed: &[Value]) {
        let newest =
            installed.iter().filter_map(last_write_of_helm).max_by_key(|entry| order_of_writes(entry));
        self.method = match newest {
            Some(entry) if entry["operation"] == "Apply" => {
                WriteMethod::AsManager { name: entry.str_field("manager").to_owned(), is_forced: false }
            }
            Some(_) => WriteMethod::Merge,
            None => WriteMethod::Forced,
        };

        let mut entries = installed.iter().flat_map(|object| object.array_at("/metadata/managedFields"));
        if newest.is_none() && entries.any(|entry| entry["manager"] == "kubectl-annotate" && owns_name(entry))
        {
            self.unknowns
                .push("Helm adopts the objects, and Helm 4 may conflict with their field managers.".into());
        }
    }

    /// Helm refuses to touch a release while its last revision is pending, as it stays after Helm was interrupted.
    fn find_unfinished(&mut self, live: &Objects) {
        if !self.secret_labels.namespaces.contains(&self.namespace) {
            self.assumptions
                .push("No operation on the release is pending; its Secrets were not listed.".into());

            let mut hooks = self.hooks.iter().filter_map(|hook| find(live, hook, &self.namespace));
            let is_running =
                |hook: &Value| runs_to_completion(hook) && assess_completion(hook) == Health::Progressing;
            if let Some(hook) = hooks.find(is_running) {
                self.unknowns.push(text!(
                    "The release may be pending, since its hook {} has not finished.",
                    Subject::of(&hook)
                ));
            }
        }

        for record in self.secret_labels.unfinished.iter().filter(|record| record.namespace == self.namespace)
        {
            let Some((name, revision)) = parse_record_name(&record.name) else { continue };
            let is_superseded = live.list_in("secrets", &self.namespace).any(|secret| {
                parse_record_name(meta::name(&secret))
                    .is_some_and(|other| other.0 == name && other.1 > revision)
            });

            if !is_superseded && name == self.name {
                self.unfinished = Some(record.clone());
            } else if !is_superseded && self.name.is_empty() {
                self.unknowns
                    .push(text!("Helm refuses if this is the pending release {}; pass --release.", name));
            }
        }
    }

    /// The managers of a Secret are not read. A write after Helm's shows that it has another, and so do an empty placeholder and
    /// an operator's order.
    fn find_filled_secrets(&mut self, live: &Objects) {
        for secret in self.objects.iter().filter(|object| meta::kind(object) == "Secret") {
            let Some(Location { namespace, key, .. }) = locate(live, secret, &self.namespace) else {
                continue;
            };
            if self.secret_labels.namespaces.contains(&namespace) && live.at(&key).is_none() {
                continue;
            }

            // `stringData` is not stored, so it never conflicts.
            let values = Vec::from_iter(fields(&secret["data"]));
            let is_placeholder = values.iter().all(|(_, value)| value.str_or_empty().is_empty());
            let subject = Subject::new("Secret", &namespace, meta::name(secret));
            let has_other_manager = is_placeholder
                || self.was_edited_since_upgrade(&subject)
                || has_operator(&namespace, meta::name(secret), live);

            if !values.is_empty() && has_other_manager {
                self.filled_secrets.push(subject);
            }
        }
    }

    /// Helm writes its record of a revision after all of its objects.
    fn was_edited_since_upgrade(&self, secret: &Subject) -> bool {
        let SecretLabels { deployed, versions, .. } = &self.secret_labels;
        let own = deployed.iter().filter(|record| {
            record.namespace == self.namespace
                && parse_record_name(&record.name).is_some_and(|(name, _)| name == self.name)
        });
        let upgraded = own.filter_map(|record| versions.get(record)).max();
        upgraded.is_some() && versions.get(secret) > upgraded
    }

    /// Helm stores the chart and its output in one Secret, compressed and in base64. The chart's size is not known here.
    fn check_size(&mut self) -> Result<()> {
        const MAX_COMPRESSED_BYTES: usize = 256 << 10;

        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
        for object in self.objects.iter().chain(&self.hooks).chain(&self.crds) {
            encoder.write_all(object.to_string().as_bytes())?;
        }
        if encoder.finish()?.len() > MAX_COMPRESSED_BYTES && self.is_from_helm {
            self.unknowns
                .push("The release may be too large for the Secret of 1 MiB in which Helm stores it.".into());
        }
        Ok(())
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

/// The newest entry of an object's `managedFields` that is Helm's. Its library writes under the name of the program that
/// uses it, such as Terraform's provider.
pub fn last_write_of_helm(object: &Value) -> Option<&Value> {
    let entries = object.array_at("/metadata/managedFields").iter().filter(|entry| {
        let manager = entry.str_field("manager");
        let is_helm = manager.starts_with("helm") || (owns_name(entry) && !manager.starts_with("kubectl"));
        is_helm && entry["subresource"].is_null()
    });
    entries.max_by_key(|entry| order_of_writes(entry))
}

/// Within a second, an apply counts as the later one, since it is the stricter.
fn order_of_writes(entry: &Value) -> (&str, bool) {
    (entry.str_field("time"), entry["operation"] == "Apply")
}

/// Whether an entry of `managedFields` has the annotation with the release's name.
pub fn owns_name(entry: &Value) -> bool {
    entry["fieldsV1"]["f:metadata"]["f:annotations"][format!("f:{NAME}")].is_object()
}

/// Whether cert-manager, External Secrets or Sealed Secrets is told to write a Secret.
fn has_operator(namespace: &str, secret: &str, live: &Objects) -> bool {
    let mut certificates = live.list_in("certificates.cert-manager.io", namespace);
    let mut external = live.list_in("externalsecrets.external-secrets.io", namespace);

    certificates.any(|certificate| certificate["spec"]["secretName"] == secret)
        || external
            .any(|order| order["spec"]["target"]["name"].as_str().unwrap_or(meta::name(&order)) == secret)
        || live.contains("sealedsecrets.bitnami.com", namespace, secret)
}

/// The release and the revision.
fn parse_record_name(secret: &str) -> Option<(&str, u64)> {
    let (name, revision) = secret.strip_prefix("sh.helm.release.v1.")?.rsplit_once(".v")?;
    Some((name, revision.parse().ok()?))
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
