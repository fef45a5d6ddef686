//! The allocation manager: the CPU and memory allocated to each pod, and pending in-place resizes. A resize that does
//! not fit is deferred until other pods release resources. New pods are checked in `admission`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use offload::{Mutex, MutexGuard};
use pod_rules::qos::QosClass;
use pod_rules::resources::Resources;
use small_code::StableSort;

/// The requests that a pod is resizing to, and what ranks it among other pending resizes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingResize {
    pub requests: Resources,
    pub priority: i32,
    pub class: QosClass,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ResizeOutcome {
    Granted,
    /// It does not fit beside the other pods, and stays pending.
    Deferred(String),
    /// It exceeds the node's allocatable resources.
    Infeasible(String),
    /// Not all pods of the node are known yet.
    TooEarly,
}

#[derive(Debug, Default)]
struct Allocations {
    milli_cpu: i64,
    memory: i64,
    accepts_resizes: bool,
    granted: BTreeMap<String, Resources>,
    /// In order of arrival.
    deferred: Vec<(String, PendingResize)>,
}

impl Allocations {
    fn request_resize(&mut self, uid: &str, resize: PendingResize) -> ResizeOutcome {
        // A worker repeats its request at every sync, which must not cost it its turn.
        let turn = self.deferred.iter().position(|(other, _)| other == uid).unwrap_or(self.deferred.len());
        self.deferred.retain(|(other, _)| other != uid);

        if let Some(message) = self.infeasible_message(&resize.requests) {
            return ResizeOutcome::Infeasible(message);
        }
        if !self.accepts_resizes {
            return ResizeOutcome::TooEarly;
        }

        match self.shortage_message(uid, &resize.requests) {
            Some(message) => {
                self.deferred.insert(turn, (uid.to_owned(), resize));
                ResizeOutcome::Deferred(message)
            }
            None => {
                self.granted.insert(uid.to_owned(), resize.requests);
                ResizeOutcome::Granted
            }
        }
    }

    fn infeasible_message(&self, requests: &Resources) -> Option<String> {
        let (name, requested, capacity) = if requests.memory > self.memory {
            ("memory", requests.memory, self.memory)
        } else if requests.milli_cpu > self.milli_cpu {
            ("cpu", requests.milli_cpu, self.milli_cpu)
        } else {
            return None;
        };
        Some(format!(
            "Node didn't have enough capacity: {name}, requested: {requested}, capacity: {capacity}"
        ))
    }

    /// Why the requests do not fit beside the other pods. A pod may always keep its current allocation.
    fn shortage_message(&self, uid: &str, requests: &Resources) -> Option<String> {
        let mut others = Resources::default();
        for (_, granted) in self.granted.iter().filter(|(other, _)| *other != uid) {
            others.add(granted);
        }
        let current = self.granted.get(uid).cloned().unwrap_or_default();

        let check = |name: &str, capacity: i64, amount_of: fn(&Resources) -> i64| {
            let requested = amount_of(requests);
            let used = amount_of(&others);
            if requested <= amount_of(&current) || requested.saturating_add(used) <= capacity {
                return None;
            }
            Some(format!(
                "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: {capacity}"
            ))
        };
        let cpu_shortage = check("cpu", self.milli_cpu, |resources| resources.milli_cpu);
        cpu_shortage.or_else(|| check("memory", self.memory, |resources| resources.memory))
    }

    /// Grants the pending resizes that fit, highest priority first. Returns their pods' UIDs.
    fn grant_pending(&mut self) -> Vec<String> {
        let mut deferred = std::mem::take(&mut self.deferred);
        deferred.stable_sort_by_key(|(_, resize)| (Reverse(resize.priority), resize.class));

        let mut granted_uids = Vec::new();
        for (uid, resize) in deferred {
            if self.shortage_message(&uid, &resize.requests).is_some() {
                self.deferred.push((uid, resize));
            } else {
                self.granted.insert(uid.clone(), resize.requests);
                granted_uids.push(uid);
            }
        }
        granted_uids
    }
}

/// Tracks allocations, and wakes a pod's worker when its deferred resize is granted.
pub(crate) struct AllocationManager {
    state: Mutex<Allocations>,
    wake: Box<dyn Fn(&str) + Send + Sync>,
}

impl AllocationManager {
    pub fn new(milli_cpu: i64, memory: i64, wake: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self {
            state: Mutex::new(Allocations { milli_cpu, memory, ..Allocations::default() }),
            wake: Box::new(wake),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Allocations> {
        self.state.lock()
    }

    /// Starts granting resizes, once all pods of the node are recorded.
    pub fn start_granting_resizes(&self, uids: impl IntoIterator<Item = String>) {
        self.lock().accepts_resizes = true;
        for uid in uids {
            (self.wake)(&uid);
        }
    }

    pub fn record(&self, uid: &str, requests: Resources) {
        let before = self.lock().granted.insert(uid.to_owned(), requests.clone());
        if before.is_some_and(|before| before != requests) {
            self.grant_pending();
        }
    }

    /// A pod's allocation; `None` once it is released.
    pub fn granted(&self, uid: &str) -> Option<Resources> {
        self.lock().granted.get(uid).cloned()
    }

    /// Requests a larger or smaller allocation.
    pub fn request_resize(&self, uid: &str, resize: PendingResize) -> ResizeOutcome {
        let outcome = self.lock().request_resize(uid, resize);
        if outcome == ResizeOutcome::Granted {
            self.grant_pending();
        }
        outcome
    }

    pub fn cancel_resize(&self, uid: &str) {
        self.lock().deferred.retain(|(other, _)| other != uid);
    }

    pub fn release(&self, uid: &str) {
        self.cancel_resize(uid);
        if self.lock().granted.remove(uid).is_some() {
            self.grant_pending();
        }
    }

    fn grant_pending(&self) {
        let granted_uids = self.lock().grant_pending();
        for uid in &granted_uids {
            (self.wake)(uid);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn cpu(milli_cpu: i64) -> Resources {
        Resources { milli_cpu, ..Resources::default() }
    }

    fn resize(milli_cpu: i64, priority: i32) -> PendingResize {
        PendingResize { requests: cpu(milli_cpu), priority, class: QosClass::Burstable }
    }

    #[test]
    fn released_resources_go_to_deferred_resizes() {
        let reported = Arc::new(Mutex::new(Vec::new()));
        let notes = reported.clone();
        let ledger =
            AllocationManager::new(1000, 1 << 30, move |uid: &str| notes.lock().push(uid.to_owned()));
        let reported = || std::mem::take(&mut *reported.lock());
        for (uid, requests) in [("a", 400), ("b", 100), ("c", 100), ("d", 300)] {
            ledger.record(uid, cpu(requests));
        }
        assert_eq!(ledger.request_resize("b", resize(200, 0)), ResizeOutcome::TooEarly);
        ledger.start_granting_resizes(["b".to_owned()]);
        assert_eq!(reported(), ["b"]);
        assert_eq!(ledger.request_resize("b", resize(200, 0)), ResizeOutcome::Granted);
        let full = "Node didn't have enough resource: cpu, requested: 400, used: 900, capacity: 1000";
        assert_eq!(ledger.request_resize("c", resize(400, 0)), ResizeOutcome::Deferred(full.to_owned()));
        assert!(matches!(ledger.request_resize("b", resize(500, 9)), ResizeOutcome::Deferred(_)));
        let never = "Node didn't have enough capacity: cpu, requested: 1001, capacity: 1000";
        assert_eq!(ledger.request_resize("a", resize(1001, 0)), ResizeOutcome::Infeasible(never.to_owned()));
        assert_eq!(reported(), [""; 0]);
        ledger.release("a");
        assert_eq!(reported(), ["b"], "the more important one, and then there is no room for the other");
        assert_eq!(ledger.request_resize("b", resize(500, 9)), ResizeOutcome::Granted, "it has it already");
        assert_eq!(
            ledger.request_resize("d", resize(100, 0)),
            ResizeOutcome::Granted,
            "less is always granted"
        );
        assert_eq!(reported(), ["c"]);
        ledger.cancel_resize("c");
        ledger.release("b");
        assert_eq!(reported(), [""; 0]);
    }

    #[test]
    fn an_overcommitted_node_lets_pods_shrink() {
        let ledger = AllocationManager::new(1000, 1000, |_: &str| {});
        ledger.start_granting_resizes([]);
        ledger.record("a", Resources { milli_cpu: 900, memory: 900, ..Resources::default() });
        ledger.record("b", Resources { milli_cpu: 900, memory: 900, ..Resources::default() });
        let requests = Resources { milli_cpu: 800, memory: 900, ..Resources::default() };
        assert_eq!(
            ledger.request_resize("a", PendingResize { requests, ..resize(0, 0) }),
            ResizeOutcome::Granted
        );
    }

    #[test]
    fn a_deferred_resize_keeps_its_turn_when_it_is_requested_again() {
        let ledger = AllocationManager::new(1000, 1000, |_: &str| {});
        ledger.start_granting_resizes([]);
        ledger.record("large", cpu(1000));
        for uid in ["first", "second", "first"] {
            ledger.request_resize(uid, resize(600, 0));
        }

        ledger.release("large");
        assert_eq!((ledger.granted("first"), ledger.granted("second")), (Some(cpu(600)), None));
    }
}
