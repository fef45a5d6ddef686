//! Controller expectations: a reconciler never acts on a cache that is older than its own last write. A create or
//! update is observed when the cache reaches its revision; a delete, when the object is missing or terminating in the
//! cache.
//!
//! A write whose response was lost may have taken effect. [`Expectations::resolve_unknown_writes`] then reads the API and waits for
//! the result as if the response had arrived. Not covered: requests that the server executes only after that read; and
//! updates, whose resourceVersion precondition rejects a repeat.
//!
//! Expectations are in memory only: a restarted controller lists first, and so sees its predecessor's writes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_client::api::{Object, Written};
use api_client::controller::Next;
use api_client::freshness::Freshness;
use api_client::{Api, ObjectKey};
use kube::api::{DeleteParams, ListParams, PostParams};
use parking_lot::Mutex;
use serde::Serialize;

use crate::framework::{api_errors, controller_ref};

/// The fallback requeue while waiting for expectations. The awaited change normally queues the key, unless the object
/// was created and deleted within a gap of the watch.
pub(crate) const AWAIT_CACHE: Next = Next::After(Duration::from_secs(30));

/// The body for [`Expectations::create_encoded`].
pub(crate) fn encode_body(object: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(object).expect("a typed object is always JSON")
}

/// A reconciler's unobserved writes, per key.
#[derive(Debug, Default)]
pub(crate) struct Expectations {
    written: Freshness<ObjectKey>,
    deleted: Mutex<BTreeMap<ObjectKey, BTreeSet<String>>>,
    unknown: Mutex<BTreeMap<ObjectKey, UnknownWrites>>,
}

#[derive(Clone, Debug, Default)]
struct UnknownWrites {
    /// An object may have been created.
    created: bool,
    /// The names and UIDs of objects that may have been deleted.
    deleted: BTreeMap<String, String>,
}

impl Expectations {
    /// Creates an object for the key. If the response is lost, [`Expectations::resolve_unknown_writes`] looks it up before the next
    /// reconcile.
    pub(crate) async fn create<K>(&self, key: &ObjectKey, api: &Api<K>, object: &K) -> kube::Result<K>
    where
        K: Object + Serialize,
    {
        let created = api.create(&PostParams::default(), object).await;
        self.record_create(key, created.as_ref().map(|object| &object.meta().resource_version));
        created
    }

    /// As [`Expectations::create`], from the object's JSON and without decoding the stored object.
    pub(crate) async fn create_encoded<K: Object>(
        &self,
        key: &ObjectKey,
        api: &Api<K>,
        json: Vec<u8>,
    ) -> kube::Result<Written> {
        let created = api.post_encoded(json).await;
        self.record_create(key, created.as_ref().map(|written| &written.resource_version));
        created
    }

    fn record_create(&self, key: &ObjectKey, version: Result<&Option<String>, &kube::Error>) {
        match version {
            Ok(version) => self.written.record_write(key.clone(), version.as_deref()),
            Err(error) if api_errors::outcome_is_unknown(error) => {
                self.unknown.lock().entry(key.clone()).or_default().created = true;
            }
            Err(_) => {}
        }
    }

    /// Deletes an object with a UID precondition; a 404 is a success. A lost response is resolved as for a create.
    pub(crate) async fn delete<K>(
        &self,
        key: &ObjectKey,
        api: &Api<K>,
        object: &K,
        mut parameters: DeleteParams,
    ) -> kube::Result<()>
    where
        K: Object,
    {
        let name = object.meta().name.as_deref().unwrap_or_default();
        let uid = object.meta().uid.clone().unwrap_or_default();
        parameters.preconditions.get_or_insert_default().uid = Some(uid.clone());

        match api.delete(name, &parameters).await {
            Ok(_) => {}
            Err(error) if api_errors::is_not_found(&error) => {}
            Err(error) => {
                if api_errors::outcome_is_unknown(&error) {
                    self.unknown.lock().entry(key.clone()).or_default().deleted.insert(name.to_owned(), uid);
                }
                return Err(error);
            }
        }

        self.expect_deletion(key, uid);
        Ok(())
    }

    /// Writes the status of the key's own object, and returns whether it did. After a conflict the cache is stale, and
    /// [`Expectations::are_satisfied`] waits for the current revision.
    pub(crate) async fn write_status<K>(
        &self,
        key: &ObjectKey,
        api: &Api<K>,
        changed: &K,
    ) -> kube::Result<bool>
    where
        K: Object + Serialize,
    {
        match api.put_status(&key.name, changed).await {
            Ok(written) => self.expect_written(key, &written),
            Err(error) if api_errors::is_not_found(&error) => return Ok(false),
            Err(error) if api_errors::is_conflict(&error) => {
                if let Some(live) = api.get_opt(&key.name).await? {
                    self.expect_write(key, &live);
                }
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Reads the outcome of the key's writes whose responses were lost, for [`Expectations::are_satisfied`] to wait for. `owner`
    /// is the UID of the key's object, and `selector` matches the objects that it creates. If the reads fail, the
    /// outcome stays unknown.
    pub(crate) async fn resolve_unknown_writes<K>(
        &self,
        key: &ObjectKey,
        api: &Api<K>,
        selector: &str,
        owner: &str,
    ) -> kube::Result<()>
    where
        K: Object,
    {
        let Some(writes) = self.unknown.lock().get(key).cloned() else { return Ok(()) };

        // Neither read names a resourceVersion, so both show all that was written before them.
        for (name, uid) in writes.deleted {
            match crate::framework::live::get(api, &name).await? {
                Some(object) if object.meta().uid.as_ref() == Some(&uid) => self.expect_write(key, &object),
                Some(_) | None => self.expect_deletion(key, uid),
            }
        }

        if writes.created {
            let live = api.list(&ListParams::default().labels(selector)).await?;
            let owned =
                live.items.iter().filter(|object| controller_ref::is_controlled_by(object.meta(), owner));
            for object in owned {
                self.expect_write(key, object);
            }
        }

        self.unknown.lock().remove(key);
        Ok(())
    }

    /// Records the response to a create or update.
    pub(crate) fn expect_write<K: kube::Resource>(&self, key: &ObjectKey, object: &K) {
        self.written.record_write(key.clone(), object.meta().resource_version.as_deref());
    }

    /// As [`Expectations::expect_write`], for a response that was not decoded.
    pub(crate) fn expect_written(&self, key: &ObjectKey, written: &Written) {
        self.written.record_write(key.clone(), written.resource_version.as_deref());
    }

    /// Records the deletion of the object with this UID.
    pub(crate) fn expect_deletion(&self, key: &ObjectKey, uid: impl Into<String>) {
        self.deleted.lock().entry(key.clone()).or_default().insert(uid.into());
    }

    /// Whether a cache at `revision` shows all writes. `alive` tells whether the cache still has a UID as not deleted;
    /// it must use objects that were read after `revision`.
    pub(crate) fn are_satisfied(&self, key: &ObjectKey, revision: u64, alive: impl Fn(&str) -> bool) -> bool {
        let mut deleted = self.deleted.lock();
        if let Some(uids) = deleted.get_mut(key) {
            uids.retain(|uid| alive(uid));
            if uids.is_empty() {
                deleted.remove(key);
            }
        }
        let deletions_observed = !deleted.contains_key(key);
        drop(deleted);

        self.written.has_caught_up(key, revision) && deletions_observed
    }

    /// As [`Expectations::are_satisfied`], for a reconciler that deletes nothing through these expectations.
    pub(crate) fn are_writes_observed(&self, key: &ObjectKey, revision: u64) -> bool {
        self.are_satisfied(key, revision, |_| false)
    }

    /// Forgets a deleted key.
    pub(crate) fn forget(&self, key: &ObjectKey) {
        self.written.forget(key);
        self.deleted.lock().remove(key);
        self.unknown.lock().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http::{Method, Request, Response};
    use http_body_util::Full;
    use k8s_openapi::api::core::v1::Pod;
    use kube::client::Body;
    use serde_json::json;
    use std::convert::Infallible;

    #[test]
    fn both_creations_and_deletions_are_waited_for() {
        let expectations = Expectations::default();
        let key = ObjectKey::new("n", "a");
        let mut pod = Pod::default();
        pod.metadata.resource_version = Some("7".to_owned());
        expectations.expect_write(&key, &pod);
        expectations.expect_deletion(&key, "x");
        assert!(!expectations.are_satisfied(&key, 7, |_| true), "the cache shows what was deleted");
        assert!(expectations.are_satisfied(&key, 7, |_| false));
        expectations.expect_write(&key, &pod);
        assert!(!expectations.are_satisfied(&key, 6, |_| false), "the cache does not show what was created");
        assert!(expectations.are_satisfied(&ObjectKey::new("n", "b"), 0, |_| true), "others do not wait");
        expectations.forget(&key);
        assert!(expectations.are_satisfied(&key, 0, |_| true));
    }

    /// A server whose object has revision 9, and that rejects every write with a conflict.
    fn changed_meanwhile() -> kube::Client {
        let service = tower::service_fn(async |request: Request<Body>| {
            let (code, body) = match *request.method() {
                Method::GET => (200, json!({"metadata": {"name": "a", "resourceVersion": "9"}})),
                _ => (409, json!({"kind": "Status", "status": "Failure", "code": 409, "reason": "Conflict"})),
            };
            let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
            *response.status_mut() = http::StatusCode::from_u16(code).expect("a code");
            Ok::<_, Infallible>(response)
        });
        kube::Client::new(service, "n")
    }

    #[tokio::test]
    async fn a_status_of_an_old_view_is_not_written_and_the_new_view_is_waited_for() {
        let expectations = Expectations::default();
        let key = ObjectKey::new("n", "a");
        let mut pod = Pod::default();
        (pod.metadata.name, pod.metadata.resource_version) = (Some("a".to_owned()), Some("7".to_owned()));
        let api: Api<Pod> = Api::namespaced(changed_meanwhile(), "n");
        let written = expectations.write_status(&key, &api, &pod).await.expect("the next pass does it");
        assert!(!written);
        assert!(
            !expectations.are_satisfied(&key, 8, |_| false),
            "something of another object was seen meanwhile"
        );
        assert!(expectations.are_satisfied(&key, 9, |_| false));
    }
}
