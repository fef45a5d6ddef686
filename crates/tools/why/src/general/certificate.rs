//! The validity of X.509 certificates.

use k8s_openapi::ByteString;
use k8s_openapi::jiff::Timestamp;
use serde_json::Value;
use x509_parser::extensions::GeneralName;

use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::text::Text;

const DAY: i64 = 24 * 3600;
/// The most certificates that are read of one file. A bundle of all public CAs has about 150.
const MAX_CERTIFICATES: usize = 200;
/// Issuers date a certificate back by little or nothing, and clocks differ.
const CLOCK_SKEW_SECONDS: i64 = 300;

/// The public facts of a certificate. Times are in Unix seconds.
pub struct Certificate {
    not_before: i64,
    not_after: i64,
    subject: Vec<u8>,
    issuer: Vec<u8>,
    /// Its DNS names, in lower case.
    pub hosts: Vec<String>,
}

/// How long before its end a certificate is reported.
#[derive(Clone, Copy, Debug)]
pub struct Notice {
    /// From then on it is a problem, and for twice as long a note.
    pub days: i64,
    /// Whether a program renews it. That may choose a lifetime of hours, so only the last fifth counts.
    pub is_renewed: bool,
}

/// The certificates in PEM text, without damaged ones.
pub fn parse(pem: &[u8]) -> Vec<Certificate> {
    let all = trust::pem::certificates(pem).into_iter().take(MAX_CERTIFICATES);
    all.filter_map(|der| Certificate::from_der(&der)).collect()
}

/// Those in a field of bytes.
pub fn parse_base64(field: &Value) -> Vec<Certificate> {
    serde_json::from_value(field.clone()).map_or_default(|ByteString(pem)| parse(&pem))
}

/// The CA of a bundle that lasts longest. The others are usually being retired.
pub fn newest(bundle: &[Certificate]) -> Option<&Certificate> {
    bundle.iter().max_by_key(|certificate| certificate.not_after)
}

impl Certificate {
    fn from_der(der: &[u8]) -> Option<Certificate> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
        let mut hosts = Vec::new();
        if let Ok(Some(names)) = parsed.subject_alternative_name() {
            for name in &names.value.general_names {
                if let GeneralName::DNSName(host) = name {
                    hosts.push(host.to_ascii_lowercase());
                }
            }
        }

        Some(Certificate {
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            hosts,
        })
    }

    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.not_after < now.as_second()
    }

    /// Whether it is the CA that has signed another one, going by the names.
    pub fn is_issuer_of(&self, other: &Certificate) -> bool {
        self.subject == other.issuer && other.subject != other.issuer
    }

    /// Says that it is not valid, or soon will not be. `label` is the subject of that sentence.
    pub fn expiry_cause(&self, now: Timestamp, label: &Text, notice: Notice) -> Option<Cause> {
        let date = |second| Timestamp::from_second(second).unwrap_or(Timestamp::MAX).to_string();
        if self.has_expired(now) {
            let what = text!("{} expired at {}", label, date(self.not_after));
            return Some(Cause::new(what).of_kind(CauseKind::InvalidCertificate));
        }
        if self.not_before > now.as_second() + CLOCK_SKEW_SECONDS {
            let what = text!("{} is not valid before {}", label, date(self.not_before));
            return Some(Cause::new(what).of_kind(CauseKind::InvalidCertificate));
        }

        let left = self.not_after - now.as_second();
        let is_due = !notice.is_renewed || left < (self.not_after - self.not_before) / 5;
        if !is_due || left > 2 * notice.days * DAY {
            return None;
        }
        let cause = Cause::new(text!("{} expires at {}", label, date(self.not_after)));
        let cause = cause.of_kind(CauseKind::ExpiringCertificate);
        Some(if left > notice.days * DAY { cause.note() } else { cause })
    }
}
