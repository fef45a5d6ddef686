//! The CAs that are published for aggregated API servers.

use std::sync::Arc;

use apiserver::Config;
use apiserver::config::{Authentication, AuthenticationUpdate};
use apiserver::proxy::NoKubelets;
use rcgen::{CertificateParams, KeyPair};
use serde_json::json;
use store::simdisk::SimDisk;

use crate::fixture::Fixture;

const PATH: &str = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";

fn new_ca() -> String {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    CertificateParams::default().self_signed(&key).expect("a certificate").pem()
}

#[tokio::test]
async fn a_retired_ca_is_removed_again_after_a_late_write() {
    let (current, retired) = (new_ca(), new_ca());
    let settings = Authentication { client_ca: current.clone(), request_header: None };
    let (_rotation, updates) =
        tokio::sync::watch::channel(AuthenticationUpdate { settings, retired: retired.clone() });
    let config = Config { authentication_updates: Some(updates), ..Config::default() };
    let fixture = Fixture::with(config, Arc::new(NoKubelets), SimDisk::new(1)).await;
    let has_only_current =
        async || fixture.send("GET", PATH, None).await.1["data"]["client-ca-file"] == current;
    test_support::wait_until("the CA is published", &has_only_current).await;

    // As from a server that is a stage behind.
    for _ in 0..2 {
        let patch = json!({"data": {"client-ca-file": format!("{current}{retired}")}});
        let (code, response) =
            fixture.send_as("PATCH", PATH, "application/merge-patch+json", patch.to_string()).await;
        assert_eq!(code, 200, "{response}");

        test_support::wait_until("the retired CA is removed", &has_only_current).await;
    }
}
