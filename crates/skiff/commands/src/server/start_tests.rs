//! Tests which incomplete data directories a server refuses, and that a refused start changes no file.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Parser;
use data_dir::checks::{StoreKind, record_store};
use data_dir::layout::{
    CA, EMBEDDED_STORE, NODE_TOKEN, SERVICE_ACCOUNT_KEY, SHARED_SERVER_FILES, STORE_KIND_MARKER,
};
use data_dir::lock::RoleLock;
use offload::PathExt;

use crate::cli::{Command, Flags};

async fn start_and_stop(data: &Path, more: &str) -> Result<()> {
    let line = format!("skiff server --node-ip 192.0.2.1 --data-dir {} {more}", data.display());
    let Command::Server(flags) = Flags::parse_from(line.split_whitespace()).command else { panic!("{line}") };
    let (server, datastore) = crate::server::start_api_server_only(&flags).await?;
    server.stop().await;
    datastore.close().await
}

fn snapshot(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_directory() {
            files.extend(snapshot(&path));
            files.insert(path, Vec::new());
        } else {
            files.insert(path.clone(), fs::read(path).expect("a file"));
        }
    }
    files
}

/// Starts with a name and a port that would rewrite certificates and kubeconfigs.
async fn assert_refused(data: &Path, more: &str, expected: &str) {
    let before = snapshot(data);
    let flags = format!("--node-name other --https-listen-port 7443 {more}");
    let error = format!("{:#}", start_and_stop(data, &flags).await.expect_err(expected));
    assert!(error.contains(expected), "{expected}: {error}");
    assert!(snapshot(data) == before, "files changed: {error}");
}

#[tokio::test]
async fn lost_files_are_refused_and_nothing_changes() {
    let root = tempfile::tempdir().expect("a directory");
    let data = root.path().join("data");
    let aside = root.path().join("aside");
    start_and_stop(&data, "").await.expect("a first start");
    assert_eq!(fs::read_to_string(data.join(STORE_KIND_MARKER)).expect("a marker"), "1 embedded\n");
    let keys = [CA, SERVICE_ACCOUNT_KEY, "server/cred/encryption.keys", "server/tls/front-proxy-ca.pem"];
    for lost in keys.into_iter().chain([EMBEDDED_STORE, "server/tls", "server"]) {
        let path = data.join(lost);
        fs::rename(&path, &aside).expect("moved");
        assert_refused(&data, "", lost).await;
        if aside.is_directory() { fs::create_dir(&path) } else { fs::write(&path, "") }.expect("empty");
        assert_refused(&data, "", "from a backup").await;
        fs::rename(&aside, &path).expect("restored");
    }
    let lock = RoleLock::acquire(&data, "server").expect("free");
    assert_refused(&data, "", "another server runs on").await;
    drop(lock);
    record_store(&data, StoreKind::Etcd);
    assert_refused(&data, "", "was last used with etcd").await;
    record_store(&data, StoreKind::Embedded);
    let files = snapshot(&data.join(EMBEDDED_STORE));
    let log = files.keys().find(|path| path.extension().is_some_and(|kind| kind == "log")).expect("a WAL");
    fs::write(log, [0xff; 4096]).expect("damaged");
    assert_refused(&data, "", "cannot open the store").await;

    // An older version's directory has a token and no marker.
    fs::rename(data.join(EMBEDDED_STORE), &aside).expect("moved");
    fs::rename(data.join(STORE_KIND_MARKER), data.join(NODE_TOKEN)).expect("renamed");
    assert_refused(&data, "", "belongs to an existing cluster").await;
    fs::remove_file(data.join(NODE_TOKEN)).expect("removed");
    start_and_stop(&data, "").await.expect("the remedy works");
}

#[tokio::test]
async fn invalid_flags_create_nothing() {
    let data = tempfile::tempdir().expect("a directory");
    let file = data.path().join("file");
    fs::write(&file, "").expect("written");
    assert_refused(
        data.path(),
        &format!("--write-kubeconfig {}/below", file.display()),
        "--write-kubeconfig",
    )
    .await;
    assert_refused(data.path(), "--datastore-cafile /none", "--datastore-endpoint").await;
    assert_refused(data.path(), "--datastore-endpoint ftp://etcd", "neither with https").await;
    assert_refused(data.path(), "--datastore-endpoint ftp://user:secret@etcd", "password").await;
}

#[tokio::test]
async fn the_check_before_a_move_refuses_the_files_that_a_start_refuses() {
    let root = tempfile::tempdir().expect("a directory");
    let directory = root.path().display();
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, stray: 1, rules: [{level: None}]}";
    fs::write(root.path().join("policy"), policy).expect("written");
    let audit = |log: &str| {
        format!(
            "--kube-apiserver-arg audit-policy-file={directory}/policy --kube-apiserver-arg audit-log-path={log}"
        )
    };
    let check = async |more: &str| {
        let line = format!("skiff server --node-ip 192.0.2.1 --data-dir {directory}/data {more}");
        let Command::Server(flags) = Flags::parse_from(line.split(' ')).command else { panic!("{line}") };
        crate::process::captured_warnings::during(crate::cli::checks::validate_server(&flags)).await
    };
    let before = snapshot(root.path());

    for (flags, expected) in [
        (format!("--private-registry {directory}/none"), "/none"),
        (format!("--write-kubeconfig {directory}/policy/below"), "--write-kubeconfig"),
        (audit(&format!("{directory}/policy/log")), "--audit-log-path"),
        (audit(&directory.to_string()), "--audit-log-path"),
        (format!("--kube-scheduler-arg authentication-kubeconfig={directory}/none"), "/none"),
        ("--kube-controller-manager-arg bind-address=192.0.2.77".to_owned(), "not have the address"),
        ("--bind-address 192.0.2.77".to_owned(), "not have the address"),
    ] {
        let error = format!("{:#}", check(&flags).await.0.expect_err(&flags));
        assert!(error.contains(expected), "{flags}: {error}");
    }

    let (outcome, warnings) = check(&audit(&format!("{directory}/new/log"))).await;
    outcome.expect("valid");
    assert!(warnings.iter().any(|warning| warning.contains("\"stray\" is ignored")), "{warnings:?}");
    assert!(snapshot(root.path()) == before, "files changed");
}

#[tokio::test]
async fn interrupted_first_starts_copied_keys_and_damaged_leaves_are_accepted() {
    let root = tempfile::tempdir().expect("a directory");
    let first = root.path().join("first");
    start_and_stop(&first, "").await.expect("a first start");
    fs::write(first.join(NODE_TOKEN), "token").expect("written");
    for count in 1..=SHARED_SERVER_FILES.len() {
        let data = root.path().join(count.to_string());
        for file in &SHARED_SERVER_FILES[..count] {
            let contents = fs::read(first.join(file)).expect("a key");
            pki::write_private(&data.join(file), &contents).expect("copied");
        }
        start_and_stop(&data, "").await.expect("it starts");
        assert_eq!(fs::read(data.join(CA)).expect("a CA"), fs::read(first.join(CA)).expect("a CA"));
    }
    let admin = first.join("server/tls/admin.pem");
    fs::write(&admin, "").expect("emptied");
    start_and_stop(&first, "").await.expect("it starts");
    assert!(fs::read_to_string(admin).expect("a file").contains("BEGIN CERTIFICATE"));
}

#[tokio::test]
async fn the_kubeconfig_gets_its_group() {
    use std::os::unix::fs::MetadataExt as _;
    let root = tempfile::tempdir().expect("a directory");
    let own = fs::metadata(root.path()).expect("metadata");
    // Only root may give a file to a group that it is not in.
    let group = if own.uid() == 0 { 4242 } else { own.gid() };
    let path = root.path().join("kubeconfig");
    let flags = format!("-o {} --write-kubeconfig-mode 640 --write-kubeconfig-group {group}", path.display());
    start_and_stop(&root.path().join("data"), &flags).await.expect("it starts");
    let written = fs::metadata(path).expect("a kubeconfig");
    assert_eq!((written.gid(), written.mode() & 0o777), (group, 0o640));
}
