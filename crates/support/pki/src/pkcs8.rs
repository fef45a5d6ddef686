//! Converts private keys from PKCS #1 and SEC 1, which kubeadm and openssl write, to PKCS #8, which the signers read.

use pem::{EncodeConfig, LineEnding, Pem, PemError};
use yasna::models::ObjectIdentifier;

const RSA_ENCRYPTION: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const EC_PUBLIC_KEY: &[u64] = &[1, 2, 840, 10045, 2, 1];
const P256: &[u64] = &[1, 2, 840, 10045, 3, 1, 7];
const P384: &[u64] = &[1, 3, 132, 0, 34];

/// Returns the PEM text with its private keys in PKCS #8. Other sections are kept.
pub fn to_pkcs8(text: &str) -> Result<String, PemError> {
    let sections: Vec<Pem> = pem::parse_many(text)?.into_iter().map(convert_section).collect();
    Ok(pem::encode_many_config(&sections, EncodeConfig::new().set_line_ending(LineEnding::LF)))
}

fn convert_section(section: Pem) -> Pem {
    let (algorithm, curve) = match (section.tag(), curve(section.contents())) {
        ("RSA PRIVATE KEY", _) => (RSA_ENCRYPTION, None),
        ("EC PRIVATE KEY", Some(curve)) => (EC_PUBLIC_KEY, Some(curve)),
        _ => return section,
    };

    // A `PrivateKeyInfo` of RFC 5208: the version, the algorithm, and the key in its old encoding.
    let der = yasna::construct_der(|writer| {
        writer.write_sequence(|key| {
            key.next().write_u8(0);
            key.next().write_sequence(|identifier| {
                identifier.next().write_oid(&ObjectIdentifier::from_slice(algorithm));
                match curve {
                    Some(curve) => identifier.next().write_oid(&ObjectIdentifier::from_slice(curve)),
                    None => identifier.next().write_null(),
                }
            });
            key.next().write_bytes(section.contents());
        });
    });
    Pem::new("PRIVATE KEY", der)
}

/// The curve of a SEC 1 key, by the length of its secret scalar: the field that names the curve is optional.
fn curve(key: &[u8]) -> Option<&'static [u64]> {
    let fields =
        yasna::parse_der(key, |reader| reader.collect_sequence_of(|field| field.read_tagged_der())).ok()?;
    match fields.get(1)?.as_bytes()?.len() {
        32 => Some(P256),
        48 => Some(P384),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys as `openssl genrsa -traditional` and `openssl ecparam -genkey` write them.
    const TRADITIONAL: &str = include_str!("private_keys_for_tests.pem");

    #[test]
    fn traditional_keys_are_the_same_to_pkcs8() {
        let sections = pem::parse_many(to_pkcs8(TRADITIONAL).expect("PEM")).expect("PEM");
        let tags: Vec<&str> = sections.iter().map(Pem::tag).collect();
        assert_eq!(tags, ["PRIVATE KEY", "PRIVATE KEY", "PRIVATE KEY", "PUBLIC KEY"]);
        let algorithms =
            [&rcgen::PKCS_RSA_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384];
        for (section, algorithm) in sections.iter().zip(algorithms) {
            let key = rcgen::KeyPair::try_from(section.contents()).expect("a key that signs");
            assert_eq!(key.algorithm(), algorithm);
        }
        // A key that is already in PKCS #8 is unchanged.
        let again = to_pkcs8(&pem::encode_many(&sections)).expect("PEM");
        assert_eq!(pem::parse_many(again).expect("PEM"), sections);
        assert!(to_pkcs8("-----BEGIN RSA PRIVATE KEY-----\n!\n-----END RSA PRIVATE KEY-----\n").is_err());
        for short in [&[][..], &[0x30], &[0x30, 0xff], &[0x30, 3, 2, 1, 1]] {
            assert_eq!(curve(short), None);
        }
    }
}
