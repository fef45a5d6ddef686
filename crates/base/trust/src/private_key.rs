//! Converts private keys between PKCS #1, SEC 1 and PKCS #8. Go reads all of them; ring reads PKCS #8 with a public key.

use rustls::pki_types::{AlgorithmIdentifier, alg_id};
use yasna::Tag;

use crate::encoding::{BIT_STRING, Element, OCTET_STRING, SEQUENCE, members, split};

const INTEGER: u8 = 0x02;
/// The optional fields of an `ECPrivateKey` (RFC 5915).
const PARAMETERS: u8 = 0xa0;
const PUBLIC_KEY: u8 = 0xa1;
/// The length of the encoded OID `id-ecPublicKey`, which precedes the curve's in an algorithm identifier.
const KEY_TYPE_BYTES: usize = 9;

/// A private key in any of the three encodings, as PKCS #8. Anything else is unchanged, for the signer to refuse.
pub fn to_pkcs8(der: &[u8]) -> Vec<u8> {
    if let Some([_, Element { tag: INTEGER, .. }, ..]) = members(der).as_deref() {
        return private_key_info(alg_id::RSA_ENCRYPTION, der);
    }

    match EllipticKey::parse(der) {
        Some(key) => private_key_info(key.curve.algorithm(), &key.encode(None)),
        None => der.to_vec(),
    }
}

/// An elliptic key in SEC 1, with its curve and its public key. `None` for other keys.
pub(crate) fn to_sec1(der: &[u8]) -> Option<Vec<u8>> {
    let key = EllipticKey::parse(der)?;
    Some(key.encode(Some(&key.curve.algorithm()[KEY_TYPE_BYTES..])))
}

/// A `PrivateKeyInfo` of RFC 5208: the version, the algorithm, and the key in its own encoding.
fn private_key_info(algorithm: AlgorithmIdentifier, key: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|info| {
            info.next().write_u8(0);
            info.next().write_sequence(|identifier| identifier.next().write_der(&algorithm));
            info.next().write_bytes(key);
        });
    })
}

#[derive(Clone, Copy)]
enum Curve {
    P256,
    P384,
    P521,
}

impl Curve {
    const ALL: [Curve; 3] = [Curve::P256, Curve::P384, Curve::P521];

    fn algorithm(self) -> AlgorithmIdentifier {
        match self {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn scalar_bytes(self) -> usize {
        match self {
            Curve::P256 => 32,
            Curve::P384 => 48,
            Curve::P521 => 66,
        }
    }

    /// Uncompressed. `None` if the scalar is out of range.
    fn public_point(self, scalar: &[u8]) -> Option<Vec<u8>> {
        Some(match self {
            Curve::P256 => {
                let key = p256::ecdsa::SigningKey::from_slice(scalar).ok()?;
                key.verifying_key().to_sec1_point(false).as_bytes().to_vec()
            }
            Curve::P384 => {
                let key = p384::ecdsa::SigningKey::from_slice(scalar).ok()?;
                key.verifying_key().to_sec1_point(false).as_bytes().to_vec()
            }
            Curve::P521 => {
                let key = p521::ecdsa::SigningKey::from_slice(scalar).ok()?;
                key.verifying_key().to_sec1_point(false).as_bytes().to_vec()
            }
        })
    }
}

struct EllipticKey {
    curve: Curve,
    scalar: Vec<u8>,
    point: Vec<u8>,
}

impl EllipticKey {
    /// Reads PKCS #8 or SEC 1.
    fn parse(der: &[u8]) -> Option<EllipticKey> {
        match members(der)?[..] {
            [
                _,
                Element { tag: SEQUENCE, content: algorithm },
                Element { tag: OCTET_STRING, content },
                ..,
            ] => {
                let curve = Curve::ALL.into_iter().find(|curve| *curve.algorithm() == *algorithm)?;
                EllipticKey::from_sec1(content, Some(curve))
            }
            _ => EllipticKey::from_sec1(der, None),
        }
    }

    fn from_sec1(der: &[u8], outer_curve: Option<Curve>) -> Option<EllipticKey> {
        let fields = members(der)?;
        let [Element { tag: INTEGER, content: [1] }, Element { tag: OCTET_STRING, content: scalar }, ..] =
            fields[..]
        else {
            return None;
        };
        let optional = |tag| fields.iter().find(|field| field.tag == tag).map(|field| field.content);

        let is_own_curve = |curve: &Curve| match optional(PARAMETERS) {
            Some(name) => curve.algorithm()[KEY_TYPE_BYTES..] == *name,
            None => curve.scalar_bytes() == scalar.len(),
        };
        let curve = outer_curve.or_else(|| Curve::ALL.into_iter().find(is_own_curve))?;
        let scalar = with_length(scalar, curve.scalar_bytes())?;

        // Java leaves the public key out, and OpenSSL can compress it. One that is there lets ring detect a damaged scalar.
        let point = match optional(PUBLIC_KEY).and_then(split).as_deref() {
            Some([Element { tag: BIT_STRING, content: [0, point @ ..] }]) if point.starts_with(&[4]) => {
                point.to_vec()
            }
            _ => curve.public_point(&scalar)?,
        };
        Some(EllipticKey { curve, scalar, point })
    }

    /// An `ECPrivateKey`. Within PKCS #8 it does not repeat the curve's name.
    fn encode(&self, curve_name: Option<&[u8]>) -> Vec<u8> {
        yasna::construct_der(|writer| {
            writer.write_sequence(|key| {
                key.next().write_u8(1);
                key.next().write_bytes(&self.scalar);
                if let Some(name) = curve_name {
                    key.next().write_tagged(Tag::context(0), |field| field.write_der(name));
                }
                key.next().write_tagged(Tag::context(1), |field| {
                    field.write_bitvec_bytes(&self.point, 8 * self.point.len());
                });
            });
        })
    }
}

/// Some programs strip a scalar's leading zeros, and others add one for the sign.
fn with_length(scalar: &[u8], length: usize) -> Option<Vec<u8>> {
    let digits = &scalar[scalar.iter().take_while(|byte| **byte == 0).count()..];
    let mut padded = vec![0; length.checked_sub(digits.len())?];
    padded.extend(digits);
    Some(padded)
}
