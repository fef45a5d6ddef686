//! The loaded archives that a cluster keeps in its kubelets' image directories, and the names that each one still provides.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use kubelet::node_runtime::read_archive_names;
use serde::{Deserialize, Serialize};
use small_code::StableSort;

use crate::layout::Layout;
use crate::progress;

/// In a node's data directory.
pub const IMAGES_DIR: &str = "agent/images";
/// A number follows. The kubelet imports archives in order, so a tag ends up on its newest image.
const STORED_PREFIX: &str = "zz-loaded-";
const INDEX_FILE: &str = "images.json";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
pub struct Index {
    format: u32,
    /// The oldest comes first.
    pub archives: Vec<StoredArchive>,
    /// Files that provide no name any more.
    #[serde(skip)]
    obsolete: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct StoredArchive {
    pub file: String,
    /// The names for which it has the newest image.
    pub names: BTreeSet<String>,
    /// Names that were removed or replaced. A new node imports them with the others.
    pub removed: BTreeSet<String>,
}

pub fn images_directory(layout: &Layout, node: &str) -> PathBuf {
    layout.data_dir(node).join(IMAGES_DIR)
}

/// The files in a node's images directory, in order.
pub fn list_files(layout: &Layout, node: &str) -> Result<Vec<String>> {
    let directory = images_directory(layout, node);
    std::fs::create_dir_all(&directory)?;

    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        files.push(entry?.file_name().to_string_lossy().into_owned());
    }
    files.stable_sort();
    Ok(files)
}

impl Index {
    /// Reads the index, and adds the archives that an interrupted command has stored.
    ///
    /// Stored data: an earlier release stored archives without an index.
    pub fn read(layout: &Layout) -> Result<Self> {
        let path = layout.directory.join(INDEX_FILE);
        let mut index = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Self { format: FORMAT, archives: Vec::new(), obsolete: Vec::new() }
            }
            read => serde_json::from_slice(&read?)
                .with_context(|| format!("{} is damaged; delete it, and it is rebuilt", path.display()))?,
        };
        ensure!(index.format <= FORMAT, "{layout} needs a newer version of Skiff");

        let server = &layout.nodes()?[0];
        let files = list_files(layout, server)?;
        index.archives.retain(|archive| files.contains(&archive.file));

        for file in files {
            if file.starts_with(STORED_PREFIX) && !index.archives.iter().any(|archive| archive.file == file) {
                let archive = images_directory(layout, server).join(&file);
                let names = read_archive_names(&archive).unwrap_or_else(|error| {
                    progress::note(&format!("warning: cannot read {file}: {error:#}"));
                    BTreeSet::new()
                });
                index.add(file, names);
            }
        }
        Ok(index)
    }

    pub fn next_file_name(&self) -> String {
        let numbers = self.archives.iter().filter_map(|archive| {
            archive.file.strip_prefix(STORED_PREFIX)?.split(['-', '.']).next()?.parse::<u32>().ok()
        });
        format!("{STORED_PREFIX}{:06}.tar", numbers.max().unwrap_or(0).saturating_add(1))
    }

    pub fn provides(&self, name: &str) -> bool {
        self.archives.iter().any(|archive| archive.names.contains(name))
    }

    pub fn is_removed(&self, name: &str) -> bool {
        !self.provides(name) && self.archives.iter().any(|archive| archive.removed.contains(name))
    }

    pub fn add(&mut self, file: String, names: BTreeSet<String>) {
        for name in &names {
            self.remove_name(name);
        }
        self.archives.push(StoredArchive { file, names, removed: BTreeSet::new() });
    }

    /// An archive becomes obsolete with its last name.
    pub fn remove_name(&mut self, name: &str) {
        for archive in &mut self.archives {
            if archive.names.remove(name) {
                archive.removed.insert(name.to_owned());
                if archive.names.is_empty() {
                    self.obsolete.push(archive.file.clone());
                }
            }
        }
        self.archives.retain(|archive| !self.obsolete.contains(&archive.file));
    }

    /// Deletes the obsolete archives, and writes the index.
    pub fn save(&self, layout: &Layout) -> Result<()> {
        for node in layout.nodes()?.iter().rev() {
            for file in &self.obsolete {
                host::files::remove::remove_tree(&images_directory(layout, node).join(file))
                    .with_context(|| format!("cannot remove {file} from {node}"))?;
            }
        }

        let json = serde_json::to_vec_pretty(self)?;
        host::files::write_atomic(&layout.directory.join(INDEX_FILE), &json, 0o600)
            .context("cannot write images.json")
    }
}

/// Gives a new node the archives that another one has.
pub fn share(layout: &Layout, from: &str, to: &str) -> Result<()> {
    let target = images_directory(layout, to);
    std::fs::create_dir_all(&target)?;
    for name in list_files(layout, from)? {
        std::fs::hard_link(images_directory(layout, from).join(&name), target.join(&name))
            .with_context(|| format!("cannot give {name} to {to}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_is_kept_until_all_its_names_are_replaced_or_removed() {
        let mut index: Index =
            serde_json::from_str(include_str!("../../fixtures/format-3/images.json")).expect("valid");
        assert!(index.is_removed("docker.io/library/old:1"));

        index.add(index.next_file_name(), ["docker.io/library/app:1".to_owned()].into());
        assert!(index.obsolete.is_empty() && !index.is_removed("docker.io/library/app:1"));

        index.remove_name("docker.io/library/db:1");
        assert_eq!(index.obsolete, ["zz-loaded-000001.tar"]);
    }
}
