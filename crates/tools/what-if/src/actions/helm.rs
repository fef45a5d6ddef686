//! Installs or upgrades a release in Helm's order: CRDs, hooks, the objects, the deletion of what was dropped, and hooks again.
//!
//! As in Helm, the first step that fails is the last. See `execHook` and `Client.Update` in its source.

use std::time::Duration;

use anyhow::Result;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use serde_json::{Value, json};
use small_code::StableSort;
use why::{Text, text};

use super::apply::{apply, delete, path_of};
use super::log::ActionLog;
use crate::change::abbreviate;
use crate::finding::{Category, Finding, Subject};
use crate::objects::{is_custom_resource, template_of};
use crate::pods::condition;
use crate::release::{self, Release};
use crate::requests::get;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// With this annotation, a simulated node lets a pod succeed.
const ENDS_AFTER: &str = "simulation/ends-after";

pub struct Helm<'a> {
    pub client: &'a Client,
    pub server: &'a apiserver::ApiServer,
    pub release: &'a Release,
    pub log: &'a mut ActionLog,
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
        if self.has_failed() {
            return Ok(());
        }

        for mut object in release.objects.iter().cloned() {
            if !release.name.is_empty() {
                meta::set_label(&mut object, release::MANAGED_BY, "Helm");
                meta::set_annotation(&mut object, release::NAME, &release.name);
                meta::set_annotation(&mut object, release::NAMESPACE, &release.namespace);
            }
            self.apply(object).await?;
        }
        if self.has_failed() {
            return Ok(());
        }

        for object in &release.dropped {
            self.delete(object).await?;
        }
        self.run_hooks(after).await
    }

    fn has_failed(&self) -> bool {
        !self.log.blockers.is_empty()
    }

    /// Creates the namespace and the CRDs of a new release.
    async fn prepare(&mut self) -> Result<()> {
        let release = self.release;
        if release.is_upgrade {
            self.log.assumptions.push("The manifests are the whole release, so Helm deletes what they lack; --plain only applies them.".into());
            if !release.crds.is_empty() {
                let names = Vec::from_iter(release.crds.iter().map(meta::name));
                self.log.assumptions.push(text!(
                    "Helm upgrades nothing from a chart's crds directory: {}.",
                    abbreviate(&names)
                ));
            }
            return Ok(());
        }

        self.log.assumptions.push(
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
        if self.read(object).await?.is_none() {
            self.apply(object.clone()).await?;
        }
        Ok(())
    }

    /// Before it writes anything, Helm checks that each kind is served, and that it takes no object of others.
    async fn check(&mut self, object: &Value) -> Result<()> {
        let release = self.release;
        if self.server.catalog().of_kind(meta::api_version(object), meta::kind(object)).is_none() {
            if is_custom_resource(object) && !release.is_upgrade && release.crds.is_empty() {
                let finding = Finding::harm(Category::Blocked, Subject::of(object), "be refused")
                    .because("its CRD is not installed");
                self.log.blockers.push(Finding { is_certain: false, ..finding });
                self.log
                    .unknowns
                    .push("The chart's CRDs are missing; run `helm template` with --include-crds.".into());
            } else {
                self.log.refuse_kind(object);
            }
            return Ok(());
        }

        // The copy has no annotations of Secrets, so their release is unknown.
        let Some(live) = self.read(object).await?.filter(|live| meta::kind(live) != "Secret") else {
            return Ok(());
        };
        let reason: Text = match release::release_of(&live) {
            Some(_) if release.owns(&live) => return Ok(()),
            Some((namespace, name)) => text!("it belongs to the release {}/{}", namespace, name),
            // Argo CD and others apply a rendered chart without a release.
            None if release.name.is_empty() => return Ok(()),
            None => "it exists outside the release, and Helm takes it only with --take-ownership".into(),
        };
        self.log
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

        for hook in &hooks {
            if self.has_failed() {
                return Ok(());
            }
            self.delete_hook(hook, "before-hook-creation").await?;
            self.run_hook(hook).await?;
        }

        for hook in hooks.iter().rev() {
            self.delete_hook(hook, "hook-succeeded").await?;
        }
        Ok(())
    }

    async fn run_hook(&mut self, hook: &Value) -> Result<()> {
        let mut object = hook.clone();
        let template = match meta::kind(hook) {
            "Job" => object.pointer_mut("/spec/template").filter(|template| template.is_object()),
            "Pod" => Some(&mut object),
            _ => None,
        };
        let Some(template) = template else { return self.apply(object).await };
        if self.read(hook).await?.is_none() {
            meta::set_annotation(template, ENDS_AFTER, "1s");
        }

        self.apply(object).await?;
        if self.has_failed() {
            return Ok(());
        }

        self.wait_for(hook, |live| {
            live["status"]["phase"] == "Succeeded" || condition(live, "Complete")["status"] == "True"
        })
        .await?;
        self.log.assumptions.push(text!("The program of the hook {} succeeds.", meta::name(hook)));
        self.create_secrets_of(hook).await
    }

    async fn delete_hook(&mut self, hook: &Value, occasion: &str) -> Result<()> {
        const POLICY: &str = "helm.sh/hook-delete-policy";

        let is_default = occasion == "before-hook-creation" && meta::annotation(hook, POLICY).is_none();
        if (is_default || has_entry(hook, POLICY, occasion)) && meta::kind(hook) != "CustomResourceDefinition"
        {
            self.delete(hook).await?;
            self.wait_for(hook, |_| false).await?;
        }
        Ok(())
    }

    /// Returns once the hook is done or gone. Until then, the log says that it blocks the release.
    async fn wait_for(&mut self, hook: &Value, is_done: fn(&Value) -> bool) -> Result<()> {
        let Some(live) = self.read(hook).await? else { return Ok(()) };
        let finding = Finding::harm(Category::Blocked, Subject::of(&live), "block the release");
        self.log.blockers.push(finding.because("Helm waits for this hook"));

        while self.read(hook).await?.is_some_and(|live| !is_done(&live)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.log.blockers.pop();
        Ok(())
    }

    /// A chart with a webhook often has a hook that creates its certificate, for which it needs a ServiceAccount.
    async fn create_secrets_of(&mut self, hook: &Value) -> Result<()> {
        let Some(pod) = template_of(hook).filter(|pod| !pod.str_at("/spec/serviceAccountName").is_empty())
        else {
            return Ok(());
        };
        let objects = &self.release.objects;

        for workload in objects {
            let sources =
                template_of(workload).map(|template| why::pod_sources(&template["spec"])).unwrap_or_default();
            for source in sources.iter().filter(|source| source.kind == "Secret" && !source.is_optional) {
                let metadata = json!({"name": source.name, "namespace": meta::namespace(workload)});
                let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata});
                let is_in_chart = objects
                    .iter()
                    .chain(&self.release.hooks)
                    .any(|object| meta::kind(object) == "Secret" && meta::name(object) == source.name);
                // A hook that mounts the Secret could not start in order to create it.
                let is_needed_by_hook = why::pod_sources(&pod["spec"])
                    .iter()
                    .any(|own| own.kind == "Secret" && own.name == source.name && !own.is_optional);
                if is_in_chart || is_needed_by_hook || self.read(&secret).await?.is_some() {
                    continue;
                }

                self.apply(secret).await?;
                if has_argument(pod, &source.name) {
                    self.log.assumptions.push(text!(
                        "The hook {} creates the Secret {}, which it names.",
                        meta::name(hook),
                        source.name
                    ));
                } else {
                    self.log.unknowns.push(text!(
                        "The Secret {} exists only if the hook {} creates it.",
                        source.name,
                        meta::name(hook)
                    ));
                }
            }
        }
        Ok(())
    }

    async fn apply(&mut self, object: Value) -> Result<()> {
        apply(self.client, self.server, object, &self.release.namespace, self.log).await
    }

    async fn delete(&mut self, object: &Value) -> Result<()> {
        let Some(path) = path_of(self.server, object, &self.release.namespace)? else { return Ok(()) };
        delete(self.client, &path, self.log).await
    }

    async fn read(&self, object: &Value) -> Result<Option<Value>> {
        let Some(path) = path_of(self.server, object, &self.release.namespace)? else { return Ok(None) };
        let response = get(self.client, &path).await?;
        Ok(response.is_success().then_some(response.body))
    }
}

fn has_entry(hook: &Value, annotation: &str, wanted: &str) -> bool {
    meta::annotation(hook, annotation)
        .is_some_and(|list| list.split(',').any(|entry| entry.trim().eq_ignore_ascii_case(wanted)))
}

/// Helm reads an invalid weight as 0.
fn weight(hook: &Value) -> i64 {
    meta::annotation(hook, "helm.sh/hook-weight").and_then(|weight| weight.parse().ok()).unwrap_or(0)
}

/// Whether a container is told a name in its command, its arguments or the literal value of a variable.
fn has_argument(pod: &Value, name: &str) -> bool {
    pod.array_at("/spec/containers").iter().any(|container| {
        let variables = container.array_field("env").iter().map(|variable| &variable["value"]);
        let mut words =
            container.array_field("command").iter().chain(container.array_field("args")).chain(variables);
        words.any(|word| word.str_or_empty().contains(name))
    })
}
