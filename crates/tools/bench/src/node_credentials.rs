//! Client certificates for hollow nodes, so that the Node authorizer and NodeRestriction see each as a real kubelet.

use std::path::Path;

use anyhow::{Context as _, Result};
use api_client::connect;
use api_client::identity::Identity;
use api_client::kubeconfig::Endpoint;
use api_machinery::clock::Clock;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};

/// Issues node certificates from the cluster's client CA. Their keys exist only in memory.
pub struct NodeCredentials(Issuer<'static, KeyPair>);

impl NodeCredentials {
    pub fn read(certificate: &Path, key: &Path) -> Result<Self> {
        let read = |path: &Path| {
            std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))
        };
        Self::parse(&read(certificate)?, &read(key)?)
    }

    /// Either text may hold both the certificate and the key.
    fn parse(certificate: &str, key: &str) -> Result<Self> {
        let parse_key = || {
            let der = trust::pem::private_key(key.as_bytes())?;
            anyhow::Ok(KeyPair::try_from(&der)?)
        };
        let key = parse_key().context("invalid --cluster-signing-key-file")?;

        let certificate = pki::rotation::certificates(certificate).into_iter().next();
        let certificate = certificate.context("--cluster-signing-cert-file has no certificate")?;
        Ok(Self(Issuer::from_ca_cert_der(&certificate, key).context("invalid --cluster-signing-cert-file")?))
    }

    /// A client with a connection of its own that authenticates as `system:node:NAME`.
    pub fn connect(&self, endpoint: &Endpoint, node: &str) -> Result<kube::Client> {
        let (certificate, key) = self.issue(node)?;
        let identity = Identity::from_pem(certificate.as_bytes(), key.as_bytes())?;
        Ok(connect::endpoint_with_identity(endpoint, identity)?)
    }

    fn issue(&self, node: &str) -> Result<(String, String)> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        // The deletion of an earlier run's Nodes has revoked all that began before it.
        params.not_before = std::time::SystemTime::from(Clock::system().now()).into();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Ok((params.signed_by(&key, &self.0)?.pem(), key.serialize_pem()))
    }
}

#[cfg(test)]
mod tests {
    use pki::rotation::{CertificateInfo, certificates};

    use super::*;

    #[test]
    fn a_certificate_names_its_node() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "test-ca");
        let both = params.self_signed(&key).unwrap().pem() + &key.serialize_pem();
        let (issued, _) = NodeCredentials::parse(&both, &both).unwrap().issue("hollow-7").unwrap();
        let issued = CertificateInfo::of(&certificates(&issued)[0]).unwrap();
        assert!(issued.subject.contains("system:node:hollow-7"), "{}", issued.subject);
        assert!(issued.issuer.contains("test-ca"), "{}", issued.issuer);
        let error = NodeCredentials::parse(&key.serialize_pem(), &both).err().unwrap();
        assert_eq!(error.to_string(), "--cluster-signing-cert-file has no certificate");
    }
}
