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

use std::sync::Arc;

use component::controller::Next;
use component::informer::Informer;
use component::workqueue::WorkQueue;
use component::{Api, Context, ObjectKey};
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use kube::api::{DeleteParams, PostParams, Preconditions};

use crate::Informers;
use crate::api_errors::{is_conflict, is_not_found};
use crate::wiring::{self, Cache};
use plan::Action;
pub use signer::{Signer, SignerError};

const WORKERS: usize = 5;

#[derive(Clone)]
struct Issuer {
    client: kube::Client,
    secrets: Informer<Secret>,
    accounts: Informer<ServiceAccount>,
    authority: Arc<str>,
    signer: Option<Arc<Signer>>,
}

/// Starts the issuer; tokens come with this certificate authority in PEM, and are from `signer` if there is one.
pub fn start(context: &Context, informers: &Informers, authority: &str, signer: Option<Arc<Signer>>) {
    let queue: WorkQueue<ObjectKey> = WorkQueue::new();
    let (secrets, accounts) = (&informers.account_tokens, &informers.service_accounts);
    wiring::enqueue_on_change(&queue, secrets);
    let (keys, all) = (queue.clone(), secrets.clone());
    accounts.on_change(move |change| {
        let account = ObjectKey::of(&**change.latest());
        let of_account = |secret: &Arc<Secret>| plan::account(secret) == Some(account.name.as_str());
        let secrets = all.in_namespace(&account.namespace).into_iter().filter(of_account);
        secrets.for_each(|secret| keys.add(ObjectKey::of(&*secret)));
    });
    let issuer = Issuer {
        client: context.client.clone(),
        secrets: secrets.clone(),
        accounts: accounts.clone(),
        authority: authority.into(),
        signer,
    };
    let caches: [&dyn Cache; 2] = [secrets, accounts];
    wiring::run(
        context,
        ("service-account-token", queue, WORKERS),
        &caches,
        issuer,
        wiring::call!(reconcile),
    );
}

impl Issuer {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(secret) = self.secrets.get(key) else { return Ok(Next::Done) };
        let Some(name) = plan::account(&secret) else { return Ok(Next::Done) };
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), &key.namespace);
        let account = match self.accounts.get(&ObjectKey::new(&*key.namespace, name)) {
            Some(account) => Some(account),
            // The cache may be stale, and deleting the Secret cannot be undone.
            None => accounts.get_opt(name).await?.map(Arc::new),
        };
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &key.namespace);
        let done = match plan::plan(&secret, account.as_deref(), &self.authority) {
            Action::Nothing => Ok(()),
            Action::Delete => {
                let uid = Preconditions { uid: secret.metadata.uid.clone(), resource_version: None };
                secrets.delete(&key.name, &DeleteParams::default().preconditions(uid)).await
            }
            // The resourceVersion precondition rejects a stale view.
            Action::Write(filled) => {
                secrets.replace(&key.name, &PostParams::default(), &filled).await.map(drop)
            }
            Action::Issue(mut filled, request) => {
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
        match done {
            // The unobserved change requeues the key.
            Err(error) if !is_conflict(&error) && !is_not_found(&error) => Err(error),
            _ => Ok(Next::Done),
        }
    }
}
