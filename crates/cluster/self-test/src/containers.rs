//! Starts a container as the kubelet would, with a log and volumes. It is on the host's network, so that it needs no CNI plugin.

use anyhow::{Context as _, Result, ensure};
use cri::messages::{
    ContainerConfig, ContainerMetadata, ContainerState, ContainerStatusRequest, CreateContainerRequest,
    ImageSpec, LinuxContainerConfig, LinuxContainerResources, LinuxContainerSecurityContext, NamespaceMode,
    ProfileType, RemoveImageRequest, SecurityProfile, StartContainerRequest,
};
use kubelet::config::self_test_link::PodSettings;
use managed_runtime::archive::{Content, Image, ImageFile, PAUSE_IMAGE};
use pod_rules::node_problems::{CONTAINER_PROBLEM, PODS_CANNOT_START};
use preflight::Runtime;

use crate::node::{TestedNode, test_labels};
use crate::report::{Check, Outcome};
use crate::sandboxes::{self, not_started, obstacle_of};
use crate::{pod_files, remedies};

/// For the built-in runtime, which has no sandbox image.
const IMAGE: &str = "skiff.local/self-test:1";
/// Enough for gVisor too.
const MEMORY_LIMIT: i64 = 256 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Restrictions {
    LimitAndSeccomp,
    /// As in a pod that sets nothing.
    Defaults,
}

pub async fn check(node: &TestedNode, pods: &PodSettings) -> Check {
    const RESTRICTED: &str = "a container with a memory limit and seccomp";

    if let Err(error) = pod_files::create(pods) {
        return Check::failed(
            PODS_CANNOT_START,
            &format!("a pod gets no log or volume: {error:#}"),
            &[],
            remedies::for_cause_of(&error).unwrap_or(remedies::UNKNOWN),
        );
    }

    let error = match run_container(node, pods, Restrictions::LimitAndSeccomp).await {
        Ok(()) => return Check::new(PODS_CANNOT_START, Outcome::Passed, &format!("{RESTRICTED} runs")),
        Err(error) => error,
    };
    if obstacle_of(node, pods, &error).await.is_some() {
        return not_started(node, pods, PODS_CANNOT_START, "a container", &error).await;
    }

    // A node that can run some pods must still get them.
    match run_container(node, pods, Restrictions::Defaults).await {
        Ok(()) => not_started(node, pods, CONTAINER_PROBLEM, RESTRICTED, &error).await,
        Err(error) => not_started(node, pods, PODS_CANNOT_START, "a container", &error).await,
    }
}

async fn run_container(node: &TestedNode, pods: &PodSettings, restrictions: Restrictions) -> Result<()> {
    let image = prepare_image(node).await?;
    let sandbox = sandboxes::start(node, pods, NamespaceMode::Node).await?;
    let config = ContainerConfig {
        metadata: Some(ContainerMetadata { name: "pause".to_owned(), attempt: 0 }),
        image: image_spec(image),
        labels: test_labels(),
        log_path: pod_files::LOG.to_owned(),
        mounts: pod_files::mounts(pods),
        linux: Some(linux_config(pods, restrictions)),
        ..Default::default()
    };

    let request = CreateContainerRequest {
        pod_sandbox_id: sandbox.id,
        config: Some(config),
        sandbox_config: Some(sandbox.config),
    };
    let container_id = node.runtime.create_container(request).await?.container_id;
    node.runtime.start_container(StartContainerRequest { container_id: container_id.clone() }).await?;

    let response =
        node.runtime.container_status(ContainerStatusRequest { container_id, verbose: false }).await?;
    let status = response.status.unwrap_or_default();
    ensure!(
        status.state() == ContainerState::ContainerRunning,
        "it exited with code {}: {}",
        status.exit_code,
        status.message
    );

    let log = pods.log_dir.join(pod_files::LOG);
    offload::fs::metadata(&log).with_context(|| format!("it has no log at {}", log.display()))?;
    Ok(())
}

/// The runtime adds its AppArmor profile by itself.
fn linux_config(pods: &PodSettings, restrictions: Restrictions) -> LinuxContainerConfig {
    let mut resources =
        LinuxContainerResources { cpu_shares: 1024, oom_score_adj: 1000, ..Default::default() };
    if pods.oom_group {
        resources.unified.insert("memory.oom.group".to_owned(), "1".to_owned());
    }
    if restrictions == Restrictions::LimitAndSeccomp {
        resources.memory_limit_in_bytes = MEMORY_LIMIT;
    }

    let has_seccomp = restrictions == Restrictions::LimitAndSeccomp || pods.seccomp_default;
    let profile = if has_seccomp { ProfileType::RuntimeDefault } else { ProfileType::Unconfined };
    let security = LinuxContainerSecurityContext {
        namespace_options: sandboxes::namespaces(NamespaceMode::Node),
        seccomp: Some(SecurityProfile { profile_type: profile.into(), ..Default::default() }),
        ..Default::default()
    };
    LinuxContainerConfig { resources: Some(resources), security_context: Some(security) }
}

fn image_spec(name: &str) -> Option<ImageSpec> {
    Some(ImageSpec { image: name.to_owned(), ..Default::default() })
}

async fn prepare_image(node: &TestedNode) -> Result<&'static str> {
    if !matches!(node.settings.runtime, Runtime::Builtin { .. }) {
        return Ok(PAUSE_IMAGE);
    }

    let program = Content::File { bytes: host::process::pause::PAUSE.to_vec(), mode: 0o755 };
    let image = Image {
        name: IMAGE.to_owned(),
        files: vec![ImageFile { path: "self-test".to_owned(), content: program }],
        entrypoint: vec!["/self-test".to_owned()],
        env: vec!["PATH=/".to_owned()],
    };
    let path = std::path::absolute(node.setup.data_dir.join("agent/self-test.tar"))?;
    let archive = image.pack(&host::system::machine()?.architecture)?;
    offload::fs::write(&path, archive).with_context(|| format!("failed to write {}", path.display()))?;

    let imported = node.runtime.import_archive(&path).await;
    offload::fs::remove_file(&path)?;
    imported?;
    Ok(IMAGE)
}

pub async fn remove_image(node: &TestedNode) -> Result<()> {
    node.runtime.remove_image(RemoveImageRequest { image: image_spec(IMAGE) }).await?;
    Ok(())
}
