//! Per-node results, memoized across pods. Pods of one template arrive in sequence with the same inputs, so only the
//! results of changed nodes are recomputed.

use std::sync::{Arc, OnceLock};

use pod_rules::partial::PartialPod;

use crate::pod_info::PendingPod;
use crate::profile::Profile;

/// The results `T` for the last pod, keyed by the inputs `A` that come from the pod.
#[derive(Debug)]
pub struct NodeMemo<A, T> {
    subject: Option<Subject<A>>,
    slots: Vec<OnceLock<T>>,
}

/// The pod that a memo's results are for.
#[derive(Debug)]
struct Subject<A> {
    pod: Arc<PartialPod>,
    profile: Arc<Profile>,
    key: A,
}

impl<A, T> Default for NodeMemo<A, T> {
    fn default() -> Self {
        Self { subject: None, slots: Vec::new() }
    }
}

impl<A: PartialEq, T> NodeMemo<A, T> {
    /// Makes it the memo of a pod. The results of the last one stay if its inputs were the same.
    pub fn prepare_for(&mut self, pending: &PendingPod, key: A, slots: usize) {
        let has_same_inputs = self
            .subject
            .as_ref()
            .is_some_and(|last| Arc::ptr_eq(&last.profile, &pending.profile) && last.key == key);
        if !has_same_inputs {
            self.slots.clear();
        }

        self.subject = Some(Subject { pod: pending.pod.clone(), profile: pending.profile.clone(), key });
        self.slots.resize_with(slots, OnceLock::new);
    }

    /// Invalidates the result of a slot.
    pub fn invalidate(&mut self, slot: usize) {
        if let Some(known) = self.slots.get_mut(slot) {
            known.take();
        }
    }

    /// The memoized results: empty unless this is the pod last passed to [`Self::prepare_for`].
    pub fn view_for(&self, pending: &PendingPod) -> MemoView<'_, T> {
        let is_current = self.subject.as_ref().is_some_and(|Subject { pod, profile, .. }| {
            Arc::ptr_eq(pod, &pending.pod) && Arc::ptr_eq(profile, &pending.profile)
        });
        MemoView(if is_current { &self.slots } else { &[] })
    }
}

/// The memoized results for one pod.
pub struct MemoView<'a, T>(&'a [OnceLock<T>]);

impl<T> MemoView<'_, T> {
    /// Reads a part of a slot's result, computing it on a miss.
    #[inline]
    pub fn read<R>(&self, slot: usize, compute: impl FnOnce() -> T, part: impl FnOnce(&T) -> R) -> R {
        match self.0.get(slot) {
            Some(known) => part(known.get_or_init(compute)),
            None => part(&compute()),
        }
    }
}
