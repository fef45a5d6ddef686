//! The calls that only read: lists, statuses and events.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use cri::messages::{
    self, CgroupDriver, ContainerEventResponse, ContainerStatusRequest, ContainerStatusResponse,
    LinuxRuntimeConfiguration, ListContainersRequest, ListContainersResponse, ListPodSandboxRequest,
    ListPodSandboxResponse, PodSandbox, PodSandboxState, PodSandboxStatusRequest, PodSandboxStatusResponse,
    RuntimeCondition, RuntimeConfigResponse, RuntimeFeatures, RuntimeStatus, StatusResponse, StringMap,
    VersionResponse,
};
use futures::Stream;
use host::cgroup::Driver;

use crate::records::NETWORK_NAMESPACE;
use crate::runtime::Runtime;
use crate::state::{Sandbox, has_labels};

/// Longer annotations of stopped sandboxes are left out of lists.
const MAX_LISTED_ANNOTATION_BYTES: usize = 256;

pub async fn version(_: Arc<Runtime>, (): ()) -> Result<VersionResponse> {
    Ok(VersionResponse {
        version: "0.1.0".to_owned(),
        runtime_name: "skiff".to_owned(),
        runtime_version: env!("CARGO_PKG_VERSION").to_owned(),
        runtime_api_version: "v1".to_owned(),
    })
}

pub async fn of_runtime(runtime: Arc<Runtime>, (): ()) -> Result<StatusResponse> {
    let ready = |name: &str| RuntimeCondition {
        r#type: name.to_owned(),
        status: true,
        ..RuntimeCondition::default()
    };
    let mut network = ready("NetworkReady");
    if let Err(error) = runtime.network.check_ready() {
        network.status = false;
        network.reason = "NetworkPluginNotReady".to_owned();
        network.message = format!("Network plugin returns error: {error}");
    }

    Ok(StatusResponse {
        status: Some(RuntimeStatus { conditions: vec![ready("RuntimeReady"), network] }),
        info: StringMap::new(),
        runtime_handlers: runtime.handlers.describe(),
        features: Some(RuntimeFeatures { supplemental_groups_policy: true }),
    })
}

pub async fn runtime_config(runtime: Arc<Runtime>, (): ()) -> Result<RuntimeConfigResponse> {
    let driver = match runtime.node.cgroup_driver {
        Driver::Cgroupfs => CgroupDriver::Cgroupfs,
        Driver::Systemd => CgroupDriver::Systemd,
    };
    Ok(RuntimeConfigResponse { linux: Some(LinuxRuntimeConfiguration { cgroup_driver: driver.into() }) })
}

pub async fn list_sandboxes(
    runtime: Arc<Runtime>,
    request: ListPodSandboxRequest,
) -> Result<ListPodSandboxResponse> {
    let filter = request.filter.unwrap_or_default();
    let sandboxes = runtime.sandboxes.filter(|sandbox| {
        sandbox.id().starts_with(&filter.id)
            && filter.state.as_ref().is_none_or(|wanted| wanted.state() == sandbox.state())
            && has_labels(&sandbox.record.config.labels, &filter.label_selector)
    });

    let items = sandboxes.iter().map(|sandbox| {
        let record = &sandbox.record;
        // The kubelet lists at every event, and a finished pod's annotations may have 256 KiB. Its status still has them.
        let is_abridged = filter.id.is_empty() && sandbox.state() != PodSandboxState::SandboxReady;
        let annotations = record
            .config
            .annotations
            .iter()
            .filter(|(_, value)| !is_abridged || value.len() <= MAX_LISTED_ANNOTATION_BYTES);

        PodSandbox {
            id: record.instance.id.clone(),
            metadata: record.config.metadata.clone(),
            state: sandbox.state().into(),
            created_at: record.instance.created_at,
            labels: record.config.labels.clone(),
            annotations: annotations.map(|(key, value)| (key.clone(), value.clone())).collect(),
            runtime_handler: record.handler.clone(),
        }
    });
    Ok(ListPodSandboxResponse { items: items.collect() })
}

pub async fn list_containers(
    runtime: Arc<Runtime>,
    request: ListContainersRequest,
) -> Result<ListContainersResponse> {
    let filter = request.filter.unwrap_or_default();
    let containers = runtime.containers.filter(|container| {
        container.id().starts_with(&filter.id)
            && container.record.sandbox_id.starts_with(&filter.pod_sandbox_id)
            && filter.state.as_ref().is_none_or(|wanted| wanted.state() == container.state())
            && has_labels(&container.record.config.labels, &filter.label_selector)
    });

    let containers = containers.iter().map(|container| {
        let record = &container.record;
        messages::Container {
            id: record.instance.id.clone(),
            pod_sandbox_id: record.sandbox_id.clone(),
            metadata: record.config.metadata.clone(),
            image: record.config.image.clone(),
            // Here, unlike in the status, containerd gives the ID, and image garbage collection relies on it.
            image_ref: record.image_id.clone(),
            image_id: record.image_id.clone(),
            state: container.state().into(),
            created_at: record.instance.created_at,
            labels: record.config.labels.clone(),
            annotations: record.config.annotations.clone(),
        }
    });
    Ok(ListContainersResponse { containers: containers.collect() })
}

pub async fn of_sandbox(
    runtime: Arc<Runtime>,
    request: PodSandboxStatusRequest,
) -> Result<PodSandboxStatusResponse> {
    let sandbox = runtime.sandboxes.get(&request.pod_sandbox_id)?;
    let mut info = StringMap::new();
    if request.verbose {
        info = match sandbox.running_pause() {
            Ok(None) => describe_held(&runtime, &sandbox),
            pause => {
                let pid = pause.ok().flatten().map_or(0, |pause| pause.pid);
                describe_bundle(sandbox.id(), pid, &sandbox.directory).await
            }
        };
    }

    Ok(PodSandboxStatusResponse {
        status: Some(sandbox.to_cri()),
        info,
        containers_statuses: runtime.container_statuses(sandbox.id()),
        timestamp: runtime.now(),
    })
}

pub async fn of_container(
    runtime: Arc<Runtime>,
    request: ContainerStatusRequest,
) -> Result<ContainerStatusResponse> {
    let container = runtime.containers.get(&request.container_id)?;
    let mut info = StringMap::new();
    if request.verbose {
        let pid = container.running_pid().unwrap_or(0);
        info = describe_bundle(&container.record.sandbox_id, pid, &container.directory).await;
    }
    Ok(ContainerStatusResponse { status: Some(container.to_cri()), info })
}

/// The spec may be missing after a power cut.
async fn describe_bundle(sandbox_id: &str, pid: i32, bundle: &Path) -> StringMap {
    let text = tokio::fs::read(bundle.join(oci_runtime::SPEC_FILE)).await.unwrap_or_default();
    verbose_info(sandbox_id, pid, &serde_json::from_slice(&text).unwrap_or_default())
}

/// Tools enter a pod's network through the process or the spec. A running container stands in for the former.
fn describe_held(runtime: &Runtime, sandbox: &Sandbox) -> StringMap {
    let pid = runtime.containers_of(sandbox.id()).iter().find_map(|container| container.running_pid().ok());
    let mut namespaces = Vec::new();
    if sandbox.record.has_own_network() {
        let path = sandbox.directory.join(NETWORK_NAMESPACE);
        namespaces.push(serde_json::json!({"type": "network", "path": path.to_string_lossy()}));
    }
    verbose_info(sandbox.id(), pid.unwrap_or(0), &serde_json::json!({"linux": {"namespaces": namespaces}}))
}

/// With containerd's keys, which `crictl inspect` prints and other tools read.
fn verbose_info(sandbox_id: &str, pid: i32, spec: &serde_json::Value) -> StringMap {
    let info = serde_json::json!({"sandboxID": sandbox_id, "pid": pid, "runtimeSpec": spec});
    StringMap::from([("info".to_owned(), info.to_string())])
}

pub fn events(runtime: &Runtime) -> impl Stream<Item = Result<ContainerEventResponse, grpc::Status>> + use<> {
    futures::stream::try_unfold(runtime.events.subscribe(), |mut events| async move {
        let event = events
            .recv()
            .await
            .map_err(|error| grpc::Status::aborted(format!("events were lost: {error}")))?;
        Ok(Some((Arc::unwrap_or_clone(event), events)))
    })
}
