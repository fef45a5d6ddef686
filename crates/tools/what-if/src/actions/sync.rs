//! Rolls a commit out wave by wave, as Argo CD or Flux does. The first wave that fails is the last.

use anyhow::Result;
use api_machinery::meta;
use serde_json::Value;
use why::{Text, text};

use super::apply::Applied;
use super::steps::Steps;
use crate::gitops::{Deployer, Operation, Sync, Task};
use crate::release::has_entry;

/// Argo CD reads its own annotation and Helm's.
const DELETE_POLICIES: [&str; 2] = ["argocd.argoproj.io/hook-delete-policy", "helm.sh/hook-delete-policy"];

/// Never returns if a wave does not become healthy.
pub async fn run(sync: &Sync, mut steps: Steps<'_>) -> Result<()> {
    let pruning = if sync.has_previous {
        "and prunes what they have dropped"
    } else {
        "and nothing is pruned, since --from gave no previous objects"
    };
    steps.log.assumptions.push(text!(
        "{} applies the manifests, {}.",
        Text::from(sync.deployer.name()),
        Text::from(pruning)
    ));

    let objects_of = |is_hook: bool| {
        let tasks = sync.waves().flatten().filter(|task| task.operation != Operation::Prune);
        Vec::from_iter(
            tasks.filter(|task| (task.operation == Operation::Hook) == is_hook).map(|task| &task.object),
        )
    };
    let [objects, hooks] = [false, true].map(objects_of);

    let count = sync.waves().count();
    for (index, wave) in sync.waves().enumerate() {
        for task in wave {
            start(&mut steps, task).await?;
        }

        let is_awaited = sync.deployer == Deployer::Argocd && index + 1 < count;
        for Task { operation, object, .. } in wave {
            match operation {
                _ if steps.has_failed() => return Ok(()),
                Operation::Hook => steps.finish_hook(object, &objects, &hooks).await?,
                Operation::Prune => {}
                _ if is_awaited => steps.wait_for(object, "it to be healthy", is_healthy).await?,
                _ => {}
            }
        }
    }

    for hook in hooks.iter().filter(|hook| has_policy(hook, ["HookSucceeded", "hook-succeeded"])) {
        steps.delete(hook).await?;
    }
    Ok(())
}

async fn start(steps: &mut Steps<'_>, Task { operation, object, .. }: &Task) -> Result<()> {
    match operation {
        Operation::Prune => return steps.delete(object).await,
        Operation::Hook => {
            let is_default = DELETE_POLICIES.iter().all(|key| meta::annotation(object, key).is_none());
            if is_default || has_policy(object, ["BeforeHookCreation", "before-hook-creation"]) {
                steps.delete_and_wait(object).await?;
            }
            return steps.start_hook(object).await;
        }
        Operation::Apply => {}
        Operation::Recreate => steps.delete_and_wait(object).await?,
        Operation::Force => {
            if steps.apply(object.clone()).await? != Applied::Invalid {
                return Ok(());
            }
            steps.log.blockers.pop();
            steps.delete_and_wait(object).await?;
        }
    }
    steps.apply(object.clone()).await.map(drop)
}

fn has_policy(hook: &Value, spellings: [&str; 2]) -> bool {
    DELETE_POLICIES.iter().zip(spellings).any(|(key, policy)| has_entry(hook, key, policy))
}

/// Argo CD's health checks, for the kinds whose health the copy shows.
fn is_healthy(object: &Value) -> bool {
    let number = |pointer| object.pointer(pointer).and_then(Value::as_u64).unwrap_or(0);
    let is_observed = number("/status/observedGeneration") >= number("/metadata/generation");
    let is_manual =
        object["spec"]["paused"] == true || object["spec"]["updateStrategy"]["type"] == "OnDelete";

    let (wanted, available, updated) = match meta::kind(object) {
        _ if is_manual => return true,
        "Deployment" | "StatefulSet" => (
            number("/spec/replicas").max(number("/status/replicas")),
            number("/status/availableReplicas"),
            number("/status/updatedReplicas") + number("/spec/updateStrategy/rollingUpdate/partition"),
        ),
        "DaemonSet" => (
            number("/status/desiredNumberScheduled"),
            number("/status/numberAvailable"),
            number("/status/updatedNumberScheduled"),
        ),
        _ => return true,
    };
    is_observed && available >= wanted && updated >= wanted
}
