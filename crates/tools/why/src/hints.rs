//! Relates the error of a container to the part of its spec that causes it.

use api_machinery::value_ext::ValueExt;
use serde_json::json;

use crate::explanation::Cause;
use crate::logs::{self, mentions};
use crate::remedy::Effect;
use crate::snapshot::{MAX_PARTS, uses_pvc};
use crate::sources::{self, SECRET};
use crate::subject::ContainerSubject;
use crate::text::{Quoted, Text};
use crate::{dependencies, file_errors, permissions, similar, sockets};

const SHELLS: [&str; 5] = ["sh", "bash", "ash", "dash", "zsh"];
/// Parts of an error about an environment variable that is not set.
const UNSET_VARIABLE: [&str; 11] = [
    "not set",
    "unset",
    "missing",
    "required",
    "must",
    "keyerror",
    "defined",
    "empty",
    "specif",
    "placeholder",
    "variable",
];
const FAILED_AUTHENTICATION: [&str; 9] =
    ["auth", "password", "access denied", "credential", "401", "token", "login", "api key", "header"];

/// The cause of an error in a container's log or in the message of its runtime.
pub fn explain(container: &ContainerSubject<'_>, error: &str) -> Option<Cause> {
    let rules = [
        permissions::refusal,
        failed_bind,
        service_link,
        unexpanded_reference,
        unset_variable,
        secret_with_newline,
        locked_volume,
        crate::devices::explain,
        file_errors::explain,
        wrong_format,
    ];
    rules.into_iter().find_map(|rule| rule(container, logs::start_of(error)))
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

fn failed_bind(container: &ContainerSubject<'_>, error: &str) -> Option<Cause> {
    let pod = container.pod;
    if mentions(error, &["bind", "listen"]) && mentions(error, &["permission denied", "eacces"]) {
        let cause = Cause::new(
            "a port below 1024 needs root and the capability NET_BIND_SERVICE, which its securityContext takes away",
        );
        return Some(cause.fix(
            "Listen on a higher port, or set the pod's sysctl net.ipv4.ip_unprivileged_port_start to 0.",
        ));
    }
    if !mentions(error, &["already in use", "address in use", "eaddrinuse"]) {
        return None;
    }

    if pod.spec()["hostNetwork"] == true {
        return Some(
            Cause::new("with hostNetwork it shares the node's ports, and this one is taken")
                .fix("Use another port, or remove hostNetwork."),
        );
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
    Some(cause.fix("Give each container its own port."))
}

/// Each Service defines `NAME_PORT=tcp://...` in every pod, which collides with applications' own variables.
fn service_link(container: &ContainerSubject<'_>, error: &str) -> Option<Cause> {
    let pod = container.pod;
    let service = pod.snapshot.services.iter().find(|service| {
        let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_ref());
        address.is_some_and(|address| error.contains(&format!("tcp://{address}:")))
    })?;

    let name = service.metadata.name.as_deref()?;
    let variable = format!("{}_PORT", name.to_uppercase().replace('-', "_"));
    let cause = Cause::new(text!(
        "Kubernetes sets {} to that URL, because there is a Service named {}",
        variable,
        name
    ));
    Some(pod.with_patch(
        cause.fix("Set enableServiceLinks to false, which removes the variables of all other Services too."),
        Effect::Fixes,
        &json!({"enableServiceLinks": false}),
    ))
}

fn variable_name(text: &str) -> &str {
    let rest = text.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric() || letter == '_');
    &text[..text.len() - rest.len()]
}

fn unexpanded_reference(container: &ContainerSubject<'_>, error: &str) -> Option<Cause> {
    let env = container.spec.array_field("env");
    let mut texts = container.command_line();
    texts.extend(env.iter().map(|variable| variable.str_field("value")));

    for rest in error.split('$').skip(1).take(MAX_PARTS) {
        let name = variable_name(rest.trim_start_matches(['(', '{']));
        let is_written = |opening: &str| {
            !name.is_empty() && texts.iter().any(|text| text.contains(&format!("${opening}{name}")))
        };

        if rest.starts_with('(') && is_written("(") {
            let is_defined = env.iter().any(|variable| variable["name"] == name);
            let reason = Text::from(if is_defined { "is defined later in env" } else { "is not defined" });
            return Some(
                Cause::new(text!("$({}) is not expanded, because {} {}", name, name, reason))
                    .fix("Define it before the entry that uses it."),
            );
        }
        if is_written("") || is_written("{") {
            let cause = Cause::new(text!("${} is not expanded: that is shell syntax", name));
            return Some(cause.fix("Write it as $(NAME)."));
        }
    }
    None
}

/// A variable that refers to a later one. The application need not report that.
pub fn forward_reference(container: &ContainerSubject<'_>) -> Option<Cause> {
    // The variable may also be defined through `envFrom`.
    if container.spec["envFrom"].is_array() {
        return None;
    }

    let env = container.spec.array_field("env");
    env.iter().take(MAX_PARTS).enumerate().find_map(|(index, variable)| {
        let value = variable.str_field("value").replace("$$", "");
        let mut names = value.split("$(").skip(1).take(MAX_PARTS).map(variable_name);
        let later = names.find(|name| env.iter().position(|other| other["name"] == *name) > Some(index))?;
        let cause = text!(
            "$({}) in {} is not expanded, because {} is defined later in env",
            later,
            variable.str_field("name"),
            later
        );
        Some(Cause::new(cause).fix("Define it before the entry that uses it."))
    })
}

/// The word of an error that looks most like the name of an environment variable.
fn named_variable(error: &str) -> Option<&str> {
    let words = error.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let names: Vec<&str> = words
        .filter(|word| {
            word.starts_with(|letter: char| letter.is_ascii_uppercase()) && *word == word.to_uppercase()
        })
        .collect();

    // Without an underscore, only its place tells it from a word such as ERROR.
    if let Some(name) = names.iter().take(MAX_PARTS).find(|name| is_subject_of(error, name)) {
        return Some(name);
    }
    names.into_iter().find(|name| name.contains('_'))
}

fn is_subject_of(error: &str, name: &str) -> bool {
    let after = [" is not set", " not set", " must be set", " is unset", ": parameter"];
    let before = ["variable ", "KeyError: '"];
    after.iter().any(|rest| error.contains(&format!("{name}{rest}")))
        || before.iter().any(|start| error.contains(&format!("{start}{name}")))
}

/// A database that finds its files locked, because another pod has the same volume.
fn locked_volume(container: &ContainerSubject<'_>, error: &str) -> Option<Cause> {
    if !mentions(error, &[" lock", ".lock", "another process", "already running"]) {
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
    Some(cause.guess().fix("Use the strategy Recreate with one replica, so that the old pod stops first, or a StatefulSet with a PVC for each pod."))
}

fn unset_variable(container: &ContainerSubject<'_>, error: &str) -> Option<Cause> {
    if !mentions(error, &UNSET_VARIABLE) {
        return None;
    }
    let wanted = named_variable(error)?;

    let pod = container.pod;
    let mut defined = dependencies::environment(container);
    let mut because = Vec::new();
    for source in sources::of_environment(container.spec) {
        if let Some(cause) = sources::unresolved(pod.snapshot, pod.namespace(), &source) {
            if source.key.is_empty() || source.variable == Some(wanted) {
                because.push(Cause::new("an optional reference is skipped").because(vec![cause]));
            }
            continue;
        }

        // Without the keys, nothing can be said.
        let object = source.kind.get(pod.snapshot, pod.namespace(), source.name)?;
        let used = sources::entries(&object).into_iter().filter(|(key, _)| source.uses_key(key));
        for (key, value) in used.take(dependencies::MAX_VARIABLES) {
            defined.entry(source.variable_of(key)?).or_insert_with(|| logs::start_of(value).to_owned());
            if value.contains(&format!("{wanted}=")) {
                let cause =
                    Cause::new(text!("{} has it inside the file {}, and not as a key", source.label(), key));
                because.push(cause.fix("Create it with --from-env-file instead of --from-file."));
            }
        }
    }

    let mut env = container.spec.array_field("env").iter();
    let is_downward = env.any(|variable| variable["name"] == wanted && variable["valueFrom"].is_object())
        && because.is_empty();
    match defined.get(wanted) {
        Some(value) if value.is_empty() => {
            return Some(Cause::new(text!("its environment variable {} is empty", wanted)));
        }
        Some(_) => return None,
        None if is_downward => return None,
        None => {}
    }

    let names: Vec<&str> = defined.keys().map(String::as_str).collect();
    if let Some(similar) = similar::closest(wanted, &names) {
        because.push(Cause::new(text!("{} was meant to be it", similar)).guess());
    }
    let cause = Cause::new(text!("its environment has no {}; it sets: {}", wanted, similar::list(&names)));
    Some(cause.because(because).fix("Set that variable in the container's env."))
}

/// `echo password | base64` encodes a newline too.
fn secret_with_newline(container: &ContainerSubject<'_>, error: &str) -> Option<Cause> {
    if !mentions(error, &FAILED_AUTHENTICATION) {
        return None;
    }

    let pod = container.pod;
    for source in sources::of_environment(container.spec).iter().filter(|source| source.kind == SECRET) {
        let secret = SECRET.get(pod.snapshot, pod.namespace(), source.name).unwrap_or_default();
        for (key, encoded) in sources::entries(&secret).into_iter().filter(|(key, _)| source.uses_key(key)) {
            let k8s_openapi::ByteString(value) = serde_json::from_value(encoded.into()).ok()?;
            if value.strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n')) {
                let cause = Cause::new(text!(
                    "the trailing newline in key {} of {} is not meant to be there",
                    key,
                    source.label()
                ));
                return Some(cause.guess().fix("Encode the value with `echo -n`, or use stringData."));
            }
        }
    }
    None
}

fn wrong_format(_: &ContainerSubject<'_>, error: &str) -> Option<Cause> {
    if !mentions(error, &["exec format error"]) {
        return None;
    }

    let cause =
        Cause::new("its program is built for another CPU architecture, or is a script without a #! line");
    Some(cause.fix("Build the image for the node's platform, or add that line."))
}
