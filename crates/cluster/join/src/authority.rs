//! Lets a joined node follow a rotation of the cluster's CA.
//!
//! The node reads the CAs from the server itself, over a verified connection, and not from an object that users could write.
//! It replaces the certificates of the old CA, and then annotates its Node, which the last step of the rotation waits for.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::connect::HandshakeError;
use api_client::identity::Identity;
use api_machinery::value_ext::ValueExt;
use http::header::CONTENT_TYPE;
use offload::PathExt;
use pki::rotation::{CertificateInfo, certificates};
use serde_json::{Value, json};
use tokio::sync::Notify;
use transport::retry::Backoff;

use crate::discovery::JOIN_PATH;
use crate::token::sha256;

/// The operation of the join endpoint that needs no proof, and returns `{"bundle": PEM}` with the active CA first.
pub const AUTHORITIES: &str = "authorities";
/// The annotation with the [`fingerprint`] of the CA that has issued all of a node's certificates. It is set during rotations.
pub const ISSUER_ANNOTATION: &str = "skiff.dev/certificate-authority";
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The interval during a rotation, whose next step usually follows soon.
const ROTATION_INTERVAL: Duration = Duration::from_secs(3);
/// The backoff while certificates are being replaced.
const RENEWAL_BACKOFF: Backoff = Backoff::from_millis(250, 10_000);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The SHA-256 of the first certificate in a PEM text.
pub fn fingerprint(pem: &str) -> String {
    certificates(pem).first().map(|der| sha256(der)).unwrap_or_default()
}

/// The file whose existence makes the certificate at `path` due for renewal.
pub(crate) fn renewal_marker(path: &Path) -> PathBuf {
    path.with_added_extension("renew")
}

/// Makes the agent replace the certificate at `path`. Returns a file that exists until it has.
pub fn request_renewal(path: &Path) -> Result<PathBuf> {
    let marker = renewal_marker(path);
    pki::write_if_changed(&marker, "")?;
    Ok(marker)
}

/// Follows the CAs for one node.
pub(crate) struct AuthorityFollower {
    pub node: String,
    /// The kubelet's client.
    pub client: kube::Client,
    /// The file of the CA bundle, which the kubelet's server reloads.
    pub path: PathBuf,
    /// The contents of that file.
    pub bundle: String,
    /// The identities of the node's clients.
    pub identities: [Arc<Identity>; 2],
    /// The files of the node's certificates.
    pub certificates: Vec<PathBuf>,
    /// Wakes the tasks that renew them.
    pub renewals: Arc<Notify>,
}

impl AuthorityFollower {
    /// Every client of the node fails when the server has another CA. Only this one logs the remedy.
    fn report_untrusted_server(&self, error: &anyhow::Error) {
        let handshake = error.chain().find_map(|cause| cause.downcast_ref::<HandshakeError>());
        if !handshake.is_some_and(HandshakeError::is_from_other_authority) {
            return;
        }

        let directory = self.path.parent().unwrap_or(&self.path).display();
        tracing::error!(
            error = format!("{error:#}"),
            "the server's certificate is not signed by the CA that this node joined with: the server was reinstalled or \
             belongs to another cluster, or the connection is being intercepted. To join it, stop the agent, delete \
             {directory}, and start the agent with a token of that server"
        );
    }

    /// Never returns.
    pub async fn run(mut self) {
        let mut backoff = RENEWAL_BACKOFF;
        let mut confirmed = String::new();
        loop {
            if let Err(error) = self.follow(&mut confirmed).await {
                tracing::warn!(error = format!("{error:#}"), "failed to follow the cluster's CA; retrying");
            }

            if self.is_renewing() {
                self.renewals.notify_waiters();
                backoff.wait().await;
            } else {
                backoff.reset();
                let is_prepared = certificates(&self.bundle).len() > 1;
                tokio::time::sleep(if is_prepared { ROTATION_INTERVAL } else { POLL_INTERVAL }).await;
            }
        }
    }

    fn is_renewing(&self) -> bool {
        self.certificates.iter().any(|path| renewal_marker(path).is_present())
    }

    async fn send(&self, request: http::request::Builder, body: String) -> Result<Value> {
        let sending = self.client.request(request.body(body.into_bytes())?);
        Ok(tokio::time::timeout(REQUEST_TIMEOUT, sending).await??)
    }

    /// `confirmed` is the annotation that was last written.
    async fn follow(&mut self, confirmed: &mut String) -> Result<()> {
        let request = http::Request::post(format!("{JOIN_PATH}{AUTHORITIES}"));
        let response = match self.send(request, String::new()).await {
            Ok(response) => response,
            // The kubelet reports a server that is down, and other API servers do not have this operation.
            Err(error) => {
                self.report_untrusted_server(&error);
                return Ok(());
            }
        };

        let bundle = response["bundle"].str_or_empty();
        let parsed: Option<Vec<_>> =
            certificates(bundle).iter().map(|der| CertificateInfo::of(der)).collect();
        let authorities = parsed.unwrap_or_default();
        ensure!(!authorities.is_empty(), "the server sent no valid CA");

        if bundle != self.bundle {
            pki::write_if_changed(&self.path, bundle)?;
            for identity in &self.identities {
                identity.replace_authority(bundle.as_bytes());
            }
            bundle.clone_into(&mut self.bundle);
            tracing::info!(authorities = authorities.len(), "the cluster's CAs have changed");
        }

        let inactive = &authorities[1..];
        if inactive.is_empty() {
            return Ok(());
        }

        let mut is_complete = true;
        for path in &self.certificates {
            if is_issued_by_any(path, inactive) {
                request_renewal(path)?;
                is_complete = false;
            }
        }

        let issuer = fingerprint(bundle);
        if is_complete && !self.is_renewing() && *confirmed != issuer {
            self.annotate_node(&issuer).await.context("cannot annotate the Node")?;
            *confirmed = issuer;
        }
        Ok(())
    }

    async fn annotate_node(&self, issuer: &str) -> Result<Value> {
        let path = format!("/api/v1/nodes/{}", api_client::path::escape(&self.node));
        let request = http::Request::patch(path).header(CONTENT_TYPE, "application/merge-patch+json");
        let patch = json!({"metadata": {"annotations": {ISSUER_ANNOTATION: issuer}}}).to_string();
        self.send(request, patch).await
    }
}

fn is_issued_by_any(path: &Path, authorities: &[CertificateInfo]) -> bool {
    let text = offload::fs::read_to_string(path).unwrap_or_default();
    let Some(certificate) = certificates(&text).first().and_then(|der| CertificateInfo::of(der)) else {
        return false;
    };
    authorities.iter().any(|authority| authority.subject == certificate.issuer)
}
