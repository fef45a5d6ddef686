//! The restart rule `RestartAllContainers`: one container's exit starts the pod over in its sandbox, init containers first.
//!
//! Each container records the round in which it was created. An exit that matches a rule ends its round, and containers of
//! earlier rounds are stopped and replaced. So the runtime alone tells a new kubelet how far a restart has got, and the
//! exits of the containers that it stops cannot start another one.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::restart::{matching_action, restarts};
use super::{Inputs, RuntimeContainer, State};
use crate::rules::pod::{all_containers, is_sidecar, spec};

const ACTION: &str = "RestartAllContainers";
/// As upstream, there is no backoff. This keeps a container that exits at once from occupying the node.
const PAUSE: Duration = Duration::from_secs(1);
/// How long an exit waits for the remaining starts of its round. A pull or a postStart hook may hang.
const REMAINING_STARTS_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn has_rule(pod: &Pod) -> bool {
    let mut rules = all_containers(pod).flat_map(|container| container.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == ACTION)
}

/// The round of a container that starts now.
pub fn starting_round(inputs: &Inputs<'_>) -> u32 {
    if remaining_start(inputs).is_some() { latest_round(inputs) } else { current_round(inputs) }
}

/// The next regular container of a round that another one has ended already, and until when it may still start.
///
/// Upstream starts all of them in one sync, before it sees any exit. Otherwise a race would decide which ones run, and
/// their restart counts would drift apart.
pub(super) fn remaining_start<'a>(inputs: &Inputs<'a>) -> Option<(&'a Container, Timestamp)> {
    let exit = triggering_exit(inputs)?;
    let exited_at = exit.finished_at?;
    let deadline = exited_at + REMAINING_STARTS_TIMEOUT;
    if !(exited_at..deadline).contains(&inputs.now) || inputs.runtime.ready_sandbox()?.id != exit.sandbox {
        return None;
    }

    let mut later = spec(inputs.pod).containers.iter().skip_while(|container| container.name != exit.name);
    let untried = later.find(|container| {
        let newest = inputs.runtime.newest_instance(&container.name);
        newest.is_none_or(|newest| newest.round < exit.round)
            && inputs.worker_state.container_record(&container.name).waiting.is_none()
    })?;
    Some((untried, deadline))
}

/// The earliest round that no exit has ended.
pub(super) fn current_round(inputs: &Inputs<'_>) -> u32 {
    if !has_rule(inputs.pod) {
        return 0;
    }
    latest_round(inputs) + u32::from(triggering_exit(inputs).is_some())
}

/// Whether the named container has run in an earlier round, and has yet to start in the current one.
pub fn awaits_restart(inputs: &Inputs<'_>, name: &str) -> bool {
    let round = current_round(inputs);
    if round == 0
        || inputs.is_terminating()
        || !all_containers(inputs.pod).any(|container| container.name == name)
    {
        return false;
    }

    let last_run = inputs.runtime.instances_of(name).find(|instance| instance.state != State::Created);
    last_run.is_some_and(|instance| instance.round < round)
}

/// What the next round waits for.
pub(super) struct Interruption<'a> {
    /// The containers of earlier rounds that still run.
    pub running: Vec<&'a RuntimeContainer>,
    pub pause_until: Option<Timestamp>,
}

/// `None` if containers may start.
pub(super) fn interruption<'a>(inputs: &Inputs<'a>) -> Option<Interruption<'a>> {
    let round = current_round(inputs);
    if round == 0 || inputs.is_terminating() {
        return None;
    }

    let running: Vec<_> = newest_instances(inputs)
        .filter(|instance| instance.state == State::Running && instance.round < round)
        .collect();
    // An exit in the future means that the clock was set back.
    let exited_at = triggering_exit(inputs).and_then(|exit| exit.finished_at).filter(|at| *at <= inputs.now);
    let pause_until = exited_at.map(|at| at + PAUSE).filter(|until| *until > inputs.now);

    if running.is_empty() && pause_until.is_none() && remaining_start(inputs).is_none() {
        return None;
    }
    Some(Interruption { running, pause_until })
}

/// Ephemeral containers take no part.
fn newest_instances<'a>(inputs: &Inputs<'a>) -> impl Iterator<Item = &'a RuntimeContainer> {
    let runtime = inputs.runtime;
    all_containers(inputs.pod).filter_map(move |container| runtime.newest_instance(&container.name))
}

fn latest_round(inputs: &Inputs<'_>) -> u32 {
    newest_instances(inputs).map(|instance| instance.round).max().unwrap_or(0)
}

/// The container whose exit has ended the latest round.
fn triggering_exit<'a>(inputs: &Inputs<'a>) -> Option<&'a RuntimeContainer> {
    let round = latest_round(inputs);
    for container in all_containers(inputs.pod) {
        let Some(exit) = exit_in_round(inputs, container, round) else { continue };
        if matching_action(container, exit.exit_code) != Some(ACTION) || inputs.worker_state.is_replaced(exit)
        {
            continue;
        }
        // An earlier kubelet may have stopped the sidecars of a finished pod without having reported its phase.
        if !is_sidecar(container) || !had_pod_finished(inputs, exit) {
            return Some(exit);
        }
    }
    None
}

fn exit_in_round<'a>(inputs: &Inputs<'a>, container: &Container, round: u32) -> Option<&'a RuntimeContainer> {
    let newest = inputs.runtime.newest_instance(&container.name)?;
    (newest.state == State::Exited && newest.round == round).then_some(newest)
}

fn had_pod_finished(inputs: &Inputs<'_>, sidecar: &RuntimeContainer) -> bool {
    spec(inputs.pod).containers.iter().all(|container| {
        exit_in_round(inputs, container, sidecar.round).is_some_and(|exit| {
            exit.finished_at < sidecar.finished_at && !restarts(inputs.pod, container, exit.exit_code)
        })
    })
}
