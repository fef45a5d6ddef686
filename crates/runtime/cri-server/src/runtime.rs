//! What all operations share.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::Result;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use cri::messages::{ContainerEventResponse, ContainerEventType, ContainerStatus};
use tokio::sync::broadcast;
use tokio_util::task::TaskTracker;

use crate::handlers::Handlers;
use crate::node::Node;
use crate::records::{Instance, Layout};
use crate::seccomp_programs::SeccompPrograms;
use crate::state::{Container, Sandbox, Table};

pub struct Runtime {
    pub layout: Layout,
    pub node: Node,
    pub handlers: Handlers,
    pub seccomp_programs: SeccompPrograms,
    pub images: image_store::Store,
    pub network: sandbox_network::Network,
    pub stream_server: stream_server::Server,
    pub sandboxes: Table<Sandbox>,
    pub containers: Table<Container>,
    pub events: broadcast::Sender<Arc<ContainerEventResponse>>,
    /// Requests that change something. They finish even if their client goes away.
    pub operations: TaskTracker,
    /// A task for each pause process and running container.
    pub watchers: TaskTracker,
    pub clock: Clock,
    pub entropy: Entropy,
}

impl Runtime {
    /// Nanoseconds since the epoch.
    pub fn now(&self) -> i64 {
        self.clock.now().as_nanosecond() as i64
    }

    pub fn new_instance(&self, program: Option<String>, cgroup_parent: &str) -> Result<Instance> {
        // Tools find containers by 64 hexadecimal digits in cgroup paths and log names.
        let id: String = (0..4).map(|_| format!("{:016x}", self.entropy.u64())).collect();
        Ok(Instance {
            cgroup: self.node.cgroup_path(cgroup_parent, &id)?,
            id,
            program,
            created_at: self.now(),
            boot_id: self.node.boot_id.clone(),
            has_poststop_hooks: false,
        })
    }

    pub fn containers_of(&self, sandbox_id: &str) -> Vec<Arc<Container>> {
        self.containers.filter(|container| container.record.sandbox_id == sandbox_id)
    }

    pub fn container_statuses(&self, sandbox_id: &str) -> Vec<ContainerStatus> {
        self.containers_of(sandbox_id).iter().map(|container| container.to_cri()).collect()
    }

    pub fn mark_not_ready(&self, sandbox: &Sandbox) {
        if sandbox.is_ready.swap(false, Ordering::Relaxed) {
            self.publish(sandbox.id(), sandbox.id(), ContainerEventType::ContainerStoppedEvent);
        }
    }

    /// Announces a change of a container, or of the sandbox itself.
    pub fn publish(&self, sandbox_id: &str, id: &str, change: ContainerEventType) {
        let event = ContainerEventResponse {
            container_id: id.to_owned(),
            container_event_type: change.into(),
            created_at: self.now(),
            pod_sandbox_status: self.sandboxes.get(sandbox_id).ok().map(|sandbox| sandbox.to_cri()),
            containers_statuses: self.container_statuses(sandbox_id),
        };

        if self.events.send(Arc::new(event)).is_err() {
            tracing::trace!(id, "no client is subscribed to container events");
        }
    }
}
