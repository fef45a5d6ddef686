//! Unsuitable etcd clusters are refused, and Secrets never reach etcd as plaintext.

use std::sync::Arc;
use std::time::Duration;

use store::{Encryption, EncryptionKey, EtcdOptions, EtcdStore, EtcdTls, Store, StoreError, Txn};

use super::harness::Etcd;
use crate::support::put;

fn encryption(id: u32) -> Encryption {
    let secret = [u8::try_from(id).expect("small"); 32];
    Encryption { prefixes: vec!["/registry/secrets/".to_owned()], keys: vec![EncryptionKey { id, secret }] }
}

async fn refused(options: EtcdOptions) -> String {
    EtcdStore::open(options).await.expect_err("it must be refused").to_string()
}

#[tokio::test]
async fn secrets_are_encrypted_and_foreign_servers_are_refused() {
    let etcd = Etcd::start(1).await;
    let options = |identity: &str, id| EtcdOptions { encryption: encryption(id), ..etcd.options(identity) };
    let store = EtcdStore::open(options("ours", 1)).await.expect("opened");
    put(&store, "/registry/secrets/a/s", "hunter2").await.expect("put");
    put(&store, "/registry/configmaps/a/c", "plain").await.expect("put");
    let mut watch = store.watch("/registry/", 1).await.expect("watched");
    let event = watch.next().await.expect("open").expect("not compacted");
    assert_eq!(event.value.as_deref(), Some(&b"hunter2"[..]), "watches decrypt");

    // The raw value, as a client with only etcd's credentials sees it.
    let as_it_is = Encryption { prefixes: Vec::new(), ..encryption(1) };
    let bare = EtcdOptions { encryption: as_it_is, ..etcd.options("ours") };
    let bare = EtcdStore::open(bare).await.expect("opened");
    let raw = bare.get("/registry/secrets/a/s").await.expect("read").expect("there").value;
    assert!(!String::from_utf8_lossy(&raw).contains("hunter2"));
    assert_eq!(bare.get("/registry/configmaps/a/c").await.expect("read").expect("there").value, "plain");
    assert_eq!(store.get("/registry/secrets/a/s").await.expect("read").expect("there").value, "hunter2");

    let words = refused(options("ours", 2)).await;
    assert!(words.contains("encrypted with key 1") && words.contains("copy the encryption keys"), "{words}");
    let words = refused(etcd.options("ours")).await;
    assert!(words.contains("encrypted with keys") && words.contains("copy the encryption keys"), "{words}");
    let words = refused(options("theirs", 1)).await;
    assert!(words.contains("belongs to cluster ours") && words.contains("cluster theirs"), "{words}");

    // Add a new key, then remove the old one: the canary is encrypted again at start.
    let mut rotated = encryption(2);
    rotated.keys.extend(encryption(1).keys);
    EtcdStore::open(EtcdOptions { encryption: rotated, ..etcd.options("ours") }).await.expect("opened");
    EtcdStore::open(options("ours", 2)).await.expect("the old key is not needed for what the start reads");

    // Without a client certificate, or with another CA, the connection fails in bounded time.
    let stranger = EtcdOptions { tls: None, timeout: Duration::from_millis(100), ..etcd.options("ours") };
    assert!(refused(stranger).await.contains("https needs a CA file"));
    let other = Etcd::start(1).await;
    let mut mistaken = EtcdOptions { timeout: Duration::from_millis(100), ..etcd.options("ours") };
    mistaken.tls = other.options("x").tls;
    let words = refused(mistaken).await;
    assert!(words.contains("certificate"), "{words}");

    // Members of different clusters in one list.
    let mut mixed = etcd.options("ours");
    mixed.endpoints.extend(other.options("x").endpoints);
    mixed.tls = None;
    assert!(EtcdStore::open(mixed).await.is_err());
}

#[tokio::test]
async fn an_unencrypted_cluster_refuses_an_encrypting_server() {
    let etcd = Etcd::start(1).await;
    for _ in 0..2 {
        EtcdStore::open(etcd.options("ours")).await.expect("opened");
    }
    let words = refused(EtcdOptions { encryption: encryption(1), ..etcd.options("ours") }).await;
    assert!(words.contains("start it without encryption keys"), "{words}");
}

#[tokio::test]
async fn an_unmarked_registry_belongs_to_another_cluster() {
    let etcd = Etcd::start(1).await;
    let store = EtcdStore::open(etcd.options("stock")).await.expect("opened");
    put(&store, "/registry/pods/a/b", "k8s").await.expect("put");
    store.commit(Txn::new().delete("/skiff/cluster")).await.expect("deleted");
    let words = refused(etcd.options("ours")).await;
    assert!(words.contains("holds 1 keys under /registry/ that belong to another cluster"), "{words}");
    // Unless it is adopted and its values are readable.
    let translate: store::Translate = Arc::new(|key, value| match &*value {
        b"k8s" => Ok(key.to_uppercase().into()),
        other => Err(format!("{other:?} is strange")),
    });
    let options = EtcdOptions { adopt: true, translate: Some(translate), ..etcd.options("ours") };
    let adopted = EtcdStore::open(options).await.expect("opened");
    let item = adopted.get("/registry/pods/a/b").await.expect("read").expect("there");
    assert_eq!(item.value, "/REGISTRY/PODS/A/B");
    put(&store, "/registry/pods/a/b", "x").await.expect("put");
    let item = adopted.get("/registry/pods/a/b").await.expect("read").expect("there");
    assert_eq!(store::unreadable::reason(&item.value), Some("[120] is strange"));
    EtcdStore::open(etcd.options("ours")).await.expect("it has our mark now");
}

#[tokio::test]
async fn what_is_too_large_is_refused_and_nothing_else_suffers() {
    let etcd = Etcd::start(1).await;
    let store = EtcdStore::open(etcd.options("ours")).await.expect("opened");
    for size in [1_600_000, 3 << 20] {
        let large = put(&store, "/registry/a", vec![b'x'; size]).await;
        let Err(StoreError::BadTransaction(words)) = large else { panic!("{large:?}") };
        assert!(words.contains("large"), "{words}");
    }
    let many = (0..200).fold(Txn::new(), |txn, number| txn.put(format!("/registry/{number}"), "x"));
    assert!(matches!(store.commit(many).await, Err(StoreError::BadTransaction(_))));
    put(&store, "/registry/a", vec![b'x'; 1 << 20]).await.expect("put");
    assert_eq!(store.get("/registry/a").await.expect("read").expect("there").value.len(), 1 << 20);
}

#[tokio::test]
async fn an_unreachable_etcd_is_named() {
    let mut options = EtcdOptions::new(vec!["http://127.0.0.1:1".to_owned()], "ours");
    options.timeout = Duration::from_millis(300);
    let words = refused(options).await;
    assert!(words.contains("http://127.0.0.1:1") && words.contains("refused"), "{words}");
    for bad in ["127.0.0.1:2379", "ftp://x", "https://", "http://h/path", ""] {
        let error = EtcdStore::open(EtcdOptions::new(vec![bad.to_owned()], "ours")).await;
        assert!(matches!(error, Err(StoreError::InvalidOptions(_))), "{bad}: {error:?}");
    }
    assert!(EtcdTls::from_pem(b"nothing", None).is_err());
}
