//! Explains why a container lacks a device or a GPU, or may not use it.

use std::path::Path;

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::Cause;
use crate::general::log_lines::mentions;
use crate::general::logs::Failure;
use crate::general::subject::ContainerSubject;
use crate::pods::file_errors::named_paths;
use crate::snapshot::event_text;

/// What every container has below /dev. An error about one of these is not about a device of the node.
const STANDARD_ENTRIES: [&str; 16] = [
    "fd",
    "full",
    "hugepages",
    "log",
    "mqueue",
    "null",
    "ptmx",
    "pts",
    "random",
    "shm",
    "stderr",
    "stdin",
    "stdout",
    "termination-log",
    "tty",
    "urandom",
];
/// How CUDA programs, PyTorch and NVIDIA's device plugin report that the driver's files are not in the container.
const MISSING_NVIDIA_DRIVER: [&str; 7] = [
    "libcuda.so",
    "libnvidia-ml.so",
    "nvidia-smi: not found",
    "nvidia-smi: command not found",
    "\"nvidia-smi\": executable file not found",
    "found no nvidia driver",
    "could not load nvml",
];
const UNPLUGGED_FIX: &str = "Plug the device into its node, or load its driver. If it has come back under another name, use its \
    link in /dev/serial/by-id or /dev/disk/by-id.";
const OLD_RUNTIME_FIX: &str =
    "Upgrade the node's containerd and leave CDI enabled, or change the node to --container-runtime builtin.";

/// A part of the message of a runtime or the kubelet, and what helps. The first match applies.
const RUNTIME_FIXES: [(&str, &str); 8] = [
    (
        "no runtime for",
        "Install that handler's runtime on the node, such as NVIDIA's Container Toolkit, and restart Skiff there. If only other \
         nodes have it, give the pod a nodeSelector.",
    ),
    ("no runtime binary found", "Install runc on the node: NVIDIA's runtime needs it to start containers."),
    (
        "unresolvable CDI devices",
        "Generate the CDI specification of that device on the node, in /etc/cdi. For NVIDIA, `nvidia-ctk cdi generate` does that.",
    ),
    ("NVML", "Install or load NVIDIA's driver on the node. `nvidia-smi` must work there."),
    ("does not support CDI devices", OLD_RUNTIME_FIX),
    ("CDI devices need enable_cdi", OLD_RUNTIME_FIX),
    ("failed to read the device", UNPLUGGED_FIX),
    // containerd's words for the same.
    ("stat /dev/", UNPLUGGED_FIX),
];

/// What helps if a sandbox or container cannot be created because of its devices or its RuntimeClass.
pub fn runtime_fix(message: &str) -> Option<&'static str> {
    RUNTIME_FIXES.iter().find(|(part, _)| message.contains(part)).map(|(_, fix)| *fix)
}

/// The kubelet's warning that a running container was started without a device.
pub fn started_without(container: &ContainerSubject<'_>, running_seconds: i64) -> Option<Cause> {
    /// The warning precedes the start by the time that creating the container takes.
    const MAX_CREATION_SECONDS: i64 = 10;

    let pod = container.pod;
    let event = pod
        .snapshot
        .latest_warning(pod.uid(), |reason| matches!(reason, "DeviceMissing" | "CDIDevicesIgnored"))?;
    if pod.snapshot.event_age(event) > running_seconds.saturating_add(MAX_CREATION_SECONDS) {
        return None;
    }

    // Notes, since the application may do without.
    let text = event_text(event);
    if event.reason.as_deref() == Some("CDIDevicesIgnored") {
        let own_event = container.event("device plugin")?;
        let cause = Cause::new(text!("its runtime ignores CDI devices: {}", event_text(own_event)));
        return Some(cause.fix(OLD_RUNTIME_FIX).note());
    }

    let is_affected = |mount: &Value| {
        let path = container.volume_of(mount).str_at("/hostPath/path");
        !path.is_empty() && text.contains(&format!("device {path} "))
    };
    if !container.mounts().iter().any(is_affected) {
        return None;
    }
    let cause = Cause::new(text!("it was started without a device: {}", text));
    Some(cause.fix("If it needs the device, plug that in and restart the container.").note())
}

/// The cause of an error in a container's log that concerns a device.
pub fn explain(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    // Many programs look for a GPU or a device, and do without.
    let may_need_device = !error.needs_match || requests_devices(container);
    if mentions(error.text, &MISSING_NVIDIA_DRIVER) {
        return may_need_device.then(|| missing_nvidia_driver(container));
    }

    let paths = named_paths(error.text).into_iter();
    let mut paths = paths.filter(|path| may_need_device || container.mount_containing(path).is_some());
    paths.find_map(|path| explain_path(container, error.text, path))
}

fn explain_path(container: &ContainerSubject<'_>, line: &str, path: &str) -> Option<Cause> {
    let mount = container.mount_containing(path);
    let volume = mount.map_or(&Value::Null, |mount| container.volume_of(mount));
    let host_path = volume.str_at("/hostPath/path");
    let is_from_host = is_device(host_path)
        || matches!(volume.str_at("/hostPath/type"), "CharDevice" | "BlockDevice")
        || (Path::new(host_path) == Path::new("/dev") && is_device(path));
    if !is_from_host && (mount.is_some() || !is_device(path)) {
        return None;
    }

    if mentions(line, &["not permitted", "eperm"]) && is_from_host && container.security("privileged") != true
    {
        let cause = Cause::new(text!(
            "the hostPath {} shows it the device, but only a privileged container may open a device from a hostPath",
            host_path
        ));
        Some(cause.fix(
            "Request the device from a device plugin. Setting privileged: true works too, but gives the container control of its node.",
        ))
    } else if mentions(line, &["permission denied", "eacces"]) {
        Some(denied(container, path, is_from_host))
    } else if is_from_host && mentions(line, &["is a directory", "eisdir"]) {
        let cause = Cause::new(text!(
            "the device {} was missing on the node when the container started, so a directory took its place",
            host_path
        ));
        Some(cause.fix(
            "If that path is an empty directory on the node, remove it. Then plug the device in, and give the hostPath the type \
             CharDevice or BlockDevice, so that the container waits for it.",
        ))
    } else if mentions(line, &["no such file", "no such device", "enoent", "enodev", "does not exist"]) {
        Some(missing(container, path, is_from_host))
    } else {
        None
    }
}

fn is_device(path: &str) -> bool {
    let entry = Path::new(path).strip_prefix("/dev").ok().and_then(|below| below.iter().next());
    entry.is_some_and(|entry| !STANDARD_ENTRIES.iter().any(|standard| entry == *standard))
}

/// Only the resources of device plugins and DRA drivers have a domain.
fn requests_devices(container: &ContainerSubject<'_>) -> bool {
    let resources = &container.spec["resources"];
    let mut names = resources["limits"].as_object().into_iter().flat_map(|limits| limits.keys());
    names.any(|name| name.contains('/')) || !resources.array_field("claims").is_empty()
}

fn denied(container: &ContainerSubject<'_>, path: &str, is_from_host: bool) -> Cause {
    let cause = match container.security("runAsUser").as_i64() {
        Some(user) if user != 0 => Cause::new(text!(
            "it runs as user {}, who is not in the group that owns the device {}",
            user,
            path
        )),
        _ => Cause::new(text!("its process is not in the group that owns the device {}", path)).guess(),
    };
    cause.fix(if is_from_host {
        "Add that group's number, which `ls -ln` shows on the node, to the pod's securityContext.supplementalGroups."
    } else {
        "Add that group's number, which `ls -ln` shows on the node, to the pod's securityContext.supplementalGroups. Or start the \
         node with --nonroot-devices, which gives devices to runAsUser."
    })
}

fn missing(container: &ContainerSubject<'_>, path: &str, is_from_host: bool) -> Cause {
    if is_from_host || container.security("privileged") == true {
        let cause = Cause::new(text!("the device {} is not on its node, or was not when it started", path));
        return cause.guess().fix(UNPLUGGED_FIX);
    }
    if requests_devices(container) {
        let cause = Cause::new(text!("the devices that it requests do not include {}", path));
        return cause.guess().fix("Compare that path with the configuration of the device plugin.");
    }
    Cause::new(text!("it neither requests a device nor mounts {}", path))
        .guess()
        .fix("Request the device from a device plugin in resources.limits.")
}

fn missing_nvidia_driver(container: &ContainerSubject<'_>) -> Cause {
    if container.pod.spec().str_field("runtimeClassName").is_empty() {
        return Cause::new("it has no runtimeClassName, so NVIDIA's runtime does not add the driver's files")
            .guess()
            .fix(
                "Set the pod's runtimeClassName to nvidia, or start the node with --default-runtime nvidia.",
            );
    }
    if !requests_devices(container) {
        return Cause::new("it requests no GPU").guess().fix("Add nvidia.com/gpu to its resources.limits.");
    }
    Cause::new("NVIDIA's runtime has not added that part of the driver")
        .guess()
        .fix("Check that `nvidia-smi` works on the node, and that NVIDIA_DRIVER_CAPABILITIES has compute and utility.")
}
