//! Carries out `skiff volume take-over`, whose request is an annotation of the Secret with the backups' key.

use anyhow::{Context as _, Result};
use api_client::informer::{Change, Informer};
use api_client::{ObjectKey, selector};
use k8s_openapi::api::core::v1::Secret;
use pod_rules::volume_record::Record;
use pod_rules::volume_status::Outcome;
use pod_rules::volumes::annotation;
use serde_json::json;
use tokio::sync::watch;

use super::environment::Environment;
use super::record;
use super::state::LocalVolume;
use crate::protocol::describe_error;
use crate::repository::{Purpose, SECRET, SECRET_NAMESPACE, TAKE_OVER, TAKE_OVER_OUTCOME, secrets};

/// Never returns.
pub async fn run(environment: &Environment) {
    let context = &environment.context;
    let selection = selector::named(SECRET).into();
    let informer = Informer::start(&context.tasks, context.shutdown.clone(), secrets(context), selection);
    let (sender, mut changed) = watch::channel(());
    let notifier = sender.clone();
    informer.on_change(move |_: Change<'_, Secret>| notifier.send_replace(()));
    informer.synced().await;

    let pending = || {
        let secret = informer.get(&ObjectKey::new(SECRET_NAMESPACE, SECRET))?;
        annotation(&secret.metadata, TAKE_OVER).map(str::to_owned)
    };
    // One from before this start may have come with a snapshot. It gets no outcome, so a command that waits asks again.
    let mut last = pending().map(|request| (request, None));
    loop {
        if let Some(request) = pending() {
            if last.as_ref().is_none_or(|(handled, _)| *handled != request) {
                let taken = take_over(environment).await;
                let (succeeded, message) =
                    (taken.is_ok(), taken.unwrap_or_else(|error| describe_error(&error)));
                last = Some((request.clone(), Some(Outcome { request, succeeded, message })));
            }
            if let Err(error) =
                answer(environment, last.as_ref().and_then(|(_, outcome)| outcome.as_ref())).await
            {
                tracing::warn!(%error, "failed to report the outcome of `skiff volume take-over`");
            }
        }
        changed.changed().await.expect("`sender` is alive");
    }
}

async fn take_over(environment: &Environment) -> Result<String> {
    environment.repositories()?.open(Purpose::TakeOver).await?;
    tracing::warn!("this cluster has taken over the volume repository");

    const TAKEN: &str = "this cluster now writes to the volume repository";
    if let Some(snapshots) = &environment.cluster_snapshots {
        let saved = snapshots.ensure(environment.context.clock.now()).await;
        saved.with_context(|| format!("{TAKEN}, but its first snapshot there has failed"))?;
    }
    retry_backups(environment)
        .await
        .with_context(|| format!("{TAKEN}, but failed backups wait for their next attempt"))?;
    Ok(format!("{TAKEN}; the cluster that did so before, if it still runs, only reads it"))
}

async fn retry_backups(environment: &Environment) -> Result<()> {
    let retry = |volume: &mut LocalVolume| {
        volume.retry_backup();
        Ok(())
    };
    for volume in environment.volumes.list() {
        if Record::of(&volume).is_ok_and(|record| record.backup_failure.is_some()) {
            record::update(&environment.context.client, &ObjectKey::of(&*volume).name, &retry).await?;
        }
    }
    Ok(())
}

async fn answer(environment: &Environment, outcome: Option<&Outcome>) -> Result<()> {
    let outcome = outcome.map(serde_json::to_string).transpose()?;
    let patch = json!({"metadata": {"annotations": {TAKE_OVER: null, TAKE_OVER_OUTCOME: outcome}}});
    Ok(secrets(&environment.context).merge(SECRET, patch).await.map(drop)?)
}
