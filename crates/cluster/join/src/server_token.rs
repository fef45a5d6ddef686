//! The server token: any secret string, or `K10<SHA-256 of the CA>::server:SECRET`, as in k3s.
//!
//! It is never sent. Both sides derive a key from it and the cluster's CA, and prove that they have the key (docs/adr/0036).
//! A proof for one CA is useless with another, so an impostor can neither relay a request nor fake a response.

use std::fmt;
use std::num::NonZeroU32;

use anyhow::{Result, ensure};
use api_machinery::entropy::Entropy;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::{hmac, pbkdf2};

use crate::token::{CaPin, JoinToken, PREFIX, is_hash, public_key_pin, sha256, split_bootstrap_token};

const USER: &str = "server:";
/// The least length of a new token's secret.
pub const MIN_CHARACTERS: usize = 16;
const MAX_SECRET_BYTES: usize = 1024;
/// Slows down guessing from an intercepted proof.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).expect("not zero");
/// The ID of the bootstrap token for agents that join with the server token.
const AGENT_TOKEN_ID: &str = "server";

/// A server token, and the CA if the token pins it.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerToken {
    secret: String,
    /// The hash that identifies the cluster's CA.
    pub pin: Option<CaPin>,
}

impl fmt::Debug for ServerToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ServerToken").field("pin", &self.pin).finish_non_exhaustive()
    }
}

impl ServerToken {
    /// Parses `--token` and `--ca-cert-hash`. `None` if the text is meant as a bootstrap token.
    pub fn parse(text: &str, hash: Option<&str>) -> Result<Option<ServerToken>> {
        let text = text.trim();
        let (pin, secret) = match text.strip_prefix(PREFIX).and_then(|rest| rest.split_once("::")) {
            Some((ca_hash, rest)) => {
                let Some(secret) = rest.strip_prefix(USER) else { return Ok(None) };
                ensure!(
                    is_hash(ca_hash),
                    "a token that starts with K10 must be of the form K10HASH::server:SECRET"
                );
                (Some(CaPin::Pem(ca_hash.to_lowercase())), secret)
            }
            None if split_bootstrap_token(text).is_ok() => return Ok(None),
            None => (None, text),
        };

        ensure!(!secret.is_empty(), "the token is empty");
        ensure!(
            secret.len() <= MAX_SECRET_BYTES && !secret.contains(char::is_control),
            "a token must be one line of at most {MAX_SECRET_BYTES} bytes"
        );

        Ok(Some(ServerToken { secret: secret.to_owned(), pin: public_key_pin(hash)?.or(pin) }))
    }

    /// A random token.
    pub fn generate(entropy: &Entropy) -> ServerToken {
        ServerToken { secret: random_hex(entropy), pin: None }
    }

    /// Whether its secret is too short for a new token.
    pub fn is_short(&self) -> bool {
        self.secret.chars().count() < MIN_CHARACTERS
    }

    /// Whether both are the same token, with or without the CA's hash.
    pub fn has_secret_of(&self, other: &ServerToken) -> bool {
        self.secret == other.secret
    }

    /// The `K10` form, for this CA.
    pub fn with_ca_hash(&self, authority: &str) -> String {
        JoinToken::with_ca_hash(&format!("{USER}{}", self.secret), authority)
    }

    /// The key for the cluster with this CA. It covers the whole text, so that no second CA can be added to it.
    pub fn derive_key(&self, authority: &str) -> TokenKey {
        let salt = format!("skiff server token {}", sha256(authority.trim().as_bytes()));
        let mut key = [0; 32];
        pbkdf2::derive(
            pbkdf2::PBKDF2_HMAC_SHA256,
            ITERATIONS,
            salt.as_bytes(),
            self.secret.as_bytes(),
            &mut key,
        );
        TokenKey(hmac::Key::new(hmac::HMAC_SHA256, &key))
    }
}

/// 128 random bits, in hexadecimal.
pub(crate) fn random_hex(entropy: &Entropy) -> String {
    format!("{:016x}{:016x}", entropy.u64(), entropy.u64())
}

/// The side that gives a proof.
#[derive(Clone, Copy, Debug)]
pub enum Prover {
    /// The machine that joins.
    Client,
    /// The server that it joins.
    Server,
}

/// The key that is derived from a server token and a CA.
#[derive(Clone, Debug)]
pub struct TokenKey(hmac::Key);

impl TokenKey {
    fn message(prover: Prover, nonce: &str) -> String {
        let side = match prover {
            Prover::Client => "client",
            Prover::Server => "server",
        };
        format!("{side} proof {nonce}")
    }

    /// Proves possession of the key.
    pub fn prove(&self, prover: Prover, nonce: &str) -> String {
        STANDARD.encode(hmac::sign(&self.0, Self::message(prover, nonce).as_bytes()))
    }

    /// Verifies a proof, in constant time.
    pub fn verify(&self, prover: Prover, nonce: &str, proof: &str) -> bool {
        let message = Self::message(prover, nonce);
        STANDARD.decode(proof).is_ok_and(|tag| hmac::verify(&self.0, message.as_bytes(), &tag).is_ok())
    }

    /// The bootstrap token, as `ID.SECRET`, of agents that have the server token. It does not reveal the key.
    pub fn agent_token(&self) -> String {
        let digest = sha256(hmac::sign(&self.0, b"agent token").as_ref());
        format!("{AGENT_TOKEN_ID}.{}", &digest[..16])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(text: &str) -> ServerToken {
        ServerToken::parse(text, None).expect(text).expect("a server token")
    }

    #[test]
    fn any_string_but_a_bootstrap_token_is_a_server_token() {
        for secret in ["hunter2", "two words", "a:b::c", "K10", "ünïcode"] {
            let full = token(&format!(" {secret}\n")).with_ca_hash("CA");
            assert_eq!(
                token(&full),
                ServerToken { secret: secret.to_owned(), pin: Some(CaPin::Pem(sha256(b"CA"))) }
            );
        }
        assert!(!format!("{:?}", token("hunter2")).contains("hunter2"));
        for bootstrap in
            ["abcdef.0123456789abcdef", &JoinToken::with_ca_hash("abcdef.0123456789abcdef", "CA")]
        {
            assert_eq!(ServerToken::parse(bootstrap, None).expect(bootstrap), None);
        }
        for invalid in ["", " \n", "a\nb", "K10abc::server:x", &"x".repeat(1025)] {
            ServerToken::parse(invalid, None).expect_err(invalid);
        }
    }

    #[test]
    fn a_proof_holds_for_one_token_ca_side_and_nonce() {
        let key = token("right").derive_key("CA");
        let proof = key.prove(Prover::Client, "1");
        assert!(key.verify(Prover::Client, "1", &proof));
        assert!(!key.verify(Prover::Server, "1", &proof));
        assert!(!key.verify(Prover::Client, "2", &proof));
        assert!(!key.verify(Prover::Client, "1", ""));
        assert!(!token("wrong").derive_key("CA").verify(Prover::Client, "1", &proof));
        assert!(!token("right").derive_key("CA\nanother CA").verify(Prover::Client, "1", &proof));
        split_bootstrap_token(&key.agent_token()).expect("a bootstrap token");
    }
}
