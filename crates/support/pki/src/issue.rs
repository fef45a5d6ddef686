//! Loads, checks and issues certificates. One file holds both certificate and key, so a crash cannot separate them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_machinery::entropy::Entropy;
use jiff::Timestamp;
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, date_time_ymd,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use small_code::CollectBTree;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate, X509Error};

use crate::error::PkiError;
use crate::{files, subject};

const DAY: i64 = 24 * 3600;
const CA_DAYS: i64 = 3650;
/// 2026-01-01. A clock that shows an earlier time has not been set yet.
const EARLIEST_PLAUSIBLE_SECOND: i64 = 1_767_225_600;
/// The default lifetime of leaf certificates.
pub const DEFAULT_LIFETIME: Duration = Duration::from_hours(365 * 24);
/// A certificate is renewed this many days before it expires, or after half of its lifetime if that is later.
const RENEW_DAYS: i64 = 90;
/// Tolerates clock skew between nodes.
pub const BACKDATE_SECONDS: i64 = 3600;

/// The extended key usage of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Client,
    Server,
    /// Both, for a peer of a cluster.
    Both,
}

/// The subject, usage and alternative names of a certificate.
#[derive(Clone, Debug)]
pub struct CertificateSpec {
    /// The common name: the user's name.
    pub name: String,
    /// The organizations: the user's groups.
    pub groups: Vec<String>,
    pub usage: Usage,
    /// Names and addresses of a server.
    pub subject_alt_names: BTreeSet<String>,
}

/// A certificate with its key.
pub struct Credential {
    certificate_pem: String,
    certificate: CertificateDer<'static>,
    key: KeyPair,
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Credential")
    }
}

impl Credential {
    /// The certificate as PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The key as PEM, in the form for other programs.
    pub fn key_pem(&self) -> String {
        trust::pem::encode_private_key(self.key.serialized_der())
    }

    /// The certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// The key.
    pub fn key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.key.serialize_der().into())
    }

    fn of(certificate: &rcgen::Certificate, key: KeyPair) -> Credential {
        Credential { certificate_pem: certificate.pem(), certificate: certificate.der().clone(), key }
    }

    /// Certificate and key as one PEM text, to be stored. The key is in PKCS #8, the only form that 0.5 reads there.
    pub fn to_file(&self) -> String {
        format!("{}{}", self.certificate_pem, self.key.serialize_pem())
    }

    /// Reads a file; anything but a certificate and its key is damage.
    pub(crate) fn read(path: &Path) -> Result<Option<Credential>, PkiError> {
        let Some(text) = files::read(path)? else { return Ok(None) };
        Credential::parse(&text, path).map(Some)
    }

    /// The first certificate and the first key of a text from the file at `path`.
    pub(crate) fn parse(text: &str, path: &Path) -> Result<Credential, PkiError> {
        let certificate = CertificateDer::from_pem_slice(text.as_bytes())
            .map_err(|error| PkiError::damaged(path, error))?;
        let key = parse_private_key(text, path)?;

        let (_, parsed) =
            X509Certificate::from_der(&certificate).map_err(|error| PkiError::damaged(path, error))?;
        if parsed.public_key().subject_public_key.data.as_ref() != key.der_bytes() {
            return Err(PkiError::damaged(path, "the certificate does not match its key"));
        }
        Ok(Credential { certificate_pem: certificate_pem(&certificate), certificate, key })
    }
}

/// A certificate (DER) as PEM.
pub fn certificate_pem(der: &[u8]) -> String {
    trust::pem::encode("CERTIFICATE", der)
}

/// The first private key of a text from the file at `path`. Go's reader would skip a damaged key, and take that of a rotation.
pub fn parse_private_key(text: &str, path: &Path) -> Result<KeyPair, PkiError> {
    let key =
        PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| PkiError::damaged(path, error))?;
    KeyPair::try_from(trust::to_pkcs8(key.secret_der())).map_err(|error| PkiError::damaged(path, error))
}

/// A certificate authority.
pub struct Authority {
    pub(crate) credential: Credential,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Authority")
    }
}

/// Loads or issues the certificates in one directory.
pub struct CertificateIssuer<'a> {
    pub directory: &'a Path,
    pub now: Timestamp,
    pub entropy: &'a Entropy,
    /// How long new leaf certificates are valid.
    pub lifetime: Duration,
    /// Receives the files of what is issued.
    pub unsaved: &'a mut UnsavedFiles,
}

/// Certificates and keys that exist only in memory so far.
#[derive(Default)]
pub struct UnsavedFiles(BTreeMap<PathBuf, String>);

impl std::fmt::Debug for UnsavedFiles {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_list().entries(self.0.keys()).finish()
    }
}

impl UnsavedFiles {
    pub fn insert(&mut self, path: PathBuf, text: String) {
        self.0.insert(path, text);
    }

    pub fn save(&mut self, path: &Path) -> Result<(), PkiError> {
        if let Some(text) = self.0.get(path) {
            files::write(path, text.as_bytes())?;
            self.0.remove(path);
        }
        Ok(())
    }

    /// Writes all files. After an error the rest stays unsaved.
    pub fn save_all(&mut self) -> Result<(), PkiError> {
        let paths: Vec<PathBuf> = self.0.keys().cloned().collect();
        for path in paths {
            self.save(&path)?;
        }
        Ok(())
    }
}

impl CertificateIssuer<'_> {
    /// The path of a credential's file.
    pub fn path(&self, file: &str) -> PathBuf {
        self.directory.join(format!("{file}.pem"))
    }

    fn params_valid_for(&self, seconds: i64) -> CertificateParams {
        let epoch = date_time_ymd(1970, 1, 1);
        let at = |second: i64| epoch + Duration::from_secs(u64::try_from(second).unwrap_or(0));
        let now = self.now.as_second();

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.not_before = at(now - BACKDATE_SECONDS);
        // The renewal of a certificate without expiry must not go beyond the year 9999.
        params.not_after = at(now.saturating_add(seconds).min(Timestamp::MAX.as_second()));

        let mut serial = [0; 16];
        self.entropy.fill(&mut serial);
        // Positive, and of full length.
        serial[0] = serial[0] & 0x7f | 0x40;
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        params
    }

    /// Loads a CA, or creates it if there is none. An expired or damaged one is an error, since all trust depends on
    /// it.
    pub fn load_or_create_authority(&mut self, file: &str, name: &str) -> Result<Authority, PkiError> {
        let path = self.path(file);
        if let Some(credential) = Credential::read(&path)? {
            let why = match seconds_left(&credential.certificate, self.now) {
                Some(left) if left > 0 => return Ok(Authority { credential }),
                Some(_) => "the CA certificate has expired; replace it with `skiff certificate rotate-ca`",
                None => {
                    "the CA certificate is not valid yet; check the system clock. If it was wrong when the cluster was created, \
                     replace the CA with `skiff certificate rotate-ca`"
                }
            };
            return Err(PkiError::Validity { path, why });
        }

        let credential = self.new_authority(&format!("{name}@{}", self.now.as_second()))?;
        self.unsaved.insert(path, credential.to_file());
        Ok(Authority { credential })
    }

    fn authority_params(&self, name: &str) -> CertificateParams {
        // A machine without a battery starts in 1970. Its CA must still be valid once NTP has set the clock.
        let clock_lag = (EARLIEST_PLAUSIBLE_SECOND - self.now.as_second()).max(0);
        let mut params = self.params_valid_for(clock_lag + CA_DAYS * DAY);
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    /// A self-signed CA with this common name.
    pub fn new_authority(&self, name: &str) -> Result<Credential, PkiError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = self.authority_params(name).self_signed(&key)?;
        Ok(Credential::of(&certificate, key))
    }

    /// A certificate (DER) with the name and the key of a CA from [`Self::new_authority`], signed by another CA.
    pub fn cross_sign(&self, new: &Credential, old: &Credential) -> Result<Vec<u8>, PkiError> {
        let subject = CertificateSpec::of(&new.certificate).ok_or(rcgen::Error::CouldNotParseCertificate)?;
        let mut params = self.authority_params(&subject.name);
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::from_ca_cert_der(&old.certificate, &old.key)?;
        Ok(params.signed_by(&new.key, &issuer)?.der().to_vec())
    }

    /// A credential from its file, or a new one if that is missing, damaged, not the wanted one or due for renewal.
    pub fn load_or_issue(
        &mut self,
        file: &str,
        spec: &CertificateSpec,
        authority: &Authority,
    ) -> Result<Credential, PkiError> {
        match Credential::read(&self.path(file)) {
            Ok(Some(found)) if spec.matches(&found.certificate, authority) && !self.needs_renewal(&found) => {
                return Ok(found);
            }
            Ok(_) => {}
            Err(PkiError::Damaged { path, why }) => {
                tracing::warn!(path = %path.display(), why, "replacing a damaged certificate");
            }
            Err(error) => return Err(error),
        }
        self.issue(file, spec, authority)
    }

    /// Whether a certificate expires soon, is not valid yet, or outlasts the configured lifetime.
    pub fn needs_renewal(&self, credential: &Credential) -> bool {
        let lifetime = self.lifetime_seconds();
        let margin = (lifetime / 2).min(RENEW_DAYS * DAY);
        seconds_left(&credential.certificate, self.now)
            .is_none_or(|left| left <= margin || left > lifetime + BACKDATE_SECONDS)
    }

    fn lifetime_seconds(&self) -> i64 {
        i64::try_from(self.lifetime.as_secs()).unwrap_or(i64::MAX).min(CA_DAYS * DAY)
    }

    pub fn issue(
        &mut self,
        file: &str,
        spec: &CertificateSpec,
        authority: &Authority,
    ) -> Result<Credential, PkiError> {
        let mut params = self.params_valid_for(self.lifetime_seconds());
        params.distinguished_name.push(DnType::CommonName, spec.name.as_str());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match spec.usage {
            Usage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
            Usage::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
            Usage::Both => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        };
        params.use_authority_key_identifier_extension = true;
        for name in &spec.subject_alt_names {
            params.subject_alt_names.push(parse_subject_alt_name(name)?);
        }

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let issuer = Issuer::from_ca_cert_der(&authority.credential.certificate, &authority.credential.key)?;
        let certificate = params.signed_by(&key, &issuer)?;
        let der = subject::replace(
            subject::Signed::Certificate,
            certificate.der(),
            &spec.name,
            &spec.groups,
            &authority.credential.key,
        )?;

        let credential = Credential { certificate_pem: certificate_pem(&der), certificate: der.into(), key };
        self.unsaved.insert(self.path(file), credential.to_file());
        Ok(credential)
    }
}

fn parse_subject_alt_name(name: &str) -> Result<SanType, rcgen::Error> {
    Ok(match name.parse::<IpAddr>() {
        Ok(address) => SanType::IpAddress(address),
        Err(_) => SanType::DnsName(Ia5String::try_from(name)?),
    })
}

impl Authority {
    /// Whole days until the CA expires; `None` if it is not valid yet.
    pub fn days_left(&self, now: Timestamp) -> Option<i64> {
        seconds_left(self.certificate(), now).map(|seconds| seconds / DAY)
    }

    pub fn key_pem(&self) -> String {
        self.credential.key_pem()
    }

    pub fn certificate_pem(&self) -> &str {
        &self.credential.certificate_pem
    }

    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.credential.certificate
    }
}

impl CertificateSpec {
    /// The subject, usage and names of a certificate; `None` if it is malformed or has no common name.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<CertificateSpec> {
        let (_, found) = X509Certificate::from_der(certificate).ok()?;
        let usage = match found.extended_key_usage().ok()? {
            Some(usage) if usage.value.server_auth && usage.value.client_auth => Usage::Both,
            Some(usage) if usage.value.server_auth => Usage::Server,
            _ => Usage::Client,
        };

        let name = found.subject().iter_common_name().next()?.as_str().ok()?.to_owned();
        let organizations = found.subject().iter_organization().filter_map(|group| group.as_str().ok());
        let groups = organizations.map(str::to_owned).collect();
        Some(CertificateSpec { name, groups, usage, subject_alt_names: subject_alt_names(&found) })
    }

    /// Whether a certificate has this subject, usage and names, and was issued by `authority`.
    fn matches(&self, certificate: &CertificateDer<'_>, authority: &Authority) -> bool {
        let Ok((_, found)) = X509Certificate::from_der(certificate) else { return false };
        let Ok((_, ca)) = X509Certificate::from_der(authority.certificate()) else { return false };

        let subject = found.subject();
        let names: Vec<&str> = subject.iter_common_name().filter_map(|name| name.as_str().ok()).collect();
        let groups: Vec<&str> = subject.iter_organization().filter_map(|group| group.as_str().ok()).collect();
        let allows_usage = found.extended_key_usage().ok().flatten().is_some_and(|usage| match self.usage {
            Usage::Client => usage.value.client_auth,
            Usage::Server => usage.value.server_auth,
            Usage::Both => usage.value.server_auth && usage.value.client_auth,
        });

        names == [self.name.as_str()]
            && groups == self.groups
            && allows_usage
            && subject_alt_names(&found)
                == self.subject_alt_names.iter().map(|name| canonical_name(name)).collect_btree()
            && found.issuer() == ca.subject()
            && authority_key_id(&found).is_some()
            && authority_key_id(&found) == subject_key_id(&ca)
            && !is_damaged(certificate, std::slice::from_ref(authority.certificate()))
    }
}

/// Whether a certificate is malformed, or names one of `known` as its issuer and lacks its signature.
pub fn is_damaged(certificate: &[u8], known: &[CertificateDer<'_>]) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return true };
    let issuer_key = authority_key_id(&parsed);

    let mut has_failed = false;
    for candidate in known {
        let Ok((_, issuer)) = X509Certificate::from_der(candidate) else { continue };
        // Successive CAs may have one name.
        let has_other_key = issuer_key.is_some() && issuer_key != subject_key_id(&issuer);
        if issuer.subject() != parsed.issuer() || has_other_key {
            has_failed |= has_damaged_reference(certificate, &parsed, &issuer);
            continue;
        }

        match parsed.verify_signature(Some(issuer.public_key())) {
            Ok(()) => return false,
            // An imported CA may use an algorithm that this check lacks.
            Err(X509Error::SignatureUnsupportedAlgorithm) => {}
            Err(_) => has_failed = true,
        }
    }
    has_failed
}

/// Whether a certificate would have the signature of `issuer`, if only its reference to that were intact.
fn has_damaged_reference(der: &[u8], parsed: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    let named = parsed.issuer().as_raw();
    let named_key = authority_key_id(parsed).unwrap_or_default();
    let actual_key = subject_key_id(issuer).unwrap_or_default();
    // The last is for a CA that has signed itself.
    let corrections =
        [(named, issuer.subject().as_raw()), (&named_key, &actual_key), (parsed.subject().as_raw(), named)];

    corrections.into_iter().any(|(found, correct)| {
        if found.is_empty() || found == correct || found.len() != correct.len() {
            return false;
        }
        let Some(start) = der.windows(found.len()).position(|bytes| bytes == found) else { return false };

        let mut corrected = der.to_vec();
        corrected[start..start + found.len()].copy_from_slice(correct);
        X509Certificate::from_der(&corrected)
            .is_ok_and(|(_, corrected)| corrected.verify_signature(Some(issuer.public_key())).is_ok())
    })
}

fn authority_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(key) => key.key_identifier.as_ref().map(|key| key.0.to_vec()),
        _ => None,
    })
}

fn subject_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(key) => Some(key.0.to_vec()),
        _ => None,
    })
}

fn subject_alt_names(certificate: &X509Certificate<'_>) -> BTreeSet<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return BTreeSet::new() };
    extension.value.general_names.iter().filter_map(format_subject_alt_name).collect_btree()
}

/// An IPv6 address has several spellings, and a certificate keeps none of them.
fn canonical_name(name: &str) -> String {
    name.parse::<IpAddr>().map_or_else(|_| name.to_owned(), |address| address.to_string())
}

fn format_subject_alt_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => ip_from_bytes(bytes).map(|address| address.to_string()),
        _ => None,
    }
}

fn ip_from_bytes(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}

/// The remaining validity; `None` if the certificate is not valid yet.
fn seconds_left(certificate: &CertificateDer<'_>, now: Timestamp) -> Option<i64> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let validity = parsed.validity();
    if now.as_second() < validity.not_before.timestamp() {
        return None;
    }
    Some(validity.not_after.timestamp() - now.as_second())
}
