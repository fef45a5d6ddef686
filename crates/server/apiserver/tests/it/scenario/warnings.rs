//! Warnings about valid objects: the requests in `warnings.txt`, and TLS Secrets.

use http::Request;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519};
use serde_json::json;

use crate::fixture::{Fixture, read};

/// The warnings of a request that must succeed, without those about what Skiff does not support.
async fn warnings(fixture: &Fixture, method: &str, path: &str, body: &str) -> Vec<String> {
    let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let request = Request::builder().method(method).uri(path).header("content-type", media);
    let response = fixture.call(request.body(body.to_owned().into()).expect("a request")).await;
    let headers = response.headers().get_all("warning").iter();
    let texts = headers.map(|header| serde_json::from_slice::<String>(&header.as_bytes()["299 - ".len()..]));
    let texts =
        texts.map(|text| text.expect("a quoted text")).filter(|text| !text.contains("Skiff")).collect();
    let (code, status) = read(response).await;
    assert!(code < 300, "{method} {path}: {status}");
    texts
}

#[tokio::test(start_paused = true)]
async fn requests_get_upstreams_warnings() {
    let fixture = Fixture::new().await;
    crate::storable::define_things(&fixture).await;
    let mut lines = include_str!("warnings.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .peekable();
    let mut wrong = Vec::new();
    let mut count = 0;
    while let Some(line) = lines.next() {
        let words: Vec<&str> = line.splitn(3, ' ').collect();
        let expected: Vec<&str> =
            std::iter::from_fn(|| lines.next_if(|line| line.starts_with(' '))).map(str::trim).collect();
        let found = warnings(&fixture, words[0], words[1], words[2]).await;
        count += expected.len();
        if found != expected {
            wrong.push(format!("{line}\nexpected {expected:#?}\nfound {found:#?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count > 70, "only {count} warnings were read");
}

#[tokio::test(start_paused = true)]
async fn tls_secrets_are_checked_as_a_pair() {
    let fixture = Fixture::new().await;
    let pair = |algorithm| {
        let key = KeyPair::generate_for(algorithm).expect("a key");
        let certificate = CertificateParams::default().self_signed(&key).expect("a certificate");
        (certificate.pem(), key.serialize_pem())
    };
    let [ecdsa, other_ecdsa] = [(); 2].map(|()| pair(&PKCS_ECDSA_P256_SHA256));
    let [ed25519, other_ed25519] = [(); 2].map(|()| pair(&PKCS_ED25519));
    let garbage = |tag: &str| pem::encode(&pem::Pem::new(tag, [1, 2, 3]));
    let table = [
        (&ecdsa.0, &ecdsa.1, ""),
        (&ed25519.0, &ed25519.1, ""),
        (&ecdsa.0, &other_ecdsa.1, "tls: private key does not match public key"),
        (&ed25519.0, &other_ed25519.1, "tls: private key does not match public key"),
        (&ecdsa.0, &ed25519.1, "tls: private key type does not match public key type"),
        (&ecdsa.0, &ecdsa.0, "tls: found a certificate rather than a key in the PEM for the private key"),
        (&ecdsa.0, &String::new(), "tls: failed to find any PEM data in key input"),
        (&ecdsa.0, &garbage("RSA PRIVATE KEY"), "tls: failed to parse private key"),
        (&garbage("CERTIFICATE"), &ecdsa.1, "x509: malformed certificate"),
    ];
    for (certificate, key, expected) in table {
        let secret = json!({"metadata": {"name": "a"}, "type": "kubernetes.io/tls", "stringData": {"tls.crt": certificate, "tls.key": key}});
        let found =
            warnings(&fixture, "POST", "/api/v1/namespaces/default/secrets?dryRun=All", &secret.to_string())
                .await;
        assert_eq!(found.join("\n"), expected);
    }
}
