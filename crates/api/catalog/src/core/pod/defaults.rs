//! Defaulting of pods and pod templates.
//!
//! Admission adds the service account, the priority and default tolerations.

use api_machinery::image_name::ImageName;
use serde_json::{Value, json};

use super::volumes::SOURCES;
use crate::fill::{
    Fill, at, at_mut, each_mut, fill, get, object_at, round_resources, set, set_if_absent, text,
};

/// Follows upstream's `SetDefaults_Pod`.
pub fn pod(pod: &mut Value) {
    super::annotations::drop_obsolete(pod);

    if let Some(status) = pod.get_mut("status") {
        for list in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
            for container in each_mut(status, list) {
                round_resources(container, &["allocatedResources"]);
                round_requirements(container);
            }
        }
    }

    let Some(spec) = pod.get_mut("spec").filter(|s| s.is_object()) else { return };
    pod_spec(spec);

    let host_network = get(spec, "hostNetwork") == Some(&Value::Bool(true));
    for list in ["containers", "initContainers"] {
        for container in each_mut(spec, list) {
            requests_from_limits(container);
            if host_network {
                default_host_ports(container);
            }
        }
    }

    set_if_absent(spec, "enableServiceLinks", true);
    if spec["terminationGracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < 0) {
        set(spec, "terminationGracePeriodSeconds", 1);
    }
}

/// Defaults of a pod template, at `spec.template` of what holds it.
pub fn template(template: &mut Value) {
    if let Some(spec) = object_at(template, &["spec"]) {
        pod_spec(spec);
    }
    object_at(template, &["metadata"]);
}

/// Follows upstream's `SetDefaults_PodSpec`.
pub fn pod_spec(spec: &mut Value) {
    fill(
        spec,
        &[
            ("restartPolicy", Fill::Text("Always")),
            ("terminationGracePeriodSeconds", Fill::Int(30)),
            ("dnsPolicy", Fill::Text("ClusterFirst")),
            ("securityContext", Fill::Object),
            ("schedulerName", Fill::Text("default-scheduler")),
        ],
    );
    sync_service_account_fields(spec);
    round_resources(spec, &["overhead"]);
    round_requirements(spec);

    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in each_mut(spec, list) {
            container_defaults(container);
        }
    }
    for volume in each_mut(spec, "volumes") {
        volume_defaults(volume);
    }
}

/// With `hostNetwork`, `hostPort` defaults to `containerPort`. Pods only, not templates.
fn default_host_ports(container: &mut Value) {
    for port in each_mut(container, "ports") {
        if port.get("hostPort").and_then(Value::as_i64).unwrap_or(0) == 0
            && let Some(number) = get(port, "containerPort").cloned()
        {
            set(port, "hostPort", number);
        }
    }
}

/// `serviceAccount` is the old name of `serviceAccountName`; both are shown.
fn sync_service_account_fields(spec: &mut Value) {
    let name = match text(spec, "serviceAccountName") {
        "" => text(spec, "serviceAccount").to_owned(),
        name => name.to_owned(),
    };
    if !name.is_empty() {
        set(spec, "serviceAccountName", name.clone());
        set(spec, "serviceAccount", name);
    }
}

fn container_defaults(container: &mut Value) {
    if !container.is_object() {
        return;
    }

    if text(container, "imagePullPolicy").is_empty() {
        set(container, "imagePullPolicy", default_pull_policy(text(container, "image")));
    }
    fill(
        container,
        &[
            ("terminationMessagePath", Fill::Text("/dev/termination-log")),
            ("terminationMessagePolicy", Fill::Text("File")),
            ("resources", Fill::Object),
        ],
    );
    round_requirements(container);

    for port in each_mut(container, "ports") {
        fill(port, &[("protocol", Fill::Text("TCP"))]);
    }

    for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = container.get_mut(probe) {
            probe_defaults(probe);
        }
    }
    for hook in ["postStart", "preStop"] {
        if let Some(action) = at_mut(container, &["lifecycle", hook, "httpGet"]) {
            http_get_defaults(action);
        }
    }

    for variable in each_mut(container, "env") {
        if let Some(field) = at_mut(variable, &["valueFrom", "fieldRef"]) {
            fill(field, &[("apiVersion", Fill::Text("v1"))]);
        }
        default_divisor(at_mut(variable, &["valueFrom", "resourceFieldRef"]));
    }
}

/// Rounds `resources` of a container, pod or PVC.
pub(crate) fn round_requirements(holder: &mut Value) {
    if let Some(resources) = holder.get_mut("resources") {
        round_resources(resources, &["limits", "requests"]);
    }
}

fn default_divisor(field: Option<&mut Value>) {
    if let Some(field) = field {
        set_if_absent(field, "divisor", "0");
    }
}

/// As in upstream's `SetDefaults_Container`: Always for `:latest` or no tag, and IfNotPresent otherwise.
fn default_pull_policy(image: &str) -> &'static str {
    let name = ImageName::split(image);
    let is_latest = name.lacks_version() || (name.tag == Some("latest") && name.digest.is_none_or(is_digest));
    if is_latest && has_valid_repository(name) { "Always" } else { "IfNotPresent" }
}

fn is_digest(digest: &str) -> bool {
    digest.split_once(':').is_some_and(|(algorithm, hex)| {
        matches!((algorithm, hex.len()), ("sha256", 64) | ("sha384", 96) | ("sha512", 128))
            && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    })
}

/// An unparsable name does not count as `latest`.
fn has_valid_repository(image: ImageName<'_>) -> bool {
    const MAX_PATH: usize = 255;

    // A first component that is not a registry is part of the path.
    let name = image.repository;
    let path = if image.registry.is_some_and(is_registry) { image.path } else { name };

    let is_image_id = name.len() == 64 && name.bytes().all(|b| b.is_ascii_hexdigit());
    let implied_prefix = if name.contains('/') { "" } else { "library/" };
    !is_image_id && implied_prefix.len() + path.len() <= MAX_PATH && path.split('/').all(is_path_component)
}

fn is_registry(host: &str) -> bool {
    let (domain, port) = host.split_once(':').unwrap_or((host, "0"));
    let is_port = !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    host.starts_with('[') || is_port && domain.split('.').all(is_host_label)
}

fn is_host_label(label: &str) -> bool {
    !label.is_empty()
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

fn is_path_component(component: &str) -> bool {
    let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator =
        |between: &str| matches!(between, "." | "_" | "__") || between.bytes().all(|b| b == b'-');
    component.starts_with(alphanumeric)
        && component.ends_with(alphanumeric)
        && component.split(alphanumeric).all(is_separator)
}

fn probe_defaults(probe: &mut Value) {
    fill(
        probe,
        &[
            ("timeoutSeconds", Fill::NonZero(1)),
            ("periodSeconds", Fill::NonZero(10)),
            ("successThreshold", Fill::NonZero(1)),
            ("failureThreshold", Fill::NonZero(3)),
        ],
    );

    if let Some(action) = at_mut(probe, &["httpGet"]) {
        http_get_defaults(action);
    }
    if let Some(action) = at_mut(probe, &["grpc"]) {
        set_if_absent(action, "service", "");
    }
}

fn http_get_defaults(action: &mut Value) {
    fill(action, &[("path", Fill::Text("/")), ("scheme", Fill::Text("HTTP"))]);
}

fn volume_defaults(volume: &mut Value) {
    if volume.is_object() && SOURCES.iter().all(|(source, _)| get(volume, source).is_none()) {
        set(volume, "emptyDir", json!({}));
    }

    for source in ["secret", "configMap", "downwardAPI", "projected"] {
        if let Some(source) = volume.get_mut(source) {
            fill(source, &[("defaultMode", Fill::Int(0o644))]);
        }
    }

    if let Some(source) = volume.get_mut("hostPath") {
        set_if_absent(source, "type", "");
    }
    if let Some(source) = volume.get_mut("downwardAPI") {
        default_downward_api_items(source);
    }
    if let Some(source) = volume.get_mut("iscsi") {
        fill(source, &[("iscsiInterface", Fill::Text("default"))]);
    }

    if let Some(source) = volume.get_mut("image")
        && text(source, "pullPolicy").is_empty()
    {
        set(source, "pullPolicy", default_pull_policy(text(source, "reference")));
    }

    if let Some(spec) = at_mut(volume, &["ephemeral", "volumeClaimTemplate", "spec"]) {
        set_if_absent(spec, "volumeMode", "Filesystem");
        round_requirements(spec);
    }

    if let Some(projected) = volume.get_mut("projected") {
        for source in each_mut(projected, "sources") {
            if let Some(token) = at_mut(source, &["serviceAccountToken"]) {
                fill(token, &[("expirationSeconds", Fill::Int(3600))]);
            }
            if let Some(downward) = at_mut(source, &["downwardAPI"]) {
                default_downward_api_items(downward);
            }
        }
    }
}

fn default_downward_api_items(source: &mut Value) {
    for item in each_mut(source, "items") {
        if let Some(field) = at_mut(item, &["fieldRef"]) {
            fill(field, &[("apiVersion", Fill::Text("v1"))]);
        }
        default_divisor(at_mut(item, &["resourceFieldRef"]));
    }
}

/// A request defaults to the limit. Pods only, not templates.
fn requests_from_limits(container: &mut Value) {
    let Some(limits) = at(container, &["resources", "limits"]).and_then(Value::as_object).cloned() else {
        return;
    };
    if let Some(requests) = object_at(container, &["resources", "requests"]) {
        for (name, quantity) in limits {
            set_if_absent(requests, &name, quantity);
        }
    }
}
