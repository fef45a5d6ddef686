//! Relates the error of a container to its environment variables.

use api_machinery::value_ext::ValueExt;
use serde_json::json;

use crate::connections::dependencies;
use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::remedy::Effect;
use crate::explanation::similar;
use crate::general::log_lines::{self, mentions};
use crate::general::logs::Failure;
use crate::general::sources::{self, SECRET};
use crate::general::subject::ContainerSubject;
use crate::snapshot::MAX_PARTS;
use crate::text::Text;

/// Parts of an error about an environment variable that is not set.
const UNSET_VARIABLE: [&str; 12] = [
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
    "notpresent",
];
const FAILED_AUTHENTICATION: [&str; 9] =
    ["auth", "password", "access denied", "credential", "401", "token", "login", "api key", "header"];

/// Each Service defines `NAME_PORT=tcp://...` in every pod, which collides with applications' own variables.
pub fn service_link(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    // Some clients write addresses in that form, and some programs print their environment.
    if log_lines::is_failed_connection(error.text)
        || (error.text.contains("=tcp://") && !error.text.contains(' '))
    {
        return None;
    }

    let pod = container.pod;
    let service = pod.snapshot.services.iter().find(|service| {
        let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_ref());
        address.is_some_and(|address| error.text.contains(&format!("tcp://{address}:")))
    })?;

    let name = service.metadata.name.as_deref()?;
    let variable = format!("{}_PORT", name.to_uppercase().replace('-', "_"));
    let cause = Cause::new(text!(
        "Kubernetes sets {} to that URL, because there is a Service named {}",
        variable,
        name
    ));
    Some(
        pod.with_patch(
            cause.of_kind(CauseKind::ServiceLink).fix(
                "Set enableServiceLinks to false, which removes the variables of all other Services too.",
            ),
            Effect::Fixes,
            &json!({"enableServiceLinks": false}),
        ),
    )
}

fn variable_name(text: &str) -> &str {
    let rest = text.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric() || letter == '_');
    &text[..text.len() - rest.len()]
}

pub fn unexpanded_reference(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    let env = container.spec.array_field("env");
    let mut texts = container.command_line();
    texts.extend(env.iter().map(|variable| variable.str_field("value")));

    for rest in error.text.split('$').skip(1).take(MAX_PARTS) {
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
            // Node's codes of errors have the same form.
            word.starts_with(|letter: char| letter.is_ascii_uppercase())
                && *word == word.to_uppercase()
                && !word.starts_with("ERR_")
        })
        .collect();

    // Without an underscore, only its place tells it from a word such as ERROR.
    if let Some(name) = names.iter().take(MAX_PARTS).find(|name| is_subject_of(error, name)) {
        return Some(name);
    }
    names.into_iter().find(|name| name.contains('_'))
}

fn is_subject_of(error: &str, name: &str) -> bool {
    let after =
        [" is not set", " not set", " must be set", " is unset", ": parameter", ": unbound", " is required"];
    let before = ["variable ", "KeyError: '", "key not found: \""];
    after.iter().any(|rest| error.contains(&format!("{name}{rest}")))
        || before.iter().any(|start| error.contains(&format!("{start}{name}")))
}

pub fn unset_variable(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    if !mentions(error.text, &UNSET_VARIABLE) {
        return None;
    }
    let wanted = named_variable(error.text)?;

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
            defined.entry(source.variable_of(key)?).or_insert_with(|| log_lines::start_of(value).to_owned());
            if value.contains(&format!("{wanted}=")) {
                let cause =
                    Cause::new(text!("{} has it inside the file {}, and not as a key", source.label(), key));
                because.push(
                    pod.then_restart(cause.fix("Create it with --from-env-file instead of --from-file.")),
                );
            }
        }
    }

    let mut env = container.spec.array_field("env").iter();
    let is_downward = env.any(|variable| variable["name"] == wanted && variable["valueFrom"].is_object())
        && because.is_empty();
    match defined.get(wanted) {
        Some(value) if value.is_empty() => {
            return Some(
                Cause::new(text!("its environment variable {} is empty", wanted))
                    .of_kind(CauseKind::UnsetVariable),
            );
        }
        Some(_) => return None,
        None if is_downward => return None,
        None => {}
    }

    let names: Vec<&str> = defined.keys().map(String::as_str).collect();
    if let Some(similar) = similar::closest(wanted, &names) {
        because.push(Cause::new(text!("{} was meant to be it", similar)).guess());
    }

    // The word may as well be a client's missing field or header.
    let is_sure = mentions(error.text, &["environment", "env var", "not set", "must be set"])
        && mentions(error.text, &["error", "fatal"]);
    if error.needs_match && because.is_empty() && !is_sure {
        return None;
    }

    let cause = Cause::new(text!("its environment has no {}", wanted))
        .listing(text!("it sets: {}", similar::list(&names)));
    Some(
        cause
            .of_kind(CauseKind::UnsetVariable)
            .because(because)
            .fix("Set that variable in the container's env."),
    )
}

/// `echo password | base64` encodes a newline too.
pub fn secret_with_newline(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    if !mentions(error.text, &FAILED_AUTHENTICATION) {
        return None;
    }

    let pod = container.pod;
    for source in sources::of_environment(container.spec).iter().filter(|source| source.kind == SECRET) {
        let secret = SECRET.get(pod.snapshot, pod.namespace(), source.name).unwrap_or_default();
        for (key, encoded) in sources::entries(&secret).into_iter().filter(|(key, _)| source.uses_key(key)) {
            let k8s_openapi::ByteString(value) = serde_json::from_value(encoded.into()).ok()?;
            let has_newline = value.strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n'));
            if !has_newline
                || (error.needs_match && !concerns(container, error.text, &source.variable_of(key)?))
            {
                continue;
            }

            let cause = Cause::new(text!(
                "the trailing newline in key {} of {} is not meant to be there",
                key,
                source.label()
            ));
            let cause = cause.of_kind(CauseKind::SecretNewline).guess();
            return Some(pod.then_restart(cause.fix("Encode the value with `echo -n`, or use stringData.")));
        }
    }
    None
}

/// Whether an error names a variable, or the value of a related one, as that of `DB_USER` is related to `DB_PASSWORD`.
fn concerns(container: &ContainerSubject<'_>, error: &str, variable: &str) -> bool {
    // HTTP clients refuse a newline before they send it.
    if error.contains(variable) || mentions(error, &["invalid header", "invalid character in header"]) {
        return true;
    }

    let prefix = variable.rsplit_once('_').map_or("", |(prefix, _)| prefix);
    let words =
        Vec::from_iter(error.split(|letter: char| !letter.is_alphanumeric() && !"-_.".contains(letter)));
    let variables = dependencies::environment(container);
    let mut related = variables.iter().filter(|(name, _)| name.starts_with(prefix));
    related.any(|(_, value)| value.contains(char::is_alphabetic) && words.contains(&value.as_str()))
}
