//! Certificates for etcd members and their clients. They have a CA of their own: with the cluster CA, every node and
//! user could access the store.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;

use crate::error::PkiError;
use crate::issue::{Authority, CertificateIssuer, CertificateSpec, DEFAULT_LIFETIME, UnsavedFiles, Usage};

/// The CA of an etcd cluster.
#[derive(Debug)]
pub struct EtcdPki {
    directory: PathBuf,
    authority: Authority,
    clock: Clock,
    entropy: Entropy,
}

impl EtcdPki {
    /// Reads the CA in a directory, or creates it.
    pub fn load_or_create(directory: &Path, clock: &Clock, entropy: &Entropy) -> Result<EtcdPki, PkiError> {
        let unsaved = &mut UnsavedFiles::default();
        let mut certificates =
            CertificateIssuer { directory, now: clock.now(), entropy, lifetime: DEFAULT_LIFETIME, unsaved };
        let authority = certificates.load_or_create_authority("ca", "skiff-ca")?;
        certificates.unsaved.save_all()?;

        Ok(EtcdPki {
            directory: directory.to_owned(),
            authority,
            clock: clock.clone(),
            entropy: entropy.clone(),
        })
    }

    /// Whole days until the CA expires.
    pub fn ca_days_left(&self) -> Option<i64> {
        self.authority.days_left(self.clock.now())
    }

    /// The CA's certificate as PEM.
    pub fn ca_certificate(&self) -> &str {
        self.authority.certificate_pem()
    }

    /// The certificate and key of a member as one PEM text, for both serving and peer connections.
    pub fn member(&self, name: &str, address: IpAddr) -> Result<String, PkiError> {
        let names = [name.to_owned(), "localhost".to_owned(), "127.0.0.1".to_owned(), address.to_string()];
        self.issue(name, Usage::Both, names.into())
    }

    /// The client certificate and key of an API server, as one PEM text.
    pub fn client(&self) -> Result<String, PkiError> {
        self.issue("kube-apiserver-etcd-client", Usage::Client, BTreeSet::new())
    }

    fn issue(
        &self,
        name: &str,
        usage: Usage,
        subject_alt_names: BTreeSet<String>,
    ) -> Result<String, PkiError> {
        let mut certificates = CertificateIssuer {
            directory: &self.directory,
            now: self.clock.now(),
            entropy: &self.entropy,
            lifetime: DEFAULT_LIFETIME,
            unsaved: &mut UnsavedFiles::default(),
        };
        let spec = CertificateSpec { name: name.to_owned(), groups: Vec::new(), usage, subject_alt_names };

        let credential = certificates.load_or_issue(name, &spec, &self.authority)?;
        certificates.unsaved.save_all()?;
        Ok(credential.to_file())
    }
}
