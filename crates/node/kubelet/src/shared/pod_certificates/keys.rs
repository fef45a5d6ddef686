//! Generates a pod's key, and the PKCS#10 request that proves its possession. The request has no subject: signers take the
//! pod's identity from the PodCertificateRequest.

use anyhow::bail;
use p521::ecdsa::signature::Signer as _;
use p521::elliptic_curve::Generate as _;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rsa::pkcs8::EncodePrivateKey as _;
use rustls::pki_types::alg_id;
use tokio::sync::Semaphore;

/// An RSA key takes seconds of CPU time, which no pod is charged for, so only one is generated at a time.
static RSA_GENERATION: Semaphore = Semaphore::const_new(1);

pub(super) struct GeneratedKey {
    /// The private key, as PKCS#8.
    pub pem: String,
    /// In DER.
    pub request: Vec<u8>,
}

pub(super) async fn generate(key_type: &str) -> anyhow::Result<GeneratedKey> {
    let key = match key_type {
        "ED25519" => KeyPair::generate_for(&rcgen::PKCS_ED25519)?,
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384)?,
        "ECDSAP521" => return generate_p521(),
        "RSA3072" => generate_rsa(3072).await?,
        "RSA4096" => generate_rsa(4096).await?,
        _ => bail!("unknown keyType {key_type:?}"),
    };

    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name = DistinguishedName::new();
    Ok(GeneratedKey { pem: key.serialize_pem(), request: params.serialize_request(&key)?.der().to_vec() })
}

async fn generate_rsa(bits: usize) -> anyhow::Result<KeyPair> {
    let permit = RSA_GENERATION.acquire().await?;
    let generation = small_code::spawn_blocking(move || {
        let _permit = permit;
        rsa::PrivateKey::new(&mut getrandom::SysRng, bits)
    });
    let encoded = generation.await??.to_pkcs8_der()?;
    Ok(KeyPair::try_from(encoded.as_bytes())?)
}

/// rcgen has no P-521, so this writes the request itself (RFC 2986).
fn generate_p521() -> anyhow::Result<GeneratedKey> {
    let secret = p521::SecretKey::try_generate()?;
    let key = p521::ecdsa::SigningKey::from(&secret);
    let public_key =
        rustls::sign::public_key_to_spki(&alg_id::ECDSA_P521, key.verifying_key().to_sec1_point(false));

    // The version, an empty subject, the key, and no attributes.
    let contents = yasna::construct_der_seq(|fields| {
        fields.next().write_u8(0);
        fields.next().write_sequence(|_| {});
        fields.next().write_der(&public_key);
        fields
            .next()
            .write_tagged_implicit(yasna::Tag::context(0), |attributes| attributes.write_set(|_| {}));
    });
    let info = der_sequence(&contents);

    let signature: p521::ecdsa::DerSignature = key.try_sign(&info)?;
    let signed = yasna::construct_der_seq(|fields| {
        fields.next().write_der(&info);
        fields.next().write_der(&der_sequence(&alg_id::ECDSA_SHA512));
        fields.next().write_bitvec_bytes(signature.as_bytes(), signature.as_bytes().len() * 8);
    });

    let pem = trust::pem::encode("PRIVATE KEY", secret.to_pkcs8_der()?.as_bytes());
    Ok(GeneratedKey { pem, request: der_sequence(&signed) })
}

fn der_sequence(contents: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| writer.write_sequence(|fields| fields.next().write_der(contents)))
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::{FromDer as _, X509CertificationRequest};

    use super::*;

    /// RSA4096 differs from RSA3072 only in taking longer.
    #[tokio::test]
    async fn keys_of_every_algorithm_sign_their_requests() {
        for (key_type, public_key_bytes) in
            [("ED25519", 32), ("ECDSAP256", 65), ("ECDSAP384", 97), ("ECDSAP521", 133), ("RSA3072", 398)]
        {
            let key = generate(key_type).await.expect(key_type);
            let (_, request) = X509CertificationRequest::from_der(&key.request).expect(key_type);
            trust::verify_request_signature(&request).expect(key_type);

            let public_key = &request.certification_request_info.subject_pki.subject_public_key.data;
            assert_eq!(public_key.len(), public_key_bytes, "{key_type}");
            assert_eq!(trust::pem::blocks(key.pem.as_bytes()).next().expect(key_type).tag(), "PRIVATE KEY");
        }
        assert!(generate("DSA").await.is_err());
    }
}
