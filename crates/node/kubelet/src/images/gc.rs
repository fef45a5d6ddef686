//! Image garbage collection: removes unused images when their file system fills up, or when they exceed the maximum
//! age.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::EventType;
use api_machinery::clock::Clock;
use api_machinery::image_name::ImageName;
use cri::messages::Image;
use host::system::Disk;
use jiff::Timestamp;
use small_code::StableSort;
use tokio::sync::Mutex;

use crate::config::Config;
use crate::config::image_gc::ImageSettings;
use crate::images::archives::ImportedNames;
use crate::images::archives::pushed::PushedImages;
use crate::shared::events::EventRecorder;
use crate::shared::metrics::IMAGES_COLLECTED;
use crate::shared::runtime::Runtime;

const GC_INTERVAL: Duration = Duration::from_secs(300);

/// When an image was first seen and last used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Record {
    first_seen: Timestamp,
    last_used: Option<Timestamp>,
}

type Records = BTreeMap<String, Record>;

/// Updates the records from the present and the used images.
fn update_records(records: &mut Records, images: &[Image], used: &BTreeSet<String>, now: Timestamp) {
    records.retain(|id, _| images.iter().any(|image| image.id == *id));
    for image in images {
        let record = records.entry(image.id.clone()).or_insert(Record { first_seen: now, last_used: None });
        if is_used(image, used) {
            record.last_used = Some(now);
        }
    }
}

pub(crate) fn is_used(image: &Image, used: &BTreeSet<String>) -> bool {
    let names = image.repo_tags.iter().chain(&image.repo_digests);
    names.chain([&image.id]).any(|name| used.contains(name))
}

/// The names and IDs of the images that containers run, or mount as volumes.
pub(crate) async fn used_images(runtime: &dyn Runtime) -> Result<BTreeSet<String>, cri::Error> {
    let mut used = BTreeSet::new();
    for container in runtime.containers(None).await? {
        let status = match runtime.container(&container.id, false).await {
            Err(error) if error.is_not_found() => continue,
            response => response?.status.unwrap_or_default(),
        };
        used.extend(status.mounts.into_iter().filter_map(|mount| Some(mount.image?.image)));
        used.extend([container.image_ref, container.image.unwrap_or_default().image]);
    }
    Ok(used)
}

/// Whether an image may ever be removed. An imported one could not be pulled again, and every pod needs `pause`.
fn is_removable(settings: &ImageSettings, image: &Image) -> bool {
    let is_sandbox_image = image.repo_tags.iter().any(|tag| settings.sandbox.as_ref() == Some(tag));
    !is_sandbox_image && !is_needed_by_node(image) && !is_imported(image)
}

pub(crate) fn is_needed_by_node(image: &Image) -> bool {
    let is_pause = |tag: &String| ImageName::split(tag).base_name() == "pause";
    image.pinned || image.repo_tags.iter().any(is_pause)
}

/// Only a pull gives an image a digest in a repository.
pub(crate) fn is_imported(image: &Image) -> bool {
    image.repo_digests.is_empty()
}

/// The images that may be removed, least recently used first, and whether each is over the maximum age.
fn removal_candidates<'a>(
    settings: &ImageSettings,
    records: &Records,
    images: &'a [Image],
    used: &BTreeSet<String>,
    now: Timestamp,
) -> Vec<(&'a Image, bool)> {
    let mut unused: Vec<_> = images
        .iter()
        .filter(|image| is_removable(settings, image) && !is_used(image, used))
        .filter_map(|image| Some((records.get(&image.id)?, image)))
        // A new image may be one whose container is about to be created.
        .filter(|(record, _)| record.first_seen + settings.minimum_age <= now)
        .collect();
    // The order of upstream's `byLastUsedAndDetected`.
    unused.stable_sort_by_key(|(record, image)| (record.last_used, record.first_seen, &image.id));

    let is_too_old = |record: &Record| {
        !settings.maximum_age.is_zero()
            && record.last_used.unwrap_or(record.first_seen) + settings.maximum_age <= now
    };
    unused.into_iter().map(|(record, image)| (image, is_too_old(record))).collect()
}

/// How many bytes must be freed, if any.
fn bytes_over_threshold(settings: &ImageSettings, disk: &Disk) -> u64 {
    let capacity = disk.total.saturating_sub(disk.reserved);
    let free_at = |percent: u8| capacity / 100 * u64::from(100 - percent.min(100));
    // A high threshold of 100 disables the collection.
    if capacity == 0 || settings.high >= 100 || disk.available > free_at(settings.high) {
        return 0;
    }
    free_at(settings.low).saturating_sub(disk.available)
}

pub(crate) struct ImageGcManager {
    settings: ImageSettings,
    runtime: Arc<dyn Runtime>,
    imported: ImportedNames,
    events: EventRecorder,
    clock: Clock,
    /// A path on nodefs.
    data_dir: PathBuf,
    mount_point: Mutex<Option<PathBuf>>,
    records: Mutex<Records>,
}

impl ImageGcManager {
    pub fn new(
        config: &Config,
        runtime: Arc<dyn Runtime>,
        imported: ImportedNames,
        events: EventRecorder,
        clock: Clock,
    ) -> Self {
        Self {
            settings: config.images.clone(),
            runtime,
            imported,
            events,
            clock,
            data_dir: config.data_dir.clone(),
            mount_point: Mutex::default(),
            records: Mutex::default(),
        }
    }

    pub async fn run(self: Arc<Self>) {
        loop {
            if let Err(error) = self.collect_garbage().await {
                tracing::debug!(%error, "image garbage collection failed");
            }
            tokio::time::sleep(GC_INTERVAL).await;
        }
    }

    async fn collect_garbage(&self) -> Result<(), cri::Error> {
        let bytes_to_free =
            self.image_fs_usage().await.map_or(0, |disk| bytes_over_threshold(&self.settings, &disk));
        let freed = self.free_space(bytes_to_free).await?;

        if freed < bytes_to_free {
            let note = format!(
                "Failed to garbage collect required amount of images. Attempted to free {bytes_to_free} bytes, but only found \
                 {freed} bytes eligible to free."
            );
            self.events.node_event(EventType::Warning, "FreeDiskSpaceFailed", note);
        }
        Ok(())
    }

    /// Removes images, and returns their total size.
    async fn free_space(&self, bytes_to_free: u64) -> Result<u64, cri::Error> {
        let mut used = used_images(&*self.runtime).await?;
        let images = self.runtime.images().await?;
        used.extend(self.imported.borrow().iter().cloned());
        // One that was pulled before it was pushed does not look imported.
        used.extend(PushedImages::of(&self.data_dir).ids());

        let now = self.clock.now();
        let mut records = self.records.lock().await;
        update_records(&mut records, &images, &used, now);

        let mut freed = 0;
        for (image, is_too_old) in removal_candidates(&self.settings, &records, &images, &used, now) {
            // Only what is really removed counts, so an image that cannot be removed does not shield the next.
            if freed >= bytes_to_free && !is_too_old {
                continue;
            }

            match self.runtime.remove_image(&image.id).await {
                Ok(()) => {
                    tracing::info!(
                        id = image.id,
                        tags = image.repo_tags.join(","),
                        size = image.size,
                        "removed unused image"
                    );
                    records.remove(&image.id);
                    freed += image.size;
                    IMAGES_COLLECTED.with([if is_too_old { "age" } else { "space" }]).inc();
                }
                Err(error) => tracing::warn!(%error, id = image.id, "failed to remove an unused image"),
            }
        }
        Ok(freed)
    }

    /// Waits until the space of removed images and containers is free.
    pub async fn wait_for_deletions(&self) {
        if let Err(error) = self.runtime.wait_for_deletions().await {
            tracing::warn!(%error, "failed to wait for the runtime's garbage collection");
        }
    }

    /// Removes all unused images of the minimum age. Returns whether there were any.
    pub async fn remove_unused(&self) -> bool {
        match self.free_space(u64::MAX).await {
            Ok(freed) => freed > 0,
            Err(error) => {
                tracing::warn!(%error, "failed to remove unused images");
                false
            }
        }
    }

    /// The mount point of imagefs, once the runtime has reported it.
    pub async fn image_fs_mount_point(&self) -> Option<PathBuf> {
        let mut mount_point = self.mount_point.lock().await;
        if mount_point.is_none() {
            let reported = self.runtime.filesystems().await.ok()?;
            let first = reported.image_filesystems.into_iter().next()?;
            *mount_point = Some(PathBuf::from(first.fs_id?.mountpoint));
        }
        mount_point.clone()
    }

    /// The usage of imagefs, if it is known.
    pub async fn image_fs_usage(&self) -> Option<Disk> {
        host::system::disk(&self.image_fs_mount_point().await?).ok()
    }

    /// Whether imagefs is separate from nodefs.
    pub async fn has_dedicated_image_fs(&self) -> bool {
        use std::os::unix::fs::MetadataExt;
        let Some(mount_point) = self.image_fs_mount_point().await else { return false };
        let device = |path: &PathBuf| offload::fs::metadata(path).map(|found| found.dev()).ok();
        device(&mount_point) != device(&self.data_dir)
    }
}

#[cfg(test)]
mod tests {
    use cri::messages::{ContainerConfig, CreateContainerRequest, ImageSpec, Mount};

    use super::*;
    use crate::shared::runtime::fake::FakeRuntime;

    fn image(id: &str, size: u64) -> Image {
        let digests = vec![format!("r.example/{id}@sha256:0")];
        Image { id: id.to_owned(), size, repo_digests: digests, ..Image::default() }
    }

    fn time(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a time")
    }

    #[test]
    fn least_recently_used_images_are_removed_first() {
        let names = ["imported", "pinned", "pause", "sandbox"];
        let mut kept = names.map(|name| image(name, 100));
        kept[0].repo_digests.clear();
        kept[1].pinned = true;
        kept[2].repo_tags = vec!["registry.k8s.io/pause:3.10".to_owned()];
        kept[3].repo_tags = vec!["r.example/nothing:1".to_owned()];
        let mut images = vec![image("old", 10), image("older", 10), image("never", 10), image("busy", 10)];
        images.extend(kept);
        let mut records = Records::new();
        let used = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        update_records(&mut records, &images, &used(&["old", "older", "busy"]), time(0));
        update_records(&mut records, &images, &used(&["old", "r.example/busy@sha256:0"]), time(100));
        images.push(image("new", 10));
        let busy = used(&["busy"]);
        update_records(&mut records, &images, &busy, time(200));
        let sandbox = Some("r.example/nothing:1".to_owned());
        let settings = ImageSettings { sandbox, ..ImageSettings::default() };
        let listed = |settings: &ImageSettings| {
            let found = removal_candidates(settings, &records, &images, &busy, time(300));
            found.into_iter().map(|(image, is_too_old)| (image.id.as_str(), is_too_old)).collect::<Vec<_>>()
        };
        assert_eq!(
            listed(&settings),
            [("never", false), ("older", false), ("old", false)],
            "not what came a moment ago"
        );
        let aged = ImageSettings { maximum_age: Duration::from_secs(250), ..settings };
        assert_eq!(listed(&aged), [("never", true), ("older", true), ("old", false)]);
    }

    #[test]
    fn collection_runs_from_the_high_threshold_to_the_low_one() {
        let disk = |available| Disk { total: 1200, reserved: 200, available, ..Disk::default() };
        let settings = ImageSettings::default();
        let cases = [(1000, 0), (151, 0), (150, 50), (0, 200)];
        for (available, expected) in cases {
            assert_eq!(bytes_over_threshold(&settings, &disk(available)), expected, "{available}");
        }
        assert_eq!(bytes_over_threshold(&settings, &Disk::default()), 0);
        assert_eq!(bytes_over_threshold(&ImageSettings { high: 100, ..settings }, &disk(0)), 0);
    }

    /// A manager that has just seen these images for the first time.
    async fn manager_with(images: &[&str]) -> (ImageGcManager, Arc<FakeRuntime>) {
        let context = crate::fake_api::FakeApi::default().context(Clock::simulated(Timestamp::UNIX_EPOCH));
        let runtime = Arc::new(FakeRuntime::new(context.clock.clone(), context.tasks.clone()));
        runtime.list_images(images);
        let imported = ImportedNames::new(["imported:1".to_owned()].into());
        let events = EventRecorder::new(&context, "n", None);
        let manager = ImageGcManager::new(
            &Config::new("n", "/d"),
            runtime.clone(),
            imported,
            events,
            context.clock.clone(),
        );
        assert!(
            !manager.remove_unused().await,
            "they may have been pulled for containers that do not exist yet"
        );
        tokio::time::sleep(Duration::from_secs(120)).await;
        (manager, runtime)
    }

    #[tokio::test(start_paused = true)]
    async fn imported_and_mounted_images_are_kept_although_cri_o_gives_them_a_digest() {
        let (manager, runtime) = manager_with(&["imported:1", "mounted:1", "pulled:1"]).await;
        let image = Some(ImageSpec { image: "mounted:1".to_owned(), ..ImageSpec::default() });
        let config = Some(ContainerConfig {
            mounts: vec![Mount { image, ..Mount::default() }],
            ..ContainerConfig::default()
        });
        runtime
            .create_container(CreateContainerRequest { config, ..Default::default() })
            .await
            .expect("a container");
        assert!(manager.remove_unused().await);
        assert_eq!(runtime.calls("remove image"), ["120 remove image pulled:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pushed_image_is_kept_although_it_was_also_pulled() {
        let data_dir = tempfile::tempdir().expect("a directory");
        let pushed = PushedImages::of(data_dir.path());
        let record = include_bytes!("../../../../testing/e2e/fixtures/node-state/pushed-images.json");
        offload::fs::create_dir_all(pushed.directory()).expect("a directory");
        offload::fs::write(pushed.directory().join("record.json"), record).expect("a file");

        let (mut manager, runtime) = manager_with(&[&pushed.ids()[0], "pulled:1"]).await;
        manager.data_dir = data_dir.path().to_owned();
        assert!(manager.remove_unused().await);
        assert_eq!(runtime.calls("remove image"), ["120 remove image pulled:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_image_that_cannot_be_removed_does_not_shield_the_next() {
        let (manager, runtime) = manager_with(&["stuck:1", "unused:1", "unused:2"]).await;
        assert_eq!(manager.free_space(1).await.expect("the runtime responds"), 100);
        assert_eq!(runtime.calls("remove image"), ["120 remove image stuck:1", "120 remove image unused:1"]);
    }
}
