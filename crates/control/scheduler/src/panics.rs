//! Finds out which pod the scheduler was working on when it panicked.
//!
//! The scheduler may run in the API server's process, and any user can create a pod that reaches a bug. So all work on a pod
//! goes through [`blame`], and [`crate::run`] catches what that raises.

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::task::Poll;

use api_client::ObjectKey;
use pod_rules::partial::PartialPod;
use pod_rules::status;

/// A caught panic. The panic hook has logged its message.
pub(crate) struct Panic(Box<dyn Any + Send>);

/// A pod as it was when it caused a panic. It is the payload of one that has passed [`blame`].
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Culprit {
    pub key: ObjectKey,
    uid: Option<String>,
    /// A pod that was bound since takes other paths through the scheduler, and must be counted on its node.
    node: String,
}

impl Culprit {
    pub(crate) fn of(pod: &PartialPod) -> Culprit {
        let node = status::node_name(pod).to_owned();
        Culprit { key: ObjectKey::of(pod), uid: pod.metadata.uid.clone(), node }
    }
}

impl Panic {
    /// The pod that caused it, if it happened while working on one.
    pub(crate) fn culprit(&self) -> Option<&Culprit> {
        self.0.downcast_ref()
    }

    fn resume_for(self, pod: &PartialPod) -> ! {
        if self.culprit().is_some() {
            resume_unwind(self.0);
        }
        resume_unwind(Box::new(Culprit::of(pod)))
    }
}

fn trace_step(step: &str, pod: &PartialPod) {
    tracing::trace!(step, pod = %ObjectKey::of(pod), "finished a step");
}

/// Runs a step for a pod. After an `Err`, all that the step may change must be discarded.
pub(crate) fn try_step<T>(step: &str, pod: &PartialPod, work: impl FnOnce() -> T) -> Result<T, Panic> {
    let traced = || {
        let output = work();
        trace_step(step, pod);
        output
    };
    catch_unwind(AssertUnwindSafe(traced)).map_err(Panic)
}

/// Runs a step for a pod. A panic unwinds further, with that pod as its culprit.
pub(crate) fn blame<T>(step: &str, pod: &PartialPod, work: impl FnOnce() -> T) -> T {
    try_step(step, pod, work).unwrap_or_else(|panic| panic.resume_for(pod))
}

/// [`blame`] for the requests about a pod.
pub(crate) async fn blame_requests<T>(pod: &PartialPod, work: impl Future<Output = T>) -> T {
    let traced = async {
        let output = work.await;
        trace_step("request", pod);
        output
    };
    catch(traced).await.unwrap_or_else(|panic| panic.resume_for(pod))
}

/// Runs a future until it finishes or panics.
pub(crate) async fn catch<T>(work: impl Future<Output = T>) -> Result<T, Panic> {
    let mut work = pin!(work);
    poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context))) {
        Ok(progress) => progress.map(Ok),
        Err(payload) => Poll::Ready(Err(Panic(payload))),
    })
    .await
}
