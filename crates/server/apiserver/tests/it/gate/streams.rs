//! exec, attach and port-forward, from a client over TLS to an echoing kubelet: authorization, and the requests that
//! the kubelet gets.

use api_client::connect;
use http::Method;
use hyper_util::rt::TokioIo;
use jiff::SignedDuration;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::proxies::{message, read, root, send_request};
use super::tunnels::Machine;
use super::{RBAC, admin};
use crate::fixture::WAIT_TIMEOUT;
use crate::kubelets::local;

const POD: &str = "/api/v1/namespaces/default/pods/p";
const SPDY: [(&str, &str); 2] = [("connection", "Upgrade"), ("upgrade", "SPDY/3.1")];

#[tokio::test]
async fn streams_are_bytes_between_the_client_and_the_kubelet() {
    let machine = Machine::start(local()).await;
    let root = root(&machine);
    let exec =
        "exec?container=plain&command=sh&command=-c&command=echo%20%26%20more&stdin=true&stdout=1&tty=false";
    let table = [
        (
            Method::POST,
            exec,
            "/exec/default/p/plain?input=1&output=1&command=sh&command=-c&command=echo%20%26%20more",
        ),
        (
            Method::GET,
            "attach?container=stream&stdout=true&stderr=true&tty=true",
            "/attach/default/p/stream?output=1&error=1&tty=1",
        ),
        (Method::POST, "portforward?ports=80&ports=443", "/portForward/default/p?port=80&port=443"),
        (Method::GET, "portforward", "/portForward/default/p"),
    ];
    for (method, path, requested) in table {
        let response = send_request(&machine, &root, &format!("{method} {POD}/{path}"), &SPDY, "").await;
        assert_eq!(response.status(), 101, "{path}");
        assert_eq!(response.headers()["upgrade"], "SPDY/3.1");
        let mut stream = TokioIo::new(hyper::upgrade::on(response).await.expect("an upgrade"));
        stream.write_all(b"hello").await.expect("written");
        stream.shutdown().await.expect("half closed");
        let mut received = String::new();
        let reading = stream.read_to_string(&mut received);
        tokio::time::timeout(WAIT_TIMEOUT, reading).await.expect("it ends").expect("text");
        assert_eq!(received, "hello");
        drop(stream);
        let notes = std::mem::take(&mut *machine.kubelet.requested.lock().expect("notes"));
        assert_eq!(notes, [requested]);
    }
    machine.stop().await;
}

#[tokio::test]
async fn invalid_stream_requests_get_errors() {
    let machine = Machine::start(local()).await;
    let root = root(&machine);
    let refused = async |path: &str, headers: &[(&str, &str)]| {
        let response = send_request(&machine, &root, &format!("POST {POD}/{path}"), headers, "").await;
        let close = response.headers().get("connection").is_some_and(|value| value == "close");
        let (code, _, text) = read(response).await;
        (code, message(&text), close)
    };
    let no = |code, why: &str, close| (code, why.to_owned(), close);
    let path = "exec?container=plain&command=a&stdout=1";
    assert_eq!(refused(path, &[]).await, no(400, "Upgrade request required", false));
    assert_eq!(
        refused("exec?container=none&command=a", &SPDY).await,
        no(400, "container none is not valid for pod p", true)
    );
    let several =
        "a container name must be specified for pod p, choose one of: [plain redirect waiting broken stream]";
    assert_eq!(refused("attach?stdout=1", &SPDY).await, no(400, several, true));
    let port = "ports: strconv.ParseInt: parsing \"0x50\": invalid syntax";
    assert_eq!(refused("portforward?ports=80&ports=0x50", &SPDY).await, no(400, port, true));
    assert!(machine.kubelet.requested.lock().expect("notes").is_empty(), "the kubelet got no request");
    // The kubelet's error is returned, and nothing sent after the request is read.
    let response = refused("exec?container=broken&command=a&stdout=1", &SPDY).await;
    assert_eq!(response, no(500, "it broke", true));
    machine.stop().await;
}

#[tokio::test]
async fn read_permission_opens_no_stream() {
    let machine = Machine::start(local()).await;
    let role = |name: &str, verbs: &[&str]| {
        let rules = json!([{"apiGroups": [""], "resources": ["pods/exec", "pods/attach", "pods/portforward"], "verbs": verbs}]);
        let role = json!({"metadata": {"name": name}, "rules": rules});
        let binding = json!({"metadata": {"name": name},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name},
            "subjects": [{"kind": "User", "name": name, "apiGroup": "rbac.authorization.k8s.io"}]});
        (role, binding)
    };
    for (name, verbs) in [("looks", &["get"][..]), ("both", &["get", "create"])] {
        let (role, binding) = role(name, verbs);
        let namespaced = format!("{RBAC}/namespaces/default");
        machine.cluster.must(&admin(), "POST", &format!("{namespaced}/roles"), Some(&role)).await;
        machine.cluster.must(&admin(), "POST", &format!("{namespaced}/rolebindings"), Some(&binding)).await;
    }
    machine.cluster.server.lookup().wait_until_fresh().await.expect("a view that is not older");
    let open = async |name: &str, path: &str| {
        let identity = machine.identity(name, "people", SignedDuration::from_hours(1));
        let response = send_request(&machine, &identity, &format!("GET {POD}/{path}"), &SPDY, "").await;
        if response.status() == 101 {
            (101, String::new())
        } else {
            let (code, _, text) = read(response).await;
            (code, message(&text))
        }
    };
    let path = "exec?container=plain&command=a&stdout=1";
    let why = "pods \"p\" is forbidden: User \"looks\" cannot create resource \"pods/exec\" in API group \"\" in the namespace \"default\"";
    assert_eq!(open("looks", path).await, (403, why.to_owned()));
    assert!(machine.kubelet.requested.lock().expect("notes").is_empty());
    assert_eq!(open("both", path).await.0, 101);
    machine.stop().await;
}

#[tokio::test]
async fn policies_see_the_exec_command() {
    let machine = Machine::start(local()).await;
    let group = "/apis/admissionregistration.k8s.io/v1";
    let rules = json!([{"operations": ["CONNECT"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods/exec"]}]);
    let policy = json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": rules},
        "validations": [{"expression": "!('rm' in object.command) && object.container == 'plain'"}]}});
    let binding =
        json!({"metadata": {"name": "p"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}});
    let policies = format!("{group}/validatingadmissionpolicies");
    machine.cluster.must(&admin(), "POST", &policies, Some(&policy)).await;
    let bindings = format!("{group}/validatingadmissionpolicybindings");
    machine.cluster.must(&admin(), "POST", &bindings, Some(&binding)).await;
    machine.cluster.server.lookup().wait_until_fresh().await.expect("a view that is not older");
    let root = root(&machine);
    let run = async |command: &str| {
        let path = format!("POST {POD}/exec?container=plain&command={command}&stdout=1");
        send_request(&machine, &root, &path, &SPDY, "").await
    };
    assert_eq!(run("ls").await.status(), 101);
    let (code, _, text) = read(run("rm").await).await;
    let status: Value = serde_json::from_str(&text).expect("a status");
    assert_eq!(code, 422, "{status}");
    machine.stop().await;
}

/// The headers with which kubectl opens a WebSocket.
const WEBSOCKET: [(&str, &str); 4] = [
    ("connection", "Upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
];

#[tokio::test]
async fn websockets_that_no_runtime_understands_are_translated() {
    let machine = Machine::start(local()).await;
    let root = root(&machine);
    let exec = "exec?container=plain&command=a&stdout=1";
    // The kubelet echoes its input, which only the tunnel accepts.
    let table = [
        (
            exec,
            "v4.channel.k8s.io, v5.channel.k8s.io",
            "v5.channel.k8s.io",
            "the server tried to open a stream",
        ),
        ("portforward", "SPDY/3.1+portforward.k8s.io", "SPDY/3.1+portforward.k8s.io", "\u{5}hello"),
        (exec, "v4.channel.k8s.io", "", "hello"),
        ("portforward", "v4.channel.k8s.io", "", "hello"),
    ];
    for (path, offered, taken, wanted) in table {
        let headers = [&WEBSOCKET[..], &[("sec-websocket-protocol", offered)]].concat();
        let response = send_request(&machine, &root, &format!("GET {POD}/{path}"), &headers, "").await;
        assert_eq!(response.status(), 101, "{path}");
        let header =
            |name: &str| response.headers().get(name).map_or("", |value| value.to_str().expect("text"));
        assert_eq!((header("upgrade"), header("sec-websocket-protocol")), ("websocket", taken));
        let accepted = if taken.is_empty() { "" } else { "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=" };
        assert_eq!(header("sec-websocket-accept"), accepted);
        let mut stream = TokioIo::new(hyper::upgrade::on(response).await.expect("an upgrade"));
        stream.write_all(b"\x82\x85\0\0\0\0hello").await.expect("written");
        let mut received = Vec::new();
        let hearing = async {
            while !String::from_utf8_lossy(&received).contains(wanted) {
                assert_ne!(
                    stream.read_buf(&mut received).await.expect("a response"),
                    0,
                    "{path} {received:?}"
                );
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, hearing).await.expect("it is said");
    }
    let headers = [&WEBSOCKET[..3], &[("sec-websocket-protocol", "v5.channel.k8s.io")]].concat();
    let (code, _, text) =
        read(send_request(&machine, &root, &format!("GET {POD}/{exec}"), &headers, "").await).await;
    assert_eq!((code, message(&text).as_str()), (400, "Sec-WebSocket-Key must be 16 bytes in base64"));
    machine.stop().await;
}

#[tokio::test]
async fn what_follows_a_refused_upgrade_is_never_read() {
    let machine = Machine::start(local()).await;
    let root = root(&machine);
    let authority = machine.cluster.pki.ca_certificate().as_bytes();
    for protocol in ["v5.channel.k8s.io", "v4.channel.k8s.io"] {
        let (mut stream, _) = connect::dedicated(&machine.url, authority, &root).await.expect("a connection");
        let mut request =
            format!("GET {POD}/exec?container=broken&command=a&stdout=1 HTTP/1.1\r\nhost: a\r\n");
        for (name, value) in WEBSOCKET.iter().chain(&[("sec-websocket-protocol", protocol)]) {
            request.push_str(&format!("{name}: {value}\r\n"));
        }
        request.push_str(&format!("\r\nPOST {POD}/attach?container=plain&stdout=1 HTTP/1.1\r\nhost: a\r\n"));
        request.push_str("connection: Upgrade\r\nupgrade: SPDY/3.1\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("written");
        let mut received = Vec::new();
        // The connection may be reset, since unread data remains.
        drop(tokio::time::timeout(WAIT_TIMEOUT, stream.read_to_end(&mut received)).await.expect("it ends"));
        let received = String::from_utf8_lossy(&received);
        assert!(received.starts_with("HTTP/1.1 500") && received.ends_with("it broke"), "{received}");
        let requested = std::mem::take(&mut *machine.kubelet.requested.lock().expect("notes"));
        assert_eq!(requested, ["/exec/default/p/broken?output=1&command=a"]);
    }
    machine.stop().await;
}

#[tokio::test]
async fn logs_and_watches_are_served_over_websockets() {
    let machine = Machine::start(local()).await;
    let root = root(&machine);
    let open = async |path: &str, protocol: &str| {
        let headers = [&WEBSOCKET[..], &[("sec-websocket-protocol", protocol)]].concat();
        send_request(&machine, &root, &format!("GET {path}"), &headers, "").await
    };
    let log = format!("{POD}/log?container=plain");
    // An empty message, the log, and a normal closure.
    let table: [(&str, &[u8]); 2] = [
        ("binary.k8s.io", b"\x82\x00\x82\x08one\ntwo\n\x88\x02\x03\xe8"),
        ("base64.binary.k8s.io", b"\x81\x00\x81\x0cb25lCnR3bwo=\x88\x02\x03\xe8"),
    ];
    for (protocol, expected) in table {
        let response = open(&log, &format!("other, {protocol}")).await;
        assert_eq!(response.headers()["sec-websocket-protocol"], protocol);
        assert_eq!(response.headers()["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        let mut frames = Vec::new();
        let mut stream = TokioIo::new(hyper::upgrade::on(response).await.expect("an upgrade"));
        stream.read_to_end(&mut frames).await.expect("it ends");
        assert_eq!(frames, expected);
    }
    assert_eq!(open(&log, "other").await.status(), 400);
    assert_eq!(open(&format!("{POD}/log?container=broken"), "binary.k8s.io").await.status(), 500);
    let response = open("/api/v1/namespaces/default/pods?watch=1", "").await;
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.expect("an upgrade"));
    assert_eq!(stream.read_u16().await.expect("a frame"), 0x817e, "a text message with a 16-bit length");
    let mut event = vec![0; stream.read_u16().await.expect("a length").into()];
    stream.read_exact(&mut event).await.expect("a message");
    let event: Value = serde_json::from_slice(&event).expect("one event");
    assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!("ADDED"), &json!("p")));
    drop(stream);
    let headers = [&WEBSOCKET[..], &[("accept", "application/vnd.kubernetes.protobuf")]].concat();
    let response =
        send_request(&machine, &root, "GET /api/v1/namespaces/default/pods?watch=1", &headers, "").await;
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.expect("an upgrade"));
    let mut start = [0; 11];
    stream.read_exact(&mut start).await.expect("a message");
    assert_eq!((&start[..2], &start[4..]), (&b"\x82\x7e"[..], &b"\x0a\x05ADDED"[..]), "a binary WatchEvent");
    drop(stream);
    machine.stop().await;
}
