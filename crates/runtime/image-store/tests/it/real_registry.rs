//! Pulls from docker-registry, with a password and TLS.

use std::fs;

use image_store::lookup::look_up;
use serde_json::{Value, json};

use crate::authentication::login;
use crate::images::*;
use crate::sandbox::*;

/// bcrypt of `sesame`.
const HTPASSWD: &str = "robot:$2b$04$xFm5wxMbIPMQOeXOBrv3FuQwkVaFfzvnVl./53WVY0be/htUspYii";
const DOCKER_MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";

/// All registries share one storage.
async fn start_registry(port: u16, tls: Value) {
    let config = json!({
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": "registry"}},
        "auth": {"htpasswd": {"realm": "test", "path": "htpasswd"}},
        "http": {"addr": format!(":{port}"), "tls": tls},
    });
    fs::write(format!("{port}.yaml"), config.to_string()).unwrap();
    shell(&format!("docker-registry serve {port}.yaml &> {port}.log &")).await;
    test_support::wait_until("the registry listens", async || {
        std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
    })
    .await;
}

async fn push_docker_image() {
    let image = Image::with_file("hello");
    fs::write("config", image.config.to_string()).unwrap();
    fs::write("layer", &image.layers[0]).unwrap();
    shell("gzip layer").await;
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": DOCKER_MANIFEST_TYPE,
        "config": descriptor("application/vnd.docker.container.image.v1+json", &fs::read("config").unwrap()),
        "layers": [descriptor("application/vnd.docker.image.rootfs.diff.tar.gzip", &fs::read("layer.gz").unwrap())],
    });
    fs::write("manifest", manifest.to_string()).unwrap();
    let script = format!(
        r#"curl="curl -fsS -u robot:sesame"; base=http://127.0.0.1:5000/v2/app
        for blob in config layer.gz; do
            upload=$($curl -i -X POST $base/blobs/uploads/ | tr -d '\r' | sed -n 's/^Location: //p')
            $curl -T $blob "$upload&digest=sha256:$(sha256sum $blob | cut -c -64)"
        done
        $curl -T manifest -H 'Content-Type: {DOCKER_MANIFEST_TYPE}' $base/manifests/latest"#
    );
    shell(&script).await;
}

#[test]
fn passwords_and_all_tls_settings_take_effect() {
    isolated(async {
        // Not a loopback address, for which the defaults differ.
        shell("ip address add 192.0.2.1/32 dev lo").await;
        let identity = rcgen::generate_simple_self_signed(["192.0.2.1".to_owned()]).unwrap();
        fs::write("cert", identity.cert.pem()).unwrap();
        fs::write("key", identity.signing_key.serialize_pem()).unwrap();
        fs::write("htpasswd", HTPASSWD).unwrap();
        start_registry(5000, json!({})).await;
        start_registry(5001, json!({"certificate": "cert", "key": "key"})).await;
        start_registry(5002, json!({"certificate": "cert", "key": "key", "clientcas": ["cert"]})).await;
        push_docker_image().await;

        let node_login = "'localhost:5000': {auth: {username: robot, password: sesame}}";
        for (host, configs, password, failure) in [
            ("localhost:5000", "", Some("sesame"), None),
            ("localhost:5000", "", None, Some("authentication required")),
            ("localhost:5000", node_login, None, None),
            ("localhost:5000", node_login, Some("wrong"), Some("pull access denied")),
            ("localhost:5001", "", Some("sesame"), None),
            ("192.0.2.1:5000", "", Some("sesame"), Some("server gave HTTP response to HTTPS client")),
            ("192.0.2.1:5001", "", Some("sesame"), Some("x509: certificate signed by unknown authority")),
            ("192.0.2.1:5001", "'*': {tls: {insecure_skip_verify: true}}", Some("sesame"), None),
            ("192.0.2.1:5001", "'192.0.2.1:5001': {tls: {ca_file: cert}}", Some("sesame"), None),
            ("192.0.2.1:5002", "'*': {tls: {ca_file: cert}}", Some("sesame"), Some("failed to do request")),
            (
                "192.0.2.1:5002",
                "'*': {tls: {ca_file: cert, cert_file: cert, key_file: key}}",
                Some("sesame"),
                None,
            ),
        ] {
            let store = open_store_with(&format!("configs: {{{configs}}}"));
            let result = store.pull(&format!("{host}/app"), password.map(login).as_ref()).await;
            match failure {
                Some(phrase) => assert_fails(result, phrase),
                None => assert_eq!(in_image(&store, &result.expect(host), "cat file").await, "hello"),
            }
        }
        let by_digest = format!("localhost:5000/app@{}", digest_of(&fs::read("manifest").unwrap()));
        let store = open_store();
        store.remove(&by_digest).await.unwrap();
        let id = store.pull(&by_digest, Some(&login("sesame"))).await.unwrap();
        assert_eq!(store.acquire(&id).unwrap().name, by_digest);
    });
}

#[test]
fn an_image_is_looked_up_with_the_users_own_login() {
    isolated_with(&["env", "DOCKER_CONFIG=."], async {
        fs::write("htpasswd", HTPASSWD).unwrap();
        start_registry(5000, json!({})).await;
        push_docker_image().await;
        assert_fails(look_up("localhost:5000/app").await, "authentication required");

        // robot:sesame
        fs::write(
            "config.json",
            json!({"auths": {"localhost:5000": {"auth": "cm9ib3Q6c2VzYW1l"}}}).to_string(),
        )
        .unwrap();
        let offer = look_up("localhost:5000/app").await.unwrap();
        assert!(!offer.is_public && offer.runs_on(architecture()) && !offer.runs_on("s390x"), "{offer:?}");
        assert!(look_up("localhost:5000/app:typo").await.unwrap_err().is_not_found());

        let helper = r#"read -r server; [ "$server" = localhost:5000 ] && echo '{"Username": "robot", "Secret": "sesame"}'"#;
        shell("mount -t tmpfs helpers /usr/local/bin").await;
        fs::write("/usr/local/bin/docker-credential-test", format!("#!/bin/sh\n{helper}\n")).unwrap();
        shell("chmod +x /usr/local/bin/docker-credential-test").await;
        fs::write("config.json", json!({"credsStore": "test"}).to_string()).unwrap();
        look_up("localhost:5000/app").await.unwrap();
    });
}
