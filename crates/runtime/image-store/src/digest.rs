//! SHA-256 digests, as `sha256:HEX`.

use std::fmt;
use std::io::{self, Read};

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

pub const PREFIX: &str = "sha256:";

/// A valid digest, which is therefore safe in a path or a URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(try_from = "String")]
pub struct Digest(String);

impl Digest {
    /// Validates `sha256:HEX`.
    pub fn parse(text: &str) -> Result<Digest> {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        match text.strip_prefix(PREFIX) {
            Some(hex) if hex.len() == 64 && hex.bytes().all(is_digit) => Ok(Digest(text.to_owned())),
            _ => Err(Error::InvalidDigest),
        }
    }

    /// Hashes the bytes.
    pub fn of(bytes: &[u8]) -> Digest {
        Digest::from_hash(ring::digest::digest(&SHA256, bytes))
    }

    fn from_hash(hash: ring::digest::Digest) -> Digest {
        let mut text = PREFIX.to_owned();
        text += &hex::encode(hash);
        Digest(text)
    }

    /// Hashes all of `input`.
    pub fn of_reader(input: &mut dyn Read) -> io::Result<Digest> {
        DigestReader::new(input).finish()
    }

    /// Without the prefix.
    pub fn hex(&self) -> &str {
        &self.0[PREFIX.len()..]
    }

    pub(crate) fn verify(&self, actual: &Digest) -> Result<()> {
        if self != actual {
            return Err(Error::DigestMismatch { expected: self.to_string(), actual: actual.to_string() });
        }
        Ok(())
    }
}

impl TryFrom<String> for Digest {
    type Error = Error;

    fn try_from(text: String) -> Result<Digest> {
        Digest::parse(&text)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Hashes what is read through it.
pub struct DigestReader<'a> {
    input: &'a mut dyn Read,
    context: Context,
}

impl<'a> DigestReader<'a> {
    pub fn new(input: &'a mut dyn Read) -> Self {
        DigestReader { input, context: Context::new(&SHA256) }
    }

    /// Reads the rest, and returns the digest of the whole.
    pub fn finish(mut self) -> io::Result<Digest> {
        io::copy(&mut self, &mut io::sink())?;
        Ok(Digest::from_hash(self.context.finish()))
    }
}

impl Read for DigestReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.context.update(&buffer[..count]);
        Ok(count)
    }
}
