//! Actions on objects. Each takes its input, if any, shows a plan from a dry run, and writes only the plan that was shown.

mod buttons;
mod consequences;
mod create;
mod dialogs;
mod drain;
mod forecast;
mod merge;
mod outcome;
mod patch;
mod plan;
mod rollback;
mod secret_text;
mod selection;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use maud::Markup;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use why::{Text, text};

pub use self::buttons::{RowActions, button, create_button, remedy_button, selection_buttons};
use self::drain::Eviction;
pub use self::forecast::Forecaster;
use self::merge::{Conflicts, Side};
use self::plan::{Executed, Plan};
use crate::api::{self, Unavailable};
use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::{all_containers, container_status, default_container};
use crate::cluster::{Cluster, debug_container};
use crate::location::Location;
use crate::view::View;
use crate::{helm, yaml};

/// Attempts at a write that conflicts with controllers' writes.
const MAX_ATTEMPTS: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
pub enum Action {
    Scale,
    Restart,
    RollBack,
    Cordon,
    Uncordon,
    Drain,
    Edit,
    /// The patch of a remedy.
    Patch,
    Delete,
    Revert,
    Recreate,
    Reveal,
    Create,
    Run,
    Suspend,
    Resume,
    Shell,
    Debug,
    Forward,
}

impl Action {
    pub fn is_write(self) -> bool {
        self != Action::Reveal
    }

    fn label(self) -> &'static str {
        match self {
            Action::Scale => "Scale",
            Action::Restart => "Restart",
            Action::RollBack => "Roll back",
            Action::Cordon => "Cordon",
            Action::Uncordon => "Uncordon",
            Action::Drain => "Drain",
            Action::Edit => "Edit",
            Action::Patch => "Apply",
            Action::Delete => "Delete",
            Action::Revert => "Revert",
            Action::Recreate => "Recreate",
            Action::Reveal => "Reveal",
            Action::Create => "Create",
            Action::Run => "Run now",
            Action::Suspend => "Suspend",
            Action::Resume => "Resume",
            Action::Shell => "Shell",
            Action::Debug => "Debug",
            Action::Forward => "Forward a port",
        }
    }

    /// Whether its forecast is that of the object as the dry run returns it.
    fn is_update(self) -> bool {
        matches!(
            self,
            Action::Edit
                | Action::Patch
                | Action::Restart
                | Action::RollBack
                | Action::Revert
                | Action::Uncordon
        )
    }

    /// As in k9s.
    fn hotkey(self) -> Option<&'static str> {
        Some(match self {
            Action::Shell | Action::Scale => "s",
            Action::Edit => "e",
            Action::Restart | Action::Drain => "r",
            Action::Run => "t",
            Action::Reveal => "x",
            Action::Forward => "F",
            Action::Delete => "Ctrl+D",
            _ => return None,
        })
    }

    fn is_offered(self, view: &View<'_>, target: &ObjectRef) -> bool {
        let is_disabled = view.cluster.is_read_only && self.is_write();
        !is_disabled && self.applies_to(target) && self.is_allowed(view, target)
    }

    fn is_destructive(self) -> bool {
        matches!(self, Action::Delete | Action::Drain)
    }

    fn applies_to(self, target: &ObjectRef) -> bool {
        let resource = &target.resource;
        match self {
            Action::Scale => resource.is_scalable,
            Action::Restart | Action::RollBack => {
                matches!(resource.id.as_str(), "deployments.apps" | "statefulsets.apps" | "daemonsets.apps")
            }
            Action::Cordon | Action::Uncordon | Action::Drain => resource.id == "nodes",
            Action::Edit | Action::Patch | Action::Revert => resource.supports("patch"),
            Action::Delete => resource.supports("delete"),
            Action::Create | Action::Recreate => resource.supports("create"),
            Action::Run => resource.id == "cronjobs.batch",
            Action::Suspend | Action::Resume => {
                matches!(resource.id.as_str(), "cronjobs.batch" | "jobs.batch")
            }
            Action::Shell | Action::Debug => resource.id == "pods",
            Action::Forward => {
                matches!(resource.id.as_str(), "pods" | "services") || Action::Restart.applies_to(target)
            }
            Action::Reveal => target.is_secret(),
        }
    }

    fn is_allowed(self, view: &View<'_>, target: &ObjectRef) -> bool {
        let on_all = |verb: &str, id: &str, subresource: &str| {
            let resource = view.cluster.resource(id);
            resource.is_ok_and(|all| {
                view.is_allowed(verb, &ObjectRef::new(&all, &target.namespace, ""), subresource)
            })
        };
        let may_patch = || view.is_allowed("patch", target, "");

        match self {
            Action::Scale => {
                view.is_allowed("patch", target, "scale") && view.is_allowed("get", target, "scale")
            }
            Action::RollBack => may_patch() && on_all("list", rollback::revision_resource(target), ""),
            Action::Drain => {
                may_patch() && on_all("list", "pods", "") && on_all("create", "pods", "eviction")
            }
            Action::Delete => view.is_allowed("delete", target, ""),
            Action::Run => on_all("create", "jobs.batch", ""),
            Action::Shell => view.is_allowed("create", target, "exec"),
            Action::Debug => {
                view.is_allowed("patch", target, "ephemeralcontainers")
                    && Action::Shell.is_allowed(view, target)
            }
            Action::Forward if target.resource.id == "pods" => {
                view.is_allowed("create", target, "portforward")
            }
            Action::Forward => on_all("list", "pods", "") && on_all("create", "pods", "portforward"),
            Action::Create | Action::Recreate => on_all("create", &target.resource.id, ""),
            Action::Reveal => view.is_allowed("get", target, ""),
            Action::Restart
            | Action::Cordon
            | Action::Uncordon
            | Action::Edit
            | Action::Patch
            | Action::Revert
            | Action::Suspend
            | Action::Resume => may_patch(),
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
enum Step {
    #[default]
    Open,
    /// From the plan to the input.
    Back,
    Review,
    /// From a conflict to the plan.
    UseMine,
    KeepTheirs,
    Confirm,
    /// The next round of a drain.
    Follow,
}

/// The state of a dialog, which the browser keeps.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Form {
    pub action: Action,
    /// Empty for the context that the console was started with.
    #[serde(default)]
    pub context: String,
    resource: String,
    namespace: String,
    name: String,
    /// Several objects, in place of the name.
    #[serde(default)]
    selection: Vec<selection::Selected>,
    /// The containers that a shell can run in.
    #[serde(default)]
    choices: Vec<String>,
    /// The revisions that a rollback can restore.
    #[serde(default)]
    revisions: Vec<rollback::Choice>,
    /// A hash of the conflicts that the user saw.
    #[serde(default)]
    conflicts: String,
    /// Whose values win in those.
    #[serde(default)]
    winner: Option<Side>,
    /// The UIDs of the pods that a running drain evicts.
    #[serde(default)]
    evicted: Vec<String>,
    #[serde(default)]
    step: Step,
    /// The replicas, the YAML, a patch, the time of a restart, a new Job's name, a container, ports, or a revision.
    #[serde(default)]
    input: String,
    /// The image of a debug container.
    #[serde(default)]
    image: String,
    /// The YAML before the edit.
    #[serde(default)]
    original: String,
    /// A hash of the plan that the user saw.
    #[serde(default)]
    fingerprint: String,
}

impl Form {
    fn takes_input(&self) -> bool {
        matches!(
            self.action,
            Action::Scale
                | Action::Edit
                | Action::Create
                | Action::Forward
                | Action::Debug
                | Action::RollBack
        ) || self.choices.len() > 1
    }

    fn replicas(&self) -> Result<u32> {
        self.input.trim().parse().context("the replicas must be a whole number from 0")
    }

    /// Whether the user has confirmed this plan for this cluster. If not, it becomes the plan to confirm.
    fn confirms(&mut self, cluster: &Cluster, plan: &str) -> bool {
        let fingerprint = fingerprint(cluster, plan);
        let is_confirmed = self.step == Step::Confirm && self.fingerprint == fingerprint;
        self.fingerprint = fingerprint;
        is_confirmed
    }
}

fn fingerprint(cluster: &Cluster, plan: &str) -> String {
    // A restored copy of a cluster has the same UIDs, and a new cluster may get the address of an old one.
    let session = &cluster.session;
    let description =
        format!("{:?} {} {:?} {plan}", session.context, session.address, session.config.endpoint.authority);
    STANDARD.encode(digest(&SHA256, description.as_bytes()))
}

enum Reply {
    Dialog(Markup),
    Done { message: String, page: Option<Location> },
}

/// Takes one step. The response has the next `dialog`, or a message that it is `done` and perhaps a `page` to open.
pub async fn submit(cluster: &Cluster, mut form: Form) -> Value {
    form.context = cluster.session.context.clone();
    match Box::pin(advance(cluster, &mut form)).await {
        Ok(Reply::Done { message, page }) => {
            json!({"done": message, "page": page.map(|page| page.with("context", &form.context).to_string())})
        }
        Ok(Reply::Dialog(dialog)) => json!({"dialog": dialog.0, "form": form}),
        Err(error) => {
            if let Some(Conflicts { fingerprint, .. }) = error.downcast_ref() {
                form.conflicts = fingerprint.clone();
            }
            json!({"dialog": dialogs::failure(&form, &error).0, "form": form})
        }
    }
}

async fn advance(cluster: &Cluster, form: &mut Form) -> Result<Reply> {
    let resource = cluster.resource(&form.resource)?;
    let target = ObjectRef::new(&resource, &form.namespace, &form.name);
    if !form.action.applies_to(&target) {
        bail!("this action does not apply to a {}", resource.kind);
    }

    if form.action == Action::Restart && form.step == Step::Open {
        form.input = cluster.clock.now_rfc3339();
    }

    if !form.selection.is_empty() {
        return Box::pin(selection::advance(cluster, &resource, form)).await;
    }
    if form.action == Action::Create {
        return Box::pin(create::advance(cluster, &resource, form)).await;
    }

    let target = target.validated()?;
    if form.action == Action::Reveal {
        return reveal_secret(cluster, &target, form).await;
    }

    match form.step {
        Step::Open => propose_input(cluster, &target, form).await?,
        Step::Back | Step::Review => form.winner = None,
        Step::UseMine => form.winner = Some(Side::Mine),
        Step::KeepTheirs => form.winner = Some(Side::Theirs),
        Step::Confirm => {}
        Step::Follow => return follow_drain(cluster, &target, form).await,
    }
    if form.takes_input() && matches!(form.step, Step::Open | Step::Back) {
        return Ok(Reply::Dialog(dialogs::input(form, None)));
    }

    let mut attempts = 1;
    loop {
        match review_or_execute(cluster, &target, form).await {
            Err(error) if attempts < MAX_ATTEMPTS && is_conflict(&error) => attempts += 1,
            outcome => return outcome,
        }
    }
}

async fn reveal_secret(cluster: &Cluster, target: &ObjectRef, form: &Form) -> Result<Reply> {
    let secret = api::get(&cluster.session.client, &target.path()).await?;

    // A release that does not decode is shown as it is stored.
    if secret["type"] == helm::SECRET_TYPE
        && let Ok(parts) = helm::read(&secret, helm::Release::confidential_parts).await
    {
        return Ok(Reply::Dialog(dialogs::release_values(form, &parts)));
    }
    Ok(Reply::Dialog(dialogs::secret_values(form, &secret)))
}

async fn propose_input(cluster: &Cluster, target: &ObjectRef, form: &mut Form) -> Result<()> {
    let client = &cluster.session.client;
    let path = target.path();
    match form.action {
        // A remedy brings its number.
        Action::Scale if form.input.is_empty() => {
            let scale = api::get(client, &format!("{path}/scale")).await?;
            form.input = scale["spec"]["replicas"].as_i64().unwrap_or(0).to_string();
        }
        Action::Edit => {
            let mut object = patch::editable_part(api::get(client, &path).await?);
            if target.is_secret() {
                object = secret_text::decode(object);
            }
            form.input = yaml::to_text(&object)?;
            form.original = form.input.clone();
        }
        Action::RollBack => {
            let workload = api::get(client, &path).await?;
            form.revisions = rollback::choices(&rollback::list_revisions(cluster, target, &workload).await?)?;
            // A remedy brings its revision.
            if form.input.is_empty()
                && let Some(proposed) = rollback::propose(&form.revisions)
            {
                form.input = proposed.number.to_string();
            }
        }
        Action::Run => {
            // A Job's name becomes a label value, which has at most 63 characters.
            let prefix: String = target.name.chars().take(45).collect();
            form.input =
                format!("{}-manual-{}", prefix.trim_end_matches('.'), cluster.clock.now().as_second());
        }
        Action::Shell => propose_container(&api::get(client, &path).await?, form)?,
        Action::Debug => {
            let mut pod = api::get(client, &path).await?;
            // One debug container cannot be the target of another.
            let earlier = pod.pointer_mut("/spec/ephemeralContainers").map(Value::take).unwrap_or_default();
            let image = earlier.array_or_empty().last().map(|container| container.str_field("image"));
            form.image = image.unwrap_or(debug_container::DEFAULT_IMAGE).to_owned();
            propose_container(&pod, form)?;
        }
        Action::Forward => {
            let object = api::get(client, &path).await?;
            let pod = object.pointer("/spec/template").unwrap_or(&object);
            let declared =
                all_containers(pod).find_map(|container| container.pointer("/ports/0/containerPort"));
            let port = object.pointer("/spec/ports/0/port").or(declared);
            form.input = port.map(|port| format!(":{port}")).unwrap_or_default();
        }
        _ => {}
    }
    Ok(())
}

fn propose_container(pod: &Value, form: &mut Form) -> Result<()> {
    let names = all_containers(pod).map(|container| container.str_field("name").to_owned());
    form.choices = names.filter(|name| container_status(pod, name)["state"]["running"].is_object()).collect();
    ensure!(!form.choices.is_empty(), "none of the pod's containers is running");

    if !form.choices.contains(&form.input) {
        let preferred = form.choices.iter().find(|name| *name == default_container(pod));
        form.input = preferred.unwrap_or(&form.choices[0]).clone();
    }
    Ok(())
}

fn is_conflict(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Unavailable>().is_some_and(|error| error.has_code(409))
}

async fn review_or_execute(cluster: &Cluster, target: &ObjectRef, form: &mut Form) -> Result<Reply> {
    let plan = Plan::prepare(cluster, target, form).await?;
    if !form.confirms(cluster, &plan.describe()) {
        return Ok(Reply::Dialog(dialogs::confirmation(form, dialogs::effects(&plan), &[plan.command])));
    }

    let evicted = Vec::from_iter(plan.evictions.iter().map(|pod| pod.uid.clone()));
    let Executed { page, pending } = plan.execute(cluster, target).await?;
    let message = match form.action {
        Action::Drain => {
            form.fingerprint = fingerprint(cluster, &format!("{target} {evicted:?}"));
            form.evicted = evicted;
            return follow_drain(cluster, target, form).await;
        }
        Action::Shell | Action::Debug => format!("Opening a shell in {target}"),
        Action::Forward => format!("Forwarding a port to {target}"),
        Action::Run => format!("Created Job {}", form.input),
        action => report(action, target, pending),
    };
    Ok(Reply::Done { message, page })
}

fn report(action: Action, target: &ObjectRef, pending: Option<Text>) -> String {
    let outcome = pending.map_or("done".into(), |pending| text!("accepted. {}", pending));
    text!("{} {} {}: {}", Text::from(action.label()), target.resource.kind, target.name, outcome).line()
}

/// Runs one round of a drain that the user has confirmed.
async fn follow_drain(cluster: &Cluster, node: &ObjectRef, form: &Form) -> Result<Reply> {
    let confirmed = fingerprint(cluster, &format!("{node} {:?}", form.evicted));
    ensure!(form.action == Action::Drain && form.fingerprint == confirmed, "this drain was not confirmed");

    let round = drain::run_round(&cluster.session.client, &node.name, &form.evicted).await;
    let remaining = round.context("The drain is not complete; choose Drain to go on with it")?;
    if remaining.blocked.is_empty() && remaining.terminating.is_empty() && remaining.unconfirmed.is_empty() {
        return Ok(Reply::Done { message: report(Action::Drain, node, None), page: None });
    }

    let pods = cluster.resource("pods")?;
    let may_delete = |pod: &Eviction| {
        let allowed = cluster.is_allowed("delete", &ObjectRef::new(&pods, &pod.namespace, &pod.name), "");
        allowed == Ok(true)
    };
    Ok(Reply::Dialog(dialogs::drain_progress(form, &remaining, &may_delete)))
}
