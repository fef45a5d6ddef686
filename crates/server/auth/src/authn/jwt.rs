//! Parses JSON Web Tokens and key sets, and verifies signatures. Pure.

use anyhow::{Context as _, Result, bail};
use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

use super::mapping::string_list_claim;

/// The supported signing algorithms. Upstream also has ES512, which ring lacks.
pub const ALGORITHMS: [&str; 8] = ["ES256", "ES384", "PS256", "PS384", "PS512", "RS256", "RS384", "RS512"];
/// The tolerated clock skew for `nbf`, in seconds. As upstream, there is none for `exp`.
const LEEWAY: f64 = 60.0;
/// Further keys of a set are ignored.
const MAX_KEYS: usize = 256;
const MIN_RSA_MODULUS_BYTES: usize = 256;

/// A token whose signature has not been verified.
pub struct Jwt<'a> {
    pub claims: Value,
    header: Value,
    signed: &'a str,
    signature: Vec<u8>,
}

/// A public key of a provider.
#[derive(PartialEq)]
pub struct Key {
    id: String,
    material: Material,
}

#[derive(PartialEq)]
enum Material {
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// An uncompressed point.
    P256(Vec<u8>),
    P384(Vec<u8>),
}

impl Jwt<'_> {
    /// `None` if the token is not a JWT in compact form.
    pub fn parse(token: &str) -> Option<Jwt<'_>> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        Some(Jwt { claims: decode_object(claims)?, header: decode_object(header)?, signed, signature })
    }

    pub fn issuer(&self) -> &str {
        match self.claims["iss"].str_or_empty() {
            // Google leaves out the scheme in some tokens.
            "accounts.google.com" => "https://accounts.google.com",
            issuer => issuer,
        }
    }

    fn algorithm(&self) -> &str {
        self.header["alg"].str_or_empty()
    }

    /// Checks the audience and the validity period, and returns the expiry.
    pub fn check_claims(&self, audiences: &[String], now: Timestamp) -> Result<Timestamp> {
        let found = string_list_claim(&self.claims["aud"])
            .context("oidc: failed to unmarshal claims: aud is not a list of strings")?;
        if !audiences.iter().any(|audience| found.contains(&audience.as_str())) {
            match audiences {
                [only] => bail!("oidc: expected audience {only:?} got {}", go_list(&found)),
                several => bail!("oidc: expected audience in {} got {}", go_list(several), go_list(&found)),
            }
        }

        let expiry_seconds =
            self.time_claim("exp")?.context("oidc: token is expired (it has no exp claim)")?;
        let expiry = saturating_timestamp(expiry_seconds);
        if expiry < now {
            bail!("oidc: token is expired (Token Expiry: {expiry})");
        }

        if let Some(start) = self.time_claim("nbf")?
            && saturating_timestamp(start - LEEWAY) > now
        {
            let not_before = saturating_timestamp(start);
            bail!("oidc: current time {now} before the nbf (not before) time: {not_before}");
        }
        Ok(expiry)
    }

    /// Some providers write times as strings.
    fn time_claim(&self, name: &str) -> Result<Option<f64>> {
        let seconds = match &self.claims[name] {
            Value::Null => return Ok(None),
            Value::String(text) => text.parse().ok(),
            other => other.as_f64(),
        };
        if !seconds.is_some_and(f64::is_finite) {
            bail!("oidc: failed to unmarshal claims: {name} is not a number");
        }
        Ok(seconds)
    }

    pub fn check_header(&self, algorithms: &[String]) -> Result<()> {
        let algorithm = self.algorithm();
        if !algorithms.iter().any(|allowed| allowed == algorithm) {
            let expected = go_list(algorithms);
            bail!("oidc: id token signed with unsupported algorithm, expected {expected} got {algorithm:?}");
        }
        if self.header.get("crit").is_some() {
            bail!("oidc: malformed jwt: critical header parameters are not supported");
        }
        Ok(())
    }

    /// Whether the key that the header names has signed it, or any key if it names none.
    pub fn is_signed_by(&self, keys: &[Key]) -> bool {
        let id = self.header["kid"].str_or_empty();
        keys.iter().any(|key| (id.is_empty() || key.id == id) && self.verify(&key.material))
    }

    fn verify(&self, key: &Material) -> bool {
        let message = self.signed.as_bytes();
        let signed = self.signature.as_slice();
        let ecdsa = |algorithm: &'static signature::EcdsaVerificationAlgorithm, point: &[u8]| {
            UnparsedPublicKey::new(algorithm, point).verify(message, signed).is_ok()
        };

        match (key, self.algorithm()) {
            (Material::P256(point), "ES256") => ecdsa(&signature::ECDSA_P256_SHA256_FIXED, point),
            (Material::P384(point), "ES384") => ecdsa(&signature::ECDSA_P384_SHA384_FIXED, point),
            (Material::Rsa { modulus, exponent }, algorithm) => {
                let parameters = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                let key = RsaPublicKeyComponents { n: modulus.as_slice(), e: exponent.as_slice() };
                key.verify(parameters, message, signed).is_ok()
            }
            _ => false,
        }
    }
}

fn decode_object(part: &str) -> Option<Value> {
    let json = URL_SAFE_NO_PAD.decode(part).ok()?;
    untrusted_json::from_slice(&json).ok().filter(Value::is_object)
}

fn saturating_timestamp(seconds: f64) -> Timestamp {
    let nearest_limit = if seconds < 0.0 { Timestamp::MIN } else { Timestamp::MAX };
    Timestamp::from_second(seconds as i64).unwrap_or(nearest_limit)
}

impl Key {
    /// The signing keys of supported types in a key set. `None` if the document is not a key set.
    pub fn from_key_set(set: &Value) -> Option<Vec<Key>> {
        Some(set["keys"].as_array()?.iter().filter_map(Key::from_jwk).take(MAX_KEYS).collect())
    }

    fn from_jwk(jwk: &Value) -> Option<Key> {
        if jwk["use"] == "enc" {
            return None;
        }

        let material = match (jwk["kty"].str_or_empty(), jwk["crv"].str_or_empty()) {
            ("RSA", _) => {
                let modulus = decode_number(&jwk["n"])?;
                if modulus.len() < MIN_RSA_MODULUS_BYTES {
                    return None;
                }
                Material::Rsa { modulus, exponent: decode_number(&jwk["e"])? }
            }
            ("EC", "P-256") => Material::P256(decode_point(jwk, 32)?),
            ("EC", "P-384") => Material::P384(decode_point(jwk, 48)?),
            _ => return None,
        };
        Some(Key { id: jwk["kid"].str_or_empty().to_owned(), material })
    }
}

/// A big-endian number of a JWK. Providers differ in padding and in leading zeros, so both are removed.
fn decode_number(field: &Value) -> Option<Vec<u8>> {
    let bytes = URL_SAFE_NO_PAD.decode(field.str_or_empty().trim_end_matches('=')).ok()?;
    Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect())
}

/// The point of a JWK in the uncompressed form of SEC 1, which ring expects.
fn decode_point(jwk: &Value, coordinate_bytes: usize) -> Option<Vec<u8>> {
    const UNCOMPRESSED: u8 = 4;

    let mut point = vec![UNCOMPRESSED];
    for name in ["x", "y"] {
        let coordinate = decode_number(&jwk[name])?;
        let leading_zeros = coordinate_bytes.checked_sub(coordinate.len())?;
        point.resize(point.len() + leading_zeros, 0);
        point.extend(coordinate);
    }
    Some(point)
}

/// Go's `%q` of a list.
pub fn go_list<T: AsRef<str>>(list: &[T]) -> String {
    format!("[{}]", list.iter().map(|item| format!("{:?}", item.as_ref())).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_token_with_the_reserved_key_is_not_parsed() {
        let token = |key: &str| {
            let part = URL_SAFE_NO_PAD.encode(json!({key: "{}"}).to_string());
            format!("{part}.{part}.")
        };

        assert!(Jwt::parse(&token("sub")).is_some());
        assert!(Jwt::parse(&token(untrusted_json::RESERVED_KEY)).is_none());
    }
}
