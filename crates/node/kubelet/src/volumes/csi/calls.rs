//! The calls that change a volume. The CSI specification allows one at a time per volume.

use std::sync::Arc;

use grpc::Error;
use tokio::sync::OwnedMutexGuard;

use super::records::VolumeRecord;
use super::{CsiManager, Driver, VOLUME_TIMEOUT};

/// The exclusive right to call a volume's driver.
pub(super) struct VolumeLock(Arc<OwnedMutexGuard<()>>);

/// Whether the driver has given up on a call. After other errors it may still be working. See upstream's `isFinalError`.
pub(super) fn is_final(error: &Error) -> bool {
    !matches!(
        error,
        Error::Unavailable(_)
            | Error::Deadline(_)
            | Error::Failed { code: "Canceled" | "ResourceExhausted" | "Aborted", .. }
    )
}

impl CsiManager {
    pub(super) async fn lock_volume(&self, record: &VolumeRecord) -> VolumeLock {
        VolumeLock(Arc::new(self.volume_locks.lock(record.unique_name()).await))
    }

    /// Calls the driver. If the caller is dropped, as when its pod is deleted, the call goes on and keeps the lock: otherwise
    /// NodeUnpublishVolume could overtake NodePublishVolume, and the volume would stay mounted.
    pub(super) async fn call_locked<Request, Response>(
        &self,
        lock: &VolumeLock,
        driver: &Driver,
        method: &'static str,
        request: Request,
    ) -> Result<Response, Error>
    where
        Request: prost::Message + 'static,
        Response: prost::Message + Default + 'static,
    {
        let held = lock.0.clone();
        let driver = driver.clone();
        let call = async move {
            let response = driver.call(method, request, VOLUME_TIMEOUT).await;
            drop(held);
            response
        };

        let task = self.context.tasks.spawn(self.context.shutdown.clone().run_until_cancelled_owned(call));
        match task.await {
            Ok(Some(response)) => response,
            Ok(None) => Err(Error::Unavailable("the kubelet is shutting down".to_owned())),
            Err(error) => Err(Error::Unavailable(error.to_string())),
        }
    }
}
