//! Gives a certificate or a CSR a subject with any number of groups. rcgen keeps only the last value of each attribute.

use rcgen::{KeyPair, SigningKey};
use yasna::models::ObjectIdentifier;

const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];
const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];

/// The position of the subject among the signed fields.
#[derive(Clone, Copy)]
pub enum Signed {
    /// It follows the version (RFC 2986, section 4.1).
    Request = 1,
    /// It follows the version, serial number, algorithm, issuer and validity (RFC 5280, section 4.1).
    Certificate = 5,
}

/// Replaces the subject of a certificate or CSR (DER) that `issuer` has signed, and signs it again.
pub fn replace(
    kind: Signed,
    certificate: &[u8],
    name: &str,
    groups: &[String],
    issuer: &KeyPair,
) -> Result<Vec<u8>, rcgen::Error> {
    let Ok([contents, algorithm, _]) = <[Vec<u8>; 3]>::try_from(decode_sequence(certificate)?) else {
        return Err(rcgen::Error::CouldNotParseCertificate);
    };

    let mut attributes = vec![encode_attribute(&COMMON_NAME, name)];
    attributes.extend(groups.iter().map(|group| encode_attribute(&ORGANIZATION, group)));
    let mut fields = decode_sequence(&contents)?;
    let subject = fields.get_mut(kind as usize).ok_or(rcgen::Error::CouldNotParseCertificate)?;
    *subject = encode_sequence(&attributes);

    let contents = encode_sequence(&fields);
    let signature = issuer.sign(&contents)?;
    let signature = yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, signature.len() * 8));
    Ok(encode_sequence(&[contents, algorithm, signature]))
}

fn encode_attribute(identifier: &[u64], value: &str) -> Vec<u8> {
    let pair = encode_sequence(&[
        yasna::construct_der(|writer| writer.write_oid(&ObjectIdentifier::from_slice(identifier))),
        yasna::construct_der(|writer| writer.write_utf8_string(value)),
    ]);
    yasna::construct_der(|writer| writer.write_set(|set| set.next().write_der(&pair)))
}

fn decode_sequence(der: &[u8]) -> Result<Vec<Vec<u8>>, rcgen::Error> {
    yasna::parse_der(der, |reader| reader.collect_sequence_of(|item| item.read_der()))
        .map_err(|_| rcgen::Error::CouldNotParseCertificate)
}

fn encode_sequence(items: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|sequence| {
            for item in items {
                sequence.next().write_der(item);
            }
        });
    })
}
