//! Issues and verifies service account tokens (JWTs). `authn` checks the objects that their claims refer to.

mod claims;
mod external;
#[cfg(test)]
mod external_tests;
mod keys;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::entropy::Entropy;
use api_machinery::untrusted_json;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use offload::{Mutex, RwLock};
use pki::jwt::JwtSigner;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde::Deserialize;
use serde_json::{Value, json};
use small_code::CollectBTree;

pub use self::claims::{Claims, KubernetesClaim, Reference};
use self::external::ExternalSigner;
use self::keys::{Verifier, parse_private_key};

const MAX_TOKEN_BYTES: usize = 16 * 1024;
/// The tolerated clock skew, as upstream.
pub const LEEWAY_SECONDS: i64 = 60;
/// The lifetime that the ServiceAccount plugin requests for pods: one hour, and seven seconds to recognize it by.
pub const POD_TOKEN_SECONDS: i64 = 3607;
/// How long such a token is valid if its lifetime is extended.
const EXTENDED_SECONDS: i64 = 365 * 24 * 3600;

/// An unusable key or a rejected token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// There is no key of a kind that is supported.
    #[error("invalid service account key: {0}")]
    Key(String),
    /// The generator of random numbers failed.
    #[error("failed to sign a token")]
    Signing,
    /// Malformed, or not signed by a trusted key.
    #[error("invalid bearer token")]
    Invalid,
    /// Past its expiry.
    #[error("service account token has expired")]
    Expired,
    /// Before its start of validity.
    #[error("service account token is not valid yet")]
    NotYet,
    /// Issued for other audiences.
    #[error("token audiences {} is invalid for the target audiences {}", quote_list(.got), quote_list(.wanted))]
    Audience {
        /// The token's.
        got: Vec<String>,
        /// The accepted audiences.
        wanted: Vec<String>,
    },
}

/// A list as Go's `%q` prints it.
fn quote_list(items: &[String]) -> String {
    let quoted: Vec<String> = items.iter().map(|item| api_machinery::field::go_quote(item)).collect();
    format!("[{}]", quoted.join(" "))
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: String,
    #[serde(default)]
    crit: Option<Value>,
}

/// The size of one generation of the signature cache.
const SIGNATURE_CACHE_SIZE: usize = 2048;

/// The digests of tokens with a verified signature, since verification dominates the cost of a small request. It is
/// replaced with the keys, so entries stay valid; all other checks run on every use.
#[derive(Default)]
struct SignatureCache {
    young: BTreeMap<[u8; 32], Arc<Claims>>,
    /// The previous generation. A hit moves an entry back to the young one.
    old: BTreeMap<[u8; 32], Arc<Claims>>,
}

impl SignatureCache {
    fn find(&mut self, digest: &[u8; 32]) -> Option<Arc<Claims>> {
        if let Some(claims) = self.young.get(digest) {
            return Some(claims.clone());
        }
        let claims = self.old.remove(digest)?;
        self.add(*digest, claims.clone());
        Some(claims)
    }

    fn add(&mut self, digest: [u8; 32], claims: Arc<Claims>) {
        if self.young.len() >= SIGNATURE_CACHE_SIZE {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(digest, claims);
    }
}

/// The settings of service account tokens, besides the signing key.
#[derive(Clone)]
pub struct TokenOptions {
    /// The issuer of new tokens, then others that are accepted. Empty keeps the current one.
    pub issuers: Vec<String>,
    /// The audiences of this server. Empty for the issuers.
    pub audiences: Vec<String>,
    /// PEM files with further keys that verify tokens.
    pub keys: Vec<String>,
    /// Overrides the URL of the key set in the discovery document.
    pub jwks_uri: Option<String>,
    /// The maximum lifetime of a requested token.
    pub max_seconds: Option<i64>,
    /// Whether the tokens that are mounted into pods by default stay valid for a year.
    pub extends_pod_tokens: bool,
}

impl Default for TokenOptions {
    fn default() -> Self {
        Self {
            issuers: Vec::new(),
            audiences: Vec::new(),
            keys: Vec::new(),
            jwks_uri: None,
            max_seconds: None,
            extends_pod_tokens: true,
        }
    }
}

/// The cluster's own keys, which a rotation replaces while the server runs.
pub struct TokenKeys(RwLock<Arc<KeySet>>);

struct KeySet {
    /// `None` with an external signer.
    key: Option<JwtSigner>,
    /// That of the signing key first, then that of the next or the previous one.
    verifiers: Vec<Verifier>,
    signed: Mutex<SignatureCache>,
}

impl KeySet {
    fn new(pkcs8: &[u8], other: Option<&str>) -> Result<Arc<KeySet>, TokenError> {
        let (key, own) = parse_private_key(pkcs8)?;
        let mut verifiers = vec![own];
        if let Some(pem) = other {
            verifiers.extend(Verifier::all_from_pem(pem)?);
        }
        Ok(Arc::new(KeySet { key: Some(key), verifiers, signed: Mutex::default() }))
    }
}

impl TokenKeys {
    /// Signs with a private key in PKCS #8 (DER), and also accepts the key in the PEM text `other`.
    pub fn new(pkcs8: &[u8], other: Option<&str>) -> Result<Arc<TokenKeys>, TokenError> {
        Ok(Arc::new(TokenKeys(RwLock::new(KeySet::new(pkcs8, other)?))))
    }

    /// Replaces both keys. Tokens of a key that is dropped are rejected at once.
    pub fn replace(&self, pkcs8: &[u8], other: Option<&str>) -> Result<(), TokenError> {
        self.set(KeySet::new(pkcs8, other)?);
        Ok(())
    }

    fn set(&self, keys: Arc<KeySet>) {
        *self.0.write() = keys;
    }

    /// Whether a token was signed with the second key, going by its header.
    pub fn is_of_other_key(&self, token: &str) -> bool {
        let header = URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap_or_default()).unwrap_or_default();
        let header = untrusted_json::from_slice::<Header>(&header);
        header.is_ok_and(|header| self.get().verifiers[1..].iter().any(|other| other.kid == header.kid))
    }

    fn get(&self) -> Arc<KeySet> {
        self.0.read().clone()
    }
}

/// Signs and verifies service account tokens.
pub struct Tokens {
    keys: Arc<TokenKeys>,
    external: Option<ExternalSigner>,
    /// The keys of other issuers.
    other_issuer_keys: Vec<Verifier>,
    /// Never empty. The first issues tokens.
    issuers: Vec<String>,
    jwks_uri: Option<String>,
    max_seconds: Option<i64>,
    extends_pod_tokens: bool,
    audiences: Vec<String>,
    entropy: Entropy,
}

impl Tokens {
    /// Takes a private key in PKCS #8 (DER). `issuer` is the issuer of tokens, and their default audience.
    pub fn new(pkcs8: &[u8], issuer: &str, entropy: Entropy) -> Result<Tokens, TokenError> {
        Ok(Tokens::with_keys(TokenKeys::new(pkcs8, None)?, issuer, entropy))
    }

    /// Like [`Tokens::new`], with keys that may be replaced.
    pub fn with_keys(keys: Arc<TokenKeys>, issuer: &str, entropy: Entropy) -> Tokens {
        Tokens {
            keys,
            external: None,
            other_issuer_keys: Vec::new(),
            issuers: vec![issuer.to_owned()],
            jwks_uri: None,
            max_seconds: None,
            extends_pod_tokens: true,
            audiences: vec![issuer.to_owned()],
            entropy,
        }
    }

    /// Has tokens signed by the external signer at this Unix socket. The caller runs [`Tokens::follow_signer`].
    pub async fn with_signer(
        endpoint: &str,
        options: &TokenOptions,
        entropy: Entropy,
    ) -> anyhow::Result<Tokens> {
        let Some(issuer) = options.issuers.first() else { anyhow::bail!("no issuer is configured") };
        let signer = ExternalSigner::connect(endpoint).await?;
        let limit = signer.max_seconds;
        let max_seconds = options.max_seconds.unwrap_or(limit);
        anyhow::ensure!(
            max_seconds <= limit,
            "--service-account-max-token-expiration exceeds the signer's {limit}s"
        );

        let tokens = Tokens::with_keys(signer.keys.clone(), issuer, entropy).with_options(options)?;
        Ok(Tokens { external: Some(signer), max_seconds: Some(max_seconds), ..tokens })
    }

    /// Keeps the keys of an external signer current. Never returns.
    pub async fn follow_signer(&self) {
        match &self.external {
            Some(signer) => signer.follow_keys().await,
            None => std::future::pending().await,
        }
    }

    /// As [`Tokens::verify`], but an external signer is asked about an unknown key, which another server may have used.
    pub(crate) async fn verify_with_new_keys(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Arc<Claims>, TokenError> {
        let result = self.verify(token, audiences, now);
        if matches!(result, Err(TokenError::Invalid))
            && let Some(signer) = &self.external
            && let Some(id) = self.claimed_key_id(token)
        {
            Box::pin(signer.learn_key(&id)).await;
            return self.verify(token, audiences, now);
        }
        result
    }

    /// The key ID of a token that names one of this cluster's issuers. Nothing is verified.
    fn claimed_key_id(&self, token: &str) -> Option<String> {
        if token.len() > MAX_TOKEN_BYTES {
            return None;
        }
        let mut parts = token.split('.').map_while(|part| URL_SAFE_NO_PAD.decode(part).ok());
        let header: Header = untrusted_json::from_slice(&parts.next()?).ok()?;
        Claims::read(&parts.next()?, &self.issuers, &self.audiences)?;
        Some(header.kid)
    }

    /// With the first private key of a PEM file.
    pub fn from_pem(pem: &str, issuer: &str, entropy: Entropy) -> Result<Tokens, TokenError> {
        let key =
            trust::pem::private_key(pem.as_bytes()).map_err(|error| TokenError::Key(error.to_string()))?;
        Tokens::new(key.secret_der(), issuer, entropy)
    }

    /// Also accepts tokens signed with the keys in this PEM file: public keys, certificates or private keys.
    pub fn trust(&mut self, pem: &str) -> Result<(), TokenError> {
        for key in Verifier::all_from_pem(pem)? {
            if !self.other_issuer_keys.iter().any(|known| known.kid == key.kid) {
                self.other_issuer_keys.push(key);
            }
        }
        Ok(())
    }

    /// Checks that [`Tokens::trust`] would accept a PEM file.
    pub fn check_keys(pem: &str) -> Result<(), TokenError> {
        Verifier::all_from_pem(pem).map(drop)
    }

    /// Applies the settings.
    pub fn with_options(mut self, options: &TokenOptions) -> Result<Tokens, TokenError> {
        for pem in &options.keys {
            self.trust(pem)?;
        }

        if !options.issuers.is_empty() {
            self.issuers.clone_from(&options.issuers);
        }
        let audiences = if options.audiences.is_empty() { &self.issuers } else { &options.audiences };
        self.audiences.clone_from(audiences);

        Ok(Tokens {
            jwks_uri: options.jwks_uri.clone(),
            max_seconds: options.max_seconds,
            extends_pod_tokens: options.extends_pod_tokens,
            ..self
        })
    }

    /// The lifetime of a token that is requested for `seconds`.
    pub fn lifetime(&self, seconds: i64) -> i64 {
        seconds.min(self.max_seconds.unwrap_or(i64::MAX))
    }

    /// The lifetime of an extended token. Upstream exceeds the maximum here, but an administrator who set one relies on it.
    pub fn extended_seconds(&self) -> i64 {
        self.max_seconds.map_or(EXTENDED_SECONDS, |max| max.min(EXTENDED_SECONDS))
    }

    /// Whether a token that is bound to a pod gets [`Tokens::extended_seconds`], for programs that read it
    /// only once. Only this server accepts such a token, and it checks that the pod still exists.
    pub fn extends_pod_token(&self, seconds: i64, audiences: &[String]) -> bool {
        self.extends_pod_tokens
            && seconds == POD_TOKEN_SECONDS
            && audiences.iter().all(|audience| self.audiences.contains(audience))
    }

    /// With a random key that is lost with the process, for tests and simulations.
    pub fn ephemeral(issuer: &str, entropy: Entropy) -> Result<Tokens, TokenError> {
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new())
            .map_err(|_| TokenError::Signing)?;
        Tokens::new(document.as_ref(), issuer, entropy)
    }

    /// All trusted keys, each once.
    fn verifiers<'a>(&'a self, keys: &'a KeySet) -> impl Iterator<Item = &'a Verifier> {
        let is_new = |key: &&Verifier| keys.verifiers.iter().all(|own| own.kid != key.kid);
        keys.verifiers.iter().chain(self.other_issuer_keys.iter().filter(is_new))
    }

    /// The issuer.
    pub fn issuer(&self) -> &str {
        &self.issuers[0]
    }

    /// The audiences of this server.
    pub fn audiences(&self) -> &[String] {
        &self.audiences
    }

    /// A token with these claims; issuer and id are filled in.
    pub(crate) async fn issue(&self, claims: Claims) -> anyhow::Result<String> {
        match &self.external {
            Some(signer) => signer.sign(&self.complete_claims(claims)?).await,
            None => Ok(self.sign(claims)?),
        }
    }

    fn complete_claims(&self, mut claims: Claims) -> Result<String, TokenError> {
        claims.iss.clone_from(&self.issuers[0]);
        claims.jti = self.entropy.uuid();
        crate::types::telemetry::annotate(
            "authentication.kubernetes.io/issued-credential-id",
            &format!("JTI={}", claims.jti),
        );
        serde_json::to_string(&claims).map_err(|_| TokenError::Signing)
    }

    /// Issues a token with this server's own key.
    pub fn sign(&self, claims: Claims) -> Result<String, TokenError> {
        let keys = self.keys.get();
        let header = json!({"alg": keys.verifiers[0].algorithm, "kid": keys.verifiers[0].kid});
        let key = keys.key.as_ref().ok_or(TokenError::Signing)?;
        key.sign(&header.to_string(), &self.complete_claims(claims)?).map_err(|_| TokenError::Signing)
    }

    /// The claims of a token that this cluster signed, valid at `now` for one of `audiences`. The bound object is not checked.
    pub fn verify(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Arc<Claims>, TokenError> {
        let claims = self.verify_signature_cached(token).ok_or(TokenError::Invalid)?;

        let now = now.as_second();
        if now - LEEWAY_SECONDS > claims.exp {
            return Err(TokenError::Expired);
        }
        if now + LEEWAY_SECONDS < claims.nbf {
            return Err(TokenError::NotYet);
        }
        if !claims.aud.iter().any(|audience| audiences.contains(audience)) {
            return Err(TokenError::Audience { got: claims.aud.clone(), wanted: audiences.to_vec() });
        }
        Ok(claims)
    }

    /// The claims, if algorithm, key, signature and issuer are valid or the token is in the signature cache.
    fn verify_signature_cached(&self, token: &str) -> Option<Arc<Claims>> {
        if token.len() > MAX_TOKEN_BYTES {
            return None;
        }

        let digest = ring::digest::digest(&ring::digest::SHA256, token.as_bytes());
        let digest = <[u8; 32]>::try_from(digest.as_ref()).ok()?;
        let keys = self.keys.get();
        if let Some(claims) = keys.signed.lock().find(&digest) {
            return Some(claims);
        }

        let claims = Arc::new(self.verify_signature(&keys, token)?);
        keys.signed.lock().add(digest, claims.clone());
        Some(claims)
    }

    fn verify_signature(&self, keys: &KeySet, token: &str) -> Option<Claims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header: Header = untrusted_json::from_slice(&URL_SAFE_NO_PAD.decode(header).ok()?).ok()?;
        // RFC 7515: a token with critical extensions that the verifier does not implement is invalid.
        if header.crit.is_some() {
            return None;
        }

        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        // Other issuers may use other key IDs; all keys are tried then.
        let named = self.verifiers(keys).find(|verifier| verifier.kid == header.kid);
        let has_signed = |verifier: &Verifier| verifier.has_signed(&header.alg, signed, &signature);
        let is_signed = match named {
            Some(verifier) => has_signed(verifier),
            None => self.verifiers(keys).any(has_signed),
        };
        if !is_signed {
            return None;
        }

        Claims::read(&URL_SAFE_NO_PAD.decode(claims).ok()?, &self.issuers, &self.audiences)
    }

    /// The public keys as a JWKS document.
    pub fn jwks(&self) -> Value {
        let keys = self.keys.get();
        let published = self.verifiers(&keys).filter(|key| key.is_published);
        json!({"keys": published.map(|key| &key.jwk).collect::<Vec<_>>()})
    }

    /// The public key as PEM.
    pub fn public_key_pem(&self) -> String {
        self.keys.get().verifiers[0].to_pem()
    }

    /// The discovery document.
    pub fn openid_configuration(&self) -> Value {
        let keys = self.keys.get();
        let algorithms: BTreeSet<&str> =
            self.verifiers(&keys).filter(|key| key.is_published).map(|key| key.algorithm).collect_btree();

        json!({
            "issuer": self.issuer(),
            "jwks_uri": self.jwks_uri.clone().unwrap_or_else(|| format!("{}/openid/v1/jwks", self.issuer())),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": algorithms,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

    #[test]
    fn an_extended_token_keeps_the_maximum_lifetime() {
        for (max_seconds, expected) in [(None, EXTENDED_SECONDS), (Some(7200), 7200)] {
            let options = TokenOptions { max_seconds, ..TokenOptions::default() };
            let tokens = Tokens::ephemeral(ISSUER, Entropy::seeded(1)).expect("a key");
            assert_eq!(tokens.with_options(&options).expect("valid").extended_seconds(), expected);
        }
    }

    fn claims() -> Claims {
        Claims {
            aud: vec![ISSUER.to_owned()],
            exp: 4600,
            iat: 1000,
            nbf: 1000,
            sub: "s".to_owned(),
            ..Claims::default()
        }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a time")
    }

    fn segments(header: &Value, claims: &Claims) -> String {
        let claims = serde_json::to_string(claims).expect("claims");
        format!("{}.{}", URL_SAFE_NO_PAD.encode(header.to_string()), URL_SAFE_NO_PAD.encode(claims))
    }

    #[test]
    fn audience_and_lifetime_are_checked() {
        let tokens = Tokens::ephemeral(ISSUER, Entropy::seeded(1)).expect("a key");
        let token = tokens.sign(claims()).expect("a token");
        let own = tokens.audiences();
        let found = tokens.verify(&token, own, at(2000)).expect("good");
        assert_eq!((found.iss.as_str(), found.sub.as_str(), found.jti.len()), (ISSUER, "s", 36));
        assert_eq!(tokens.verify(&token, own, at(4661)), Err(TokenError::Expired));
        assert_eq!(tokens.verify(&token, own, at(900)), Err(TokenError::NotYet));
        let error =
            tokens.verify(&token, &["a".to_owned(), "b".to_owned()], at(2000)).expect_err("other audiences");
        assert!(error.to_string().ends_with(r#"for the target audiences ["a" "b"]"#), "{error}");
        let other = Tokens::ephemeral(ISSUER, Entropy::seeded(1)).expect("a key");
        assert_eq!(other.verify(&token, own, at(2000)), Err(TokenError::Invalid), "signed with another key");
    }

    #[test]
    fn the_signature_cache_is_bounded_and_evicts_unused_entries() {
        let digest = |number: usize| {
            let mut digest = [0; 32];
            digest[..8].copy_from_slice(&number.to_be_bytes());
            digest
        };
        let mut signed = SignatureCache::default();
        for number in 0..5 * SIGNATURE_CACHE_SIZE {
            signed.add(digest(number), Arc::new(Claims::default()));
            assert!(signed.find(&digest(0)).is_some(), "asked for all the time");
            assert!(signed.young.len() + signed.old.len() <= 2 * SIGNATURE_CACHE_SIZE);
        }
        assert!(signed.find(&digest(1)).is_none());
    }

    #[test]
    fn previous_keys_are_trusted_while_configured() {
        let old = Tokens::ephemeral(ISSUER, Entropy::seeded(1)).expect("a key");
        let token = old.sign(claims()).expect("a token");
        let mut new = Tokens::ephemeral(ISSUER, Entropy::seeded(2)).expect("a key");
        let own = new.audiences().to_owned();
        assert_eq!(new.verify(&token, &own, at(2000)), Err(TokenError::Invalid));
        new.trust(&old.public_key_pem()).expect("a public key");
        new.verify(&token, &own, at(2000)).expect("good");
        let both = format!("{}{}", old.public_key_pem(), new.public_key_pem());
        new.trust(&both).expect("known already");
        new.trust(&format!("\u{feff}{}", both.replace("-\n-", "--"))).expect("files that were joined");
        assert_eq!(new.jwks()["keys"].as_array().map(Vec::len), Some(2));
        assert_eq!(new.jwks()["keys"][0]["kid"], new.keys.get().verifiers[0].kid, "our own comes first");
        // A known key ID alone does not make a signature valid.
        let forged = Tokens::ephemeral(ISSUER, Entropy::seeded(3)).expect("a key");
        let mut keys = forged.keys.0.write();
        Arc::get_mut(&mut keys).expect("not shared").verifiers[0]
            .kid
            .clone_from(&old.keys.get().verifiers[0].kid);
        drop(keys);
        let forged = forged.sign(claims()).expect("a token");
        assert_eq!(new.verify(&forged, &own, at(2000)), Err(TokenError::Invalid));
        let rsa = "-----BEGIN PUBLIC KEY-----\nMFwwDQYJKoZIhvcNAQEBBQADSwAwSAJB\n-----END PUBLIC KEY-----\n";
        for (pem, words) in [("", "no key"), (rsa, "P-256"), ("-----BEGIN PUBLIC KEY-----\n!", "")] {
            let error = new.trust(pem).expect_err("refused").to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn the_header_cannot_choose_the_algorithm() {
        let tokens = Tokens::ephemeral(ISSUER, Entropy::seeded(1)).expect("a key");
        let own = tokens.audiences();
        let mut claims = claims();
        claims.iss = ISSUER.to_owned();
        let kid = tokens.keys.get().verifiers[0].kid.clone();
        let good = tokens.sign(claims.clone()).expect("a token");
        let (_, signature) = good.rsplit_once('.').expect("three parts");
        let pem = tokens.public_key_pem();
        let hs256 = segments(&json!({"alg": "HS256", "kid": kid}), &claims);
        let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, pem.as_bytes());
        let tag = URL_SAFE_NO_PAD.encode(ring::hmac::sign(&secret, hs256.as_bytes()));
        let forged = [
            format!("{}.", segments(&json!({"alg": "none"}), &claims)),
            format!("{}.", segments(&json!({"alg": "ES256", "kid": kid}), &claims)),
            format!("{}.{signature}", segments(&json!({"alg": "none", "kid": kid}), &claims)),
            format!("{hs256}.{tag}"),
            format!("{}.{signature}", segments(&json!({"alg": "ES256", "kid": kid, "x": 1}), &claims)),
            good[..good.len() - 2].to_owned(),
            String::new(),
            "..".to_owned(),
            "a".repeat(MAX_TOKEN_BYTES + 1),
        ];
        for token in forged {
            assert_eq!(tokens.verify(&token, own, at(2000)), Err(TokenError::Invalid), "{token:.80}");
        }
        let signed = |header: &Value| {
            let claims = serde_json::to_string(&claims).expect("claims");
            tokens
                .keys
                .get()
                .key
                .as_ref()
                .expect("a key")
                .sign(&header.to_string(), &claims)
                .expect("a signature")
        };
        // A valid signature under an unexpected header is rejected too.
        for header in [
            json!({"alg": "none", "kid": kid}),
            json!({"alg": "HS256", "kid": kid}),
            json!({"alg": "ES256", "kid": kid, "crit": ["exp"]}),
        ] {
            assert_eq!(tokens.verify(&signed(&header), own, at(2000)), Err(TokenError::Invalid), "{header}");
        }
        let renamed = signed(&json!({"alg": "ES256", "kid": "other"}));
        tokens.verify(&renamed, own, at(2000)).expect("what a key is called does not matter");
        tokens.verify(&good, own, at(2000)).expect("the good one is good");
    }

    #[test]
    fn public_documents() {
        let tokens = Tokens::ephemeral(ISSUER, Entropy::seeded(1)).expect("a key");
        let key = &tokens.jwks()["keys"][0];
        assert_eq!((key["kty"].as_str(), key["alg"].as_str()), (Some("EC"), Some("ES256")));
        assert_eq!(key["x"].as_str().map(str::len), Some(43));
        assert_eq!(tokens.openid_configuration()["jwks_uri"], format!("{ISSUER}/openid/v1/jwks"));
        assert!(Tokens::new(b"no key", ISSUER, Entropy::seeded(1)).is_err());
    }

    /// A private key of 2048 bits as openssl writes it, and its public one.
    const RSA: &str = include_str!("rsa_for_tests.pem");

    #[test]
    fn keys_from_files() {
        let made = |algorithm| rcgen::KeyPair::generate_for(algorithm).expect("a key").serialize_pem();
        let p256 = made(&rcgen::PKCS_ECDSA_P256_SHA256);
        let p384 = made(&rcgen::PKCS_ECDSA_P384_SHA384);
        for (pem, algorithm) in [(&*p256, "ES256"), (&*p384, "ES384"), (RSA, "RS256")] {
            let [first, mut again] =
                [1, 2].map(|seed| Tokens::from_pem(pem, ISSUER, Entropy::seeded(seed)).expect("a key"));
            let token = first.sign(claims()).expect("a token");
            again.verify(&token, again.audiences(), at(2000)).expect("the same key elsewhere");
            again.trust(pem).expect("a key");
            again.trust(&first.public_key_pem()).expect("a key");
            assert_eq!(again.jwks()["keys"].as_array().map(Vec::len), Some(1), "all is one key");
            assert_eq!(
                again.openid_configuration()["id_token_signing_alg_values_supported"],
                json!([algorithm])
            );
            let mut other = Tokens::ephemeral(ISSUER, Entropy::seeded(3)).expect("a key");
            other.trust(&first.public_key_pem()).expect("a key");
            other.verify(&token, other.audiences(), at(2000)).expect("a trusted key");
            // The same signature under a header that names another algorithm.
            let (_, rest) = token.split_once('.').expect("three parts");
            let header = URL_SAFE_NO_PAD
                .encode(json!({"alg": "HS256", "kid": first.keys.get().verifiers[0].kid}).to_string());
            let forged = other.verify(&format!("{header}.{rest}"), other.audiences(), at(2000));
            assert_eq!(forged, Err(TokenError::Invalid), "{algorithm}");
        }
        let refused = |pem: &str| Tokens::from_pem(pem, ISSUER, Entropy::seeded(1)).err().expect("refused");
        assert!(refused(&made(&rcgen::PKCS_ED25519)).to_string().contains("P-256"));
        assert!(refused("no key").to_string().contains("no PEM private key"));
    }

    #[test]
    fn legacy_tokens_are_for_this_server_and_do_not_expire() {
        let tokens = Tokens::from_pem(RSA, ISSUER, Entropy::seeded(1)).expect("a key");
        let account = "kubernetes.io/serviceaccount";
        let claims = |issuer: &str| {
            let claims = json!({
                "iss": issuer, "sub": "system:serviceaccount:ns:robot", format!("{account}/namespace"): "ns",
                format!("{account}/secret.name"): "robot-token", format!("{account}/service-account.name"): "robot",
                format!("{account}/service-account.uid"): "7",
            });
            let header = json!({"alg": "RS256", "kid": tokens.keys.get().verifiers[0].kid}).to_string();
            tokens
                .keys
                .get()
                .key
                .as_ref()
                .expect("a key")
                .sign(&header, &claims.to_string())
                .expect("a signature")
        };
        let token = claims("kubernetes/serviceaccount");
        let read = tokens.verify(&token, tokens.audiences(), at(i64::from(u32::MAX))).expect("good");
        assert_eq!(read.legacy_secret_name(), Some("robot-token"));
        let account = &read.kubernetes.serviceaccount;
        assert_eq!((&*read.kubernetes.namespace, &*account.name, &*account.uid), ("ns", "robot", "7"));
        let vault = tokens.verify(&token, &["vault".to_owned()], at(2000));
        assert!(matches!(vault, Err(TokenError::Audience { .. })), "{vault:?}");
        for issuer in [ISSUER, "kubernetes"] {
            let refused = tokens.verify(&claims(issuer), tokens.audiences(), at(2000));
            assert_eq!(refused, Err(TokenError::Invalid), "{issuer}");
        }
    }
}
