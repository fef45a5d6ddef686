//! What Helm, Argo CD and Flux have in common: writing objects, running hooks, and waiting for them.

use std::time::Duration;

use anyhow::Result;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use serde_json::{Value, json};
use why::{Text, text};

use super::apply::{Applied, apply, delete, path_of};
use super::log::ActionLog;
use crate::finding::{Category, Finding, Subject};
use crate::objects::template_of;
use crate::pods::condition;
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
    pub log: &'a mut ActionLog,
}

impl Steps<'_> {
    pub fn has_failed(&self) -> bool {
        !self.log.blockers.is_empty()
    }

    pub async fn start_hook(&mut self, hook: &Value) -> Result<()> {
        let mut object = hook.clone();
        let template = match meta::kind(hook) {
            "Job" => object.pointer_mut("/spec/template").filter(|template| template.is_object()),
            "Pod" => Some(&mut object),
            _ => None,
        };
        if let Some(template) = template
            && self.read(hook).await?.is_none()
        {
            meta::set_annotation(template, ENDS_AFTER, "1s");
        }
        self.apply(object).await.map(drop)
    }

    /// `objects` and `hooks` are all that are deployed with it.
    pub async fn finish_hook(&mut self, hook: &Value, objects: &[&Value], hooks: &[&Value]) -> Result<()> {
        if self.has_failed() || !matches!(meta::kind(hook), "Job" | "Pod") {
            return Ok(());
        }

        let is_done = |live: &Value| {
            live["status"]["phase"] == "Succeeded" || condition(live, "Complete")["status"] == "True"
        };
        self.wait_for(hook, "this hook", is_done).await?;
        self.log.assumptions.push(text!("The program of the hook {} succeeds.", meta::name(hook)));
        self.create_secrets_of(hook, objects, hooks).await
    }

    pub async fn delete_and_wait(&mut self, object: &Value) -> Result<()> {
        self.delete(object).await?;
        if self.has_failed() {
            return Ok(());
        }
        self.wait_for(object, "its deletion", |_| false).await
    }

    /// Returns once the object is done or gone. Until then, the log says that it blocks the release.
    pub async fn wait_for(
        &mut self,
        object: &Value,
        what: &'static str,
        is_done: fn(&Value) -> bool,
    ) -> Result<()> {
        let Some(live) = self.read(object).await? else { return Ok(()) };
        let finding = Finding::harm(Category::Blocked, Subject::of(&live), "block the release");
        self.log.blockers.push(finding.because(text!(
            "{} waits for {}",
            Text::from(self.deployer),
            Text::from(what)
        )));

        while self.read(object).await?.is_some_and(|live| !is_done(&live)) {
            tokio::time::sleep(POLL_INTERVAL).await;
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

    pub async fn apply(&mut self, object: Value) -> Result<Applied> {
        Box::pin(apply(self.client, self.server, object, self.namespace, self.log)).await
    }

    pub async fn delete(&mut self, object: &Value) -> Result<()> {
        let Some(path) = path_of(self.server, object, self.namespace)? else { return Ok(()) };
        delete(self.client, &path, self.log).await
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
