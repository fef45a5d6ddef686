//! What an action would write, what that would change, and the command that does the same.

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use http::Method;
use serde_json::{Value, json};
use why::hazards::{self, Hazard};
use why::history::{self, FieldChange};
use why::{Quoted, Text, text};

use super::drain::{self, Eviction};
use super::merge::{Conflicts, Side, merge};
use super::{
    Action, Form, MAX_ATTEMPTS, consequences, fingerprint, is_conflict, outcome, patch, rollback, secret_text,
};
use crate::api;
use crate::cluster::discovery::ObjectRef;
use crate::cluster::forward::{self, Ports};
use crate::cluster::shell::ContainerState;
use crate::cluster::{Cluster, debug_container};
use crate::location::Location;

pub fn write_url(path: &str, is_dry_run: bool) -> String {
    let dry_run = if is_dry_run { "&dryRun=All" } else { "" };
    format!("{path}?fieldManager=skiff-console&fieldValidation=Strict{dry_run}")
}

#[derive(Debug)]
enum Write {
    /// A merge patch, or the operations of a JSON patch.
    Patch(Value),
    StrategicPatch(Value),
    Delete,
    Recreate(Value),
    Create {
        collection: String,
        object: Value,
    },
    Shell {
        container: String,
    },
    Forward(Ports),
}

/// What a write has led to.
#[derive(Default)]
pub struct Executed {
    /// That of the session that it has started.
    pub page: Option<Location>,
    /// What it waits for.
    pub pending: Option<Text>,
}

pub struct Plan {
    pub command: String,
    pub warnings: Vec<Text>,
    pub fields: Vec<FieldChange>,
    pub evictions: Vec<Eviction>,
    /// The object after the write, from the dry run.
    pub patched: Value,
    write: Write,
    path: String,
    /// What is at `path` now.
    current: Value,
    is_confidential: bool,
    /// The container that the patch adds, in which a shell then opens.
    debug_container: Option<String>,
    /// What is known to hold up a deletion.
    obstacle: Option<Text>,
}

impl Plan {
    /// Repeats a dry run that conflicts with a controller's write.
    pub async fn prepare(cluster: &Cluster, target: &ObjectRef, form: &Form) -> Result<Plan> {
        let mut attempts = 1;
        loop {
            match Box::pin(Plan::prepare_once(cluster, target, form)).await {
                Err(error) if attempts < MAX_ATTEMPTS && is_conflict(&error) => attempts += 1,
                outcome => return outcome,
            }
        }
    }

    async fn prepare_once(cluster: &Cluster, target: &ObjectRef, form: &Form) -> Result<Plan> {
        let client = &cluster.session.client;
        let path =
            if form.action == Action::Scale { format!("{}/scale", target.path()) } else { target.path() };
        let current =
            if form.action == Action::Recreate { Value::Null } else { api::get(client, &path).await? };

        let planner = Planner { cluster, target, form, path, current };
        let mut plan = match form.action {
            Action::Scale => planner.scale().await?,
            Action::Restart => planner.restart()?,
            Action::RollBack => planner.roll_back().await?,
            Action::Cordon => planner.plan(set_unschedulable(true), "kubectl cordon", &[]),
            Action::Uncordon => planner.plan(set_unschedulable(false), "kubectl uncordon", &[]),
            Action::Drain => planner.drain().await?,
            Action::Edit => planner.edit()?,
            Action::Patch => planner.patch()?,
            Action::Delete => planner.delete().await,
            Action::Revert | Action::Recreate => planner.revert().await?,
            Action::Run => planner.run_job()?,
            Action::Suspend => planner.set_suspended(true),
            Action::Resume => planner.set_suspended(false),
            Action::Shell => planner.shell(),
            Action::Debug => planner.debug()?,
            Action::Forward => planner.forward().await?,
            Action::Reveal | Action::Create => bail!("this action changes no existing object"),
        };

        plan.send(cluster, target, true).await?;
        let is_patch = matches!(plan.write, Write::Patch(_) | Write::StrategicPatch(_));
        let has_effect = !is_patch || !plan.fields.is_empty() || !plan.evictions.is_empty();
        ensure!(has_effect, "this would change nothing");

        // The dry run of a scaling returns a Scale, so that has its own warnings.
        if is_patch && form.action != Action::Scale {
            plan.warnings.extend(consequences::of_update(&plan.current, &plan.patched));
        }
        if matches!(
            form.action,
            Action::Edit
                | Action::Patch
                | Action::Revert
                | Action::RollBack
                | Action::Suspend
                | Action::Resume
        ) {
            plan.warnings.extend(hazards::overwrite_warning(&plan.current).map(Text::from));
        }
        Ok(plan)
    }

    /// Differs if the write, the values that it replaces, its warnings or the object's identity do. What admission adds is
    /// left out, since a webhook may add something else each time.
    pub fn describe(&self) -> String {
        let replaced: Vec<&Value> = self.fields.iter().filter_map(|field| field.before.as_ref()).collect();
        let uid = self.current.str_at("/metadata/uid");
        format!("{uid} {:?} {replaced:?} {:?} {:?}", self.write, self.evictions, self.warnings)
    }

    /// Of a drain, this is only the cordon.
    pub async fn execute(mut self, cluster: &Cluster, target: &ObjectRef) -> Result<Executed> {
        let session = |id: &str| Executed { page: Some(Location::new(&["sessions", id])), pending: None };
        match &self.write {
            Write::Shell { container } => {
                return Ok(session(&cluster.start_shell(target, container, ContainerState::Running)?));
            }
            Write::Forward(ports) => {
                cluster.start_forward(target, *ports).await?;
                return Ok(session(""));
            }
            _ => self.send(cluster, target, false).await?,
        }

        if let Some(container) = &self.debug_container {
            return Ok(session(&cluster.start_shell(target, container, ContainerState::Starting)?));
        }
        let pending = match self.write {
            Write::Patch(_) | Write::StrategicPatch(_) => outcome::of_update(&self.current, &self.patched),
            Write::Delete => outcome::of_deletion(&self.patched, self.obstacle.as_ref()),
            _ => None,
        };
        Ok(Executed { page: None, pending })
    }

    /// Sends the write, and records what it changes.
    async fn send(&mut self, cluster: &Cluster, target: &ObjectRef, is_dry_run: bool) -> Result<()> {
        let client = &cluster.session.client;
        let metadata = &self.current["metadata"];
        match &self.write {
            Write::Patch(patch) | Write::StrategicPatch(patch) => {
                let patch = with_resource_version(patch, &metadata["resourceVersion"]);

                let url = write_url(&self.path, is_dry_run);
                self.patched = if matches!(self.write, Write::StrategicPatch(_)) {
                    api::write_as(
                        client,
                        Method::PATCH,
                        &url,
                        "application/strategic-merge-patch+json",
                        &patch,
                    )
                    .await?
                } else {
                    api::write(client, Method::PATCH, &url, &patch).await?
                };
                self.fields = shown_changes(target, &self.current, &self.patched, self.is_confidential);
            }
            Write::Create { collection, object } => {
                api::write(client, Method::POST, &write_url(collection, is_dry_run), object).await?;
            }
            // These store nothing, and have no dry run.
            Write::Shell { .. } | Write::Forward(_) => {}
            Write::Delete => {
                let options = json!({
                    "apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background",
                    "preconditions": {"uid": metadata["uid"]}, "dryRun": is_dry_run.then_some(["All"]),
                });
                self.patched = api::write(client, Method::DELETE, &self.path, &options).await?;
            }
            Write::Recreate(version) => {
                let target = history::Target {
                    client: client.clone(),
                    resource: why::discover(client, &target.resource.id).await?,
                    namespace: target.namespace.clone(),
                    name: target.name.clone(),
                    cluster_flags: cluster.session.cluster_flags.clone(),
                };
                // Quoted, because the warnings repeat fields of the deleted object.
                let warnings = history::create_again(&target, version, is_dry_run).await?.warnings;
                self.warnings = warnings.iter().map(|warning| Quoted::new(warning).into()).collect();
            }
        }
        Ok(())
    }
}

fn shown_changes(
    target: &ObjectRef,
    before: &Value,
    after: &Value,
    is_confidential: bool,
) -> Vec<FieldChange> {
    let [before, after] = [before, after].map(|state| {
        let mut state = state.clone();
        if target.is_secret() && !is_confidential {
            return secret_text::decode(state);
        }

        // A Scale leaves out 0.
        if state["kind"] == "Scale"
            && state["apiVersion"] == "autoscaling/v1"
            && state["spec"]["replicas"].is_null()
        {
            state["spec"] = json!({"replicas": 0});
        }
        state
    });
    history::changes(&before, &after, is_confidential)
}

/// Makes the patch conflict with any write that followed the plan's read.
fn with_resource_version(patch: &Value, version: &Value) -> Value {
    let mut patch = patch.clone();
    match patch.as_array_mut() {
        Some(operations) => {
            operations.push(json!({"op": "add", "path": "/metadata/resourceVersion", "value": version}));
        }
        None => patch["metadata"]["resourceVersion"] = version.clone(),
    }
    patch
}

fn set_unschedulable(is_unschedulable: bool) -> Write {
    Write::Patch(json!({"spec": {"unschedulable": is_unschedulable.then_some(true)}}))
}

struct Planner<'a> {
    cluster: &'a Cluster,
    target: &'a ObjectRef,
    form: &'a Form,
    path: String,
    current: Value,
}

impl Planner<'_> {
    fn plan(self, write: Write, program: &'static str, flags: &[String]) -> Plan {
        let ObjectRef { resource, namespace, name } = self.target;
        let mut command = ShellCommand::new(program).operand(&format!("{}/{name}", resource.id));
        if resource.is_namespaced {
            command = command.flag(&format!("--namespace={namespace}"));
        }
        for flag in flags {
            command = command.flag(flag);
        }
        self.plan_with_command(write, command)
    }

    fn plan_with_command(self, write: Write, command: ShellCommand) -> Plan {
        Plan {
            command: self.cluster.select_in(command),
            warnings: Vec::new(),
            fields: Vec::new(),
            evictions: Vec::new(),
            patched: Value::Null,
            write,
            path: self.path,
            current: self.current,
            is_confidential: false,
            debug_container: None,
            obstacle: None,
        }
    }

    async fn scale(self) -> Result<Plan> {
        let replicas = self.form.replicas()?;
        let warnings = consequences::of_scaling(&self.cluster.session.client, self.target, replicas).await;

        let write = Write::Patch(json!({"spec": {"replicas": replicas}}));
        Ok(Plan { warnings, ..self.plan(write, "kubectl scale", &[format!("--replicas={replicas}")]) })
    }

    fn set_suspended(self, is_suspended: bool) -> Plan {
        let patch = json!({"spec": {"suspend": is_suspended}});
        let flags = ["--type=merge".to_owned(), format!("--patch={patch}")];
        self.plan(Write::Patch(patch), "kubectl patch", &flags)
    }

    /// The same Job as `kubectl create job --from` creates.
    fn run_job(self) -> Result<Plan> {
        let ObjectRef { namespace, name, .. } = self.target;
        let template = &self.current["spec"]["jobTemplate"];
        let mut annotations = template["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
        annotations.entry("cronjob.kubernetes.io/instantiate").or_insert("manual".into());

        let owner = json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "name": name, "uid": self.current["metadata"]["uid"],
            "controller": true,
        });
        let metadata = json!({
            "name": self.form.input, "labels": template["metadata"]["labels"], "annotations": annotations,
            "ownerReferences": [owner],
        });
        let object =
            json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": template["spec"]});

        let collection = self.cluster.resource("jobs.batch")?.collection_path(namespace);
        let command = ShellCommand::new("kubectl create job")
            .operand(&self.form.input)
            .flag(&format!("--from=cronjob/{name}"))
            .in_namespace(namespace);
        let warnings =
            vec!["The Job starts now, whatever the schedule and the concurrency policy say.".into()];
        Ok(Plan { warnings, ..self.plan_with_command(Write::Create { collection, object }, command) })
    }

    fn shell(self) -> Plan {
        let container = self.form.input.clone();
        let flags = [format!("--container={container}")];
        let mut plan = self.plan(Write::Shell { container }, "kubectl exec -it", &flags);
        plan.command += " -- sh";
        plan
    }

    fn debug(self) -> Result<Plan> {
        let image = self.form.image.trim();
        let container = debug_container::build(&self.current, &self.form.input, image)?;
        let name = container.str_field("name").to_owned();
        let mut containers = self.current.array_at("/spec/ephemeralContainers").to_vec();
        containers.push(container);

        let write = Write::Patch(json!({"spec": {"ephemeralContainers": containers}}));
        let flags = [format!("--image={image}"), format!("--target={}", self.form.input)];
        let mut plan = self.plan(write, "kubectl debug -it", &flags);
        plan.command += " -- sh";
        plan.path += "/ephemeralcontainers";
        plan.warnings.push("The container runs for 8 hours, and cannot be removed from the pod.".into());
        Ok(Plan { debug_container: Some(name), ..plan })
    }

    async fn forward(self) -> Result<Plan> {
        let text = self.form.input.trim().to_owned();
        let ports = Ports::parse(&text)?;
        forward::find_backend(&self.cluster.session.client, self.target, ports.remote).await?;

        let mut warnings =
            vec!["Every user and program on this machine can connect to the port until you stop it.".into()];
        if self.target.resource.id == "pods" {
            let advice = "The forward works only while this pod runs. One to its workload or Service survives a rollout.";
            warnings.push(advice.into());
        }
        Ok(Plan { warnings, ..self.plan(Write::Forward(ports), "kubectl port-forward", &[text]) })
    }

    fn ensure_not_paused(&self) -> Result<()> {
        ensure!(
            self.current["spec"]["paused"] != true,
            "the rollout is paused; run `kubectl rollout resume` first"
        );
        Ok(())
    }

    fn restart(self) -> Result<Plan> {
        self.ensure_not_paused()?;
        let metadata = json!({"annotations": {"kubectl.kubernetes.io/restartedAt": self.form.input}});
        let write = Write::Patch(json!({"spec": {"template": {"metadata": metadata}}}));
        Ok(self.plan(write, "kubectl rollout restart", &[]))
    }

    async fn roll_back(self) -> Result<Plan> {
        self.ensure_not_paused()?;
        let revisions = rollback::list_revisions(self.cluster, self.target, &self.current).await?;
        let revision = revisions.iter().find(|revision| self.form.input.parse() == Ok(revision.number));
        let revision = revision.context("that revision is no longer kept")?;

        let write = Write::Patch(revision.patch(&self.current));
        Ok(self.plan(write, "kubectl rollout undo", &[format!("--to-revision={}", revision.number)]))
    }

    async fn drain(self) -> Result<Plan> {
        let evictions = drain::list_evictions(&self.cluster.session.client, &self.target.name).await?;
        let mut flags = vec!["--ignore-daemonsets".to_owned()];

        let mut warnings = Vec::new();
        let mut warn = |flag: &str, consequence: &'static str, is_affected: fn(&&Eviction) -> bool| {
            let names: Vec<&str> =
                evictions.iter().filter(is_affected).map(|pod| pod.name.as_str()).collect();
            if !names.is_empty() {
                flags.push(flag.to_owned());
                warnings.push(text!("{}: {}", Text::from(consequence), Text::join(&names, ", ")));
            }
        };
        warn("--force", "These pods have no controller, and will not come back", |pod| pod.is_unmanaged);
        warn("--delete-emptydir-data", "These pods lose their emptyDir data", |pod| pod.has_local_data);

        Ok(Plan { evictions, warnings, ..self.plan(set_unschedulable(true), "kubectl drain", &flags) })
    }

    fn edit(self) -> Result<Plan> {
        let mut original = patch::parse_edit(&self.form.original)?;
        let mut edited = patch::parse_edit(&self.form.input)?;
        if self.target.is_secret() {
            original = secret_text::encode(original)?;
            edited = secret_text::encode(edited)?;
        }

        ensure!(
            original["metadata"]["uid"] == self.current["metadata"]["uid"],
            "the object was deleted and created again; copy your changes, and edit the new one"
        );
        ensure!(edited.get("status").is_none(), "the status cannot be edited here");
        let operations = patch::operations(&self.current, &self.rebase(&original, &edited, false)?);
        Ok(self.json_patch(operations, false))
    }

    /// The current object with the change from `old` to `new`. Fails with [`Conflicts`] until the user has chosen a side
    /// for exactly those.
    fn rebase(&self, old: &Value, new: &Value, is_confidential: bool) -> Result<Value> {
        let [mine, theirs] = [Side::Mine, Side::Theirs].map(|winner| merge(old, new, &self.current, winner));
        if mine == theirs {
            return Ok(mine);
        }

        let both_ways = json!([patch::operations(&theirs, &mine), patch::operations(&mine, &theirs)]);
        let fingerprint = fingerprint(self.cluster, &both_ways.to_string());
        match self.form.winner {
            Some(Side::Mine) if self.form.conflicts == fingerprint => Ok(mine),
            Some(Side::Theirs) if self.form.conflicts == fingerprint => Ok(theirs),
            _ => {
                let fields = shown_changes(self.target, &theirs, &mine, is_confidential);
                Err(Conflicts { fields, fingerprint }.into())
            }
        }
    }

    fn patch(self) -> Result<Plan> {
        let patch = api::parse(self.form.input.as_bytes())?;
        if let Value::Array(operations) = patch {
            return Ok(self.json_patch(operations, false));
        }

        ensure!(
            patch.is_object() && patch["metadata"].is_null() && !self.target.is_secret(),
            "this is not the patch of a remedy"
        );
        let flags = ["--patch".to_owned(), patch.to_string()];
        Ok(self.plan(Write::StrategicPatch(patch), "kubectl patch", &flags))
    }

    fn json_patch(self, operations: Vec<Value>, is_confidential: bool) -> Plan {
        let operations = Value::from(operations);
        // Secret values do not belong in a shell's history.
        if is_confidential || self.target.is_secret() {
            return Plan { is_confidential, ..self.plan(Write::Patch(operations), "kubectl edit", &[]) };
        }

        let flags = ["--type=json".to_owned(), "--patch".to_owned(), operations.to_string()];
        self.plan(Write::Patch(operations), "kubectl patch", &flags)
    }

    async fn delete(self) -> Plan {
        let client = &self.cluster.session.client;
        let obstacle = consequences::obstacle_to_deletion(client, self.target, &self.current).await;
        let mut warnings = consequences::of_deletion(client, self.target, &self.current).await;
        warnings.extend(obstacle.clone());
        Plan { warnings, obstacle, ..self.plan(Write::Delete, "kubectl delete", &[]) }
    }

    /// Fails if undoing the change has a hazard, and names the command that does it anyway.
    fn refuse(&self, hazard: Option<Hazard>, revision: u64) -> Result<()> {
        let Some(hazard) = hazard else { return Ok(()) };
        let ObjectRef { resource, namespace, name } = self.target;
        let command = ShellCommand::new("skiff history")
            .operand(&format!("{}/{name}", resource.id))
            .in_namespace(namespace)
            .flag("--revert")
            .flag(&format!("--change={revision}"))
            .flag("--force");
        bail!("{} To undo the change anyway: {}", hazard.consequence(), self.cluster.select_in(command))
    }

    /// Undoes the one change with the form's revision.
    async fn revert(self) -> Result<Plan> {
        let revision: u64 = self.form.input.parse().context("invalid revision")?;
        let client = &self.cluster.session.client;
        let page =
            history::read_page(client, &self.path, revision.saturating_sub(1), revision.saturating_add(1))
                .await?
                .context("the server keeps no history")?;
        let Some(entry) = page.entries.into_iter().find(|entry| entry.revision == revision) else {
            bail!("this change is no longer in the history");
        };

        let is_confidential = page.is_confidential || self.target.is_secret();
        match (self.form.action, entry.before, entry.after) {
            (Action::Recreate, Some(before), None) => {
                self.refuse(Hazard::of_recreation(&before), revision)?;
                let object = history::user_fields(&before);
                let fields = vec![FieldChange {
                    path: format!("{} {}", self.target.resource.kind, self.target),
                    before: None,
                    after: Some(if is_confidential { history::redact(&object) } else { object }),
                    is_hidden: is_confidential,
                }];

                // `--revert=REVISION` would overwrite an object that exists again by the time that it is pasted.
                let flags = ["--revert".to_owned(), format!("--change={revision}")];
                Ok(Plan { fields, ..self.plan(Write::Recreate(before), "skiff history", &flags) })
            }
            (Action::Revert, Some(before), Some(after)) => {
                ensure!(
                    [&before, &after].iter().all(|state| state["apiVersion"] == self.current["apiVersion"]),
                    "the change was stored in another API version; use `skiff history --revert`"
                );
                let [before, after] = [&before, &after].map(history::user_fields);
                let wanted = self.rebase(&after, &before, is_confidential)?;
                self.refuse(Hazard::of_revert(&self.current, &wanted, Some(&entry.user)), revision)?;

                let operations = patch::operations(&self.current, &wanted);
                Ok(self.json_patch(operations, is_confidential))
            }
            _ => bail!("this action cannot undo revision {revision}"),
        }
    }
}
