//! Clusters that share an etcd, each with its own key prefix and an etcd user that is limited to it.

use store::{Compare, EtcdOptions, EtcdStore, EtcdUser, ListOptions, Outcome, Store, StoreError, Txn};

use super::harness::Etcd;
use crate::support::put;

const KEY: &str = "/registry/pods/a/b";

async fn keys(store: &EtcdStore, prefix: &str) -> Vec<String> {
    let listing = store.list(prefix, ListOptions::default()).await.expect("listed");
    let keys = listing.items.iter().map(|item| item.key.to_string());
    keys.filter(|key| !key.starts_with("/skiff/fence/")).collect()
}

/// Each cluster sees only its own keys, and its watch reaches every revision that a consistent read waits for.
async fn are_separate(one: &EtcdStore, two: &EtcdStore) {
    let mut watch = one.watch("/registry/", one.current_revision()).await.expect("watched");
    let revision = put(one, KEY, "one").await.expect("put");
    let creation = Txn::new().when(KEY, Compare::Absent).put(KEY, "two");
    assert!(matches!(two.commit(creation.clone()).await, Ok(Outcome::Committed { .. })));
    let current = one.get(KEY).await.expect("read");
    assert_eq!(current.as_ref().map(|item| (&*item.key, item.mod_revision)), Some((KEY, revision)));
    assert_eq!(one.commit(creation).await, Ok(Outcome::Conflict { key: KEY.into(), current }));
    assert_eq!(keys(one, "/registry/").await, [KEY]);
    assert_eq!(keys(one, "").await, [KEY, "/skiff/cluster", "/skiff/encryption", "/skiff/outcome"]);
    let newest = one.newest_revision().await.expect("read");
    assert!(newest > revision);
    let mut reached = 0;
    let mut events = Vec::new();
    while reached < newest {
        let batch = watch.next_batch().await.expect("open").expect("not compacted");
        events.extend(batch.events.into_iter().map(|event| (event.key.to_string(), event.revision)));
        reached = batch.revision;
    }
    assert_eq!(events, [(KEY.to_owned(), revision)]);
    for store in [one, two] {
        store.commit(Txn::new().delete(KEY)).await.expect("deleted");
    }
}

#[tokio::test]
async fn prefixes_and_users_separate_clusters() {
    let etcd = Etcd::start_with(1, &["--bcrypt-cost=4"]).await;
    let anonymous = |name: &str| EtcdOptions { prefix: format!("/{name}"), ..etcd.options(name) };
    let open = async |options: EtcdOptions| EtcdStore::open(options).await.expect("opened");
    let one = open(anonymous("one")).await;
    let two = open(anonymous("two")).await;
    are_separate(&one, &two).await;
    put(&one, "/registry/minions/n", "node").await.expect("put");
    assert_eq!(etcd.etcdctl("get /one/minions/n --print-value-only"), "node\n");
    assert_eq!(etcd.etcdctl("del /one/minions/n"), "1\n");

    let directory = tempfile::tempdir().expect("a directory");
    let password =
        |name: &str, text: &str| std::fs::write(directory.path().join(name), text).expect("written");
    let user =
        |name: &str| Some(EtcdUser { name: name.to_owned(), password_file: directory.path().join(name) });
    let options = |name: &str| EtcdOptions { user: user(name), ..anonymous(name) };
    for name in ["one", "two"] {
        password(name, "hunter2\n");
        etcd.etcdctl(&format!("user add {name}:hunter2"));
        etcd.etcdctl(&format!("role add {name}"));
        etcd.etcdctl(&format!("role grant-permission {name} --prefix readwrite /{name}/"));
        etcd.etcdctl(&format!("user grant-role {name} {name}"));
    }
    etcd.etcdctl("user add root:root");
    etcd.etcdctl("auth enable");
    let one = open(options("one")).await;
    let two = open(options("two")).await;
    are_separate(&one, &two).await;

    // A new password invalidates the token, as its expiry does.
    etcd.etcdctl("--user root:root user delete one");
    etcd.etcdctl("--user root:root user add one:hunter3");
    etcd.etcdctl("--user root:root user grant-role one one");
    password("one", "hunter3");
    are_separate(&one, &two).await;
    let revision = one.current_revision();
    one.compact(revision).await.expect("compacted");
    assert!(matches!(one.watch("/", revision - 1).await, Err(StoreError::Compacted { .. })));

    password("two", "hunter4");
    for (options, expected) in [
        (options("two"), "etcd rejects the user \"two\""),
        (EtcdOptions { user: user("one"), ..anonymous("two") }, "readwrite on the prefix /two/"),
        (anonymous("one"), "refuses this server's credentials"),
    ] {
        let error = EtcdStore::open(options).await.expect_err(expected).to_string();
        assert!(error.contains(expected) && !error.contains("hunter"), "{error}");
    }
    assert!(!format!("{one:?}").contains("hunter"));
}
