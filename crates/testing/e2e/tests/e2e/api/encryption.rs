//! EncryptionConfiguration: Skiff and the stock API server on one etcd with one KMS plugin, and the embedded store.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use encryption::messages::{
    DECRYPT, DecryptRequest, DecryptResponse, ENCRYPT, EncryptRequest, EncryptResponse, STATUS,
    StatusResponse,
};

use crate::harness::machine::{Cluster, Form, binary, until};
use crate::stock::upstream;

const HEADER: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n";
const OURS: &str = "--server https://127.0.0.1:7443";
const ANNOTATION: &str = "mask.example.com";
const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: boats.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: boats, kind: Boat}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";
/// The kind, the key prefix and the provider of an object for each rule.
const KINDS: [(&str, &str, &str, &str); 6] = [
    ("v1", "Secret", "secrets", "kms:v2:plugin"),
    ("v1", "ConfigMap", "configmaps", "aescbc:v1:k32"),
    ("v1", "Endpoints", "services/endpoints", "aescbc:v1:k16"),
    ("example.com/v1", "Boat", "example.com/boats", "secretbox:v1:k32"),
    ("v1", "ServiceAccount", "serviceaccounts", "aesgcm:v1:k24"),
    ("rbac.authorization.k8s.io/v1", "Role", "roles", "aesgcm:v1:k32"),
];

/// A KMS plugin that masks seeds with a byte, which it returns as an annotation. Dropping it stops it.
fn start_plugin(socket: &Path) -> tokio::runtime::Runtime {
    let masked = |bytes: &[u8], mask: u8| bytes.iter().map(|byte| byte ^ mask).collect::<Vec<u8>>();
    let status = StatusResponse { version: "v2".into(), healthz: "ok".into(), key_id: "first".into() };
    let service = grpc::Service::default()
        .unary(STATUS, move |(): ()| std::future::ready(Ok(status.clone())))
        .unary(ENCRYPT, move |request: EncryptRequest| {
            let ciphertext = masked(&request.plaintext, 0x5a);
            let annotations = [(ANNOTATION.into(), vec![0x5a])].into();
            std::future::ready(Ok(EncryptResponse { ciphertext, key_id: "first".into(), annotations }))
        })
        .unary(DECRYPT, move |request: DecryptRequest| {
            assert_eq!(request.key_id, "first");
            let plaintext = masked(&request.ciphertext, request.annotations[ANNOTATION][0]);
            std::future::ready(Ok(DecryptResponse { plaintext }))
        });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    if socket.exists() {
        std::fs::remove_file(socket).expect("removed");
    }
    let listener = runtime.block_on(async { tokio::net::UnixListener::bind(socket) }).expect("a socket");
    drop(runtime.spawn(grpc::serve(listener, service)));
    runtime
}

fn key(provider: &str, length: u8) -> String {
    let secret = STANDARD.encode((0..length).collect::<Vec<u8>>());
    format!("{{{provider}: {{keys: [{{name: k{length}, secret: '{secret}'}}]}}}}")
}

/// Writes the configuration, and returns the flag that names it.
fn configure(cluster: &Cluster, rules: &[(&str, String)]) -> String {
    let rule = |(resources, providers): &(&str, String)| {
        format!("- {{resources: ['{resources}'], providers: [{providers}]}}\n")
    };
    let path = cluster.state().join("encryption.yaml");
    let text = rules.iter().map(rule).collect::<String>();
    host::files::write_atomic(&path, format!("{HEADER}{text}").as_bytes(), 0o600).expect("written");
    format!("encryption-provider-config={}", path.display())
}

fn is_stored_with(cluster: &Cluster, key: &str, provider: &str) -> bool {
    let value = format!("ETCDCTL_API=3 etcdctl get --print-value-only /registry/{key} | head -c 40");
    cluster.try_inside(&format!("{value} | grep --quiet --text '^k8s:enc:{provider}:'")).is_ok()
}

fn health(cluster: &Cluster, path: &str) -> String {
    cluster
        .try_inside(&format!("curl --silent --insecure 'https://127.0.0.1:7443/{path}'"))
        .unwrap_or_default()
}

/// Restarts Skiff's API server, and waits until it is alive.
fn restart(cluster: &Cluster, flags: &str) {
    let old = cluster.process("secure-port 7443").expect("it runs");
    cluster.kill_process(&old);
    cluster.wait_for_end(&old);
    let arguments = format!("kube-apiserver {flags} --secure-port 7443 {}", upstream::flags(cluster));
    cluster.start_skiff("kube-apiserver.log", &arguments);
    until(60, "the API server is alive", || health(cluster, "livez") == "ok");
}

#[test]
fn an_encrypted_stock_etcd_is_shared_and_outlasts_its_plugin_and_ca() {
    upstream::require_stock_server();
    let cluster = Cluster::machine("encryption", Form::Components);
    cluster.prepare();
    let socket = cluster.state().join("kms.sock");
    let plugin = start_plugin(&socket);
    let mut rules = [
        (
            "secrets",
            format!("{{kms: {{apiVersion: v2, name: plugin, endpoint: 'unix://{}'}}}}", socket.display()),
        ),
        ("configmaps", key("aescbc", 32)),
        ("endpoints", key("aescbc", 16)),
        ("boats.example.com", key("secretbox", 32)),
        ("*.", key("aesgcm", 24)),
        ("*.*", key("aesgcm", 32)),
    ];
    let config = configure(&cluster, &rules);
    upstream::start_stock_with(&cluster, &format!("--{config}"));
    cluster.apply(CRD);
    cluster.kubectl("wait --for=condition=Established crd --all");
    let flags = format!(
        "--etcd-servers=http://127.0.0.1:2379 --{config} --encryption-provider-config-automatic-reload"
    );
    upstream::start_ours(&cluster, &format!("{flags} --adopt-etcd"));
    both_read_what_the_other_writes(&cluster);

    // An update that changes nothing rewrites a value once its key is no longer the first.
    rules[1].1 = format!("{}, {}", key("aesgcm", 16), rules[1].1);
    configure(&cluster, &rules);
    until(60, "the ConfigMap has the new key", || {
        cluster.kubectl(&format!("{OURS} patch configmap skiff --type merge --patch '{{}}'"));
        is_stored_with(&cluster, "configmaps/default/skiff", "aesgcm:v1:k16")
    });
    let rewrite =
        || cluster.kubectl(&format!("{OURS} patch configmap skiff --type merge --patch '{{}}' -o json"));
    assert_eq!(rewrite(), rewrite(), "the second update is a no-op");

    // A start without the plugin, and with a second CA in front of the cluster's.
    drop(plugin);
    let ca = cluster.authority().display().to_string();
    let state = cluster.state().display();
    cluster.inside(&format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=second -keyout {state}/second.key \
         -out {state}/second.crt 2>/dev/null && cat {state}/second.crt {ca} >{state}/both.crt && mv {state}/both.crt {ca}"
    ));
    restart(&cluster, &flags);
    assert!(health(&cluster, "readyz").contains("[-]kms-providers failed"));
    for request in ["get secret stock", "get secrets", "create secret generic new"] {
        let error = cluster.try_kubectl(&format!("{OURS} {request}")).expect_err(request);
        assert!(error.contains("KMS provider"), "{request}: {error}");
    }
    cluster.kubectl(&format!("{OURS} create configmap unaffected"));
    let _plugin = start_plugin(&socket);
    until(60, "Secrets are readable again", || cluster.try_kubectl(&format!("{OURS} get secrets")).is_ok());
    assert_eq!(health(&cluster, "readyz"), "ok");

    cluster.inside(&format!("cp {state}/second.crt {ca}"));
    restart(&cluster, &flags);
}

#[test]
fn a_server_with_other_keys_starts_only_while_no_other_server_runs() {
    upstream::require_stock_server();
    let cluster = Cluster::machine("other-keys", Form::Components);
    cluster.prepare();
    let config = configure(&cluster, &[("secrets", key("aescbc", 32))]);
    upstream::start_stock_with(&cluster, &format!("--{config}"));
    cluster.kubectl("create secret generic shared --namespace kube-system");

    configure(&cluster, &[("secrets", key("aescbc", 16))]);
    let arguments = format!(
        "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --adopt-etcd --{config} --secure-port 7443 {}",
        upstream::flags(&cluster)
    );
    let refusal =
        cluster.try_inside(&format!("timeout 60 {} {arguments}", binary().display())).expect_err("it exits");
    assert!(refusal.contains("give every server the same keys"), "{refusal}");

    // If a key is lost for good, some server must start so that its Secrets can be deleted.
    cluster.kill_nine("upstream/bin/kube-apiserver");
    cluster.start_skiff("kube-apiserver.log", &arguments);
    until(60, "the API server is alive", || health(&cluster, "livez") == "ok");
}

fn both_read_what_the_other_writes(cluster: &Cluster) {
    for (name, writer, reader) in [("stock", "", OURS), ("skiff", OURS, "")] {
        let object = |(version, kind, ..): (&str, &str, &str, &str)| {
            format!(
                "{{apiVersion: {version}, kind: {kind}, metadata: {{name: {name}, labels: {{by: {name}}}}}}}\n"
            )
        };
        let path = cluster.state().join("objects.yaml");
        std::fs::write(&path, KINDS.map(object).join("---\n")).expect("written");
        cluster.kubectl(&format!("{writer} create --validate=false -f {}", path.display()));
        let read =
            cluster.kubectl(&format!("{reader} get -f {} -o jsonpath='{{..labels.by}}'", path.display()));
        assert_eq!(read, [name; KINDS.len()].join(" "));
        for (.., prefix, provider) in KINDS {
            assert!(
                is_stored_with(cluster, &format!("{prefix}/default/{name}"), provider),
                "{prefix} of {name}"
            );
        }
    }
}

#[test]
fn the_embedded_store_changes_its_own_key_and_gains_providers() {
    let cluster = Cluster::machine("own-key", Form::Server);
    let skiff = binary().display().to_string();
    let data = cluster.data().display().to_string();
    let arguments = format!("{} --disable-agent", cluster.server_arguments());
    let start = |more: &str| {
        cluster.start_skiff("server.log", &format!("{arguments} {more}"));
        cluster.wait_for_server();
    };
    let kill = || {
        let server = cluster.process(&format!("server --data-dir {data} ")).expect("it runs");
        cluster.kill_process(&server);
        cluster.wait_for_end(&server);
    };
    start("");
    cluster.kubectl("create secret generic old --from-literal=password=hunter2");
    let old_key = cluster.inside(&format!("cat {data}/server/cred/encryption.keys"));
    for step in ["prepare", "prepare", "rotate", "rotate-keys"] {
        cluster.inside(&format!("{skiff} secrets-encrypt {step} --data-dir {data}"));
    }
    kill();
    assert!(!cluster.inside(&format!("cat {data}/server/cred/encryption.keys")).contains(&old_key));
    // A stopped server's CA is replaced without --force.
    cluster.inside(&format!("{skiff} certificate rotate-ca --data-dir {data}"));

    let rules = [
        ("secrets", key("aescbc", 32)),
        ("configmaps", format!("{}, {{identity: {{}}}}", key("aesgcm", 32))),
    ];
    start(&format!("--kube-apiserver-arg={}", configure(&cluster, &rules)));
    assert_eq!(cluster.get("secret old")["data"]["password"], STANDARD.encode("hunter2"));
    cluster.kubectl("create configmap new --from-literal=word=unmistakable");
    assert_eq!(cluster.get("configmap new")["data"]["word"], "unmistakable");
    kill();
    let refusal =
        cluster.try_inside(&format!("timeout 60 {skiff} {arguments}")).expect_err("no configuration");
    assert!(refusal.contains("--encryption-provider-config"), "{refusal}");
}
