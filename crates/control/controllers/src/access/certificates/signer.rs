//! The CSR signer: issues approved API client, kubelet client and kubelet serving certificates with the cluster's CA. A
//! CSR that violates its signer's rules gets a permanent `Failed` condition.
//!
//! Reads CSRs and writes their `/status`.

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::reload::Reloading;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::entropy::Entropy;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kube::api::PostParams;
use rcgen::SigningKey;
use x509_parser::extensions::ParsedExtension;

use super::request::{self, ParsedCsr};
use super::{
    API_CLIENT, AUTO_APPROVED, KUBELET_CLIENT, KUBELET_SERVING, condition, der, is_issued, with_condition,
};
use crate::Informers;
use crate::framework::finalizers::next_after_write;
use crate::framework::wiring::{self, Cache, Workers};

/// The CA of each signer. The CSRs of other signers are left to external ones.
pub type Authorities = std::collections::BTreeMap<&'static str, Reloading<Arc<Authority>>>;

const WORKERS: usize = 2;
/// The default maximum lifetime of a certificate. A CSR may request less.
const MAX_LIFETIME: SignedDuration = SignedDuration::from_hours(365 * 24);
const MIN_LIFETIME: SignedDuration = SignedDuration::from_mins(10);
/// Allows for clock skew. For a short lifetime it is capped at a fraction, so that a certificate renewed at 70% of its
/// life is not due when new.
const BACKDATE: SignedDuration = SignedDuration::from_mins(5);
const BACKDATE_PART: i32 = 10;

// The object identifiers of X.509 extensions (2.5.29.N), in DER.
const KEY_USAGE: &[u8] = &[0x55, 0x1d, 15];
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 17];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 19];
const AUTHORITY_KEY_IDENTIFIER: &[u8] = &[0x55, 0x1d, 35];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 37];

/// Why a CA certificate and key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The certificate cannot be read.
    #[error("invalid CA certificate: {0}")]
    Certificate(String),
    /// The key cannot be read or used.
    #[error("invalid CA key: {0}")]
    Key(String),
}

/// A certificate authority that signs.
pub struct Authority {
    key: rcgen::KeyPair,
    /// The signature algorithm, DER.
    algorithm: &'static [u8],
    /// The authority's name, DER.
    name: Vec<u8>,
    key_identifier: Option<Vec<u8>>,
    not_after: Timestamp,
    max_lifetime: SignedDuration,
    /// Appended to each certificate, in PEM.
    intermediates: String,
    entropy: Entropy,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Authority")
    }
}

/// ecdsa-with-SHA256, ecdsa-with-SHA384, sha256WithRSAEncryption, Ed25519.
const ALGORITHMS: [(&rcgen::SignatureAlgorithm, &[u8]); 4] = [
    (
        &rcgen::PKCS_ECDSA_P256_SHA256,
        &[0x30, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02],
    ),
    (
        &rcgen::PKCS_ECDSA_P384_SHA384,
        &[0x30, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x03],
    ),
    (
        &rcgen::PKCS_RSA_SHA256,
        &[0x30, 0x0d, 0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0b, 0x05, 0x00],
    ),
    (&rcgen::PKCS_ED25519, &[0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70]),
];

impl Authority {
    /// Takes a certificate and its key in PEM. `entropy` generates serial numbers.
    pub fn from_pem(certificate: &str, key: &str, entropy: Entropy) -> Result<Authority, AuthorityError> {
        let bad = |error: String| AuthorityError::Certificate(error);
        let chain = trust::pem::certificates(certificate.as_bytes());
        let first = chain.first().ok_or_else(|| bad("no PEM certificate found".to_owned()))?;
        let (_, parsed) =
            x509_parser::parse_x509_certificate(first).map_err(|error| bad(error.to_string()))?;

        let key = trust::pem::private_key(key.as_bytes())
            .map_err(|error| AuthorityError::Key(error.to_string()))?;
        let key = rcgen::KeyPair::try_from(&key).map_err(|error| AuthorityError::Key(error.to_string()))?;
        if parsed.public_key().subject_public_key.data.as_ref() != rcgen::PublicKeyData::der_bytes(&key) {
            return Err(AuthorityError::Key("it does not match the CA certificate".to_owned()));
        }
        let key_type = rcgen::PublicKeyData::algorithm(&key);
        let Some(&(_, algorithm)) = ALGORITHMS.iter().find(|(known, _)| *known == key_type) else {
            return Err(AuthorityError::Key("unsupported key type".to_owned()));
        };

        let key_identifier =
            parsed.extensions().iter().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(identifier) => Some(identifier.0.to_vec()),
                _ => None,
            });
        Ok(Authority {
            algorithm,
            name: parsed.subject().as_raw().to_vec(),
            key_identifier,
            not_after: pki::certificate_time(parsed.validity().not_after),
            key,
            max_lifetime: MAX_LIFETIME,
            intermediates: String::new(),
            entropy,
        })
    }

    /// Sets the maximum lifetime.
    #[must_use]
    pub fn with_max_duration(mut self, max_lifetime: SignedDuration) -> Authority {
        self.max_lifetime = max_lifetime.max(SignedDuration::from_secs(1));
        self
    }

    /// Sets the certificates that link this CA to its predecessors, in PEM.
    #[must_use]
    pub fn with_intermediates(self, intermediates: &str) -> Authority {
        Authority { intermediates: intermediates.to_owned(), ..self }
    }

    /// Issues a PEM certificate, valid from `now`.
    pub(super) fn sign(
        &self,
        csr: &ParsedCsr,
        usages: &[String],
        seconds: Option<i32>,
        now: Timestamp,
    ) -> anyhow::Result<String> {
        let wanted = seconds.map_or(self.max_lifetime, |seconds| SignedDuration::from_secs(seconds.into()));
        let lifetime = wanted.max(MIN_LIFETIME).min(self.max_lifetime);
        let backdate = BACKDATE.min(lifetime / BACKDATE_PART);
        let not_after = (now + lifetime).min(self.not_after);
        if not_after <= now {
            anyhow::bail!("the CA certificate has expired");
        }

        let mut serial = [0; 16];
        self.entropy.fill(&mut serial);
        // Positive, and of full length.
        serial[0] = serial[0] & 0x7f | 0x40;

        // RFC 5280's `TBSCertificate`: version 3, serial, algorithm, issuer, validity, subject, key and extensions.
        let body = der::sequence(&[
            &der::explicit(0, &der::integer(&[2])),
            &der::integer(&serial),
            self.algorithm,
            &self.name,
            &der::sequence(&[&der::time(now - backdate), &der::time(not_after)]),
            &csr.subject,
            &csr.public_key,
            &der::explicit(3, &der::element(0x30, &self.extensions(csr, usages))),
        ]);

        let signature = self.key.sign(&body)?;
        let certificate = der::sequence(&[&body, self.algorithm, &der::bits(&signature)]);
        Ok(pki::certificate_pem(&certificate) + &self.intermediates)
    }

    fn extensions(&self, csr: &ParsedCsr, usages: &[String]) -> Vec<u8> {
        let has = |usage: &str| usages.iter().any(|known| known == usage);
        let mut key_usage = 0;
        for (usage, flag) in [("digital signature", 0x80), ("key encipherment", 0x20)] {
            if has(usage) {
                key_usage |= flag;
            }
        }

        // The identifiers of these purposes are 1.3.6.1.5.5.7.3.N.
        let mut extended = Vec::new();
        for (usage, last) in [("server auth", 1), ("client auth", 2)] {
            if has(usage) {
                extended.extend(der::element(0x06, &[0x2b, 6, 1, 5, 5, 7, 3, last]));
            }
        }

        let mut all = Vec::new();
        if key_usage != 0 {
            all.extend(der::extension(KEY_USAGE, true, &der::flags(key_usage)));
        }
        all.extend(der::extension(EXTENDED_KEY_USAGE, false, &der::element(0x30, &extended)));
        // Not a CA: an empty sequence.
        all.extend(der::extension(BASIC_CONSTRAINTS, true, &der::sequence(&[])));
        if let Some(identifier) = &self.key_identifier {
            let identifier = der::sequence(&[&der::element(0x80, identifier)]);
            all.extend(der::extension(AUTHORITY_KEY_IDENTIFIER, false, &identifier));
        }
        if let Some((names, critical)) = &csr.alternatives {
            all.extend(der::extension(SUBJECT_ALT_NAME, *critical, names));
        }
        all
    }
}

#[derive(Clone)]
struct Signer {
    context: Context,
    requests: Informer<CertificateSigningRequest>,
    authorities: Authorities,
}

/// Starts the signer.
pub fn start(context: &Context, informers: &Informers, authorities: Authorities) {
    let queue: WorkQueue<String> = WorkQueue::new();
    let keys = queue.clone();
    informers.certificate_requests.on_change(move |change| {
        if change.new.is_some_and(|request| needs_signing(request)) {
            keys.add(ObjectKey::of(&**change.latest()).name);
        }
    });

    let signer =
        Signer { context: context.clone(), requests: informers.certificate_requests.clone(), authorities };
    let caches: [&dyn Cache; 1] = [&informers.certificate_requests];
    let workers = Workers { name: "certificate-signer", queue, count: WORKERS };
    wiring::run(context, workers, &caches, signer, wiring::call!(reconcile));
}

/// Whether this signer should sign the CSR.
pub(super) fn needs_signing(request: &CertificateSigningRequest) -> bool {
    matches!(request.spec.signer_name.as_str(), API_CLIENT | KUBELET_CLIENT | KUBELET_SERVING)
        && condition(request, "Approved").is_some()
        && condition(request, "Denied").is_none()
        && condition(request, "Failed").is_none()
        && !is_issued(request)
        && request.metadata.deletion_timestamp.is_none()
}

fn parse_and_validate(request: &CertificateSigningRequest, usages: &[String]) -> anyhow::Result<ParsedCsr> {
    let csr = request::parse(&request.spec.request.0)?;
    csr.validate_for_signer(&request.spec.signer_name, usages)?;
    Ok(csr)
}

impl Signer {
    async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let request = self.requests.get(&ObjectKey::new("", name));
        let Some(request) = request.filter(|request| needs_signing(request)) else { return Ok(Next::Done) };
        let Some(authority) = self.authorities.get(request.spec.signer_name.as_str()) else {
            return Ok(Next::Done);
        };

        let usages = request::usages(&request);
        let changed = match parse_and_validate(&request, &usages) {
            Ok(csr) => match self.issue(&request, csr, &usages, &authority.get()) {
                Ok(issued) => issued,
                Err(error) => {
                    tracing::error!(
                        request = name,
                        error = error.to_string(),
                        "failed to sign an approved CSR"
                    );
                    return Ok(Next::After(Duration::from_secs(60)));
                }
            },
            Err(error) => with_condition(&request, "Failed", "SignerValidationFailure", error.to_string()),
        };

        let api: Api<CertificateSigningRequest> = Api::all(self.context.client.clone());
        next_after_write(api.replace_status(name, &PostParams::default(), &changed).await)
    }

    /// The request with a new certificate in its status.
    fn issue(
        &self,
        request: &CertificateSigningRequest,
        mut csr: ParsedCsr,
        usages: &[String],
        authority: &Authority,
    ) -> anyhow::Result<CertificateSigningRequest> {
        // For 0.5: its approver accepts a loopback address, with which a node's certificate would pass for the API server's.
        let reason = condition(request, "Approved").and_then(|approved| approved.reason.as_deref());
        if request.spec.signer_name == KUBELET_SERVING && reason == Some(AUTO_APPROVED) {
            csr.omit_loopback();
        }

        let now = self.context.clock.now();
        let certificate = authority.sign(&csr, usages, request.spec.expiration_seconds, now)?;

        let mut issued = request.clone();
        issued.status.get_or_insert_default().certificate = Some(ByteString(certificate.into_bytes()));
        Ok(issued)
    }
}
