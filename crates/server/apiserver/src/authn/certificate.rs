//! Authenticates client certificates: the common name is the user name, the organizations are the groups.
//!
//! The TLS handshake has verified the chain and the key. A certificate is parsed once per connection, but its validity
//! period is checked on every request, since connections outlive certificates.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api_client::clients::add_authenticated_group;
use api_client::subject::Subject;
use api_machinery::status::ApiError;
use jiff::Timestamp;
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::CREDENTIAL_ID_KEY;
use crate::metrics::CERTIFICATE_EXPIRATION;
use crate::types::UserInfo;

/// The user and the validity period of a client certificate.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    /// The name is empty if the certificate has no common name.
    user: UserInfo,
    not_before: Timestamp,
    not_after: Timestamp,
    /// Set when its CA is dropped while the connection is open.
    is_distrusted: Arc<AtomicBool>,
}

impl ClientCertificate {
    /// `None` if it cannot be read, or is for something else than clients.
    pub fn read(der: &CertificateDer<'_>) -> Option<ClientCertificate> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let usage = certificate.extended_key_usage().ok()?;
        if usage.is_some_and(|usage| !usage.value.client_auth && !usage.value.any) {
            return None;
        }

        let Subject { common_name: name, organizations: mut groups, uid } =
            Subject::read(certificate.subject()).ok()?;
        add_authenticated_group(&name, &mut groups);

        let digest = ring::digest::digest(&ring::digest::SHA256, der);
        let hex: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let extra = [(CREDENTIAL_ID_KEY.to_owned(), vec![format!("X509SHA256={hex}")])];
        let validity = certificate.validity();
        Some(ClientCertificate {
            user: UserInfo { name, uid: uid.unwrap_or_default(), groups, extra: extra.into() },
            not_before: Timestamp::from_second(validity.not_before.timestamp()).ok()?,
            not_after: Timestamp::from_second(validity.not_after.timestamp()).ok()?,
            is_distrusted: Arc::default(),
        })
    }

    /// The user, whose name may be empty. Fails with 401 outside the validity period.
    pub fn user(&self, now: Timestamp) -> Result<&UserInfo, ApiError> {
        CERTIFICATE_EXPIRATION.with([]).observe((self.not_after.as_second() - now.as_second()) as f64);
        // Validity has a resolution of seconds, and includes the last one.
        let is_valid = self.not_before <= now && now.as_second() <= self.not_after.as_second();
        let is_valid = is_valid && !self.is_distrusted.load(Ordering::Relaxed);
        if is_valid { Ok(&self.user) } else { Err(ApiError::unauthorized()) }
    }

    pub(crate) fn name(&self) -> &str {
        &self.user.name
    }

    /// Makes [`ClientCertificate::user`] fail from now on.
    pub(crate) fn distrust(&self) {
        self.is_distrusted.store(true, Ordering::Relaxed);
    }

    /// The end of the validity period.
    pub fn not_after(&self) -> Timestamp {
        self.not_after
    }
}

/// The end of a certificate's validity period; `None` if it cannot be parsed.
pub fn expiry(der: &CertificateDer<'_>) -> Option<Timestamp> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    Timestamp::from_second(certificate.validity().not_after.timestamp()).ok()
}

/// The certificate that a TLS client proved possession of and that chains to the client CA. Set by the listener only, as
/// an extension of the request.
#[derive(Clone, Debug)]
pub struct PeerCertificate(pub Arc<ClientCertificate>);

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, date_time_ymd};

    fn certificate(name: &str, groups: &[&str], usage: ExtendedKeyUsagePurpose) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        if !name.is_empty() {
            params.distinguished_name.push(DnType::CommonName, name);
        }
        for group in groups {
            params.distinguished_name.push(DnType::OrganizationName, *group);
        }
        params.extended_key_usages = vec![usage];
        params.not_before = date_time_ymd(2026, 1, 1);
        params.not_after = date_time_ymd(2027, 1, 1);
        let key = KeyPair::generate().expect("a key");
        params.self_signed(&key).expect("a certificate").der().clone()
    }

    /// A client's certificate that is good in 2026.
    pub fn client(name: &str) -> CertificateDer<'static> {
        certificate(name, &[], ExtendedKeyUsagePurpose::ClientAuth)
    }

    fn at(text: &str) -> Timestamp {
        text.parse().expect("a time")
    }

    #[test]
    fn names_and_groups() {
        let node = certificate("system:node:a", &["system:nodes"], ExtendedKeyUsagePurpose::ClientAuth);
        let node = ClientCertificate::read(&node).expect("for clients");
        let user = node.user(at("2026-06-01T00:00:00Z")).expect("good");
        assert_eq!(user.name, "system:node:a");
        assert_eq!(user.groups, ["system:nodes", "system:authenticated"]);
        assert_eq!(user.extra[CREDENTIAL_ID_KEY][0].len(), "X509SHA256=".len() + 64);
    }

    #[test]
    fn invalid_credentials_are_rejected() {
        let now = at("2026-06-01T00:00:00Z");
        let read = |usage| ClientCertificate::read(&certificate("a", &[], usage));
        let good = read(ExtendedKeyUsagePurpose::ClientAuth).expect("for clients");
        assert!(good.user(now).is_ok());
        for other in ["2025-12-31T00:00:00Z", "2027-01-02T00:00:00Z"] {
            assert_eq!(good.user(at(other)).map_err(|error| error.code()), Err(401));
        }
        assert!(read(ExtendedKeyUsagePurpose::ServerAuth).is_none());
        assert!(ClientCertificate::read(&CertificateDer::from(vec![1, 2, 3])).is_none());
        let nobody = certificate("", &["system:masters"], ExtendedKeyUsagePurpose::ClientAuth);
        let nobody = ClientCertificate::read(&nobody).expect("for clients");
        assert_eq!(nobody.user(now).map(|user| user.name.as_str()), Ok(""));
    }
}
