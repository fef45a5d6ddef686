//! Backups with the real restic, which are restored and compared with their source by other people's programs. They need root.

#[path = "../../../../../support/file-tree/tests/it/disguises.rs"]
mod disguises;
#[expect(dead_code, reason = "it has more than these tests need")]
#[path = "../../../../../support/file-tree/tests/it/support.rs"]
mod support;

use std::collections::BTreeSet;

use anyhow::ensure;
use api_machinery::entropy::Entropy;
use backup::repository::Store;
use file_tree::{Baseline, Manifest};
use offload::IoMutex;

use self::disguises::Disguiser;
use self::instant::Snapshot;
use self::support::{Disk, describe, shell};
use super::*;
use crate::repository::{Access, Files, Gateway};
use crate::restic::{self, Program};

const EMPTY_REPOSITORY: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../testing/e2e/fixtures/volumes/empty-repository");

/// A volume, its repository, and a node on which the test plays the pod.
struct Site {
    volume: PathBuf,
    scratch: PathBuf,
    restored: PathBuf,
    restic: Restic,
    last_saved: Arc<Mutex<Option<String>>>,
    manifests: Manifests,
    pod: IoMutex<Pod>,
    has_space: bool,
}

struct Pod {
    disguiser: Disguiser,
    /// How many more times it writes, each time after a step of the backup.
    writes_left: u64,
    is_paused: bool,
    /// What the volume has held, since the backup began.
    instants: Vec<String>,
}

impl Node for Site {
    type Pause = ();

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let outcome = work();
        let mut pod = self.pod.lock();
        if !pod.is_paused && pod.writes_left > 0 {
            pod.writes_left -= 1;
            pod.disguiser.change(1);
            pod.instants.push(describe(&self.volume));
        }
        outcome
    }

    async fn announce(&self, _: u64, _: u64) -> Result<()> {
        Ok(())
    }

    async fn create_scratch(&self) -> Result<()> {
        ensure!(self.has_space, "the disk is full");
        self.remove_scratch().await?;
        Ok(std::fs::create_dir(&self.scratch)?)
    }

    async fn remove_scratch(&self) -> Result<()> {
        Ok(host::files::remove::remove_tree(&self.scratch)?)
    }

    async fn pause(&self, _: Duration) -> Result<Option<()>> {
        self.pod.lock().is_paused = true;
        Ok(Some(()))
    }

    async fn resume(&self, (): ()) -> Result<bool> {
        self.pod.lock().is_paused = false;
        Ok(true)
    }
}

impl Site {
    async fn new(disk: &Disk, seed: u64) -> Site {
        let [volume, scratch, restored, repository, data] =
            ["volume", "scratch", "restored", "repository", "data"].map(|name| disk.directory(name));
        shell(&repository, &format!("cp -r {EMPTY_REPOSITORY} claim"));
        let files = Files::new(Arc::new(Store::Directory(repository)), "claim".to_owned(), Arc::default());
        let gateway = Gateway::new(files, Access::Full, BTreeSet::new(), "/proc".into());
        let last_saved = Arc::default();
        let backend = note_snapshots(
            Arc::new(move |request| Box::pin(gateway.clone().handle(request))),
            Arc::clone(&last_saved),
        );

        let program = Program::at(host::system::access::find_program("restic").expect("restic is installed"))
            .await
            .unwrap();
        let restic =
            Restic::start(program, "password".to_owned(), data.join("work"), backend, &Entropy::from_os())
                .await
                .unwrap();

        let pod = Pod {
            disguiser: Disguiser::new(&volume, seed),
            writes_left: 0,
            is_paused: false,
            instants: Vec::new(),
        };
        let manifests = Manifests::new(&data, "pv", "boot".to_owned());
        Site {
            volume,
            scratch,
            restored,
            restic,
            last_saved,
            manifests,
            pod: IoMutex::new(pod),
            has_space: true,
        }
    }

    /// Takes a backup while the pod writes so many times, and checks that it has what the volume had at one instant.
    async fn back_up(&self, parent: Option<&Saved>, writes: u64) -> Saved {
        {
            let mut pod = self.pod.lock();
            (pod.writes_left, pod.instants) = (writes, vec![describe(&self.volume)]);
        }
        let saved = self.save(parent).await;

        let restored = self.restore(&saved).await;
        assert!(self.pod.lock().instants.contains(&restored), "the volume has never held:\n{restored}");
        saved
    }

    async fn save(&self, parent: Option<&Saved>) -> Saved {
        let backup = Backup {
            node: self,
            restic: &self.restic,
            last_saved: &self.last_saved,
            volume: "pv",
            path: &self.volume,
            scratch: &self.scratch,
            max_pause: Duration::from_hours(1),
            label: None,
        };
        let parent = parent.map(|parent| parent.snapshot.id.as_str());
        let saved = backup.run(parent.and_then(|id| self.manifests.load(id))).await.unwrap();
        self.manifests.store(&saved.snapshot, parent).unwrap();
        saved
    }

    async fn restore(&self, saved: &Saved) -> String {
        shell(&self.restored, "find . -mindepth 1 -delete");
        let args = ["restore", "--no-lock", "--quiet", "--target=.", &saved.snapshot.id];
        restic::run(&self.restic.command_on(&self.restored, true, &args)).await.unwrap();
        describe(&self.restored)
    }

    /// A volume that has just changed is backed up from a copy, and any other in place.
    async fn wait_until_idle(&self) {
        while Baseline::take(&self.volume, &Manifest::default()).unwrap().forecast().is_busy {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// The runtime's threads start in the disk's mount namespace.
fn on_site(kind: &str, seed: u64, test: impl AsyncFnOnce(Site)) {
    let disk = Disk::new(kind);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async { test(Site::new(&disk, seed).await).await });
}

async fn back_up_after_random_changes(site: Site) {
    let mut saved = site.back_up(None, 0).await;
    // Idle or not, and how often the pod writes during the backup.
    for (is_idle, writes) in
        [(false, 0), (false, 20), (true, 0), (true, 20), (false, 3), (false, 6), (true, 2), (false, 0)]
    {
        println!("idle: {is_idle}, writes: {writes}");
        site.pod.lock().disguiser.change(4);
        if is_idle {
            site.wait_until_idle().await;
        }
        saved = site.back_up(Some(&saved), writes).await;
    }
}

#[test]
fn a_backup_is_one_instant_with_reflinks() {
    on_site("xfs", 1, back_up_after_random_changes);
}

#[test]
fn a_backup_is_one_instant_without_reflinks() {
    on_site("ext4", 2, back_up_after_random_changes);
}

#[test]
fn a_backup_is_one_instant_without_space_for_a_copy() {
    on_site("ext4", 3, async |site| back_up_after_random_changes(Site { has_space: false, ..site }).await);
}

#[test]
fn an_idle_volume_that_was_copied_is_compared_in_place_without_a_pause() {
    on_site("ext4", 4, async |site| {
        let copied = site.back_up(None, 1).await;
        assert!(copied.snapshot.manifest.is_of_copy());

        site.wait_until_idle().await;
        let idle = site.back_up(Some(&copied), 0).await;
        assert!(!idle.snapshot.manifest.is_of_copy());
        assert_eq!((copied.paused, idle.paused), (None, None));
    });
}

#[test]
fn a_placeholder_that_restic_has_read_does_not_become_a_backup() {
    on_site("ext4", 5, async |site| {
        let first = site.back_up(None, 0).await;

        // The manifest now claims a file that its snapshot lacks.
        shell(&site.volume, "echo contents > unsaved");
        let manifest = Baseline::take(&site.volume, &Manifest::default()).unwrap().manifest();
        site.manifests.store(&Snapshot { id: first.snapshot.id.clone(), manifest }, None).unwrap();
        shell(&site.volume, "touch busy");
        site.back_up(Some(&first), 0).await;
    });
}

#[test]
fn a_write_whose_times_a_power_cut_has_lost_is_backed_up() {
    on_site("ext4", 7, async |site| {
        shell(&site.volume, "echo old > ledger");
        site.wait_until_idle().await;
        let first = site.back_up(None, 0).await;

        // The ioctl is FS_IOC_SHUTDOWN, without a flush of the journal.
        let write_and_cut_power = r#"
            sync -f mount
            python3 -c 'import fcntl, os, struct; file = os.open("mount/volume/ledger", os.O_WRONLY)
os.write(file, b"new"); os.fdatasync(file); fcntl.ioctl(file, 0x8004587d, struct.pack("I", 2))'
            umount mount; mount -o loop image mount; grep -q new mount/volume/ledger
        "#;
        shell(site.volume.ancestors().nth(2).unwrap(), write_and_cut_power);

        let data = site.volume.with_file_name("data");
        let site = Site { manifests: Manifests::new(&data, "pv", "next-boot".to_owned()), ..site };
        site.back_up(Some(&first), 0).await;
    });
}

#[test]
fn a_mount_is_reported_and_what_it_covers_is_saved() {
    for (kind, has_space) in [("xfs", true), ("ext4", false)] {
        on_site(kind, 6, async |site| {
            let site = Site { has_space, ..site };
            let own_files = describe(&site.volume);
            shell(&site.volume, "mount -t tmpfs tmpfs a/b; echo other > a/b/other");

            let saved = site.save(None).await;
            assert_eq!(describe_mounts(&saved.survey.mounts), ["a/b"]);
            assert_eq!(site.restore(&saved).await, own_files);
        });
    }
}

#[test]
fn only_the_manifests_that_a_backup_may_need_are_kept() {
    let data = tempfile::tempdir().unwrap();
    let [own, gone] = ["own", "gone"].map(|volume| Manifests::new(data.path(), volume, "boot".to_owned()));
    let [first, second, third] =
        ["1", "2", "3"].map(|digit| Snapshot { id: digit.repeat(64), manifest: Arc::default() });
    gone.store(&first, None).unwrap();
    shell(data.path(), "touch -d '41 days ago' */*/gone");

    own.store(&first, None).unwrap();
    own.store(&second, Some(&first.id)).unwrap();
    own.store(&third, Some(&second.id)).unwrap();
    assert_eq!(
        [&first, &second, &third].map(|snapshot| own.load(&snapshot.id).is_some()),
        [false, true, true]
    );
    assert!(gone.load(&first.id).is_none());
    assert!(own.load(&format!("../own/{}", third.id)).is_none());
}
