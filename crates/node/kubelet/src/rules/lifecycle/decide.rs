//! Computes a pod's next actions. Level-triggered: the same inputs give the same actions, whatever happened before.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};

use super::admit::sysctl_rejection;
use super::backoff::{backoff_start, crash_backoff};
use super::lost::{UNKNOWN_EXIT_CODE, last_termination, next_restart_count};
use super::resize::{ResizeMethod, required_resize, resize_action};
use super::restart::{RestartPolicy, is_outdated, restarts, restarts_after_kill, should_restart_init};
use super::restart_all::{Interruption, awaits_restart, current_round, interruption, remaining_start};
use super::status::{active_deadline, phase_of};
use super::{
    Action, Decision, EVICTED, Inputs, Operation, ProbeKind, RuntimeContainer, RuntimePod, Sandbox, State,
    running_container_names,
};
use crate::rules::pod::{
    as_container, clamped_seconds, ephemeral_containers, grace_period, init_containers, is_deleted,
    is_host_network, is_sidecar, is_terminal, spec,
};

/// The minimum grace period, even when hooks have used up the rest.
const MIN_GRACE: Duration = Duration::from_secs(2);
const SANDBOX_CHANGED: &str = "Pod sandbox changed, it will be killed and re-created.";

pub fn decide(inputs: &Inputs<'_>) -> Decision {
    let mut decision = Decision::default();
    let is_being_removed = inputs.gone || is_deleted(inputs.pod);
    if is_being_removed || has_finished(inputs) {
        terminate_pod(inputs, is_being_removed, &mut decision);
        return decision;
    }

    if let Some(deadline) = active_deadline(inputs) {
        decision.wake_at(deadline);
    }
    sync_pod(inputs, &mut decision);
    start_one_at_a_time(inputs, &mut decision);
    remove_superseded(inputs, &mut decision);
    decision
}

/// Whether the pod has finished by itself. Containers that still run, such as sidecars, are then stopped.
pub fn has_finished(inputs: &Inputs<'_>) -> bool {
    is_terminal(inputs.pod)
        || sysctl_rejection(inputs.pod, inputs.node).is_some()
        || active_deadline(inputs).is_some_and(|deadline| deadline <= inputs.now)
        || matches!(phase_of(inputs), "Succeeded" | "Failed")
}

/// As upstream, containers start in the order of the spec, each after the postStart hook of the one before, and after those
/// that are replaced have stopped. Service meshes rely on that. A start that fails lets the next one go ahead.
fn start_one_at_a_time(inputs: &Inputs<'_>, decision: &mut Decision) {
    let is_busy =
        inputs.worker_state.in_flight.keys().any(|op| matches!(op, Operation::Start(_) | Operation::Kill(_)))
            || decision.actions.iter().any(|action| matches!(action, Action::Kill { .. }));

    let mut may_start = !is_busy;
    decision.actions.retain(|action| match action {
        Action::Start { .. } => std::mem::replace(&mut may_start, false),
        _ => true,
    });
}

/// Proposes the next step of a pod's termination: stop its containers, then its sandboxes, and release its volumes. A pod that is
/// being removed is then deleted from the API, and last from the runtime.
fn terminate_pod(inputs: &Inputs<'_>, is_being_removed: bool, decision: &mut Decision) {
    for op in inputs.worker_state.in_flight.keys() {
        if matches!(op, Operation::Admit | Operation::Start(_) | Operation::Volumes) {
            decision.actions.push(Action::Cancel(op.clone()));
        }
    }

    let kill_deadline =
        inputs.worker_state.terminating_since.unwrap_or(inputs.now) + grace_period(inputs.pod);
    kill_all(inputs, kill_deadline, StopCause::PodTerminating, decision);

    // An operation in flight may still create something that the later steps would miss.
    let is_blocking = |op: &Operation| {
        matches!(
            op,
            Operation::Admit
                | Operation::Start(_)
                | Operation::Kill(_)
                | Operation::Volumes
                | Operation::Sandbox
        )
    };
    if !running_container_names(inputs.runtime).is_empty()
        || inputs.worker_state.in_flight.keys().any(is_blocking)
    {
        return;
    }

    let ids = unstopped_sandboxes(inputs);
    if !ids.is_empty() {
        return propose(inputs, Action::StopSandboxes { ids }, decision);
    }

    // Does not wait for the teardown, which a CSI driver can hold up.
    if !is_being_removed && must_free_disk(inputs) && !inputs.runtime.containers.is_empty() {
        propose(inputs, remove_all_action(inputs.runtime), decision);
    }
    if !inputs.worker_state.torn_down {
        return propose(inputs, Action::Teardown, decision);
    }

    if !is_being_removed {
        return;
    }
    if !inputs.worker_state.deleted && !inputs.gone {
        return propose(inputs, Action::Delete, decision);
    }

    if inputs.runtime.containers.is_empty() && inputs.runtime.sandboxes.is_empty() {
        decision.actions.push(Action::Finish);
    } else {
        propose(inputs, remove_all_action(inputs.runtime), decision);
    }
}

/// A finished pod keeps its containers for their logs, unless it was evicted or the disk is short: an eviction that frees
/// no writable layer is followed by that of the next pod.
fn must_free_disk(inputs: &Inputs<'_>) -> bool {
    let reason = inputs.pod.status.as_ref().and_then(|status| status.reason.as_deref());
    inputs.worker_state.reclaims_disk || reason == Some(EVICTED)
}

fn remove_all_action(runtime: &RuntimePod) -> Action {
    Action::RemoveDead {
        containers: runtime.containers.iter().map(|container| container.id.clone()).collect(),
        sandboxes: runtime.sandboxes.iter().map(|sandbox| sandbox.id.clone()).collect(),
    }
}

/// Sandboxes that are ready, or whose network is not torn down yet.
fn unstopped_sandboxes(inputs: &Inputs<'_>) -> Vec<String> {
    let needs_stop =
        |sandbox: &&Sandbox| sandbox.ready || !inputs.worker_state.stopped_sandboxes.contains(&sandbox.id);
    inputs.runtime.sandboxes.iter().filter(needs_stop).map(|sandbox| sandbox.id.clone()).collect()
}

#[derive(Clone, Copy)]
enum StopCause {
    PodTerminating,
    SandboxDied,
}

/// Regular containers stop together; then sidecars, one at a time in reverse order. No sidecar waits for its turn beyond
/// `kill_deadline`, so that each does not add its minimum grace period to the pod's.
fn kill_all(inputs: &Inputs<'_>, kill_deadline: Timestamp, cause: StopCause, decision: &mut Decision) {
    let running = running_container_names(inputs.runtime);
    let sidecars: Vec<_> =
        init_containers(inputs.pod).iter().filter(|container| is_sidecar(container)).collect();
    let is_sidecar_name = |name: &str| sidecars.iter().any(|sidecar| sidecar.name == name);

    let is_overdue = kill_deadline <= inputs.now;
    let mut stopping: Vec<_> =
        running.iter().copied().filter(|name| is_overdue || !is_sidecar_name(name)).collect();
    // As upstream, a sidecar does not wait for a debugging shell that ignores its signal, nor for an init container.
    let has_regular =
        spec(inputs.pod).containers.iter().any(|container| running.contains(container.name.as_str()));
    if !is_overdue && !has_regular {
        let last = sidecars.iter().rev().find(|sidecar| running.contains(sidecar.name.as_str()));
        stopping.extend(last.map(|sidecar| sidecar.name.as_str()));
    }
    if stopping.len() < running.len() {
        decision.wake_at(kill_deadline);
    }

    for name in &stopping {
        for container in
            inputs.runtime.instances_of(name).filter(|container| container.state == State::Running)
        {
            let reason = match cause {
                StopCause::PodTerminating => {
                    KillReason { message: format!("Stopping container {name}"), replace: false }
                }
                StopCause::SandboxDied => KillReason {
                    message: SANDBOX_CHANGED.to_owned(),
                    replace: resumes_in_new_sandbox(inputs.pod, name),
                },
            };
            kill_container(inputs, container, kill_deadline, reason, decision);
        }
    }

    for sidecar in sidecars.iter().filter(|sidecar| !stopping.contains(&sidecar.name.as_str())) {
        run_pre_stop_hook_early(inputs, sidecar, kill_deadline, decision);
    }
}

/// As upstream, a container that is stopped because its sandbox died runs again even if it exits with 0. It was
/// interrupted, so a Job must not count it as complete.
fn resumes_in_new_sandbox(pod: &Pod, name: &str) -> bool {
    let mut containers = spec(pod).containers.iter();
    containers.any(|container| container.name == name && restarts_after_kill(pod, container))
}

/// A sidecar's preStop hook runs when termination begins, and only its signal waits for its turn. A proxy drains its
/// connections that way while the application stops.
fn run_pre_stop_hook_early(
    inputs: &Inputs<'_>,
    sidecar: &ContainerSpec,
    kill_deadline: Timestamp,
    decision: &mut Decision,
) {
    let has_hook = sidecar.lifecycle.as_ref().is_some_and(|lifecycle| lifecycle.pre_stop.is_some());
    if !has_hook {
        return;
    }
    let Some(instance) = inputs.runtime.newest_instance(&sidecar.name) else { return };
    if instance.state != State::Running {
        return;
    }
    if inputs.worker_state.container_record(&sidecar.name).pre_stopped_id.as_ref() == Some(&instance.id) {
        return;
    }

    let grace = Duration::try_from(kill_deadline.duration_since(inputs.now)).unwrap_or(Duration::ZERO);
    propose(inputs, Action::PreStop { name: sidecar.name.clone(), id: instance.id.clone(), grace }, decision);
}

struct KillReason {
    /// For the `Killing` event.
    message: String,
    /// The container runs again regardless of its exit code.
    replace: bool,
}

/// Stops a container by `kill_deadline`. One that is already stopping is affected only by an earlier limit.
fn kill_container(
    inputs: &Inputs<'_>,
    container: &RuntimeContainer,
    kill_deadline: Timestamp,
    reason: KillReason,
    decision: &mut Decision,
) {
    let op = Operation::Kill(container.name.clone());
    let kill_deadline = kill_deadline.max(inputs.now + MIN_GRACE);
    if let Some(earlier) = inputs.worker_state.in_flight.get(&op)
        && earlier.is_none_or(|earlier| earlier <= kill_deadline)
    {
        return;
    }

    let grace_left = Duration::try_from(kill_deadline.duration_since(inputs.now)).unwrap_or(Duration::ZERO);
    let name = container.name.clone();
    let id = container.id.clone();
    let action =
        Action::Kill { name, id, grace: grace_left, message: reason.message, replace: reason.replace };
    match inputs.worker_state.retry_at.get(&op) {
        Some(time) if *time > inputs.now => decision.wake_at(*time),
        _ => decision.actions.push(action),
    }
}

/// Adds an action unless it is under way or has just failed.
fn propose(inputs: &Inputs<'_>, action: Action, decision: &mut Decision) {
    let Some(op) = action.op() else { return decision.actions.push(action) };
    if inputs.worker_state.in_flight.contains_key(&op) {
        return;
    }

    match inputs.worker_state.retry_at.get(&op) {
        Some(time) if *time > inputs.now => decision.wake_at(*time),
        _ => decision.actions.push(action),
    }
}

/// The counterpart of upstream's `computePodActions`, for a pod that should be running.
fn sync_pod(inputs: &Inputs<'_>, decision: &mut Decision) {
    if inputs.worker_state.awaits_devices {
        return propose(inputs, Action::Admit, decision);
    }
    if !inputs.worker_state.volumes_ready {
        propose(inputs, Action::PrepareVolumes, decision);
    }

    let Some(active) = inputs.runtime.ready_sandbox().filter(|sandbox| is_usable(inputs, sandbox)) else {
        return recreate_sandbox(inputs, decision);
    };

    kill_containers_of_old_sandboxes(inputs, active, decision);
    sync_ephemeral_containers(inputs, active, decision);
    if let Some((container, deadline)) = remaining_start(inputs) {
        decision.wake_at(deadline);
        return sync_container(inputs, active, container, restarts, decision);
    }
    if let Some(interruption) = interruption(inputs) {
        return stop_for_restart(inputs, &interruption, decision);
    }

    if sync_init_containers(inputs, active, decision) == InitProgress::Complete {
        for container in &spec(inputs.pod).containers {
            sync_container(inputs, active, container, restarts, decision);
        }
    }
    if let Some(resize) = resize_action(inputs) {
        propose(inputs, resize, decision);
    }
}

/// Whether the pod can stay in a ready sandbox. Upstream decides that in `PodSandboxChanged`.
fn is_usable(inputs: &Inputs<'_>, sandbox: &Sandbox) -> bool {
    if is_host_network(inputs.pod) {
        return true;
    }

    !sandbox.ips.is_empty() && inputs.worker_state.unreachable_sandbox.as_ref() != Some(&sandbox.id)
}

/// As upstream, `RestartAllContainers` stops all containers at once and gives them only the minimum grace period.
fn stop_for_restart(inputs: &Inputs<'_>, interruption: &Interruption<'_>, decision: &mut Decision) {
    for container in &interruption.running {
        if inputs.worker_state.is_starting(&container.name) {
            decision.actions.push(Action::Cancel(Operation::Start(container.name.clone())));
        }
        let message = format!("Stopping container {} to restart all containers", container.name);
        kill_container(inputs, container, inputs.now, KillReason { message, replace: false }, decision);
    }
    if let Some(until) = interruption.pause_until {
        decision.wake_at(until);
    }
}

/// Without a usable sandbox nothing can run: stop what is left, then create a new one.
fn recreate_sandbox(inputs: &Inputs<'_>, decision: &mut Decision) {
    if inputs.worker_state.in_flight.contains_key(&Operation::Sandbox) {
        return;
    }

    if !running_container_names(inputs.runtime).is_empty() {
        let kill_deadline = inputs.now + grace_period(inputs.pod);
        return kill_all(inputs, kill_deadline, StopCause::SandboxDied, decision);
    }
    let is_blocking = |op: &Operation| matches!(op, Operation::Start(_) | Operation::Kill(_));
    if inputs.worker_state.in_flight.keys().any(is_blocking) {
        return;
    }

    let ids = unstopped_sandboxes(inputs);
    if !ids.is_empty() {
        return propose(inputs, Action::StopSandboxes { ids }, decision);
    }

    // A pod that waits for its volumes holds no IP address and no host port.
    if inputs.worker_state.volumes_ready && needs_sandbox(inputs) {
        let attempt = inputs.runtime.sandboxes.first().map_or(0, |newest| newest.attempt + 1);
        propose(inputs, Action::CreateSandbox { attempt }, decision);
    }
}

fn needs_sandbox(inputs: &Inputs<'_>) -> bool {
    if inputs.runtime.containers.is_empty() {
        return true;
    }
    spec(inputs.pod).containers.iter().any(|container| would_start(inputs, container))
}

fn would_start(inputs: &Inputs<'_>, container: &ContainerSpec) -> bool {
    if awaits_restart(inputs, &container.name) {
        return true;
    }

    // A pod that may not restart has one sandbox in its life.
    match inputs.runtime.newest_instance(&container.name) {
        Some(newest) if newest.state == State::Exited => {
            restarts(inputs.pod, container, newest.exit_code) || inputs.worker_state.is_replaced(newest)
        }
        // A container that never started in a pod with `restartPolicy: Never` does not outlive the sandbox.
        None => {
            RestartPolicy::of_pod(inputs.pod) != RestartPolicy::Never || inputs.runtime.containers.is_empty()
        }
        Some(_) => true,
    }
}

/// Containers of earlier sandboxes may not run beside the present one.
fn kill_containers_of_old_sandboxes(inputs: &Inputs<'_>, active: &Sandbox, decision: &mut Decision) {
    let kill_deadline = inputs.now + grace_period(inputs.pod);
    for container in &inputs.runtime.containers {
        if container.sandbox != active.id && container.state == State::Running {
            let reason = KillReason { message: SANDBOX_CHANGED.to_owned(), replace: false };
            kill_container(inputs, container, kill_deadline, reason, decision);
        }
    }
}

/// Ephemeral containers are started once, however far the others are, and never again.
fn sync_ephemeral_containers(inputs: &Inputs<'_>, active: &Sandbox, decision: &mut Decision) {
    let status = inputs.pod.status.as_ref();
    let statuses =
        status.and_then(|status| status.ephemeral_container_statuses.as_deref()).unwrap_or_default();
    for ephemeral in ephemeral_containers(inputs.pod) {
        // The runtime may have forgotten one that the API remembers.
        let has_run =
            statuses.iter().any(|status| status.name == ephemeral.name && status.container_id.is_some());
        if !has_run || inputs.runtime.newest_instance(&ephemeral.name).is_some() {
            sync_container(inputs, active, &as_container(ephemeral), |_, _, _| false, decision);
        }
    }
}

#[derive(PartialEq, Eq)]
enum InitProgress {
    /// The regular containers must wait.
    Incomplete,
    Complete,
}

/// Advances the init containers, as upstream's `computeInitContainerActions` does.
fn sync_init_containers(inputs: &Inputs<'_>, active: &Sandbox, decision: &mut Decision) -> InitProgress {
    let round = current_round(inputs);
    let is_current = |instance: &RuntimeContainer| instance.sandbox == active.id && instance.round == round;
    let regular_began = spec(inputs.pod)
        .containers
        .iter()
        .any(|container| inputs.runtime.instances_of(&container.name).any(is_current));

    let in_sandbox = |container: &ContainerSpec| {
        inputs.runtime.newest_instance(&container.name).filter(|instance| is_current(instance))
    };
    // Those before it have completed, even if the runtime no longer has them.
    let furthest = init_containers(inputs.pod).iter().rposition(|container| in_sandbox(container).is_some());

    for (position, container) in init_containers(inputs.pod).iter().enumerate() {
        let current = in_sandbox(container);
        if is_sidecar(container) {
            sync_container(inputs, active, container, should_restart_init, decision);
            if !regular_began && !current.is_some_and(|instance| has_started(inputs, container, instance)) {
                return InitProgress::Incomplete;
            }
            continue;
        }

        if regular_began || Some(position) < furthest {
            continue;
        }
        let has_succeeded =
            current.is_some_and(|instance| instance.state == State::Exited && instance.exit_code == 0);
        if !has_succeeded {
            sync_container(inputs, active, container, should_restart_init, decision);
            return InitProgress::Incomplete;
        }
    }
    InitProgress::Complete
}

fn has_started(inputs: &Inputs<'_>, container: &ContainerSpec, instance: &RuntimeContainer) -> bool {
    if instance.state != State::Running || inputs.worker_state.is_starting(&container.name) {
        return false;
    }
    container.startup_probe.is_none()
        || inputs.worker_state.probe_results(instance).is_some_and(|results| results.started)
}

/// Whether a container that exited with this code runs again.
type ShouldRestart = fn(&Pod, &ContainerSpec, i32) -> bool;

/// Starts a container that should be running, and stops one that has failed its probes.
fn sync_container(
    inputs: &Inputs<'_>,
    active: &Sandbox,
    container: &ContainerSpec,
    restarts: ShouldRestart,
    decision: &mut Decision,
) {
    let name = &container.name;
    let busy = [Operation::Start(name.clone()), Operation::Kill(name.clone())];
    if busy.iter().any(|op| inputs.worker_state.in_flight.contains_key(op)) {
        return;
    }

    let newest = inputs.runtime.newest_instance(name);
    let exited = newest.filter(|instance| instance.state == State::Exited);
    match newest {
        Some(instance) if instance.state == State::Running => {
            // `kill_containers_of_old_sandboxes` stops one of an old sandbox; its successor waits until it has exited.
            if instance.sandbox == active.id {
                kill_if_outdated_or_unhealthy(inputs, container, instance, decision);
            }
            return;
        }
        Some(instance) if instance.state == State::Exited => {
            // An init container starts over with the sandbox, whatever became of it before.
            let fresh_start =
                instance.sandbox != active.id && init_containers(inputs.pod).contains(container);
            let should_restart = restarts(inputs.pod, container, instance.exit_code)
                || inputs.worker_state.is_replaced(instance)
                || awaits_restart(inputs, name);
            if !fresh_start && !should_restart {
                return;
            }
        }
        // It has run, and is reported as terminated.
        Some(instance)
            if instance.started_at.is_some() && !restarts(inputs.pod, container, UNKNOWN_EXIT_CODE) =>
        {
            return;
        }
        Some(instance) => {
            // Created but never started: the kubelet or the runtime exited in between.
            let containers = vec![instance.id.clone()];
            return propose(inputs, Action::RemoveDead { containers, sandboxes: Vec::new() }, decision);
        }
        None if has_finished_for_good(inputs.pod, container, restarts) => return,
        None => {}
    }

    start_container(inputs, active, container, exited, decision);
}

/// Whether a container that the runtime does not have has run, and may not run again. An init container that succeeded
/// starts over with the sandbox.
fn has_finished_for_good(pod: &Pod, container: &ContainerSpec, restarts: ShouldRestart) -> bool {
    let Some(ended) = last_termination(pod, &container.name) else { return false };
    let starts_over = ended.exit_code == 0 && init_containers(pod).contains(container);
    !starts_over && !restarts(pod, container, ended.exit_code)
}

/// Starts a container once its backoff is over and the pod's volumes are set up.
fn start_container(
    inputs: &Inputs<'_>,
    active: &Sandbox,
    container: &ContainerSpec,
    exited: Option<&RuntimeContainer>,
    decision: &mut Decision,
) {
    let record = inputs.worker_state.container_record(&container.name);
    let restart_backoff = crash_backoff(inputs, container, exited);
    let finished = exited.and_then(|instance| backoff_start(inputs, restart_backoff, instance));
    let crash_until = finished.and_then(|finished| restart_backoff.until(finished));
    if let Some(until) = crash_until.max(record.retry_at)
        && until > inputs.now
    {
        return decision.wake_at(until);
    }
    if !inputs.worker_state.volumes_ready {
        return;
    }

    let restart_count = match exited {
        Some(instance) => instance.restart_count + 1,
        None => next_restart_count(inputs.pod, &container.name),
    };
    let next_backoff = match finished {
        Some(finished) => restart_backoff.next(finished, inputs.now),
        None => restart_backoff,
    };
    decision.actions.push(Action::Start {
        name: container.name.clone(),
        restart_count,
        sandbox: active.id.clone(),
        restart_backoff: next_backoff.capped(inputs.node.max_restart_delay),
    });
}

/// Stops a container that must be replaced, or that has failed its probes.
fn kill_if_outdated_or_unhealthy(
    inputs: &Inputs<'_>,
    container: &ContainerSpec,
    instance: &RuntimeContainer,
    decision: &mut Decision,
) {
    let name = &container.name;
    let kill_deadline = inputs.now + grace_period(inputs.pod);

    // As upstream, an init container runs to its end, and only a later instance gets the new image.
    let runs_to_completion = !is_sidecar(container) && init_containers(inputs.pod).contains(container);
    if is_outdated(container, instance) && !runs_to_completion {
        let message = format!("Container {name} definition changed, will be restarted");
        let reason = KillReason { message, replace: true };
        return kill_container(inputs, instance, kill_deadline, reason, decision);
    }
    if required_resize(inputs, container, instance) == Some(ResizeMethod::Restart) {
        let message = format!("Container {name} resize requires restart");
        let reason = KillReason { message, replace: true };
        return kill_container(inputs, instance, kill_deadline, reason, decision);
    }

    let Some(failed) = inputs.worker_state.probe_results(instance).and_then(|results| results.failed) else {
        return;
    };
    let (probe_type, probe) = match failed {
        ProbeKind::Liveness => ("liveness", &container.liveness_probe),
        ProbeKind::Startup => ("startup", &container.startup_probe),
        ProbeKind::Readiness => return,
    };

    let probe_grace = probe.as_ref().and_then(|probe| probe.termination_grace_period_seconds);
    let kill_deadline =
        probe_grace.map_or(kill_deadline, |probe_grace| inputs.now + clamped_seconds(probe_grace));
    let replace = restarts_after_kill(inputs.pod, container);
    let suffix = if replace { ", will be restarted" } else { "" };
    let message = format!("Container {name} failed {probe_type} probe{suffix}");
    kill_container(inputs, instance, kill_deadline, KillReason { message, replace }, decision);
}

/// Keeps, for each name, the newest container and the one before it; of dead sandboxes, the newest.
fn remove_superseded(inputs: &Inputs<'_>, decision: &mut Decision) {
    if decision.actions.iter().any(|action| matches!(action, Action::RemoveDead { .. })) {
        return;
    }

    let runtime: &RuntimePod = inputs.runtime;
    let superseded = |container: &&RuntimeContainer| {
        container.state != State::Running
            && runtime.instances_of(&container.name).position(|other| other.id == container.id) > Some(1)
    };
    let containers: Vec<_> =
        runtime.containers.iter().filter(superseded).map(|container| container.id.clone()).collect();

    let empty = |sandbox: &&Sandbox| {
        !sandbox.ready && !runtime.containers.iter().any(|container| container.sandbox == sandbox.id)
    };
    let sandboxes: Vec<_> =
        runtime.sandboxes.iter().skip(1).filter(empty).map(|sandbox| sandbox.id.clone()).collect();

    if !containers.is_empty() || !sandboxes.is_empty() {
        propose(inputs, Action::RemoveDead { containers, sandboxes }, decision);
    }
}
