//! Maps the store's keys to etcd's, so that several clusters can share an etcd. Pure.
//!
//! With the default prefix the two are the same. With another prefix `P`, `/registry/X` becomes `P/X`, as in upstream's API
//! server. All other keys move below `P/!` or `P/~`, which keeps the order of keys, and one etcd role covers them all.

use super::messages::{RangeRequest, Request, TxnRequest, prefix_end};
use crate::error::StoreError;

/// The prefix of all API objects in the store.
pub(crate) const REGISTRY: &str = "/registry/";
/// Marks the keys that sort before [`REGISTRY`].
const BEFORE: u8 = b'!';
/// Marks the keys that sort after all API objects.
const AFTER: u8 = b'~';
const MAX_PREFIX_BYTES: usize = 256;

/// The key in etcd of the store's `key`, with this `--etcd-prefix`.
///
/// # Errors
/// The prefix is invalid.
pub fn etcd_key(prefix: &str, key: &str) -> Result<String, StoreError> {
    Ok(String::from_utf8_lossy(&Keyspace::new(prefix)?.to_etcd_key(key.into())).into_owned())
}

/// The part of an etcd that one cluster uses.
#[derive(Debug)]
pub(crate) struct Keyspace {
    /// With a trailing slash; `None` for the default.
    prefix: Option<String>,
}

impl Keyspace {
    /// As upstream, leading, trailing and repeated slashes make no difference.
    pub(crate) fn new(prefix: &str) -> Result<Keyspace, StoreError> {
        let invalid = |why: &str| Err(StoreError::InvalidOptions(format!("etcd prefix {prefix:?}: {why}")));
        if prefix.len() > MAX_PREFIX_BYTES {
            return invalid(&format!("it is longer than {MAX_PREFIX_BYTES} bytes"));
        }
        if prefix.is_empty() || prefix.contains(char::is_control) {
            return invalid("it is empty or contains a control character");
        }

        let mut normalized = "/".to_owned();
        for segment in prefix.split('/').filter(|segment| !segment.is_empty()) {
            if matches!(segment, "." | "..") {
                return invalid("it contains . or .. as a segment");
            }
            normalized.extend([segment, "/"]);
        }

        Ok(Keyspace { prefix: if normalized == REGISTRY { None } else { Some(normalized) } })
    }

    /// The prefix of the API objects in etcd.
    pub(crate) fn registry(&self) -> &str {
        self.prefix.as_deref().unwrap_or(REGISTRY)
    }

    /// The prefix of all of the cluster's keys in etcd.
    pub(crate) fn root(&self) -> &str {
        self.prefix.as_deref().unwrap_or("/")
    }

    /// A key, or a bound of a range, as etcd has it.
    pub(crate) fn to_etcd_key(&self, key: Vec<u8>) -> Vec<u8> {
        let Some(prefix) = self.prefix.as_deref().map(str::as_bytes) else { return key };
        match key.strip_prefix(REGISTRY.as_bytes()) {
            // As the start of a range, the bare prefix must exclude the keys that are marked with `BEFORE`.
            Some([]) => [prefix, &[BEFORE + 1]].concat(),
            Some(object) => [prefix, object].concat(),
            None if *key < *REGISTRY.as_bytes() => [prefix, &[BEFORE], &key].concat(),
            None => [prefix, &[AFTER], &key].concat(),
        }
    }

    /// The store's name of a key in etcd; `None` if it belongs to another cluster.
    pub(crate) fn to_store_key(&self, key: Vec<u8>) -> Option<Vec<u8>> {
        let Some(prefix) = &self.prefix else { return Some(key) };
        Some(match key.strip_prefix(prefix.as_bytes())? {
            [BEFORE | AFTER, other @ ..] => other.to_vec(),
            object => [REGISTRY.as_bytes(), object].concat(),
        })
    }

    /// Maps a read.
    pub(crate) fn map_range(&self, request: &mut RangeRequest) {
        let Some(prefix) = &self.prefix else { return };
        request.key = self.to_etcd_key(std::mem::take(&mut request.key));
        request.range_end = match std::mem::take(&mut request.range_end) {
            end if end.is_empty() => end,
            end if end == [0] => prefix_end(prefix.as_bytes()),
            end => self.to_etcd_key(end),
        };
    }

    /// Maps a transaction.
    pub(crate) fn map_txn(&self, mut request: TxnRequest) -> TxnRequest {
        for operation in request.success.iter_mut().chain(&mut request.failure) {
            let key = match &mut operation.request {
                Some(Request::Range(range)) => &mut range.key,
                Some(Request::Put(put)) => &mut put.key,
                Some(Request::DeleteRange(delete)) => &mut delete.key,
                None => continue,
            };
            *key = self.to_etcd_key(std::mem::take(key));
        }

        for compare in &mut request.compare {
            compare.key = self.to_etcd_key(std::mem::take(&mut compare.key));
        }

        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_have_the_keys_of_a_stock_server() {
        for (prefix, expected) in [
            ("/registry", "/registry/pods/a/b"),
            ("registry//", "/registry/pods/a/b"),
            ("/tenants/one/", "/tenants/one/pods/a/b"),
            ("one", "/one/pods/a/b"),
            ("/", "/pods/a/b"),
        ] {
            assert_eq!(etcd_key(prefix, "/registry/pods/a/b").as_deref(), Ok(expected));
        }
        assert_eq!(etcd_key("/registry", "/skiff/cluster").as_deref(), Ok("/skiff/cluster"));
        assert_eq!(etcd_key("/one", "/skiff/cluster").as_deref(), Ok("/one/~/skiff/cluster"));
        for bad in ["", "/a/../b", "/a\n", &"x".repeat(257)] {
            etcd_key(bad, "/registry/pods/a/b").expect_err(bad);
        }
    }

    #[test]
    fn keys_keep_their_order_and_map_back() {
        let keyspace = Keyspace::new("/one").expect("valid");
        let keys =
            ["\0", "/", "/history/a", "/registry/0.example/a", "/registry/z", "/registry0", "/skiff/a"];
        let mapped = keys.map(|key| keyspace.to_etcd_key(key.into()));
        assert!(mapped.is_sorted() && mapped.iter().all(|key| key.starts_with(b"/one/")));
        assert_eq!(mapped.clone().map(|key| keyspace.to_store_key(key)), keys.map(|key| Some(key.into())));
        let first_object = keyspace.to_etcd_key(REGISTRY.into());
        assert!(mapped[2] < first_object && first_object < mapped[3]);
        assert_eq!(keyspace.to_store_key("/one-more/pods/a/b".into()), None);
    }
}
