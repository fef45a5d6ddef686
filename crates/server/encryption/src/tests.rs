//! Tests of the configuration file, and of a store with keys and with a plugin. The end-to-end tests compare the stored bytes
//! with the stock API server.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use store::{EmbeddedStore, FileDisk, Options, Store, StoreError, Txn, unreadable};
use tokio::task::JoinSet;

use crate::messages::{
    self, DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, StatusResponse,
};
use crate::{ConfigFile, Configuration, EncryptedStore, KeyLayout};

const HEADER: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n";
const SECRET: &str = "/registry/secrets/default/a";

fn rule(resources: &str, providers: &str) -> String {
    format!("- resources: [{resources}]\n  providers: [{providers}]\n")
}

fn key(provider: &str, name: &str, length: usize) -> String {
    let secret = STANDARD.encode(name.repeat(length).split_at(length).0);
    format!("{{{provider}: {{keys: [{{name: {name}, secret: '{secret}'}}]}}}}")
}

fn kms(directory: &Path) -> String {
    format!("{{kms: {{apiVersion: v2, name: k, endpoint: 'unix://{}/socket'}}}}", directory.display())
}

fn raw_store(directory: &Path) -> Arc<dyn Store> {
    let disk = Arc::new(FileDisk::new(directory.join("db")).expect("a disk"));
    Arc::new(EmbeddedStore::open(disk, Options::default()).expect("a store"))
}

async fn open(raw: &Arc<dyn Store>, directory: &Path, rules: &str) -> EncryptedStore {
    let path = directory.join("config.yaml");
    std::fs::write(&path, format!("{HEADER}{rules}")).expect("written");
    let resources =
        [("secrets", "", "secrets"), ("minions", "", "nodes"), ("deployments", "apps", "deployments")];
    let layout = KeyLayout {
        resources: resources
            .map(|(prefix, group, name)| {
                (format!("/registry/{prefix}/"), (group.to_owned(), name.to_owned()))
            })
            .into(),
        etcd_prefix: "/registry/".to_owned(),
        self_encrypted: Vec::new(),
        translate: Arc::new(|_, value| Ok(value)),
    };
    EncryptedStore::open(raw.clone(), layout, Some(ConfigFile::read(&path, true).expect("valid"))).await
}

async fn value(store: &dyn Store, key: &str) -> Bytes {
    store.get(key).await.expect("read").expect("it exists").value
}

#[test]
fn errors_name_line_and_field_and_never_the_key() {
    let good = key("aescbc", "a", 32);
    let secrets = |providers: &str| rule("secrets", providers);
    let plugin = |fields: &str| secrets(&format!("{{kms: {{name: k, endpoint: 'unix:///s', {fields}}}}}"));
    for (rules, expected) in [
        (String::new(), "resources: Required value"),
        (secrets(""), "line 5: resources[0].providers: Required value"),
        (
            secrets(&key("aesgcm", "a", 31)),
            "line 5: resources[0].providers[0].aesgcm.keys[0].secret: secret is not",
        ),
        (secrets(&key("secretbox", "a", 16)), "got 16, expected one of [32]"),
        (secrets(&good.replace("YWFh", "YWF!")), "must be base64 encoded"),
        (secrets(&good.replace("secret:", "secrets:")), "keys[0].secrets: unknown field"),
        (secrets(&good.replace("secret: '", "secret:").replace('\'', "")), "has an unknown field"),
        (secrets("{identity: null}"), "does not contain any of the expected providers"),
        (secrets("{identity: {}, kms: {}}"), "more than one provider"),
        (plugin("timeout: 1s"), "KMS v1 (the default) is not supported"),
        (plugin("apiVersion: v2, cachesize: 1"), "cachesize is not supported in v2"),
        (plugin("apiVersion: v2, timeout: 0s"), "timeout should be a positive value"),
        (plugin("apiVersion: v2").replace("unix:", "tcp:"), "only unix is supported"),
        (plugin("apiVersion: v2").repeat(2), "duplicate KMS provider name"),
        (rule("Secrets", &good), "line 4: resources[0].resources[0]: Invalid value: \"Secrets\""),
        (rule("'*'", &good), "use '*.'"),
        (rule("secrets, '*.'", &good), "overlapping resources"),
        (rule("'secrets.*'", &good), "across groups"),
        (
            rule("'*.*'", &good) + &secrets(&good),
            "line 6: resources[1].resources[0]: resource \"secrets\" is masked",
        ),
    ] {
        let error =
            Configuration::parse(format!("{HEADER}{rules}").as_bytes()).expect_err(expected).to_string();
        assert!(error.contains(expected) && !error.contains("YWF"), "{expected}: {error}");
    }
}

#[tokio::test]
async fn every_cipher_reads_its_values_and_old_ones_are_stale() {
    let directory = tempfile::tempdir().expect("a directory");
    let raw = raw_store(directory.path());
    let mut previous = "{identity: {}}".to_owned();
    raw.commit(Txn::new().put(SECRET, "hunter2")).await.expect("written");
    let aes =
        ["aescbc", "aesgcm"].into_iter().flat_map(|provider| [16, 24, 32].map(|length| (provider, length)));
    for (provider, length) in aes.chain([("secretbox", 32)]) {
        let new = key(provider, &format!("k{length}"), length);
        let alone = open(&raw, directory.path(), &rule("secrets", &new)).await;
        assert!(unreadable::reason(&value(&alone, SECRET).await).is_some(), "{new} cannot read {previous}");
        drop(alone);
        let store = open(&raw, directory.path(), &rule("secrets", &format!("{new}, {previous}"))).await;
        assert_eq!((value(&store, SECRET).await, store.is_stale(SECRET).await), ("hunter2".into(), Ok(true)));
        store.commit(Txn::new().put(SECRET, "hunter2")).await.expect("written");
        assert_eq!(
            (value(&store, SECRET).await, store.is_stale(SECRET).await),
            ("hunter2".into(), Ok(false))
        );
        assert!(
            value(&*raw, SECRET).await.starts_with(format!("k8s:enc:{provider}:v1:k{length}:").as_bytes())
        );
        previous = new;
    }
}

#[tokio::test]
async fn the_most_specific_rule_applies_and_only_to_objects() {
    let directory = tempfile::tempdir().expect("a directory");
    let raw = raw_store(directory.path());
    let rules = [("nodes", "a"), ("'*.'", "b"), ("boats.example.com", "c"), ("'*.*'", "d")];
    let rules = rules.map(|(resources, name)| rule(resources, &key("aesgcm", name, 32))).concat();
    let store = open(&raw, directory.path(), &rules).await;
    for (key, expected) in [
        ("/registry/minions/a", "k8s:enc:aesgcm:v1:a:"),
        (SECRET, "k8s:enc:aesgcm:v1:b:"),
        ("/skiff/keys/data/history", "k8s:enc:aesgcm:v1:b:"),
        ("/registry/example.com/boats/a", "k8s:enc:aesgcm:v1:c:"),
        ("/registry/deployments/default/a", "k8s:enc:aesgcm:v1:d:"),
        ("/registry/ranges/serviceips", "plain"),
    ] {
        store.commit(Txn::new().put(key, "plain")).await.expect("written");
        assert!(value(&*raw, key).await.starts_with(expected.as_bytes()), "{key}");
    }
    raw.commit(Txn::new().put("/registry/secrets/default/b", value(&*raw, SECRET).await))
        .await
        .expect("copied");
    assert!(unreadable::reason(&value(&store, "/registry/secrets/default/b").await).is_some());
}

#[tokio::test]
async fn a_data_key_follows_the_key_of_secrets() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    let raw = raw_store(directory.path());
    let random = store::system_random();
    let old = key("aescbc", "old", 32);
    let new = key("aesgcm", "new", 32);
    let mut keys = Vec::new();
    for providers in [old.clone(), format!("{new}, {old}"), new] {
        let store = open(&raw, path, &rule("secrets", &providers)).await;
        keys.push(store::DataKey::load(&store, "history", &random).await.expect(&providers));
    }
    let sealed = keys[0].sealer(1).expect("a nonce").seal("", b"text").expect("sealed");
    assert_eq!(keys[2].open("", &sealed), Some(b"text".to_vec()));
}

/// A plugin that "encrypts" by reversing the bytes.
fn start_plugin(directory: &Path) -> JoinSet<()> {
    let reversed = |bytes: Vec<u8>| bytes.into_iter().rev().collect::<Vec<u8>>();
    let status = StatusResponse { version: "v2".into(), healthz: "ok".into(), key_id: "1".into() };
    let service = grpc::Service::default()
        .unary(messages::STATUS, move |(): ()| std::future::ready(Ok(status.clone())))
        .unary(messages::ENCRYPT, move |request: EncryptRequest| {
            let ciphertext = reversed(request.plaintext);
            std::future::ready(Ok(EncryptResponse { ciphertext, key_id: "1".into(), ..Default::default() }))
        })
        .unary(messages::DECRYPT, move |request: DecryptRequest| {
            std::future::ready(Ok(DecryptResponse { plaintext: reversed(request.ciphertext) }))
        });
    let mut tasks = JoinSet::new();
    tasks.spawn(grpc::serve(
        tokio::net::UnixListener::bind(directory.join("socket")).expect("bound"),
        service,
    ));
    tasks
}

async fn next_value(watch: &mut store::Watch) -> Option<Bytes> {
    let event = tokio::time::timeout(Duration::from_secs(60), watch.next()).await.expect("in time");
    event.expect("an event").expect("no error").value
}

#[tokio::test]
async fn a_plugin_that_is_down_fails_closed_and_recovers() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    let raw = raw_store(directory.path());
    let plugin = start_plugin(path);
    let first = open(&raw, path, &rule("secrets", &kms(path))).await;
    first.commit(Txn::new().put(SECRET, "hunter2")).await.expect("written");
    assert!(value(&*raw, SECRET).await.starts_with(b"k8s:enc:kms:v2:k:"));
    drop((first, plugin));
    std::fs::remove_file(path.join("socket")).expect("removed");

    let store = open(&raw, path, &rule("secrets", &kms(path))).await;
    assert!(matches!(store.encryption_health(), Some(Err(_))));
    assert!(unreadable::reason(&value(&store, SECRET).await).is_some_and(|why| why.contains("KMS provider")));
    assert!(matches!(store.commit(Txn::new().put(SECRET, "x")).await, Err(StoreError::Encryption(_))));
    store.commit(Txn::new().put("/registry/minions/a", "x")).await.expect("other resources are written");
    let mut watch = store.watch("/", store.current_revision()).await.expect("a watch");
    let _plugin = start_plugin(path);
    assert_eq!(next_value(&mut watch).await, Some("hunter2".into()));
    assert_eq!(store.encryption_health(), Some(Ok(())));
}

#[tokio::test]
async fn a_reload_that_adds_the_missing_key_publishes_the_value() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    let raw = raw_store(directory.path());
    let old = key("aescbc", "old", 32);
    let new = key("aesgcm", "new", 32);
    open(&raw, path, &rule("secrets", &old))
        .await
        .commit(Txn::new().put(SECRET, "a"))
        .await
        .expect("written");
    let store = open(&raw, path, &rule("secrets", &new)).await;
    assert!(
        unreadable::reason(&value(&store, SECRET).await).is_some_and(|why| why.contains("aescbc:v1:old"))
    );
    let mut watch = store.watch("/", store.current_revision()).await.expect("a watch");
    let both = rule("secrets", &format!("{new}, {old}"));
    std::fs::write(path.join("config.yaml"), format!("{HEADER}{both}")).expect("written");
    assert_eq!(next_value(&mut watch).await, Some("a".into()));
}
