//! The checks of the level `baseline`, in upstream's order.

use std::collections::BTreeSet;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::{CollectBTree, StableSort};

use super::violation::{
    self, Check, Violation, container_names_where, describe_containers, describe_offenders, forbidden_values,
    join_quoted, pluralize, security_context_field, uses_user_namespace,
};
use crate::types::references::{containers, spec};

pub(super) static CHECKS: [Check; 12] = [
    Check { id: "appArmorProfile", since: 0, evaluate: app_armor },
    Check { id: "capabilities_baseline", since: 0, evaluate: capabilities },
    Check { id: "hostNamespaces", since: 0, evaluate: host_namespaces },
    Check { id: "hostPathVolumes", since: 0, evaluate: host_paths },
    Check { id: "hostPorts", since: 0, evaluate: host_ports },
    Check { id: "hostProbesAndHostLifecycle", since: 34, evaluate: probe_hosts },
    Check { id: "privileged", since: 0, evaluate: privileged },
    Check { id: "procMount", since: 0, evaluate: proc_mount },
    Check { id: "seLinuxOptions", since: 0, evaluate: se_linux },
    Check { id: "seccompProfile_baseline", since: 0, evaluate: seccomp },
    Check { id: "sysctls", since: 0, evaluate: sysctls },
    Check { id: "windowsHostProcess", since: 0, evaluate: host_process },
];

const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
const PROFILES: [&str; 2] = ["Localhost", "RuntimeDefault"];
const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
/// The safe sysctls, each with the minor version that allowed it.
const SYSCTLS: [(u32, &str); 14] = [
    (0, "kernel.shm_rmid_forced"),
    (0, "net.ipv4.ip_local_port_range"),
    (0, "net.ipv4.tcp_syncookies"),
    (0, "net.ipv4.ping_group_range"),
    (0, "net.ipv4.ip_unprivileged_port_start"),
    (27, "net.ipv4.ip_local_reserved_ports"),
    (29, "net.ipv4.tcp_keepalive_time"),
    (29, "net.ipv4.tcp_fin_timeout"),
    (29, "net.ipv4.tcp_keepalive_intvl"),
    (29, "net.ipv4.tcp_keepalive_probes"),
    (32, "net.ipv4.tcp_rmem"),
    (32, "net.ipv4.tcp_wmem"),
    (37, "net.ipv4.tcp_slow_start_after_idle"),
    (37, "net.ipv4.tcp_notsent_lowat"),
];

/// Whether a text field of a security context is set to something that is not allowed.
fn has_forbidden_value(holder: &Value, field: &str, allowed: &[&str]) -> bool {
    security_context_field(holder, field)
        .and_then(Value::as_str)
        .is_some_and(|value| !allowed.contains(&value))
}

fn app_armor(pod: &Value, _: u32) -> Option<Violation> {
    let field = "/appArmorProfile/type";
    let annotations = forbidden_app_armor_annotations(pod);

    let mut offenders =
        Vec::from_iter(describe_offenders(pod, |holder| has_forbidden_value(holder, field, &PROFILES)));
    if !annotations.is_empty() {
        offenders.push(pluralize(annotations.len(), "annotation", "annotations").to_owned());
    }
    if offenders.is_empty() {
        return None;
    }

    let mut forbidden = forbidden_values(pod, field, &PROFILES);
    forbidden.extend(annotations.iter().map(String::as_str));
    let reason = pluralize(forbidden.len(), "forbidden AppArmor profile", "forbidden AppArmor profiles");
    let detail = format!(
        "{} must not set AppArmor profile type to {}",
        offenders.join(" and "),
        join_quoted(forbidden)
    );
    Some(Violation::new(reason, detail))
}

/// Sorted, each as `key="value"`.
fn forbidden_app_armor_annotations(pod: &Value) -> Vec<String> {
    let mut forbidden = Vec::new();
    for (key, value) in meta::annotations(pod).into_iter().flatten() {
        let profile = value.str_or_empty();
        let is_allowed = matches!(profile, "" | "runtime/default") || profile.starts_with("localhost/");
        if key.starts_with(APP_ARMOR) && !is_allowed {
            forbidden.push(format!("{key}={profile:?}"));
        }
    }

    forbidden.stable_sort();
    forbidden
}

fn capabilities(pod: &Value, _: u32) -> Option<Violation> {
    describe_added_capabilities(pod, &CAPABILITIES)
        .map(|detail| Violation::new("non-default capabilities", detail))
}

fn host_namespaces(pod: &Value, _: u32) -> Option<Violation> {
    let fields = ["hostNetwork", "hostPID", "hostIPC"].into_iter();
    let shared: Vec<String> = fields
        .filter(|field| spec(pod).get(*field) == Some(&Value::Bool(true)))
        .map(|field| format!("{field}=true"))
        .collect();
    (!shared.is_empty()).then(|| Violation::new("host namespaces", shared.join(", ")))
}

fn host_paths(pod: &Value, _: u32) -> Option<Violation> {
    let names: Vec<&str> = pod
        .array_at("/spec/volumes")
        .iter()
        .filter(|volume| !volume["hostPath"].is_null())
        .map(|volume| volume.str_field("name"))
        .collect();
    if names.is_empty() {
        return None;
    }

    let noun = pluralize(names.len(), "volume", "volumes");
    Some(Violation::new("hostPath volumes", format!("{noun} {}", join_quoted(names))))
}

fn host_ports(pod: &Value, _: u32) -> Option<Violation> {
    let forbidden = container_names_where(pod, |container| !host_ports_of(container).is_empty());
    if forbidden.is_empty() {
        return None;
    }

    let all: BTreeSet<String> =
        containers(pod).flat_map(host_ports_of).map(|port| port.to_string()).collect_btree();
    let uses = pluralize(forbidden.len(), "uses", "use");
    let noun = pluralize(all.len(), "hostPort", "hostPorts");
    let list = all.into_iter().collect::<Vec<_>>().join(", ");
    Some(Violation::new("hostPort", format!("{} {uses} {noun} {list}", describe_containers(&forbidden))))
}

fn host_ports_of(container: &Value) -> Vec<i64> {
    let ports = container.array_field("ports");
    ports.iter().filter_map(|port| port["hostPort"].as_i64()).filter(|port| *port != 0).collect()
}

fn probe_hosts(pod: &Value, _: u32) -> Option<Violation> {
    let forbidden: BTreeSet<&str> =
        container_names_where(pod, |container| !handler_hosts(container).is_empty())
            .into_iter()
            .collect_btree();
    if forbidden.is_empty() {
        return None;
    }

    let all: BTreeSet<String> = containers(pod).flat_map(handler_hosts).collect_btree();
    let uses = pluralize(forbidden.len(), "uses", "use");
    let reason = "probe or lifecycle host";
    let noun = pluralize(all.len(), reason, "probe or lifecycle hosts");
    let offenders = describe_containers(&forbidden.into_iter().collect::<Vec<_>>());
    Some(Violation::new(
        reason,
        format!("{offenders} {uses} {noun} {}", join_quoted(all.iter().map(String::as_str))),
    ))
}

/// The hosts that a container's probes and lifecycle hooks would have the kubelet connect to.
fn handler_hosts(container: &Value) -> Vec<String> {
    const HANDLERS: [&str; 5] =
        ["/livenessProbe", "/readinessProbe", "/startupProbe", "/lifecycle/postStart", "/lifecycle/preStop"];

    HANDLERS
        .iter()
        .filter_map(|pointer| container.pointer(pointer))
        .flat_map(|handler| [handler.str_at("/httpGet/host"), handler.str_at("/tcpSocket/host")])
        .filter(|host| !host.is_empty())
        .map(str::to_owned)
        .collect()
}

fn privileged(pod: &Value, _: u32) -> Option<Violation> {
    let forbidden = container_names_where(pod, |container| {
        security_context_field(container, "/privileged") == Some(&Value::Bool(true))
    });
    if forbidden.is_empty() {
        return None;
    }

    let detail = format!("{} must not set securityContext.privileged=true", describe_containers(&forbidden));
    Some(Violation::new("privileged", detail))
}

fn proc_mount(pod: &Value, minor: u32) -> Option<Violation> {
    if minor >= 35 && uses_user_namespace(pod) { None } else { masked_proc(pod, minor) }
}

/// The `procMount` check, without the exception for user namespaces.
pub(super) fn masked_proc(pod: &Value, _: u32) -> Option<Violation> {
    let field = "/procMount";
    let allowed = ["Default"];
    let forbidden = container_names_where(pod, |container| has_forbidden_value(container, field, &allowed));
    if forbidden.is_empty() {
        return None;
    }

    let values = join_quoted(forbidden_values(pod, field, &allowed));
    let detail =
        format!("{} must not set securityContext.procMount to {values}", describe_containers(&forbidden));
    Some(Violation::new("procMount", detail))
}

fn se_linux(pod: &Value, minor: u32) -> Option<Violation> {
    const TYPES: [&str; 5] = ["", "container_t", "container_init_t", "container_kvm_t", "container_engine_t"];
    let types = if minor >= 31 { &TYPES[..] } else { &TYPES[..4] };

    let sets = |holder: &Value, field: &str| has_forbidden_value(holder, field, &[""]);
    let kind = "/seLinuxOptions/type";
    let user = "/seLinuxOptions/user";
    let role = "/seLinuxOptions/role";
    let offenders = describe_offenders(pod, |holder| {
        has_forbidden_value(holder, kind, types) || sets(holder, user) || sets(holder, role)
    })?;

    let forbidden = forbidden_values(pod, kind, types);
    let mut problems = Vec::new();
    if !forbidden.is_empty() {
        problems.push(format!("{} {}", pluralize(forbidden.len(), "type", "types"), join_quoted(forbidden)));
    }
    for (field, violation) in [(user, "user may not be set"), (role, "role may not be set")] {
        if !forbidden_values(pod, field, &[""]).is_empty() {
            problems.push(violation.to_owned());
        }
    }

    let detail = format!("{offenders} set forbidden securityContext.seLinuxOptions: {}", problems.join("; "));
    Some(Violation::new("seLinuxOptions", detail))
}

fn seccomp(pod: &Value, minor: u32) -> Option<Violation> {
    if minor < 19 { seccomp_annotations(pod) } else { seccomp_fields(pod) }
}

fn seccomp_annotations(pod: &Value) -> Option<Violation> {
    let container_keys = containers(pod)
        .map(|container| format!("{}{}", violation::SECCOMP_CONTAINER, container.str_field("name")));
    let mut forbidden = BTreeSet::new();
    for key in std::iter::once(violation::SECCOMP_POD.to_owned()).chain(container_keys) {
        let Some(profile) = meta::annotation(pod, &key) else { continue };
        if !matches!(profile, "runtime/default" | "docker/default") && !profile.starts_with("localhost/") {
            forbidden.insert(format!("{key}={profile:?}"));
        }
    }
    if forbidden.is_empty() {
        return None;
    }

    let noun = pluralize(forbidden.len(), "annotation", "annotations");
    let list = Vec::from_iter(forbidden).join(", ");
    Some(Violation::new("seccompProfile", format!("forbidden {noun} {list}")))
}

/// Rejects `Unconfined` and unknown profile types.
pub(super) fn seccomp_fields(pod: &Value) -> Option<Violation> {
    let field = "/seccompProfile/type";
    let offenders = describe_offenders(pod, |holder| has_forbidden_value(holder, field, &PROFILES))?;
    let forbidden = join_quoted(forbidden_values(pod, field, &PROFILES));
    Some(Violation::new(
        "seccompProfile",
        format!("{offenders} must not set securityContext.seccompProfile.type to {forbidden}"),
    ))
}

fn sysctls(pod: &Value, minor: u32) -> Option<Violation> {
    let set = pod.array_at("/spec/securityContext/sysctls").iter();
    let safe = |name: &str| SYSCTLS.iter().any(|(since, known)| *known == name && *since <= minor);
    let forbidden: Vec<&str> =
        set.map(|sysctl| sysctl.str_field("name")).filter(|name| !safe(name)).collect();
    (!forbidden.is_empty()).then(|| Violation::new("forbidden sysctls", forbidden.join(", ")))
}

fn host_process(pod: &Value, _: u32) -> Option<Violation> {
    let offenders = describe_offenders(pod, |holder| {
        security_context_field(holder, "/windowsOptions/hostProcess") == Some(&Value::Bool(true))
    })?;
    let detail = format!("{offenders} must not set securityContext.windowsOptions.hostProcess=true");
    Some(Violation::new("hostProcess", detail))
}

/// Which containers add which capabilities that are not allowed.
pub(super) fn describe_added_capabilities(pod: &Value, allowed: &[&str]) -> Option<String> {
    let offenders =
        container_names_where(pod, |container| !forbidden_capabilities(container, allowed).is_empty());
    if offenders.is_empty() {
        return None;
    }

    let capabilities: BTreeSet<&str> =
        containers(pod).flat_map(|container| forbidden_capabilities(container, allowed)).collect_btree();
    let list = join_quoted(capabilities);
    Some(format!(
        "{} must not include {list} in securityContext.capabilities.add",
        describe_containers(&offenders)
    ))
}

fn forbidden_capabilities<'a>(container: &'a Value, allowed: &[&str]) -> Vec<&'a str> {
    let added = container["securityContext"]["capabilities"].array_field("add");
    added.iter().filter_map(Value::as_str).filter(|name| !allowed.contains(name)).collect()
}
