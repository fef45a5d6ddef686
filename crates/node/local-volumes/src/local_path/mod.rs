//! The node side of the local-path provisioner: publishes the storage directory in a node annotation, creates a
//! volume's directory at its first mount, and keeps the directories of deleted volumes for a while.
//!
//! The provisioner (`pod_rules::local_path`) decides where a volume is and when it is deleted.

mod deleted;
mod directories;
mod patterns;
mod privacy;
pub mod quota;
mod removal;
mod usage;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use api_client::informer::{Change, Informer};
use api_client::{Api, Context, ObjectKey};
use api_machinery::VERSION;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{Patch, PatchParams};
use offload::PathExt;
use pod_rules::local_path::{self, DIRECTORY, TRACKED_BY};
use pod_rules::status::has_had_containers;
use pod_rules::volumes::annotation;
use serde_json::json;
use tokio::sync::watch;
use transport::retry::Backoff;

pub use self::deleted::{DeletedVolumes, Limits};
pub use self::directories::rename_durably;
use self::patterns::PatternPath;
pub use self::patterns::is_pattern_directory;
pub use self::removal::Remover;
pub use self::usage::{EvictingDisk, EvictingDisks, UsagePublisher};
use node_files::paths::Paths;

const RETRY: Backoff = Backoff::from_millis(500, 10_000);
// For 0.5: its provisioner uses these capabilities only of a node that has them annotated with its kubelet's version.
const CAPABILITY_ANNOTATIONS: [&str; 3] = [
    "local-path.skiff.dev/local-volumes",
    "local-path.skiff.dev/enforces-sizes",
    "local-path.skiff.dev/records-use",
];

/// Keeps the Node's annotations up to date until shutdown. `own_node` watches this Node.
pub async fn run(context: Context, own_node: Informer<Node>, name: String, paths: Paths) {
    close_known_bases(&paths);

    let (node_changed, mut changed) = watch::channel(());
    own_node.on_change(move |_: Change<'_, Node>| node_changed.send_replace(()));

    let key = ObjectKey::new("", name);
    let mut backoff = RETRY;
    loop {
        changed.mark_unchanged();
        if let Some(node) = own_node.get(&key)
            && let Err(error) = publish_directory(&context, &node, &paths).await
        {
            tracing::warn!(%error, "failed to publish the directory of local-path volumes; retrying");
            backoff.wait().await;
        } else if changed.changed().await.is_err() {
            return;
        }
    }
}

/// Also protects the volumes that no pod uses.
fn close_known_bases(paths: &Paths) {
    let bases = match privacy::known_bases(paths) {
        Ok(bases) => Vec::from_iter(bases),
        Err(error) => return tracing::warn!(%error, "failed to read which directories have volumes"),
    };

    // Nothing waits for them, since they may be on a share that hangs. One below another would hang with it, so they share a thread.
    for nested in bases.chunk_by(|outer, inner| inner.starts_with(outer)).map(<[_]>::to_vec) {
        drop(small_code::spawn_blocking(move || {
            for base in nested {
                privacy::close_base(&base);
            }
        }));
    }
}

async fn publish_directory(context: &Context, node: &Node, paths: &Paths) -> anyhow::Result<()> {
    let mut updates: BTreeMap<String, String> = BTreeMap::new();
    let current = paths.storage_dir().to_string_lossy().into_owned();
    if local_path::directory(node) != Some(current.as_str()) {
        record_storage_dir(paths)?;
        updates.insert(DIRECTORY.to_owned(), current);
    }
    for key in CAPABILITY_ANNOTATIONS {
        if annotation(&node.metadata, key) != Some(VERSION) {
            updates.insert(key.to_owned(), VERSION.to_owned());
        }
    }
    if updates.is_empty() {
        return Ok(());
    }

    let name = node.metadata.name.as_deref().unwrap_or_default();
    let patch = json!({"metadata": {"uid": node.metadata.uid, "annotations": updates}});
    Api::<Node>::all(context.client.clone())
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await?;
    Ok(())
}

/// Records a configured storage directory, so that its volumes are still removed after the setting has changed.
fn record_storage_dir(paths: &Paths) -> io::Result<()> {
    let earlier = Paths { storage_dir: None, ..paths.clone() }.all_storage_dirs();
    if earlier.contains(&paths.storage_dir()) {
        return Ok(());
    }

    let links = paths.storage_links();
    offload::fs::create_dir_all(&links)?;
    let number = offload::fs::read_dir(&links)?.count();
    offload::fs::symlink(paths.storage_dir(), links.join(number.to_string()))
}

/// Whether no pod has had a local-path volume, given that its PVC records none.
pub fn is_new(volume: &PersistentVolume, claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    if let Some(tracked_by) = annotation(&volume.metadata, TRACKED_BY) {
        return claim.metadata.uid.as_deref() == Some(tracked_by);
    }

    // Stored data: an earlier release has provisioned it. That happened after its first pod was created, which then creates the
    // directory.
    let is_first_claim = volume.metadata.name == Some(local_path::volume_name(claim));
    let is_first_pod = pod.metadata.creation_timestamp <= volume.metadata.creation_timestamp;
    is_first_claim && is_first_pod && !has_had_containers(pod)
}

/// A hint for a missing directory that has moved with the storage directory. A PersistentVolume's path cannot change.
pub fn describe_move(paths: &Paths, path: &Path) -> Option<String> {
    let name = path.file_name()?;
    let mut candidates = [paths.storage_dir()].into_iter().chain(paths.storage_dir.clone());
    let current = candidates.find(|directory| directory.join(name).is_directory())?;
    Some(format!(
        "; {current:?} has a directory of that name, so if that was moved, make {:?} a symlink to it",
        path.parent()?
    ))
}

/// Whether `path` is directly in the current storage directory, or in an earlier one.
pub fn is_in_storage_dir(paths: &Paths, path: &Path) -> bool {
    paths.all_storage_dirs().iter().any(|storage| Some(storage.as_path()) == path.parent())
}

/// Whether `path` is one that the provisioner may have chosen for this PersistentVolume.
pub fn can_create_directory(paths: &Paths, volume: &PersistentVolume, path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let volume_name = volume.metadata.name.as_deref().unwrap_or_default();
    let is_chosen =
        local_path::is_directory_of(&name, volume_name) || PatternPath::of(volume, path).is_some();
    is_in_storage_dir(paths, path) || (local_path::is_local_path(volume) && is_chosen)
}

/// Fails if a pattern chose `path` for this PersistentVolume, and it leads to other files. Nothing may use it before this has passed.
pub fn check_directory(volume: &PersistentVolume, path: &Path) -> io::Result<()> {
    PatternPath::of(volume, path).map_or(Ok(()), |pattern| pattern.check())
}

/// Lets a PersistentVolume whose PVC has used `path` on this node have the directory there, unless another volume has got it since.
pub fn record_again(paths: &Paths, volume: &PersistentVolume, path: &Path) -> io::Result<()> {
    PatternPath::of(volume, path).map_or(Ok(()), |pattern| pattern.record_again(paths))
}

/// Whether what is at `path`, which the PersistentVolume has or had, is its own.
pub fn owns_directory(volume: &PersistentVolume, path: &Path) -> io::Result<bool> {
    PatternPath::of(volume, path).map_or(Ok(true), |pattern| pattern.is_owned())
}

/// Whether there is anything at `path`, if only a link.
fn exists(path: &Path) -> io::Result<bool> {
    match path.lstat() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// Durably makes `directory` the missing directory `path` of a PersistentVolume.
pub fn put_in_place(
    paths: &Paths,
    volume: &PersistentVolume,
    directory: &Path,
    path: &Path,
) -> io::Result<()> {
    let rename = || rename_durably(directory, path);
    match PatternPath::of(volume, path) {
        Some(pattern) => pattern.occupy(paths, &rename),
        None => {
            record_directory(paths, path)?;
            path.parent().map_or(Ok(()), privacy::create_base)?;
            rename()
        }
    }
}

/// Creates the directory `path` of a PersistentVolume, if it is a local-path volume and has none yet.
pub fn create_directory(paths: &Paths, volume: &PersistentVolume, path: &Path) -> io::Result<()> {
    if !can_create_directory(paths, volume, path) {
        return check_directory(volume, path);
    }

    let pattern = PatternPath::of(volume, path);
    match &pattern {
        // Another volume may have got the path since it was last checked.
        _ if path.is_present() => check_directory(volume, path)?,
        Some(pattern) => pattern.occupy(paths, &|| host::files::create_dir(path, 0o777))?,
        None => create_recorded_directory(paths, path)?,
    }

    if let Some(base) = pattern.map(|pattern| pattern.base).or(path.parent()) {
        privacy::close_base(base);
    }
    Ok(())
}

/// A nodePath may hold other data, so only what is recorded here is ever removed from it. The record is found by the PV's name, with
/// which the directory's begins; `patterns` records the others.
pub fn record_directory(paths: &Paths, path: &Path) -> io::Result<()> {
    if let Some(name) = path.file_name()
        && name.to_string_lossy().contains('_')
        && !is_in_storage_dir(paths, path)
        && !paths.is_node_path_volume(path)
    {
        offload::fs::create_dir_all(paths.node_path_links())?;
        offload::fs::symlink(path, paths.node_path_links().join(name))?;
    }
    Ok(())
}

/// Durably creates a volume's directory, and records it for its later removal.
pub fn create_recorded_directory(paths: &Paths, path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    record_directory(paths, path)?;

    // Any container user may write. The parent directory keeps other users of the host out.
    privacy::create_base(parent)?;
    host::files::create_dir(path, 0o777)?;

    // The PVC is about to say that it exists, and a power cut must not leave that untrue.
    for directory in parent.ancestors().take(2) {
        offload::fs::File::open(directory)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn earlier_storage_directories_are_remembered() {
        let data = tempfile::tempdir().expect("a directory");
        let usual = Paths::under(data.path());
        for name in ["a", "b", "a"] {
            record_storage_dir(&Paths { storage_dir: Some(data.path().join(name)), ..usual.clone() })
                .expect("recorded");
        }
        assert_eq!(
            usual.all_storage_dirs(),
            ["a/skiff-volumes", "b/skiff-volumes", "storage"].map(|name| data.path().join(name))
        );
    }

    #[test]
    fn a_volume_is_new_if_it_is_tracked_or_its_first_pod_has_not_run() {
        let is_new = |annotations: Value, claim_uid: &str, pod_second: u8, status: Value| {
            let created = |second: u8| format!("2026-01-01T00:00:0{second}Z");
            let volume = json!({"metadata": {"name": "pvc-1", "annotations": annotations, "creationTimestamp": created(5)}});
            let claim = json!({"metadata": {"uid": claim_uid}});
            let pod = json!({"metadata": {"creationTimestamp": created(pod_second)}, "status": status});
            is_new(
                &from_value(volume).expect("a PV"),
                &from_value(claim).expect("a PVC"),
                &from_value(pod).expect("a pod"),
            )
        };
        let pending = || json!({"phase": "Pending"});

        assert!(is_new(json!({TRACKED_BY: "1"}), "1", 9, pending()));
        assert!(!is_new(json!({TRACKED_BY: "1"}), "2", 5, pending()), "it was retained, and has another PVC");

        let initializing =
            json!({"phase": "Pending", "initContainerStatuses": [{"containerID": "skiff://1"}]});
        assert!(is_new(json!({}), "1", 5, pending()));
        assert!(!is_new(json!({}), "1", 9, pending()), "a later pod");
        assert!(!is_new(json!({}), "2", 5, pending()), "another PVC");
        assert!(!is_new(json!({}), "1", 5, json!({"phase": "Running"})));
        assert!(!is_new(json!({}), "1", 5, initializing));
    }
}
