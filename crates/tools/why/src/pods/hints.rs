//! Relates the error of a container to the part of its spec that causes it.

use crate::connections::sockets;
use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::similar;
use crate::general::log_lines::{mentions, start_of};
use crate::general::logs::Failure;
use crate::general::subject::ContainerSubject;
use crate::pods::{devices, file_errors, permissions, variables};
use crate::snapshot::uses_pvc;
use crate::text::Quoted;

const SHELLS: [&str; 5] = ["sh", "bash", "ash", "dash", "zsh"];

/// The cause of an error in a container's log or in the message of its runtime.
pub fn explain(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    // An error about a file comes before the rules that go by looser words.
    let rules = [
        permissions::refusal,
        failed_bind,
        variables::service_link,
        variables::unexpanded_reference,
        devices::explain,
        file_errors::explain,
        variables::unset_variable,
        variables::secret_with_newline,
        locked_volume,
        wrong_format,
    ];
    rules.into_iter().find_map(|rule| rule(container, Failure { text: start_of(error.text), ..error }))
}

fn is_shell(program: &str) -> bool {
    program.rsplit('/').next().is_some_and(|name| SHELLS.contains(&name))
}

/// Mistakes in how a command is divided into words.
pub fn malformed_command(container: &ContainerSubject<'_>) -> Option<Cause> {
    let cause = match container.command_line()[..] {
        [program, ..] if program.contains(' ') && container.spec["command"].is_array() => Cause::new(text!(
            "its command {} is one word, so the spaces are taken as part of the program's name",
            Quoted::new(program)
        ))
        .fix("Give each argument its own list item, or run the line with sh -c."),
        [flag, ..] if flag.starts_with('-') && container.spec["command"].is_array() => {
            Cause::new(text!("its command replaces the image's entrypoint with the flag {}", flag))
                .fix("Put flags into args.")
        }
        [shell, "-c", script, next, ..] if is_shell(shell) && !script.contains('$') => Cause::new(text!(
            "{} -c runs only its first argument {}, and not {}",
            shell,
            Quoted::new(script),
            Quoted::new(next)
        ))
        .fix("Write the whole script as one argument."),
        [shell, script, ..] if is_shell(shell) && script.contains(' ') => {
            Cause::new(text!("without a separate -c, {} takes its argument for a file name", shell))
                .fix("Add -c as a list item before the script.")
        }
        [program, ref arguments @ ..]
            if !is_shell(program) && arguments.iter().any(|word| ["&&", "|", ">", ";"].contains(word)) =>
        {
            Cause::new("its arguments have shell syntax, but no shell runs them")
                .guess()
                .fix("Run the line with sh -c.")
        }
        _ => return None,
    };
    Some(cause)
}

fn failed_bind(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    let pod = container.pod;
    let is_on_host = pod.spec()["hostNetwork"] == true;

    // With a path, it is a Unix socket.
    let is_bind = mentions(error.text, &["bind", "listen"]) || error.frame.contains("bind(");
    if is_bind
        && mentions(error.text, &["permission denied", "eacces"])
        && file_errors::named_paths(error.text).is_empty()
    {
        if error.needs_match && !sockets::declared(pod).iter().any(|(_, port)| port.number < 1024) {
            return None;
        }
        let cause = Cause::new(
            "a port below 1024 needs root and the capability NET_BIND_SERVICE, which its securityContext takes away",
        );
        return Some(cause.of_kind(CauseKind::LowPort).fix(if is_on_host {
            "Listen on a higher port, or run it as root with that capability."
        } else {
            "Listen on a higher port, or set the pod's sysctl net.ipv4.ip_unprivileged_port_start to 0."
        }));
    }

    // A client's user name may be "already in use" too.
    let is_taken = mentions(error.text, &["address already in use", "address in use", "eaddrinuse"])
        || (mentions(error.text, &["already in use"]) && mentions(error.text, &["port"]));
    if !is_taken {
        return None;
    }

    if is_on_host {
        let cause = Cause::new("with hostNetwork it shares the node's ports, and this one is taken");
        return Some(cause.of_kind(CauseKind::PortInUse).fix("Use another port, or remove hostNetwork."));
    }

    let containers = pod.containers();
    let other = containers
        .iter()
        .find(|other| other.name() != container.name() && other.running_seconds().is_some())?;
    let ports: Vec<String> =
        sockets::listening(pod).iter().flatten().map(|(_, port)| port.to_string()).collect();
    let port = if ports.is_empty() { "that port".into() } else { text!("port {}", similar::list(&ports)) };

    let cause = Cause::new(text!(
        "the containers of a pod share their ports, and another one ({}) listens on {}",
        other.name(),
        port
    ));
    Some(cause.of_kind(CauseKind::PortInUse).fix("Give each container its own port."))
}

/// A database that finds its files locked, because another pod has the same volume.
fn locked_volume(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    // A database also reports the locks for which its clients wait.
    let names_volume =
        file_errors::named_paths(error.text).iter().any(|path| container.mount_containing(path).is_some());
    if (error.needs_match && !names_volume)
        || !mentions(error.text, &[" lock", ".lock", "another process", "already running"])
    {
        return None;
    }

    let pod = container.pod;
    let claim = container
        .mounts()
        .iter()
        .find_map(|mount| container.volume_of(mount)["persistentVolumeClaim"]["claimName"].as_str())?;
    let holder = pod.snapshot.pods.iter().find(|other| {
        other.metadata.name.as_deref() != Some(pod.name())
            && pod_rules::status::is_ready(*other)
            && uses_pvc(other, claim)
    })?;

    let cause = Cause::new(text!(
        "Pod {} holds that lock: it uses the same PVC {}",
        holder.metadata.name.as_deref()?,
        claim
    ));
    Some(cause.of_kind(CauseKind::LockedVolume).guess().fix("Use the strategy Recreate with one replica, so that the old pod stops first, or a StatefulSet with a PVC for each pod."))
}

fn wrong_format(_: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    if !mentions(error.text, &["exec format error"]) {
        return None;
    }

    let cause =
        Cause::new("its program is built for another CPU architecture, or is a script without a #! line");
    Some(cause.fix("Build the image for the node's platform, or add that line."))
}
