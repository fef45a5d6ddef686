//! Security settings that depend on the runtime or the host. Runtimes ignore CRI fields that they do not know, so support is
//! checked before every sandbox and every container is created. Running containers are not affected.

use std::sync::Arc;

use anyhow::{anyhow, bail};
use api_client::events::EventType;
use cri::messages::{
    ContainerConfig, IdMapping, NamespaceMode, NamespaceOption, PodSandboxConfig, ProfileType, SeLinuxOption,
    StatusResponse, UserNamespace,
};
use k8s_openapi::api::core::v1::{Container, Pod};
use node_files::paths::Paths;

use crate::config::RuntimeKind;
use crate::resources::user_namespaces;
use crate::rules::lifecycle::NodeFacts;
use crate::rules::node_info::NodeInfo;
use crate::rules::pod::{all_containers, spec, uid};
use crate::rules::podspec::{app_armor_profile, selinux_options};
use crate::shared::events::EventRecorder;
use crate::shared::runtime::Runtime;
use crate::shared::runtime_class::RuntimeClassManager;

#[derive(Debug, thiserror::Error)]
pub(crate) enum IsolationError {
    /// The node does not admit the pod.
    #[error("{message}")]
    Rejected { reason: &'static str, message: &'static str },
    /// To be retried.
    #[error("{0}")]
    Failed(anyhow::Error),
}

#[derive(Debug)]
pub(crate) struct PodIsolation {
    /// The mapping of user and group IDs; empty in the host's user namespace.
    pub id_mappings: Vec<IdMapping>,
    pub recursive_read_only: bool,
    /// Volumes get the pod's SELinux label.
    pub relabel: bool,
    /// The SELinux label where the spec has none.
    default_label: Option<SeLinuxOption>,
}

pub(crate) struct IsolationResolver {
    pub runtime: Arc<dyn Runtime>,
    pub classes: Arc<RuntimeClassManager>,
    pub node: Arc<NodeInfo>,
    pub events: EventRecorder,
    pub paths: Paths,
    pub managed_runtime: Option<RuntimeKind>,
}

impl IsolationResolver {
    /// Checks what one container needs, or with `None` the whole pod.
    pub async fn resolve(
        &self,
        pod: &Pod,
        container: Option<&Container>,
    ) -> Result<PodIsolation, IsolationError> {
        let containers = match container {
            Some(container) => vec![container],
            None => all_containers(pod).collect(),
        };
        let has_label = |container: &Container| selinux_options(pod, Some(container)).is_some();
        let has_selinux_label = container.is_some_and(has_label);
        let has_user_namespace = spec(pod).host_users == Some(false);
        let mounts = container.and_then(|container| container.volume_mounts.as_deref()).unwrap_or_default();
        let needs_handler =
            has_user_namespace || mounts.iter().any(|mount| mount.recursive_read_only.is_some());

        let mut status = StatusResponse::default();
        if needs_handler || has_selinux_label || has_strict_groups(pod) {
            status = self
                .runtime
                .status(has_selinux_label)
                .await
                .map_err(|error| IsolationError::Failed(error.into()))?;
        }

        check_node_support(pod, &containers, &self.node.facts, &status)?;
        if has_selinux_label && (!self.node.facts.selinux || disables_selinux(&status)) {
            let note = "seLinuxOptions have no effect: SELinux is not enabled for containers on this node";
            self.events.pod_event(pod, EventType::Warning, "SELinuxNotEnabled", note);
        }

        let mut handler = String::new();
        if needs_handler {
            handler = self.classes.handler(pod).await.map_err(IsolationError::Failed)?;
        }
        let reported_handler = status.runtime_handlers.iter().find(|reported| reported.name == handler);
        let features = reported_handler.and_then(|reported| reported.features).unwrap_or_default();

        let mut id_mappings = Vec::new();
        if has_user_namespace {
            let mapping = self.id_mapping(pod, &handler, features.user_namespaces);
            id_mappings.push(mapping.map_err(IsolationError::Failed)?);
        }

        // A runtime that Skiff runs confines only pods that ask for a label: the others may rely on unlabelled host paths.
        let confined = self.managed_runtime.is_none()
            || selinux_options(pod, None).is_some()
            || all_containers(pod).any(has_label);
        // containerd would invent a label for a pod without one. The built-in runtime does not, and refuses any label.
        let mut default_label = None;
        if self.node.facts.selinux && !confined && self.managed_runtime == Some(RuntimeKind::Containerd) {
            default_label = Some(SeLinuxOption { r#type: "spc_t".to_owned(), ..SeLinuxOption::default() });
        }

        Ok(PodIsolation {
            id_mappings,
            recursive_read_only: features.recursive_read_only_mounts,
            relabel: self.node.facts.selinux && confined,
            default_label,
        })
    }

    fn id_mapping(&self, pod: &Pod, handler: &str, supported: bool) -> anyhow::Result<IdMapping> {
        if !supported {
            let runtime = if handler.is_empty() {
                "runtime".to_owned()
            } else {
                format!("RuntimeClass handler {handler:?}")
            };
            bail!("can't set `spec.hostUsers: false`, {runtime} does not support user namespaces");
        }

        let failed = |error| anyhow!("create user namespace: {error}");
        if self.managed_runtime == Some(RuntimeKind::Containerd) {
            user_namespaces::allow_traversal(&self.paths.data_dir).map_err(failed)?;
        }
        user_namespaces::mapping(&self.paths.pods_dir(), uid(pod)).map_err(failed)
    }
}

impl PodIsolation {
    pub fn apply_to_sandbox(&self, config: &mut PodSandboxConfig) {
        let context = config.linux.get_or_insert_default().security_context.get_or_insert_default();
        self.apply(context.namespace_options.get_or_insert_default(), &mut context.selinux_options);
    }

    /// Completes a container's configuration, except for its mounts.
    pub fn apply_to_container(&self, config: &mut ContainerConfig) {
        let context = config.linux.get_or_insert_default().security_context.get_or_insert_default();
        self.apply(context.namespace_options.get_or_insert_default(), &mut context.selinux_options);
    }

    fn apply(&self, namespaces: &mut NamespaceOption, label: &mut Option<SeLinuxOption>) {
        if !self.id_mappings.is_empty() {
            let uids = self.id_mappings.clone();
            let gids = self.id_mappings.clone();
            namespaces.userns_options = Some(UserNamespace { mode: NamespaceMode::Pod.into(), uids, gids });
        }
        if label.is_none() {
            label.clone_from(&self.default_label);
        }
    }
}

fn has_strict_groups(pod: &Pod) -> bool {
    let context = spec(pod).security_context.as_ref();
    context.is_some_and(|context| context.supplemental_groups_policy.as_deref() == Some("Strict"))
}

/// Whether containerd's verbose status shows that it drops SELinux labels.
fn disables_selinux(status: &StatusResponse) -> bool {
    status.info.get("config").is_some_and(|config| config.contains("\"enableSelinux\":false"))
}

/// Upstream's admission checks, with its reasons and messages.
fn check_node_support(
    pod: &Pod,
    containers: &[&Container],
    node: &NodeFacts,
    runtime: &StatusResponse,
) -> Result<(), IsolationError> {
    let mut profiles = containers.iter().filter_map(|container| app_armor_profile(pod, container));
    let (reason, message) = if spec(pod).os.as_ref().is_some_and(|os| os.name != "linux") {
        crate::resources::admission::OS_NOT_SUPPORTED
    } else if !node.app_armor && profiles.any(|profile| profile.profile_type() != ProfileType::Unconfined) {
        ("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host")
    } else if has_strict_groups(pod) && !runtime.features.unwrap_or_default().supplemental_groups_policy {
        (
            "SupplementalGroupsPolicyNotSupported",
            "SupplementalGroupsPolicy=Strict is not supported in this node",
        )
    } else {
        return Ok(());
    };
    Err(IsolationError::Rejected { reason, message })
}
