//! The CRD controller: maintains the status of CRDs, and deletes their custom resources before they are removed.
//!
//! Every server runs it. Writes carry the `resourceVersion` that they are based on, so concurrent controllers are
//! harmless.

mod conditions;
mod index;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::rfc3339;
use api_machinery::meta;
use api_machinery::status::ApiError;
use http::{HeaderMap, Method, Uri};
use serde_json::Value;
use small_code::CollectBTree;
use tokio::time::Instant;
use transport::retry::Backoff;

use self::conditions::CLEANUP_FINALIZER;
use self::index::CrdIndex;
use crate::call::negotiate::Accept;
use crate::call::query::Query;
use crate::call::{Call, ResourceCall};
use crate::registry::{DeleteOptions, Registry, delete_object};
use crate::storage::crd::Crd;
use crate::storage::loopback::{self, ControllerContext};
use crate::storage::watch::{CachedObject, ResourceCache, Selection};
use crate::types::{RequestInfo, Sender};

const GROUP: &str = "apiextensions.k8s.io";
const PLURAL: &str = "customresourcedefinitions";
const PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// Backoff after a failed write or deletion.
const RETRY_BACKOFF: Backoff = Backoff::from_millis(500, 5_000);

#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error(transparent)]
    Write(#[from] kube::Error),
    #[error(transparent)]
    Delete(#[from] ApiError),
}

/// Reconciles CRDs until cancelled.
pub async fn run(context: ControllerContext, registry: Arc<Registry>, request_timeout: Duration) {
    let Some(cache) = context.cache.by_name(GROUP, PLURAL) else { return };
    Controller {
        context,
        registry,
        request_timeout,
        cache,
        crds: CrdIndex::default(),
        finalizing: BTreeMap::new(),
    }
    .run()
    .await;
}

struct Controller {
    context: ControllerContext,
    registry: Arc<Registry>,
    request_timeout: Duration,
    cache: Arc<ResourceCache>,
    crds: CrdIndex,
    /// The UIDs of the CRDs that are being finalized, by name.
    finalizing: BTreeMap<String, String>,
}

impl Controller {
    async fn run(&mut self) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let (all, mut changes) = self.cache.list_and_subscribe(&Selection::all(""));
            self.crds.observe(&all);
            match self.reconcile(&all).await {
                // Wait until the cache has the writes before reconciling again.
                Ok(true) => {
                    if let Err(error) = self.context.cache.catch_up().await {
                        tracing::warn!(%error, "the watch cache did not catch up after a CRD status was written");
                    }
                }
                Ok(false) => changes.wait().await,
                Err(error) => {
                    tracing::warn!(%error, "failed to update the status of a CRD; retrying");
                    backoff.wait().await;
                }
            }
        }
    }

    /// Writes every outdated status. Returns whether anything was written.
    async fn reconcile(&mut self, all: &[Arc<CachedObject>]) -> Result<bool, SyncError> {
        let now = rfc3339(self.context.clock.now());
        let by_name: BTreeMap<&str, &Arc<CachedObject>> =
            all.iter().map(|cached| (cached.name(), cached)).collect_btree();

        self.finalizing.retain(|name, _| by_name.contains_key(name.as_str()));
        for cached in all {
            if self.crds.needs_cleanup(cached.name()) {
                self.start_finalizer(cached);
            }
        }

        let mut written = false;
        let mut failed = None;
        for name in self.crds.unreconciled() {
            let status = self.crds.desired_status(&name, &now);
            let crd = by_name.get(name.as_str()).and_then(|cached| cached.value());
            if let (Some(status), Some(crd)) = (&status, crd) {
                let mut crd = Arc::unwrap_or_clone(crd);
                crd["status"]["acceptedNames"] = status.accepted_names.clone();
                crd["status"]["conditions"] = status.conditions.clone();
                crd["status"]["observedGeneration"] = status.observed_generation.into();
                // A CRD whose status is refused does not hold up the others.
                if let Err(error) = self.put(&format!("{PATH}/{name}/status"), &crd).await {
                    failed = Some(error);
                    continue;
                }
                written = true;
            }
            self.crds.mark_reconciled(&name, status);
        }

        match failed {
            Some(error) => Err(error.into()),
            None => Ok(written),
        }
    }

    /// Replaces a CRD, ignoring conflicts.
    async fn put(&self, path: &str, crd: &Value) -> Result<(), kube::Error> {
        match self.context.client.request::<Value>(loopback::json_request("PUT", path, crd)).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            reply => reply.map(drop),
        }
    }

    /// Starts the finalizer of a CRD, once.
    fn start_finalizer(&mut self, crd: &CachedObject) {
        let Some(value) = crd.shared_value() else { return };
        let uid = meta::uid(&value);
        if self.finalizing.insert(crd.name().to_owned(), uid.to_owned()).as_deref() == Some(uid) {
            return;
        }

        let finalizing = CrdFinalizer {
            context: self.context.clone(),
            registry: self.registry.clone(),
            request_timeout: self.request_timeout,
            crd_cache: self.cache.clone(),
            name: crd.name().to_owned(),
            uid: uid.to_owned(),
        };
        self.context.lifecycle.spawn_until_shutdown(finalizing.run());
    }
}

/// Deletes the custom resources of a terminating CRD, then removes its finalizer.
struct CrdFinalizer {
    context: ControllerContext,
    registry: Arc<Registry>,
    request_timeout: Duration,
    crd_cache: Arc<ResourceCache>,
    name: String,
    uid: String,
}

impl CrdFinalizer {
    async fn run(self) {
        let mut backoff = RETRY_BACKOFF;
        while let Err(error) = self.finalize().await {
            tracing::warn!(definition = self.name, %error, "failed to delete the custom resources of a terminating CRD; retrying");
            backoff.wait().await;
        }
    }

    async fn finalize(&self) -> Result<(), SyncError> {
        self.delete_custom_resources().await?;

        loop {
            let Some(crd) = self.crd_cache.get(&self.name).and_then(|found| found.value()) else {
                return Ok(());
            };
            let mut crd = Value::clone(&crd);
            let remaining: Vec<String> = meta::finalizers(&crd)
                .into_iter()
                .filter(|finalizer| *finalizer != CLEANUP_FINALIZER)
                .map(str::to_owned)
                .collect();
            if meta::uid(&crd) != self.uid || remaining.len() == meta::finalizers(&crd).len() {
                return Ok(());
            }

            meta::set_finalizers(&mut crd, remaining);
            let request = loopback::json_request("PUT", &format!("{PATH}/{}", self.name), &crd);
            match self.context.client.request::<Value>(request).await {
                Err(kube::Error::Api(status)) if status.code == 409 => self.context.cache.catch_up().await?,
                Err(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
                reply => return Ok(reply.map(drop)?),
            };
        }
    }

    /// Deletes all custom resources and waits until they are gone. A CRD that was never established has none.
    async fn delete_custom_resources(&self) -> Result<(), SyncError> {
        let Some((plural, group)) = self.name.split_once('.') else { return Ok(()) };
        let Some(custom) = self.context.cache.catalog().crd(group, plural).cloned() else { return Ok(()) };
        let Some(cache) = self.context.cache.resource(&custom.cached) else { return Ok(()) };

        let call = self.delete_call(&custom);
        loop {
            let (remaining, mut changes) = cache.list_and_subscribe(&Selection::all(""));
            if remaining.is_empty() {
                return Ok(());
            }

            for object in &remaining {
                let target = call.for_object(object.namespace(), object.name());
                match delete_object(&self.registry, &target, &DeleteOptions::default(), &mut Vec::new()).await
                {
                    Ok(_) => {}
                    Err(error) if error.code() == 404 => {}
                    Err(error) => return Err(error.into()),
                }
            }
            changes.wait().await;
        }
    }

    fn delete_call(&self, custom: &Crd) -> ResourceCall {
        let resource = custom.cached.clone();
        let info = RequestInfo {
            verb: "delete".to_owned(),
            api_group: resource.group.to_string(),
            api_version: resource.version.to_string(),
            resource: resource.plural.to_string(),
            is_resource: true,
            ..RequestInfo::default()
        };
        let call = Call {
            info,
            sender: Sender::InProcess,
            method: Method::DELETE,
            version: http::Version::default(),
            target: Uri::default(),
            rest: Vec::new(),
            query: Query::default(),
            headers: HeaderMap::new(),
            user: loopback::identity(),
            deadline: Instant::now() + self.request_timeout,
        };

        ResourceCall {
            call,
            stored: resource.clone(),
            resource,
            // No conversion: deletion must not depend on a webhook.
            custom: None,
            deprecation: None,
            accept: Accept::PLAIN,
            namespace: String::new(),
        }
    }
}
