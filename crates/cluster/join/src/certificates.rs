//! Requests and rotates a node's certificates by CertificateSigningRequest. Keys never leave the node. A certificate is
//! renewed between 70% and 90% of its lifetime.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::Api;
use api_client::Context;
use api_client::identity::Identity;
use api_client::selector;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use controllers::certificates::{API_CLIENT, KUBELET_CLIENT, KUBELET_SERVING, NODE_NETWORK};
use futures::TryStreamExt as _;
use instrumentation::certificates::{CLIENT_RENEW_ERRORS, SERVER_RENEW_ERRORS};
use instrumentation::{Collector, KUBELET, Kind, Page};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use k8s_openapi::api::core::v1::Node;
use kube::api::{PostParams, WatchEvent};
use offload::PathExt;
use rcgen::{CertificateParams, DnType, KeyPair, SanType};
use tokio::sync::Notify;
use transport::retry::Backoff;
use x509_parser::extensions::GeneralName;

use crate::authority::renewal_marker;

const RETRY: Backoff = Backoff::from_millis(200, 60_000);
/// The longest sleep before the clock is read again: machines are suspended and clocks are set.
const MAX_SLEEP: Duration = Duration::from_secs(60);
/// Timeout of each watch. A pending CSR is logged this often.
const WATCH_SECONDS: u32 = 30;
/// Renewal starts at least this long before expiry, or at half of a shorter lifetime.
const MIN_RENEWAL_MARGIN: SignedDuration = SignedDuration::from_mins(1);
/// A registered node's request that is pending for this long is taken to need manual approval.
const AUTO_APPROVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The certificates of a node.
#[derive(Clone, Debug)]
pub enum Purpose {
    /// The kubelet's client certificate.
    Client,
    /// The client certificate of kube-proxy and the pod network.
    Network,
    /// The kubelet's serving certificate, for these names and addresses.
    Serving { names: Vec<String>, addresses: Vec<IpAddr> },
}

/// The period in which a certificate is valid.
#[derive(Clone, Copy)]
pub struct Validity {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

/// A certificate and its key in PEM.
#[derive(Clone)]
pub struct CertificatePair {
    pub certificate: String,
    pub key: String,
}

impl CertificatePair {
    /// Reads the file that holds both; `None` if it does not exist.
    pub fn read(path: &Path) -> Result<Option<CertificatePair>> {
        let text = match offload::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };

        let blocks = pem::parse_many(&text).with_context(|| format!("{} is damaged", path.display()))?;
        Ok(Some(CertificatePair {
            certificate: encode_blocks(&blocks, |tag| tag == "CERTIFICATE"),
            key: encode_blocks(&blocks, |tag| tag.ends_with("PRIVATE KEY")),
        }))
    }

    /// Writes both into one file, atomically.
    pub fn write(&self, path: &Path) -> Result<()> {
        let text = format!("{}{}", self.certificate, self.key);
        pki::write_private(path, text.as_bytes()).map_err(Into::into)
    }

    pub fn identity(&self) -> Result<Arc<Identity>> {
        Identity::from_pem(self.certificate.as_bytes(), self.key.as_bytes()).context("invalid certificate")
    }

    /// The certificate's `notBefore` and `notAfter`.
    pub fn validity(&self) -> Result<Validity> {
        let block = pem::parse(&self.certificate).context("invalid certificate")?;
        let (_, parsed) =
            x509_parser::parse_x509_certificate(block.contents()).context("invalid certificate")?;

        let validity = parsed.validity();
        Ok(Validity {
            not_before: pki::certificate_time(validity.not_before),
            not_after: pki::certificate_time(validity.not_after),
        })
    }
}

fn encode_blocks(blocks: &[pem::Pem], is_wanted_tag: fn(&str) -> bool) -> String {
    let wanted: Vec<pem::Pem> = blocks.iter().filter(|block| is_wanted_tag(block.tag())).cloned().collect();
    pem::encode_many_config(&wanted, pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF))
}

/// The validity of a stored certificate; `None` if there is none.
fn read_validity(path: &Path) -> Result<Option<Validity>> {
    let Some(pair) = CertificatePair::read(path)? else { return Ok(None) };
    pair.validity().map(Some)
}

/// The IP addresses among the alternative names of a stored certificate; `None` if those cannot be read.
fn read_addresses(path: &Path) -> Option<Vec<IpAddr>> {
    let pair = CertificatePair::read(path).ok()??;
    let block = pem::parse(pair.certificate).ok()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(block.contents()).ok()?;
    let extension = parsed.subject_alternative_name().ok()??;

    let mut addresses = Vec::new();
    for name in &extension.value.general_names {
        let GeneralName::IPAddress(octets) = name else { continue };
        if let Ok(ipv4) = <[u8; 4]>::try_from(*octets) {
            addresses.push(ipv4.into());
        } else if let Ok(ipv6) = <[u8; 16]>::try_from(*octets) {
            addresses.push(ipv6.into());
        }
    }
    Some(addresses)
}

/// When a certificate is renewed. `jitter`, between 0 and 1, chooses a moment between 70% and 90% of its lifetime, as
/// client-go's `nextRotationDeadline` does to spread the renewals of many nodes.
pub fn renewal_time(validity: Validity, jitter: f64) -> Timestamp {
    let Validity { not_before, not_after } = validity;
    let lifetime = not_after.duration_since(not_before).as_secs_f64();
    let seconds = lifetime * (0.7 + 0.2 * jitter.clamp(0.0, 1.0));

    let latest = not_after - MIN_RENEWAL_MARGIN.min(not_after.duration_since(not_before) / 2);
    latest.min(not_before + SignedDuration::from_secs(seconds as i64))
}

/// Creates a CSR and waits for its certificate, without a timeout: approval may be manual.
pub async fn request(client: &kube::Client, node: &str, purpose: &Purpose) -> Result<CertificatePair> {
    let key =
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("cannot generate a private key")?;
    let csr = build_csr(&key, node, purpose)?;

    let api: Api<CertificateSigningRequest> = Api::all(client.clone());
    let created = api.create(&PostParams::default(), &csr).await?;
    let certificate = wait_for_certificate(&api, created).await?;
    Ok(CertificatePair { certificate, key: key.serialize_pem() })
}

/// The kubelet signers accept only this subject; see upstream's `ValidateKubeletClientCSR` and `ValidateKubeletServingCSR`.
fn build_csr(key: &KeyPair, node: &str, purpose: &Purpose) -> Result<CertificateSigningRequest> {
    let mut params = CertificateParams::new(Vec::new()).context("cannot encode the CSR")?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    let (group, name) = match purpose {
        Purpose::Network => (NODE_NETWORK, format!("{NODE_NETWORK}:{node}")),
        _ => ("system:nodes", format!("system:node:{node}")),
    };
    params.distinguished_name.push(DnType::OrganizationName, group);
    params.distinguished_name.push(DnType::CommonName, name);

    let (signer, usage) = match purpose {
        Purpose::Network => (API_CLIENT, "client auth"),
        Purpose::Client => (KUBELET_CLIENT, "client auth"),
        Purpose::Serving { names, addresses } => {
            for name in names {
                let name = name.as_str().try_into().context("invalid DNS name")?;
                params.subject_alt_names.push(SanType::DnsName(name));
            }
            params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
            (KUBELET_SERVING, "server auth")
        }
    };

    let pkcs10 =
        params.serialize_request(key).and_then(|request| request.pem()).context("cannot encode the CSR")?;
    let mut csr = CertificateSigningRequest {
        spec: CertificateSigningRequestSpec {
            request: ByteString(pkcs10.into_bytes()),
            signer_name: signer.to_owned(),
            usages: Some(vec!["digital signature".to_owned(), usage.to_owned()]),
            ..CertificateSigningRequestSpec::default()
        },
        ..CertificateSigningRequest::default()
    };
    csr.metadata.generate_name = Some("csr-".to_owned());
    Ok(csr)
}

/// Watches a CSR until it is signed or refused.
pub(crate) async fn wait_for_certificate(
    api: &Api<CertificateSigningRequest>,
    mut csr: CertificateSigningRequest,
) -> Result<String> {
    let name = csr.metadata.name.clone().unwrap_or_default();
    tracing::debug!(request = name, "waiting for a certificate");

    loop {
        if let Some(certificate) = issued_certificate(&csr)? {
            return Ok(certificate);
        }

        let parameters = selector::watch_params(&selector::named(&name)).timeout(WATCH_SECONDS);
        let from = csr.metadata.resource_version.clone().unwrap_or_default();
        let mut events = std::pin::pin!(api.watch(&parameters, &from).await?);
        while let Some(event) = events.try_next().await? {
            match event {
                WatchEvent::Added(request) | WatchEvent::Modified(request) => {
                    if let Some(certificate) = issued_certificate(&request)? {
                        return Ok(certificate);
                    }
                }
                WatchEvent::Deleted(_) => bail!("CSR {name} was deleted before it was signed"),
                WatchEvent::Error(_) | WatchEvent::Bookmark(_) => break,
            }
        }

        tracing::info!(
            request = name,
            "still waiting for a certificate; see `kubectl describe csr`, and approve it with `kubectl certificate approve`"
        );
        csr = api.get(&name).await?;
    }
}

fn issued_certificate(request: &CertificateSigningRequest) -> Result<Option<String>> {
    let Some(status) = &request.status else { return Ok(None) };
    for condition in status.conditions.iter().flatten() {
        if matches!(condition.type_.as_str(), "Denied" | "Failed") {
            let why = condition.message.clone().or(condition.reason.clone()).unwrap_or_default();
            bail!("the CSR was not signed ({}): {why}", condition.type_);
        }
    }

    match &status.certificate {
        Some(ByteString(pem)) if !pem.is_empty() => {
            String::from_utf8(pem.clone()).map(Some).context("the issued certificate is not PEM")
        }
        _ => Ok(None),
    }
}

pub struct CertificateRotator {
    pub node: String,
    pub purpose: Purpose,
    /// The file of the certificate and its key.
    pub path: PathBuf,
    /// Receives each new certificate.
    pub identity: Arc<Identity>,
    /// A client with the join token, to replace a client certificate that expired during an outage.
    pub bootstrap: Option<kube::Client>,
    /// Whether the node's address is the API server's, which is never approved automatically.
    pub has_server_address: bool,
    /// Notified when a renewal was requested.
    pub wake: Arc<Notify>,
}

impl CertificateRotator {
    /// Requests the first certificate if there is none, and renews it when it is due, until shutdown.
    pub async fn rotate(self, context: Context) {
        let purpose = self.purpose.clone();
        let path = self.path.clone();
        let clock = context.clock.clone();
        let expiry: Arc<dyn Collector> = Arc::new(ExpiryCollector { purpose, path, clock });
        KUBELET.add_collector(Arc::downgrade(&expiry));

        let shutdown = context.shutdown.clone();
        shutdown.run_until_cancelled(self.renew_when_due(&context)).await;
    }

    async fn renew_when_due(&self, context: &Context) {
        let mut backoff = RETRY;
        loop {
            let due = self.renewal_deadline(context);
            let remaining = due.duration_since(context.clock.now());
            if remaining > SignedDuration::ZERO && !self.lacks_addresses() {
                self.sleep(remaining.unsigned_abs()).await;
                continue;
            }

            match self.renew(context).await {
                Ok(()) if self.lacks_addresses() => backoff.wait().await,
                Ok(()) => backoff.reset(),
                Err(error) => {
                    match self.purpose {
                        Purpose::Client => CLIENT_RENEW_ERRORS.with([]).inc(),
                        Purpose::Serving { .. } => SERVER_RENEW_ERRORS.with([]).inc(),
                        Purpose::Network => {}
                    }
                    tracing::warn!(
                        purpose = self.purpose_name(),
                        error = format!("{error:#}"),
                        "failed to renew a certificate; retrying"
                    );
                    backoff.wait().await;
                }
            }
        }
    }

    async fn sleep(&self, remaining: Duration) {
        tokio::select! {
            () = tokio::time::sleep(remaining.min(MAX_SLEEP)) => {}
            () = self.wake.notified() => {}
        }
    }

    fn purpose_name(&self) -> &'static str {
        match self.purpose {
            Purpose::Client => "client",
            Purpose::Network => "network",
            Purpose::Serving { .. } => "serving",
        }
    }

    /// When renewal is due: now, if there is no certificate or a renewal was requested.
    fn renewal_deadline(&self, context: &Context) -> Timestamp {
        if renewal_marker(&self.path).is_present() {
            return Timestamp::UNIX_EPOCH;
        }

        match read_validity(&self.path) {
            // The jitter is derived from the certificate, so it is the same at every check.
            Ok(Some(validity)) => renewal_time(validity, jitter_of(validity)),
            Ok(None) => context.clock.now(),
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "replacing an invalid certificate");
                context.clock.now()
            }
        }
    }

    async fn renew(&self, context: &Context) -> Result<()> {
        let client = match (&self.purpose, &self.bootstrap) {
            (Purpose::Client, Some(bootstrap)) if self.has_expired(context) => bootstrap,
            (Purpose::Client, None) if self.has_expired(context) => {
                bail!("the client certificate has expired; restart the node with a bootstrap token")
            }
            _ => &context.client,
        };

        tokio::select! {
            pair = request(client, &self.node, &self.purpose) => self.install(&pair?),
            due = self.serve_by_name(context) => due,
        }
    }

    /// Whether the serving certificate is the one of [`CertificateRotator::serve_by_name`], or for an earlier address.
    fn lacks_addresses(&self) -> bool {
        let Purpose::Serving { addresses: wanted, .. } = &self.purpose else { return false };
        let Some(certified) = read_addresses(&self.path) else { return false };
        wanted.iter().any(|address| !address.is_loopback() && !certified.contains(address))
    }

    fn has_expired(&self, context: &Context) -> bool {
        matches!(read_validity(&self.path), Ok(Some(validity)) if validity.not_after < context.clock.now())
    }

    /// While the request for its addresses awaits approval, the kubelet serves with a certificate for its name alone, which
    /// is all that the API server verifies. Returns when that one is due; never for a client certificate.
    async fn serve_by_name(&self, context: &Context) -> Result<()> {
        let Purpose::Serving { names, .. } = &self.purpose else { return std::future::pending().await };

        let nodes: Api<Node> = Api::all(context.client.clone());
        let mut needs_manual_approval = self.has_server_address;
        while !needs_manual_approval {
            needs_manual_approval = nodes.get_opt(&self.node).await?.is_some();
            tokio::time::sleep(AUTO_APPROVAL_TIMEOUT).await;
        }

        tracing::warn!(
            "the serving CSR is pending (see `kubectl describe csr`); requesting one without addresses"
        );
        let name_only = Purpose::Serving { names: names.clone(), addresses: Vec::new() };
        let pair = request(&context.client, &self.node, &name_only).await?;
        self.install(&pair)?;

        while let Ok(remaining) =
            Duration::try_from(self.renewal_deadline(context).duration_since(context.clock.now()))
        {
            self.sleep(remaining).await;
        }
        Ok(())
    }

    fn install(&self, pair: &CertificatePair) -> Result<()> {
        pair.write(&self.path)?;
        self.identity.replace(pair.certificate.as_bytes(), pair.key.as_bytes())?;

        let marker = renewal_marker(&self.path);
        if marker.is_present() {
            offload::fs::remove_file(&marker)
                .with_context(|| format!("cannot remove {}", marker.display()))?;
        }
        tracing::info!(purpose = self.purpose_name(), "rotated a certificate");
        Ok(())
    }
}

/// Reports the time until one of the kubelet's certificates expires.
struct ExpiryCollector {
    purpose: Purpose,
    path: PathBuf,
    clock: Clock,
}

impl Collector for ExpiryCollector {
    fn collect(&self, page: &mut Page) {
        let name = match self.purpose {
            Purpose::Client => "kubelet_certificate_manager_client_ttl_seconds",
            Purpose::Serving { .. } => "kubelet_certificate_manager_server_ttl_seconds",
            Purpose::Network => return,
        };

        let remaining = match read_validity(&self.path) {
            Ok(Some(validity)) => (validity.not_after.as_second() - self.clock.now().as_second()) as f64,
            _ => f64::INFINITY,
        };

        let help = "[ALPHA] Seconds until the certificate expires, or +Inf if there is no valid one.";
        page.family(name, Kind::Gauge, help).add(&[], remaining, None);
    }
}

/// Jitter, so that nodes that joined together do not renew together.
fn jitter_of(validity: Validity) -> f64 {
    let start = validity.not_before.as_second().unsigned_abs();
    let end = validity.not_after.as_second().unsigned_abs();
    Entropy::seeded(start ^ end.rotate_left(17)).unit_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn renewal_comes_late_but_in_time() {
        let not_before: Timestamp = "2026-01-01T00:00:00Z".parse().expect("a time");
        let not_after = not_before + SignedDuration::from_hours(100);
        for (jitter, hours) in [(0.0, 70), (0.5, 80), (1.0, 90), (7.0, 90)] {
            let at = renewal_time(Validity { not_before, not_after }, jitter)
                .duration_since(not_before)
                .as_secs_f64()
                / 3600.0;
            assert!((at - f64::from(hours)).abs() < 0.01, "{jitter}: {at}");
        }
        assert!((0.0..=1.0).contains(&jitter_of(Validity { not_before, not_after })));
    }

    #[test]
    fn csr_outcomes() {
        let request = |status: serde_json::Value| -> CertificateSigningRequest {
            serde_json::from_value(json!({
                "metadata": {"name": "r"}, "spec": {"request": "", "signerName": "s"}, "status": status,
            }))
            .expect("a request")
        };
        assert!(issued_certificate(&request(json!({}))).is_ok_and(|found| found.is_none()));
        let issued = request(json!({"certificate": "UEVN"}));
        assert_eq!(issued_certificate(&issued).expect("issued").as_deref(), Some("PEM"));
        for kind in ["Denied", "Failed"] {
            let refused =
                request(json!({"conditions": [{"type": kind, "status": "True", "message": "because"}]}));
            let error = issued_certificate(&refused).expect_err("refused").to_string();
            assert!(error.contains(kind) && error.contains("because"), "{error}");
        }
    }

    #[test]
    fn a_pair_is_one_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("pki/a.pem");
        assert!(CertificatePair::read(&path).expect("no file is no error").is_none());
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let params = CertificateParams::new(Vec::new()).expect("parameters");
        let certificate = params.self_signed(&key).expect("a certificate").pem().replace("\r\n", "\n");
        let pair = CertificatePair { certificate, key: key.serialize_pem().replace("\r\n", "\n") };
        pair.write(&path).expect("written");
        let read = CertificatePair::read(&path).expect("read").expect("there");
        assert_eq!((&read.certificate, &read.key), (&pair.certificate, &pair.key));
        Identity::from_pem(read.certificate.as_bytes(), read.key.as_bytes()).expect("an identity");
        assert!(read.validity().is_ok());
    }
}
