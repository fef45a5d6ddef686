//! Computes a pod's status: phase, conditions and container statuses, with upstream's reasons and messages.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, ContainerUser, HostIP, LinuxContainerUser, Pod, PodCondition,
    PodIP, PodStatus, ResourceRequirements, VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use small_code::StableSort;

use super::admit::{REJECTED, SYSCTL_FORBIDDEN, sysctl_rejection};
use super::backoff::{backoff_start, crash_backoff};
use super::lost::{UNKNOWN_EXIT_CODE, last_termination, reported_status, unknown_termination};
use super::resize::{actual_resources, is_resize_in_progress};
use super::restart::{restarts, should_restart_init};
use super::restart_all::{self, awaits_restart};
use super::totals::totals;
use super::{Inputs, ResizeState, RuntimeContainer, State, Waiting};
use crate::rules::pod::{
    as_container, clamped_seconds, ephemeral_containers, full_name, init_containers, is_deleted,
    is_host_network, is_sidecar, is_terminal, spec,
};

/// Bytes for the termination messages of all of a pod's containers.
const MAX_MESSAGES_BYTES: usize = 12 << 10;
const RESTARTING_ALL: &str = "RestartingAllContainers";
const RESTARTING_ALL_MESSAGE: &str = "The container is removed because RestartAllContainers in place";

pub(super) fn active_deadline(inputs: &Inputs<'_>) -> Option<Timestamp> {
    Some(start_time(inputs) + clamped_seconds(spec(inputs.pod).active_deadline_seconds?))
}

fn start_time(inputs: &Inputs<'_>) -> Timestamp {
    let known = inputs.pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|time| time.0);
    known.or(inputs.worker_state.started_at).unwrap_or(inputs.now)
}

/// Corresponds to upstream's `generateAPIPodStatus`.
pub fn pod_status(inputs: &Inputs<'_>) -> PodStatus {
    let old = inputs.pod.status.clone().unwrap_or_default();
    if is_terminal(inputs.pod) && inputs.runtime.containers.is_empty() {
        // The status written at termination is the best that is known.
        return PodStatus { observed_generation: inputs.pod.metadata.generation, ..old };
    }

    let statuses = container_statuses(inputs);
    let mut phase = phase_from_statuses(inputs, &statuses);
    let mut reason = old.reason.clone();
    let mut message = if reason.is_some() { old.message.clone() } else { None };
    if is_terminal(inputs.pod) {
        phase = old.phase.as_deref().map_or(phase, as_terminal_phase);
    } else if active_deadline(inputs).is_some_and(|time| time <= inputs.now) && !is_deleted(inputs.pod) {
        phase = "Failed";
        reason = Some("DeadlineExceeded".to_owned());
        message = Some("Pod was active on the node longer than the specified deadline".to_owned());
    } else if let Some(refusal) = sysctl_rejection(inputs.pod, inputs.node) {
        phase = "Failed";
        reason = Some(SYSCTL_FORBIDDEN.to_owned());
        message = Some(format!("{REJECTED}{refusal}"));
    } else if is_torn_down(inputs) && phase != "Succeeded" {
        // Controllers wait for a deleted pod's terminal phase, however far it got.
        phase = "Failed";
    } else if matches!(phase, "Succeeded" | "Failed") && inputs.may_have_running_containers() {
        // Sidecars and ephemeral containers are still stopping, or a start that has failed has not returned yet.
        let has_run = old.phase.as_deref() == Some("Running") || inputs.runtime.has_running_containers();
        phase = if has_run && statuses.has_regular_begun() { "Running" } else { "Pending" };
    }

    let conditions = pod_conditions(inputs, &statuses, phase, old.conditions.as_deref().unwrap_or_default());
    let ips = pod_ips(inputs, &old);
    let Statuses { init, mut regular, ephemeral } = statuses;
    regular.stable_sort_by(|one, other| one.name.cmp(&other.name));

    let totals = totals(inputs.pod);
    // `resources` is what is in effect, and `allocatedResources` what was granted.
    let is_resizing = old.resources.is_some() && is_resize_in_progress(inputs);
    let resources = if is_resizing { old.resources.clone() } else { totals.resources };

    PodStatus {
        conditions: Some(conditions),
        container_statuses: Some(regular),
        init_container_statuses: (!init.is_empty()).then_some(init),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        host_ip: inputs.node.addresses.first().cloned(),
        host_ips: Some(inputs.node.addresses.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        pod_ip: ips.first().cloned(),
        pod_ips: (!ips.is_empty()).then(|| ips.into_iter().map(|ip| PodIP { ip }).collect()),
        phase: Some(phase.to_owned()),
        qos_class: old
            .qos_class
            .clone()
            .or_else(|| Some(crate::rules::podspec::qos_class(inputs.pod).to_owned())),
        start_time: Some(Time(whole_second(start_time(inputs)))),
        observed_generation: inputs.pod.metadata.generation,
        resources,
        allocated_resources: totals.allocated,
        reason,
        message: message.filter(|message| !message.is_empty()),
        ..old
    }
}

/// Keeps the phase that the API has in `reported`, for a pod that is failed while its containers may still run. A terminal phase
/// makes controllers replace the pod, the scheduler reuse its resources, and NetworkPolicies forget its address.
pub(crate) fn delay_terminal_phase(reported: &Pod, status: &mut PodStatus) {
    if is_terminal(reported) || !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
        return;
    }

    let old = reported.status.clone().unwrap_or_default();
    status.phase = old.phase;
    status.reason = old.reason;
    status.message = old.message;

    // A Job's podFailurePolicy reads the condition together with the phase.
    let is_disruption = |condition: &PodCondition| condition.type_ == "DisruptionTarget";
    let conditions = status.conditions.get_or_insert_default();
    conditions.retain(|condition| !is_disruption(condition));
    conditions.extend(old.conditions.into_iter().flatten().filter(is_disruption));
}

/// Whether the pod is deleted and none of its containers will run again.
fn is_torn_down(inputs: &Inputs<'_>) -> bool {
    is_deleted(inputs.pod) && inputs.worker_state.torn_down
}

fn as_terminal_phase(phase: &str) -> &'static str {
    if phase == "Succeeded" { "Succeeded" } else { "Failed" }
}

/// The API stores whole seconds. A finer time would always differ from the stored one.
fn whole_second(time: Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(time)
}

/// As upstream, a terminated pod keeps its last IP addresses. So does one whose sandbox has died, which holds them until it is
/// stopped: the pod may be about to terminate.
fn pod_ips(inputs: &Inputs<'_>, old: &PodStatus) -> Vec<String> {
    if is_host_network(inputs.pod) {
        return inputs.node.addresses.clone();
    }

    let current = match inputs.runtime.ready_sandbox() {
        Some(sandbox) => crate::rules::pod_ips::order_pod_ips(&sandbox.ips, &inputs.node.addresses),
        None => Vec::new(),
    };

    let terminating =
        inputs.worker_state.terminating_since.is_some() || is_deleted(inputs.pod) || is_terminal(inputs.pod);
    let newest = inputs.runtime.sandboxes.first();
    let are_held = newest.is_some_and(|sandbox| {
        !sandbox.ready && !inputs.worker_state.stopped_sandboxes.contains(&sandbox.id)
    });
    if current.is_empty() && (terminating || are_held) {
        return old.pod_ips.iter().flatten().map(|ip| ip.ip.clone()).collect();
    }
    current
}

struct Statuses {
    init: Vec<ContainerStatus>,
    regular: Vec<ContainerStatus>,
    ephemeral: Vec<ContainerStatus>,
}

impl Statuses {
    fn has_regular_begun(&self) -> bool {
        self.regular.iter().any(|status| status.container_id.is_some())
    }
}

/// Which of the pod's lists a container is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ContainerKind {
    Init,
    Regular,
    Ephemeral,
}

impl ContainerKind {
    fn restarts(self, pod: &Pod, container: &ContainerSpec, exit_code: i32) -> bool {
        match self {
            Self::Init => should_restart_init(pod, container, exit_code),
            Self::Regular => restarts(pod, container, exit_code),
            Self::Ephemeral => false,
        }
    }
}

fn container_statuses(inputs: &Inputs<'_>) -> Statuses {
    let statuses_of = |containers: &[ContainerSpec], kind: ContainerKind| {
        containers.iter().map(|container| container_status(inputs, container, kind)).collect()
    };
    let ephemeral = ephemeral_containers(inputs.pod)
        .iter()
        .map(|ephemeral| container_status(inputs, &as_container(ephemeral), ContainerKind::Ephemeral));
    Statuses {
        init: statuses_of(init_containers(inputs.pod), ContainerKind::Init),
        regular: statuses_of(&spec(inputs.pod).containers, ContainerKind::Regular),
        ephemeral: ephemeral.collect(),
    }
}

fn container_status(inputs: &Inputs<'_>, container: &ContainerSpec, kind: ContainerKind) -> ContainerStatus {
    // A restart counts once the new container has started.
    let is_restart =
        |instance: &&RuntimeContainer| instance.state == State::Created && instance.restart_count > 0;
    let has_exited =
        inputs.runtime.instances_of(&container.name).any(|instance| instance.state == State::Exited);
    let mut instances = inputs
        .runtime
        .instances_of(&container.name)
        .skip_while(|instance| has_exited && is_restart(instance));
    let newest = instances.next();
    let previous = instances.find(|earlier| earlier.state == State::Exited);
    let Some(newest) = newest else { return missing_container_status(inputs, container, kind) };

    let mut state = runtime_state(inputs, newest);
    let mut last_state = previous.map(|earlier| runtime_state(inputs, earlier)).unwrap_or_default();
    if previous.is_some_and(|earlier| earlier.round < newest.round) {
        mark_as_restarted_with_all(&mut last_state);
    }

    let is_restarting = awaits_restart(inputs, &container.name);
    if is_restarting {
        // Until the others have stopped, the status shows the exit that caused the restart.
        if restart_all::interruption(inputs).is_none() {
            let failure = inputs.worker_state.container_record(&container.name).waiting;
            let waiting = failure.unwrap_or_else(|| Waiting::new(RESTARTING_ALL, RESTARTING_ALL_MESSAGE));
            last_state = std::mem::replace(&mut state, waiting_state(&waiting.reason, &waiting.message));
            mark_as_restarted_with_all(&mut last_state);
        }
    } else if newest.state == State::Exited
        && let Some(waiting) = restart_waiting_state(inputs, container, newest, kind)
    {
        last_state = std::mem::replace(&mut state, waiting);
    }

    let running = newest.state == State::Running && !inputs.worker_state.is_starting(&container.name);
    let results = inputs.worker_state.probe_results(newest);
    let is_long_running =
        kind == ContainerKind::Regular || (kind == ContainerKind::Init && is_sidecar(container));
    let started =
        running && (container.startup_probe.is_none() || results.is_some_and(|results| results.started));
    let ready = if is_long_running {
        started && (container.readiness_probe.is_none() || results.is_some_and(|results| results.ready))
    } else {
        kind == ContainerKind::Init && newest.state == State::Exited && newest.exit_code == 0
    };

    let is_resizable = kind != ContainerKind::Ephemeral;
    let granted = if is_resizable { container.resources.as_ref() } else { None };
    ContainerStatus {
        name: container.name.clone(),
        image: newest.image.clone(),
        image_id: newest.image_id.clone(),
        container_id: Some(api_container_id(inputs, &newest.id)),
        restart_count: i32::try_from(newest.restart_count).unwrap_or(i32::MAX),
        ready: ready && !is_restarting,
        started: (kind != ContainerKind::Ephemeral).then_some(started),
        state: Some(state),
        last_state: Some(last_state),
        // Reporting resources tells the API server that this node supports in-place resize.
        resources: is_resizable.then(|| reported_resources(inputs, container, newest)),
        allocated_resources: granted.and_then(|resources| resources.requests.clone()),
        volume_mounts: volume_mounts(container, &newest.recursive_read_only),
        stop_signal: crate::rules::podspec::stop_signal::name(container).map(str::to_owned),
        user: newest.user.as_ref().map(container_user),
        ..ContainerStatus::default()
    }
}

/// Upstream reports this in place of the exit of each container of an earlier round.
fn mark_as_restarted_with_all(state: &mut ContainerState) {
    if let Some(terminated) = &mut state.terminated {
        terminated.exit_code = UNKNOWN_EXIT_CODE;
        terminated.reason = Some(RESTARTING_ALL.to_owned());
        terminated.message = Some(RESTARTING_ALL_MESSAGE.to_owned());
    }
}

/// The container's mounts. The runtime has made those at `recursive_paths` recursively read-only.
fn volume_mounts(container: &ContainerSpec, recursive_paths: &[String]) -> Option<Vec<VolumeMountStatus>> {
    let mounts = container.volume_mounts.as_ref().filter(|mounts| !mounts.is_empty())?;
    let statuses = mounts.iter().map(|mount| {
        let read_only = mount.read_only.filter(|read_only| *read_only);
        let path = mount.mount_path.trim_matches('/');
        let recursive = mount.recursive_read_only.as_deref() == Some("Enabled")
            || recursive_paths.iter().any(|other| other.trim_matches('/') == path);
        VolumeMountStatus {
            name: mount.name.clone(),
            mount_path: mount.mount_path.clone(),
            read_only,
            recursive_read_only: read_only.map(|_| if recursive { "Enabled" } else { "Disabled" }.to_owned()),
            volume_status: None,
        }
    });
    Some(statuses.collect())
}

fn container_user(user: &cri::messages::LinuxContainerUser) -> ContainerUser {
    let supplemental_groups = Some(user.supplemental_groups.clone()).filter(|groups| !groups.is_empty());
    ContainerUser { linux: Some(LinuxContainerUser { uid: user.uid, gid: user.gid, supplemental_groups }) }
}

/// The actual resources of a running container, or those that it would start with.
fn reported_resources(
    inputs: &Inputs<'_>,
    container: &ContainerSpec,
    instance: &RuntimeContainer,
) -> ResourceRequirements {
    if instance.state == State::Running
        && let Some(actual) = actual_resources(inputs.worker_state, instance)
    {
        return actual.clone();
    }
    container.resources.clone().unwrap_or_default()
}

/// The runtime has nothing under this name.
fn missing_container_status(
    inputs: &Inputs<'_>,
    container: &ContainerSpec,
    kind: ContainerKind,
) -> ContainerStatus {
    let old = reported_status(inputs.pod, &container.name);
    let lost = last_termination(inputs.pod, &container.name);
    let has_begun = old.is_some_and(|old| old.container_id.is_some());
    let is_finished = is_terminal(inputs.pod)
        || is_torn_down(inputs)
        || (kind == ContainerKind::Ephemeral && has_begun)
        || lost.as_ref().is_some_and(|lost| !kind.restarts(inputs.pod, container, lost.exit_code));
    if is_finished
        && let Some(old) = old
        && old.state.as_ref().is_some_and(|state| state.terminated.is_some())
    {
        return old.clone();
    }

    let state = if is_finished && (lost.is_some() || !was_never_reached(inputs, container)) {
        unknown_state()
    } else {
        let record = inputs.worker_state.container_record(&container.name);
        match record.waiting {
            Some(waiting) => waiting_state(&waiting.reason, &waiting.message),
            None => creating_state(inputs.pod),
        }
    };

    ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        // With these two, the status goes on saying that the container has run.
        container_id: if lost.is_some() { old.and_then(|old| old.container_id.clone()) } else { None },
        last_state: Some(ContainerState { terminated: lost, ..ContainerState::default() }),
        restart_count: old.map_or(0, |old| old.restart_count),
        ready: false,
        started: (kind != ContainerKind::Ephemeral).then_some(false),
        state: Some(state),
        volume_mounts: volume_mounts(container, &[]),
        ..ContainerStatus::default()
    }
}

/// Whether a container of a terminated pod never started because an earlier init container did not complete. It is not
/// lost.
fn was_never_reached(inputs: &Inputs<'_>, container: &ContainerSpec) -> bool {
    let init = init_containers(inputs.pod);
    let Some(last_init) = init.last() else { return false };
    let has_run = |container: &ContainerSpec| {
        inputs.runtime.instances_of(&container.name).any(|instance| instance.state != State::Created)
            || last_termination(inputs.pod, &container.name).is_some()
    };
    if let Some(position) = init.iter().position(|other| other.name == container.name) {
        return position > 0 && !init[position..].iter().any(has_run);
    }

    let exit_code = match inputs.runtime.newest_instance(&last_init.name) {
        Some(instance) => (instance.state == State::Exited).then_some(instance.exit_code),
        None => last_termination(inputs.pod, &last_init.name).map(|ended| ended.exit_code),
    };
    // As upstream, a sidecar that has been stopped is no evidence that the pod had initialized.
    let has_initialized = !is_sidecar(last_init) && exit_code == Some(0);
    !has_initialized && !spec(inputs.pod).containers.iter().any(has_run)
}

/// The waiting state of an exited container that will be restarted.
fn restart_waiting_state(
    inputs: &Inputs<'_>,
    container: &ContainerSpec,
    newest: &RuntimeContainer,
    kind: ContainerKind,
) -> Option<ContainerState> {
    if inputs.is_terminating() {
        return None;
    }

    let is_replaced = kind != ContainerKind::Ephemeral && inputs.worker_state.is_replaced(newest);
    let restarts_by_policy = kind.restarts(inputs.pod, container, newest.exit_code);
    if !restarts_by_policy && !is_replaced {
        return None;
    }

    let record = inputs.worker_state.container_record(&container.name);
    let restart_backoff = crash_backoff(inputs, container, Some(newest));
    let counted_exit = backoff_start(inputs, restart_backoff, newest);
    // A backoff from an earlier instance's exit is over already.
    let own_exit = counted_exit.filter(|exit| Some(*exit) == newest.finished_at);
    let until = own_exit.and_then(|finished| restart_backoff.until(finished));
    // While it is being started, it is still reported as backing off.
    let starting = inputs.worker_state.is_starting(&container.name);
    if until.is_some_and(|until| until > inputs.now || starting) {
        let message = format!(
            "back-off {} restarting failed container={} pod={}",
            go_duration(restart_backoff.delay()),
            container.name,
            full_name(inputs.pod)
        );
        return Some(waiting_state("CrashLoopBackOff", &message));
    }

    if let Some(failure) = record.waiting {
        return Some(waiting_state(&failure.reason, &failure.message));
    }

    // Once the API has a container as terminated for good, it refuses every status in which that runs again.
    if restarts_by_policy { None } else { Some(creating_state(inputs.pod)) }
}

fn creating_state(pod: &Pod) -> ContainerState {
    waiting_state(if init_containers(pod).is_empty() { "ContainerCreating" } else { "PodInitializing" }, "")
}

fn unknown_state() -> ContainerState {
    let terminated = unknown_termination("The container could not be located when the pod was terminated");
    ContainerState { terminated: Some(terminated), ..ContainerState::default() }
}

fn waiting_state(reason: &str, message: &str) -> ContainerState {
    let waiting = ContainerStateWaiting { reason: Some(reason.to_owned()), message: omit_if_empty(message) };
    ContainerState { waiting: Some(waiting), ..ContainerState::default() }
}

fn omit_if_empty(text: &str) -> Option<String> {
    if text.is_empty() { None } else { Some(text.to_owned()) }
}

fn runtime_state(inputs: &Inputs<'_>, instance: &RuntimeContainer) -> ContainerState {
    let time = |time: Option<Timestamp>| time.map(|time| Time(whole_second(time)));
    match instance.state {
        State::Running => {
            let running = ContainerStateRunning { started_at: time(instance.started_at) };
            ContainerState { running: Some(running), ..ContainerState::default() }
        }
        State::Created if inputs.worker_state.torn_down => unknown_state(),
        State::Created => creating_state(inputs.pod),
        State::Exited | State::Unknown => {
            let lost = instance.state == State::Unknown;
            let fallback = if instance.exit_code == 0 && !lost { "Completed" } else { "Error" };
            let reason = if instance.reason.is_empty() { fallback } else { &instance.reason };

            // Each container gets an equal share of the limit, as in upstream's `normalizeStatus`.
            let containers = crate::rules::pod::all_containers(inputs.pod).count()
                + ephemeral_containers(inputs.pod).len();
            let message_length = instance.message.floor_char_boundary(MAX_MESSAGES_BYTES / containers.max(1));

            let terminated = ContainerStateTerminated {
                container_id: Some(api_container_id(inputs, &instance.id)),
                exit_code: if lost { UNKNOWN_EXIT_CODE } else { instance.exit_code },
                reason: Some(reason.to_owned()),
                message: omit_if_empty(&instance.message[..message_length]),
                started_at: time(instance.started_at),
                finished_at: time(instance.finished_at),
                signal: None,
            };
            ContainerState { terminated: Some(terminated), ..ContainerState::default() }
        }
    }
}

fn api_container_id(inputs: &Inputs<'_>, id: &str) -> String {
    let node = &inputs.node;
    format!("{}://{id}", node.reported_runtime_name.as_ref().unwrap_or(&node.runtime_name))
}

/// A duration as Go prints it, in thousandths of a second: `350ms`, `1.5s`, `2m40s`, `5m0s`.
pub(crate) fn go_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let millis = duration.subsec_millis();
    if seconds == 0 && millis > 0 {
        return format!("{millis}ms");
    }

    let fraction = format!(".{millis:03}");
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds}{fraction}s"),
        (0, minutes, seconds) => format!("{minutes}m{seconds}{fraction}s"),
        (hours, minutes, seconds) => format!("{hours}h{minutes}m{seconds}{fraction}s"),
    }
}

pub(super) fn phase_of(inputs: &Inputs<'_>) -> &'static str {
    phase_from_statuses(inputs, &container_statuses(inputs))
}

/// The phase that follows from the containers alone, as in upstream's `getPhase`.
fn phase_from_statuses(inputs: &Inputs<'_>, statuses: &Statuses) -> &'static str {
    let pod = inputs.pod;
    if let Some(phase) = init_phase(inputs, statuses) {
        return phase;
    }

    let mut running = 0;
    let mut stopped = 0;
    let mut succeeded = 0;
    let mut waiting = 0;
    let mut restartable = false;
    for (container, status) in spec(pod).containers.iter().zip(&statuses.regular) {
        if is_running(status) {
            running += 1;
        } else if let Some(terminated) = latest_termination(status) {
            stopped += 1;
            succeeded += usize::from(terminated.exit_code == 0);
            // Its successor may have been created already.
            let ended = inputs
                .runtime
                .instances_of(&container.name)
                .find(|instance| instance.state != State::Created);
            restartable |= restarts(pod, container, terminated.exit_code)
                || awaits_restart(inputs, &container.name)
                || ended.is_some_and(|ended| inputs.worker_state.is_replaced(ended));
        } else {
            waiting += 1;
        }
    }

    let sidecars_run = init_containers(pod)
        .iter()
        .zip(&statuses.init)
        .any(|(container, status)| is_sidecar(container) && is_running(status));
    let terminating = is_deleted(pod) || inputs.gone;
    if waiting > 0 || running + stopped == 0 {
        return "Pending";
    }

    // Nothing restarts in a pod that is being deleted, so only its sidecars can keep it running.
    let continues = if terminating { sidecars_run } else { restartable };
    if running > 0 || continues {
        return "Running";
    }

    // The exit codes of sidecars do not affect the phase.
    terminal_phase(stopped == succeeded)
}

fn terminal_phase(all_succeeded: bool) -> &'static str {
    if all_succeeded { "Succeeded" } else { "Failed" }
}

/// A container that waits for its restart has its exit in `lastState`.
fn latest_termination(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    let mut states = status.state.iter().chain(&status.last_state);
    states.find_map(|state| state.terminated.as_ref())
}

fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|state| state.running.is_some())
}

/// Pending until the init containers complete; Failed if one fails and is not restarted.
fn init_phase(inputs: &Inputs<'_>, statuses: &Statuses) -> Option<&'static str> {
    let pod = inputs.pod;
    let has_regular_begun = statuses.has_regular_begun();
    let mut is_incomplete = false;
    // A failure counts even behind a sidecar that is down, because that failure is what stops the sidecars.
    for (container, status) in init_containers(pod).iter().zip(&statuses.init) {
        if is_sidecar(container) {
            is_incomplete |= status.started != Some(true);
            continue;
        }
        match latest_termination(status) {
            _ if awaits_restart(inputs, &container.name) => is_incomplete = true,
            Some(ended) if ended.exit_code == 0 => {}
            Some(ended) if !should_restart_init(pod, container, ended.exit_code) && !is_running(status) => {
                return Some("Failed");
            }
            _ => is_incomplete = true,
        }
    }
    (is_incomplete && !has_regular_begun).then_some("Pending")
}

/// The conditions that the kubelet owns. All others are preserved.
const KUBELET_CONDITIONS: [&str; 8] = [
    "AllContainersRestarting",
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
    "PodResizePending",
    "PodResizeInProgress",
];

struct ConditionState<'a> {
    kind: &'static str,
    is_true: bool,
    reason: &'a str,
    message: String,
}

impl<'a> ConditionState<'a> {
    fn met(kind: &'static str) -> Self {
        Self { kind, is_true: true, reason: "", message: String::new() }
    }

    fn unmet(kind: &'static str, reason: &'a str, message: String) -> Self {
        Self { kind, is_true: false, reason, message }
    }
}

fn pod_conditions(
    inputs: &Inputs<'_>,
    statuses: &Statuses,
    phase: &str,
    old: &[PodCondition],
) -> Vec<PodCondition> {
    let containers = containers_ready_condition(inputs, statuses, phase);
    let always_present = [
        sandbox_condition(inputs),
        initialized_condition(inputs, statuses, phase),
        ready_condition(inputs, &containers, old),
        containers,
        ConditionState::met("PodScheduled"),
    ];
    let states = always_present
        .into_iter()
        .chain(resize_conditions(&inputs.worker_state.resizing))
        .chain(restarting_condition(inputs, phase));
    let mut all: Vec<_> = states.map(|state| to_pod_condition(inputs, state, old)).collect();

    let foreign = old.iter().filter(|condition| !KUBELET_CONDITIONS.contains(&condition.type_.as_str()));
    all.extend(foreign.cloned());
    all
}

fn to_pod_condition(inputs: &Inputs<'_>, state: ConditionState<'_>, old: &[PodCondition]) -> PodCondition {
    let status = if state.is_true { "True" } else { "False" };
    let before = old.iter().find(|condition| condition.type_ == state.kind);
    let unchanged = before.filter(|before| before.status == status);
    let since = unchanged.and_then(|before| before.last_transition_time.clone());

    PodCondition {
        type_: state.kind.to_owned(),
        status: status.to_owned(),
        reason: omit_if_empty(state.reason),
        message: (!state.message.is_empty()).then_some(state.message),
        last_probe_time: None,
        last_transition_time: since.or_else(|| Some(Time(whole_second(inputs.now)))),
        observed_generation: inputs.pod.metadata.generation,
    }
}

/// `PodResizePending` and `PodResizeInProgress`, which are present only while true.
fn resize_conditions(resizing: &ResizeState) -> Vec<ConditionState<'_>> {
    let mut conditions = Vec::new();
    if let Some(Waiting { reason, message }) = &resizing.pending {
        let message = message.clone();
        conditions.push(ConditionState { kind: "PodResizePending", is_true: true, reason, message });
    }

    if resizing.in_progress {
        let reason = if resizing.error.is_some() { "Error" } else { "" };
        let message = resizing.error.clone().unwrap_or_default();
        conditions.push(ConditionState { kind: "PodResizeInProgress", is_true: true, reason, message });
    }
    conditions
}

/// Only a pod with a rule to restart all containers has this condition.
fn restarting_condition(inputs: &Inputs<'_>, phase: &str) -> Option<ConditionState<'static>> {
    if !restart_all::has_rule(inputs.pod) {
        return None;
    }

    let kind = "AllContainersRestarting";
    Some(match phase {
        "Succeeded" => ConditionState::unmet(kind, "PodCompleted", String::new()),
        "Failed" => ConditionState::unmet(kind, "PodFailed", String::new()),
        _ if restart_all::interruption(inputs).is_none() => ConditionState::unmet(kind, "", String::new()),
        _ => {
            let message = "container exited with restart policy rule".to_owned();
            ConditionState { kind, is_true: true, reason: "RestartAllContainersStarted", message }
        }
    })
}

fn sandbox_condition(inputs: &Inputs<'_>) -> ConditionState<'static> {
    let active = inputs.runtime.ready_sandbox();
    let is_true = active.is_some_and(|sandbox| is_host_network(inputs.pod) || !sandbox.ips.is_empty());
    ConditionState { kind: "PodReadyToStartContainers", is_true, reason: "", message: String::new() }
}

fn initialized_condition(inputs: &Inputs<'_>, statuses: &Statuses, phase: &str) -> ConditionState<'static> {
    let kind = "Initialized";
    if phase == "Succeeded" {
        return ConditionState { kind, is_true: true, reason: "PodCompleted", message: String::new() };
    }

    if statuses.has_regular_begun() {
        return ConditionState::met(kind);
    }

    let mut incomplete = Vec::new();
    for (container, status) in init_containers(inputs.pod).iter().zip(&statuses.init) {
        let is_complete = if is_sidecar(container) { status.started == Some(true) } else { status.ready };
        if !is_complete {
            incomplete.push(container.name.as_str());
        }
    }

    if incomplete.is_empty() {
        return ConditionState::met(kind);
    }
    let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
    ConditionState::unmet(kind, "ContainersNotInitialized", message)
}

fn containers_ready_condition(
    inputs: &Inputs<'_>,
    statuses: &Statuses,
    phase: &str,
) -> ConditionState<'static> {
    let kind = "ContainersReady";
    match phase {
        "Succeeded" => return ConditionState::unmet(kind, "PodCompleted", String::new()),
        "Failed" => return ConditionState::unmet(kind, "PodFailed", String::new()),
        _ => {}
    }

    let init = init_containers(inputs.pod).iter().zip(&statuses.init);
    let sidecars = init.filter(|(container, _)| is_sidecar(container)).map(|(_, status)| status);
    let unready: Vec<_> = sidecars
        .chain(&statuses.regular)
        .filter(|status| !status.ready)
        .map(|status| status.name.as_str())
        .collect();
    if unready.is_empty() {
        return ConditionState::met(kind);
    }
    ConditionState::unmet(
        kind,
        "ContainersNotReady",
        format!("containers with unready status: [{}]", unready.join(" ")),
    )
}

/// `Ready` is `ContainersReady` plus the readiness gates; see upstream's `GeneratePodReadyCondition`.
fn ready_condition<'a>(
    inputs: &Inputs<'_>,
    containers: &ConditionState<'a>,
    old: &[PodCondition],
) -> ConditionState<'a> {
    if !containers.is_true {
        return ConditionState::unmet("Ready", containers.reason, containers.message.clone());
    }

    let mut unmet_gates = Vec::new();
    for gate in spec(inputs.pod).readiness_gates.iter().flatten() {
        let kind = &gate.condition_type;
        let message = match old.iter().find(|condition| condition.type_ == *kind) {
            Some(condition) if condition.status == "True" => continue,
            Some(PodCondition { status, .. }) => {
                format!("the status of pod readiness gate {kind:?} is not \"True\", but {status}")
            }
            None => format!("corresponding condition of pod readiness gate {kind:?} does not exist."),
        };
        unmet_gates.push(message);
    }

    if unmet_gates.is_empty() {
        return ConditionState::met("Ready");
    }
    ConditionState::unmet("Ready", "ReadinessGatesNotReady", unmet_gates.join(", "))
}
