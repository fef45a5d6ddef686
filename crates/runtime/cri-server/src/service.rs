//! Routes the CRI's methods. `()` stands for a message with no field that matters.

use std::sync::Arc;

use anyhow::Result;
use futures::{FutureExt, TryFutureExt};
use grpc::{Service, Status};
use prost::Message;
use small_code::SpawnBoxed;

use crate::error::to_status;
use crate::runtime::Runtime;
use crate::{containers, sandboxes, stats, status, streams};

macro_rules! path {
    ($method:literal) => {
        concat!("/runtime.v1.RuntimeService/", $method)
    };
}

pub fn build(runtime: &Arc<Runtime>) -> Service {
    let routes = Routes { runtime, service: runtime.images.add_methods(Service::default()) }
        .cancellable(path!("Version"), status::version)
        .cancellable(path!("Status"), status::of_runtime)
        .cancellable(path!("RuntimeConfig"), status::runtime_config)
        .cancellable(path!("UpdateRuntimeConfig"), acknowledge)
        .cancellable(path!("UpdatePodSandboxResources"), acknowledge)
        .completing(path!("RunPodSandbox"), sandboxes::run)
        .completing(path!("StopPodSandbox"), sandboxes::stop)
        .completing(path!("RemovePodSandbox"), sandboxes::remove)
        .cancellable(path!("PodSandboxStatus"), status::of_sandbox)
        .cancellable(path!("ListPodSandbox"), status::list_sandboxes)
        .completing(path!("CreateContainer"), containers::create)
        .completing(path!("StartContainer"), containers::start)
        // A kubelet that restarts begins the grace period again, so an abandoned one must not end in SIGKILL.
        .cancellable(path!("StopContainer"), containers::stop)
        .completing(path!("RemoveContainer"), containers::remove)
        .completing(path!("UpdateContainerResources"), containers::update_resources)
        .cancellable(path!("ReopenContainerLog"), containers::reopen_log)
        .cancellable(path!("ContainerStatus"), status::of_container)
        .cancellable(path!("ListContainers"), status::list_containers)
        .cancellable(path!("ExecSync"), streams::exec_sync)
        .cancellable(path!("Exec"), streams::exec_url)
        .cancellable(path!("Attach"), streams::attach_url)
        .cancellable(path!("PortForward"), streams::port_forward_url)
        .cancellable(path!("ContainerStats"), stats::of_container)
        .cancellable(path!("ListContainerStats"), stats::of_containers)
        .cancellable(path!("PodSandboxStats"), stats::of_sandbox)
        .cancellable(path!("ListPodSandboxStats"), stats::of_sandboxes);

    let runtime = runtime.clone();
    routes.service.stream(path!("GetContainerEvents"), move |(): ()| status::events(&runtime))
}

/// For notifications: the pod CIDR is in the CNI configuration, and the kubelet itself limits a pod's cgroup.
async fn acknowledge(_: Arc<Runtime>, (): ()) -> Result<()> {
    Ok(())
}

struct Routes<'a> {
    runtime: &'a Arc<Runtime>,
    service: Service,
}

impl Routes<'_> {
    /// Adds a method that stops when its client goes away.
    fn cancellable<Q, A, F>(self, path: &'static str, method: fn(Arc<Runtime>, Q) -> F) -> Self
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        let runtime = self.runtime.clone();
        let service =
            self.service.unary(path, move |request| method(runtime.clone(), request).map_err(to_status));
        Self { service, ..self }
    }

    /// Adds a method that would leave something half done if it were cancelled.
    fn completing<Q, A, F>(self, path: &'static str, method: fn(Arc<Runtime>, Q) -> F) -> Self
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        let runtime = self.runtime.clone();
        let service = self.service.unary(path, move |request| {
            let (respond, response) = tokio::sync::oneshot::channel();
            runtime.operations.spawn_isolated(method(runtime.clone(), request).map(move |result| {
                if let Err(Err(status)) = respond.send(result.map_err(to_status)) {
                    tracing::warn!(
                        path,
                        error = status.message(),
                        "a request failed after its client had gone"
                    );
                }
            }));

            response
                .map(|response| response.unwrap_or_else(|_| Err(Status::internal("the operation panicked"))))
        });
        Self { service, ..self }
    }
}
