//! A container's CRI configuration. Labels and annotations have upstream's names, so that other tools and a restarted
//! kubelet can read them.

use cri::messages::{
    ContainerConfig, ContainerMetadata, ImageSpec, KeyValue, LinuxContainerConfig, Mount, NamespaceMode,
    ProfileType, SecurityProfile, StringMap,
};
use k8s_openapi::api::core::v1::{Container, Lifecycle, Pod};
use small_code::CollectBTree;

use super::security::has_seccomp_profile;
use super::{
    ClusterFacts, ConfigError, NodeResources, container_hash, container_resources, expand_all,
    security_context,
};
use crate::rules::pod::{init_containers, is_critical, is_sidecar, name, namespace, spec, uid};
use crate::rules::podspec::stop_signal;

/// Records the resources that a container was created with, for a later kubelet.
pub const RESOURCES_ANNOTATION: &str = "skiff.dev/resources";
/// Records the pod-level resources at that time, whose limits apply where the container has none.
pub const POD_RESOURCES_ANNOTATION: &str = "skiff.dev/pod-resources";
/// A sidecar's position among the init containers.
pub const SIDECAR_ANNOTATION: &str = "skiff.dev/sidecar";
/// Present on the containers of critical pods.
pub const CRITICAL_ANNOTATION: &str = "skiff.dev/critical";
/// How often all of the pod's containers had been restarted together when this one was created; absent for never.
pub const ROUND_ANNOTATION: &str = "skiff.dev/restart-round";
const GRACE_PERIOD_ANNOTATION: &str = "io.kubernetes.pod.terminationGracePeriod";
const PORTS_ANNOTATION: &str = "io.kubernetes.container.ports";
const PRE_STOP_ANNOTATION: &str = "io.kubernetes.container.preStopHandler";
const NAME_LABEL: &str = "io.kubernetes.container.name";

#[derive(Debug, Clone)]
pub struct ContainerParts<'a> {
    pub env: &'a [(String, String)],
    pub mounts: Vec<Mount>,
    /// The image as the runtime knows it.
    pub image_ref: String,
    /// The number of earlier instances.
    pub restart_count: u32,
    /// The ID of an ephemeral container's target, whose PID namespace it joins.
    pub target: Option<String>,
}

pub fn container_config(
    pod: &Pod,
    container: &Container,
    parts: ContainerParts<'_>,
    cluster: &ClusterFacts,
    node: &NodeResources,
) -> Result<ContainerConfig, ConfigError> {
    let mut context = security_context(pod, container);
    if cluster.seccomp_default && !has_seccomp_profile(pod, container) {
        let profile_type = ProfileType::RuntimeDefault.into();
        context.seccomp = Some(SecurityProfile { profile_type, localhost_ref: String::new() });
    }

    // With a shared process namespace the target makes no difference.
    if let Some(target) = parts.target
        && let Some(options) = &mut context.namespace_options
        && options.pid() == NamespaceMode::Container
    {
        options.set_pid(NamespaceMode::Target);
        options.target_id = target;
    }

    let lookup =
        |name: &str| parts.env.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone());
    let envs = parts.env.iter().map(|(key, value)| KeyValue { key: key.clone(), value: value.clone() });
    Ok(ContainerConfig {
        metadata: Some(ContainerMetadata { name: container.name.clone(), attempt: parts.restart_count }),
        image: Some(ImageSpec {
            image: parts.image_ref,
            user_specified_image: container.image.clone().unwrap_or_default(),
            ..ImageSpec::default()
        }),
        command: expand_all(container.command.as_deref(), &lookup)?,
        args: expand_all(container.args.as_deref(), &lookup)?,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: envs.collect(),
        mounts: parts.mounts,
        devices: Vec::new(),
        cdi_devices: Vec::new(),
        labels: container_labels(pod, container),
        annotations: container_annotations(pod, container, parts.restart_count),
        log_path: format!("{}/{}.log", container.name, parts.restart_count),
        stop_signal: stop_signal::of(container).map_or(0, |signal| signal.cri),
        stdin: container.stdin.unwrap_or(false),
        stdin_once: container.stdin_once.unwrap_or(false),
        tty: container.tty.unwrap_or(false),
        linux: Some(LinuxContainerConfig {
            resources: Some(container_resources(pod, container, node, cluster.oom_scope())),
            security_context: Some(context),
        }),
    })
}

pub fn record_round(config: &mut ContainerConfig, round: u32) {
    if round > 0 {
        config.annotations.insert(ROUND_ANNOTATION.to_owned(), round.to_string());
    }
}

pub fn container_labels(pod: &Pod, container: &Container) -> StringMap {
    let pairs = [
        ("io.kubernetes.pod.name", name(pod)),
        ("io.kubernetes.pod.namespace", namespace(pod)),
        ("io.kubernetes.pod.uid", uid(pod)),
        (NAME_LABEL, &container.name),
    ];
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect_btree()
}

/// The annotations of a container: enough to stop it properly when its pod is no longer known.
pub fn container_annotations(pod: &Pod, container: &Container, restart_count: u32) -> StringMap {
    let grace = spec(pod).termination_grace_period_seconds;
    let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref());
    let ports = container.ports.as_ref().filter(|ports| !ports.is_empty());
    let sidecar_index =
        init_containers(pod).iter().position(|init| is_sidecar(init) && init.name == container.name);

    let pairs = [
        ("io.kubernetes.container.hash", Some(container_hash(container))),
        (RESOURCES_ANNOTATION, to_json(&container.resources.clone().unwrap_or_default())),
        (POD_RESOURCES_ANNOTATION, spec(pod).resources.as_ref().and_then(to_json)),
        (stop_signal::ANNOTATION, stop_signal::name(container).map(str::to_owned)),
        ("io.kubernetes.container.restartCount", Some(restart_count.to_string())),
        ("io.kubernetes.container.terminationMessagePath", container.termination_message_path.clone()),
        ("io.kubernetes.container.terminationMessagePolicy", container.termination_message_policy.clone()),
        (GRACE_PERIOD_ANNOTATION, grace.map(|seconds| seconds.to_string())),
        (PRE_STOP_ANNOTATION, hook.and_then(to_json)),
        (SIDECAR_ANNOTATION, sidecar_index.map(|index| index.to_string())),
        (CRITICAL_ANNOTATION, is_critical(pod).then(|| "true".to_owned())),
        (PORTS_ANNOTATION, ports.and_then(to_json)),
    ];
    pairs.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect_btree()
}

fn to_json(value: &impl serde::Serialize) -> Option<String> {
    serde_json::to_string(value).ok()
}

/// Reconstructs as much of a container's spec as stopping it needs.
pub fn add_recorded_container(pod: &mut Pod, labels: &StringMap, annotations: &StringMap) {
    let Some(name) = labels.get(NAME_LABEL) else { return };
    let spec = pod.spec.get_or_insert_default();
    if let Some(grace) = annotations.get(GRACE_PERIOD_ANNOTATION).and_then(|grace| grace.parse().ok()) {
        spec.termination_grace_period_seconds = Some(grace);
    }
    if spec.containers.iter().any(|known| known.name == *name) {
        return;
    }

    let lifecycle = Some(Lifecycle {
        pre_stop: annotations.get(PRE_STOP_ANNOTATION).and_then(|text| serde_json::from_str(text).ok()),
        stop_signal: annotations.get(stop_signal::ANNOTATION).cloned(),
        ..Lifecycle::default()
    });
    // A hook may name its port.
    let ports = annotations.get(PORTS_ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
    spec.containers.push(Container { name: name.clone(), lifecycle, ports, ..Container::default() });
}
