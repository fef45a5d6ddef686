//! Actions on objects. Each takes its input, if any, shows a plan from a dry run, and writes only the plan that was shown.

mod dialogs;
mod drain;
mod patch;
mod plan;
mod rollback;

use anyhow::{Result, bail};
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::plan::Plan;
use crate::api::{self, Unavailable};
use crate::cluster::Cluster;
use crate::cluster::discovery::ObjectRef;
use crate::view::View;
use crate::yaml;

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
    Delete,
    Revert,
    Recreate,
    Reveal,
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
            Action::Delete => "Delete",
            Action::Revert => "Revert",
            Action::Recreate => "Recreate",
            Action::Reveal => "Reveal",
        }
    }

    fn is_destructive(self) -> bool {
        matches!(self, Action::Delete | Action::Drain)
    }

    fn takes_input(self) -> bool {
        matches!(self, Action::Scale | Action::Edit)
    }

    fn applies_to(self, target: &ObjectRef) -> bool {
        let resource = &target.resource;
        match self {
            Action::Scale => resource.is_scalable,
            Action::Restart | Action::RollBack => {
                matches!(resource.id.as_str(), "deployments.apps" | "statefulsets.apps" | "daemonsets.apps")
            }
            Action::Cordon | Action::Uncordon | Action::Drain => resource.id == "nodes",
            Action::Edit | Action::Revert => resource.supports("patch"),
            Action::Delete => resource.supports("delete"),
            Action::Recreate => resource.supports("create"),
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
            Action::Recreate => on_all("create", &target.resource.id, ""),
            Action::Reveal => view.is_allowed("get", target, ""),
            Action::Restart | Action::Cordon | Action::Uncordon | Action::Edit | Action::Revert => {
                may_patch()
            }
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
    Confirm,
}

/// The state of a dialog, which the browser keeps.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Form {
    pub action: Action,
    resource: String,
    namespace: String,
    name: String,
    #[serde(default)]
    step: Step,
    /// The replicas, the edited YAML, the time of a restart, or the revision to revert.
    #[serde(default)]
    input: String,
    /// The YAML before the edit.
    #[serde(default)]
    original: String,
    /// Of the plan that the user saw.
    #[serde(default)]
    fingerprint: String,
}

/// The button that starts an action; nothing if the user may not take it.
pub fn button(view: &View<'_>, action: Action, target: &ObjectRef, input: &str) -> Markup {
    let is_disabled = view.cluster.is_read_only && action.is_write();
    if is_disabled || !action.applies_to(target) || !action.is_allowed(view, target) {
        return html! {};
    }
    let label = if action == Action::Edit && target.is_secret() { "Reveal and edit" } else { action.label() };
    let form = json!({
        "action": action, "resource": target.resource.id, "namespace": target.namespace, "name": target.name,
        "input": input,
    });
    html! { button.danger[action.is_destructive()] type="button" data-action=(form) { (label) } }
}

enum Reply {
    Dialog(Markup),
    Done(String),
}

/// Takes one step. The response has the next `dialog`, or a message that it is `done`.
pub async fn submit(cluster: &Cluster, mut form: Form) -> Value {
    match Box::pin(advance(cluster, &mut form)).await {
        Ok(Reply::Done(message)) => json!({"done": message}),
        Ok(Reply::Dialog(dialog)) => json!({"dialog": dialog.0, "form": form}),
        Err(error) => json!({"dialog": dialogs::failure(&form, &format!("{error:#}")).0, "form": form}),
    }
}

async fn advance(cluster: &Cluster, form: &mut Form) -> Result<Reply> {
    let target =
        ObjectRef::new(&cluster.resource(&form.resource)?, &form.namespace, &form.name).validated()?;
    if !form.action.applies_to(&target) {
        bail!("this action does not apply to a {}", target.resource.kind);
    }
    let client = &cluster.session.client;
    match (form.action, form.step) {
        (Action::Reveal, _) => {
            return Ok(Reply::Dialog(dialogs::secret_values(form, &api::get(client, &target.path()).await?)));
        }
        (Action::Scale, Step::Open) => {
            let scale = api::get(client, &format!("{}/scale", target.path())).await?;
            form.input = scale["spec"]["replicas"].as_i64().unwrap_or(0).to_string();
        }
        (Action::Edit, Step::Open) => {
            form.input = yaml::to_text(&patch::editable_part(api::get(client, &target.path()).await?));
            form.original = form.input.clone();
        }
        (Action::Restart, Step::Open) => form.input = cluster.clock.now_rfc3339(),
        _ => {}
    }
    if form.action.takes_input() && matches!(form.step, Step::Open | Step::Back) {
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

fn is_conflict(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Unavailable>().is_some_and(|error| error.has_code(409))
}

async fn review_or_execute(cluster: &Cluster, target: &ObjectRef, form: &mut Form) -> Result<Reply> {
    let plan = Plan::prepare(cluster, target, form).await?;
    let fingerprint = plan.fingerprint();
    if form.step != Step::Confirm || form.fingerprint != fingerprint {
        form.fingerprint = fingerprint;
        return Ok(Reply::Dialog(dialogs::confirmation(form, &plan)));
    }
    plan.execute(&cluster.session.client, target).await?;
    Ok(Reply::Done(format!("{} {} {}: done", form.action.label(), target.resource.kind, target.name)))
}
