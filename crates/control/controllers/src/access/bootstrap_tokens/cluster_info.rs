//! The bootstrap signer: the ConfigMap `cluster-info` in `kube-public` holds a kubeconfig with the server and its CA,
//! and one signature (detached JWS, HS256) per signing bootstrap token. A client with only a token can thus verify the
//! CA.
//!
//! Reads that ConfigMap and the tokens, and writes the ConfigMap. Triggered by either and by token expiry. Unlike
//! upstream's, it also creates the ConfigMap, which there is kubeadm's job.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;

use super::{expiration, secret_value};
use crate::Informers;
use crate::framework::api_errors::{is_conflict, is_namespace_terminating, is_not_found};
use crate::framework::informers::CLUSTER_INFO;
use crate::framework::wiring::{self, Cache, Workers};

const NAMESPACE: &str = "kube-public";
const KUBECONFIG: &str = "kubeconfig";
const SIGNATURE: &str = "jws-kubeconfig-";

#[derive(Clone)]
struct Publisher {
    context: Context,
    published: Informer<ConfigMap>,
    tokens: Informer<Secret>,
    kubeconfig: Option<Arc<str>>,
}

/// A kubeconfig without credentials.
pub fn kubeconfig(server: &str, authority: &str) -> String {
    let authority = STANDARD.encode(authority);
    format!(
        "apiVersion: v1
clusters:
- cluster:
    certificate-authority-data: {authority}
    server: {server}
  name: \"\"
contexts: null
current-context: \"\"
kind: Config
preferences: {{}}
users: null
"
    )
}

/// Starts the signer. Without a kubeconfig it only signs an existing ConfigMap.
pub fn start(context: &Context, informers: &Informers, kubeconfig: Option<String>) {
    let queue: WorkQueue<String> = WorkQueue::new();
    queue.add(CLUSTER_INFO.to_owned());
    let keys = queue.clone();
    informers.bootstrap_tokens.on_change(move |_| keys.add(CLUSTER_INFO.to_owned()));
    let keys = queue.clone();
    informers.cluster_info.on_change(move |_| keys.add(CLUSTER_INFO.to_owned()));

    let publisher = Publisher {
        context: context.clone(),
        published: informers.cluster_info.clone(),
        tokens: informers.bootstrap_tokens.clone(),
        kubeconfig: kubeconfig.map(Into::into),
    };

    let caches: [&dyn Cache; 2] = [&informers.cluster_info, &informers.bootstrap_tokens];
    let workers = Workers { name: "bootstrap-signer", queue, count: 1 };
    wiring::run(
        context,
        workers,
        &caches,
        publisher,
        |publisher, _| async move { publisher.reconcile().await },
    );
}

/// A token's detached JWS of `content`: the header and the signature, with the payload left out.
pub fn signature(content: &str, id: &str, secret: &str) -> String {
    let header = URL_SAFE_NO_PAD.encode(format!("{{\"alg\":\"HS256\",\"kid\":\"{id}\"}}"));
    let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret.as_bytes());
    let tag = ring::hmac::sign(&key, signed.as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(tag))
}

/// The desired ConfigMap data, and when the next token expires.
pub(super) fn plan(
    known: &BTreeMap<String, String>,
    kubeconfig: Option<&str>,
    tokens: &[Arc<Secret>],
    now: Timestamp,
) -> (BTreeMap<String, String>, Option<Timestamp>) {
    let mut wanted = known.clone();
    wanted.retain(|key, _| !key.starts_with(SIGNATURE));
    if let Some(kubeconfig) = kubeconfig {
        wanted.insert(KUBECONFIG.to_owned(), kubeconfig.to_owned());
    }
    let Some(content) = wanted.get(KUBECONFIG).cloned() else { return (wanted, None) };

    let mut next_expiry = None;
    for token in tokens {
        let id = secret_value(token, "token-id");
        let secret = secret_value(token, "token-secret");
        let name_matches_id = token.metadata.name == Some(format!("bootstrap-token-{id}"));
        let may_sign = secret_value(token, "usage-bootstrap-signing") == "true";
        if !name_matches_id || secret.is_empty() || !may_sign {
            continue;
        }

        if let Some(expiry) = expiration(token) {
            if expiry <= now {
                continue;
            }
            next_expiry = Some(expiry.min(next_expiry.unwrap_or(expiry)));
        }
        wanted.insert(format!("{SIGNATURE}{id}"), signature(&content, id, secret));
    }
    (wanted, next_expiry)
}

impl Publisher {
    async fn reconcile(&self) -> kube::Result<Next> {
        let known = self.published.get(&ObjectKey::new(NAMESPACE, CLUSTER_INFO));
        let data = known.as_ref().and_then(|known| known.data.clone()).unwrap_or_default();
        let now = self.context.clock.now();
        let (wanted, next_expiry) = plan(&data, self.kubeconfig.as_deref(), &self.tokens.list(), now);
        let next = next_expiry.map_or(Next::Done, |at| Next::After(at.duration_since(now).unsigned_abs()));

        let api: Api<ConfigMap> = Api::namespaced(self.context.client.clone(), NAMESPACE);
        let written = match known {
            None if wanted.is_empty() => return Ok(next),
            None => {
                let map = ConfigMap {
                    metadata: ObjectMeta { name: Some(CLUSTER_INFO.to_owned()), ..ObjectMeta::default() },
                    data: Some(wanted),
                    ..ConfigMap::default()
                };
                api.create(&PostParams::default(), &map).await
            }
            Some(_) if wanted == data => return Ok(next),
            Some(known) => {
                let map = ConfigMap { data: Some(wanted), ..(*known).clone() };
                api.replace(CLUSTER_INFO, &PostParams::default(), &map).await
            }
        };

        match written {
            Ok(_) => Ok(next),
            // The unobserved change requeues the key.
            Err(error) if is_conflict(&error) || is_not_found(&error) || is_namespace_terminating(&error) => {
                Ok(next)
            }
            Err(error) => Err(error),
        }
    }
}
