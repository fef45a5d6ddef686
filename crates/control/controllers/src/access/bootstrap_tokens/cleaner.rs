//! The token cleaner: deletes expired bootstrap tokens. Triggered by changes of tokens and by each one's expiry.

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, Preconditions};

use super::{NAMESPACE, expiration};
use crate::Informers;
use crate::framework::finalizers::next_after_write;
use crate::framework::wiring::{self, Cache, Workers};

#[derive(Clone)]
struct Cleaner {
    context: Context,
    tokens: Informer<Secret>,
}

/// Starts the cleaner.
pub fn start(context: &Context, informers: &Informers) {
    let queue: WorkQueue<String> = WorkQueue::new();
    let keys = queue.clone();
    informers.bootstrap_tokens.on_change(move |change| {
        if change.new.is_some() {
            keys.add(ObjectKey::of(&**change.latest()).name);
        }
    });

    let cleaner = Cleaner { context: context.clone(), tokens: informers.bootstrap_tokens.clone() };
    let caches: [&dyn Cache; 1] = [&informers.bootstrap_tokens];
    let workers = Workers { name: "token-cleaner", queue, count: 1 };
    wiring::run(context, workers, &caches, cleaner, wiring::call!(reconcile));
}

impl Cleaner {
    async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let Some(token) = self.tokens.get(&ObjectKey::new(NAMESPACE, name)) else { return Ok(Next::Done) };
        let Some(expiry) = expiration(&token) else { return Ok(Next::Done) };
        let left = expiry.duration_since(self.context.clock.now());
        if left > SignedDuration::ZERO {
            return Ok(Next::After(left.unsigned_abs()));
        }

        let preconditions = Preconditions {
            uid: token.metadata.uid.clone(),
            // Its expiry may have been extended.
            resource_version: token.metadata.resource_version.clone(),
        };
        let api: Api<Secret> = Api::namespaced(self.context.client.clone(), NAMESPACE);
        next_after_write(api.delete(name, &DeleteParams::default().preconditions(preconditions)).await)
    }
}
