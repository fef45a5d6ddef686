//! The steps of a rotation, as changes to the contents of key files.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, bail};
use api_machinery::entropy::Entropy;
use clap::ValueEnum;
use data_dir::layout::{CA, ENCRYPTION_KEYS, SERVICE_ACCOUNT_KEY};
use jiff::Timestamp;
use offload::PathExt;
use pki::rotation::{certificates, new_authority, new_signing_key, switch_authority};
use pki::{KeyFile, Stage};
use serde::{Deserialize, Serialize};
use store::EncryptionKey;

const FRONT_PROXY_CA: &str = "server/tls/front-proxy-ca.pem";

/// Key files, by their paths below the data directory.
pub type KeyFiles = BTreeMap<&'static str, KeyFile>;

/// What is rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyKind {
    Authority,
    ServiceAccount,
    Encryption,
}

impl KeyKind {
    pub const ALL: [KeyKind; 3] = [KeyKind::Authority, KeyKind::ServiceAccount, KeyKind::Encryption];

    /// Its files. The last one is written last, and so determines the stage.
    pub fn files(self) -> &'static [&'static str] {
        match self {
            KeyKind::Authority => &[FRONT_PROXY_CA, CA],
            KeyKind::ServiceAccount => &[SERVICE_ACCOUNT_KEY],
            KeyKind::Encryption => &[ENCRYPTION_KEYS],
        }
    }

    pub fn main_file(self, files: &KeyFiles) -> &KeyFile {
        &files[self.files()[self.files().len() - 1]]
    }

    pub fn noun(self) -> &'static str {
        match self {
            KeyKind::Authority => "CA",
            KeyKind::ServiceAccount => "service account key",
            KeyKind::Encryption => "encryption key",
        }
    }

    pub fn command(self) -> &'static str {
        match self {
            KeyKind::Authority => "skiff certificate rotate-ca",
            KeyKind::ServiceAccount => "skiff certificate rotate-service-account-key",
            KeyKind::Encryption => "skiff secrets-encrypt rotate-keys",
        }
    }
}

/// A step of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub enum Step {
    /// Create the new key and trust it, without using it
    Prepare,
    /// Use the new key, and still trust the old one
    Switch,
    /// Drop the old key
    Finish,
}

impl Step {
    /// The stages before and after it.
    pub fn stages(self) -> (Stage, Stage) {
        match self {
            Step::Prepare => (Stage::Stable, Stage::Prepared),
            Step::Switch => (Stage::Prepared, Stage::Switched),
            Step::Finish => (Stage::Switched, Stage::Stable),
        }
    }

    /// The step that follows a stage.
    pub fn after(stage: Stage) -> Step {
        match stage {
            Stage::Stable => Step::Prepare,
            Stage::Prepared => Step::Switch,
            Stage::Switched => Step::Finish,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Step::Prepare => "prepare",
            Step::Switch => "switch",
            Step::Finish => "finish",
        }
    }

    /// Whether the step has yet to be taken. Fails if it is out of order.
    pub fn is_pending(self, kind: KeyKind, files: &KeyFiles) -> Result<bool> {
        let stage = kind.main_file(files).stage;
        let (before, after) = self.stages();
        if stage != before && stage != after {
            bail!("run `{} --stage {}` first", kind.command(), Step::after(stage).name());
        }
        Ok(stage == before)
    }
}

pub fn stage_name(stage: Stage) -> &'static str {
    match stage {
        Stage::Stable => "stable",
        Stage::Prepared => "prepared",
        Stage::Switched => "switched",
    }
}

/// The paths of all key files, in the order in which they are written.
pub fn all_files() -> impl Iterator<Item = &'static str> {
    KeyKind::ALL.into_iter().flat_map(KeyKind::files).copied()
}

/// Reads all key files, which must exist.
pub fn read_key_files(data_dir: &Path) -> Result<KeyFiles> {
    let mut files = KeyFiles::new();
    for name in all_files() {
        let path = data_dir.join(name);
        let Some(file) = KeyFile::read(&path)? else {
            bail!("{} does not exist; run this on a server, with its --data-dir", path.display());
        };
        files.insert(name, file);
    }
    Ok(files)
}

/// Writes each of the files atomically.
pub fn write_key_files(data_dir: &Path, files: &KeyFiles) -> Result<()> {
    // The embedded store that a move to etcd left behind is not encrypted again, so its keys are kept.
    let copy = data_dir.join(ENCRYPTION_KEYS).with_added_extension("embedded");
    if files.contains_key(ENCRYPTION_KEYS)
        && data_dir::checks::recorded_store(data_dir)? == Some(data_dir::checks::StoreKind::Etcd)
        && data_dir::checks::has_embedded_store(data_dir)?
        && !copy.is_present()
    {
        pki::write_private(&copy, read_key_files(data_dir)?[ENCRYPTION_KEYS].to_text().as_bytes())?;
    }

    for name in all_files() {
        if let Some(file) = files.get(name) {
            pki::write_if_changed(&data_dir.join(name), &file.to_text())?;
        }
    }
    Ok(())
}

/// The keys of the encryption key file, the one that encrypts first.
pub fn encryption_keys(file: &KeyFile) -> Result<Vec<EncryptionKey>> {
    Ok(EncryptionKey::parse_all(Path::new(ENCRYPTION_KEYS), &file.to_text())?)
}

/// The files that a step changes. One that an interrupted attempt has changed already is left out.
pub fn advance(
    kind: KeyKind,
    step: Step,
    files: &KeyFiles,
    now: Timestamp,
    entropy: &Entropy,
) -> Result<KeyFiles> {
    let (before, after) = step.stages();
    let mut changed = KeyFiles::new();
    for name in kind.files().iter().filter(|name| files[*name].stage == before) {
        let mut file = files[name].clone();
        match step {
            Step::Prepare => file.other = new_key(name, &file, now, entropy)?,
            Step::Switch if kind == KeyKind::Authority => {
                switch_authority(&mut file, Path::new(name), now, entropy)?
            }
            Step::Switch => std::mem::swap(&mut file.current, &mut file.other),
            Step::Finish => {
                let old = certificates(&std::mem::take(&mut file.other));
                file.retired.splice(..0, old.iter().map(|certificate| certificate.to_vec()));
            }
        }

        file.stage = after;
        file.generation += 1;
        file.since = now.as_second();
        changed.insert(name, file);
    }
    Ok(changed)
}

fn new_key(name: &str, file: &KeyFile, now: Timestamp, entropy: &Entropy) -> Result<String> {
    Ok(match name {
        CA => new_authority("skiff-ca", now, entropy)?,
        FRONT_PROXY_CA => new_authority("skiff-front-proxy-ca", now, entropy)?,
        SERVICE_ACCOUNT_KEY => new_signing_key()?,
        _ => new_encryption_key(&encryption_keys(file)?)?.to_line(),
    })
}

fn new_encryption_key(known: &[EncryptionKey]) -> Result<EncryptionKey> {
    let random = store::system_random();
    let mut secret = [0; 32];
    random(&mut secret)?;

    loop {
        let mut bytes = [0; 4];
        random(&mut bytes)?;
        let id = u32::from_le_bytes(bytes);
        if known.iter().all(|key| key.id != id) {
            return Ok(EncryptionKey { id, secret });
        }
    }
}

#[cfg(test)]
mod tests {
    use api_machinery::clock::Clock;
    use pki::{Names, Pki};

    use super::*;

    #[test]
    fn every_stage_loads_and_an_interrupted_step_is_completed() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path();
        let clock = Clock::system();
        let entropy = Entropy::seeded(1);
        let load = || Pki::load_or_create(path, &Names::default(), &clock, &entropy).expect("loaded");
        let first = load();
        pki::write_private(&path.join(ENCRYPTION_KEYS), format!("7 {}\n", "ab".repeat(32)).as_bytes())
            .expect("written");
        let mut states = Vec::new();
        for step in [Step::Prepare, Step::Switch, Step::Finish] {
            let advanced =
                |kind| advance(kind, step, &read_key_files(path).expect("read"), clock.now(), &entropy);
            let mut half = advanced(KeyKind::Authority).expect("advanced");
            half.remove(CA);
            write_key_files(path, &half).expect("written");
            for kind in KeyKind::ALL {
                assert!(step.is_pending(kind, &read_key_files(path).expect("read")).expect("in order"));
                write_key_files(path, &advanced(kind).expect("advanced")).expect("written");
                assert!(!step.is_pending(kind, &read_key_files(path).expect("read")).expect("repeatable"));
            }
            let pki = load();
            let files = read_key_files(path).expect("read");
            assert!(files.values().all(|file| file.stage == step.stages().1), "{files:?}");
            assert!(
                pki.original_ca() == first.ca_certificate()
                    && pki.ca_lineage().contains(first.ca_certificate())
            );
            let keys = encryption_keys(&files[ENCRYPTION_KEYS]).expect("keys");
            let uses_old = [
                pki.signing_ca() == first.signing_ca(),
                pki.server().certificate() == first.server().certificate(),
                pki.front_proxy_client().certificate() == first.front_proxy_client().certificate(),
                pki.service_account_key() == first.service_account_key(),
                keys[0].id == 7,
            ];
            let has_two =
                [pki.authorities().len() == 2, pki.other_service_account_key().is_some(), keys.len() == 2];
            states.push((uses_old, has_two, pki.chain(pki.server()).len()));
        }
        assert_eq!(
            states,
            [([true; 5], [true; 3], 1), ([false; 5], [true; 3], 2), ([false; 5], [false; 3], 2)]
        );
        let error = Step::Switch
            .is_pending(KeyKind::Authority, &read_key_files(path).expect("read"))
            .expect_err("out of order");
        assert!(error.to_string().contains("--stage prepare"), "{error}");
    }
}
