//! containerd's `tasks.v1`: container processes, where the CRI does not expose them.

/// Identifies an exec process to get or delete.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ProcessRequest {
    #[prost(string, tag = "1")]
    pub container_id: String,
    #[prost(string, tag = "2")]
    pub exec_id: String,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ProcessResponse {
    #[prost(message, optional, tag = "1")]
    pub process: Option<Process>,
}

/// Its streams are named pipes.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Process {
    #[prost(string, tag = "5")]
    pub stdin: String,
    #[prost(string, tag = "6")]
    pub stdout: String,
    #[prost(string, tag = "7")]
    pub stderr: String,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RemoveProcessResponse {}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KillTaskRequest {
    #[prost(string, tag = "1")]
    pub container_id: String,
    #[prost(uint32, tag = "3")]
    pub signal: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct KillTaskResponse {}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct WaitTaskResponse {}
