//! The token controller: fills Secrets of type `kubernetes.io/service-account-token`, for tools that cannot use
//! TokenRequest. The API server issues a very long-lived token bound to the Secret, which becomes invalid with the
//! Secret or the account. Given a private key, as upstream's is, the controller signs legacy tokens itself.
//!
//! Reads those Secrets and ServiceAccounts, and is triggered by either. Writes the Secrets, and deletes those of
//! deleted accounts.

mod plan;
mod signer;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use kube::api::{DeleteParams, PostParams, Preconditions};
use parking_lot::Mutex;
use serde_json::json;

use crate::Informers;
use crate::framework::finalizers::next_after_write;
use crate::framework::wiring::{self, Cache, Workers};
use plan::Action;
pub(crate) use plan::{account_name, belongs_to};
pub(crate) use signer::LEGACY_ISSUER;
pub use signer::{Signer, SignerError};

const WORKERS: usize = 5;

#[derive(Clone)]
struct Issuer {
    client: kube::Client,
    secrets: Informer<Secret>,
    accounts: Informer<ServiceAccount>,
    authority: Arc<str>,
    signer: Option<Arc<Signer>>,
    /// Deleted Secrets that their account may still list.
    deleted: Arc<Mutex<BTreeMap<ObjectKey, Arc<Secret>>>>,
}

/// Starts the issuer; tokens come with this certificate authority in PEM, and are from `signer` if there is one.
pub fn start(context: &Context, informers: &Informers, authority: &str, signer: Option<Arc<Signer>>) {
    let queue: WorkQueue<ObjectKey> = WorkQueue::new();
    let secrets = &informers.account_tokens;
    let accounts = &informers.service_accounts;
    let issuer = Issuer {
        client: context.client.clone(),
        secrets: secrets.clone(),
        accounts: accounts.clone(),
        authority: authority.into(),
        signer,
        deleted: Arc::default(),
    };

    let keys = queue.clone();
    let deleted = issuer.deleted.clone();
    secrets.on_change(move |change| {
        let key = ObjectKey::of(&**change.latest());
        if change.new.is_none() {
            deleted.lock().insert(key.clone(), change.latest().clone());
        }
        keys.add(key);
    });

    let keys = queue.clone();
    let tokens = secrets.clone();
    accounts.on_change(move |change| {
        let account = ObjectKey::of(&**change.latest());
        for secret in tokens.in_namespace(&account.namespace) {
            if plan::account_name(&secret) == Some(account.name.as_str()) {
                keys.add(ObjectKey::of(&*secret));
            }
        }
    });

    let caches: [&dyn Cache; 2] = [secrets, accounts];
    let workers = Workers { name: "service-account-token", queue, count: WORKERS };
    wiring::run(context, workers, &caches, issuer, wiring::call!(reconcile));
}

impl Issuer {
    /// Removes a deleted token from the `secrets` of its ServiceAccount.
    async fn remove_reference(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(secret) = self.deleted.lock().get(key).cloned() else { return Ok(Next::Done) };

        let account_key = ObjectKey::new(&*key.namespace, plan::account_name(&secret).unwrap_or_default());
        if let Some(account) = self.accounts.get(&account_key)
            && let Some(remaining) = plan::references_without(&account, &secret)
        {
            let api: Api<ServiceAccount> = Api::namespaced(self.client.clone(), &key.namespace);
            let patch = json!({"metadata": {"resourceVersion": account.metadata.resource_version}, "secrets": remaining});
            api.merge(&account_key.name, patch).await?;
        }

        self.deleted.lock().remove(key);
        Ok(Next::Done)
    }

    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(secret) = self.secrets.get(key) else { return self.remove_reference(key).await };
        let Some(name) = plan::account_name(&secret) else { return Ok(Next::Done) };

        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), &key.namespace);
        let account = match self.accounts.get(&ObjectKey::new(&*key.namespace, name)) {
            Some(account) if plan::belongs_to(&secret, &account) => Some(account),
            // The cache may be stale, and deleting the Secret cannot be undone.
            _ => accounts.get_opt(name).await?.map(Arc::new),
        };

        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &key.namespace);
        let written = match plan::plan(&secret, account.as_deref(), &self.authority) {
            Action::Nothing => Ok(()),
            Action::Delete => {
                let uid = Preconditions { uid: secret.metadata.uid.clone(), resource_version: None };
                secrets.delete(&key.name, &DeleteParams::default().preconditions(uid)).await
            }
            // The resourceVersion precondition rejects a stale view.
            Action::Write(filled) => {
                secrets.replace(&key.name, &PostParams::default(), &filled).await.map(drop)
            }
            Action::Issue { secret: mut filled, request } => {
                let parameters = PostParams::default();
                let token = match (&self.signer, &account) {
                    (Some(signer), Some(account)) => {
                        signer.sign(&filled, account).map_err(|error| kube::Error::Service(error.into()))?
                    }
                    _ => {
                        let response: TokenRequest =
                            accounts.create_subresource("token", name, &parameters, &*request).await?;
                        response.status.and_then(|status| status.token).unwrap_or_default()
                    }
                };

                plan::add_token(&mut filled, token);
                secrets.replace(&key.name, &parameters, &filled).await.map(drop)
            }
        };
        next_after_write(written)
    }
}
