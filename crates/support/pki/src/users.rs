//! Users' client certificates: issued from a server's `tls` directory, or requested from a signer. Writes nothing.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_machinery::entropy::Entropy;
use jiff::Timestamp;

use crate::error::PkiError;
use crate::issue::{Authority, CertificateIssuer, CertificateSpec, Credential, UnsavedFiles, Usage};
use crate::rotation::{CertificateInfo, Trust};
use crate::subject::{self, Signed};

/// The CA of an existing cluster.
#[derive(Debug)]
pub struct ClusterAuthority {
    directory: PathBuf,
    authority: Authority,
    trust: Trust,
}

/// A client certificate and its key.
#[derive(Debug)]
pub struct UserCertificate {
    /// The certificate and the key.
    pub credential: Credential,
    /// The end of its validity, which is never after the CA's.
    pub expires: Timestamp,
}

impl ClusterAuthority {
    /// Reads it from a server's `tls` directory.
    pub fn read(tls: &Path) -> Result<Self, PkiError> {
        let path = tls.join("ca.pem");
        let authority = Authority { credential: read_existing(&path)? };
        let trust = Trust::read(&path, authority.certificate_pem())?;
        Ok(Self { directory: tls.to_owned(), authority, trust })
    }

    /// The trusted certificates as PEM: the active CA, and during a rotation also the next or the previous one.
    pub fn bundle(&self) -> &str {
        &self.trust.bundle
    }

    /// The names and addresses in the API server's certificate.
    pub fn server_names(&self) -> Result<BTreeSet<String>, PkiError> {
        let path = self.directory.join("server.pem");
        let spec = CertificateSpec::of(read_existing(&path)?.certificate());
        Ok(spec.ok_or_else(|| PkiError::damaged(&path, "it has no subject"))?.subject_alt_names)
    }

    /// Issues a client certificate with a new key.
    pub fn issue(
        &self,
        user: &str,
        groups: &[String],
        lifetime: Duration,
        now: Timestamp,
        entropy: &Entropy,
    ) -> Result<UserCertificate, PkiError> {
        let ca = describe(self.authority.certificate())?;
        if !(ca.not_before..ca.not_after).contains(&now) {
            let why = "the CA certificate is not valid now; check the system clock, or run `skiff certificate rotate-ca`";
            return Err(PkiError::Validity { path: self.directory.join("ca.pem"), why });
        }
        let lifetime = lifetime.min(ca.not_after.duration_since(now).unsigned_abs());

        let spec = CertificateSpec {
            name: user.to_owned(),
            groups: groups.to_vec(),
            usage: Usage::Client,
            subject_alt_names: BTreeSet::new(),
        };
        // Never saved: only the user has the key.
        let unsaved = &mut UnsavedFiles::default();
        let mut issuer = CertificateIssuer { directory: &self.directory, now, entropy, lifetime, unsaved };
        let credential = issuer.issue("user", &spec, &self.authority)?;
        Ok(UserCertificate { expires: describe(credential.certificate())?.not_after, credential })
    }
}

/// A new key and its CSR, in PEM.
pub struct UserRequest {
    /// The private key.
    pub key: String,
    /// The CSR.
    pub request: String,
}

impl UserRequest {
    /// Generates them for a user with these groups.
    pub fn generate(user: &str, groups: &[String]) -> Result<UserRequest, PkiError> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let unnamed = rcgen::CertificateParams::default().serialize_request(&key)?;
        let request = subject::replace(Signed::Request, unnamed.der(), user, groups, &key)?;

        let request = trust::pem::encode("CERTIFICATE REQUEST", &request);
        Ok(UserRequest { key: trust::pem::encode_private_key(key.serialized_der()), request })
    }
}

fn describe(certificate: &[u8]) -> Result<CertificateInfo, rcgen::Error> {
    CertificateInfo::of(certificate).ok_or(rcgen::Error::CouldNotParseCertificate)
}

fn read_existing(path: &Path) -> Result<Credential, PkiError> {
    Credential::read(path)?
        .ok_or_else(|| PkiError::File { path: path.to_owned(), error: ErrorKind::NotFound.into() })
}
