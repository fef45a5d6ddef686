//! Per-node results, memoized across pods. Pods of one template arrive in sequence with the same inputs, so only the
//! results of changed nodes are recomputed.

use std::sync::Arc;

use pod_rules::partial::PartialPod;

use crate::pod_info::PendingPod;
use crate::profile::Profile;

/// The results `T` for the last pod, keyed by the inputs `A` that come from the pod.
#[derive(Debug)]
pub struct NodeMemo<A, T> {
    about: Option<(Arc<PartialPod>, Arc<Profile>, A)>,
    slots: Vec<Option<T>>,
}

impl<A, T> Default for NodeMemo<A, T> {
    fn default() -> Self {
        Self { about: None, slots: Vec::new() }
    }
}

impl<A: PartialEq, T> NodeMemo<A, T> {
    /// Computes the missing results for a pod. `compute` returns `None` for a slot without a node.
    pub fn learn(
        &mut self,
        pending: &PendingPod,
        key: A,
        slots: usize,
        mut compute: impl FnMut(usize) -> Option<T>,
    ) {
        let same = self
            .about
            .as_ref()
            .is_some_and(|(_, profile, known)| Arc::ptr_eq(profile, &pending.profile) && *known == key);
        if !same {
            self.slots.clear();
        }
        self.about = Some((pending.pod.clone(), pending.profile.clone(), key));
        self.slots.resize_with(slots, || None);
        for (slot, known) in self.slots.iter_mut().enumerate().filter(|(_, known)| known.is_none()) {
            *known = compute(slot);
        }
    }

    /// Invalidates the result of a slot.
    pub fn forget(&mut self, slot: usize) {
        if let Some(known) = self.slots.get_mut(slot) {
            *known = None;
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
pub struct MemoView<'a, T>(&'a [Option<T>]);

impl<T> MemoView<'_, T> {
    /// Reads a part of a slot's result, computing it on a miss.
    #[inline]
    pub fn read<R>(&self, slot: usize, compute: impl FnOnce() -> T, part: impl FnOnce(&T) -> R) -> R {
        #[cold]
        #[inline(never)]
        fn anew<T, R>(compute: impl FnOnce() -> T, part: impl FnOnce(&T) -> R) -> R {
            part(&compute())
        }
        match self.0.get(slot) {
            Some(Some(known)) => part(known),
            _ => anew(compute, part),
        }
    }
}
