//! Reads the objects of a snapshot file, without the values of Secrets.

use std::io::BufReader;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use api_machinery::value_ext::ValueExt;
use api_machinery::{encode, meta};
use apiserver::Foreign;
use apiserver::catalog::Catalog;
use apiserver::storage_keys::REGISTRY;
use backup::archive::Reader;
use jiff::Timestamp;
use offload::fs::File;

use super::objects::{ClusterCopy, MAX_BYTES, Unread, empty_secret, resource_key};

/// Reads and verifies a snapshot. It blocks.
pub fn read_snapshot(path: &Path, passphrase_file: Option<&Path>) -> Result<ClusterCopy> {
    let passphrase = passphrase_file.map(backup::read_passphrase).transpose()?;
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    let mut reader = Reader::open(Box::new(BufReader::new(file)), passphrase.as_deref())?;
    let mut copy = ClusterCopy {
        version: reader.header.version.clone(),
        time: Timestamp::from_second(reader.header.created).context("the snapshot has an invalid time")?,
        ..ClusterCopy::default()
    };

    let foreign = Foreign::new(Catalog::built_in());
    let events = resource_key("events", "", "");
    let secrets = resource_key("secrets", "", "");
    let mut bytes = 0;
    while let Some((key, value)) = reader.next_entry()? {
        if !key.starts_with(REGISTRY) || key.starts_with(&events) {
            continue;
        }
        bytes += value.len();
        ensure!(bytes <= MAX_BYTES, "the snapshot has more than {} GiB of objects", MAX_BYTES >> 30);

        let stored = match foreign.read(&key, value) {
            Ok(stored) => stored,
            Err(reason) => {
                record_unreadable(&mut copy.unread, &foreign, &key, reason);
                continue;
            }
        };
        // The other values are the allocations of node ports, which a server derives from the Services.
        if !stored.starts_with(encode::PREFIX.as_bytes()) {
            continue;
        }

        let object = encode::parse_nested(&stored).with_context(|| format!("cannot decode {key:?}"))?;
        if key.starts_with(&secrets) {
            let secret =
                empty_secret(meta::namespace(&object), meta::name(&object), object.str_field("type"));
            copy.objects.insert_at(key, &secret)?;
        } else {
            copy.objects.0.insert(key, stored);
        }
    }
    Ok(copy)
}

fn record_unreadable(unread: &mut Vec<Unread>, foreign: &Foreign, key: &str, reason: String) {
    if unread.iter().any(|known| key.starts_with(&resource_key(&known.resource, "", ""))) {
        return;
    }

    let built_in = foreign.resource_names().into_iter().find(|(prefix, _)| key.starts_with(prefix));
    let (group, plural) = match built_in {
        Some((_, name)) => name,
        // The keys of a custom resource begin with its group and its plural.
        None => {
            let mut segments = key[REGISTRY.len()..].split('/').map(str::to_owned);
            (segments.next().unwrap_or_default(), segments.next().unwrap_or_default())
        }
    };

    let resource = format!("{plural}.{group}").trim_end_matches('.').to_owned();
    unread.push(Unread { resource, reason });
}
