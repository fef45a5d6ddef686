//! Tests of the token controller.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use serde_json::{Value, json};

use super::plan::{Action, add_token, plan};
use super::{Signer, SignerError};

fn parsed<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

fn secret(uid: Option<&str>) -> Secret {
    let mut annotations = json!({"kubernetes.io/service-account.name": "robot"});
    if let Some(uid) = uid {
        annotations["kubernetes.io/service-account.uid"] = uid.into();
    }
    parsed(json!({"metadata": {"name": "s", "namespace": "a", "uid": "secret", "annotations": annotations}}))
}

fn account(uid: &str) -> ServiceAccount {
    parsed(json!({"metadata": {"name": "robot", "namespace": "a", "uid": uid}}))
}

#[test]
fn a_secret_gets_a_token_that_is_bound_to_it() {
    let account = account("1");
    let Action::Issue { secret: mut filled, request } = plan(&secret(None), Some(&account), "PEM") else {
        panic!("it has no token")
    };
    let spec = request.spec.as_ref().expect("a specification");
    let bound = spec.bound_object_ref.as_ref().expect("a Secret");
    assert_eq!((bound.name.as_deref(), bound.uid.as_deref()), (Some("s"), Some("secret")));
    add_token(&mut filled, "t".to_owned());
    let value = serde_json::to_value(&filled).expect("a Secret");
    assert_eq!(value["data"], json!({"ca.crt": "UEVN", "namespace": "YQ==", "token": "dA=="}));
    assert_eq!(value["metadata"]["annotations"]["kubernetes.io/service-account.uid"], "1");
    assert_eq!(plan(&filled, Some(&account), "PEM"), Action::Nothing);
    assert!(matches!(plan(&filled, Some(&account), "NEW"), Action::Write(_)), "the token stays");
    filled.data.get_or_insert_default().insert("namespace".to_owned(), parsed(json!("b3RoZXI=")));
    assert_eq!(plan(&filled, Some(&account), "PEM"), Action::Nothing, "a chosen namespace stays");
}

#[test]
fn a_signed_token_names_its_secret_and_account() {
    let made = |algorithm| rcgen::KeyPair::generate_for(algorithm).unwrap().serialize_pem();
    let signer = Signer::from_pem(&made(&rcgen::PKCS_ECDSA_P256_SHA256)).expect("a key");
    let token = signer.sign(&secret(None), &account("1")).expect("a token");
    let parts: Vec<&str> = token.split('.').collect();
    let read = |part: &str| -> Value {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).expect("base64")).expect("JSON")
    };
    assert_eq!((parts.len(), read(parts[0])["alg"].as_str()), (3, Some("ES256")));
    let wanted = json!({
        "iss": "kubernetes/serviceaccount", "sub": "system:serviceaccount:a:robot",
        "kubernetes.io/serviceaccount/namespace": "a", "kubernetes.io/serviceaccount/secret.name": "s",
        "kubernetes.io/serviceaccount/service-account.name": "robot",
        "kubernetes.io/serviceaccount/service-account.uid": "1",
    });
    assert_eq!(read(parts[1]), wanted);
    assert_eq!(Signer::from_pem(&made(&rcgen::PKCS_ED25519)).err(), Some(SignerError::Key));
}

#[test]
fn a_secret_is_deleted_with_its_account() {
    assert_eq!(plan(&secret(None), None, "PEM"), Action::Delete);
    assert_eq!(plan(&secret(Some("1")), Some(&account("2")), "PEM"), Action::Delete, "that is another");
    let mut going = secret(None);
    going.metadata.deletion_timestamp = parsed(json!("2026-01-01T00:00:00Z"));
    assert_eq!(plan(&going, None, "PEM"), Action::Nothing);
}
