//! Host ID ranges for pods with `hostUsers: false`. A file in the pod's directory is the only record of its range, so
//! allocations survive restarts and go away with the directory.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cri::messages::IdMapping;
use managed_runtime::containerd::Layout;
use node_files::files;
use offload::IoMutex;
use offload::PathExt;
use serde::{Deserialize, Serialize};

const FILE: &str = "userns.json";
const FORMAT_VERSION: u32 = 1;
const IDS_PER_POD: u32 = 1 << 16;
/// A range is chosen among this many of the lowest free ones, because some programs take IDs for signed numbers.
const MAX_CANDIDATES: usize = 1024;
/// The user whose subordinate IDs are meant for pods.
const POOL_OWNER: &str = "kubelet";

/// Held from listing the ranges in use until the new one is on disk.
static ALLOCATING: IoMutex<()> = IoMutex::new(());

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RangeRecord {
    version: u32,
    host_id: u32,
}

/// The pod's mapping of user and group IDs, allocated on first use.
pub(crate) fn mapping(pods_dir: &Path, uid: &str) -> io::Result<IdMapping> {
    let mut subordinate = String::new();
    for path in ["/etc/subuid", "/etc/subgid"] {
        subordinate += &read_optional(Path::new(path))?.unwrap_or_default();
        subordinate.push('\n');
    }
    Ok(IdMapping { host_id: allocate(pods_dir, uid, &subordinate)?, container_id: 0, length: IDS_PER_POD })
}

/// Releases the range of a pod whose containers and volumes are gone.
pub(crate) fn release(pod_dir: &Path) -> io::Result<()> {
    files::remove_file(&pod_dir.join(FILE))
}

fn allocate(pods_dir: &Path, uid: &str, subordinate: &str) -> io::Result<u32> {
    let _allocating = ALLOCATING.lock();
    let pod_dir = pods_dir.join(uid);
    if let Some(host_id) = recorded_host_id(&pod_dir)? {
        return Ok(host_id);
    }

    let mut used = BTreeSet::new();
    for entry in offload::fs::read_dir(pods_dir)? {
        used.extend(recorded_host_id(&entry?.path())?);
    }

    let free: Vec<u32> = usable_range_starts(subordinate).filter(|start| !used.contains(start)).collect();
    if free.is_empty() {
        return Err(io::Error::other("no free range of 65536 host IDs; see /etc/subuid"));
    }
    // Upstream picks at random, so pods on different nodes, or one after the other, rarely have the same IDs.
    let choice = crc32fast::hash(uid.as_bytes()) as usize;
    let host_id = free[choice % free.len().min(MAX_CANDIDATES)];

    host::files::create_dir(&pod_dir, 0o750)?;
    files::write_record(&pod_dir.join(FILE), &RangeRecord { version: FORMAT_VERSION, host_id })?;
    Ok(host_id)
}

/// An unreadable record is an error, never a free range.
fn recorded_host_id(pod_dir: &Path) -> io::Result<Option<u32>> {
    let path = pod_dir.join(FILE);
    let Some(text) = read_optional(&path)? else { return Ok(None) };
    match host::files::damage::decode_json(&path, text.as_bytes(), None) {
        Ok(RangeRecord { version: FORMAT_VERSION, host_id }) if host_id >= IDS_PER_POD => Ok(Some(host_id)),
        _ => Err(io::Error::other(format!(
            "{} is damaged or of a newer format; delete that pod",
            path.display()
        ))),
    }
}

fn read_optional(path: &Path) -> io::Result<Option<String>> {
    match host::files::read_lossy(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

/// An `OWNER:START:COUNT` line of `/etc/subuid` or `/etc/subgid`.
fn parse_subordinate_range(line: &str) -> Option<(&str, Range<u64>)> {
    let (owner, range) = line.trim().split_once(':')?;
    let (start, count) = range.split_once(':')?;
    let start: u64 = start.parse().ok()?;
    Some((owner, start..start.saturating_add(count.parse().ok()?)))
}

/// The first IDs of the usable ranges: within those of [`POOL_OWNER`] if it has any, and outside those of other users.
fn usable_range_starts(subordinate: &str) -> impl Iterator<Item = u32> {
    let mut pod_ranges = Vec::new();
    let mut foreign_ranges = Vec::new();
    for (owner, range) in subordinate.lines().filter_map(parse_subordinate_range) {
        if owner == POOL_OWNER {
            pod_ranges.push(range);
        } else {
            foreign_ranges.push(range);
        }
    }

    // The first range is the host's own, and the last one contains the invalid ID.
    (1..u32::MAX / IDS_PER_POD).map(|index| index * IDS_PER_POD).filter(move |start| {
        let end = u64::from(start + IDS_PER_POD);
        let start = u64::from(*start);
        let is_in_pool = pod_ranges.iter().any(|range| range.start <= start && end <= range.end);
        let is_foreign = foreign_ranges.iter().any(|range| range.start < end && start < range.end);
        (pod_ranges.is_empty() || is_in_pool) && !is_foreign
    })
}

/// Lets a pod's root, an unprivileged user on the host, reach its root file system in the state directory of Skiff's own
/// containerd. Files that only the parent directories' mode protected are made private first.
pub(crate) fn allow_traversal(data_dir: &Path) -> io::Result<()> {
    let data_dir = data_dir.real_path()?;
    for ancestor in data_dir.ancestors().skip(1) {
        if ancestor.stat()?.mode() & 0o001 == 0 {
            return Err(io::Error::other(format!(
                "{} must be searchable by all users (chmod o+x)",
                ancestor.display()
            )));
        }
    }

    let state = Layout::under(&data_dir).directory.join("state");
    for plugin in ["io.containerd.grpc.v1.cri", "io.containerd.sandbox.controller.v1.shim"] {
        host::files::create_dir(&state.join(plugin), 0o700)?;
    }

    let mut is_closed = false;
    let mut path: Vec<_> = state.ancestors().skip(1).take_while(|path| path.starts_with(&data_dir)).collect();
    path.reverse();
    for directory in &path {
        is_closed |= directory.stat()?.mode() & 0o001 == 0;
        if is_closed {
            make_entries_private(directory, &state)?;
        }
    }

    for directory in &path {
        host::files::set_mode(directory, (directory.stat()?.mode() & 0o7777) | 0o001)?;
    }
    Ok(())
}

/// Removes other users' access to the entries of `directory`, except the one that leads to `keep`.
fn make_entries_private(directory: &Path, keep: &Path) -> io::Result<()> {
    for entry in offload::fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.path().lstat()?;
        if !metadata.is_symlink() && !keep.starts_with(entry.path()) {
            host::files::set_mode(&entry.path(), metadata.mode() & 0o7770)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_distinct_stable_and_reused_only_after_release() {
        let pods = tempfile::tempdir().expect("a temporary directory");
        let record = pods.path().join("old").join(FILE);
        std::fs::create_dir(pods.path().join("old")).expect("a directory");
        // The fixture of format 1.
        std::fs::write(&record, r#"{"version":1,"hostId":65536}"#).expect("a record");
        let get = |uid| allocate(pods.path(), uid, "kubelet:0:196608").map_err(|error| error.to_string());
        assert_eq!(["a", "old", "a"].map(get), [131_072, 65_536, 131_072].map(Ok));
        assert!(get("b").expect_err("exhausted").contains("no free range"));
        release(&pods.path().join("a")).expect("released");
        assert_eq!(get("b"), Ok(131_072));
        std::fs::write(&record, r#"{"version":1,"hostId":0}"#).expect("a record");
        for uid in ["old", "c"] {
            assert!(get(uid).expect_err("an unknown range is in use").contains("damaged"));
        }
    }

    #[test]
    fn the_first_pods_of_two_nodes_get_different_ranges() {
        let on_new_node = |uid| allocate(tempfile::tempdir().unwrap().path(), uid, "").unwrap();
        assert_ne!(on_new_node("a"), on_new_node("b"));
    }

    #[test]
    fn subordinate_ids_of_other_users_are_avoided() {
        assert_eq!(usable_range_starts("").next(), Some(65_536));
        assert_eq!(usable_range_starts("alice:100000:65536\n").next(), Some(196_608));
    }
}
