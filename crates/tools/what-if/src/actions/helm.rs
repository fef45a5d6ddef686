//! Installs or upgrades a release in Helm's order: CRDs, hooks, the objects, the deletion of what was dropped, and hooks again.
//!
//! As in Helm, the first step that fails is the last. See `execHook` and `Client.Update` in its source.

use anyhow::Result;
use api_machinery::meta;
use serde_json::{Value, json};
use small_code::StableSort;
use why::{Text, text};

use super::steps::Steps;
use crate::change::abbreviate;
use crate::finding::{Category, Finding, Subject};
use crate::objects::{is_custom_resource, template_of};
use crate::release::{self, Release, has_entry};

pub struct Helm<'a> {
    pub steps: Steps<'a>,
    pub release: &'a Release,
}

impl Helm<'_> {
    /// Never returns if a hook does not finish.
    pub async fn run(&mut self) -> Result<()> {
        let release = self.release;
        self.prepare().await?;
        for object in &release.objects {
            self.check(object).await?;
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

        for mut object in release.objects.iter().cloned() {
            if !release.name.is_empty() {
                meta::set_label(&mut object, release::MANAGED_BY, "Helm");
                meta::set_annotation(&mut object, release::NAME, &release.name);
                meta::set_annotation(&mut object, release::NAMESPACE, &release.namespace);
            }
            self.steps.apply(object).await?;
        }
        if self.steps.has_failed() {
            return Ok(());
        }

        for object in &release.dropped {
            self.steps.delete(object).await?;
        }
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
            self.steps.apply(object.clone()).await?;
        }
        Ok(())
    }

    /// Before it writes anything, Helm checks that each kind is served, and that it takes no object of others.
    async fn check(&mut self, object: &Value) -> Result<()> {
        let release = self.release;
        if self.steps.server.catalog().of_kind(meta::api_version(object), meta::kind(object)).is_none() {
            if is_custom_resource(object) && !release.is_upgrade && release.crds.is_empty() {
                let finding = Finding::harm(Category::Blocked, Subject::of(object), "be refused")
                    .because("its CRD is not installed");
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

        // The copy has no annotations of Secrets, so their release is unknown.
        let Some(live) = self.steps.read(object).await?.filter(|live| meta::kind(live) != "Secret") else {
            return Ok(());
        };
        let reason: Text = match release::release_of(&live) {
            Some(_) if release.owns(&live) => return Ok(()),
            Some((namespace, name)) => text!("it belongs to the release {}/{}", namespace, name),
            // Argo CD and others apply a rendered chart without a release.
            None if release.name.is_empty() => return Ok(()),
            None => "it exists outside the release, and Helm takes it only with --take-ownership".into(),
        };
        self.steps
            .log
            .blockers
            .push(Finding::harm(Category::Blocked, Subject::of(&live), "be refused").because(reason));
        Ok(())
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
            self.steps.start_hook(hook).await?;
            self.steps.finish_hook(hook, &objects, &all_hooks).await?;
        }

        for hook in hooks.iter().rev() {
            self.delete_hook(hook, "hook-succeeded").await?;
        }
        Ok(())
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
