//! Group commit: evaluates transactions that will be synced together. Each sees the effects of the earlier ones.
//!
//! Pure: it reads the index and encodes into a buffer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::api::{Compare, Item, Op, Outcome, Txn};
use crate::cipher::Cipher;
use crate::error::StoreError;
use crate::index::Index;
use crate::limits::Admission;
use crate::record;
use crate::revision::Revision;

/// The largest transaction, counting keys and values. A frame must stay far below 4 GiB.
pub(crate) const MAX_TXN_BYTES: usize = 32 << 20;

/// Rejects a transaction that is too large or changes a key twice.
pub(crate) fn validate_txn(txn: &Txn) -> Result<(), StoreError> {
    let mut keys = BTreeSet::new();
    for op in &txn.ops {
        let key: &str = op.key();
        if !keys.insert(key) {
            return Err(StoreError::BadTransaction(format!("it changes {key} twice")));
        }
    }

    let bytes = txn_bytes(txn);
    if bytes > MAX_TXN_BYTES {
        return Err(StoreError::BadTransaction(format!(
            "its size of {bytes} bytes exceeds the limit of {MAX_TXN_BYTES}"
        )));
    }
    Ok(())
}

pub(crate) fn txn_bytes(txn: &Txn) -> usize {
    let op_bytes = |op: &Op| match op {
        Op::Put(key, value) => key.len() + value.len(),
        Op::Delete(key) => key.len(),
    };
    txn.ops.iter().map(op_bytes).sum()
}

/// A group of transactions that is being evaluated.
pub(crate) struct Group<'a> {
    index: &'a Index,
    cipher: &'a Cipher,
    /// The state of the changed keys after the transactions so far.
    after: BTreeMap<Arc<str>, Option<Item>>,
    revision: Revision,
    effects: Vec<Vec<Op>>,
    /// Set when the store is near a limit.
    pub(crate) admission: Option<Admission>,
}

impl<'a> Group<'a> {
    pub(crate) fn new(index: &'a Index, cipher: &'a Cipher) -> Group<'a> {
        Group {
            index,
            cipher,
            after: BTreeMap::new(),
            revision: index.revision(),
            effects: Vec::new(),
            admission: None,
        }
    }

    /// Evaluates a transaction. If it changes anything, its record is appended to `records`.
    pub(crate) fn add(&mut self, txn: Txn, records: &mut Vec<u8>) -> Result<Outcome, StoreError> {
        for (key, compare) in txn.compares {
            let current = self.get(&key);
            let holds = match compare {
                Compare::ModRevision(revision) => {
                    current.as_ref().is_some_and(|item| item.mod_revision == revision)
                }
                Compare::Absent => current.is_none(),
            };
            if !holds {
                return Ok(Outcome::Conflict { key, current });
            }
        }

        // As in etcd, deleting a key that does not exist is no change, and takes no revision.
        let mut ops = txn.ops;
        ops.retain(|op| matches!(op, Op::Put(..)) || self.get(op.key()).is_some());
        if ops.is_empty() {
            return Ok(Outcome::Committed { revision: self.revision });
        }

        if let Some(mut admission) = self.admission.take() {
            let admitted = admission.admit(&ops, &|key| self.get(key), &|key| self.index.shares_base(key));
            self.admission = Some(admission);
            admitted?;
        }
        record::encode_txn(&ops, self.cipher, records)
            .map_err(|error| StoreError::io("encrypting a value", error))?;

        self.revision += 1;
        for op in &ops {
            let item = match op {
                Op::Put(key, value) => {
                    Some(Item { key: Arc::clone(key), value: value.clone(), mod_revision: self.revision })
                }
                Op::Delete(_) => None,
            };
            self.after.insert(Arc::clone(op.key()), item);
        }
        self.effects.push(ops);
        Ok(Outcome::Committed { revision: self.revision })
    }

    /// The changes, a transaction each, to apply once they are durable.
    pub(crate) fn into_effects(self) -> Vec<Vec<Op>> {
        self.effects
    }

    fn get(&self, key: &str) -> Option<Item> {
        match self.after.get(key) {
            Some(changed) => changed.clone(),
            None => self.index.get(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cipher::{Encryption, system_random};

    #[test]
    fn a_transaction_sees_those_before_it_in_the_group() {
        let cipher = Cipher::new(&Encryption::default(), system_random()).expect("valid");
        let index = Index::new(1);
        let mut group = Group::new(&index, &cipher);
        let mut records = Vec::new();
        let mut add = |txn: Txn| group.add(txn, &mut records);
        let create = |value: &'static str| Txn::new().when("/a", Compare::Absent).put("/a", value);
        assert_eq!(add(create("first")), Ok(Outcome::Committed { revision: 2 }));
        let current = Some(Item { key: "/a".into(), value: "first".into(), mod_revision: 2 });
        assert_eq!(add(create("second")), Ok(Outcome::Conflict { key: "/a".into(), current }));
        assert_eq!(add(Txn::new().delete("/none")), Ok(Outcome::Committed { revision: 2 }));
        let removal = Txn::new().when("/a", Compare::ModRevision(2)).delete("/a").delete("/none");
        assert_eq!(add(removal), Ok(Outcome::Committed { revision: 3 }));
        assert_eq!(add(create("third")), Ok(Outcome::Committed { revision: 4 }));
        let effects = group.into_effects();
        assert_eq!(effects[1], [Op::Delete("/a".into())], "removals of nothing are left out");
        assert_eq!(effects.len(), 3);
        assert_eq!(index.revision(), 1, "nothing has happened yet");
    }

    #[test]
    fn invalid_transactions_are_rejected() {
        assert!(validate_txn(&Txn::new().put("/a", "1").put("/b", "2")).is_ok());
        assert!(matches!(
            validate_txn(&Txn::new().put("/a", "1").delete("/a")),
            Err(StoreError::BadTransaction(_))
        ));
        let large = Txn::new().put("/a", vec![0; MAX_TXN_BYTES]);
        assert!(matches!(validate_txn(&large), Err(StoreError::BadTransaction(_))));
    }
}
