//! Per-node results, memoized across pods. Pods of one template arrive in sequence with the same inputs, so only the
//! results of changed nodes are recomputed.

use std::sync::{Arc, OnceLock};

use pod_rules::partial::PartialPod;

use crate::pod_info::PendingPod;
use crate::profile::Profile;

/// The results `T` for the last pod, keyed by the inputs `A` that come from the pod.
#[derive(Debug)]
pub struct NodeMemo<A, T> {
    about: Option<(Arc<PartialPod>, Arc<Profile>, A)>,
    slots: Vec<OnceLock<T>>,
}

impl<A, T> Default for NodeMemo<A, T> {
    fn default() -> Self {
        Self { about: None, slots: Vec::new() }
    }
}

impl<A: PartialEq, T> NodeMemo<A, T> {
    /// Makes it the memo of a pod. The results of the last one stay if its inputs were the same.
    pub fn learn(&mut self, pending: &PendingPod, key: A, slots: usize) {
        let same = self
            .about
            .as_ref()
            .is_some_and(|(_, profile, known)| Arc::ptr_eq(profile, &pending.profile) && *known == key);
        if !same {
            self.slots.clear();
        }
        self.about = Some((pending.pod.clone(), pending.profile.clone(), key));
        self.slots.resize_with(slots, OnceLock::new);
    }

    /// Invalidates the result of a slot.
    pub fn forget(&mut self, slot: usize) {
        if let Some(known) = self.slots.get_mut(slot) {
            known.take();
        }
    }

    /// The memoized results: empty unless this is the pod last passed to [`Self::learn`].
    pub fn about(&self, pending: &PendingPod) -> MemoView<'_, T> {
        let learned = self.about.as_ref().is_some_and(|(pod, profile, _)| {
            Arc::ptr_eq(pod, &pending.pod) && Arc::ptr_eq(profile, &pending.profile)
        });
        MemoView(if learned { &self.slots } else { &[] })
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
