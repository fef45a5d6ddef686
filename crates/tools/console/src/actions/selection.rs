//! One action on several objects of a kind. Each has its own plan, and a failure does not stop the others.

use std::sync::Arc;

use anyhow::{Result, ensure};
use maud::html;
use serde::{Deserialize, Serialize};
use why::{Text, text};

use super::plan::{Executed, Plan};
use super::{Action, Form, MAX_ATTEMPTS, Reply, dialogs, is_conflict};
use crate::cluster::Cluster;
use crate::cluster::discovery::{ObjectRef, Resource};
use crate::widgets;

pub const ACTIONS: [Action; 6] =
    [Action::Restart, Action::Suspend, Action::Resume, Action::Cordon, Action::Uncordon, Action::Delete];
const MAX_OBJECTS: usize = 100;
/// A message says of so many objects what they wait for.
const MAX_NAMED_WAITS: usize = 3;

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Selected {
    pub namespace: String,
    name: String,
}

pub struct Planned {
    pub plans: Vec<(ObjectRef, Plan)>,
    /// The objects whose dry run failed, with the reasons.
    skipped: Vec<String>,
}

pub async fn prepare(cluster: &Cluster, resource: &Arc<Resource>, form: &Form) -> Result<Planned> {
    ensure!(ACTIONS.contains(&form.action), "this action takes one object");
    ensure!(form.selection.len() <= MAX_OBJECTS, "select at most {MAX_OBJECTS} objects");

    let mut plans = Vec::new();
    let mut skipped = Vec::new();
    for Selected { namespace, name } in &form.selection {
        let target = ObjectRef::new(resource, namespace, name).validated()?;
        match Plan::prepare(cluster, &target, form).await {
            Ok(plan) => plans.push((target, plan)),
            Err(error) => skipped.push(format!("{target}: {error:#}")),
        }
    }

    ensure!(!plans.is_empty(), "{}", skipped.join("\n"));
    Ok(Planned { plans, skipped })
}

pub async fn advance(cluster: &Cluster, resource: &Arc<Resource>, form: &mut Form) -> Result<Reply> {
    let Planned { plans, skipped } = prepare(cluster, resource, form).await?;

    let description: String = plans.iter().map(|(_, plan)| plan.describe()).collect();
    if !form.confirms(cluster, &description) {
        let mut shared = plans[0].1.warnings.clone();
        shared.retain(|warning| plans.iter().all(|(_, plan)| plan.warnings.contains(warning)));

        let content = html! {
            @for warning in &shared { p.notice { (widgets::statement(warning)) } }
            @for reason in &skipped { p.notice { "Skipping " (widgets::quotation(reason)) } }
            @for (target, plan) in &plans {
                h3 { (widgets::object_name(&target.to_string())) }
                @for warning in &plan.warnings {
                    @if !shared.contains(warning) { p.notice { (widgets::statement(warning)) } }
                }
                (widgets::diff(&plan.fields))
            }
        };
        let commands: Vec<String> = plans.into_iter().map(|(_, plan)| plan.command).collect();
        return Ok(Reply::Dialog(dialogs::confirmation(form, content, &commands)));
    }

    let total = plans.len();
    let mut failures = Vec::new();
    let mut waits = Vec::new();
    for (target, plan) in plans {
        match execute(cluster, &target, form, plan).await {
            Ok(executed) => {
                waits.extend(executed.pending.map(|pending| text!("{}: {}", target.to_string(), pending)))
            }
            Err(error) => failures.push(format!("{target}: {error:#}")),
        }
    }

    ensure!(
        failures.is_empty(),
        "accepted for {} of {total}, but not for:\n{}",
        total - failures.len(),
        failures.join("\n")
    );

    let mut message = format!("{} {}: ", form.action.label(), widgets::count(total, "object"));
    if waits.is_empty() {
        message += "done";
    } else {
        let named = Text::join(&waits[..waits.len().min(MAX_NAMED_WAITS)], " ").line();
        let such_as = if waits.len() > MAX_NAMED_WAITS { ", such as" } else { "." };
        message += &format!("accepted, but not complete for {}{such_as} {named}", waits.len());
    }
    if !skipped.is_empty() {
        message += &format!(" ({} skipped)", skipped.len());
    }
    Ok(Reply::Done { message, page: None })
}

/// Repeats a write that conflicts, as long as its plan stays the confirmed one.
async fn execute(cluster: &Cluster, target: &ObjectRef, form: &Form, mut plan: Plan) -> Result<Executed> {
    let confirmed = plan.describe();
    let mut attempts = 1;
    loop {
        match plan.execute(cluster, target).await {
            Err(error) if attempts < MAX_ATTEMPTS && is_conflict(&error) => attempts += 1,
            outcome => return outcome,
        }

        plan = Plan::prepare(cluster, target, form).await?;
        ensure!(plan.describe() == confirmed, "it changed in the meantime");
    }
}
