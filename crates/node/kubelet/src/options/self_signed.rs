//! The self-signed serving certificate of a kubelet that is given none. API servers without
//! `--kubelet-certificate-authority` accept it. The files have upstream's names.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_client::identity::Identity;
use offload::PathExt;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, SanType};

/// Loads the certificate in this directory, or creates one. It never expires, since no client verifies it.
pub fn load_or_create(directory: &Path, node: &str, addresses: &[IpAddr]) -> Result<Arc<Identity>> {
    let certificate = directory.join("kubelet.crt");
    let key = directory.join("kubelet.key");
    if certificate.is_present() && key.is_present() {
        match Identity::from_files(&certificate, &key) {
            Ok(identity) => return Ok(identity),
            Err(error) => {
                tracing::warn!(%error, path = %certificate.display(), "replacing an invalid self-signed certificate")
            }
        }
    }

    let (certificate_pem, key_pem) = generate(node, addresses)?;
    pki::write_private(&key, key_pem.as_bytes())?;
    pki::write_private(&certificate, certificate_pem.as_bytes())?;
    Ok(Identity::from_files(&certificate, &key)?)
}

fn generate(node: &str, addresses: &[IpAddr]) -> Result<(String, String)> {
    let mut params =
        CertificateParams::new([node.to_owned()]).context("the node name is not a valid DNS name")?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, node);
    params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    let key =
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("cannot generate a private key")?;
    let certificate =
        params.self_signed(&key).context("cannot generate a self-signed serving certificate")?;
    Ok((certificate.pem(), key.serialize_pem()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_kept_and_replaced_when_it_cannot_be_read() {
        let directory = tempfile::tempdir().expect("a directory");
        let make = || {
            load_or_create(directory.path(), "a", &[IpAddr::from([192, 0, 2, 1])]).expect("a certificate");
            std::fs::read_to_string(directory.path().join("kubelet.crt")).expect("it is there")
        };
        let first = make();
        assert_eq!(make(), first);
        std::fs::write(directory.path().join("kubelet.crt"), "damaged").expect("a file");
        assert_ne!(make(), first);
    }
}
