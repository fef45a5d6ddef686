//! Tests of the snapshot file: what is read back, and what is refused.

use api_machinery::clock::Clock;

use super::*;
use crate::key_files::{KeyFiles, REQUIRED};

const SECRET: &str = "9f3a-hunter2-c07b";
const PASSPHRASE: Option<&[u8]> = Some(b"correct horse");

fn files() -> KeyFiles {
    REQUIRED.map(|name| (name.to_owned(), format!("key of {name}").into_bytes())).into()
}

fn entries() -> Vec<(String, Vec<u8>)> {
    let entries =
        [("/registry/configmaps/a/b", "{}"), ("/registry/secrets/a/b", SECRET), ("/skiff/keys/k", SECRET)];
    entries.map(|(key, value)| (key.to_owned(), value.into())).into()
}

fn write(files: &KeyFiles, entries: &[(String, Vec<u8>)], passphrase: Option<&[u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let header = Header::new(7, "node", None, &Clock::system());
    let mut writer = Writer::begin(&mut bytes, &header, files, passphrase).expect("begun");
    entries.iter().for_each(|(key, value)| writer.write_entry(key, value).expect("written"));
    writer.finish().expect("finished");
    bytes
}

fn read(bytes: &[u8], passphrase: Option<&[u8]>) -> (KeyFiles, Vec<(String, Vec<u8>)>) {
    let mut reader = Reader::open(Box::new(bytes), passphrase).expect("opened");
    let entries = std::iter::from_fn(|| reader.next_entry().expect("read"));
    let entries = entries.map(|(key, value)| (key.to_string(), value.to_vec())).collect();
    (reader.files, entries)
}

fn refusal(mut bytes: &[u8], passphrase: Option<&[u8]>) -> String {
    format!("{:#}", verify(&mut bytes, passphrase).expect_err("refused"))
}

#[test]
fn everything_is_read_back_and_no_secret_is_plaintext() {
    let mut entries = entries();
    entries.extend((0..9).map(|number| (format!("/registry/large/{number}"), vec![number; 100_000])));
    for passphrase in [None, PASSPHRASE] {
        let bytes = write(&files(), &entries, passphrase);
        let has = |text: &str| bytes.windows(text.len()).any(|window| window == text.as_bytes());
        assert_eq!((has("hunter2"), has("key of")), (false, passphrase.is_none()));
        assert_eq!(read(&bytes, passphrase), (files(), entries.clone()));
    }
}

#[test]
fn format_1_is_read() {
    let plain = include_bytes!("../../tests/fixtures/snapshot-1");
    let encrypted = include_bytes!("../../tests/fixtures/snapshot-1-encrypted");
    assert_eq!(read(plain, None), (files(), entries()));
    assert_eq!(read(encrypted, PASSPHRASE), (files(), entries()));
}

#[test]
fn the_settings_are_no_key_file_and_invalid_ones_do_not_cost_the_objects() {
    let mut with_settings = files();
    with_settings.insert("cred/.server-settings.json".to_owned(), br#"{"format": 2}"#.to_vec());
    let entries = [("/registry/minions/a".to_owned(), Vec::new())];
    let bytes = write(&with_settings, &entries, None);

    assert_eq!(read(&bytes, None), (files(), entries.to_vec()));
    let verified = inspect(&mut &bytes[..], None).expect("intact");
    assert_eq!(Vec::from_iter(verified.nodes), ["a"]);
    assert!(verified.settings.expect("it has some").is_err());
}

#[test]
fn a_header_of_format_1_may_name_its_cluster() {
    let earlier = include_bytes!("../../tests/fixtures/snapshot-1");
    assert_eq!(read_header(&earlier[..]).expect("a header").cluster, None);

    let named = include_bytes!("../../tests/fixtures/snapshot-1-header-with-cluster");
    assert_eq!(read_header(&named[..]).expect("a header").cluster.as_deref(), Some("00112233aabbccdd"));
}

#[test]
fn any_flipped_or_missing_or_extra_byte_is_refused() {
    for (written_with, read_with) in [(None, None), (PASSPHRASE, PASSPHRASE), (PASSPHRASE, None)] {
        let bytes = write(&files(), &entries(), written_with);
        assert!(verify(&mut &bytes[..], read_with).is_ok());
        for position in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[position] ^= 1 << (position % 8);
            for damaged in [&flipped[..], &bytes[..position]] {
                let error = refusal(damaged, read_with);
                assert!(error.contains("damaged"), "at {position}: {error}");
            }
        }
        assert!(refusal(&[&bytes[..], b"\n"].concat(), read_with).contains("bytes follow its end"));
    }
}

#[test]
fn a_wrong_passphrase_is_not_reported_as_damage() {
    let bytes = write(&files(), &entries(), PASSPHRASE);
    assert!(refusal(&bytes, Some(b"wrong")).contains("the passphrase is wrong"));
    assert!(Reader::open(Box::new(&bytes[..]), None).is_err());
}

#[test]
fn only_key_files_and_cluster_keys_are_accepted() {
    let names = [
        "../a",
        "/tmp/a",
        "tls/../../a",
        "tls//a",
        "tls/./a",
        "tls/",
        "tls/a\0",
        "db/1.log",
        "datastore",
        "",
    ];
    for name in names.into_iter().chain(["tls/ca.pem/a", "cred/kubeconfig-mode"]) {
        let mut files = files();
        files.insert(name.to_owned(), Vec::new());
        assert!(refusal(&write(&files, &entries(), None), None).contains("file name"), "{name:?}");
    }
    for key in ["/skiff/revision-offset", "/other/a"] {
        let error = refusal(&write(&files(), &[(key.to_owned(), Vec::new())], None), None);
        assert!(error.contains("outside the cluster's prefixes"), "{error}");
    }
    assert!(refusal(&write(&KeyFiles::new(), &entries(), None), None).contains("tls/ca.pem"));
}
