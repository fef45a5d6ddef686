//! The ciphers of the providers. Each stores its random nonce or IV in front of the ciphertext.

use aes::{Aes128, Aes192, Aes256};
use aes_gcm::AesGcm;
use aes_gcm::aead::consts::U12;
use aes_gcm::aead::{Aead as _, KeyInit as _, Payload};
use anyhow::{Context as _, Result};
use bytes::Bytes;
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{
    BlockCipherDecrypt, BlockCipherEncrypt, BlockModeDecrypt as _, BlockModeEncrypt as _, KeyIvInit as _,
};
use crypto_secretbox::XSalsa20Poly1305;
use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

/// A provider with keys in the configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    AesCbc,
    AesGcm,
    Secretbox,
}

impl Algorithm {
    /// The first bytes of its values, up to the key's name.
    pub fn prefix(self) -> &'static str {
        match self {
            Algorithm::AesCbc => "k8s:enc:aescbc:v1:",
            Algorithm::AesGcm => "k8s:enc:aesgcm:v1:",
            Algorithm::Secretbox => "k8s:enc:secretbox:v1:",
        }
    }

    pub fn key_lengths(self) -> &'static [usize] {
        if self == Algorithm::Secretbox { &[32] } else { &[16, 24, 32] }
    }

    fn nonce_length(self) -> usize {
        match self {
            Algorithm::AesCbc => 16,
            Algorithm::AesGcm => 12,
            Algorithm::Secretbox => 24,
        }
    }

    /// Encrypts a value. Only AES-GCM authenticates the `context`.
    pub fn encrypt(self, key: &[u8], context: &str, value: &[u8], random: &store::Random) -> Result<Vec<u8>> {
        let mut nonce = vec![0; self.nonce_length()];
        random(&mut nonce)?;
        let ciphertext = self.apply(Direction::Encrypt, key, &nonce, context, value);
        Ok([nonce, ciphertext.context("the key is invalid")?].concat())
    }

    /// Decrypts a value; `None` if it is damaged or has another key.
    pub fn decrypt(self, key: &[u8], context: &str, stored: &[u8]) -> Option<Vec<u8>> {
        let (nonce, ciphertext) = stored.split_at_checked(self.nonce_length())?;
        self.apply(Direction::Decrypt, key, nonce, context, ciphertext)
    }

    fn apply(
        self,
        direction: Direction,
        key: &[u8],
        nonce: &[u8],
        context: &str,
        input: &[u8],
    ) -> Option<Vec<u8>> {
        match (self, key.len()) {
            (Algorithm::AesCbc, 16) => cbc::<Aes128>(direction, key, nonce, input),
            (Algorithm::AesCbc, 24) => cbc::<Aes192>(direction, key, nonce, input),
            (Algorithm::AesCbc, _) => cbc::<Aes256>(direction, key, nonce, input),
            // ring has no AES-192.
            (Algorithm::AesGcm, 24) => {
                let cipher = AesGcm::<Aes192, U12>::new_from_slice(key).ok()?;
                let payload = Payload { msg: input, aad: context.as_bytes() };
                match direction {
                    Direction::Encrypt => cipher.encrypt(nonce.try_into().ok()?, payload).ok(),
                    Direction::Decrypt => cipher.decrypt(nonce.try_into().ok()?, payload).ok(),
                }
            }
            (Algorithm::AesGcm, _) => gcm(direction, key, nonce, context, input),
            (Algorithm::Secretbox, _) => {
                // Its traits are of an older version than those of AES.
                use crypto_secretbox::aead::{Aead as _, KeyInit as _};

                let cipher = XSalsa20Poly1305::new_from_slice(key).ok()?;
                match direction {
                    Direction::Encrypt => cipher.encrypt(nonce.into(), input).ok(),
                    Direction::Decrypt => cipher.decrypt(nonce.into(), input).ok(),
                }
            }
        }
    }
}

/// A value that a provider has decrypted.
pub struct Decrypted {
    pub value: Bytes,
    /// Whether a write would encrypt it differently.
    pub is_stale: bool,
}

#[derive(Clone, Copy)]
enum Direction {
    Encrypt,
    Decrypt,
}

fn cbc<C>(direction: Direction, key: &[u8], iv: &[u8], input: &[u8]) -> Option<Vec<u8>>
where
    C: BlockCipherEncrypt + BlockCipherDecrypt + cbc::cipher::KeyInit,
{
    match direction {
        Direction::Encrypt => {
            Some(cbc::Encryptor::<C>::new_from_slices(key, iv).ok()?.encrypt_padded_vec::<Pkcs7>(input))
        }
        Direction::Decrypt => {
            cbc::Decryptor::<C>::new_from_slices(key, iv).ok()?.decrypt_padded_vec::<Pkcs7>(input).ok()
        }
    }
}

fn gcm(direction: Direction, key: &[u8], nonce: &[u8], context: &str, input: &[u8]) -> Option<Vec<u8>> {
    let algorithm = if key.len() == 16 { &AES_128_GCM } else { &AES_256_GCM };
    let key = LessSafeKey::new(UnboundKey::new(algorithm, key).ok()?);
    let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
    let context = Aad::from(context.as_bytes());

    let mut output = input.to_vec();
    match direction {
        Direction::Encrypt => key.seal_in_place_append_tag(nonce, context, &mut output).ok()?,
        Direction::Decrypt => {
            let length = key.open_in_place(nonce, context, &mut output).ok()?.len();
            output.truncate(length);
        }
    }
    Some(output)
}
