//! Event streams: the CRI's, and containerd's for versions that lack it.

use super::{ContainerStatus, PodSandboxStatus};

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GetEventsRequest {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ContainerEventType {
    ContainerCreatedEvent = 0,
    ContainerStartedEvent = 1,
    ContainerStoppedEvent = 2,
    ContainerDeletedEvent = 3,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ContainerEventResponse {
    #[prost(string, tag = "1")]
    pub container_id: String,
    #[prost(enumeration = "ContainerEventType", tag = "2")]
    pub container_event_type: i32,
    #[prost(int64, tag = "3")]
    pub created_at: i64,
    #[prost(message, optional, tag = "4")]
    pub pod_sandbox_status: Option<PodSandboxStatus>,
    #[prost(message, repeated, tag = "5")]
    pub containers_statuses: Vec<ContainerStatus>,
}

/// containerd's `events.v1.SubscribeRequest`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SubscribeRequest {
    #[prost(string, repeated, tag = "1")]
    pub filters: Vec<String>,
}

/// containerd's `events.v1.Envelope`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Envelope {
    #[prost(string, tag = "2")]
    pub namespace: String,
    #[prost(string, tag = "3")]
    pub topic: String,
    #[prost(message, optional, tag = "4")]
    pub event: Option<AnyEvent>,
}

/// `google.protobuf.Any`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct AnyEvent {
    #[prost(string, tag = "1")]
    pub type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

/// Part of containerd's `events.TaskExit`. For an exec process `id` differs from `container_id`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TaskExit {
    #[prost(string, tag = "1")]
    pub container_id: String,
    #[prost(string, tag = "2")]
    pub id: String,
}

impl Envelope {
    /// The exited process, if this is an exit event.
    #[must_use]
    pub fn exit(&self) -> Option<TaskExit> {
        if self.topic != "/tasks/exit" {
            return None;
        }
        <TaskExit as prost::Message>::decode(self.event.as_ref()?.value.as_slice()).ok()
    }

    /// The container ID, if a container's main process exited.
    #[must_use]
    pub fn exited_container_id(&self) -> Option<String> {
        let exit = self.exit()?;
        let is_main_process = exit.id.is_empty() || exit.id == exit.container_id;
        is_main_process.then_some(exit.container_id)
    }
}
