//! Secrets of the type `kubernetes.io/service-account-token` get a token of the account that they name, for tools that cannot
//! ask for one themselves. The API issues it, bound to the Secret: it ends with that, and with the account, and else in a
//! lifetime. Only with a key of its own, as upstream's has one, does the controller sign tokens itself.
//!
//! Reads Secrets of that type and ServiceAccounts, writes the former and deletes those whose account is gone. Woken by changes
//! of either; the key is the Secret.

mod plan;
mod signer;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use component::Api;
use component::controller::Next;
use component::informer::Informer;
use component::queue::Queue;
use component::{Context, ObjectKey};
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use kube::api::{DeleteParams, PostParams, Preconditions};

use crate::Informers;
use crate::answers::{is_conflict, is_not_found};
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
    let queue: Queue<ObjectKey> = Queue::new();
    let (secrets, accounts) = (&informers.account_tokens, &informers.service_accounts);
    wiring::wake_by(&queue, secrets);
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
        |issuer, key| async move { issuer.reconcile(&key).await },
    );
}

impl Issuer {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(secret) = self.secrets.get(key) else { return Ok(Next::Done) };
        let Some(name) = plan::account(&secret) else { return Ok(Next::Done) };
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), &key.namespace);
        let account = match self.accounts.get(&ObjectKey::new(&*key.namespace, name)) {
            Some(account) => Some(account),
            // It may just not have been seen yet, and what is deleted for that would not come back.
            None => accounts.get_opt(name).await?.map(Arc::new),
        };
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &key.namespace);
        let done = match plan::plan(&secret, account.as_deref(), &self.authority) {
            Action::Nothing => Ok(()),
            Action::Delete => {
                let uid = Preconditions { uid: secret.metadata.uid.clone(), resource_version: None };
                secrets.delete(&key.name, &DeleteParams::default().preconditions(uid)).await
            }
            // It carries the resourceVersion that it is based on: an older view is refused.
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
                        let answer: TokenRequest =
                            accounts.create_subresource("token", name, &parameters, &*request).await?;
                        answer.status.and_then(|status| status.token).unwrap_or_default()
                    }
                };
                plan::add_token(&mut filled, token);
                secrets.replace(&key.name, &parameters, &filled).await.map(drop)
            }
        };
        match done {
            // The change that was not seen yet wakes this key again.
            Err(error) if !is_conflict(&error) && !is_not_found(&error) => Err(error),
            _ => Ok(Next::Done),
        }
    }
}
