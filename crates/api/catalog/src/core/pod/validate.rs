//! Validation of pods and pod templates.
//!
//! Containers, volumes, scheduling and security contexts have their own modules. Rules apply to both unless noted.

use api_machinery::field::{Errors, Path};
use serde_json::Value;

use super::annotations::MIRROR;
use super::{
    app_armor, containers, pod_resources, scheduling, seccomp_annotations, security, volumes, windows,
};
use crate::at::At;
use crate::check::table::{LABEL, Rule, SUBDOMAIN, Table, validate_fields};
use crate::check::{self, resources};

/// A whole pod; `metadata` is checked elsewhere.
pub(crate) fn pod(pod: &Value, errors: &mut Errors) {
    let root = At::root(pod);
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let annotations = metadata.get("annotations");
    super::annotations::validate(&annotations, &spec, errors);
    validate_pod_spec(&spec, Some(&root), errors);

    if spec.get("serviceAccountName").is_empty() {
        volumes::forbid_token_projections(&spec.get("volumes"), errors);
    }
    for list in ["containers", "initContainers"] {
        for container in spec.get(list).items() {
            containers::validate_trimmed_image(&container, errors);
        }
    }
}

/// Follows upstream's `ValidatePodCreate`.
pub(crate) fn new_pod(pod: &Value, errors: &mut Errors) {
    let root = At::root(pod);
    let spec = root.get("spec");
    app_armor::validate(&root.get("metadata").get("annotations"), &spec, errors);

    if !spec.get("ephemeralContainers").is_empty() {
        spec.get("ephemeralContainers").forbidden(errors, "cannot be set on create");
    }
    if !spec.get("nodeName").is_empty() && !spec.get("schedulingGates").is_empty() {
        spec.get("nodeName").forbidden(errors, "cannot be set until all schedulingGates have been cleared");
    }

    seccomp_annotations::validate_against_fields(&root.get("metadata").get("annotations"), &spec, errors);
}

/// Follows upstream's `ValidatePodTemplateSpec`.
pub(crate) fn template(template: &At, errors: &mut Errors) {
    let metadata = template.get("metadata");
    // Upstream's paths leave out `metadata`.
    if let Some(labels) = metadata.get("labels").object() {
        let path = template.get("labels").path();
        api_machinery::meta::validate_labels(labels, &Path::new(&path), errors);
    }
    if let Some(annotations) = metadata.get("annotations").object() {
        let path = template.get("annotations").path();
        api_machinery::meta::validate_annotations(annotations, &Path::new(&path), errors);
    }

    let spec = template.get("spec");
    let annotations = template.child_with_value("annotations", metadata.get("annotations").value());
    super::annotations::validate(&annotations, &spec, errors);
    validate_pod_spec(&spec, None, errors);
    seccomp_annotations::validate_against_fields(&annotations, &spec, errors);
    app_armor::validate(&annotations, &spec, errors);

    if !spec.get("ephemeralContainers").is_empty() {
        spec.get("ephemeralContainers").forbidden(errors, "ephemeral containers not allowed in pod template");
    }
}

const RESTART_POLICIES: &[&str] = &["Always", "OnFailure", "Never"];
const DNS_POLICIES: &[&str] = &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];

/// Declarative pod spec rules, split to keep upstream's error order: before the DNS config, up to the host namespaces,
/// and the rest.
const BEFORE_DNS: &Table = &[
    ("restartPolicy", Rule::RequiredOneOf(RESTART_POLICIES)),
    ("dnsPolicy", Rule::RequiredOneOf(DNS_POLICIES)),
    ("nodeSelector", Rule::Labels),
];

const AFTER_DNS: &Table = &[
    ("readinessGates", Rule::Each(&[("conditionType", Rule::Check(scheduling::validate_qualified_name))])),
    ("schedulingGates", Rule::Check(scheduling::validate_gates)),
    ("topologySpreadConstraints", Rule::Check(scheduling::validate_topology_spread)),
];

const REST: &Table = &[
    ("serviceAccountName", Rule::Name(SUBDOMAIN)),
    ("nodeName", Rule::Name(SUBDOMAIN)),
    ("activeDeadlineSeconds", Rule::Between(1, i32::MAX as i64)),
    ("hostname", Rule::Name(LABEL)),
    ("subdomain", Rule::Name(LABEL)),
    ("tolerations", Rule::Check(scheduling::validate_tolerations)),
    ("hostAliases", Rule::Check(validate_host_aliases)),
    ("priorityClassName", Rule::Name(SUBDOMAIN)),
    ("runtimeClassName", Rule::NameIfSet(SUBDOMAIN)),
    (
        "preemptionPolicy",
        Rule::Check(|at, errors| check::required_one_of(at, &["PreemptLowerPriority", "Never"], errors)),
    ),
    ("overhead", Rule::Check(overhead)),
];

/// Follows upstream's `ValidatePodSpec`. `pod` is `None` for a template, which may omit what only pods get as a default.
fn validate_pod_spec(spec: &At, pod: Option<&At>, errors: &mut Errors) {
    let pod_name = pod.map(|pod| pod.get("metadata").get("name").text());
    let valid_volumes = volumes::validate_volumes(&spec.get("volumes"), pod_name, errors);
    let claims = spec.get("resourceClaims");
    match pod {
        Some(pod) if !claims.is_empty() && pod.get("metadata").get("annotations").key(MIRROR).is_set() => {
            pod.forbidden(errors, "static pods do not support resource claims");
        }
        _ => validate_resource_claims(&claims, errors),
    }

    containers::validate_all(spec, &valid_volumes, errors);
    pod_resources::validate(spec, errors);
    validate_host_ports(spec, pod_name.is_none(), errors);

    validate_fields(spec, BEFORE_DNS, errors);
    security::validate_pod(spec, errors);
    scheduling::validate_affinity(&spec.get("affinity"), errors);
    validate_dns_config(spec, errors);
    validate_fields(spec, AFTER_DNS, errors);

    windows::validate_host_process(spec, errors);
    validate_host_users(spec, errors);
    validate_hostname_override(spec, errors);
    validate_fields(spec, REST, errors);
    validate_operating_system(spec, errors);
    volumes::validate_file_key_refs(spec, errors);
}

/// Follows upstream's `validatePodDNSConfig`.
fn validate_dns_config(spec: &At, errors: &mut Errors) {
    const MAX_SERVERS: usize = 3;
    const MAX_SEARCHES: usize = 32;
    const MAX_LENGTH: usize = 2048;

    let config = spec.get("dnsConfig");
    let servers = config.get("nameservers");
    let searches = config.get("searches");
    if spec.get("dnsPolicy").text() == "None" {
        if !config.is_set() {
            return config.required(errors, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        if servers.is_empty() {
            return servers
                .required(errors, "must provide at least one DNS nameserver when `dnsPolicy` is None");
        }
    }

    if servers.len() > MAX_SERVERS {
        servers.invalid(errors, format!("must not have more than {MAX_SERVERS} nameservers"));
    }
    for server in servers.items() {
        check::ip(&server, errors);
    }

    if searches.len() > MAX_SEARCHES {
        searches.invalid(errors, format!("must not have more than {MAX_SEARCHES} search paths"));
    }
    if searches.texts().map(|s| s.len() + 1).sum::<usize>() > MAX_LENGTH + 1 {
        let detail =
            format!("must not have more than {MAX_LENGTH} characters (including spaces) in the search list");
        searches.invalid(errors, detail);
    }
    for search in searches.items() {
        let name = search.text().strip_suffix('.').unwrap_or(search.text());
        // A lone dot is the root.
        if search.text() != "." {
            for message in search_domain_errors(name) {
                search.invalid_as(errors, name, message);
            }
        }
    }

    for option in config.get("options").items() {
        if option.get("name").is_empty() {
            option.required(errors, "must not be empty");
        }
    }
}

/// A DNS subdomain whose labels may also start with or contain underscores, as SRV names do.
fn search_domain_errors(name: &str) -> Vec<String> {
    const LABEL_FORMAT: &str = "_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?";
    let is_label = |label: &str| {
        let label = label.strip_prefix('_').unwrap_or(label);
        let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        label.starts_with(plain)
            && label.ends_with(plain)
            && label.chars().all(|c| plain(c) || c == '-' || c == '_')
    };

    let mut messages = Vec::new();
    if name.len() > 253 {
        messages.push("must be no more than 253 characters".to_owned());
    }
    if !name.split('.').all(is_label) {
        messages.push(format!("a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '{LABEL_FORMAT}(\\.{LABEL_FORMAT})*')"));
    }
    messages
}

fn validate_hostname_override(spec: &At, errors: &mut Errors) {
    /// Linux's limit on the length of a hostname.
    const MAX: usize = 64;
    let name = spec.get("hostnameOverride");
    if !name.is_set() {
        return;
    }

    for other in ["setHostnameAsFQDN", "hostNetwork"] {
        if spec.get(other).flag() {
            name.forbidden(errors, &format!("may not be specified when {other} is true"));
        }
    }

    if name.text().len() > MAX {
        name.too_long(errors, MAX);
    }
    name.all_invalid(errors, SUBDOMAIN(name.text()));
}

fn validate_host_aliases(aliases: &At, errors: &mut Errors) {
    for alias in aliases.items() {
        check::ip(&alias.get("ip"), errors);
        for name in alias.get("hostnames").items() {
            name.all_invalid(errors, SUBDOMAIN(name.text()));
        }
    }
}

/// Upstream validates it as container limits, and reports that path.
pub(crate) fn overhead(overhead: &At, errors: &mut Errors) {
    let as_limits = serde_json::json!({"limits": overhead.value()});
    resources::validate_requirements(&At::named(&overhead.path(), &as_limits), false, errors);
}

fn validate_resource_claims(claims: &At, errors: &mut Errors) {
    let mut seen = std::collections::BTreeSet::new();
    for claim in claims.items() {
        let name = claim.get("name");
        if name.is_empty() || seen.insert(name.text()) {
            check::required_name(&name, LABEL, errors);
        } else {
            name.duplicate(errors);
        }

        let claim_name = claim.get("resourceClaimName");
        let template = claim.get("resourceClaimTemplateName");
        match (claim_name.is_set(), template.is_set()) {
            (true, true) => {
                let detail =
                    "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified";
                claim.invalid(errors, detail);
            }
            (false, false) => {
                let detail = "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`";
                claim.invalid(errors, detail);
            }
            _ => {}
        }

        check::name_if_set(&claim_name, SUBDOMAIN, errors);
        check::name_if_set(&template, SUBDOMAIN, errors);
    }
}

/// `hostUsers: false` excludes the host namespaces. The paths are upstream's.
fn validate_host_users(spec: &At, errors: &mut Errors) {
    if spec.get("hostUsers").value() != Some(&Value::Bool(false)) {
        return;
    }

    for (field, name) in [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
        if spec.get(field).flag() {
            spec.child_with_value(name, None).forbidden(errors, "when `hostUsers` is false");
        }
    }

    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            if !container.get("volumeDevices").is_empty() {
                container.get("volumeDevices").forbidden(errors, "when `hostUsers` is false");
            }
        }
    }
}

/// With `hostNetwork`, `hostPort` must equal `containerPort`. Upstream does not check init containers.
fn validate_host_ports(spec: &At, is_template: bool, errors: &mut Errors) {
    if !spec.get("hostNetwork").flag() {
        return;
    }

    for container in spec.get("containers").items() {
        for port in container.get("ports").items() {
            let container_port = port.get("containerPort");
            let host_port = port.get("hostPort");
            let number = host_port.int().unwrap_or(0);
            let left_out = is_template && number == 0;
            if !left_out && number != container_port.int().unwrap_or(0) {
                host_port.invalid_as(errors, number, "must match `containerPort` when `hostNetwork` is true");
            }
        }
    }
}

/// The security context fields that Windows pods may not set, at pod and at container level.
const NOT_ON_WINDOWS: &[&str] = &[
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
];

/// A pod with `spec.os` may set only the fields that this operating system supports.
fn validate_operating_system(spec: &At, errors: &mut Errors) {
    let os = spec.get("os");
    if !os.is_set() {
        return;
    }

    let windows = match os.get("name").text() {
        "windows" => true,
        "linux" => false,
        "" => return os.get("name").required(errors, ""),
        // Upstream's `validateOS` reports this at `os`, not at its `name`.
        other => return os.not_supported_as(errors, other, &["linux", "windows"]),
    };

    if windows {
        for field in ["hostPID", "hostIPC", "shareProcessNamespace", "hostUsers"] {
            let is_used = match field {
                "hostPID" | "hostIPC" => spec.get(field).flag(),
                _ => spec.get(field).is_set(),
            };
            if is_used {
                spec.get(field).forbidden(errors, "cannot be set for a windows pod");
            }
        }
    }

    validate_security_context_for_os(&spec.get("securityContext"), windows, errors);
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            validate_security_context_for_os(&container.get("securityContext"), windows, errors);
        }
    }
}

fn validate_security_context_for_os(context: &At, windows: bool, errors: &mut Errors) {
    if !windows {
        if context.get("windowsOptions").is_set() {
            context.get("windowsOptions").forbidden(errors, "windows options cannot be set for a linux pod");
        }
        return;
    }

    for field in NOT_ON_WINDOWS {
        if context.get(field).is_set() {
            context.get(field).forbidden(errors, "cannot be set for a windows pod");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fill::READS;

    /// The fields that are read to validate a pod, and an update of it, whose lists have `length` items.
    fn reads(length: usize) -> usize {
        let list =
            |item: fn(String) -> Value| Value::from_iter((0..length).map(|index| item(format!("n{index}"))));
        let mut object = json!({"metadata": {"name": "a"}, "spec": {
            "volumes": list(|name| json!({"name": name, "emptyDir": {}})),
            "tolerations": list(|name| json!({"key": name, "operator": "Exists"})),
            "schedulingGates": list(|name| json!({"name": name})),
            "containers": [{
                "name": "c", "image": "i",
                "env": list(|name| json!({"name": name, "value": "v"})),
                "volumeMounts": list(|name| json!({"mountPath": format!("/{name}"), "name": name})),
            }],
        }});
        super::super::defaults::pod(&mut object);
        let before = READS.get();
        let mut errors = Errors::new();
        pod(&object, &mut errors);
        super::super::update::validate(&object, &object, &mut errors);
        assert!(errors.is_empty(), "{:?}", errors.into_vec());
        READS.get() - before
    }

    #[test]
    fn validation_is_linear_in_the_length_of_lists() {
        assert!(reads(1000) <= 10 * reads(100));
    }
}
