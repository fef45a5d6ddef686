//! API requests that run in the background while scheduling goes on, and the outcomes that they return to the event loop.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api_client::ObjectKey;
use pod_rules::partial::PartialPod;
use small_code::SpawnBoxedInSet;
use tokio::task::JoinSet;

use crate::dra::bind::{self as dra, ReserveOutcome};
use crate::panics::blame_requests;
use crate::pod_info::PendingPod;
use crate::scheduler::{Action, Report, ReportOutcome};
use crate::volumes::{Choice, bind as volumes};

/// The timeout of one API request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(super) enum BindError {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("no response from the API server within {REQUEST_TIMEOUT:?}")]
    Timeout,
    #[error("running PreBind plugin \"VolumeBinding\": binding volumes: {0}")]
    Volumes(volumes::Error),
    #[error("running PreBind plugin \"DynamicResources\": {0}")]
    Claims(dra::Error),
}

/// A pod and the node that was chosen for it.
pub(super) struct Binding {
    pub key: ObjectKey,
    pub pending: Arc<PendingPod>,
    pub node: String,
}

/// The result of a background request.
pub(super) enum Outcome {
    /// The [`crate::announce::Announcement`] of this binding was written, or not.
    Announced { action: Box<Action>, is_required: bool, result: Result<Arc<PartialPod>, BindError> },
    /// The ResourceClaims of a pod were written, or not.
    Reserved { binding: Binding, volumes: Vec<Choice>, reserved: ReserveOutcome },
    /// An unschedulable pod gave up this ResourceClaim, or failed to.
    Released { claim: ObjectKey, result: Result<(), dra::Error> },
    /// The PVCs of a pod are bound.
    Prepared(Binding),
    /// The pod was bound, or a stage of its binding failed.
    Bind { binding: Binding, result: Result<(), BindError> },
    /// The condition of an unschedulable pod was written and its victims were deleted, or not.
    Report { report: Box<Report>, outcome: ReportOutcome },
    /// The condition of a pod that caused a panic was written, or not.
    PanicReported,
}

/// Background requests, each for one pod.
#[derive(Default)]
pub(super) struct Requests {
    pub tasks: JoinSet<(Arc<PartialPod>, Outcome)>,
}

impl Requests {
    pub(super) fn spawn(
        &mut self,
        pod: Arc<PartialPod>,
        request: impl Future<Output = Outcome> + Send + 'static,
    ) {
        self.spawn_pinned(pod, Box::pin(request));
    }

    /// The event loop resumes a request's panic when it collects the outcome.
    fn spawn_pinned(&mut self, pod: Arc<PartialPod>, request: Pin<Box<dyn Future<Output = Outcome> + Send>>) {
        self.tasks.spawn_isolated(async move {
            let outcome = blame_requests(&pod, request).await;
            (pod, outcome)
        });
    }
}
