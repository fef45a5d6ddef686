//! Warnings about the spec and the annotations of a pod or a pod template.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::go_quote;
use api_machinery::names;

use super::collector::{Warnings, visit};
use super::{ip, mount_paths, node_labels, storage};
use crate::at::At;
use crate::core::pod::app_armor;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const CONTAINERS: [&str; 3] = ["initContainers.*", "containers.*", "ephemeralContainers.*"];
const BYTE_RESOURCES: [&str; 2] = ["memory", "ephemeral-storage"];
const USE_SECCOMP_FIELD: &str = r#"non-functional in v1.27+; use the "seccompProfile" field instead"#;
const USE_SYSCTLS_FIELD: &str = r#"non-functional in v1.11+; use the "sysctls" field instead"#;
/// A port is compared with at most this many earlier ones of the same number and protocol.
const MAX_COMPARED_PORTS: usize = 256;

/// Whether the spec is that of a pod or of a template.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Holder {
    Pod,
    Template,
}

/// All warnings, in the order of upstream's `warningsForPodSpecAndMeta`.
pub(super) fn spec_and_metadata(pod: &At, holder: Holder, warnings: &mut Warnings) {
    let metadata = pod.get("metadata");
    let spec = pod.get("spec");
    let annotations = metadata.get("annotations");

    warn_about_node_selection(&spec, warnings);
    let advice = r#"non-functional in v1.16+; use the "priorityClassName" field instead"#;
    warnings.add_if_set(&annotations.key("scheduler.alpha.kubernetes.io/critical-pod"), advice);
    warnings.add_if_set(&annotations.key("security.alpha.kubernetes.io/sysctls"), USE_SYSCTLS_FIELD);
    warnings.add_if_set(&annotations.key("security.alpha.kubernetes.io/unsafe-sysctls"), USE_SYSCTLS_FIELD);

    for volume in spec.get("volumes").items() {
        storage::warn_about_removed_source(&volume, warnings);
        warnings.add_if_set(&volume.get("gitRepo"), "deprecated in v1.11, and disabled by default in v1.33+");
        visit(&volume, "ephemeral.volumeClaimTemplate.spec.resources", &mut |at| {
            storage::warn_about_pvc_resources(at, warnings)
        });
    }
    for volume in spec.get("volumes").items() {
        mount_paths::warn_about_overlaps(&volume, warnings);
    }

    warn_about_duplicates(&spec.get("hostAliases"), "ip", warnings);
    warn_about_duplicates(&spec.get("imagePullSecrets"), "name", warnings);
    for secret in spec.get("imagePullSecrets").items().filter(|secret| secret.get("name").is_empty()) {
        warnings.add_at(&secret.get("name"), r#"invalid empty name """#);
    }

    for resource in BYTE_RESOURCES {
        warnings.fractional_bytes(&spec.get("overhead").key(resource));
    }
    if !spec.get("securityContext").get("seccompProfile").is_set() {
        warnings.add_if_set(&annotations.key("seccomp.security.alpha.kubernetes.io/pod"), USE_SECCOMP_FIELD);
    }

    for path in CONTAINERS {
        visit(&spec, path, &mut |container| {
            warn_about_security_annotations(container, &spec, &annotations, holder, warnings);
            for resource in BYTE_RESOURCES {
                for side in ["limits", "requests"] {
                    warnings.fractional_bytes(&container.get("resources").get(side).key(resource));
                }
            }
            warn_about_hidden_variables(&container.get("env"), warnings);
        });
    }

    warn_about_port_numbers(&spec, warnings);
    warn_about_port_names(&spec, warnings);
    let grace_period = spec.get("terminationGracePeriodSeconds");
    if grace_period.int().is_some_and(i64::is_negative) {
        warnings.add_at(&grace_period, "must be >= 0; negative values are invalid and will be treated as 1");
    }

    for path in ["affinity.podAffinity", "affinity.podAntiAffinity"] {
        visit(&spec, path, &mut |affinity| {
            visit(&affinity.get(REQUIRED), "*", &mut |term| warn_about_null_selector(term, warnings));
            visit(&affinity.get(PREFERRED), "*.podAffinityTerm", &mut |term| {
                warn_about_null_selector(term, warnings)
            });
        });
    }

    for path in ["dnsConfig.nameservers.*", "hostAliases.*.ip"] {
        visit(&spec, path, &mut |at| ip::address(at, warnings));
    }
}

fn warn_about_node_selection(spec: &At, warnings: &mut Warnings) {
    for (key, label) in spec.get("nodeSelector").entries() {
        if let Some(message) = node_labels::deprecation(key) {
            warnings.add_at(&label, message);
        }
    }

    visit(spec, "affinity.nodeAffinity", &mut |affinity| {
        node_labels::warn_about_selector(&affinity.get(REQUIRED), warnings);
        visit(&affinity.get(PREFERRED), "*.preference.matchExpressions.*", &mut |requirement| {
            node_labels::warn_about_key(&requirement.get("key"), warnings);
            for value in requirement.get("values").items() {
                for message in names::is_valid_label_value(value.text()) {
                    warnings.add_at(&value, format_args!("{} is invalid, {message}", value.text()));
                }
            }
        });
    });

    for constraint in spec.get("topologySpreadConstraints").items() {
        node_labels::warn_about_key(&constraint.get("topologyKey"), warnings);
        warn_about_null_selector(&constraint, warnings);
    }
}

fn warn_about_null_selector(term: &At, warnings: &mut Warnings) {
    let selector = term.get("labelSelector");
    if !selector.is_set() {
        warnings.add_at(&selector, "a null labelSelector results in matching no pod");
    }
}

fn warn_about_duplicates(list: &At, field: &str, warnings: &mut Warnings) {
    let mut seen = BTreeSet::new();
    for item in list.items() {
        let key = item.get(field);
        if !seen.insert(key.text()) {
            warnings.add_at(&key, format_args!("duplicate {field} {}", go_quote(key.text())));
        }
    }
}

fn warn_about_security_annotations(
    container: &At,
    spec: &At,
    annotations: &At,
    holder: Holder,
    warnings: &mut Warnings,
) {
    let name = container.get("name").text();
    let context = container.get("securityContext");
    if !context.get("seccompProfile").is_set() {
        let key = format!("container.seccomp.security.alpha.kubernetes.io/{name}");
        warnings.add_if_set(&annotations.key(&key), USE_SECCOMP_FIELD);
    }

    // A pod gets this warning when its annotation is copied to the field.
    if holder == Holder::Template && !context.get("appArmorProfile").is_set() {
        let key = format!("{}{name}", app_armor::PREFIX);
        let annotation = annotations.key(&key);
        let pod_profile = spec.get("securityContext").get("appArmorProfile").value();
        if pod_profile.is_none() || pod_profile != app_armor::profile_of(annotation.text()).as_ref() {
            warnings.add_if_set(&annotation, app_armor::DEPRECATED);
        }
    }
}

/// A repeated variable is fine if it extends the earlier value, as in `PATH=$(PATH):/bin`.
fn warn_about_hidden_variables(env: &At, warnings: &mut Warnings) {
    let mut seen = BTreeSet::new();
    for variable in env.items() {
        let name = variable.get("name").text();
        let value = variable.get("value").text();
        if seen.insert(name) {
            continue;
        }

        let reference = format!("$({name})");
        if variable.get("valueFrom").is_set() || value == reference || !value.contains(&reference) {
            let name = go_quote(name);
            warnings.add_at(
                &variable,
                format_args!("hides previous definition of {name}, which may be dropped when using apply"),
            );
        }
    }
}

fn visit_ports<'v>(spec: &At<'_, 'v>, visitor: &mut dyn FnMut(&At<'_, 'v>)) {
    for path in CONTAINERS {
        visit(spec, path, &mut |container| visit(container, "ports.*", visitor));
    }
}

struct HostBinding<'v> {
    path: String,
    ip: &'v str,
    port: i64,
}

fn warn_about_port_numbers(spec: &At, warnings: &mut Warnings) {
    let mut seen: BTreeMap<(i64, &str), Vec<HostBinding>> = BTreeMap::new();
    visit_ports(spec, &mut |at| {
        let ip = at.get("hostIP").text();
        let port = at.get("hostPort").int().unwrap_or(0);
        let number = at.get("containerPort").int().unwrap_or(0);
        let protocol = at.get("protocol").text();

        if !ip.is_empty() && port == 0 {
            let name = at.get("name").text();
            let shown =
                format!("{{Name:{name} HostPort:0 ContainerPort:{number} Protocol:{protocol} HostIP:{ip}}}");
            warnings.add_at(at, format_args!("hostIP set without hostPort: {shown}"));
        }

        let earlier = seen.entry((number, protocol)).or_default();
        for other in earlier.iter() {
            let problem = if ip == other.ip && port == other.port {
                "duplicate"
            } else if port == 0 || other.port == 0 {
                "overlapping"
            } else if port == other.port && ip.is_empty() != other.ip.is_empty() {
                "dangerously ambiguous"
            } else {
                continue;
            };
            warnings.add_at(at, format_args!("{problem} port definition with {}", other.path));
        }

        if earlier.len() < MAX_COMPARED_PORTS {
            earlier.push(HostBinding { path: at.path(), ip, port });
        }
    });
}

fn warn_about_port_names(spec: &At, warnings: &mut Warnings) {
    let mut seen: BTreeMap<&str, String> = BTreeMap::new();
    visit_ports(spec, &mut |at| {
        let name = at.get("name").text();
        if let Some(first) = seen.get(name) {
            let effect = "services and probes that select ports by name will use";
            warnings.add_at(
                at,
                format_args!("duplicate port name {} with {first}, {effect} {first}", go_quote(name)),
            );
        } else if !name.is_empty() {
            seen.insert(name, at.path());
        }
    });
}
