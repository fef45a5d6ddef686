//! Reads and writes PEM as Go's `encoding/pem` does. The `pem` crate's reader and rustls' each see other blocks in the same
//! text, so a check of a CSR could pass one request while upstream's signer issues another.

pub use ::pem::Pem;
use ::pem::{EncodeConfig, LineEnding};
use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::private_key::{to_pkcs8, to_sec1};

const BASE64: GeneralPurpose =
    GeneralPurpose::new(&STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));
const DASHES: &[u8] = b"-----";

/// Why a text yields no private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// No well-formed block has the label of a private key.
    #[error("no PEM private key found")]
    Missing,
    /// The key needs a passphrase.
    #[error("the private key is encrypted; decrypt it with `openssl pkey`")]
    Encrypted,
}

/// The well-formed blocks of a text. Everything else is skipped.
pub fn blocks(text: &[u8]) -> impl Iterator<Item = Pem> {
    let mut lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
    std::iter::from_fn(move || next_block(&mut lines))
}

/// Like [`blocks`], but with the marks that editors and `cat` leave on a file, for which Go would skip a block without a word:
/// byte order marks, lines that end in CR, and text right after a block's last line, such as the next file's first.
pub fn blocks_of_file(text: &[u8]) -> impl Iterator<Item = Pem> {
    let mut lines = text
        .split(|byte| b"\r\n".contains(byte))
        .flat_map(split_after_end)
        .map(|line| line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line).trim_ascii_end())
        .filter(|line| !line.is_empty());
    std::iter::from_fn(move || next_block(&mut lines))
}

fn split_after_end(line: &[u8]) -> [&[u8]; 2] {
    let Some(label) = line.strip_prefix(b"-----END ") else { return [line, &[]] };
    let Some(length) = label.windows(DASHES.len()).position(|window| window == DASHES) else {
        return [line, &[]];
    };

    let rest = &label[length + DASHES.len()..];
    [&line[..line.len() - rest.len()], rest]
}

fn next_block(lines: &mut dyn Iterator<Item = &[u8]>) -> Option<Pem> {
    let mut begin = None;
    let mut body = Vec::new();
    for line in lines {
        if let Some(label) = line.strip_prefix(b"-----BEGIN ") {
            begin = Some(label);
            body.clear();
        } else if let Some(label) = line.strip_prefix(b"-----END ") {
            if begin.take() == Some(label)
                && let Some(block) = decode_block(label, &body)
            {
                return Some(block);
            }
        } else if begin.is_some() {
            body.push(line);
        }
    }
    None
}

fn decode_block(label: &[u8], body: &[&[u8]]) -> Option<Pem> {
    let label = String::from_utf8_lossy(label.strip_suffix(DASHES)?);
    let (headers, data) = body.split_at(body.iter().take_while(|line| line.contains(&b':')).count());
    if !headers.is_empty() && data.is_empty() {
        return None;
    }

    let mut data = data.concat();
    data.retain(|byte| !b" \t\r".contains(byte));
    let mut block = Pem::new(label, BASE64.decode(data).ok()?);

    for header in headers {
        let header = String::from_utf8_lossy(header);
        let (name, value) = header.split_once(':')?;
        // The `pem` crate cannot hold a colon in a value.
        block.headers_mut().add(name, &value.replace(':', " ")).ok()?;
    }
    Some(block)
}

/// The certificates of a chain or a bundle. As in a `CertPool`, a block with headers does not count.
pub fn certificates(text: &[u8]) -> Vec<CertificateDer<'static>> {
    blocks_of_file(text)
        .filter(|block| block.tag() == "CERTIFICATE" && block.headers().iter().next().is_none())
        .map(|block| block.into_contents().into())
        .collect()
}

/// How many certificates begin in a text, whether or not they are well-formed.
pub fn count_certificate_starts(text: &[u8]) -> usize {
    const START: &[u8] = b"-----BEGIN CERTIFICATE-----";
    text.windows(START.len()).filter(|window| *window == START).count()
}

/// Whether a block's label is that of a private key. The rest of the label does not decide how it is decoded.
pub fn is_private_key(block: &Pem) -> bool {
    block.tag() == "PRIVATE KEY" || block.tag().ends_with(" PRIVATE KEY")
}

/// The first private key of a text, in PKCS #8.
pub fn private_key(text: &[u8]) -> Result<PrivateKeyDer<'static>, KeyError> {
    let block = blocks_of_file(text).find(is_private_key).ok_or(KeyError::Missing)?;
    if block.tag() == "ENCRYPTED PRIVATE KEY" || block.headers().get("DEK-Info").is_some() {
        return Err(KeyError::Encrypted);
    }
    Ok(PrivateKeyDer::Pkcs8(to_pkcs8(block.contents()).into()))
}

/// One block, with lines that end in LF.
pub fn encode(label: &str, der: &[u8]) -> String {
    ::pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

/// A key in PKCS #8, for other programs. An elliptic one becomes an `EC PRIVATE KEY`, as client-go and k3s write it: Fabric8
/// takes a key with any other label for RSA.
pub fn encode_private_key(pkcs8: &[u8]) -> String {
    match to_sec1(pkcs8) {
        Some(sec1) => encode("EC PRIVATE KEY", &sec1),
        None => encode("PRIVATE KEY", pkcs8),
    }
}

#[cfg(test)]
mod tests;
