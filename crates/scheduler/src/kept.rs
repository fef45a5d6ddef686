//! Answers about a pod, one for each node. Pods of one template come one after the other and ask the same, so what was found for
//! one is kept for the next, and found anew only for nodes that have changed.

use std::sync::Arc;

use pod_rules::partial::PartialPod;

use crate::demand::Demand;
use crate::profile::Profile;

/// The answers `T` about the pod that was last asked about, and what they depend on besides the node: `A`.
#[derive(Debug)]
pub struct Kept<A, T> {
    about: Option<(Arc<PartialPod>, Arc<Profile>, A)>,
    slots: Vec<Option<T>>,
}

impl<A, T> Default for Kept<A, T> {
    fn default() -> Self {
        Self { about: None, slots: Vec::new() }
    }
}

impl<A: PartialEq, T> Kept<A, T> {
    /// Prepares the answers about a pod that asks this, for so many slots; `answer` has none where there is no node.
    pub fn learn(
        &mut self,
        demand: &Demand,
        asked: A,
        slots: usize,
        mut answer: impl FnMut(usize) -> Option<T>,
    ) {
        let same = self
            .about
            .as_ref()
            .is_some_and(|(_, profile, known)| Arc::ptr_eq(profile, &demand.profile) && *known == asked);
        if !same {
            self.slots.clear();
        }
        self.about = Some((demand.pod.clone(), demand.profile.clone(), asked));
        self.slots.resize_with(slots, || None);
        for (slot, known) in self.slots.iter_mut().enumerate().filter(|(_, known)| known.is_none()) {
            *known = answer(slot);
        }
    }

    /// Something has changed in a slot.
    pub fn forget(&mut self, slot: usize) {
        if let Some(known) = self.slots.get_mut(slot) {
            *known = None;
        }
    }

    /// What is known about a pod: nothing, unless it is the one that was learned about.
    pub fn about(&self, demand: &Demand) -> Known<'_, T> {
        let learned = self.about.as_ref().is_some_and(|(pod, profile, _)| {
            Arc::ptr_eq(pod, &demand.pod) && Arc::ptr_eq(profile, &demand.profile)
        });
        Known(if learned { &self.slots } else { &[] })
    }
}

/// The answers about one pod.
pub struct Known<'a, T>(&'a [Option<T>]);

impl<T> Known<'_, T> {
    /// A part of the answer for a slot, which is found out if it is not known.
    #[inline]
    pub fn read<R>(&self, slot: usize, answer: impl FnOnce() -> T, part: impl FnOnce(&T) -> R) -> R {
        #[cold]
        #[inline(never)]
        fn anew<T, R>(answer: impl FnOnce() -> T, part: impl FnOnce(&T) -> R) -> R {
            part(&answer())
        }
        match self.0.get(slot) {
            Some(Some(known)) => part(known),
            _ => anew(answer, part),
        }
    }
}
