//! The certificate that a kubelet serves with when it is given none: it signs one itself, which servers take that do not ask
//! who signs the kubelets' certificates. It is kept beside the others, under upstream's names.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use component::identity::Identity;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, SanType};

/// The one in this folder, or a new one. It has no end, since who takes it looks at nothing of it.
pub fn load_or_create(folder: &Path, node: &str, addresses: &[IpAddr]) -> Result<Arc<Identity>> {
    let (certificate, key) = (folder.join("kubelet.crt"), folder.join("kubelet.key"));
    if certificate.exists() && key.exists() {
        match Identity::from_files(&certificate, &key) {
            Ok(identity) => return Ok(identity),
            Err(error) => tracing::warn!(%error, path = %certificate.display(), "making another certificate"),
        }
    }
    let (certificate_pem, key_pem) = generate(node, addresses)?;
    pki::write_private(&key, key_pem.as_bytes())?;
    pki::write_private(&certificate, certificate_pem.as_bytes())?;
    Ok(Identity::from_files(&certificate, &key)?)
}

/// A certificate and its key, in PEM.
fn generate(node: &str, addresses: &[IpAddr]) -> Result<(String, String)> {
    let mut params = CertificateParams::new([node.to_owned()]).context("the node's name")?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, node);
    params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate().context("cannot make a key")?;
    let certificate = params.self_signed(&key).context("cannot sign the kubelet's own certificate")?;
    Ok((certificate.pem(), key.serialize_pem()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_kept_and_replaced_when_it_cannot_be_read() {
        let folder = tempfile::tempdir().expect("a folder");
        let make = || {
            load_or_create(folder.path(), "a", &[IpAddr::from([192, 0, 2, 1])]).expect("a certificate");
            std::fs::read_to_string(folder.path().join("kubelet.crt")).expect("it is there")
        };
        let first = make();
        assert_eq!(make(), first);
        std::fs::write(folder.path().join("kubelet.crt"), "damaged").expect("a file");
        assert_ne!(make(), first);
    }
}
