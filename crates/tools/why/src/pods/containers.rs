//! Explains why a container is not running, not ready, or not working.

use api_machinery::quantity::Quantity;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Event;
use serde_json::Value;

use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::remedy::Effect;
use crate::general::log_lines::mentions;
use crate::general::logs::{Failure, Log, Part};
use crate::general::subject::ContainerSubject;
use crate::general::{changes, sources};
use crate::pods::log_causes::{causes_from_log, hidden_failures};
use crate::pods::probes::Probe;
use crate::pods::{devices, hints, images, nodes, oom_kills};
use crate::snapshot::{event_text, format_seconds, uses_pvc};
use crate::text::{Quoted, Text};

/// An init container that runs for longer is probably stuck.
const MAX_INIT_SECONDS: i64 = 600;
/// A restarted container has recovered once it has outlasted its last run by half, and by this much.
const RECOVERY_SECONDS: i64 = 10;
/// Rarer restarts are not the problem of the moment.
const MAX_RECOVERY_SECONDS: i64 = 1800;

/// Part of the kubelet's message for a volume on a share that hangs.
const HUNG_PATH: &str = "is not responding (no result within";
const HUNG_PATH_FIX: &str = "Wake or repair the server or disk that the node has mounted at that path. The pod then starts by itself.";

/// Upstream's words for a hostPath that is missing or of another type.
const HOST_PATH: &str = "hostPath type check";
const HOST_PATH_FIX: &str = "If a disk or device belongs at that path on the node, bring it back: a new directory would be empty. \
    Otherwise create the path, or change the hostPath's type.";
const LOCAL_HOST_PATH_FIX: &str = "The nodes of a local cluster do not see your own files. Share the directory with \
    `skiff cluster update --volume`, or change the hostPath's type.";

/// A part of the message about a volume, and what helps. The first match applies.
const VOLUME_FIXES: [(&str, &str); 8] = [
    (HUNG_PATH, HUNG_PATH_FIX),
    ("registered CSI drivers", "Check that the driver's node plugin runs on this node."),
    (
        "waiting for external-attacher",
        "Check the driver's attacher, or set attachRequired: false in its CSIDriver.",
    ),
    ("Multi-Attach", "Stop the pod that uses the volume on the other node, or run both on one node."),
    ("rpc error", "Read the log of the CSI driver."),
    (
        " /var/lib/containerd",
        "Skiff's own containerd has those files in agent/containerd/root of the data directory. Set the hostPath, or the chart's \
         value for it, to that. Do not create the path.",
    ),
    (HOST_PATH, HOST_PATH_FIX),
    (" not found", "Create the volume's source, or mark it as optional."),
];

/// What there is to say about one container of a scheduled pod.
pub fn causes(container: &ContainerSubject<'_>) -> Vec<Cause> {
    let state = &container.status["state"];
    if let Some(waiting) = state.get("waiting") {
        return Vec::from_iter(waiting_cause(
            container,
            waiting.str_field("reason"),
            waiting.str_field("message"),
        ));
    }

    if let Some(exit) = state.get("terminated") {
        let is_restarted = !container.runs_once() && container.pod.spec()["restartPolicy"] == "Always";
        let has_completed = exit["exitCode"] == 0 && !is_restarted;
        if has_completed {
            return Vec::new();
        }
        if is_restarted && let Some(cause) = failed_creation(container) {
            return vec![cause];
        }
        return failed_mount_since(container, exit)
            .into_iter()
            .chain([exit_cause(container, exit)])
            .collect();
    }

    match container.running_seconds() {
        Some(seconds) => running_causes(container, seconds),
        None => Vec::new(),
    }
}

fn host_path_fix(container: &ContainerSubject<'_>) -> &'static str {
    if container.pod.snapshot.is_local_cluster() { LOCAL_HOST_PATH_FIX } else { HOST_PATH_FIX }
}

/// After a reboot, a container keeps its last exit for as long as the pod's volumes cannot be set up again.
fn failed_mount_since(container: &ContainerSubject<'_>, exit: &Value) -> Option<Cause> {
    let pod = container.pod;
    let event = pod.snapshot.latest_warning(pod.uid(), |reason| reason == "FailedMount")?;
    let is_later = pod.snapshot.event_age(event) <= pod.snapshot.seconds_since(&exit["finishedAt"]);
    if is_later && pod.spec()["restartPolicy"] != "Never" {
        Some(setup_failure(container, event))
    } else {
        None
    }
}

/// A container that cannot be created again backs off like one that crashes, and keeps its last exit.
fn failed_creation(container: &ContainerSubject<'_>) -> Option<Cause> {
    let pod = container.pod;
    let event = pod.snapshot.latest_warning(pod.uid(), |reason| reason == "Failed")?;
    let text = event_text(event);
    let is_later =
        pod.snapshot.event_age(event) <= pod.snapshot.seconds_since(&container.termination()?["finishedAt"]);
    if !is_later {
        return None;
    }

    if text.contains(HOST_PATH) {
        return Some(Cause::new(text!("it waits for a volume: {}", text)).fix(host_path_fix(container)));
    }
    let fix = devices::runtime_fix(container.event("Error: ")?.message.as_deref()?)?;
    Some(Cause::new(text!("it cannot be created again: {}", text)).fix(fix))
}

fn waiting_cause(container: &ContainerSubject<'_>, reason: &str, message: &str) -> Option<Cause> {
    Some(match reason {
        reason if images::PULL_REASONS.contains(&reason) => images::pull_cause(container, reason, message),
        "CrashLoopBackOff" => {
            if let Some(cause) = failed_creation(container) {
                return Some(cause);
            }

            let exit = container.termination().map(|exit| exit_cause(container, exit));
            Cause::new(text!("it is in CrashLoopBackOff (restarts: {})", container.restarts()))
                .because(Vec::from_iter(exit))
        }
        "CreateContainerConfigError" if message.contains("non-root") || message.contains("runAsNonRoot") => {
            Cause::new(text!("it may not be started: {}", Quoted::new(message)))
                .fix("Set runAsUser to a number other than 0. Without runAsNonRoot it may run as root.")
        }
        "CreateContainerConfigError" if message.contains(HUNG_PATH) => {
            Cause::new(text!("it waits for a volume: {}", Quoted::new(message))).fix(HUNG_PATH_FIX)
        }
        "CreateContainerConfigError" if message.contains(HOST_PATH) => {
            Cause::new(text!("it waits for a volume: {}", Quoted::new(message))).fix(host_path_fix(container))
        }
        "CreateContainerConfigError" if devices::runtime_fix(message).is_some() => {
            start_error(container, message)
        }
        "CreateContainerConfigError" => {
            let cause = Cause::new(text!("its configuration cannot be resolved: {}", Quoted::new(message)));
            let because = unresolved_sources(container);
            if because.is_empty() {
                cause.fix("If a Secret or ConfigMap is missing, create it or mark the reference as optional.")
            } else {
                cause.because(because)
            }
        }
        "PodInitializing" | "ContainerCreating" => return setup_cause(container),
        _ => failed_hook(container)
            .unwrap_or_else(|| start_error(container, &[reason, ": ", message].concat())),
    })
}

fn unresolved_sources(container: &ContainerSubject<'_>) -> Vec<Cause> {
    let pod = container.pod;
    let required = sources::of_pod(pod.spec()).into_iter().filter(|source| !source.is_optional);
    let mut causes: Vec<Cause> =
        required.filter_map(|source| sources::unresolved(pod.snapshot, pod.namespace(), &source)).collect();
    causes.dedup();
    causes
}

/// Why a container is not created yet: its image, volumes, network or runtime.
fn setup_cause(container: &ContainerSubject<'_>) -> Option<Cause> {
    let pod = container.pod;
    let last = container.event("");
    match last.and_then(|event| event.reason.as_deref()) {
        Some("Pulling") => {
            let message = Quoted::new(last?.message.as_deref()?);
            return Some(Cause::new(text!("its image is being pulled: {}", message)).note());
        }
        Some("Started" | "Created") if container.spec["lifecycle"]["postStart"].is_object() => {
            let cause = Cause::new(text!(
                "its postStart hook has not returned: {}",
                container.spec["lifecycle"]["postStart"]
            ));
            let is_recent = pod.snapshot.event_age(last?) < crate::general::subject::START_SECONDS;
            return Some(if is_recent {
                cause.note()
            } else {
                cause.fix("A hook must exit. Move a long-running command to a container.")
            });
        }
        // These follow a successful setup.
        Some("Pulled" | "Created" | "Started") => return None,
        _ => {}
    }

    let is_about_setup = |reason: &str| {
        (reason.starts_with("Failed") && reason != "FailedScheduling") || reason == "NetworkNotReady"
    };
    // The kubelet's later events only say that it waits for the attachment.
    let failed_attachment = pod
        .snapshot
        .latest_event(pod.uid(), |event| {
            matches!(event.reason.as_deref(), Some("FailedAttachVolume" | "SuccessfulAttachVolume"))
        })
        .filter(|event| event.reason.as_deref() == Some("FailedAttachVolume"));
    let event = failed_attachment.or_else(|| pod.snapshot.latest_warning(pod.uid(), is_about_setup))?;
    Some(setup_failure(container, event))
}

fn setup_failure(container: &ContainerSubject<'_>, event: &Event) -> Cause {
    let mut because = unresolved_sources(container);
    because.extend(tiny_memory_limit(container));
    if event.reason.as_deref() == Some("FailedAttachVolume") {
        because.extend(volume_on_lost_node(container));
    }

    let text = event_text(event);
    let cause = Cause::new(text!("its setup fails: {}", text)).because(because);
    if let Some(fix) = event.message.as_deref().and_then(devices::runtime_fix) {
        return cause.fix(fix);
    }

    let is_about_volume = matches!(event.reason.as_deref(), Some("FailedMount" | "FailedAttachVolume"));
    match VOLUME_FIXES.iter().find(|(part, _)| text.contains(part)) {
        _ if !is_about_volume || !cause.because.is_empty() => cause,
        Some(&(HOST_PATH, _)) => cause.fix(host_path_fix(container)),
        Some((_, fix)) => cause.fix(*fix),
        None => cause,
    }
}

fn volume_on_lost_node(container: &ContainerSubject<'_>) -> Option<Cause> {
    let (snapshot, pod) = (container.pod.snapshot, &container.pod.object);
    let mut claims = pod
        .array_at("/spec/volumes")
        .iter()
        .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str());
    let holder = claims.find_map(|claim| {
        snapshot.pods.iter().find(|other| uses_pvc(other, claim) && nodes::has_lost_node(snapshot, other))
    })?;

    let node = pod_rules::status::node_name(holder);
    let cause = Cause::new(text!("its volume is still in use on node {}, which has stopped reporting", node));
    Some(cause.fix(
        "Bring that node back. Or make sure that it is off, since two writers destroy the data, and give it the taint \
         node.kubernetes.io/out-of-service:NoExecute.",
    ))
}

/// `128m` is an eighth of a byte.
fn tiny_memory_limit(container: &ContainerSubject<'_>) -> Option<Cause> {
    let limit = container.spec.str_at("/resources/limits/memory");
    let bytes = Quantity::parse(limit).ok()?.units();
    if !(1..1 << 20).contains(&bytes) {
        return None;
    }

    let cause = Cause::new(text!(
        "its memory limit of {} is only {} bytes: the unit m means thousandths, and no unit means bytes",
        limit,
        bytes
    ));
    Some(cause.fix("Write mebibytes with the unit Mi."))
}

fn start_error(container: &ContainerSubject<'_>, message: &str) -> Cause {
    let cause = Cause::new(text!("it cannot be started: {}", Quoted::new(message.trim())));
    if let Some(fix) = devices::runtime_fix(message) {
        return cause.fix(fix);
    }

    let hint = tiny_memory_limit(container)
        .or_else(|| hints::malformed_command(container))
        .or_else(|| hints::explain(container, Failure { text: message, ..Failure::default() }));
    match hint {
        Some(hint) => cause.because(vec![hint]),
        None if !mentions(message, &["not found", "no such file"]) => cause,
        None if container.spec["command"].is_null() && container.spec["args"].is_array() => cause.fix(
            "The image has no entrypoint, so args replace its whole command. Name the program in command.",
        ),
        None => cause.fix("Its command is missing from the image. Correct it, or use an image that has it."),
    }
}

fn failed_hook(container: &ContainerSubject<'_>) -> Option<Cause> {
    let hook = container.spec["lifecycle"].get("postStart")?;
    let pod = container.pod;
    let event = pod.snapshot.latest_warning(pod.uid(), |reason| reason == "FailedPostStartHook")?;

    let cause =
        Cause::new(text!("it is killed because its postStart hook {} fails: {}", hook, event_text(event)));
    Some(cause.fix("Correct the hook. It runs at once, and does not wait for the application."))
}

fn exit_cause(container: &ContainerSubject<'_>, exit: &Value) -> Cause {
    let message = exit.str_field("message").trim();
    let limit = container.spec["resources"]["limits"]["memory"].as_str();
    match exit.str_field("reason") {
        "OOMKilled" => return out_of_memory(container, limit),
        "StartError" | "ContainerCannotRun" => return start_error(container, message),
        "NodeShutdown" => return Cause::new("it was stopped together with its node"),
        _ => {}
    }
    if let Some(cause) = failed_hook(container) {
        return cause;
    }

    let log = Log::read(container, Part::LastExit);
    if let Some(probe) = Probe::fatal(container) {
        return probe_cause(container, &probe, &log, "the kubelet kills it because");
    }

    let mut because = causes_from_log(container, &log);
    because.extend(hints::malformed_command(container));
    let detail = if message.is_empty() { Text::default() } else { text!(" ({})", Quoted::new(message)) };
    let what = match exit["exitCode"].as_i64().unwrap_or(0) {
        0 => {
            if container.command_line().is_empty() {
                because.push(Cause::new("it sets no command, so it runs the image's default"));
            }
            let cause = Cause::new(
                "its command ends with exit code 0, and the pod's restartPolicy Always restarts it",
            )
            .because(because);
            return cause.fix("Keep a long-running process in the foreground, or use a Job.");
        }
        code @ (126 | 127) => text!(
            "it exited with code {}: a command is missing from the image or not executable{}",
            code,
            detail
        ),
        137 => {
            if let Some(limit) = limit {
                because
                    .push(Cause::new(text!("a process ran out of memory at its limit of {}", limit)).guess());
            }
            text!("it exited with code 137 (SIGKILL){}", detail)
        }
        139 => text!("it exited with code 139, a segmentation fault (SIGSEGV){}", detail),
        code => text!("it exited with code {}{}", code, detail),
    };

    let logs = container.logs_command(container.running_seconds().is_some());
    Cause::new(what).because(because).fix("Read its output.").command(Effect::Inspects, logs)
}

fn out_of_memory(container: &ContainerSubject<'_>, limit: Option<&str>) -> Cause {
    let mut because = Vec::from_iter(tiny_memory_limit(container));
    for mount in container.mounts() {
        if container.volume_of(mount)["emptyDir"]["medium"] == "Memory" {
            because.push(Cause::new(text!(
                "the files in {} count too: it is an emptyDir in memory",
                mount.str_field("mountPath")
            )));
        }
    }

    let limit = limit.map_or("the node has".into(), |limit| text!("its limit of {}", limit));
    Cause::new(text!("it was OOMKilled: it used more memory than {}", limit))
        .of_kind(CauseKind::OutOfMemory)
        .because(because)
        .fix(oom_kills::FIX)
}

fn probe_cause(container: &ContainerSubject<'_>, probe: &Probe<'_>, log: &Log, start: &'static str) -> Cause {
    let failure = match probe.failure() {
        None | Some("") => Text::default(),
        Some(failure) => text!(": {}", Quoted::new(failure)),
    };
    let mistake = probe.mistake();
    let mut because =
        if mistake.is_none() || log.has_error() { causes_from_log(container, log) } else { Vec::new() };

    // What looks like a wrong probe may follow from what the application lacks.
    let has_own_cause = because.len() > usize::from(log.key_message().is_some());
    match mistake {
        Some(mistake) if !has_own_cause || mistake.command.is_some() => because.insert(0, mistake),
        Some(mistake) => because.push(Cause { fix: None, ..mistake }),
        None if !has_own_cause => because.extend(probe.slowness()),
        None => {}
    }
    Cause::new(text!("{} its {} fails{}", Text::from(start), probe.describe(), failure)).because(because)
}

fn running_causes(container: &ContainerSubject<'_>, seconds: i64) -> Vec<Cause> {
    if let Some(cause) = restart_cause(container, seconds) {
        return vec![cause];
    }
    if container.runs_once() {
        return vec![init_cause(container, seconds)];
    }

    let mut causes = Vec::from_iter(changes::stale_configuration(container));
    causes.extend(devices::started_without(container, seconds));
    if container.status["ready"] == true {
        causes.extend(hidden_failures(container));
        return causes;
    }

    let probe = Probe::awaited(container);
    let log = Log::read(container, Part::Current);
    let mut cause = probe_cause(container, &probe, &log, "it is running, but");
    if seconds < probe.allowed_seconds() && probe.mistake().is_none_or(|mistake| mistake.is_guess) {
        let what = text!(
            "it is starting, and its {} has {} to succeed",
            probe.describe(),
            format_seconds(probe.allowed_seconds())
        );
        cause = Cause::new(what).note();
        causes.extend(hidden_failures(container));
    }
    causes.insert(0, cause);
    causes
}

/// A container that runs at this moment, but has not shown that it lasts.
fn restart_cause(container: &ContainerSubject<'_>, seconds: i64) -> Option<Cause> {
    let snapshot = container.pod.snapshot;
    let Some(exit) = container.termination() else {
        // Its first run is in its grace period.
        let probe = Probe::fatal(container)?;
        let log = Log::read(container, Part::Current);
        return Some(probe_cause(container, &probe, &log, "the kubelet kills it because"));
    };

    let lasted = snapshot
        .seconds_since(&exit["startedAt"])
        .saturating_sub(snapshot.seconds_since(&exit["finishedAt"]));
    let recovery_seconds = lasted.saturating_add(lasted / 2).saturating_add(RECOVERY_SECONDS);
    let has_recovered = seconds > recovery_seconds.min(MAX_RECOVERY_SECONDS);
    // These reasons follow a restart of the node.
    let was_lost = matches!(exit.str_field("reason"), "Unknown" | "ContainerStatusUnknown" | "NodeShutdown");
    let was_killed = exit["reason"] == "OOMKilled" || Probe::fatal(container).is_some();
    let is_rare = container.restarts() < 2 || lasted > MAX_RECOVERY_SECONDS;
    if has_recovered || was_lost || (is_rare && !was_killed) {
        return None;
    }

    let cause = Cause::new(text!("it keeps restarting (restarts: {})", container.restarts()));
    Some(cause.because(vec![exit_cause(container, exit)]))
}

fn init_cause(container: &ContainerSubject<'_>, seconds: i64) -> Cause {
    let log = Log::read(container, Part::Current);
    let mut because = causes_from_log(container, &log);
    let is_quiet = !log.ends_with_error();
    if let Some(quote) = because.first_mut()
        && log.key_message().is_some()
        && (is_quiet || seconds < 3 * crate::general::subject::START_SECONDS)
    {
        *quote = quote.clone().note();
    }

    let script = container.command_line().join(" ");
    let is_endless = mentions(&script, &["while true", "while :", "tail -f", "sleep infinity"])
        && !mentions(&script, &["break", "exit"]);
    let is_alone =
        container.pod.containers().iter().filter(|other| other.running_seconds().is_some()).count() == 1;
    let is_server = is_alone
        && crate::connections::sockets::listening(container.pod)
            .iter()
            .flatten()
            .any(|(_, port)| port.protocol == "TCP");
    if is_endless || is_server {
        because.push(
            Cause::new("its command never exits")
                .guess()
                .fix("If it is a sidecar, give it restartPolicy: Always."),
        );
    }

    let what = "it is still running, and the other containers wait for it";
    let cause = if seconds > MAX_INIT_SECONDS {
        Cause::new(what).because(because)
    } else {
        Cause::step(what, because)
    };
    cause.fix("If this persists, read its output.").command(Effect::Inspects, container.logs_command(false))
}
