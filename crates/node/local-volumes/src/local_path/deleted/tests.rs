//! Tests of keeping deleted volumes, on real directories.

use std::os::unix::fs::MetadataExt as _;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use jiff::Timestamp;
use pod_rules::deleted_volumes::RETENTION;
use pod_rules::eviction::{Amount, Signal, Threshold};
use serde_json::json;

use super::purger::Step;
use super::*;
use crate::local_path::EvictingDisk;
use crate::local_path::removal::put_directories_away;

/// As after a start of the kubelet, with the clock at this year.
fn start(data: &Path, year: i16, limits: Limits) -> Arc<DeletedVolumes> {
    let now: Timestamp = format!("{year}-01-01T00:00:00Z").parse().expect("a time");
    let unreachable =
        tower::service_fn(|_| std::future::pending::<std::io::Result<http::Response<kube::client::Body>>>());
    let context = Context {
        client: kube::Client::new(unreachable, "default"),
        clock: Clock::simulated(now),
        entropy: Entropy::seeded(1),
        tasks: Default::default(),
        shutdown: Default::default(),
    };

    let events = Recorder::new(&context, "kubelet", None);
    let volumes = DeletedVolumes::new(context, "n", Paths::under(data), events, limits);
    volumes.scan(&data.join("storage")).expect("readable");
    volumes
}

/// A PV whose directory in `base` has a file.
fn used_volume(base: &Path, name: &str, is_ephemeral: bool) -> (PersistentVolume, PathBuf) {
    let path = base.join(format!("{name}_shop_db"));
    std::fs::create_dir_all(&path).expect("created");
    std::fs::write(path.join("rows"), name).expect("written");

    let record =
        json!({"version": 1, "owner": {"claimUid": "c", "namespaceUid": "n", "isEphemeral": is_ephemeral}});
    let volume = json!({
        "metadata": {"name": name, "annotations": {"volume.skiff.dev/record": record.to_string()}},
        "spec": {"local": {"path": path}, "claimRef": {"namespace": "shop", "name": "db", "uid": "c"}},
    });
    (serde_json::from_value(volume).expect("a PV"), path)
}

fn delete(volumes: &DeletedVolumes, volume: &PersistentVolume) {
    put_directories_away(&volumes.paths, volumes, volume, &[volumes.paths.storage_dir()]).expect("put away");
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = node_files::files::list(directory).expect("readable");
    entries.iter().map(|entry| entry.file_name().expect("a name").to_string_lossy().into_owned()).collect()
}

/// The next purge, if the disk of the tests has enough space.
fn next_purge(volumes: &DeletedVolumes) -> Option<(String, Cause)> {
    match volumes.next_step(&volumes.paths.storage_dir()).expect("a step") {
        Step::Purge(id, cause) => Some((id, cause)),
        Step::Wait(_) => None,
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_volume_and_its_finished_copies_are_kept_and_come_back_after_a_restart() {
    let data = tempfile::tempdir().expect("a directory");
    let base = data.path().join("storage");
    let (volume, path) = used_volume(&base, "pvc-1", false);
    let (ephemeral, _) = used_volume(&base, "pvc-2", true);
    for name in ["pvc-1", "pvc-1_incoming-a", "pvc-1_replaced-a", "pvc-11_shop_db"] {
        std::fs::create_dir(base.join(name)).expect("created");
    }

    let volumes = start(data.path(), 2027, Limits::default());
    for deleted in [&volume, &ephemeral, &volume] {
        delete(&volumes, deleted);
    }
    assert_eq!(names_in(&base), [".deleted", "pvc-1", "pvc-11_shop_db"]);
    assert_eq!(names_in(&base.join(".deleted")).len(), 2);
    assert_eq!(base.join(".deleted").stat().expect("there").mode() & 0o777, 0o700);

    let volumes = start(data.path(), 2027, Limits::default());
    let (found, _) = volumes.find("pvc-1", None).expect("kept");
    assert_eq!((found.namespace_uid.as_str(), found.is_copy), ("n", false));

    std::fs::create_dir(&path).expect("created");
    assert!(volumes.give_back(&found.id, &volume, &path).is_err(), "no directory is replaced");
    std::fs::remove_dir(&path).expect("removed");
    volumes.give_back(&found.id, &volume, &path).expect("given back");
    assert_eq!(std::fs::read_to_string(path.join("rows")).expect("readable"), "pvc-1");
    assert_eq!(volumes.find("pvc-1", None), None);
}

#[tokio::test(start_paused = true)]
async fn only_the_time_that_a_kubelet_has_run_counts() {
    let data = tempfile::tempdir().expect("a directory");
    let base = data.path().join("storage");
    let volumes = start(data.path(), 1970, Limits::default());
    delete(&volumes, &used_volume(&base, "pvc-1", false).0);

    tokio::time::advance(RETENTION - Duration::from_secs(60)).await;
    volumes.record_ages(&base).expect("recorded");

    let volumes = start(data.path(), 2100, Limits::default());
    assert!(!matches!(next_purge(&volumes), Some((_, Cause::Expired))));
    tokio::time::advance(Duration::from_secs(60)).await;
    let (id, cause) = next_purge(&volumes).expect("a purge");
    assert_eq!(cause, Cause::Expired);

    volumes.erase(&base, &id, cause).expect("erased");
    assert!(names_in(&base.join(".deleted")).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_low_disk_loses_the_oldest_first() {
    let data = tempfile::tempdir().expect("a directory");
    let base = data.path().join("storage");
    let always = Threshold {
        signal: Signal::NodeFsAvailable,
        amount: Amount::Share(1.0),
        grace: None,
        reclaim: Amount::Units(0),
    };
    let limits = Limits { thresholds: vec![always] };

    let volumes = start(data.path(), 2027, limits);
    for name in ["pvc-3", "pvc-1", "pvc-2"] {
        delete(&volumes, &used_volume(&base, name, false).0);
    }
    let device = host::mount::mount_containing(&base).expect("a mount").device;
    assert!(volumes.may_free(&device) && !volumes.may_free("another"));
    volumes
        .disks
        .send_replace([(DiskName::NodeFs, EvictingDisk { device, state: Default::default() })].into());

    let oldest = volumes.find("pvc-3", None).expect("kept").0.id;
    assert_eq!(next_purge(&volumes), Some((oldest, Cause::Low(Resource::Bytes))));
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_purge_is_finished_and_files_without_a_record_are_kept() {
    let data = tempfile::tempdir().expect("a directory");
    let base = data.path().join("storage");
    let volumes = start(data.path(), 2027, Limits::default());
    let [condemned, damaged] = ["pvc-1", "pvc-2"].map(|name| {
        delete(&volumes, &used_volume(&base, name, false).0);
        volumes.find(name, None).expect("kept").0.id
    });
    Entry::new(&base, &condemned).condemn().expect("renamed");
    std::fs::write(base.join(".deleted").join(&damaged).join("record.json"), "{").expect("written");

    let volumes = start(data.path(), 2027, Limits::default());
    assert_eq!(volumes.find("pvc-1", None), None);
    assert_eq!(next_purge(&volumes), Some((condemned, Cause::Unfinished)));
    assert_eq!(volumes.find("", Some(&damaged)).expect("kept").0.namespace, "");
}

#[tokio::test(start_paused = true)]
async fn only_what_was_created_is_taken_from_a_node_path() {
    let data = tempfile::tempdir().expect("a directory");
    let disk = data.path().join("disk");
    let volumes = start(data.path(), 2027, Limits::default());
    let (created, path) = used_volume(&disk, "pvc-1", false);
    let (existing, _) = used_volume(&disk, "pvc-2", false);
    std::fs::create_dir(disk.join("pvc-1_backup")).expect("created");
    crate::local_path::record_directory(&volumes.paths, &path).expect("recorded");
    let format_1 = data.path().join("agent/node-path-volumes/pvc-1_shop_db");
    assert_eq!(std::fs::read_link(format_1).expect("a record"), path);

    for volume in [&created, &existing, &created] {
        delete(&volumes, volume);
    }

    assert_eq!(names_in(&disk), [".deleted", "pvc-1_backup", "pvc-2_shop_db"]);
    assert!(!volumes.paths.is_node_path_volume(&path));
    assert_eq!(std::fs::read_link(data.path().join("agent/volume-bases/0")).expect("a record"), disk);
}
