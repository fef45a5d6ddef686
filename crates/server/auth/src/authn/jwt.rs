//! Parses JSON Web Tokens and key sets, and verifies signatures. Pure.

use anyhow::{Context as _, Result, bail};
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
        let object = |part: &str| {
            serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(part).ok()?).ok().filter(Value::is_object)
        };
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        Some(Jwt { claims: object(claims)?, header: object(header)?, signed, signature })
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
        let time = |seconds: f64| {
            Timestamp::from_second(seconds as i64).unwrap_or(if seconds < 0.0 {
                Timestamp::MIN
            } else {
                Timestamp::MAX
            })
        };
        let expiry = time(self.time_claim("exp")?.context("oidc: token is expired (it has no exp claim)")?);
        if expiry < now {
            bail!("oidc: token is expired (Token Expiry: {expiry})");
        }
        match self.time_claim("nbf")? {
            Some(start) if time(start - LEEWAY) > now => {
                bail!("oidc: current time {now} before the nbf (not before) time: {}", time(start))
            }
            _ => Ok(expiry),
        }
    }

    /// Some providers write times as strings.
    fn time_claim(&self, name: &str) -> Result<Option<f64>> {
        let Some(claim) = self.claims.get(name).filter(|claim| !claim.is_null()) else { return Ok(None) };
        let seconds =
            claim.as_f64().or_else(|| claim.as_str()?.parse().ok()).filter(|seconds| seconds.is_finite());
        seconds.map(Some).with_context(|| format!("oidc: failed to unmarshal claims: {name} is not a number"))
    }

    pub fn check_header(&self, algorithms: &[String]) -> Result<()> {
        let algorithm = self.algorithm();
        if !algorithms.iter().any(|allowed| allowed == algorithm) {
            let expected = go_list(algorithms);
            bail!("oidc: id token signed with unsupported algorithm, expected {expected} got {algorithm:?}");
        }
        match self.header.get("crit") {
            Some(_) => bail!("oidc: malformed jwt: critical header parameters are not supported"),
            None => Ok(()),
        }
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

impl Key {
    /// The signing keys of supported types in a key set. `None` if the document is not a key set.
    pub fn from_key_set(set: &Value) -> Option<Vec<Key>> {
        Some(set["keys"].as_array()?.iter().filter_map(Key::from_jwk).take(MAX_KEYS).collect())
    }

    fn from_jwk(jwk: &Value) -> Option<Key> {
        let text = |name: &str| jwk[name].str_or_empty();
        // Providers differ in padding and in leading zeros.
        let number = |name: &str| {
            let bytes = URL_SAFE_NO_PAD.decode(text(name).trim_end_matches('=')).ok()?;
            Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<u8>>())
        };
        let point = |size: usize| {
            let mut point = vec![4];
            for coordinate in [number("x")?, number("y")?] {
                point.resize(point.len() + size.checked_sub(coordinate.len())?, 0);
                point.extend(coordinate);
            }
            Some(point)
        };
        let material = match (text("kty"), text("crv")) {
            _ if text("use") == "enc" => return None,
            ("RSA", _) => {
                Material::Rsa { modulus: number("n").filter(|n| n.len() >= 256)?, exponent: number("e")? }
            }
            ("EC", "P-256") => Material::P256(point(32)?),
            ("EC", "P-384") => Material::P384(point(48)?),
            _ => return None,
        };
        Some(Key { id: text("kid").to_owned(), material })
    }
}

/// Go's `%q` of a list.
pub fn go_list<T: AsRef<str>>(list: &[T]) -> String {
    format!("[{}]", list.iter().map(|item| format!("{:?}", item.as_ref())).collect::<Vec<_>>().join(" "))
}
