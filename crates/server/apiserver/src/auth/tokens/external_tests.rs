//! Tokens from an external signer on a real socket.

use std::future::ready;
use std::time::Duration;

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::{Signature, SigningKey};
use rustls::sign::public_key_to_spki;
use rustls_pki_types::alg_id::ECDSA_P521;
use tokio::net::UnixListener;

use super::external::*;
use super::*;

/// Keys are numbered. Number 9 is excluded from discovery.
struct Script {
    listed: Vec<u8>,
    signing: u8,
    header: Value,
}

fn private_key(number: u8) -> SigningKey {
    let mut scalar = [0; 66];
    scalar[65] = number;
    SigningKey::from_slice(&scalar).expect("a scalar")
}

fn public_key(number: u8) -> Key {
    let point = private_key(number).verifying_key().to_sec1_point(false);
    Key {
        id: number.to_string(),
        der: public_key_to_spki(&ECDSA_P521, point).to_vec(),
        exclude_from_oidc_discovery: number == 9,
    }
}

fn header(key: u8) -> Value {
    json!({"alg": "ES512", "kid": key.to_string(), "typ": "JWT"})
}

struct Signer {
    endpoint: String,
    script: Arc<Mutex<Script>>,
}

impl Signer {
    fn start() -> Signer {
        let script = Arc::new(Mutex::new(Script { listed: vec![1, 9], signing: 1, header: header(1) }));
        let for_keys = script.clone();
        let for_signing = script.clone();
        let service = grpc::Service::default()
            .unary(METADATA, |()| ready(Ok(MetadataResponse { max_token_expiration_seconds: 7200 })))
            .unary(FETCH_KEYS, move |()| {
                let keys = for_keys.lock().listed.iter().copied().map(public_key).collect();
                ready(Ok(KeysResponse { keys, refresh_hint_seconds: 1 }))
            })
            .unary(SIGN, move |SignRequest { claims }| {
                let script = for_signing.lock();
                let header = URL_SAFE_NO_PAD.encode(script.header.to_string());
                let signature: Signature =
                    private_key(script.signing).sign(format!("{header}.{claims}").as_bytes());
                ready(Ok(SignResponse { header, signature: URL_SAFE_NO_PAD.encode(signature.to_bytes()) }))
            });

        let name = Entropy::from_os().uuid();
        #[expect(clippy::disallowed_methods, reason = "the signer ends with the test's runtime")]
        tokio::spawn(grpc::serve(UnixListener::bind(format!("\0{name}")).expect("a socket"), service));
        Signer { endpoint: format!("@{name}"), script }
    }

    fn set(&self, listed: &[u8], signing: u8, header: Value) {
        *self.script.lock() = Script { listed: listed.to_vec(), signing, header };
    }

    async fn connect(&self, max_seconds: Option<i64>) -> anyhow::Result<Tokens> {
        let options = TokenOptions { issuers: vec!["a".to_owned()], max_seconds, ..TokenOptions::default() };
        Tokens::with_signer(&self.endpoint, &options, Entropy::seeded(1)).await
    }
}

fn claims() -> Claims {
    Claims { aud: vec!["a".to_owned()], exp: 600, ..Claims::default() }
}

#[tokio::test]
async fn an_external_signer_issues_tokens_and_rotates_its_keys() {
    let signer = Signer::start();
    let first = signer.connect(None).await.expect("a signer");
    let second = signer.connect(None).await.expect("a signer");
    let now = Timestamp::UNIX_EPOCH;
    assert_eq!([first.lifetime(100_000), first.extended_seconds()], [7200, 7200]);
    assert_eq!(first.jwks()["keys"][0]["kid"], "1");
    assert_eq!(first.jwks()["keys"][1], Value::Null);

    let old = first.issue(claims()).await.expect("a token");
    signer.set(&[1, 2], 2, header(2));
    let new = first.issue(claims()).await.expect("a token");
    for token in [&old, &new] {
        let verified = second.verify_with_new_keys(token, second.audiences(), now).await;
        assert_eq!(verified.expect("valid").iss, "a");
    }

    signer.set(&[2], 2, header(2));
    let revoked = async {
        while second.verify(&old, second.audiences(), now).is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = second.follow_signer() => panic!("it never returns"),
        result = tokio::time::timeout(Duration::from_secs(60), revoked) => result.expect("the key is dropped"),
    }
}

#[tokio::test]
async fn faults_of_an_external_signer_are_errors() {
    let signer = Signer::start();
    let tokens = signer.connect(None).await.expect("a signer");
    for (key, header, expected) in [
        (2, header(1), "the signature is not that of"),
        (2, header(2), "does not list the key"),
        (9, header(9), "excluded from OIDC discovery"),
        (1, json!({"alg": "none", "kid": "1", "typ": "JWT"}), "the signature is not that of"),
        (1, json!({"alg": "ES512", "kid": "1", "typ": "JOSE"}), "not JWT"),
        (1, json!({"alg": "ES512", "kid": "1", "typ": "JWT", "cty": "x"}), "invalid header"),
    ] {
        signer.set(&[1, 9], key, header);
        let error = tokens.issue(claims()).await.expect_err(expected);
        assert!(error.to_string().contains(expected), "{error:#}");
    }

    let error = signer.connect(Some(7201)).await.err().expect("too long");
    assert!(error.to_string().contains("exceeds the signer's 7200s"), "{error:#}");
    signer.set(&[], 1, header(1));
    assert_eq!(signer.connect(None).await.err().expect("no keys").to_string(), "the signer has no keys");
}
