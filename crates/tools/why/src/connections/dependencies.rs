//! What a container connects to, by its settings and its log, and what is in the way.

use std::collections::BTreeMap;

use api_machinery::value_ext::ValueExt;
use small_code::StableSort;

use crate::connections::addresses::{self, Address};
use crate::connections::route::{Route, services_in};
use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::general::log_lines::mentions;
use crate::general::logs::Log;
use crate::general::sources::{self, CONFIG_MAP};
use crate::general::subject::ContainerSubject;
use crate::snapshot::MAX_PARTS;
use crate::text::{Piece, Text};

/// The most addresses of one container that are followed.
const MAX_ADDRESSES: usize = 8;
/// Endings of variables whose whole value is a host.
const HOST_VARIABLES: [&str; 7] = ["HOST", "HOSTNAME", "SERVER", "ADDR", "ADDRESS", "ENDPOINT", "UPSTREAM"];
/// Parts of the names of variables whose address the container does not connect to.
const OTHER_ADDRESSES: [&str; 9] =
    ["listen", "bind", "advertise", "public", "external", "origin", "redirect", "no_proxy", "image"];
/// Longer values are no addresses, and would only inflate what refers to them.
const MAX_VALUE_BYTES: usize = 1024;
const MAX_EXPANDED_BYTES: usize = 64 << 10;
/// The most of an environment that is read. References and `envFrom` can multiply it.
pub const MAX_VARIABLES: usize = 1000;
const MAX_ENVIRONMENT_BYTES: usize = 1 << 20;
/// The most addresses that are collected before those to follow are chosen.
const MAX_CANDIDATES: usize = 1000;

/// How sure it is that the container is affected by what it cannot reach.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Symptom {
    /// It seems healthy.
    None,
    /// It fails, or waits, for a reason that it does not name.
    Unexplained,
    /// It fails, and its log reports a failed connection.
    FailedConnection,
    /// It seems healthy, but its log reports a failed connection, which may be that of a client.
    LoggedConnection,
}

/// Where an address was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressOrigin {
    /// In the environment variable of this name.
    Variable(String),
    /// In the command or its arguments.
    Command,
    /// In the command of the readiness probe.
    ReadinessProbe,
    /// In a file of the ConfigMap with this label.
    File(Text),
    /// In an error.
    Log,
}

impl Piece for AddressOrigin {
    fn add_to(&self, text: &mut Text) {
        let phrase = match self {
            AddressOrigin::Variable(name) => text!("from {}", name),
            AddressOrigin::Command => "from its command".into(),
            AddressOrigin::ReadinessProbe => "from its readiness probe".into(),
            AddressOrigin::File(source) => text!("from {}", source),
            AddressOrigin::Log => "from its log".into(),
        };
        phrase.add_to(text);
    }
}

/// A container's environment, without the values of Secrets.
pub fn environment(container: &ContainerSubject<'_>) -> BTreeMap<String, String> {
    let pod = container.pod;
    let mut variables = BTreeMap::new();
    let mut bytes = 0;
    for source in sources::of_environment(container.spec).iter().filter(|source| source.kind == CONFIG_MAP) {
        let object = CONFIG_MAP.get(pod.snapshot, pod.namespace(), source.name).unwrap_or_default();
        for (key, value) in sources::entries(&object).into_iter().filter(|(key, _)| source.uses_key(key)) {
            if variables.len() >= MAX_VARIABLES || bytes > MAX_ENVIRONMENT_BYTES {
                break;
            }
            bytes += value.len();
            if let Some(name) = source.variable_of(key) {
                variables.insert(name, value.to_owned());
            }
        }
    }

    for variable in container.spec.array_field("env").iter().take(MAX_VARIABLES) {
        let Some(value) = variable["value"].as_str() else { continue };
        let value = if bytes > MAX_ENVIRONMENT_BYTES { value.to_owned() } else { expand(value, &variables) };
        bytes += value.len();
        variables.insert(variable.str_field("name").to_owned(), value);
    }
    variables
}

/// Replaces `$NAME`, `${NAME}` and `$(NAME)`.
fn expand(text: &str, variables: &BTreeMap<String, String>) -> String {
    let mut parts = text.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let inner = part.strip_prefix(['{', '(']).unwrap_or(part);
        let rest = inner.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric() || letter == '_');
        match variables.get(&inner[..inner.len() - rest.len()]) {
            Some(value) if value.len() <= MAX_VALUE_BYTES && expanded.len() <= MAX_EXPANDED_BYTES => {
                let rest = if inner.len() < part.len() {
                    rest.strip_prefix(['}', ')']).unwrap_or(rest)
                } else {
                    rest
                };
                expanded.extend([value, rest]);
            }
            _ => expanded.extend(["$", part]),
        }
    }
    expanded
}

/// The addresses in a container's settings, each with the place where it is set.
fn configured_addresses(container: &ContainerSubject<'_>, symptom: Symptom) -> Vec<(Address, AddressOrigin)> {
    let variables = environment(container);
    let mut found = Vec::new();
    for (name, value) in variables.iter().filter(|(name, _)| !mentions(name, &OTHER_ADDRESSES)) {
        let mut addresses = addresses::find(value);
        if let Some(prefix) = HOST_VARIABLES.iter().find_map(|ending| name.strip_suffix(ending))
            && addresses.is_empty()
        {
            let port = variables.get(&format!("{prefix}PORT")).and_then(|port| port.parse().ok());
            addresses.extend(Address::parse(value).map(|address| Address { port, ..address }));
        }
        found.extend(addresses.into_iter().map(|address| (address, AddressOrigin::Variable(name.clone()))));
        found.truncate(MAX_CANDIDATES);
    }

    let mut add = |text: &str, origin: AddressOrigin| {
        found.extend(
            addresses::find(&expand(text, &variables)).into_iter().map(|address| (address, origin.clone())),
        );
        found.truncate(MAX_CANDIDATES);
    };
    add(&container.command_line().join(" "), AddressOrigin::Command);
    let probe: Vec<&str> =
        container.spec.array_at("/readinessProbe/exec/command").iter().map(ValueExt::str_or_empty).collect();
    add(&probe.join(" "), AddressOrigin::ReadinessProbe);

    let pod = container.pod;
    let mounted = container.mounts().iter().flat_map(|mount| sources::of_volume(container.volume_of(mount)));
    for source in mounted.filter(|source| source.kind == CONFIG_MAP).take(MAX_PARTS) {
        let object = CONFIG_MAP.get(pod.snapshot, pod.namespace(), source.name).unwrap_or_default();
        for (_, file) in sources::entries(&object).into_iter().filter(|(key, _)| source.uses_key(key)) {
            // Files hold all kinds of text, so without a symptom only a proxy's backends count.
            let lines = file.lines().filter(|line| {
                !line.trim_start().starts_with('#') && (symptom != Symptom::None || line.contains("_pass "))
            });
            add(&lines.collect::<Vec<_>>().join("\n"), AddressOrigin::File(source.label()));
        }
    }
    found
}

/// The first addresses in a container's settings, including all lines of its files.
pub fn all_configured(container: &ContainerSubject<'_>) -> Vec<(Address, AddressOrigin)> {
    let mut addresses = configured_addresses(container, Symptom::Unexplained);
    addresses.truncate(MAX_PARTS);
    addresses
}

/// The connections of a container that cannot work.
pub fn failures(container: &ContainerSubject<'_>, log: &Log, symptom: Symptom) -> Vec<Cause> {
    let has_failed = matches!(symptom, Symptom::FailedConnection | Symptom::LoggedConnection);
    let errors = if has_failed { log.connection_errors() } else { String::new() };
    let mut candidates = configured_addresses(container, symptom);
    candidates
        .extend(addresses::find_in_error(&errors).into_iter().map(|address| (address, AddressOrigin::Log)));

    // If the log names a host, other addresses are beside the point.
    let is_named = |address: &Address| {
        if address.is_local() {
            mentions(&errors, &["localhost", "127.0.0.1", "::1"])
        } else {
            errors.to_lowercase().contains(&address.host)
        }
    };
    if candidates.iter().any(|(address, _)| is_named(address) && !address.is_ip()) {
        candidates.retain(|(address, _)| is_named(address));
    }

    // What the log names comes first, so that many settings do not push it out.
    candidates.stable_sort_by_key(|(address, _)| !is_named(address));
    candidates.truncate(MAX_ADDRESSES);

    let mut causes: Vec<Cause> = Vec::new();
    for (address, origin) in candidates.iter().take_while(|_| container.pod.snapshot.has_time()) {
        let has_port_elsewhere = address.port.is_none()
            && candidates.iter().any(|(other, _)| other.host == address.host && other.port.is_some());
        // It may as well be the address on which the container listens.
        if has_port_elsewhere
            || (address.is_local() && !has_failed)
            || (address.is_local() && symptom == Symptom::LoggedConnection && !is_named(address))
            || address.host == container.pod.name()
        {
            continue;
        }

        let route = Route::to_address(container.pod, address);
        let is_affected = match symptom {
            Symptom::None => false,
            Symptom::Unexplained | Symptom::FailedConnection => true,
            // Many applications mention once that something optional is absent. A name that is in no setting may come from a
            // client, or be a library's default.
            Symptom::LoggedConnection => {
                let is_outside = !address.is_local() && address.host.contains('.');
                (container.restarts() > 0 || log.repeats_errors())
                    && is_named(address)
                    && (*origin != AddressOrigin::Log || is_outside)
            }
        };
        let is_plausible = is_affected || route.is_target_known;
        if route.obstacles.is_empty()
            || !is_plausible
            || causes.iter().any(|cause| cause.because == route.obstacles)
        {
            continue;
        }
        // A Service that is down reports that itself.
        if symptom == Symptom::None && !route.obstacles.iter().any(Cause::is_problem) {
            continue;
        }

        let cause = Cause::summary(text!("it cannot reach {} ({})", address, origin), route.obstacles);
        causes.push(Cause { kind: CauseKind::Unreachable, is_guess: !has_failed, ..cause });
    }

    if causes.is_empty() && symptom == Symptom::Unexplained {
        causes.extend(blocked_api_server(container));
    }
    if causes.is_empty() && has_failed {
        causes.extend(outdated_address(container, &candidates));
    }
    causes
}

/// A controller has the API server's address in no setting, and often hangs without a word if it is cut off from it.
fn blocked_api_server(container: &ContainerSubject<'_>) -> Option<Cause> {
    let pod = container.pod;
    if matches!(pod.spec().str_field("serviceAccountName"), "" | "default") {
        return None;
    }

    let service = sources::SERVICE.get(pod.snapshot, "default", "kubernetes")?;
    let mut route = Route::default();
    route.follow_service(pod, &service, None);
    route.obstacles.retain(Cause::is_problem);
    if route.obstacles.is_empty() {
        return None;
    }
    let cause = Cause::summary("it needs the API server, which it cannot reach", route.obstacles);
    Some(cause.of_kind(CauseKind::Unreachable).guess())
}

/// Proxies resolve a name once, at their start, and a Service that is created again gets another address.
fn outdated_address(
    container: &ContainerSubject<'_>,
    candidates: &[(Address, AddressOrigin)],
) -> Option<Cause> {
    let pod = container.pod;
    let running_seconds = container.running_seconds()?;
    let (used, _) = candidates.iter().find(|(address, _)| {
        address.is_ip() && !address.is_local() && !Route::to_address(pod, address).is_target_known
    })?;

    let services = services_in(pod.snapshot, pod.namespace())?;
    let service = services.array_field("items").iter().find(|service| {
        pod.snapshot.seconds_since(&service["metadata"]["creationTimestamp"]) <= running_seconds
            && candidates
                .iter()
                .any(|(address, _)| address.host.split('.').next() == service["metadata"]["name"].as_str())
    })?;

    let name = service.str_at("/metadata/name");
    let current = service.str_at("/spec/clusterIP");
    let cause = Cause::new(text!(
        "it still uses the old address {}: Service {} was created again after its start, with {}",
        used.host,
        name,
        current
    ));
    Some(pod.with_restart(cause.guess()))
}
