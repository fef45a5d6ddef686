//! The allocation manager: the CPU and memory allocated to each pod, and pending in-place resizes. A resize that does
//! not fit is deferred until other pods release resources. New pods are checked in `admission`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use pod_rules::qos::QosClass;
use pod_rules::resources::Resources;
use small_code::StableSort;

/// The requests that a pod is resizing to, and what ranks it among other pending resizes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingResize {
    pub amount: Resources,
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
    open: bool,
    granted: BTreeMap<String, Resources>,
    /// In order of arrival.
    waiting: Vec<(String, PendingResize)>,
}

impl Allocations {
    fn request_resize(&mut self, uid: &str, resize: PendingResize) -> ResizeOutcome {
        self.waiting.retain(|(other, _)| other != uid);
        if let Some(detail) = self.infeasible(&resize.amount) {
            return ResizeOutcome::Infeasible(detail);
        }
        if !self.open {
            return ResizeOutcome::TooEarly;
        }
        match self.insufficient(uid, &resize.amount) {
            Some(detail) => {
                self.waiting.push((uid.to_owned(), resize));
                ResizeOutcome::Deferred(detail)
            }
            None => {
                self.granted.insert(uid.to_owned(), resize.amount);
                ResizeOutcome::Granted
            }
        }
    }

    fn infeasible(&self, amount: &Resources) -> Option<String> {
        let all = [("memory", amount.memory, self.memory), ("cpu", amount.milli_cpu, self.milli_cpu)];
        let (name, requested, there) = all.into_iter().find(|(_, requested, there)| requested > there)?;
        Some(format!("Node didn't have enough capacity: {name}, requested: {requested}, capacity: {there}"))
    }

    /// Why the requests do not fit beside the other pods. A pod may always keep its current allocation.
    fn insufficient(&self, uid: &str, amount: &Resources) -> Option<String> {
        let mut others = Resources::default();
        for (_, granted) in self.granted.iter().filter(|(other, _)| *other != uid) {
            others.add(granted);
        }
        let has = self.granted.get(uid).cloned().unwrap_or_default();
        let all = [
            ("cpu", amount.milli_cpu, has.milli_cpu, others.milli_cpu, self.milli_cpu),
            ("memory", amount.memory, has.memory, others.memory, self.memory),
        ];
        let mut short = all.into_iter().filter(|(_, requested, has, used, there)| {
            requested > has && requested.saturating_add(*used) > *there
        });
        let (name, requested, _, used, there) = short.next()?;
        Some(format!(
            "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: {there}"
        ))
    }

    /// Grants the pending resizes that fit, highest priority first. Returns their pods' UIDs.
    fn grant_pending(&mut self) -> Vec<String> {
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.stable_sort_by_key(|(_, resize)| (Reverse(resize.priority), resize.class));
        let mut served = Vec::new();
        for (uid, resize) in waiting {
            if self.insufficient(&uid, &resize.amount).is_some() {
                self.waiting.push((uid, resize));
            } else {
                self.granted.insert(uid.clone(), resize.amount);
                served.push(uid);
            }
        }
        served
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
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts granting resizes, once all pods of the node are recorded.
    pub fn open(&self, uids: impl IntoIterator<Item = String>) {
        self.lock().open = true;
        uids.into_iter().for_each(|uid| (self.wake)(&uid));
    }

    pub fn record(&self, uid: &str, amount: Resources) {
        let before = self.lock().granted.insert(uid.to_owned(), amount.clone());
        if before.is_some_and(|before| before != amount) {
            self.grant_pending();
        }
    }

    /// A pod's allocation; `None` once it is released.
    pub fn granted(&self, uid: &str) -> Option<Resources> {
        self.lock().granted.get(uid).cloned()
    }

    /// Requests a larger or smaller allocation.
    pub fn request_resize(&self, uid: &str, resize: PendingResize) -> ResizeOutcome {
        let response = self.lock().request_resize(uid, resize);
        if response == ResizeOutcome::Granted {
            self.grant_pending();
        }
        response
    }

    pub fn cancel_resize(&self, uid: &str) {
        self.lock().waiting.retain(|(other, _)| other != uid);
    }

    pub fn release(&self, uid: &str) {
        self.cancel_resize(uid);
        if self.lock().granted.remove(uid).is_some() {
            self.grant_pending();
        }
    }

    fn grant_pending(&self) {
        let served = self.lock().grant_pending();
        served.iter().for_each(|uid| (self.wake)(uid));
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
        PendingResize { amount: cpu(milli_cpu), priority, class: QosClass::Burstable }
    }

    #[test]
    fn released_resources_go_to_deferred_resizes() {
        let reported = Arc::new(Mutex::new(Vec::new()));
        let notes = reported.clone();
        let ledger = AllocationManager::new(1000, 1 << 30, move |uid: &str| {
            notes.lock().expect("fine").push(uid.to_owned())
        });
        let reported = || std::mem::take(&mut *reported.lock().expect("fine"));
        for (uid, amount) in [("a", 400), ("b", 100), ("c", 100), ("d", 300)] {
            ledger.record(uid, cpu(amount));
        }
        assert_eq!(ledger.request_resize("b", resize(200, 0)), ResizeOutcome::TooEarly);
        ledger.open(["b".to_owned()]);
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
        ledger.open([]);
        ledger.record("a", Resources { milli_cpu: 900, memory: 900, ..Resources::default() });
        ledger.record("b", Resources { milli_cpu: 900, memory: 900, ..Resources::default() });
        let amount = Resources { milli_cpu: 800, memory: 900, ..Resources::default() };
        assert_eq!(
            ledger.request_resize("a", PendingResize { amount, ..resize(0, 0) }),
            ResizeOutcome::Granted
        );
    }
}
