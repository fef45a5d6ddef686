//! The namespace controller: deletes the content of a terminating namespace, pods first, and then finalizes it.
//!
//! Reads Namespaces, discovery and the metadata of the content. Deletes content, writes the conditions about what
//! remains, and removes the finalizer `kubernetes`. Triggered by the namespace and by deletions of its content. It
//! waits for grace periods and for other finalizers.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::metadata_api::MetadataApi;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{Namespace, NamespaceStatus};
use kube::api::{DeleteParams, ListParams, PostParams, Preconditions};
use kube::core::ObjectMeta;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::framework::api_errors::{is_method_not_allowed, is_not_found, message};
use crate::framework::informers::Informers;
use crate::framework::live;
use crate::framework::resources::{DiscoveredKind, Resources, discover};
use crate::framework::wiring::{self, Cache, Workers};
use plan::Content;

/// The number of concurrent reconciles.
const WORKERS: usize = 4;
/// As upstream: a namespace is deleted soon after whatever refused it is repaired.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The minimum time between observing a deletion and finalizing: another API server may admit content until it observes
/// the deletion too. The last reconcile finds that content.
const MIN_TERMINATION_DELAY: Duration = Duration::from_secs(5);
/// Deletions within this time cause one reconcile.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// The recheck interval while content remains: not all of it is watched, and the conditions name its finalizers.
const RECHECK_INTERVAL: Duration = Duration::from_secs(8);

/// When the deletion of a namespace was first seen.
struct SeenDeletion {
    uid: Option<String>,
    at: Instant,
}

#[derive(Clone)]
struct Controller {
    context: Context,
    namespaces: Informer<Namespace>,
    seen: Arc<Mutex<BTreeMap<String, SeenDeletion>>>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers, resources: &Resources) {
    let queue: WorkQueue<String> = WorkQueue::with_max_backoff(MAX_BACKOFF);
    let keys = queue.clone();
    informers.namespaces.on_change(move |change| {
        if change.new.is_none_or(|namespace| plan::awaits_content_deletion(namespace)) {
            keys.add(ObjectKey::of(&**change.latest()).name);
        }
    });

    let keys = queue.clone();
    let namespaces = informers.namespaces.clone();
    resources.on_kind(move |watched| {
        let keys = keys.clone();
        let namespaces = namespaces.clone();
        watched.objects.on_change(Box::new(move |change| {
            let namespace = change.latest().metadata().namespace.as_deref().unwrap_or("");
            if change.new.is_some() || namespace.is_empty() {
                return;
            }
            if namespaces
                .get(&ObjectKey::new("", namespace))
                .is_some_and(|found| plan::awaits_content_deletion(&found))
            {
                keys.add_after(namespace.to_owned(), DEBOUNCE);
            }
        }));
    });

    let controller = Controller {
        context: context.clone(),
        namespaces: informers.namespaces.clone(),
        seen: Arc::default(),
    };
    let caches: [&dyn Cache; 1] = [&informers.namespaces];
    let workers = Workers { name: "namespace", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

impl Controller {
    async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let cached = self.namespaces.get(&ObjectKey::new("", name));
        let Some(cached) = cached.filter(|cached| plan::awaits_content_deletion(cached)) else {
            self.seen.lock().remove(name);
            return Ok(Next::Done);
        };

        let api: Api<Namespace> = Api::all(self.context.client.clone());
        // Read live: content must never be deleted because an older namespace had this name.
        let Some(mut namespace) = api.get_opt(name).await? else { return Ok(Next::Done) };
        if namespace.metadata.uid != cached.metadata.uid || !plan::awaits_content_deletion(&namespace) {
            return Ok(Next::Done);
        }

        let earliest_finalization = self.first_seen(name, &namespace.metadata.uid) + MIN_TERMINATION_DELAY;
        let content = self.delete_content(name).await;
        if let Some(conditions) = plan::conditions(&namespace, &content, self.context.clock.now()) {
            namespace.status =
                Some(NamespaceStatus { phase: Some("Terminating".to_owned()), conditions: Some(conditions) });
            namespace = api.replace_status(name, &PostParams::default(), &namespace).await?;
        }

        if !content.is_empty() {
            return Ok(Next::After(RECHECK_INTERVAL));
        }
        let now = Instant::now();
        if now < earliest_finalization {
            return Ok(Next::After(earliest_finalization - now));
        }

        let finalized = plan::without_finalizer(&namespace);
        match api.replace_subresource("finalize", name, &PostParams::default(), &finalized).await {
            Ok(_) => Ok(Next::Done),
            Err(error) if is_not_found(&error) => Ok(Next::Done),
            Err(error) => Err(error),
        }
    }

    fn first_seen(&self, name: &str, uid: &Option<String>) -> Instant {
        let mut seen = self.seen.lock();
        if let Some(deletion) = seen.get(name)
            && deletion.uid == *uid
        {
            return deletion.at;
        }

        let now = Instant::now();
        seen.insert(name.to_owned(), SeenDeletion { uid: uid.clone(), at: now });
        now
    }

    /// Deletes a namespace's content and reports what remains. A kind that fails does not keep the others from being deleted.
    async fn delete_content(&self, namespace: &str) -> Content {
        let mut content = Content::default();
        let found = match discover(&self.context.client).await {
            Ok(found) => found,
            Err(error) => {
                content.discovery_failure = Some(message(&error));
                return content;
            }
        };
        content.discovery_failure = plan::describe_stale_discovery(&found.missing);

        let kinds = found.kinds.iter().filter(|kind| kind.namespaced && kind.supports(&["delete"]));
        let (first, others): (Vec<&DiscoveredKind>, Vec<&DiscoveredKind>) =
            kinds.partition(|kind| kind.name() == plan::DELETED_FIRST);
        for kinds in [first, others] {
            for kind in kinds {
                match self.delete_kind(namespace, kind).await {
                    Ok(remaining) => {
                        let resource = format!("{}.{}", kind.api.plural, kind.api.group);
                        content.record_remaining(&resource, remaining.iter());
                    }
                    Err(error) => content.failures.push(message(&error)),
                }
            }

            // Nothing else is deleted while pods remain, as in upstream's `deleteAllContent`.
            if !content.remaining.is_empty() {
                break;
            }
        }
        content
    }

    /// Deletes the objects of one kind, and returns those that remain.
    async fn delete_kind(&self, namespace: &str, kind: &DiscoveredKind) -> kube::Result<Vec<ObjectMeta>> {
        let api = kind.metadata_api(&self.context.client, namespace);
        let Some(objects) = self.list(&api, kind).await? else {
            delete_all(&api, kind, &[]).await?;
            return Ok(Vec::new());
        };
        if !objects.iter().any(plan::needs_deletion) {
            return Ok(objects);
        }

        delete_all(&api, kind, &objects).await?;
        live::list_metadata(&api).await
    }

    /// Lists a kind; `None` if it cannot be listed by design. Some aggregated API servers advertise verbs that they lack.
    async fn list(&self, api: &MetadataApi, kind: &DiscoveredKind) -> kube::Result<Option<Vec<ObjectMeta>>> {
        if !kind.supports(&["list"]) {
            return Ok(None);
        }

        match live::list_metadata(api).await {
            Ok(objects) => Ok(Some(objects)),
            Err(error) if is_method_not_allowed(&error) => Ok(None),
            // If the kind has just moved to another version, its objects are still there.
            Err(error)
                if is_not_found(&error) && discover(&self.context.client).await?.still_serves(kind) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

/// Deletes the collection or, where that is not supported, each of the listed objects.
async fn delete_all(api: &MetadataApi, kind: &DiscoveredKind, listed: &[ObjectMeta]) -> kube::Result<()> {
    if kind.supports(&["deletecollection"]) {
        match api.delete_collection(&DeleteParams::background(), &ListParams::default()).await {
            Err(error) if is_method_not_allowed(&error) || is_not_found(&error) => {}
            result => return result,
        }
    }

    for object in listed {
        let preconditions = Preconditions { uid: object.uid.clone(), resource_version: None };
        let parameters = DeleteParams::background().preconditions(preconditions);
        match api.delete(object.name.as_deref().unwrap_or_default(), &parameters).await {
            Ok(()) => {}
            Err(error) if is_not_found(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
