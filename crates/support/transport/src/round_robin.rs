//! A queue whose owners take turns, so that one with a long backlog does not delay the others.

use std::collections::{BTreeMap, VecDeque};

/// Items by owner. Those of one owner keep their order, and the order of all depends only on that of the calls.
#[derive(Debug)]
pub struct RoundRobin<Owner, T> {
    /// No list is empty.
    items: BTreeMap<Owner, VecDeque<T>>,
    /// The owners in `items`, starting with the one whose turn is next.
    turns: VecDeque<Owner>,
    len: usize,
}

impl<Owner, T> Default for RoundRobin<Owner, T> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), turns: VecDeque::new(), len: 0 }
    }
}

impl<Owner: Ord + Copy, T> RoundRobin<Owner, T> {
    /// Adds an item behind the others of its owner.
    pub fn push(&mut self, owner: Owner, item: T) {
        let items = self.items.entry(owner).or_default();
        if items.is_empty() {
            self.turns.push_back(owner);
        }
        items.push_back(item);
        self.len += 1;
    }

    /// Takes the oldest item of the owner whose turn it is.
    pub fn pop(&mut self) -> Option<T> {
        self.pop_passing_over(&[])
    }

    /// Like [`RoundRobin::pop`], but the `busy` owners are served only if no other waits.
    pub fn pop_passing_over(&mut self, busy: &[Owner]) -> Option<T> {
        let position = self.turns.iter().position(|owner| !busy.contains(owner));
        let owner = self.turns.remove(position.unwrap_or(0))?;
        let items = self.items.get_mut(&owner)?;
        let item = items.pop_front();
        self.len -= 1;

        if items.is_empty() {
            self.items.remove(&owner);
        } else {
            self.turns.push_back(owner);
        }
        item
    }

    /// Takes the newest item of the owner that has the most, to keep a full queue within its limit.
    pub fn shed(&mut self) -> Option<T> {
        let (&owner, items) = self.items.iter_mut().max_by_key(|(_, items)| items.len())?;
        let item = items.pop_back();
        self.len -= 1;

        if items.is_empty() {
            self.items.remove(&owner);
            self.turns.retain(|other| *other != owner);
        }
        item
    }

    /// The number of items of all owners.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no item.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue_of(items: &[&'static str]) -> RoundRobin<u8, &'static str> {
        let mut queue = RoundRobin::default();
        for item in items {
            queue.push(item.as_bytes()[0], *item);
        }
        queue
    }

    #[test]
    fn owners_take_turns_in_order_of_arrival() {
        let mut queue = queue_of(&["b1", "b2", "b3", "a1", "c1", "a2"]);

        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();

        assert_eq!(order, ["b1", "a1", "c1", "b2", "a2", "b3"]);
        assert!(queue.is_empty() && queue.items.is_empty() && queue.turns.is_empty());
    }

    #[test]
    fn the_owner_with_most_items_loses_its_newest() {
        let mut queue = queue_of(&["a1", "a2", "a3", "b1"]);

        assert_eq!([queue.shed(), queue.shed(), queue.shed()], [Some("a3"), Some("a2"), Some("b1")]);
        assert_eq!([queue.pop(), queue.pop(), queue.shed()], [Some("a1"), None, None]);
    }
}
