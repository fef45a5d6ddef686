//! The kubelet's server over TLS: authentication, authorization and log options.

use std::sync::Arc;

use api_client::identity::Identity;
use kubelet::config::ServerTls;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::machine::{Machine, is_ready, until, within};
use crate::pods::shell;
use crate::sandbox::{block_on, data_dir, isolated};

pub struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn new() -> Self {
        let mut parameters = CertificateParams::new(Vec::new()).expect("parameters");
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = parameters.self_signed(&key).expect("a certificate");
        Self { pem: certificate.pem(), issuer: Issuer::new(parameters, key) }
    }

    /// A kubelet's TLS configuration, signed by this authority.
    pub fn server(&self) -> ServerTls {
        let (certificate, key) = self.issue("system:node:node-1");
        ServerTls {
            client_ca_file: None,
            identity: Identity::from_pem(certificate.as_bytes(), key.as_bytes()).expect("an identity"),
            client_ca: self.pem.clone().into_bytes(),
            clients: vec!["kube-apiserver".to_owned()],
        }
    }

    /// Certificate and key of this name.
    fn issue(&self, name: &str) -> (String, String) {
        let mut parameters = CertificateParams::new(vec!["node-1".to_owned()]).expect("parameters");
        parameters.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = parameters.signed_by(&key, &self.issuer).expect("a certificate");
        (certificate.pem(), key.serialize_pem())
    }
}

async fn connect(port: u16, authority: &Authority, client: Option<(String, String)>) -> TlsStream<TcpStream> {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(authority.pem.as_bytes()).expect("a certificate"))
        .expect("a root");
    let provider = Arc::new(trust::crypto_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots);
    let config = match client {
        Some((certificate, key)) => {
            let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).expect("a certificate")];
            builder
                .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key"))
                .expect("fits")
        }
        None => builder.with_no_client_auth(),
    };
    let tcp = TcpStream::connect(("127.0.0.1", port)).await.expect("connected");
    let name = ServerName::try_from("node-1").expect("a name");
    TlsConnector::from(Arc::new(config)).connect(name, tcp).await.expect("TLS")
}

/// The whole response to one request.
async fn send_request(stream: TlsStream<TcpStream>, method: &str, path: &str) -> (u16, String) {
    send_request_with(stream, method, path, "").await
}

async fn send_request_with(
    mut stream: TlsStream<TcpStream>,
    method: &str,
    path: &str,
    headers: &str,
) -> (u16, String) {
    let request = format!("{method} {path} HTTP/1.0\r\nHost: node-1\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut response = Vec::new();
    if let Err(error) = stream.read_to_end(&mut response).await {
        assert_eq!(error.kind(), std::io::ErrorKind::UnexpectedEof, "{error}");
    }
    let response = String::from_utf8(response).expect("text");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    (head.split(' ').nth(1).expect("a code").parse().expect("a number"), body.to_owned())
}

/// A request with the API server's client certificate.
pub async fn get(authority: &Authority, path: &str) -> (u16, String) {
    let client = authority.issue("kube-apiserver");
    send_request(connect(10250, authority, Some(client)).await, "GET", path).await
}

const LOG: &str = "/containerLogs/default/app/main";

#[test]
fn logs_are_served_to_the_api_server_only() {
    isolated("server::logs_are_served_to_the_api_server_only", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let authority = Authority::new();
            let other = Authority::new();
            let further = Authority::new();
            let mut machine = Machine::new(&data);
            let bundle = machine.config.further_client_ca.insert(data.join("further-ca.pem"));
            std::fs::write(bundle, &further.pem).expect("written");
            machine.config.server = Some((([127, 0, 0, 1], 10250).into(), authority.server()));
            machine.start();
            let script = "echo one; echo two; echo three; trap 'echo bye; exit 0' TERM; while :; do sleep 1000 & wait $!; done";
            let path = machine
                .pod("app", json!({"containers": [shell(script)], "terminationGracePeriodSeconds": 5}));
            let status = machine.status(&path, "ready", is_ready).await;
            let port = machine.api.get("nodes/node-1").expect("it is there");
            assert_eq!(port.pointer("/status/daemonEndpoints/kubeletEndpoint/Port"), Some(&json!(10250)));

            let good = || Some(authority.issue("kube-apiserver"));
            until("it wrote everything", || {
                let uid = machine.api.get(&path).expect("it is there")["metadata"]["uid"].clone();
                let file = format!("agent/pod-logs/default_app_{}/main/0.log", uid.as_str().expect("text"));
                std::fs::read_to_string(data.join(file)).is_ok_and(|log| log.contains("three"))
            })
            .await;
            check_responses(&authority).await;
            check_rights(&authority).await;
            refused_by_another_authority(&authority, &other).await;
            let of_further = connect(10250, &authority, Some(further.issue("kube-apiserver"))).await;
            assert_eq!(send_request(of_further, "GET", LOG).await.0, 200);

            let mut follow = connect(10250, &authority, good()).await;
            let request = format!("GET {LOG}?follow=true&tailLines=1 HTTP/1.0\r\nHost: node-1\r\n\r\n");
            follow.write_all(request.as_bytes()).await.expect("sent");
            within(read_until(&mut follow, "three\n"), "the last line").await;
            crate::pods::signal_process_of(crate::pods::container_id(&status), "TERM");
            within(read_until(&mut follow, "bye\n"), "the end of the log").await;
            machine
                .status(&path, "restarted", |status| {
                    crate::machine::restarts(status) == 1 && is_ready(status)
                })
                .await;
            let previous = format!("{LOG}?previous=true&tailLines=1");
            let (code, body) = send_request(connect(10250, &authority, good()).await, "GET", &previous).await;
            assert_eq!((code, body.as_str()), (200, "bye\n"));

            let uid = machine.api.get(&path).expect("it is there")["metadata"]["uid"].clone();
            let file = format!("agent/pod-logs/default_app_{}/main/0.log", uid.as_str().expect("text"));
            std::fs::remove_file(data.join(&file)).expect("removed");
            let (code, body) = send_request(connect(10250, &authority, good()).await, "GET", &previous).await;
            assert!(code == 400 && body.contains("is gone") && body.contains(&file), "{code} {body}");

            machine.api.delete_pod(&path, 1);
            machine.gone(&path).await;
            machine.end().await;
        });
    });
}

/// Every kind of request, from authorized and unauthorized clients.
async fn check_responses(authority: &Authority) {
    let good = || Some(authority.issue("kube-apiserver"));
    let log = LOG;
    let cases = [
        ("GET", "/healthz", good(), 200, "ok"),
        ("GET", log, good(), 200, "one\ntwo\nthree\n"),
        ("GET", "/containerLogs/default/app/main?tailLines=1", good(), 200, "three\n"),
        ("GET", "/containerLogs/default/app/main?tailLines=x", good(), 400, "Invalid value"),
        (
            "GET",
            "/containerLogs/default/app/main?previous=true",
            good(),
            400,
            "previous terminated container \"main\" in pod \"app\" not found",
        ),
        (
            "GET",
            "/containerLogs/default/app/other",
            good(),
            404,
            "container \"other\" not found in pod \"app\"",
        ),
        ("GET", "/containerLogs/default/none/main", good(), 404, "pod \"none\" does not exist"),
        ("GET", "/containerLogs/../../etc/passwd", good(), 404, ""),
        ("GET", "/containerLogs/default/%2e%2e/main", good(), 404, "does not exist"),
        ("GET", "/pods", good(), 200, "PodList"),
        ("POST", log, good(), 405, ""),
        ("POST", "/run/default/app/main", good(), 404, ""),
        ("GET", "/nothing", good(), 404, ""),
        ("GET", "/logs/%2e%2e/passwd", good(), 403, ""),
        ("GET", "/logs/../../etc/passwd", good(), 403, ""),
        ("GET", "/configz", good(), 200, "\"evictionHard\":{\"allocatableMemory.available\""),
        ("GET", "/healthz?verbose", good(), 200, "[+]syncloop ok\nhealthz check passed"),
        ("GET", "/healthz", None, 401, "Unauthorized"),
        ("GET", log, None, 401, "Unauthorized"),
        ("GET", log, Some(authority.issue("system:node:node-2")), 403, "Forbidden"),
    ];
    for (method, path, client, code, words) in cases {
        let (found, body) =
            within(send_request(connect(10250, authority, client).await, method, path), path).await;
        assert!(found == code && body.contains(words), "{method} {path}: {found} {body:?}");
    }
}

/// A client without a certificate is authenticated by its token and authorized by the API server. Anonymous requests
/// are always rejected.
async fn check_rights(authority: &Authority) {
    let send_request = async |method: &str, path: &str, token: &str| {
        let header =
            if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
        let stream = connect(10250, authority, None).await;
        within(send_request_with(stream, method, path, &header), path).await
    };
    for (method, path) in [
        ("GET", "/pods"),
        ("GET", "/runningpods/"),
        ("POST", "/run/default/app/main?cmd=id"),
        ("POST", "/exec/default/app/main?command=id&output=1"),
        ("POST", "/attach/default/app/main"),
        ("POST", "/portForward/default/app"),
        ("GET", LOG),
        ("GET", "/logs/"),
        ("GET", "/debug/pprof/heap"),
        ("POST", "/checkpoint/default/app/main"),
        ("GET", "/metrics"),
        ("GET", "/stats/summary"),
    ] {
        for token in ["", "nobody"] {
            let (code, body) = send_request(method, path, token).await;
            assert_eq!((code, body.as_str()), (401, "Unauthorized\n"), "{method} {path} {token}");
        }
    }
    for (path, right, code, words) in [
        ("/metrics", "metrics", 200, "kubelet_node_name{node=\"node-1\"} 1"),
        ("/metrics/resource", "metrics", 200, "container_memory_working_set_bytes{container=\"main\""),
        ("/metrics/cadvisor", "metrics", 200, "{container=\"main\",cpu=\"total\","),
        ("/metrics/probes", "metrics", 200, "# TYPE prober_probe_total counter"),
        ("/stats/summary", "stats", 200, "\"podRef\":{\"name\":\"app\""),
        ("/pods", "pods", 200, "PodList"),
        ("/runningpods/", "pods", 200, "\"name\":\"app\""),
        ("/runningpods/", "proxy", 200, "PodList"),
        ("/healthz", "healthz", 200, "ok"),
        ("/configz", "configz", 200, "KubeletConfiguration"),
        (LOG, "proxy", 200, "one"),
        (
            "/pods",
            "stats",
            403,
            "Forbidden (user=may-get-stats, verb=get, resource=nodes, subresource(s)=[pods proxy])",
        ),
        (LOG, "pods", 403, "subresource(s)=[proxy]"),
        ("/metrics", "proxy", 403, "subresource(s)=[metrics]"),
    ] {
        let (found, body) = send_request("GET", path, &format!("of-may-get-{right}")).await;
        assert!(found == code && body.contains(words), "{path} with {right}: {found} {body:?}");
    }
}

/// A certificate from an unknown authority fails the handshake.
async fn refused_by_another_authority(authority: &Authority, other: &Authority) {
    let mut stream = connect(10250, authority, Some(other.issue("kube-apiserver"))).await;
    let sent = stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await;
    let mut response = Vec::new();
    let read = stream.read_to_end(&mut response).await;
    assert!(
        (sent.is_err() || read.is_err()) && response.is_empty(),
        "{}",
        String::from_utf8_lossy(&response)
    );
}

async fn read_until(stream: &mut TlsStream<TcpStream>, end: &str) {
    let mut seen = Vec::new();
    while !String::from_utf8_lossy(&seen).ends_with(end) {
        let mut block = [0; 1024];
        let count = stream.read(&mut block).await.expect("read");
        assert!(count > 0, "it ended after {}", String::from_utf8_lossy(&seen));
        seen.extend_from_slice(&block[..count]);
    }
}

#[test]
fn a_static_pod_is_served_while_the_api_server_is_down() {
    isolated("server::a_static_pod_is_served_while_the_api_server_is_down", || {
        block_on(async {
            let (_guard, data) = data_dir();
            let authority = Authority::new();
            let manifest = data.join("static.json");
            let spec = json!({"containers": [shell("echo started; exec sleep 1000")], "terminationGracePeriodSeconds": 1});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "etcd"}, "spec": spec});
            std::fs::write(&manifest, pod.to_string()).expect("a manifest");
            let mut machine = Machine::new(&data);
            machine.config.server = Some((([127, 0, 0, 1], 10250).into(), authority.server()));

            machine.config.static_pod_path = Some(manifest.clone());
            machine.api.set_away(true);
            machine.start();
            let pods = data.join("agent/pods");
            let pod_count = || std::fs::read_dir(&pods).map_or(0, Iterator::count);
            until("the pod is set up", || pod_count() == 1).await;
            let logged = async {
                while !get(&authority, "/containerLogs/default/etcd-node-1/main").await.1.contains("started")
                {
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                }
            };
            within(logged, "its log").await;
            assert!(get(&authority, "/pods").await.1.contains("etcd-node-1"));

            std::fs::remove_file(manifest).expect("removed");
            until("the pod is cleaned up", || pod_count() == 0).await;
            machine.end().await;
        });
    });
}
