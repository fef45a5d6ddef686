//! Errors become text at the CRI. Those that clients tell apart carry a gRPC status as their cause.

use grpc::Status;

pub fn to_status(error: anyhow::Error) -> Status {
    error.downcast().unwrap_or_else(|error| Status::unknown(format!("{error:#}")))
}

/// Runs file system work, which a dead NFS server or a busy disk can hold up, on another thread.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    small_code::spawn_blocking(work).await?
}
