//! Tests of what a snapshot carries, and of what a machine gets from it.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;

use offload::PathExt;
use serde_json::json;
use settings::config_file::{self, Dialect};

use super::adapt::{Adapted, Target, adapt};
use super::*;

const FIXTURE: &[u8] = include_bytes!("../../../../testing/e2e/fixtures/snapshots/server-settings.json");

/// From words such as `node-ip=192.0.2.1`.
fn flags(words: &str) -> FlagValues {
    let mut flags = FlagValues::new();
    for (name, value) in words.split_whitespace().filter_map(|word| word.split_once('=')) {
        flags.entry(name.to_owned()).or_default().push(value.to_owned());
    }
    flags
}

fn adapted(carried: &str, own: &str, given: &str, is_rehearsal: bool) -> Adapted {
    let carried = flags(carried);
    let target = Target {
        own: &flags(own),
        given: &flags(given),
        is_rehearsal,
        is_same_node: true,
        known_flags: &Vec::from_iter(carried.keys().filter(|name| *name != "future").cloned()),
        interfaces: &["eth0".to_owned()],
        has_address: &|address| address.to_string() == "192.0.2.1",
        is_on_link: &|address| address.to_string().starts_with("192.0.2."),
    };
    adapt(&carried, &target)
}

#[test]
fn what_belongs_to_the_old_machine_is_adapted_or_named() {
    let carried = "server=https://a token-file=/t node-ip=192.0.2.2 bind-address=192.0.2.1 flannel-iface=wg0 provider-id=i-1 \
        control-plane-vip=198.51.100.1 data-dir=/big future=1 tls-san=a tls-san=b";
    let result = adapted(carried, "", "", false);

    assert_eq!(result.flags, flags("cluster-init=true bind-address=192.0.2.1 tls-san=a tls-san=b"));
    for name in
        ["server", "node-ip", "flannel-iface", "provider-id", "control-plane-vip", "data-dir", "future"]
    {
        assert!(result.notes.iter().any(|note| note.contains(name)), "{name} in {:?}", result.notes);
    }
}

#[test]
fn a_rehearsal_gets_nothing_that_reaches_the_original() {
    let harmful = "control-plane-vip=192.0.2.9 control-plane-endpoint=https://lb load-balancer-pool=192.0.2.8 cloud-provider=external \
        kube-cloud-controller-manager-arg=v=1 etcd-snapshot-dir=/share node-external-ip=203.0.113.1 etcd-s3=true \
        notify-url=https://n/s3cret heartbeat-url=https://h/s3cret";
    let carried = format!("{harmful} etcd-s3-bucket=b datastore-endpoint=https://etcd datastore-keyfile=/k");

    let rehearsal = adapted(&carried, "", "", true);
    assert_eq!(rehearsal.flags, flags("disable-announcer=true etcd-s3=false etcd-s3-bucket=b"));
    assert!(!rehearsal.notes.concat().contains("s3cret"));
    assert_eq!(adapted(&carried, "", "", false).flags, flags(&format!("{harmful} etcd-s3-bucket=b")));

    assert_eq!(adapted("", "", "", true).flags, flags("disable-announcer=true"), "a snapshot from 0.5");

    let audit = "kube-apiserver-arg=v=1 kube-apiserver-arg=audit-policy-file=/p kube-apiserver-arg=audit-webhook-config-file=/w";
    assert_eq!(adapted(audit, "", "", true).flags, flags("kube-apiserver-arg=v=1"));

    // As on a machine whose /etc/skiff was put back.
    let own = adapted(&carried, harmful, "", true);
    assert_eq!(own.flags, flags("etcd-s3-bucket=b"));
    assert!(
        own.notes.iter().any(|note| note.contains("own settings have cloud-provider")),
        "{:?}",
        own.notes
    );
}

#[test]
fn the_restore_goes_before_the_snapshot_and_the_machine_before_both() {
    let carried = "volume-backup-repository=s3://old etcd-s3-endpoint=old etcd-s3-credentials-file=/old pod-network=host-gw \
        cluster-domain=a etcd-snapshot-passphrase-file=/old";
    let given = "volume-backup-repository=s3://new etcd-s3-access-key=new etcd-snapshot-passphrase-file=/new";
    let result = adapted(
        carried,
        "flannel-backend=none cluster-domain=b etcd-snapshot-passphrase-file=/new",
        given,
        false,
    );

    assert_eq!(result.flags, flags("volume-backup-repository=s3://new etcd-s3-access-key=new"));
    assert_eq!(result.notes, ["kept this machine's own settings in place of cluster-domain, pod-network"]);
}

#[test]
fn only_a_sealed_snapshot_has_files_and_credentials_and_none_has_the_passphrase() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = |name: &str| directory.path().join(name).display().to_string();
    let large = "x".repeat(MAX_FILE_BYTES as usize + 1);
    let naming = format!("key: hunter2\nca: {}\nother: {}", path("ca"), path("passphrase"));
    for (name, text) in [
        ("keys", naming.as_str()),
        ("ca", "CA"),
        ("passphrase", "sesame"),
        ("audit.log", "log"),
        ("large", &large),
    ] {
        std::fs::write(path(name), text).expect("written");
    }

    let words = format!(
        "token=hunter3 etcd-s3-secret-key=hunter4 {PASSPHRASE_FILE}={} kube-apiserver-arg=encryption-provider-config={} \
         kube-apiserver-arg=audit-log-path={} kubelet-arg=config={}",
        path("passphrase"),
        path("keys"),
        path("audit.log"),
        path("large")
    );
    let mut running = RunningSettings::of_this_process(flags(&words));
    running.variables.insert("HTTPS_PROXY".to_owned(), "http://a:hunter5@proxy".to_owned());
    let capture = |is_sealed| running.clone().capture(Path::new("/missing"), is_sealed).expect("captured");

    let plain = String::from_utf8(capture(false)).expect("JSON");
    assert!(!plain.contains("hunter") && !plain.contains("sesame") && plain.contains(&path("ca")), "{plain}");

    let mut sealed = ServerSettings::decode(&capture(true)).expect("valid");
    sealed.files.retain(|name, _| !name.starts_with(CONFIG_DIRECTORY));
    assert_eq!(Vec::from_iter(sealed.files.into_keys()), [path("ca"), path("keys")]);
    assert_eq!(sealed.left_out.first(), Some(&path("large")));
    assert!(sealed.flags.contains_key("etcd-s3-secret-key") && !sealed.flags.contains_key("token"));
}

#[test]
fn a_file_that_a_flag_needs_is_carried_even_from_a_directory_that_is_not_read() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = directory.path().display();
    for name in ["keys", "other", "passphrase"] {
        std::fs::write(directory.path().join(name), format!("see {disk}/other")).expect("written");
    }

    let words = format!(
        "default-local-storage-path={disk} kube-apiserver-arg=encryption-provider-config={disk}/keys \
         {PASSPHRASE_FILE}={disk}/passphrase private-registry={disk}/passphrase"
    );
    let captured = RunningSettings::of_this_process(flags(&words)).capture(Path::new("/missing"), true);

    let mut files = ServerSettings::decode(&captured.expect("captured")).expect("valid").files;
    files.retain(|name, _| Path::new(name).starts_with(directory.path()));
    assert_eq!(Vec::from_iter(files.into_keys()), [format!("{disk}/keys")]);
}

#[test]
fn settings_that_could_write_elsewhere_are_refused() {
    let decode = |field: &str, value| {
        let mut settings: serde_json::Value = serde_json::from_slice(FIXTURE).expect("JSON");
        settings[field] = value;
        ServerSettings::decode(settings.to_string().as_bytes())
    };

    for path in ["/etc/skiff/../cron.d/a", "relative", "/etc/skiff//a", "/etc/skiff/", "/", "/a\nb"] {
        assert!(decode("files", json!({path: ""})).is_err(), "{path}");
    }
    assert!(decode("flags", json!({"a: b\nserver": ["c"]})).is_err());
    assert!(decode("variables", json!({"LD_PRELOAD": "/a"})).is_err());
    assert!(decode("variables", json!({"SKIFF_URL": "https://a"})).is_err());
    assert!(decode("format", json!(2)).is_err());
}

#[tokio::test]
async fn settings_of_format_1_are_written_privately_and_a_take_over_and_a_rehearsal_replace_each_others() {
    let test = || {
        let directory = tempfile::tempdir().expect("a directory");
        let config = directory.path().join("config.yaml");
        let mut carried = ServerSettings::decode(FIXTURE).expect("format 1");
        carried.files.insert("/etc/skiff/config.yaml.d/a.yaml".to_owned(), "server: https://a".to_owned());
        let odd = "a=\"b\\\n\u{2028}ü: #";
        carried.flags.insert("etcd-arg".to_owned(), vec![odd.to_owned()]);

        let service = ServerService {
            data_dir: || Ok(None),
            add_variables: |_| anyhow::bail!("only for the default config.yaml"),
            flag_names: || {
                let names = ServerSettings::decode(FIXTURE).expect("format 1").flags.into_keys();
                names.chain(["etcd-arg".to_owned()]).collect()
            },
        };
        let given = flags(&format!("{PASSPHRASE_FILE}=/dev/stdin"));
        let destination = Destination { config: config.clone(), given, service };
        let restore = |is_rehearsal, is_in_place| {
            let recovery = Recovery {
                carried: &carried,
                former_node: "former-node",
                nodes: &BTreeSet::new(),
                own_node: "spare",
                passphrase: Some(b"sesame"),
                is_rehearsal,
                is_in_place,
            };
            destination.install(&recovery).expect("installed");
            config_file::values(&config, Dialect::Skiff).expect("valid YAML")
        };

        assert_eq!(restore(false, true), FlagValues::new());
        let rehearsal = restore(true, false);
        assert!(!rehearsal.contains_key("load-balancer-pool"));
        assert_eq!((&*rehearsal["node-name"][0], &*rehearsal["etcd-arg"][0]), ("former-node", odd));

        let read = |path: &str| {
            assert!(Path::new(path).starts_with(directory.path()), "{path}");
            assert_eq!(Path::new(path).stat().expect("a file").mode() & 0o777, 0o600);
            std::fs::read_to_string(path).expect("text")
        };
        assert_eq!(read(&rehearsal[PASSPHRASE_FILE][0]), "sesame\n");
        assert!(read(&rehearsal[CREDENTIALS_FILE][0]).contains("aws_secret_access_key = secret"));
        assert!(read(path_in(&rehearsal["kube-apiserver-arg"][0]).expect("a path")).contains("Policy"));
        let registries = read(&rehearsal["private-registry"][0]);
        assert_eq!(read(registries.split_whitespace().last().expect("its CA")), "CA\n");
        assert!(!directory.path().join("config.yaml.files/config.yaml.d").is_present());

        let real = restore(false, true);
        assert!(real.contains_key("load-balancer-pool") && !real.contains_key("disable-announcer"));
        assert_eq!(real[PASSPHRASE_FILE], rehearsal[PASSPHRASE_FILE]);
        assert_eq!((restore(true, true), restore(false, false)), (real.clone(), real));
        assert_eq!(restore(true, false), rehearsal);
    };
    tokio::task::spawn_blocking(test).await.expect("passed");
}
