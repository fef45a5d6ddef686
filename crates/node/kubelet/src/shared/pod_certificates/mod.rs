//! Pod certificates: the kubelet generates a key and requests a certificate with a PodCertificateRequest. Both are kept
//! only in memory and renewed when the signer specifies. If renewal fails, the certificate is used until it expires.

mod keys;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{anyhow, bail};
use api_client::selector;
use api_client::{Api, Context};
use futures::TryStreamExt as _;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec};
use k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, OwnerReference};
use kube::api::{PostParams, WatchEvent};
use offload::Mutex;

use crate::rules::pod::{name, namespace, spec, uid};
use crate::shared::api::REQUEST_TIMEOUT;

const RENEW_RETRY_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub(crate) struct IssuedCertificate {
    pub key: String,
    pub chain: String,
    pub renew_at: Timestamp,
    expires: Timestamp,
}

#[derive(Debug, Clone)]
struct PendingRequest {
    name: String,
    key: String,
}

#[derive(Debug, Clone, Default)]
struct Entry {
    issued: Option<IssuedCertificate>,
    pending: Option<PendingRequest>,
}

/// A pod and its projection.
type Key = (String, String);

#[derive(Default)]
pub(crate) struct PodCertificateManager {
    entries: Mutex<BTreeMap<Key, Entry>>,
}

impl PodCertificateManager {
    /// A certificate that is not due for renewal, requested if needed.
    pub async fn get(
        &self,
        context: &Context,
        node: &str,
        pod: &Pod,
        projection: &PodCertificateProjection,
    ) -> anyhow::Result<IssuedCertificate> {
        let projection_json = serde_json::to_string(projection)?;
        let key = (uid(pod).to_owned(), projection_json);
        let now = context.clock.now();
        let Entry { issued, pending } = self.entries.lock().get(&key).cloned().unwrap_or_default();
        if let Some(issued) = &issued
            && issued.renew_at > now
        {
            return Ok(issued.clone());
        }

        let requester = Requester { context, node, pod, projection };
        let fresh = match requester.get_or_create_request(pending).await {
            Ok((pending, request)) => {
                self.entries.lock().entry(key.clone()).or_default().pending = Some(pending.clone());
                requester.wait_for_certificate(pending, request).await
            }
            Err(error) => Err(error),
        };

        match fresh {
            Ok(fresh) => {
                self.entries.lock().insert(key, Entry { issued: Some(fresh.clone()), pending: None });
                Ok(fresh)
            }
            Err(error) => {
                let Some(issued) = issued.filter(|issued| issued.expires > now) else { return Err(error) };
                tracing::warn!(%error, signer = projection.signer_name, "failed to renew a pod certificate; using the old one");
                Ok(IssuedCertificate { renew_at: now + RENEW_RETRY_INTERVAL, ..issued })
            }
        }
    }

    pub fn forget(&self, uid: &str) {
        self.entries.lock().retain(|(pod, _), _| pod != uid);
    }
}

struct Requester<'a> {
    context: &'a Context,
    node: &'a str,
    pod: &'a Pod,
    projection: &'a PodCertificateProjection,
}

impl Requester<'_> {
    fn api(&self) -> Api<PodCertificateRequest> {
        Api::namespaced(self.context.client.clone(), namespace(self.pod))
    }

    /// The earlier request if it still exists, or else a new one.
    async fn get_or_create_request(
        &self,
        before: Option<PendingRequest>,
    ) -> anyhow::Result<(PendingRequest, PodCertificateRequest)> {
        if let Some(pending) = before
            && let Some(request) = self.api().get_opt(&pending.name).await?
        {
            return Ok((pending, request));
        }

        // In this order, so that no RSA keys are generated in vain while the API server is down.
        let mut request = self.build_request().await?;
        let key = keys::generate(&self.projection.key_type).await?;
        request.spec.stub_pkc_s10_request = ByteString(key.request);

        let request = self.api().create(&PostParams::default(), &request).await?;
        let name = request.metadata.name.clone().unwrap_or_default();
        Ok((PendingRequest { name, key: key.pem }, request))
    }

    async fn build_request(&self) -> anyhow::Result<PodCertificateRequest> {
        let Self { context, node, pod, projection } = self;
        let account = spec(pod).service_account_name.as_deref().unwrap_or("default");
        let accounts = Api::<ServiceAccount>::namespaced(context.client.clone(), namespace(pod));
        let account = accounts.get(account).await?.metadata;
        let node = Api::<Node>::all(context.client.clone()).get(node).await?.metadata;

        let owner = OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
            name: name(pod).to_owned(),
            uid: uid(pod).to_owned(),
            ..OwnerReference::default()
        };
        Ok(PodCertificateRequest {
            metadata: ObjectMeta {
                name: Some(format!("req-{:016x}", context.entropy.u64())),
                owner_references: Some(vec![owner]),
                ..ObjectMeta::default()
            },
            spec: PodCertificateRequestSpec {
                max_expiration_seconds: projection.max_expiration_seconds,
                node_name: node.name.unwrap_or_default(),
                node_uid: node.uid.unwrap_or_default(),
                pod_name: name(pod).to_owned(),
                pod_uid: uid(pod).to_owned(),
                service_account_name: account.name.unwrap_or_default(),
                service_account_uid: account.uid.unwrap_or_default(),
                signer_name: projection.signer_name.clone(),
                stub_pkc_s10_request: ByteString::default(),
                unverified_user_annotations: projection.user_annotations.clone(),
            },
            status: None,
        })
    }

    /// Waits a limited time for the signer's decision.
    async fn wait_for_certificate(
        &self,
        pending: PendingRequest,
        request: PodCertificateRequest,
    ) -> anyhow::Result<IssuedCertificate> {
        let signer = &self.projection.signer_name;
        let request = match tokio::time::timeout(REQUEST_TIMEOUT, self.watch_until_decided(request)).await {
            Ok(decided) => decided?,
            Err(_) => bail!("signer {signer:?} has not issued PodCertificateRequest {:?} yet", pending.name),
        };
        if let Some(Condition { type_, reason, message, .. }) = signer_decision(&request)
            && type_ != "Issued"
        {
            bail!(
                "signer {signer:?} marked PodCertificateRequest {:?} as {type_}: {reason}: {message}",
                pending.name
            );
        }

        let status = request.status.unwrap_or_default();
        // Drop any text between the certificates.
        let chain: String = trust::pem::blocks(status.certificate_chain.unwrap_or_default().as_bytes())
            .map(|block| pki::certificate_pem(block.contents()))
            .collect();

        let (Some(renew_at), Some(expires)) = (status.begin_refresh_at, status.not_after) else {
            bail!("PodCertificateRequest {:?} has no validity period in its status", pending.name);
        };
        Ok(IssuedCertificate { key: pending.key, chain, renew_at: renew_at.0, expires: expires.0 })
    }

    async fn watch_until_decided(
        &self,
        request: PodCertificateRequest,
    ) -> anyhow::Result<PodCertificateRequest> {
        if signer_decision(&request).is_some() {
            return Ok(request);
        }

        // A node may watch only its own requests.
        let parameters = selector::watch_params(&selector::on_node(self.node));
        let resource_version = request.metadata.resource_version.clone().unwrap_or_default();
        let mut events = self.api().watch(&parameters, &resource_version).await?;

        while let Some(event) = events.try_next().await? {
            if let WatchEvent::Modified(updated) = event
                && updated.metadata.name == request.metadata.name
                && signer_decision(&updated).is_some()
            {
                return Ok(updated);
            }
        }
        Err(anyhow!("lost the connection to the API server"))
    }
}

fn signer_decision(request: &PodCertificateRequest) -> Option<&Condition> {
    let conditions = request.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| {
        condition.status == "True" && ["Issued", "Denied", "Failed"].contains(&condition.type_.as_str())
    })
}
