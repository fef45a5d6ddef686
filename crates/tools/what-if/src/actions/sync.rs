//! Rolls a commit out wave by wave, as Argo CD or Flux does. The first wave that fails is the last.

use anyhow::Result;
use api_machinery::meta;
use serde_json::Value;
use why::{Text, text};

use super::apply::{Applied, Preview};
use super::steps::Steps;
use crate::deploy::annotations::has_entry;
use crate::deploy::health::Rules;
use crate::gitops::{Deployer, Operation, Sync, Task};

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
    steps.log.assumptions.extend_from_slice(&sync.assumptions);
    steps.log.unknowns.extend_from_slice(&sync.unknowns);

    let objects_of = |is_hook: bool| {
        let tasks = sync.waves().flatten().filter(|task| task.operation != Operation::Prune);
        Vec::from_iter(
            tasks.filter(|task| (task.operation == Operation::Hook) == is_hook).map(|task| &task.object),
        )
    };
    let [objects, hooks] = [false, true].map(objects_of);
    let rules = if sync.deployer == Deployer::Argocd { Rules::Argo } else { Rules::Flux };

    for wave in sync.waves() {
        for Task { operation, object, is_awaited, .. } in start_wave(&mut steps, sync, wave).await? {
            match operation {
                _ if steps.has_failed() || !is_awaited => {}
                Operation::Prune => steps.wait_for_deletion(object).await?,
                Operation::Hook => {
                    steps.wait_for(object, "this hook", &|live| rules.assess(live)).await?;
                    steps.assume_hook_succeeds(object, &objects, &hooks).await?;
                }
                _ => steps.wait_until_healthy(object, rules).await?,
            }
        }
        if steps.has_failed() {
            return Ok(());
        }
    }

    for hook in hooks.iter().filter(|hook| has_policy(hook, ["HookSucceeded", "hook-succeeded"])) {
        steps.delete(hook).await?;
    }
    steps.run_health_checks(&sync.health_checks).await
}

/// Returns the tasks that were not skipped.
async fn start_wave<'a>(steps: &mut Steps<'_>, sync: &Sync, wave: &'a [Task]) -> Result<Vec<&'a Task>> {
    // Flux makes a dry run of a whole stage first, so a new pod cannot use a ServiceAccount that comes with it.
    if sync.deployer == Deployer::Flux {
        for Task { object, .. } in wave.iter().filter(|task| task.operation != Operation::Prune) {
            if steps.read(object).await?.is_none()
                && let Preview::Refused(finding) = steps.preview(object).await?
            {
                steps
                    .log
                    .blockers
                    .push(finding.because("Flux makes a dry run before it applies any of them"));
            }
        }
    }

    let mut started = Vec::new();
    if steps.has_failed() {
        return Ok(started);
    }
    for task in wave {
        if !task.is_skipped_if_unchanged || !matches!(steps.preview(&task.object).await?, Preview::Unchanged)
        {
            start(steps, task, task.is_awaited || sync.health_checks.awaits_completion(&task.object)).await?;
            started.push(task);
        }
    }
    Ok(started)
}

async fn start(steps: &mut Steps<'_>, task: &Task, must_finish: bool) -> Result<()> {
    let Task { operation, object, method, .. } = task;
    match operation {
        Operation::Prune => return steps.delete(object).await,
        Operation::Hook => {
            let is_default = DELETE_POLICIES.iter().all(|key| meta::annotation(object, key).is_none());
            if is_default || has_policy(object, ["BeforeHookCreation", "before-hook-creation"]) {
                steps.delete_and_wait(object).await?;
            }
        }
        Operation::Apply => {}
        Operation::Recreate => steps.delete_and_wait(object).await?,
        Operation::Force => {
            if steps.start(object, method, must_finish).await? != Applied::Invalid {
                return Ok(());
            }
            steps.log.blockers.pop();
            steps.delete_and_wait(object).await?;
        }
    }
    steps.start(object, method, must_finish).await.map(drop)
}

fn has_policy(hook: &Value, spellings: [&str; 2]) -> bool {
    DELETE_POLICIES.iter().zip(spellings).any(|(key, policy)| has_entry(hook, key, policy))
}
