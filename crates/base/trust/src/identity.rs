//! Loads a program's own certificate and key. rustls' loader refuses version 1 certificates and P-521 keys.

use std::sync::Arc;

use p521::ecdsa::signature::Signer as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{CertifiedKey, Signer, SigningKey, SingleCertAndKey, public_key_to_spki};
use rustls::{Error, InconsistentKeys, SignatureAlgorithm, SignatureScheme};

use crate::certificate::decode;

/// Pairs a chain with its key. Fails if the key does not belong to the first certificate.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'_>,
) -> Result<CertifiedKey, Error> {
    let key = match rustls::crypto::ring::sign::any_supported_type(&key) {
        Ok(key) => key,
        Err(error) => {
            let secret = p521::SecretKey::from_der(key.secret_der()).map_err(|_| error)?;
            Arc::new(P521Key(secret.into()))
        }
    };

    let leaf = decode(chain.first().ok_or(Error::NoCertificatesPresented)?)?;
    if key.public_key().as_deref() != Some(leaf.public_key().raw) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Like [`certified_key`], as the certificate resolver of a client or a server.
pub fn single_certificate(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'_>,
) -> Result<Arc<SingleCertAndKey>, Error> {
    Ok(Arc::new(certified_key(chain, key)?.into()))
}

#[derive(Clone, Debug)]
struct P521Key(p521::ecdsa::SigningKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        if offered.contains(&self.scheme()) { Some(Box::new(self.clone())) } else { None }
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&alg_id::ECDSA_P521, self.0.verifying_key().to_sec1_point(false)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: p521::ecdsa::DerSignature =
            self.0.try_sign(message).map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}
