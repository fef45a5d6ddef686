//! Client certificate authentication for a component's own server: users, and front proxies that name the user in
//! headers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use http::{HeaderMap, HeaderValue};
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::UserInfo;
use percent_encoding::percent_decode_str;
use rustls::server::NoClientAuth;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::{CertificateDer, UnixTime};
use trust::{ClientChain, Roots};

use crate::identity::read_bundle;
use crate::serving::subject::Subject;

/// The conventional request headers of a front proxy.
const USER: &str = "x-remote-user";
const UID: &str = "x-remote-uid";
const GROUP: &str = "x-remote-group";
const EXTRA: &str = "x-remote-extra-";
const AUTHENTICATED: &str = "system:authenticated";

/// The CAs that are trusted for client certificates.
#[derive(Clone, Debug, Default)]
pub struct ClientAuthenticator {
    users: Option<Arc<Roots>>,
    front_proxies: Option<Arc<Roots>>,
    /// The common names that a front proxy may have; any if empty.
    proxy_names: Vec<String>,
    /// Both sets of CAs, for the handshake.
    all: Option<Arc<Roots>>,
}

/// The identity that a client's certificate proves.
#[derive(Debug, PartialEq)]
enum ClientIdentity {
    /// No trusted CA signed the certificate, or it names no user.
    Unknown,
    User(UserInfo),
    /// A front proxy, which may name the user in headers.
    FrontProxy,
}

impl ClientAuthenticator {
    /// Trusts these PEM CA bundles.
    ///
    /// # Errors
    /// A bundle has no CA certificate.
    pub fn new(users: Option<&[u8]>, front_proxies: Option<&[u8]>) -> Result<ClientAuthenticator> {
        let user_cas = read_bundle("the client CA", users.unwrap_or_default());
        let front_proxy_cas = read_bundle("the front proxy CA", front_proxies.unwrap_or_default());

        let mut authenticator = ClientAuthenticator::default();
        if users.is_some() {
            authenticator.users = Some(build_verifier(&user_cas)?);
        }
        if front_proxies.is_some() {
            authenticator.front_proxies = Some(build_verifier(&front_proxy_cas)?);
        }
        if users.is_some() || front_proxies.is_some() {
            authenticator.all = Some(build_verifier(&[user_cas, front_proxy_cas].concat())?);
        }
        Ok(authenticator)
    }

    /// Accepts only front proxies with one of these common names, unless there are none.
    #[must_use]
    pub fn with_proxy_names(self, proxy_names: Vec<String>) -> ClientAuthenticator {
        ClientAuthenticator { proxy_names, ..self }
    }

    /// The verifier for handshakes. Without CAs it requests no certificate.
    pub fn verifier(&self) -> Arc<dyn ClientCertVerifier> {
        match &self.all {
            Some(roots) => roots.clone(),
            None => Arc::new(NoClientAuth),
        }
    }

    /// The user of a request with these headers, if the connection's certificate establishes one now. A certificate expires,
    /// and its CA may be removed, so the result holds for this request only.
    pub fn authenticate(
        &self,
        chain: Option<&ClientChain>,
        headers: &HeaderMap,
        now: Timestamp,
    ) -> Option<UserInfo> {
        self.identify(chain?, unix_time(now)).user(headers)
    }

    fn identify(&self, chain: &ClientChain, now: UnixTime) -> ClientIdentity {
        let leaf = chain.leaf();
        let is_signed_by =
            |roots: &Option<Arc<Roots>>| roots.as_ref().is_some_and(|roots| chain.verify(roots, now).is_ok());

        if is_signed_by(&self.front_proxies) && self.has_allowed_proxy_name(leaf) {
            ClientIdentity::FrontProxy
        } else if is_signed_by(&self.users) {
            certificate_user(leaf).map_or(ClientIdentity::Unknown, ClientIdentity::User)
        } else {
            ClientIdentity::Unknown
        }
    }

    fn has_allowed_proxy_name(&self, certificate: &CertificateDer<'_>) -> bool {
        if self.proxy_names.is_empty() {
            return true;
        }
        Subject::of_certificate(certificate)
            .is_some_and(|subject| self.proxy_names.contains(&subject.common_name))
    }
}

fn build_verifier(authorities: &[CertificateDer<'static>]) -> Result<Arc<Roots>> {
    Ok(Arc::new(Roots::new(authorities)?))
}

/// Converts a time to the type that rustls verifies certificates against.
pub fn unix_time(time: Timestamp) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(time.as_second().try_into().unwrap_or(0)))
}

impl ClientIdentity {
    /// The user of a request with these headers, if a certificate establishes one.
    fn user(&self, headers: &HeaderMap) -> Option<UserInfo> {
        match self {
            ClientIdentity::Unknown => None,
            ClientIdentity::User(user) => Some(user.clone()),
            ClientIdentity::FrontProxy => user_from_proxy_headers(headers),
        }
    }
}

fn user_from_proxy_headers(headers: &HeaderMap) -> Option<UserInfo> {
    let text = |name: &str| header_text(headers.get(name)?).filter(|text| !text.is_empty());
    let username = text(USER)?;

    let groups = headers.get_all(GROUP).iter().filter_map(header_text);
    let mut groups = groups.filter(|group| !group.is_empty()).map(str::to_owned).collect();
    add_authenticated_group(username, &mut groups);

    let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in headers {
        if let (Some(key), Some(value)) = (name.as_str().strip_prefix(EXTRA), header_text(value)) {
            let key = percent_decode_str(key).decode_utf8_lossy().into_owned();
            extra.entry(key).or_default().push(value.to_owned());
        }
    }

    Some(UserInfo {
        username: Some(username.to_owned()),
        uid: text(UID).map(str::to_owned),
        groups: Some(groups),
        extra: if extra.is_empty() { None } else { Some(extra) },
    })
}

/// The user of a verified certificate: the common name, with the organizations as groups. `None` if it has no name.
fn certificate_user(certificate: &CertificateDer<'_>) -> Option<UserInfo> {
    let subject = Subject::of_certificate(certificate)?;
    if subject.common_name.is_empty() {
        return None;
    }

    let mut groups = subject.organizations;
    add_authenticated_group(&subject.common_name, &mut groups);
    Some(UserInfo {
        username: Some(subject.common_name),
        uid: subject.uid,
        groups: Some(groups),
        extra: Some([(CREDENTIAL_ID_KEY.to_owned(), vec![credential_id(certificate)])].into()),
    })
}

/// The `extra` key that identifies the credential that was used.
pub const CREDENTIAL_ID_KEY: &str = "authentication.kubernetes.io/credential-id";
/// What precedes the SHA-256 in the credential ID of a certificate.
pub const CERTIFICATE_ID_PREFIX: &str = "X509SHA256=";

/// Upstream's ID of a certificate. In a SubjectAccessReview, it lets the API server refuse one that is revoked.
pub fn credential_id(certificate: &CertificateDer<'_>) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, certificate);
    let hex = hex::encode(digest);
    format!("{CERTIFICATE_ID_PREFIX}{hex}")
}

/// Adds `system:authenticated` to a user's groups. Like upstream's `AuthenticatedGroupAdder`, it skips the anonymous user and
/// users who are already marked as authenticated or unauthenticated.
pub fn add_authenticated_group(name: &str, groups: &mut Vec<String>) {
    let is_decided = groups.iter().any(|group| group == AUTHENTICATED || group == "system:unauthenticated");
    if !is_decided && name != "system:anonymous" {
        groups.push(AUTHENTICATED.to_owned());
    }
}

/// The text of a header that holds a part of an identity. `HeaderValue::to_str` would refuse all but ASCII.
pub fn header_text(value: &HeaderValue) -> Option<&str> {
    str::from_utf8(value.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    /// A CA, and a client certificate that it signed.
    fn authority(name: &str) -> (String, CertificateDer<'static>) {
        let (key, own) = (
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"),
        );
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("a certificate").pem();
        let mut requested = CertificateParams::default();
        requested.distinguished_name.push(DnType::CommonName, name);
        requested.distinguished_name.push(DnType::OrganizationName, "team");
        let signed = requested.signed_by(&own, &Issuer::new(params, key)).expect("a certificate");
        (certificate, signed.der().clone())
    }

    #[test]
    fn each_ca_authenticates_only_its_own_clients() {
        let (users, ann) = authority("ann");
        let (proxies, proxy) = authority("proxy");
        let (_, stranger) = authority("stranger");
        let clients =
            ClientAuthenticator::new(Some(users.as_bytes()), Some(proxies.as_bytes())).expect("authorities");
        let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
        let chain_of = |leaf: &CertificateDer<'static>| {
            ClientChain::new(Some(std::slice::from_ref(leaf))).expect("a chain")
        };
        let of = |certificate: &CertificateDer<'static>| clients.identify(&chain_of(certificate), now);
        let mut headers = HeaderMap::new();
        let name = |client: &ClientIdentity, headers: &HeaderMap| {
            client.user(headers).and_then(|user| user.username)
        };
        assert_eq!(name(&of(&proxy), &headers), None, "it names no user");
        for (key, value) in [(USER, "bob"), (GROUP, "a"), (GROUP, "b"), ("x-remote-extra-acme.com%2fx", "1")]
        {
            headers.append(key, value.parse().expect("a value"));
        }
        assert_eq!(
            name(&of(&ann), &headers).as_deref(),
            Some("ann"),
            "a client cannot assert another identity"
        );
        let groups = of(&ann).user(&headers).and_then(|user| user.groups);
        assert_eq!(groups.expect("groups"), ["team", AUTHENTICATED]);
        let bob = of(&proxy).user(&headers).expect("somebody");
        assert_eq!((bob.username.as_deref(), bob.groups.map(|groups| groups.len())), (Some("bob"), Some(3)));
        assert!(bob.extra.expect("more").contains_key("acme.com/x"));
        assert_eq!(of(&stranger), ClientIdentity::Unknown);
        let named = |name: &str| {
            clients.clone().with_proxy_names(vec![name.to_owned()]).identify(&chain_of(&proxy), now)
        };
        assert_eq!((named("proxy"), named("other")), (ClientIdentity::FrontProxy, ClientIdentity::Unknown));
        assert_eq!(ClientAuthenticator::default().identify(&chain_of(&ann), now), ClientIdentity::Unknown);
        assert!(ClientAuthenticator::new(Some(b""), None).is_err(), "there is no authority in it");
    }

    #[test]
    fn a_connection_loses_its_user_when_the_certificate_expires_or_its_ca_is_removed() {
        let (users, ann) = authority("ann");
        let (others, _) = authority("bob");
        let trusting = |pem: &str| ClientAuthenticator::new(Some(pem.as_bytes()), None).expect("a CA");
        let clients = trusting(&users);
        let chain = ClientChain::new(Some(&[ann]));
        let is_known = |clients: &ClientAuthenticator, time: &str| {
            clients.authenticate(chain.as_ref(), &HeaderMap::new(), time.parse().expect("a time")).is_some()
        };

        assert!(is_known(&clients, "2030-01-01T00:00:00Z"));
        assert!(!is_known(&trusting(&others), "2030-01-01T00:00:00Z"));
        assert!(!is_known(&clients, "5000-01-01T00:00:00Z"));
    }
}
