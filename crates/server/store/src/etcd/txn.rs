//! Converts transactions to etcd's messages, and its responses back. Pure.

use std::sync::Arc;

use bytes::Bytes;

use super::messages::{
    self, CompareResult, CompareTarget, KeyValue, Request, Target, from_etcd_revision, to_etcd_revision,
};
use super::options::Translate;
use crate::api::{Compare, Item, Op, Outcome, Txn};
use crate::cipher::{Cipher, OpenError, PROVIDER_PREFIX};
use crate::error::StoreError;
use crate::revision::Revision;
use crate::unreadable;

/// Decrypts and translates stored values.
pub(crate) struct ValueCodec {
    pub(crate) cipher: Cipher,
    pub(crate) translate: Option<Translate>,
}

/// The key to which a transaction writes its ID, unless one of its own values identifies it.
pub(crate) const TXN_ID_KEY: &str = "/skiff/outcome";

pub(crate) fn get_request(key: &str) -> messages::RangeRequest {
    messages::RangeRequest { key: key.into(), ..Default::default() }
}

/// The request for a transaction with this ID. On failure it reads the compared keys.
pub(crate) fn request_with_id(
    txn: &Txn,
    cipher: &Cipher,
    id: &Bytes,
) -> Result<messages::TxnRequest, StoreError> {
    let mut request = request_without_id(txn, cipher)?;
    request.success.push(put_op(TXN_ID_KEY, id.clone()));
    Ok(request)
}

/// Like [`request_with_id`], but with no changes besides the transaction's own.
pub(crate) fn request_without_id(txn: &Txn, cipher: &Cipher) -> Result<messages::TxnRequest, StoreError> {
    let compare = txn.compares.iter().map(|(key, compare)| condition(key, *compare)).collect();

    let mut success = Vec::with_capacity(txn.ops.len() + 1);
    for op in &txn.ops {
        success.push(match op {
            Op::Put(key, value) => put_op(key, encode_value(key, value, cipher)?),
            Op::Delete(key) => {
                Request::DeleteRange(messages::DeleteRangeRequest { key: key.as_bytes().into() }).into()
            }
        });
    }

    let failure = txn.compares.iter().map(|(key, _)| Request::Range(get_request(key)).into()).collect();
    Ok(messages::TxnRequest { compare, success, failure })
}

/// The value that a request writes to a key.
pub(crate) fn written_value(request: &messages::TxnRequest, key: &str) -> Option<Bytes> {
    request.success.iter().find_map(|op| match &op.request {
        Some(Request::Put(put)) if put.key == key.as_bytes() => Some(put.value.clone()),
        _ => None,
    })
}

pub(crate) fn put_op(key: &str, value: Bytes) -> messages::RequestOp {
    Request::Put(messages::PutRequest { key: key.into(), value, lease: 0 }).into()
}

pub(crate) fn condition(key: &str, compare: Compare) -> messages::Compare {
    let (target, union) = match compare {
        Compare::ModRevision(revision) => {
            (CompareTarget::Mod, Target::ModRevision(to_etcd_revision(revision)))
        }
        Compare::Absent => (CompareTarget::Version, Target::Version(0)),
    };
    messages::Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
    }
}

/// The condition that a key is absent, or has not been written after `base`.
pub(crate) fn unchanged_since(key: &str, base: Revision) -> messages::Compare {
    messages::Compare { result: CompareResult::Less.into(), ..condition(key, Compare::ModRevision(base + 1)) }
}

/// The values that a transaction read.
pub(crate) fn read_values(response: messages::TxnResponse) -> Vec<Option<KeyValue>> {
    let ranges = response.responses.into_iter().map(|response| response.range.unwrap_or_default());
    ranges.map(|range| range.kvs.into_iter().next()).collect()
}

/// The first condition that does not hold for the values that were read.
pub(crate) fn find_conflict(txn: &Txn, read: Vec<Option<KeyValue>>, codec: &ValueCodec) -> Option<Outcome> {
    for ((key, compare), found) in txn.compares.iter().zip(read) {
        let holds = match (compare, &found) {
            (Compare::Absent, found) => found.is_none(),
            (Compare::ModRevision(wanted), Some(found)) => from_etcd_revision(found.mod_revision) == *wanted,
            (Compare::ModRevision(_), None) => false,
        };
        if !holds {
            let current = found.and_then(|found| decode_item(found, codec));
            return Some(Outcome::Conflict { key: key.clone(), current });
        }
    }
    None
}

/// The value to store in etcd, encrypted if its key requires that.
fn encode_value(key: &str, value: &Bytes, cipher: &Cipher) -> Result<Bytes, StoreError> {
    // A provider's values are stored as upstream's API server expects them.
    if !cipher.covers(key) || value.starts_with(PROVIDER_PREFIX) {
        return Ok(value.clone());
    }

    let mut out = Vec::new();
    cipher.seal(key, value, &mut out).map_err(|error| StoreError::io("encrypting a value", error))?;
    Ok(out.into())
}

/// The plaintext of a stored value, or an [`unreadable`] marker.
pub(crate) fn decode_value(key: &str, value: Bytes, codec: &ValueCodec) -> Bytes {
    // The value is a slice of a whole response, which a cached object would otherwise keep in memory.
    let value = Bytes::copy_from_slice(&value);

    if value.starts_with(PROVIDER_PREFIX) {
        return value;
    }

    if codec.cipher.covers(key) {
        return match codec.cipher.open(key, &value) {
            Ok(plaintext) => plaintext.into(),
            // The id is not shown: if the value is plain text, it is the first bytes of a secret.
            Err(OpenError::UnknownKey(_)) => {
                unreadable::marker("it is not encrypted with any of this server's keys")
            }
            Err(OpenError::Damaged) => unreadable::marker("it does not decrypt"),
        };
    }

    let Some(translate) = &codec.translate else { return value };
    translate(key, value).unwrap_or_else(|reason| unreadable::marker(&reason))
}

/// A key and its value; `None` if the key is not text.
pub(crate) fn decode_item(found: KeyValue, codec: &ValueCodec) -> Option<Item> {
    let mod_revision = from_etcd_revision(found.mod_revision);
    let key = decode_key(found.key)?;
    let value = decode_value(&key, found.value, codec);
    Some(Item { key, value, mod_revision })
}

/// A key as text, which Skiff's keys always are. Any other key names no object and is logged.
pub(crate) fn decode_key(key: Vec<u8>) -> Option<Arc<str>> {
    match String::from_utf8(key) {
        Ok(key) => Some(key.into()),
        Err(error) => {
            tracing::error!(key = %error.as_bytes().escape_ascii(), "ignoring an etcd key that is not UTF-8");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cipher::{Encryption, EncryptionKey, system_random};

    #[test]
    fn only_secrets_are_encrypted() {
        let encryption = Encryption {
            prefixes: vec!["/s/".to_owned()],
            keys: vec![EncryptionKey { id: 1, secret: [1; 32] }],
        };
        let cipher = Cipher::new(&encryption, system_random()).expect("valid");
        let txn = Txn::new().put("/s/a", "hunter2").put("/p/a", "open");
        let codec = ValueCodec { cipher, translate: None };
        let sent = request_with_id(&txn, &codec.cipher, &Bytes::from_static(b"n")).expect("encrypted");
        let values: Vec<Bytes> = sent
            .success
            .iter()
            .map(|op| match &op.request {
                Some(Request::Put(put)) => put.value.clone(),
                other => panic!("{other:?}"),
            })
            .collect();
        assert!(!String::from_utf8_lossy(&values[0]).contains("hunter2"));
        assert_eq!(values[1..], ["open", "n"]);
        let kept = KeyValue {
            key: "/s/a".into(),
            value: values[0].clone(),
            mod_revision: 7,
            create_revision: 1,
            version: 1,
        };
        assert_eq!(decode_item(kept.clone(), &codec).expect("opened").value, "hunter2");
        let moved = KeyValue { key: "/s/b".into(), ..kept };
        let moved = decode_item(moved, &codec).expect("a text key").value;
        assert_eq!(unreadable::reason(&moved), Some("it does not decrypt"), "values cannot be swapped");
    }

    #[test]
    fn the_first_failed_comparison_is_reported() {
        let cipher = Cipher::new(&Encryption::default(), system_random()).expect("valid");
        let codec = ValueCodec { cipher, translate: None };
        let found = |key: &str, mod_revision| {
            Some(KeyValue {
                key: key.into(),
                value: "v".into(),
                mod_revision,
                create_revision: 1,
                version: 1,
            })
        };
        let txn = Txn::new().when("/a", Compare::ModRevision(3)).when("/b", Compare::Absent);
        let reported = find_conflict(&txn, vec![found("/a", 3), found("/b", 9), None], &codec);
        let current = Some(Item { key: "/b".into(), value: "v".into(), mod_revision: 9 });
        assert_eq!(reported, Some(Outcome::Conflict { key: "/b".into(), current }));
        let reported = find_conflict(&txn, vec![None, None, None], &codec);
        assert_eq!(reported, Some(Outcome::Conflict { key: "/a".into(), current: None }));
    }
}
