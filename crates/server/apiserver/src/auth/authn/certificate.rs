//! Authenticates client certificates: the common name is the user name, the organizations are the groups.
//!
//! A certificate is parsed once per connection. The listener passes it on only with the requests for which its whole chain
//! is valid and trusted, since connections outlive certificates.

use std::sync::Arc;
use std::time::Duration;

use api_client::clients::{CERTIFICATE_ID_PREFIX, CREDENTIAL_ID_KEY, add_authenticated_group};
use api_client::subject::Subject;
use api_machinery::status::{ApiError, Cause, Reason};
use jiff::Timestamp;
use pki::access::{Certificate, REVOKED_CAUSE, Standing};
use pki::certificate_time;
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::types::UserInfo;
use crate::types::metrics::CERTIFICATE_EXPIRATION;

/// The user and the validity period of a client certificate.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    /// The name is empty if the certificate has no common name.
    user: UserInfo,
    not_before: Timestamp,
    not_after: Timestamp,
    facts: Certificate,
}

impl ClientCertificate {
    /// `None` if it cannot be read.
    pub fn read(der: &CertificateDer<'_>) -> Option<ClientCertificate> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let Subject { common_name: name, organizations: mut groups, uid } =
            Subject::read(certificate.subject()).ok()?;
        add_authenticated_group(&name, &mut groups);

        let facts = Certificate::of(der)?;
        let extra =
            [(CREDENTIAL_ID_KEY.to_owned(), vec![format!("{CERTIFICATE_ID_PREFIX}{}", facts.sha256)])];
        let validity = certificate.validity();
        Some(ClientCertificate {
            user: UserInfo { name, uid: uid.unwrap_or_default(), groups, extra: extra.into() },
            not_before: certificate_time(validity.not_before),
            not_after: certificate_time(validity.not_after),
            facts,
        })
    }

    /// The user, whose name may be empty. Fails with 401 outside the validity period.
    pub fn user(&self, now: Timestamp) -> Result<&UserInfo, ApiError> {
        CERTIFICATE_EXPIRATION.with([]).observe((self.not_after.as_second() - now.as_second()) as f64);
        // Validity has a resolution of seconds, and includes the last one.
        let is_valid = self.not_before <= now && now.as_second() <= self.not_after.as_second();
        if is_valid { Ok(&self.user) } else { Err(ApiError::unauthorized()) }
    }

    pub(crate) fn name(&self) -> &str {
        &self.user.name
    }

    /// What an access record lists of it.
    pub(crate) fn facts(&self) -> &Certificate {
        &self.facts
    }

    /// The end of the validity period.
    pub fn not_after(&self) -> Timestamp {
        self.not_after
    }
}

/// The end of a certificate's validity period; `None` if it cannot be parsed.
pub fn expiry(der: &CertificateDer<'_>) -> Option<Timestamp> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    Some(certificate_time(certificate.validity().not_after))
}

/// The certificate that a TLS client proved possession of and that chains to the client CA. Set by the listener only, as
/// an extension of the request.
#[derive(Clone, Debug)]
pub struct PeerCertificate(pub Arc<ClientCertificate>);

/// The response to a trusted certificate that no longer counts. Set by the listener only, in place of [`PeerCertificate`].
#[derive(Clone, Debug)]
pub(crate) struct EndedCertificate(pub ApiError);

impl EndedCertificate {
    /// `None` if it is valid.
    pub(crate) fn of(standing: Standing) -> Option<EndedCertificate> {
        let unauthorized = |message| ApiError::new(Reason::Unauthorized, message);
        let error = match standing {
            Standing::Valid => return None,
            Standing::Revoked => {
                unauthorized("the client certificate is revoked: its user was removed, or its Node deleted")
                    .with_cause(Cause { reason: REVOKED_CAUSE.to_owned(), ..Cause::default() })
            }
            Standing::Suspended => unauthorized(
                "the client certificate is suspended since the cluster was restored; an administrator can run `skiff user resume`",
            ),
        };
        Some(EndedCertificate(error))
    }
}

/// Verifies the connection's certificate again, for a request that turns into a stream. Set by the listener only.
#[derive(Clone)]
pub(crate) struct TrustCheck(pub Arc<dyn Fn(Timestamp) -> Option<Duration> + Send + Sync>);

impl TrustCheck {
    /// How long it is until a certificate of the chain expires; `None` if the client CA no longer vouches for it.
    pub(crate) fn time_left(&self, now: Timestamp) -> Option<Duration> {
        self.0(now)
    }
}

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
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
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
        let good = ClientCertificate::read(&client("a")).expect("for clients");
        assert!(good.user(now).is_ok());
        for other in ["2025-12-31T00:00:00Z", "2027-01-02T00:00:00Z"] {
            assert_eq!(good.user(at(other)).map_err(|error| error.code()), Err(401));
        }
        assert!(ClientCertificate::read(&CertificateDer::from(vec![1, 2, 3])).is_none());
        let nobody = certificate("", &["system:masters"], ExtendedKeyUsagePurpose::ClientAuth);
        let nobody = ClientCertificate::read(&nobody).expect("for clients");
        assert_eq!(nobody.user(now).map(|user| user.name.as_str()), Ok(""));
    }
}
