//! Installs or upgrades a release in Helm's order: CRDs, hooks, the objects, the deletion of what was dropped, and hooks again.
//!
//! As in Helm, the first step that fails is the last. See `execHook` and `Client.Update` in its source.

use anyhow::Result;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};
use small_code::StableSort;
use why::{Text, text};

use super::log::refusal;
use super::steps::Steps;
use crate::change::abbreviate;
use crate::deploy::annotations::has_entry;
use crate::deploy::health::assess_completion;
use crate::deploy::method::WriteMethod;
use crate::finding::{Category, Finding, Subject};
use crate::objects::{is_custom_resource, template_of};
use crate::release::{self, Release};

pub struct Helm<'a> {
    pub steps: Steps<'a>,
    pub release: &'a Release,
}

impl Helm<'_> {
    /// Never returns if a hook does not finish.
    pub async fn run(&mut self) -> Result<()> {
        let release = self.release;
        self.steps.log.assumptions.extend_from_slice(&release.assumptions);
        self.steps.log.unknowns.extend_from_slice(&release.unknowns);
        if let Some(record) = &release.unfinished {
            let finding = Finding::harm(Category::Blocked, record.clone(), "block the release");
            let reason = "Helm has not finished this revision; wait for it, or end it with `helm rollback`";
            self.steps.log.blockers.push(finding.because(reason));
            return Ok(());
        }

        self.prepare().await?;
        for object in &release.objects {
            self.check(object).await?;
        }
        self.check_names();
        self.describe_secrets();
        for object in &release.dropped {
            self.check_previous_version(object);
        }

        let [before, after] = if release.is_upgrade {
            ["pre-upgrade", "post-upgrade"]
        } else {
            ["pre-install", "post-install"]
        };
        self.run_hooks(before).await?;
        if self.steps.has_failed() {
            return Ok(());
        }

        for manifest in &release.objects {
            let mut object = manifest.clone();
            if !release.name.is_empty() {
                meta::set_label(&mut object, release::MANAGED_BY, "Helm");
                meta::set_annotation(&mut object, release::NAME, &release.name);
                meta::set_annotation(&mut object, release::NAMESPACE, &release.namespace);
            }
            self.steps
                .start(&object, &release.method, release.health_checks.awaits_completion(manifest))
                .await?;
        }
        if self.steps.has_failed() {
            return Ok(());
        }

        for object in &release.dropped {
            self.steps.delete(object).await?;
        }
        self.steps.run_health_checks(&release.health_checks).await?;
        self.run_hooks(after).await
    }

    /// Creates the namespace and the CRDs of a new release.
    async fn prepare(&mut self) -> Result<()> {
        let release = self.release;
        if release.is_upgrade {
            self.steps.log.assumptions.push("The manifests are the whole release, so Helm deletes what they lack; --plain only applies them.".into());
            if !release.crds.is_empty() {
                let names = Vec::from_iter(release.crds.iter().map(meta::name));
                self.steps.log.assumptions.push(text!(
                    "Helm upgrades nothing from a chart's crds directory: {}.",
                    abbreviate(&names)
                ));
            }
            return Ok(());
        }

        self.steps.log.assumptions.push(
            "Helm installs a new release, with --create-namespace; --release names an existing one.".into(),
        );
        for crd in &release.crds {
            self.create_if_missing(crd).await?;
        }

        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": release.namespace}});
        let is_in_chart = release.objects.iter().any(|object| Subject::of(object) == Subject::of(&namespace));
        if !is_in_chart {
            self.create_if_missing(&namespace).await?;
        }
        Ok(())
    }

    async fn create_if_missing(&mut self, object: &Value) -> Result<()> {
        if self.steps.read(object).await?.is_none() {
            self.steps.apply(object, &WriteMethod::Forced).await?;
        }
        Ok(())
    }

    /// Before it writes anything, Helm checks that each kind is served, and that it takes no object of others.
    async fn check(&mut self, object: &Value) -> Result<()> {
        let release = self.release;
        if self.steps.server.catalog().of_kind(meta::api_version(object), meta::kind(object)).is_none() {
            if is_custom_resource(object) && !release.is_upgrade && release.crds.is_empty() {
                let finding = refusal(object).because("its CRD is not installed");
                self.steps.log.blockers.push(Finding { is_certain: false, ..finding });
                self.steps
                    .log
                    .unknowns
                    .push("The chart's CRDs are missing; run `helm template` with --include-crds.".into());
            } else {
                self.steps.log.refuse_kind(object);
            }
            return Ok(());
        }

        if let Some(live) = self.steps.read(object).await? {
            self.check_previous_version(&live);
            if !release.takes_ownership {
                self.check_ownership(&live);
            }
        }
        Ok(())
    }

    fn check_ownership(&mut self, live: &Value) {
        let release = self.release;
        let subject = Subject::of(live);
        let log = &mut *self.steps.log;

        // The copy has no annotations of Secrets, so at most their label is known.
        let labels = &release.secret_labels;
        if subject.kind == "Secret"
            && (!labels.namespaces.contains(&subject.namespace) || labels.of_helm.contains(&subject))
        {
            if !release.is_upgrade && release.is_from_helm {
                log.unknowns.push(text!(
                    "{} exists already, and Helm refuses it if it is not of this release.",
                    subject
                ));
            }
            return;
        }

        let reason: Text = match release::release_of(live) {
            // Helm checks the label only if the object is new to the release.
            Some(_) if release.owns(live) => {
                if meta::label(live, release::MANAGED_BY) != Some("Helm") {
                    log.unknowns.push(text!(
                        "Helm may refuse {}, which lacks its label {}.",
                        subject,
                        release::MANAGED_BY
                    ));
                }
                return;
            }
            Some((namespace, name)) => text!("it belongs to the release {}/{}", namespace, name),
            // Others apply a rendered chart without a release.
            None if release.name.is_empty() => {
                if release.is_from_helm {
                    log.unknowns.push(text!(
                        "{} exists outside a release, so Helm refuses it; pass --plain if kubectl applies the chart.",
                        subject
                    ));
                }
                return;
            }
            None => "it exists outside the release, and Helm takes it only with --take-ownership".into(),
        };
        log.blockers.push(refusal(live).because(reason));
    }

    /// Helm also decodes the previous manifests, and fails if one has a version that is no longer served.
    fn check_previous_version(&mut self, live: &Value) {
        let Some(entry) = release::last_write_of_helm(live) else { return };
        let version = entry.str_field("apiVersion");
        if self.steps.server.catalog().of_kind(version, meta::kind(live)).is_none() {
            self.steps.log.unknowns.push(text!(
                "Helm fails if the release still has {} as {}, which is no longer served.",
                Subject::of(live),
                version
            ));
        }
    }

    /// The annotations and the managers of a Secret are not read.
    fn describe_secrets(&mut self) {
        let release = self.release;
        let log = &mut *self.steps.log;
        if release.objects.iter().any(|object| meta::kind(object) == "Secret") {
            log.assumptions
                .push("The chart's Secrets belong to the release, and nobody else has edited them.".into());
        }

        if matches!(release.method, WriteMethod::AsManager { is_forced: false, .. }) {
            for secret in &release.filled_secrets {
                log.unknowns.push(text!(
                    "Helm 4 may conflict with whoever else writes {}, unless it has --force-conflicts.",
                    secret
                ));
            }
        }
    }

    /// Whether Helm can create and delete an object with `generateName` depends on its version.
    fn check_names(&mut self) {
        let mut objects = self.release.objects.iter().chain(&self.release.hooks);
        let generated = objects.find(|object| !object.str_at("/metadata/generateName").is_empty());
        if let Some(object) = generated
            && self.release.is_from_helm
        {
            self.steps
                .log
                .unknowns
                .push(text!("Helm may refuse {}, which has a generateName.", Subject::of(object)));
        }
    }

    async fn run_hooks(&mut self, event: &str) -> Result<()> {
        let mut hooks =
            Vec::from_iter(self.release.hooks.iter().filter(|hook| has_entry(hook, release::HOOK, event)));
        // Within a weight, Helm goes by name alone, so a Job may come before its ServiceAccount. Argo CD goes by kind first.
        let waits_for_others = |hook: &Value| !self.release.is_from_helm && template_of(hook).is_some();
        hooks.stable_sort_by_key(|hook| (weight(hook), waits_for_others(hook), meta::name(hook).to_owned()));

        let [objects, all_hooks] = [&self.release.objects, &self.release.hooks].map(Vec::from_iter);
        for hook in &hooks {
            if self.steps.has_failed() {
                return Ok(());
            }
            self.delete_hook(hook, "before-hook-creation").await?;
            self.start_hook(hook).await?;
            if !self.steps.has_failed() && matches!(meta::kind(hook), "Job" | "Pod") {
                self.steps.wait_for(hook, "this hook", &assess_completion).await?;
            }
            self.steps.assume_hook_succeeds(hook, &objects, &all_hooks).await?;
        }

        if self.steps.has_failed() {
            return Ok(());
        }
        for hook in hooks.iter().rev() {
            self.delete_hook(hook, "hook-succeeded").await?;
        }
        Ok(())
    }

    /// Helm 3 can only create a hook, while Helm 4 applies it, and never with force.
    async fn start_hook(&mut self, hook: &Value) -> Result<()> {
        let mut method = self.release.method.clone();
        if let WriteMethod::AsManager { is_forced, .. } = &mut method {
            *is_forced = false;
        } else if let Some(live) = self.steps.read(hook).await?
            && self.release.is_from_helm
        {
            let finding = refusal(&live)
                .because("the hook exists, and Helm 3 deletes it only with the policy before-hook-creation");
            // Nothing shows which Helm will install a new release.
            self.steps.log.blockers.push(Finding { is_certain: method == WriteMethod::Merge, ..finding });
            return Ok(());
        }
        self.steps.start(hook, &method, true).await.map(drop)
    }

    async fn delete_hook(&mut self, hook: &Value, occasion: &str) -> Result<()> {
        const POLICY: &str = "helm.sh/hook-delete-policy";

        let is_default = occasion == "before-hook-creation" && meta::annotation(hook, POLICY).is_none();
        if (is_default || has_entry(hook, POLICY, occasion)) && meta::kind(hook) != "CustomResourceDefinition"
        {
            self.steps.delete_and_wait(hook).await?;
        }
        Ok(())
    }
}

/// Helm reads an invalid weight as 0.
fn weight(hook: &Value) -> i64 {
    meta::annotation(hook, "helm.sh/hook-weight").and_then(|weight| weight.parse().ok()).unwrap_or(0)
}
