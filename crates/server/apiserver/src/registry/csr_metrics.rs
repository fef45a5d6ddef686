//! Counts whether signers honour the `expirationSeconds` of CertificateSigningRequests.

use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use instrumentation::{API_SERVER, Counter};
use serde_json::Value;
use x509_parser::prelude::{FromDer, X509Certificate};

static REQUESTED: Counter<1> = Counter::new(
    &API_SERVER,
    "apiserver_certificates_registry_csr_requested_duration_total",
    "[ALPHA] Certificates that were issued for a CSR with a requested duration.",
    &["signerName"],
);
static HONOURED: Counter<1> = Counter::new(
    &API_SERVER,
    "apiserver_certificates_registry_csr_honored_duration_total",
    "[ALPHA] Certificates that were issued with about the duration that their CSR requested.",
    &["signerName"],
);

/// Signers start a certificate's validity this much in the past.
const BACKDATING_SECONDS: i64 = 300;

/// The issuing of a certificate whose CSR requested a duration.
pub struct Issuance {
    signer: String,
    is_honoured: bool,
}

impl Issuance {
    /// `None` for any other update, of any kind.
    pub fn of(new: &Value, old: &Value) -> Option<Issuance> {
        if new["apiVersion"] != "certificates.k8s.io/v1" {
            return None;
        }
        let requested = old["spec"]["expirationSeconds"].as_i64()?;
        let chain = new.str_at("/status/certificate");
        if chain.is_empty() || !old.str_at("/status/certificate").is_empty() {
            return None;
        }

        // The tolerance is that of upstream's `isDurationHonored`.
        let tolerance = BACKDATING_SECONDS + requested / 20;
        let is_honoured =
            validity_seconds(chain).is_some_and(|issued| (issued - requested).abs() < tolerance);

        let signer = old.str_at("/spec/signerName");
        let signer = if signer.starts_with("kubernetes.io/") { signer } else { "other" };
        Some(Issuance { signer: signer.to_owned(), is_honoured })
    }

    /// Counts it, once the update is committed.
    pub fn record(&self) {
        REQUESTED.with([&self.signer]).inc();
        if self.is_honoured {
            HONOURED.with([&self.signer]).inc();
        }
    }
}

/// How long the first certificate of a chain is valid.
fn validity_seconds(chain: &str) -> Option<i64> {
    let chain = trust::pem::certificates(&STANDARD.decode(chain).ok()?);
    let (_, certificate) = X509Certificate::from_der(chain.first()?).ok()?;
    let validity = certificate.validity();
    Some(validity.not_after.timestamp() - validity.not_before.timestamp())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_certificate_is_compared_with_its_request_once() {
        let mut params = CertificateParams::default();
        params.not_before = date_time_ymd(2026, 1, 1);
        params.not_after = date_time_ymd(2026, 1, 2);
        let certificate = params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
            .expect("a certificate");

        for (seconds, expected) in [(Some(85_000), Some(true)), (Some(600), Some(false)), (None, None)] {
            let pending =
                json!({"apiVersion": "certificates.k8s.io/v1", "spec": {"expirationSeconds": seconds}});
            let mut issued = pending.clone();
            issued["status"]["certificate"] = STANDARD.encode(certificate.pem()).into();

            assert_eq!(Issuance::of(&issued, &pending).map(|issuance| issuance.is_honoured), expected);
            assert!(Issuance::of(&issued, &issued).is_none() && Issuance::of(&pending, &pending).is_none());
        }
    }
}
