//! What `skiff what-if` says about an action that waits for its confirmation.
//!
//! The dialog requests it separately, so it delays neither the plan nor the action. The work belongs to the response's stream,
//! and stops when the browser closes the connection.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use maud::{Markup, html};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use what_if::{Change, Finding, Forecast, Options, Progress, Target, Verdict};
use why::{Quoted, Text, text};

use super::dialogs::forecast_step;
use super::plan::Plan;
use super::{Action, Form, selection};
use crate::cluster::Cluster;
use crate::cluster::discovery::ObjectRef;
use crate::widgets;

const TIMEOUT_MINUTES: u64 = 5;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// The most items that a list shows.
const MAX_ITEMS: usize = 10;

/// Runs one forecast at a time, since each holds a copy of a cluster and uses all cores.
pub struct Forecaster {
    turn: Arc<Semaphore>,
}

impl Forecaster {
    pub fn new() -> Forecaster {
        Forecaster { turn: Arc::new(Semaphore::new(1)) }
    }

    /// Lines of JSON with the `html` to show. The last one is `done`.
    pub fn forecast(&self, cluster: Arc<Cluster>, form: Form) -> BoxStream<'static, Bytes> {
        let progress = Progress::default();
        self.stream(Box::pin(forecast_action(cluster, form, progress.clone())), progress)
    }

    fn stream(
        &self,
        work: BoxFuture<'static, Result<Forecast>>,
        progress: Progress,
    ) -> BoxStream<'static, Bytes> {
        let turn = self.turn.clone();
        let work: BoxFuture<'static, Result<Forecast>> = Box::pin(async move {
            let _turn = turn.acquire().await?;
            match timeout(Duration::from_mins(TIMEOUT_MINUTES), work).await {
                Ok(outcome) => outcome,
                Err(_) => bail!("the forecast takes longer than {TIMEOUT_MINUTES} minutes"),
            }
        });

        let frames = futures::stream::unfold(Some((work, progress)), |running| async move {
            let (mut work, progress) = running?;
            let (markup, running) = match timeout(PROGRESS_INTERVAL, &mut work).await {
                Ok(Ok(forecast)) => (report(&forecast), None),
                Ok(Err(error)) => (failure(&error), None),
                Err(_) => (forecast_step(&progress.current()), Some((work, progress))),
            };
            let frame = json!({"html": markup.0, "done": running.is_none()});
            Some((Bytes::from(format!("{frame}\n")), running))
        });
        frames.boxed()
    }
}

async fn forecast_action(cluster: Arc<Cluster>, form: Form, progress: Progress) -> Result<Forecast> {
    let change = change_of(&cluster, &form).await?;

    // A user who may not list all namespaces still gets a forecast for these.
    let mut options = Options { inspects_pods: form.action.is_update(), ..Options::default() };
    let selected = form.selection.iter().map(|selected| &selected.namespace);
    for namespace in selected.chain([&form.namespace, &cluster.session.namespace]) {
        if !namespace.is_empty() && !options.own_namespaces.contains(namespace) {
            options.own_namespaces.push(namespace.clone());
        }
    }

    let copy = what_if::read_cluster(&cluster.session.client, options, &progress).await;
    what_if::forecast(&Arc::new(copy.context("cannot copy the cluster")?), change, &progress).await
}

async fn change_of(cluster: &Cluster, form: &Form) -> Result<Change> {
    let resource = cluster.resource(&form.resource)?;
    if form.action == Action::Delete && !form.selection.is_empty() {
        // What the action would skip stays in the copy too.
        let planned = Box::pin(selection::prepare(cluster, &resource, form)).await?;
        return Ok(Change::Delete(planned.plans.iter().map(|(object, _)| target_of(object)).collect()));
    }

    let object = ObjectRef::new(&resource, &form.namespace, &form.name).validated()?;
    Ok(match form.action {
        Action::Drain => Change::Drain(vec![object.name]),
        Action::Delete => Change::Delete(vec![target_of(&object)]),
        Action::Scale => Change::Scale(vec![target_of(&object)], form.replicas()?),
        action if action.is_update() => {
            // The copy could not notice a removed key, and its messages could quote a value.
            ensure!(!object.is_secret(), "a forecast does not read the keys or values of Secrets");
            Change::Replace(Plan::prepare(cluster, &object, form).await?.patched)
        }
        _ => bail!("this action has no forecast"),
    })
}

fn target_of(object: &ObjectRef) -> Target {
    Target {
        resource: object.resource.id.clone(),
        namespace: object.namespace.clone(),
        name: object.name.clone(),
    }
}

fn failure(error: &anyhow::Error) -> Markup {
    let message = text!("{}: {}", Text::from(Verdict::Unknown.title()), Quoted::new(&format!("{error:#}")));
    html! { p.notice role="alert" { (widgets::statement(&message)) } }
}

fn report(forecast: &Forecast) -> Markup {
    html! {
        p.notice.healthy[forecast.verdict == Verdict::Safe].broken[forecast.verdict == Verdict::Unsafe] role="alert" {
            (widgets::statement(&forecast.summary()))
        }
        @for group in forecast.findings.chunk_by(|a, b| a.category == b.category) { (findings(group)) }
        @for (title, lines) in forecast.basis() {
            @if !lines.is_empty() { h4 { (title) } (list(lines)) }
        }
    }
}

/// The findings of one category. Harm comes first, so that it is the last to be cut.
fn findings(group: &[Finding]) -> Markup {
    let harms = group.iter().filter(|finding| finding.is_harmful);
    let others = group.iter().filter(|finding| !finding.is_harmful);
    html! {
        h4 { (group[0].category.title()) }
        ul {
            @for finding in harms.chain(others).take(MAX_ITEMS) { li { (widgets::statement(&finding.statement())) (list(&finding.reasons)) } }
        }
        (widgets::remainder(group.len(), MAX_ITEMS))
    }
}

fn list(lines: &[Text]) -> Markup {
    html! {
        ul.muted { @for line in lines.iter().take(MAX_ITEMS) { li { (widgets::statement(line)) } } }
        (widgets::remainder(lines.len(), MAX_ITEMS))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use what_if::{Category, Subject};

    use super::*;

    fn parse(frame: Option<&Bytes>) -> Value {
        serde_json::from_slice(frame.expect("a frame")).expect("JSON")
    }

    #[tokio::test(start_paused = true)]
    async fn a_forecast_waits_until_the_running_one_is_dropped() {
        let forecaster = Forecaster::new();
        let mut first = forecaster.stream(Box::pin(std::future::pending()), Progress::default());
        let mut second = forecaster.stream(Box::pin(async { bail!("it ran") }), Progress::default());
        assert_eq!(parse(first.next().await.as_ref())["done"], false);
        assert_eq!(parse(second.next().await.as_ref())["done"], false);

        drop(first);
        assert!(parse(second.next().await.as_ref()).to_string().contains("Cannot tell: <q>it ran"));
        assert_eq!(second.next().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_ends_with_cannot_tell() {
        let frames: Vec<Bytes> =
            Forecaster::new().stream(Box::pin(std::future::pending()), Progress::default()).collect().await;

        let last = parse(frames.last());
        assert_eq!(last["done"], true);
        assert!(last.to_string().contains("Cannot tell: <q>the forecast takes longer"), "{last}");
    }

    #[test]
    fn a_long_list_keeps_its_harm_and_counts_the_rest() {
        let finding = |number| Finding {
            category: Category::Deleted,
            subject: Subject { name: format!("<b>{number}"), ..Subject::default() },
            effect: "be deleted".into(),
            reasons: Vec::new(),
            pods: Vec::new(),
            seconds: None,
            is_harmful: number == 25,
            is_certain: true,
            choice: None,
        };

        let html = findings(&Vec::from_iter((1..=25).map(finding))).0;
        assert_eq!(html.matches("<li>").count(), MAX_ITEMS);
        assert!(html.contains("&lt;b&gt;25</q> would be deleted") && html.contains("and 15 more"), "{html}");
    }
}
