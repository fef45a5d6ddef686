//! What the node's pods were granted of its CPU and memory, and who waits for more. A pod that is made larger asks here first;
//! one that cannot have it now gets it when others leave. Whether a new pod fits is decided in `admission`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use pod_rules::qos::QosClass;
use pod_rules::resources::Resources;

/// What a pod wants in place of what it has, and how its wish stands among others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wish {
    pub amount: Resources,
    pub priority: i32,
    pub class: QosClass,
}

/// The answer to a wish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The pod has it from now on.
    Granted,
    /// Not while others have what they have; it is kept in mind.
    Deferred(String),
    /// The node is too small.
    Infeasible(String),
    /// Not all pods of the node are known yet.
    TooEarly,
}

#[derive(Debug, Default)]
struct Book {
    milli_cpu: i64,
    memory: i64,
    open: bool,
    granted: BTreeMap<String, Resources>,
    /// In the order in which they came.
    waiting: Vec<(String, Wish)>,
}

impl Book {
    fn ask(&mut self, uid: &str, wish: Wish) -> Answer {
        self.waiting.retain(|(other, _)| other != uid);
        if let Some(words) = self.beyond(&wish.amount) {
            return Answer::Infeasible(words);
        }
        if !self.open {
            return Answer::TooEarly;
        }
        match self.lacking(uid, &wish.amount) {
            Some(words) => {
                self.waiting.push((uid.to_owned(), wish));
                Answer::Deferred(words)
            }
            None => {
                self.granted.insert(uid.to_owned(), wish.amount);
                Answer::Granted
            }
        }
    }

    /// Why an empty node would not do.
    fn beyond(&self, amount: &Resources) -> Option<String> {
        let all = [("memory", amount.memory, self.memory), ("cpu", amount.milli_cpu, self.milli_cpu)];
        let (name, asked, there) = all.into_iter().find(|(_, asked, there)| asked > there)?;
        Some(format!("Node didn't have enough capacity: {name}, requested: {asked}, capacity: {there}"))
    }

    /// Why the rest of the node does not do. What a pod has already it may keep.
    fn lacking(&self, uid: &str, amount: &Resources) -> Option<String> {
        let mut others = Resources::default();
        for (_, granted) in self.granted.iter().filter(|(other, _)| *other != uid) {
            others.add(granted);
        }
        let has = self.granted.get(uid).cloned().unwrap_or_default();
        let all = [
            ("cpu", amount.milli_cpu, has.milli_cpu, others.milli_cpu, self.milli_cpu),
            ("memory", amount.memory, has.memory, others.memory, self.memory),
        ];
        let mut short = all
            .into_iter()
            .filter(|(_, asked, has, used, there)| asked > has && asked.saturating_add(*used) > *there);
        let (name, asked, _, used, there) = short.next()?;
        Some(format!(
            "Node didn't have enough resource: {name}, requested: {asked}, used: {used}, capacity: {there}"
        ))
    }

    /// Grants what fits now, the most important first; gives back whose wishes these were.
    fn settle(&mut self) -> Vec<String> {
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.sort_by_key(|(_, wish)| (Reverse(wish.priority), wish.class));
        let mut served = Vec::new();
        for (uid, wish) in waiting {
            if self.lacking(&uid, &wish.amount).is_some() {
                self.waiting.push((uid, wish));
            } else {
                self.granted.insert(uid.clone(), wish.amount);
                served.push(uid);
            }
        }
        served
    }
}

/// The book of one node, and how pods are told of what it grants later.
pub(crate) struct Ledger {
    book: Mutex<Book>,
    tell: Box<dyn Fn(&str) + Send + Sync>,
}

impl Ledger {
    /// For a node with this much for its pods.
    pub fn new(milli_cpu: i64, memory: i64, tell: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { book: Mutex::new(Book { milli_cpu, memory, ..Book::default() }), tell: Box::new(tell) }
    }

    fn lock(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All pods of the node have been written down.
    pub fn open(&self, uids: impl IntoIterator<Item = String>) {
        self.lock().open = true;
        uids.into_iter().for_each(|uid| (self.tell)(&uid));
    }

    /// Writes down what a pod has.
    pub fn note(&self, uid: &str, amount: Resources) {
        let before = self.lock().granted.insert(uid.to_owned(), amount.clone());
        if before.is_some_and(|before| before != amount) {
            self.settle();
        }
    }

    /// What a pod holds; `None` once it has released it.
    pub fn granted(&self, uid: &str) -> Option<Resources> {
        self.lock().granted.get(uid).cloned()
    }

    /// Asks for more, or for less.
    pub fn ask(&self, uid: &str, wish: Wish) -> Answer {
        let answer = self.lock().ask(uid, wish);
        if answer == Answer::Granted {
            self.settle();
        }
        answer
    }

    /// The pod wants nothing but what it has.
    pub fn content(&self, uid: &str) {
        self.lock().waiting.retain(|(other, _)| other != uid);
    }

    /// The pod needs nothing any more.
    pub fn release(&self, uid: &str) {
        self.content(uid);
        if self.lock().granted.remove(uid).is_some() {
            self.settle();
        }
    }

    fn settle(&self) {
        let served = self.lock().settle();
        served.iter().for_each(|uid| (self.tell)(uid));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn cpu(milli_cpu: i64) -> Resources {
        Resources { milli_cpu, ..Resources::default() }
    }

    fn wish(milli_cpu: i64, priority: i32) -> Wish {
        Wish { amount: cpu(milli_cpu), priority, class: QosClass::Burstable }
    }

    #[test]
    fn room_that_is_given_back_goes_to_who_waits() {
        let told = Arc::new(Mutex::new(Vec::new()));
        let notes = told.clone();
        let ledger =
            Ledger::new(1000, 1 << 30, move |uid: &str| notes.lock().expect("fine").push(uid.to_owned()));
        let told = || std::mem::take(&mut *told.lock().expect("fine"));
        for (uid, amount) in [("a", 400), ("b", 100), ("c", 100), ("d", 300)] {
            ledger.note(uid, cpu(amount));
        }
        assert_eq!(ledger.ask("b", wish(200, 0)), Answer::TooEarly);
        ledger.open(["b".to_owned()]);
        assert_eq!(told(), ["b"]);
        assert_eq!(ledger.ask("b", wish(200, 0)), Answer::Granted);
        let full = "Node didn't have enough resource: cpu, requested: 400, used: 900, capacity: 1000";
        assert_eq!(ledger.ask("c", wish(400, 0)), Answer::Deferred(full.to_owned()));
        assert!(matches!(ledger.ask("b", wish(500, 9)), Answer::Deferred(_)));
        let never = "Node didn't have enough capacity: cpu, requested: 1001, capacity: 1000";
        assert_eq!(ledger.ask("a", wish(1001, 0)), Answer::Infeasible(never.to_owned()));
        assert_eq!(told(), [""; 0]);
        ledger.release("a");
        assert_eq!(told(), ["b"], "the more important one, and then there is no room for the other");
        assert_eq!(ledger.ask("b", wish(500, 9)), Answer::Granted, "it has it already");
        assert_eq!(ledger.ask("d", wish(100, 0)), Answer::Granted, "less is always granted");
        assert_eq!(told(), ["c"]);
        ledger.content("c");
        ledger.release("b");
        assert_eq!(told(), [""; 0]);
    }

    #[test]
    fn a_node_that_is_too_full_lets_pods_shrink() {
        let ledger = Ledger::new(1000, 1000, |_: &str| {});
        ledger.open([]);
        ledger.note("a", Resources { milli_cpu: 900, memory: 900, ..Resources::default() });
        ledger.note("b", Resources { milli_cpu: 900, memory: 900, ..Resources::default() });
        let amount = Resources { milli_cpu: 800, memory: 900, ..Resources::default() };
        assert_eq!(ledger.ask("a", Wish { amount, ..wish(0, 0) }), Answer::Granted);
    }
}
