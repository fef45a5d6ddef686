//! Validation of regular, init and ephemeral containers.

use std::collections::BTreeSet;

use api_machinery::field::Errors;
use api_machinery::names;
use serde_json::Value;

use super::downward_api::{ENV_FIELDS, validate_field_ref, validate_resource_ref};
use super::{handlers, security, volumes};
use crate::at::At;
use crate::check::table::{LABEL, Rule, Table, validate_fields};
use crate::check::{self, resources};

/// Declarative container rules, split to keep upstream's error order: before and after the mounts.
const BEFORE_MOUNTS: &Table = &[
    ("name", Rule::RequiredName(LABEL)),
    ("image", Rule::Required),
    ("terminationMessagePolicy", Rule::RequiredOneOf(&["File", "FallbackToLogsOnError"])),
    ("ports", Rule::Check(validate_ports)),
    ("env", Rule::Check(validate_env)),
    ("envFrom", Rule::Check(validate_env_from)),
];

const AFTER_MOUNTS: &Table = &[
    ("imagePullPolicy", Rule::RequiredOneOf(&["Always", "IfNotPresent", "Never"])),
    ("resources", Rule::Check(|at, errors| resources::validate_requirements(at, false, errors))),
];

const RESTART_POLICIES: &[&str] = &["Always", "Never", "OnFailure"];
const RULES_NEED_POLICY: &str = "must specify restartPolicy when restart rules are used";

pub(crate) fn validate_all(spec: &At, volumes: &volumes::Volumes, errors: &mut Errors) {
    let regular = spec.get("containers");
    let init = spec.get("initContainers");
    let ephemeral = spec.get("ephemeralContainers");
    if regular.is_empty() {
        regular.required(errors, "");
    }

    let mut names = BTreeSet::new();
    for container in regular.items() {
        validate_common(&container, spec, volumes, errors);
        require_unique_name(&container, &mut names, errors);
        handlers::validate_all(&container, spec, errors);
        validate_restart_policy(&container, errors);
    }
    validate_host_ports(&regular, regular.array().iter().map(Some), errors);

    for container in init.items() {
        validate_common(&container, spec, volumes, errors);
        // An empty name is a duplicate only if a regular container has no name either.
        if names.contains("") || !container.get("name").is_empty() {
            require_unique_name(&container, &mut names, errors);
        }
        // Init containers run one at a time, so each may use the same host port.
        validate_host_ports(&init, std::iter::once(container.value()), errors);
        validate_init_container(&container, spec, errors);
    }

    let targets = names.clone();
    for container in ephemeral.items() {
        validate_common(&container, spec, volumes, errors);
        validate_trimmed_image(&container, errors);
        require_unique_name(&container, &mut names, errors);
        validate_ephemeral_container(&container, &targets, errors);
    }
}

/// Templates may have an image with spaces around it; pods may not.
pub(super) fn validate_trimmed_image(container: &At, errors: &mut Errors) {
    let image = container.get("image");
    if image.text().trim() != image.text() {
        image.invalid(errors, "must not have leading or trailing whitespace");
    }
}

/// Follows upstream's `validateContainerCommon`.
fn validate_common(container: &At, spec: &At, volumes: &volumes::Volumes, errors: &mut Errors) {
    validate_fields(container, BEFORE_MOUNTS, errors);
    volumes::validate_mounts(container, volumes, errors);
    validate_fields(container, AFTER_MOUNTS, errors);
    resources::validate_claim_references(&container.get("resources"), &spec.get("resourceClaims"), errors);
    validate_resize_policy(&container.get("resizePolicy"), spec.get("restartPolicy").text(), errors);
    security::validate_container(&container.get("securityContext"), spec, errors);
}

fn require_unique_name<'v>(container: &At<'_, 'v>, names: &mut BTreeSet<&'v str>, errors: &mut Errors) {
    let name = container.get("name");
    if !names.insert(name.text()) {
        name.duplicate_as(errors, name.text());
    }
}

const HOOKS: [&str; 4] = ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"];

/// Only a sidecar, which is an init container with `restartPolicy: Always`, may have probes and lifecycle hooks.
fn validate_init_container(container: &At, spec: &At, errors: &mut Errors) {
    let policy = container.get("restartPolicy");
    if policy.is_set() {
        validate_restart_policy(container, errors);
    }
    if policy.text() == "Always" {
        return handlers::validate_all(container, spec, errors);
    }

    for hook in HOOKS {
        if container.get(hook).is_set() {
            container
                .get(hook)
                .forbidden(errors, "may not be set for init containers without restartPolicy=Always");
        }
    }

    // Stored data: a template or a manifest may have these settings.
    if !spec.is_in_derived_object() {
        validate_init_restarts(container, errors);
    }
}

/// An init container that is not a sidecar has no restart rules without a policy, and is not restarted for a resize.
fn validate_init_restarts(container: &At, errors: &mut Errors) {
    let policy = container.get("restartPolicy");
    if !policy.is_set() && !container.get("restartPolicyRules").is_empty() {
        policy.required(errors, RULES_NEED_POLICY);
    }

    for resize_policy in container.get("resizePolicy").items() {
        let restart = resize_policy.get("restartPolicy");
        if restart.text() == "RestartContainer" {
            restart.invalid(errors, "must not be set to 'RestartContainer' for non-sidecar initContainers");
        }
    }
}

/// Follows upstream's `validateEphemeralContainers`.
fn validate_ephemeral_container(container: &At, targets: &BTreeSet<&str>, errors: &mut Errors) {
    const FORBIDDEN: [&str; 8] = [
        "lifecycle",
        "livenessProbe",
        "ports",
        "readinessProbe",
        "resizePolicy",
        "restartPolicy",
        "restartPolicyRules",
        "startupProbe",
    ];

    for field in FORBIDDEN {
        if container.get(field).is_set() {
            container.get(field).forbidden(errors, "cannot be set for an Ephemeral Container");
        }
    }
    if !container.get("resources").is_empty() {
        container.get("resources").forbidden(errors, "cannot be set for an Ephemeral Container");
    }

    let target = container.get("targetContainerName");
    if !target.is_empty() && !targets.contains(target.text()) {
        target.not_found(errors);
    }

    for mount in container.get("volumeMounts").items() {
        for field in ["subPath", "subPathExpr"] {
            if !mount.get(field).is_empty() {
                mount.get(field).forbidden(errors, "cannot be set for an Ephemeral Container");
            }
        }
    }
}

/// A container's own `restartPolicy` and `restartPolicyRules`.
fn validate_restart_policy(container: &At, errors: &mut Errors) {
    const MAX_RULES: usize = 20;
    const MAX_CODES: usize = 255;

    let policy = container.get("restartPolicy");
    let rules = container.get("restartPolicyRules");
    check::one_of(&policy, RESTART_POLICIES, errors);
    if !policy.is_set() && !rules.is_empty() {
        policy.required(errors, RULES_NEED_POLICY);
    }

    if rules.len() > MAX_RULES {
        rules.too_many(errors, rules.len(), MAX_RULES);
    }
    for rule in rules.items() {
        check::supported(&rule.get("action"), &["Restart", "RestartAllContainers"], errors);
        let codes = rule.get("exitCodes");
        if !codes.is_set() {
            codes.required(errors, "must be specified");
            continue;
        }
        check::supported(&codes.get("operator"), &["In", "NotIn"], errors);
        let values = codes.get("values");
        if values.len() > MAX_CODES {
            values.too_many(errors, values.len(), MAX_CODES);
        }
    }
}

fn validate_ports(ports: &At, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        let number = port.get("containerPort");
        let host = port.get("hostPort");
        if !name.is_empty() {
            let messages = names::is_valid_port_name(name.text());
            if messages.is_empty() && !seen.insert(name.text()) {
                name.duplicate(errors);
            }
            name.all_invalid(errors, messages);
        }

        match number.int() {
            None | Some(0) => number.required(errors, ""),
            Some(_) => check::port_number(&number, errors),
        }
        if host.int().unwrap_or(0) != 0 {
            check::port_number(&host, errors);
        }
        check::required_one_of(&port.get("protocol"), &["SCTP", "TCP", "UDP"], errors);
    }
}

/// Host ports must be unique among these containers. Error indices count from the start of `list`.
fn validate_host_ports<'v>(
    list: &At<'_, 'v>,
    containers: impl Iterator<Item = Option<&'v Value>>,
    errors: &mut Errors,
) {
    let mut taken = BTreeSet::new();
    for (index, container) in containers.enumerate() {
        let error_path = list.index(index);
        let ports =
            error_path.child_with_value("ports", container.and_then(|container| container.get("ports")));
        for port in ports.items() {
            let host = port.get("hostPort");
            let Some(number) = host.int().filter(|n| *n != 0) else { continue };
            let key = format!("{}/{}/{number}", port.get("protocol").text(), port.get("hostIP").text());
            if !taken.insert(key.clone()) {
                host.duplicate_as(errors, key);
            }
        }
    }
}

fn validate_env(variables: &At, errors: &mut Errors) {
    for variable in variables.items() {
        check::required_name(&variable.get("name"), names::is_env_var_name, errors);
        let from = variable.get("valueFrom");
        if from.is_set() {
            validate_value_from(&from, !variable.get("value").is_empty(), errors);
        }
    }
}

const FILE_KEY: &Table = &[
    ("key", Rule::RequiredName(names::is_env_var_name)),
    ("volumeName", Rule::RequiredName(LABEL)),
    ("path", Rule::Required),
    ("path", Rule::Check(volumes::validate_no_backsteps)),
];

const KEY_REF: &Table = &[("key", Rule::RequiredName(names::is_config_map_key))];

/// Follows upstream's `validateEnvVarValueFrom`.
fn validate_value_from(from: &At, has_value: bool, errors: &mut Errors) {
    let mut sources = 0;
    for source in ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"] {
        let at = from.get(source);
        if !at.is_set() {
            continue;
        }

        sources += 1;
        match source {
            "fieldRef" => validate_field_ref(&at, ENV_FIELDS, errors),
            "resourceFieldRef" => validate_resource_ref(&at, false, errors),
            "fileKeyRef" => {
                validate_fields(&at, FILE_KEY, errors);
            }
            _ => {
                at.get("name").all_invalid(errors, names::is_dns1123_subdomain(at.get("name").text()));
                validate_fields(&at, KEY_REF, errors);
            }
        }
    }

    if sources == 0 {
        from.invalid_as(errors, "", "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`");
    } else if has_value {
        from.invalid_as(errors, "", "may not be specified when `value` is not empty");
    } else if sources > 1 {
        from.invalid_as(errors, "", "may not have more than one field specified at a time");
    }
}

fn validate_env_from(sources: &At, errors: &mut Errors) {
    for source in sources.items() {
        check::name(&source.get("prefix"), names::is_env_var_name, errors);

        let mut count = 0;
        for reference in ["configMapRef", "secretRef"] {
            let at = source.get(reference);
            if at.is_set() {
                count += 1;
                // Upstream validates it as a prefix, which may end in a dash.
                check::required_name(&at.get("name"), |name| names::dns_subdomain_name(name, true), errors);
            }
        }

        // Upstream's `ValidateEnvFrom` reports these at the list, without an index.
        match count {
            0 => sources.invalid_as(errors, "", "must specify one of: `configMapRef` or `secretRef`"),
            1 => {}
            _ => sources.invalid_as(errors, "", "may not have more than one field specified at a time"),
        }
    }
}

/// Upstream's `validateResizePolicy` reports every error but a duplicate at the list, without an index.
fn validate_resize_policy(policies: &At, restart_policy: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for policy in policies.items() {
        let resource = policy.get("resourceName").text();
        let restart = policy.get("restartPolicy").text();
        if !seen.insert(resource) {
            policy.duplicate_as(errors, resource);
        }

        let enums: [(&str, &[&str]); 2] =
            [(resource, &["cpu", "memory"]), (restart, &["NotRequired", "RestartContainer"])];
        for (value, supported) in enums {
            match value {
                "" => policies.required(errors, ""),
                value if !supported.contains(&value) => policies.not_supported_as(errors, value, supported),
                _ => {}
            }
        }

        if restart_policy == "Never" && restart != "NotRequired" {
            policies.invalid_as(errors, restart, "must be 'NotRequired' when pod `restartPolicy` is 'Never'");
        }
    }
}
