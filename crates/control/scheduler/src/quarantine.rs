//! Keeps the pods over which the scheduler has panicked away from it for a while. It outlives the scheduler's other state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_client::ObjectKey;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::panics::Culprit;

/// Longer than after other errors, since a retry that panics makes the scheduler list everything again.
const POD_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_mins(30));
/// Grows with the number of a namespace's culprits, so that one Deployment of them cannot keep the scheduler restarting.
const NAMESPACE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

struct Entry {
    culprit: Culprit,
    panics: u32,
    until: Instant,
    is_reported: bool,
}

/// Whether the scheduler may see a pod.
pub(crate) enum Verdict {
    Admit,
    Withhold,
    /// The pod has no event and condition for its last panic yet.
    WithholdAndReport,
}

#[derive(Default)]
pub(crate) struct Quarantine {
    culprits: BTreeMap<ObjectKey, Entry>,
    /// Until when the pending pods of a namespace wait.
    paused_namespaces: BTreeMap<String, Instant>,
    /// The pods that were withheld, by when they are looked at again.
    withheld: BTreeSet<(Instant, ObjectKey)>,
}

impl Quarantine {
    /// Records a panic over a pod.
    pub(crate) fn add(&mut self, culprit: Culprit, now: Instant) {
        let known = self.culprits.get(&culprit.key).filter(|known| known.culprit == culprit);
        let panics = known.map_or(0, |known| known.panics);
        let until = now + POD_BACKOFF.delay(panics);

        let entry = Entry { culprit, panics: panics.saturating_add(1), until, is_reported: false };
        self.culprits.insert(entry.culprit.key.clone(), entry);
    }

    /// Records that a pod of this namespace has made the scheduler restart. A single culprit delays no other pod.
    pub(crate) fn charge_restart(&mut self, namespace: &str, now: Instant) {
        self.paused_namespaces.retain(|_, until| *until > now);

        let culprits = self.culprits.keys().filter(|key| key.namespace == namespace).count();
        if let Some(doublings) = culprits.checked_sub(2) {
            let pause = NAMESPACE_BACKOFF.delay(doublings.try_into().unwrap_or(u32::MAX));
            self.paused_namespaces.insert(namespace.to_owned(), now + pause);
        }
    }

    /// Decides about the current state of a pod, and forgets a culprit that is gone.
    pub(crate) fn check(&mut self, key: &ObjectKey, pod: Option<&PartialPod>, now: Instant) -> Verdict {
        if let Some(known) = self.culprits.get(key)
            && pod.is_none_or(|pod| Culprit::of(pod) != known.culprit)
        {
            self.culprits.remove(key);
        }
        let Some(pod) = pod else { return Verdict::Admit };

        let culprit = self.culprits.get_mut(key);
        let mut until = culprit.as_ref().map(|culprit| culprit.until);
        if culprit.is_some() || status::node_name(pod).is_empty() {
            until = until.max(self.paused_namespaces.get(&key.namespace).copied());
        }
        let Some(until) = until.filter(|until| *until > now) else {
            return Verdict::Admit;
        };

        self.withheld.insert((until, key.clone()));
        match culprit {
            Some(culprit) if !culprit.is_reported => {
                culprit.is_reported = true;
                Verdict::WithholdAndReport
            }
            _ => Verdict::Withhold,
        }
    }

    /// The pods that have caused a panic. They may have been deleted during a restart.
    pub(crate) fn culprits(&self) -> impl Iterator<Item = &ObjectKey> {
        self.culprits.keys()
    }

    /// When the next pod must be checked again.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.withheld.first().map(|(due, _)| *due)
    }

    /// A pod that must be checked again now.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<ObjectKey> {
        if self.next_due()? > now {
            return None;
        }
        self.withheld.pop_first().map(|(_, key)| key)
    }
}
