//! What Helm, Argo CD and Flux have in common: writing objects, running hooks, and waiting for them.

use std::time::Duration;

use anyhow::Result;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use serde_json::{Value, json};
use tokio::time::Instant;
use why::{Text, text};

use super::apply::{Applied, Preview, apply, delete, path_of, preview};
use super::log::ActionLog;
use crate::deploy::health::{Health, HealthChecks, Rules, assess_completion, runs_to_completion};
use crate::deploy::method::WriteMethod;
use crate::finding::{Category, Finding, Subject};
use crate::objects::template_of;
use crate::requests::get;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// With this annotation, a simulated node lets a pod succeed.
const ENDS_AFTER: &str = "simulation/ends-after";

pub struct Steps<'a> {
    pub client: &'a Client,
    pub server: &'a apiserver::ApiServer,
    /// For objects that name none.
    pub namespace: &'a str,
    /// The name of the program.
    pub deployer: &'static str,
    /// The `propagationPolicy` of its deletions.
    pub propagation: &'static str,
    pub log: &'a mut ActionLog,
}

impl Steps<'_> {
    pub fn has_failed(&self) -> bool {
        !self.log.blockers.is_empty()
    }

    /// Writes an object. No Job or pod ends in the copy, unless it is new and `must_finish`.
    pub async fn start(
        &mut self,
        manifest: &Value,
        method: &WriteMethod,
        must_finish: bool,
    ) -> Result<Applied> {
        if !must_finish || !runs_to_completion(manifest) || self.read(manifest).await?.is_some() {
            return self.apply(manifest, method).await;
        }

        let mut object = manifest.clone();
        let pointer = if meta::kind(manifest) == "Job" { "/spec/template" } else { "" };
        if let Some(template) = object.pointer_mut(pointer).filter(|template| template.is_object()) {
            meta::set_annotation(template, ENDS_AFTER, "1s");
        }
        self.apply(&object, method).await
    }

    /// Follows the wait for a hook. `objects` and `hooks` are all that are deployed with it.
    pub async fn assume_hook_succeeds(
        &mut self,
        hook: &Value,
        objects: &[&Value],
        hooks: &[&Value],
    ) -> Result<()> {
        if self.has_failed() || !runs_to_completion(hook) {
            return Ok(());
        }
        self.log.assumptions.push(text!("The program of the hook {} succeeds.", meta::name(hook)));
        self.create_secrets_of(hook, objects, hooks).await
    }

    pub async fn wait_until_healthy(&mut self, object: &Value, rules: Rules) -> Result<()> {
        let live = self.read(object).await?.unwrap_or_default();
        if runs_to_completion(&live) && assess_completion(&live) == Health::Progressing {
            let subject = Subject::of(&live);
            let is_new = template_of(&live).is_some_and(|pod| meta::annotation(pod, ENDS_AFTER).is_some());
            if is_new {
                self.log.assumptions.push(text!("The program of {} succeeds.", subject));
            } else if live["spec"]["suspend"] != true {
                let deployer = Text::from(self.deployer);
                self.log.unknowns.push(text!("{} waits for {}, which is running today.", deployer, subject));
                return Ok(());
            }
        }
        self.wait_for(object, "it to be healthy", &|live| rules.assess(live)).await
    }

    pub async fn run_health_checks(&mut self, checks: &HealthChecks) -> Result<()> {
        let began = Instant::now();
        for object in &checks.objects {
            if self.has_failed() {
                return Ok(());
            }
            if self.read(object).await?.is_none() {
                let finding = Finding::harm(Category::Blocked, Subject::of(object), "block the release");
                self.log.blockers.push(finding.because("Flux checks its health, but it is gone"));
            }
            self.wait_until_healthy(object, Rules::Flux).await?;
        }

        if began.elapsed() > checks.timeout {
            let seconds = checks.timeout.as_secs();
            self.log.unknowns.push(text!("The rollout may take longer than Flux's timeout of {}s.", seconds));
        }
        Ok(())
    }

    pub async fn delete_and_wait(&mut self, object: &Value) -> Result<()> {
        self.delete(object).await?;
        if self.has_failed() {
            return Ok(());
        }
        self.wait_for_deletion(object).await
    }

    pub async fn wait_for_deletion(&mut self, object: &Value) -> Result<()> {
        self.wait_for(object, "its deletion", &|_| Health::Progressing).await
    }

    /// Returns once the object is healthy, has failed or is gone. Until then, the log says that it blocks the release.
    pub async fn wait_for(
        &mut self,
        object: &Value,
        what: &'static str,
        assess: &dyn Fn(&Value) -> Health,
    ) -> Result<()> {
        let Some(live) = self.read(object).await? else { return Ok(()) };
        let finding = Finding::harm(Category::Blocked, Subject::of(&live), "block the release");
        let mut finding =
            finding.because(text!("{} waits for {}", Text::from(self.deployer), Text::from(what)));
        if live["spec"]["paused"] == true || live["spec"]["suspend"] == true {
            finding = finding.because("it is paused or suspended");
        }
        self.log.blockers.push(finding);

        while let Some(live) = self.read(object).await? {
            match assess(&live) {
                Health::Healthy => break,
                Health::Progressing => tokio::time::sleep(POLL_INTERVAL).await,
                Health::Failed => {
                    if let Some(finding) = self.log.blockers.last_mut() {
                        finding.reasons.push("its status reports a failure".into());
                    }
                    return Ok(());
                }
            }
        }
        self.log.blockers.pop();
        Ok(())
    }

    /// A chart with a webhook often has a hook that creates its certificate, for which it needs a ServiceAccount.
    async fn create_secrets_of(&mut self, hook: &Value, objects: &[&Value], hooks: &[&Value]) -> Result<()> {
        let Some(pod) = template_of(hook).filter(|pod| !pod.str_at("/spec/serviceAccountName").is_empty())
        else {
            return Ok(());
        };

        for workload in objects {
            let sources =
                template_of(workload).map(|template| why::pod_sources(&template["spec"])).unwrap_or_default();
            for source in sources.iter().filter(|source| source.kind == "Secret" && !source.is_optional) {
                let metadata = json!({"name": source.name, "namespace": meta::namespace(workload)});
                let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata});
                let is_in_chart = objects
                    .iter()
                    .chain(hooks)
                    .any(|object| meta::kind(object) == "Secret" && meta::name(object) == source.name);
                // A hook that mounts the Secret could not start in order to create it.
                let is_needed_by_hook = why::pod_sources(&pod["spec"])
                    .iter()
                    .any(|own| own.kind == "Secret" && own.name == source.name && !own.is_optional);
                if is_in_chart || is_needed_by_hook || self.read(&secret).await?.is_some() {
                    continue;
                }

                self.apply(&secret, &WriteMethod::Forced).await?;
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

    pub async fn apply(&mut self, object: &Value, method: &WriteMethod) -> Result<Applied> {
        Box::pin(apply(self.client, self.server, object, self.namespace, method, self.log)).await
    }

    pub async fn preview(&self, object: &Value) -> Result<Preview> {
        Box::pin(preview(self.client, self.server, object, self.namespace)).await
    }

    pub async fn delete(&mut self, object: &Value) -> Result<()> {
        let Some(path) = path_of(self.server, object, self.namespace)? else { return Ok(()) };
        delete(self.client, &path, self.propagation, self.log).await
    }

    pub async fn read(&self, object: &Value) -> Result<Option<Value>> {
        let Some(path) = path_of(self.server, object, self.namespace)? else { return Ok(None) };
        let response = get(self.client, &path).await?;
        Ok(response.is_success().then_some(response.body))
    }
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
