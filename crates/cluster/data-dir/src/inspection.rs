//! Looks for damaged files before a start, by the table of [`kinds`]. It sets aside those that can be rebuilt, and
//! refuses the precious ones.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use host::files::damage::{self, Damage, FileError, spare};
use host::mount::{LinuxMounts, Mounts as _};
use offload::PathExt;
use pki::{PkiError, integrity};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::kinds::{self, Check, Class, KINDS, Kind, Role};
use crate::layout::RESTORE_MARKER;
use crate::ownership;

/// Where running pods have mounts.
const POD_DIRECTORIES: [&str; 5] = [
    "agent/pods",
    "agent/plugins",
    "agent/runtime/containers",
    "agent/runtime/sandboxes",
    "agent/containerd/state",
];
const STOP_PODS: &str =
    "It says what running pods use. Run `skiff stop` or reboot, and the next start rebuilds it";

/// The files of one role, and what its flags mean for them.
#[derive(Clone, Copy, Debug)]
pub struct Inspection<'a> {
    /// The data directory.
    pub data_dir: &'a Path,
    /// Whose files.
    pub role: Role,
    /// Whether the start has a token.
    pub has_token: bool,
    /// The pods of an external runtime may run without any mount in the data directory.
    pub has_external_runtime: bool,
}

/// What a start does about a damaged file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It sets the file aside.
    Rebuilt,
    /// It goes on, and what needs the file fails until this remedy is applied.
    Reported(String),
    /// It fails until this remedy is applied.
    Refused(String),
}

/// A damaged file.
#[derive(Debug)]
pub struct DamagedFile {
    /// Its whole path.
    pub path: PathBuf,
    /// What is wrong with it.
    pub damage: Damage,
    /// What a start does about it.
    pub outcome: Outcome,
}

impl std::error::Error for DamagedFile {}

impl std::fmt::Display for DamagedFile {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} is damaged: {}", self.path.display(), self.damage)?;
        match &self.outcome {
            Outcome::Rebuilt => Ok(()),
            Outcome::Reported(remedy) | Outcome::Refused(remedy) => write!(out, ". {remedy}"),
        }
    }
}

impl DamagedFile {
    /// Whether it stops a start.
    pub fn is_refused(&self) -> bool {
        matches!(self.outcome, Outcome::Refused(_))
    }
}

impl<'a> Inspection<'a> {
    /// A server's files, for a command that does not know the server's flags.
    pub fn of_server(data_dir: &'a Path) -> Self {
        Inspection { data_dir, role: Role::Server, has_token: false, has_external_runtime: false }
    }

    /// Sets aside what can be rebuilt. If a precious file is damaged, it fails and changes nothing.
    pub fn before_start(&self) -> Result<(), DamagedFile> {
        // Such a start is refused anyway, with the right remedy.
        if self.data_dir.join(RESTORE_MARKER).is_present() {
            return Ok(());
        }

        let mut found = self.find();
        if let Some(position) = found.iter().position(DamagedFile::is_refused) {
            return Err(found.swap_remove(position));
        }
        for file in found.iter().filter(|file| file.outcome != Outcome::Rebuilt) {
            tracing::error!("{file}");
        }
        self.set_aside(&found);
        Ok(())
    }

    /// Sets aside what can be rebuilt, so that it is not in the way of a rescue.
    pub fn before_rescue(&self) {
        self.set_aside(&self.find());
    }

    fn set_aside(&self, found: &[DamagedFile]) {
        let owner = self.data_dir.join(if self.role == Role::Server { "server" } else { "agent" });
        let with_spares =
            KINDS.iter().filter(|kind| kind.role == self.role && kind.check == Check::JsonOrSpare);
        for file in with_spares.flat_map(Kind::patterns) {
            if let Err(error) = spare::read_and_mend(&self.data_dir.join(file), &verify_json, &owner) {
                tracing::debug!(%error, "leaving a record to its owner");
            }
        }

        for file in found.iter().filter(|file| file.outcome == Outcome::Rebuilt) {
            // On a read-only disk, the file's owner may still do without it.
            if let Err(error) = damage::set_aside(&file.path, &file.damage, &owner) {
                tracing::warn!(%error, damage = %file.damage, "failed to set aside a damaged file");
            }
        }
    }

    /// The damaged files. Writes nothing. A file that is inaccessible or of a newer format is left to its owner.
    pub fn find(&self) -> Vec<DamagedFile> {
        let mut found: Vec<DamagedFile> = Vec::new();
        if !ownership::was_used(self.data_dir) {
            return found;
        }

        let is_skiffs =
            |kind: &&Kind| kind.role == self.role && !matches!(kind.class, Class::Users | Class::Foreign);
        for kind in KINDS.iter().filter(is_skiffs) {
            for (file, damage) in kind.patterns().flat_map(|pattern| self.find_damage(kind, pattern)) {
                let path = self.data_dir.join(&file);
                if found.iter().all(|earlier| earlier.path != path) {
                    found.push(DamagedFile { path, damage, outcome: self.outcome(kind.class, &file) });
                }
            }
        }
        found
    }

    fn find_damage(&self, kind: &Kind, pattern: &str) -> Vec<(PathBuf, Damage)> {
        // Those at the top may be mount points or others' files, and the start reports them.
        let directories =
            Path::new(pattern).ancestors().skip(1).filter(|directory| directory.iter().count() > 1);
        for directory in directories {
            let is_file_kind = kinds::classify(directory).is_some();
            if !is_file_kind && self.data_dir.join(directory).is_regular_file() {
                return vec![(directory.to_owned(), Damage::IsNoDirectory)];
            }
        }
        if kind.check == Check::ByOwner {
            return Vec::new();
        }

        let mut found = Vec::new();
        for file in self.expand(pattern) {
            let is_of_this_kind = kinds::classify(&file).is_some_and(|(first, _)| first == kind);
            if is_of_this_kind
                && let Err(FileError::Damaged { damage, .. }) =
                    self.verify(kind.check, &self.data_dir.join(&file))
            {
                found.push((file, damage));
            }
        }
        found
    }

    /// The paths that may match a pattern, relative to the data directory.
    fn expand(&self, pattern: &str) -> Vec<PathBuf> {
        let mut paths = vec![PathBuf::new()];
        for part in pattern.split('/') {
            let mut below = Vec::new();
            for parent in &paths {
                if !part.contains('*') {
                    below.push(parent.join(part));
                    continue;
                }

                for entry in self.data_dir.join(parent).entries().into_iter().flatten().flatten() {
                    let name = entry.file_name().to_string_lossy().into_owned();
                    // A directory may be a mount point, and hidden files are those of writes in progress.
                    if kinds::matches_name(part, &name) && name != "lost+found" && !name.starts_with('.') {
                        below.push(parent.join(name));
                    }
                }
            }
            paths = below;
        }
        paths
    }

    fn verify(&self, check: Check, path: &Path) -> Result<(), FileError> {
        if check == Check::JsonOrSpare {
            return spare::read(path, &verify_json).map(drop);
        }
        if path.is_directory() && !path.is_link() {
            return Err(Damage::IsDirectory.at(path));
        }
        if check == Check::File {
            return Ok(());
        }

        let Some(bytes) = damage::read(path)? else { return Ok(()) };
        let text = as_text(path, &bytes)?;
        let verified = match check {
            Check::ByOwner | Check::File | Check::Text => Ok(()),
            Check::Json | Check::JsonOrSpare => return verify_json(path, &bytes),
            Check::Certificates => integrity::check_certificates(text, "", path),
            Check::Credential(issuers) => {
                integrity::check_credential(text, &self.intact_issuers(issuers), path)
            }
            Check::Authority => integrity::check_authority(text, path),
            Check::SigningKey => integrity::check_signing_key(text, path),
        };
        match verified {
            Err(PkiError::Damaged { why, .. }) => Err(FileError::invalid(path, why)),
            _ => Ok(()),
        }
    }

    /// A damaged CA says nothing about the certificates that it has signed.
    fn intact_issuers(&self, file: &str) -> String {
        let path = self.data_dir.join(file);
        let text = offload::fs::read_to_string(&path).unwrap_or_default();
        if integrity::check_certificates(&text, "", &path).is_ok() { text } else { String::new() }
    }

    fn outcome(&self, class: Class, file: &Path) -> Outcome {
        match class {
            Class::FromToken(_) if self.has_token => Outcome::Rebuilt,
            Class::Precious(remedy) | Class::FromToken(remedy) => Outcome::Refused(remedy.text(file)),
            Class::InUse if self.may_run_pods() => Outcome::Reported(STOP_PODS.to_owned()),
            _ => Outcome::Rebuilt,
        }
    }

    fn may_run_pods(&self) -> bool {
        let has_mounts = |name: &&str| {
            let directory = match self.data_dir.join(name).real_path() {
                Ok(directory) => directory,
                Err(error) => return error.kind() != ErrorKind::NotFound,
            };
            LinuxMounts
                .under(&directory)
                .map_or(true, |mounts| mounts.iter().any(|mount| *mount != directory))
        };
        POD_DIRECTORIES.iter().any(has_mounts) || (self.has_external_runtime && has_pod_processes())
    }
}

fn has_pod_processes() -> bool {
    let is_in_pod = |pid: i32| {
        let cgroups = host::files::read_lossy(Path::new(&format!("/proc/{pid}/cgroup")));
        cgroups.is_ok_and(|cgroups| cgroups.contains("kubepods"))
    };
    host::process::all().map_or(true, |processes| processes.iter().any(|process| is_in_pod(process.pid)))
}

fn as_text<'a>(path: &Path, bytes: &'a [u8]) -> Result<&'a str, FileError> {
    match str::from_utf8(bytes) {
        Ok("") => Err(FileError::invalid(path, "it is empty")),
        Ok(text) if !text.contains('\0') => Ok(text),
        _ => Err(FileError::invalid(path, "it is not text")),
    }
}

fn verify_json(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    serde_json::from_str::<IgnoredAny>(as_text(path, bytes)?)
        .map_err(|error| Damage::Json(error).at(path))?;
    let Err(damage) = damage::verify_checksum(bytes) else { return Ok(()) };

    // A later format may compute its checksum in another way.
    let record: Value = serde_json::from_slice(bytes).unwrap_or_default();
    match record["format"].as_u64().or(record["version"].as_u64()) {
        Some(found @ 2..) => Err(FileError::NewerFormat { path: path.to_owned(), found }),
        _ => Err(damage.at(path)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{CA, STORE_KIND_MARKER};

    fn data_dir_with(files: &[(&str, &[u8])]) -> tempfile::TempDir {
        let data = tempfile::tempdir().expect("a directory");
        for (file, contents) in files.iter().chain(&[(STORE_KIND_MARKER, &b"1 embedded\n"[..])]) {
            pki::write_private(&data.path().join(file), contents).expect("a file");
        }
        data
    }

    #[test]
    fn a_precious_file_is_refused_before_anything_is_set_aside() {
        let data =
            data_dir_with(&[(CA, b"\xff"), ("server/cluster-settings.json", b"{"), ("server/token", b"")]);
        let inspection = Inspection { has_token: true, ..Inspection::of_server(data.path()) };

        let refused = inspection.before_start().expect_err("the CA is precious");
        assert_eq!(refused.path, data.path().join(CA));
        assert!(refused.to_string().ends_with("--only server/tls/ca.pem`"), "{refused}");
        assert_eq!(inspection.find().len(), 3);

        std::fs::remove_file(refused.path).expect("removed");
        Inspection::of_server(data.path()).before_start().expect_err("only --token replaces the token");
        inspection.before_start().expect("the others can be rebuilt");
        assert_eq!(data.path().join("server/damaged").entries().expect("kept").count(), 2);
    }

    #[test]
    fn only_damage_to_skiffs_own_files_is_set_aside() {
        let changed =
            String::from_utf8(damage::with_checksum(br#"{"format":1,"a":1}"#.to_vec())).expect("text");
        let newer = changed.replace(r#""format":1"#, r#""format":2"#);
        let changed = changed.replace(r#""a":1"#, r#""a":3"#);
        let kept: [(&str, &[u8]); 3] = [
            ("agent/dns-zone.json", newer.as_bytes()),
            ("agent/images/a.tar", b""),
            ("agent/notes.json", b"{"),
        ];
        let damaged: [(&str, &[u8]); 4] = [
            ("agent/last-restore.json", changed.as_bytes()),
            ("agent/pods/u/userns.json", &[0; 9]),
            ("agent/servers/inside", b""),
            ("agent/runtime/images", b""),
        ];
        let data = data_dir_with(&[&kept[..], &damaged].concat());

        Inspection { role: Role::Agent, ..Inspection::of_server(data.path()) }
            .before_start()
            .expect("nothing is precious");

        for (file, _) in kept {
            assert!(data.path().join(file).is_present(), "{file}");
        }
        for (file, _) in damaged {
            assert!(!data.path().join(file).is_present(), "{file}");
        }
    }
}
