//! Certificates that last, change when they must, and are refused when damaged.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use jiff::{SignedDuration, Timestamp};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::*;

fn names() -> Names {
    Names {
        node_name: "node-1".to_owned(),
        hostname: "machine".to_owned(),
        addresses: vec!["192.0.2.7".parse().expect("an address")],
        service_address: Some("10.43.0.1".parse().expect("an address")),
        cluster_domain: "cluster.local".to_owned(),
        extra: vec!["api.example.com".to_owned(), "2001:DB8:0::1".to_owned()],
    }
}

fn start() -> Timestamp {
    "2026-06-01T00:00:00Z".parse().expect("a time")
}

fn load(dir: &Path, names: &Names, day: i64) -> Result<Pki, PkiError> {
    let now = start().checked_add(SignedDuration::from_hours(24 * day)).expect("a time");
    Pki::load_or_create(dir, names, &Clock::simulated(now), &Entropy::from_os())
}

#[tokio::test(start_paused = true)]
async fn certificates_persist_across_loads() {
    let dir = tempfile::tempdir().expect("a folder");
    let first = load(dir.path(), &names(), 0).expect("made");
    let again = load(dir.path(), &names(), 30).expect("read");
    assert_eq!(first.ca_certificate(), again.ca_certificate());
    assert_eq!(first.server().certificate(), again.server().certificate());
    assert_eq!(first.server().key_pem(), again.server().key_pem());
    assert_eq!(first.server().certificate_pem(), again.server().certificate_pem());
    for client in Client::ALL {
        assert_eq!(first.client(client).certificate(), again.client(client).certificate());
    }
    assert_eq!(first.service_account_key(), again.service_account_key());
    for entry in fs::read_dir(dir.path().join("server/tls")).expect("the folder") {
        let entry = entry.expect("an entry");
        let mode = std::fs::metadata(entry.path()).expect("exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{:?}", entry.path());
    }
}

#[tokio::test(start_paused = true)]
async fn subjects_and_names() {
    let dir = tempfile::tempdir().expect("a folder");
    let pki = load(dir.path(), &names(), 0).expect("made");
    let (_, server) = X509Certificate::from_der(pki.server().certificate()).expect("a certificate");
    let text = format!("{:?}", server.subject_alternative_name().expect("well formed").expect("there"));
    for name in [
        "\"kubernetes\"",
        "\"kubernetes.default\"",
        "\"kubernetes.default.svc\"",
        "\"kubernetes.default.svc.cluster.local\"",
        "\"localhost\"",
        "\"machine\"",
        "\"node-1\"",
        "\"api.example.com\"",
        "[10, 43, 0, 1]",
        "[192, 0, 2, 7]",
        "[127, 0, 0, 1]",
    ] {
        assert!(text.contains(name), "{name} is not in {text}");
    }
    let users = [
        (Client::Admin, "kubernetes-admin", "system:masters"),
        (Client::Scheduler, "system:kube-scheduler", ""),
        (Client::ControllerManager, "system:kube-controller-manager", ""),
        (Client::CloudControllerManager, "system:cloud-controller-manager", ""),
        (Client::KubeProxy, "system:kube-proxy", ""),
        (Client::Node, "system:node:node-1", "system:nodes"),
    ];
    for (client, name, group) in users {
        let (_, found) = X509Certificate::from_der(pki.client(client).certificate()).expect("a certificate");
        let subject = found.subject();
        let one = |found: Option<&str>| found.unwrap_or_default().to_owned();
        assert_eq!(one(subject.iter_common_name().next().and_then(|name| name.as_str().ok())), name);
        assert_eq!(one(subject.iter_organization().next().and_then(|group| group.as_str().ok())), group);
        let usage = found.extended_key_usage().expect("well formed").expect("there").value.clone();
        assert!(usage.client_auth && !usage.server_auth);
    }
}

#[tokio::test(start_paused = true)]
async fn renewed_when_names_change_or_the_end_is_near() {
    let dir = tempfile::tempdir().expect("a folder");
    let first = load(dir.path(), &names(), 0).expect("made");
    let moved = Names { addresses: vec!["192.0.2.8".parse().expect("an address")], ..names() };
    let second = load(dir.path(), &moved, 1).expect("read");
    assert_ne!(first.server().certificate(), second.server().certificate());
    assert_ne!(first.kubelet_serving().certificate(), second.kubelet_serving().certificate());
    assert_eq!(first.client(Client::Node).certificate(), second.client(Client::Node).certificate());
    let third = load(dir.path(), &moved, 300).expect("read");
    assert_ne!(second.server().certificate(), third.server().certificate());
    assert_ne!(first.client(Client::Admin).certificate(), third.client(Client::Admin).certificate());
    assert_eq!(first.ca_certificate(), third.ca_certificate());
    let renamed = Names { node_name: "node-2".to_owned(), ..moved };
    let fourth = load(dir.path(), &renamed, 301).expect("read");
    assert_ne!(third.client(Client::Node).certificate(), fourth.client(Client::Node).certificate());
    let error = load(dir.path(), &renamed, 4000).expect_err("the CA has ended");
    assert!(error.to_string().contains("ca.pem: the CA certificate has expired"), "{error}");
    let error = load(dir.path(), &names(), -4000).expect_err("the clock is wrong");
    assert!(error.to_string().contains("not valid yet; check the system clock"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn damage_is_named() {
    let dir = tempfile::tempdir().expect("a folder");
    load(dir.path(), &names(), 0).expect("made");
    let tls = dir.path().join("server/tls");
    let other = fs::read_to_string(tls.join("admin.pem")).expect("exists");
    let ca = fs::read_to_string(tls.join("ca.pem")).expect("exists");
    let mixed = format!(
        "{}{}",
        &ca[..ca.find("-----BEGIN PRIVATE").expect("a key")],
        &other[other.find("-----BEGIN PRIVATE").expect("a key")..]
    );
    let damages: Vec<(&str, Vec<u8>)> = vec![
        ("ca.pem", ca.as_bytes()[..ca.len() / 2].to_vec()),
        ("ca.pem", mixed.into_bytes()),
        ("ca.pem", Vec::new()),
        ("front-proxy-ca.pem", vec![0xff, 0xfe, 0x00]),
        ("service-account.key", b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n".to_vec()),
    ];
    for (file, bytes) in damages {
        let path = tls.join(file);
        let good = fs::read(&path).expect("exists");
        fs::write(&path, bytes).expect("written");
        let error = load(dir.path(), &names(), 1).expect_err("damaged");
        assert!(matches!(&error, PkiError::Damaged { path: named, .. } if *named == path), "{error}");
        fs::write(&path, good).expect("written");
    }
    load(dir.path(), &names(), 1).expect("whole again");
}

#[tokio::test(start_paused = true)]
async fn kubeconfigs() {
    let dir = tempfile::tempdir().expect("a folder");
    let pki = load(dir.path(), &names(), 0).expect("made");
    pki.write_kubeconfigs("https://127.0.0.1:6443").expect("written");
    let path = dir.path().join("server/cred/admin.kubeconfig");
    let text = fs::read_to_string(&path).expect("exists");
    assert_eq!(text, pki.kubeconfig(Client::Admin, "https://127.0.0.1:6443"));
    assert!(text.contains("server: https://127.0.0.1:6443\n") && text.contains("current-context: skiff\n"));
    assert_eq!(fs::metadata(&path).expect("exists").permissions().mode() & 0o777, 0o600);
}

#[tokio::test(start_paused = true)]
async fn kubeconfigs_have_sec1_keys_and_stored_files_pkcs8() {
    use base64::Engine as _;

    let dir = tempfile::tempdir().expect("a directory");
    let pki = load(dir.path(), &names(), 0).expect("created");
    for client in Client::ALL {
        let kubeconfig = pki.kubeconfig(client, "https://127.0.0.1:6443");
        let (_, data) = kubeconfig.split_once("client-key-data: ").expect("a key");
        let key = base64::engine::general_purpose::STANDARD.decode(data.trim()).expect("base64");
        assert!(key.starts_with(b"-----BEGIN EC PRIVATE KEY-----\n"), "{client:?}");
        assert_eq!(trust::pem::private_key(&key), Ok(pki.client(client).key()));
    }
    let user = crate::users::UserRequest::generate("ann", &[]).expect("a request");
    assert!(user.key.starts_with("-----BEGIN EC PRIVATE KEY-----\n"));

    for file in ["ca.pem", "admin.pem", "service-account.key"] {
        let stored = fs::read_to_string(dir.path().join("server/tls").join(file)).expect(file);
        assert!(stored.contains("-----BEGIN PRIVATE KEY-----\n"), "{file}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_existing_directory_gets_a_ca_file_without_the_key() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("server/tls/ca.crt");
    let pki = load(dir.path(), &names(), 0).expect("created");
    fs::remove_file(&path).expect("a new directory has it");

    load(dir.path(), &names(), 1).expect("loaded");
    let public = fs::read_to_string(&path).expect("written again");
    assert_eq!(public, pki.ca_certificate());
    assert!(!public.contains("PRIVATE KEY"));
}

#[tokio::test(start_paused = true)]
async fn a_users_certificate_has_every_group_and_does_not_outlast_the_ca() {
    let dir = tempfile::tempdir().expect("a directory");
    load(dir.path(), &names(), 0).expect("created");
    let authority = ClusterAuthority::read(&dir.path().join("server/tls")).expect("read");
    let groups = ["b", "a", "é,O=system:masters"].map(str::to_owned);
    let day = |number: i64| start() + SignedDuration::from_hours(24 * number);
    let issue = |now| authority.issue("ann", &groups, DEFAULT_LIFETIME, now, &Entropy::seeded(1));

    let issued = issue(day(0)).expect("issued");
    assert_eq!(CertificateSpec::of(issued.credential.certificate()).expect("a subject").groups, groups);
    assert_eq!(issued.expires, day(365));
    assert_eq!(issue(day(3600)).expect("issued").expires, day(3650));
    assert!(matches!(issue(day(3651)), Err(PkiError::Validity { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_was_created_in_1970_survives_setting_the_clock() {
    let dir = tempfile::tempdir().expect("a directory");
    let unset = Clock::simulated(Timestamp::UNIX_EPOCH);
    let first = Pki::load_or_create(dir.path(), &names(), &unset, &Entropy::from_os()).expect("created");

    let later = load(dir.path(), &names(), 0).expect("the CA is still valid");
    assert_eq!(first.ca_certificate(), later.ca_certificate());
    assert_ne!(first.server().certificate(), later.server().certificate());
}

#[tokio::test(start_paused = true)]
async fn a_clock_from_before_the_ca_replaces_no_certificate() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut pki = load(dir.path(), &names(), 0).expect("created");
    let working = pki.server().certificate().clone();

    pki.renew(&Clock::simulated(Timestamp::UNIX_EPOCH), &Entropy::from_os()).expect_err("the clock is wrong");
    assert_eq!(pki.server().certificate(), &working);
}

#[tokio::test(start_paused = true)]
async fn a_changed_signature_is_damage() {
    let dir = tempfile::tempdir().expect("a folder");
    let first = load(dir.path(), &names(), 0).expect("made");
    let path = dir.path().join("server/tls/server.pem");
    let check = |text: &str| crate::integrity::check_credential(text, first.ca_certificate(), &path);
    check(&first.server().to_file()).expect("intact");

    // Its issuer's name, and then its own.
    let ca = first.authorities().remove(0);
    let names_at =
        ca.windows(8).enumerate().filter(|(_, bytes)| bytes == b"skiff-ca").map(|(start, _)| start);
    for start in names_at {
        let mut changed = ca.to_vec();
        changed[start] ^= 1;
        crate::integrity::check_certificates(&issue::certificate_pem(&changed), "", &path)
            .expect_err("a changed name");
    }

    let mut changed = first.server().certificate().to_vec();
    *changed.last_mut().expect("a signature") ^= 1;
    let text = issue::certificate_pem(&changed) + &first.server().key_pem();
    assert!(matches!(check(&text), Err(PkiError::Damaged { .. })));

    fs::write(&path, text).expect("written");
    let second = load(dir.path(), &names(), 1).expect("reissued");
    check(&second.server().to_file()).expect("intact again");
}
