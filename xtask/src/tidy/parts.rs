//! The order of the parts of the larger crates, and the size of source directories.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::imports::{Graph, ROOT};

/// The most files and directories in one directory of a crate's source.
const MAX_ENTRIES: usize = 36;

/// A crate below `crates/`, and its top-level modules as ARCHITECTURE.md lists them. Each imports only from those before it.
const PARTS: &[(&str, &str)] = &[
    ("control/controllers", "framework workloads network storage nodes access all_kinds manager options"),
    (
        "node/kubelet",
        "rules config shared images resources volumes containers node server pods kubelet commands options",
    ),
    (
        "server/apiserver",
        "types auth limits storage call egress conversion admission registry response proxy request server options",
    ),
    ("support/host", "files process notify system memory network containers mount cgroup"),
    (
        "tools/why",
        "text snapshot explanation general volumes connections pods workloads services rules query last_day command history",
    ),
];

/// One finding for each import that points up, and for each module that the table lacks.
pub fn check_order(root: &Path, graph: &Graph) -> Vec<String> {
    let Some((_, parts)) =
        PARTS.iter().find(|(name, _)| root == Path::new("crates").join(name).join("src/lib.rs"))
    else {
        return Vec::new();
    };
    let position = |module: &str| parts.split(' ').position(|part| part == module);

    let mut findings = Vec::new();
    for (from, imports) in graph.iter().filter(|(from, _)| *from != ROOT && !from.contains("::")) {
        for (to, place) in imports {
            match (position(from), position(to)) {
                (Some(from), Some(to)) if to < from => {}
                (Some(_), Some(_)) => {
                    findings.push(format!("{place}: {from} must not know {to}, which is a later part"))
                }
                _ => findings
                    .push(format!("{place}: {from} or {to} is not in the table of xtask/src/tidy/parts.rs")),
            }
        }
    }
    findings
}

/// One finding for each source directory that cannot be taken in at a glance.
pub fn check_directories(files: &[PathBuf]) -> Vec<String> {
    let mut entries: BTreeMap<&Path, BTreeSet<&Path>> = BTreeMap::new();
    for entry in files.iter().flat_map(|file| file.ancestors()) {
        if let Some(directory) = entry.parent().filter(|parent| parent.iter().any(|part| part == "src")) {
            entries.entry(directory).or_default().insert(entry);
        }
    }

    entries.retain(|_, entries| entries.len() > MAX_ENTRIES);
    let describe = |directory: &Path| {
        format!("{}: more than {MAX_ENTRIES} modules; group them into parts", directory.display())
    };
    entries.into_keys().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_imports_only_earlier_ones() {
        let findings = |from: &str, to: &str| {
            let graph = Graph::from([(from.to_owned(), [(to.to_owned(), "a.rs:1".to_owned())].into())]);
            check_order(Path::new("crates/node/kubelet/src/lib.rs"), &graph)
        };

        assert!(findings("pods", "images").is_empty());
        assert_eq!(
            findings("images", "volumes"),
            ["a.rs:1: images must not know volumes, which is a later part"]
        );
        assert_eq!(findings("pods", "unlisted").len(), 1);
    }

    #[test]
    fn a_directory_counts_as_one_entry_of_its_parent() {
        let files = |directory: &str, count| {
            Vec::from_iter((0..count).map(|number| PathBuf::from(format!("{directory}/{number}.rs"))))
        };

        assert!(
            check_directories(&[files("a/src", MAX_ENTRIES - 1), files("a/src/part", MAX_ENTRIES)].concat())
                .is_empty()
        );
        assert_eq!(
            check_directories(&[files("a/src", MAX_ENTRIES), files("a/src/part", 1)].concat()).len(),
            1
        );
    }
}
