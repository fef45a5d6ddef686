//! Decides which volume has a path that a `pathPattern` chose.
//!
//! Such a path does not name its PV, so two PVs may get the same one, or one within the other. The first has it, and is recorded by
//! a link in the base directory, which is named as the volume's directory would be without a pattern. The record is on the volume's
//! own disk, and lasts as long as the files.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;
use node_files::paths::Paths;
use offload::{IoMutex, PathExt};
use pod_rules::local_path::{directory_name, is_directory_of};
use pod_rules::path_pattern::{self, OWNERS_DIRECTORY};

use super::directories::{self, all_bases, check_own, create_private, sync_directory};

/// Held from the check of a path until it is recorded.
static OCCUPYING: IoMutex<()> = IoMutex::new(());

/// A path that a pattern chose for a PV.
pub(super) struct PatternPath<'a> {
    volume: &'a PersistentVolume,
    pub base: &'a Path,
    pub relative: &'a str,
}

/// The link of a volume that has a path.
struct Record {
    link: PathBuf,
    directory: PathBuf,
}

impl Record {
    fn is_of(&self, volume: &str) -> bool {
        is_directory_of(&self.link.file_name().unwrap_or_default().to_string_lossy(), volume)
    }
}

fn read_records(base: &Path) -> io::Result<Vec<Record>> {
    let owners = base.join(OWNERS_DIRECTORY);
    if !check_own(base, &owners)? {
        return Ok(Vec::new());
    }

    let mut records = Vec::new();
    for link in node_files::files::list(&owners)? {
        let target = match offload::fs::read_link(&link) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            target => target?,
        };
        let directory = base.join(target.strip_prefix("..").map_err(io::Error::other)?);
        records.push(Record { link, directory });
    }
    Ok(records)
}

/// Whether a pattern has given this directory to a volume.
pub fn is_pattern_directory(paths: &Paths, path: &Path) -> io::Result<bool> {
    for base in all_bases(paths)?.iter().filter(|base| path.starts_with(base)) {
        if read_records(base)?.iter().any(|record| record.directory == path) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl<'a> PatternPath<'a> {
    /// `None` unless the PV's pattern chose `path`.
    pub fn of(volume: &'a PersistentVolume, path: &'a Path) -> Option<Self> {
        let (base, relative) = path_pattern::split(volume, path.to_str()?)?;
        Some(Self { volume, base: Path::new(base), relative })
    }

    fn name(&self) -> &str {
        self.volume.metadata.name.as_deref().unwrap_or_default()
    }

    fn path(&self) -> PathBuf {
        self.base.join(self.relative)
    }

    fn own_record(&self) -> io::Result<Option<Record>> {
        let mut records = read_records(self.base)?.into_iter();
        Ok(records.find(|record| record.is_of(self.name()) && record.directory == self.path()))
    }

    /// The records of this path, and of those above and below it.
    fn overlapping_records(&self) -> io::Result<Vec<Record>> {
        let path = self.path();
        let mut records = read_records(self.base)?;
        records.retain(|record| record.directory.starts_with(&path) || path.starts_with(&record.directory));
        Ok(records)
    }

    /// Whether whatever is at the path is this volume's.
    pub fn is_owned(&self) -> io::Result<bool> {
        Ok(self.own_record()?.is_some())
    }

    /// Fails unless the volume has the path, or could get it.
    pub fn check(&self) -> io::Result<()> {
        self.check_path(false)
    }

    /// `has_had_it` lets a directory exist there that no volume has recorded.
    fn check_path(&self, has_had_it: bool) -> io::Result<()> {
        let path = self.path();
        let refuse = |why: &str| {
            Err(io::Error::other(format!(
                "the StorageClass's pathPattern gives {}, which {why}",
                path.display()
            )))
        };
        if !path_pattern::is_valid(self.relative, self.name()) {
            return refuse("no volume may have");
        }
        if self.is_owned()? {
            return Ok(());
        }

        if self.overlapping_records()?.iter().any(|record| record.directory.lstat().is_ok()) {
            return refuse("overlaps the directory of another volume");
        }
        if path.lstat().is_ok_and(|found| !(has_had_it && found.is_dir())) {
            return refuse("exists already, and may have another volume's files; move it away");
        }

        // A volume that another provisioner created has no record, but is open to all users.
        for parent in path.ancestors().skip(1).take_while(|parent| *parent != self.base) {
            if check_own(self.base, parent)? && parent.lstat()?.mode() & 0o002 != 0 {
                return refuse("is within a directory that all users may write");
            }
        }
        Ok(())
    }

    /// Gives the volume the path, and has `create` put its directory there.
    pub fn occupy(&self, paths: &Paths, create: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        let _occupying = OCCUPYING.lock();
        self.check()?;

        super::privacy::create_base(self.base)?;
        directories::record_base(paths, self.base)?;
        if !self.is_owned()? {
            self.write_record()?;
        }

        let path = self.path();
        let parent = path.parent().unwrap_or(self.base);
        offload::fs::create_dir_all_with_mode(parent, 0o700)?;
        create()?;
        parent.ancestors().take_while(|above| above.starts_with(self.base)).try_for_each(sync_directory)
    }

    /// Records the directory of a volume that is known to have had the path. A copy such as `cp -a old/* new` leaves the records out.
    pub fn record_again(&self, paths: &Paths) -> io::Result<()> {
        if self.is_owned()? || !self.path().is_directory() {
            return Ok(());
        }

        let _occupying = OCCUPYING.lock();
        if self.is_owned()? {
            return Ok(());
        }
        self.check_path(true)?;
        directories::record_base(paths, self.base)?;
        self.write_record()
    }

    fn write_record(&self) -> io::Result<()> {
        // The directories of these volumes are gone, and this one must not pass for theirs.
        for record in self.overlapping_records()? {
            offload::fs::remove_file(record.link)?;
        }

        let claim = self.volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
        let name = directory_name(self.name(), &claim.namespace.unwrap_or_default(), "pattern");
        let owners = create_private(self.base, OWNERS_DIRECTORY)?;
        node_files::files::remove_file(&owners.join(&name))?;
        offload::fs::symlink(Path::new("..").join(self.relative), owners.join(name))?;
        sync_directory(&owners)
    }

    /// Removes the record, once the directory is gone.
    pub fn release(&self) -> io::Result<()> {
        self.own_record()?.map_or(Ok(()), |record| node_files::files::remove_file(&record.link))
    }
}

#[cfg(test)]
mod tests {
    use pod_rules::path_pattern::PATTERN_PATH;
    use serde_json::json;

    use super::super::{check_directory, create_directory};
    use super::*;

    #[test]
    fn no_volume_gets_a_path_that_overlaps_other_files() {
        let root = tempfile::tempdir().expect("a directory");
        let paths = Paths::under(root.path());
        let base = paths.storage_dir();
        let create = |name: &str, relative: &str| {
            let annotations =
                json!({PATTERN_PATH: relative, "pv.kubernetes.io/provisioned-by": "rancher.io/local-path"});
            let volume =
                serde_json::from_value(json!({"metadata": {"name": name, "annotations": annotations}}));
            let (volume, path) = (volume.expect("a PV"), base.join(relative));
            check_directory(&volume, &path).and_then(|()| create_directory(&paths, &volume, &path)).is_ok()
        };

        assert!(create("pvc-1", "shop/db") && create("pvc-1", "shop/db") && create("pvc-2", "shop/web"));
        assert!(is_pattern_directory(&paths, &base.join("shop/db")).expect("readable"));

        // Its mode does not give it away as a volume.
        host::files::set_mode(&base.join("shop/db"), 0o700).expect("changed");
        std::os::unix::fs::symlink(root.path(), base.join("link")).expect("linked");
        host::files::create_dir(&base.join("imported"), 0o777).expect("created");
        for taken in ["shop/db", "shop", "shop/db/inner", "link/x", "imported", "imported/x", "../x"] {
            assert!(!create("pvc-3", taken), "{taken}");
        }

        std::fs::remove_dir(base.join("shop/db")).expect("removed");
        assert!(create("pvc-3", "shop/db"));
        assert!(!create("pvc-1", "shop/db"), "it has lost the path with its directory");
    }
}
