//! Image garbage collection: removes unused images when their file system fills up, or when they exceed the maximum
//! age.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use component::events::EventType;
use cri::messages::Image;
use host::system::Disk;
use jiff::Timestamp;
use small_code::{CollectBTree, StableSort};
use tokio::sync::Mutex;

use crate::config::Config;
use crate::config::image_gc::ImageSettings;
use crate::events::EventRecorder;
use crate::image_archives::ImportedNames;
use crate::runtime::Runtime;

const GC_INTERVAL: Duration = Duration::from_secs(300);

/// When an image was first seen and last used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Record {
    first_seen: Timestamp,
    last_used: Option<Timestamp>,
}

type Records = BTreeMap<String, Record>;

/// Updates the records from the present and the used images.
fn note(records: &mut Records, images: &[Image], used: &BTreeSet<String>, now: Timestamp) {
    records.retain(|id, _| images.iter().any(|image| image.id == *id));
    for image in images {
        let record = records.entry(image.id.clone()).or_insert(Record { first_seen: now, last_used: None });
        if is_used(image, used) {
            record.last_used = Some(now);
        }
    }
}

fn is_used(image: &Image, used: &BTreeSet<String>) -> bool {
    let names = image.repo_tags.iter().chain(&image.repo_digests);
    names.chain([&image.id]).any(|name| used.contains(name))
}

/// Whether an image may ever be removed. An imported one could not be pulled again, and every pod needs `pause`.
fn is_removable(settings: &ImageSettings, image: &Image) -> bool {
    let is_pause = |tag: &String| {
        settings.sandbox.as_ref() == Some(tag)
            || tag.rsplit('/').next().is_some_and(|name| name.starts_with("pause:"))
    };
    !image.pinned && !image.repo_digests.is_empty() && !image.repo_tags.iter().any(is_pause)
}

/// The images to remove to free `wanted` bytes, plus those over the maximum age; least recently used first.
fn choose(
    settings: &ImageSettings,
    records: &Records,
    images: &[Image],
    used: &BTreeSet<String>,
    wanted: u64,
    now: Timestamp,
) -> Vec<Image> {
    let mut idle: Vec<_> = images
        .iter()
        .filter(|image| is_removable(settings, image) && !is_used(image, used))
        .filter_map(|image| Some((records.get(&image.id)?, image)))
        .filter(|(record, _)| record.first_seen + settings.least_age <= now)
        .collect();
    idle.stable_sort_by_key(|(record, image)| (record.last_used, record.first_seen, &image.id));
    let mut left = wanted;
    let mut chosen = Vec::new();
    for (record, image) in idle {
        let last = record.last_used.unwrap_or(record.first_seen);
        let too_old = !settings.most_age.is_zero() && last + settings.most_age <= now;
        if left > 0 || too_old {
            left = left.saturating_sub(image.size);
            chosen.push(image.clone());
        }
    }
    chosen
}

/// How many bytes must be freed, if any.
fn excess(settings: &ImageSettings, disk: &Disk) -> u64 {
    let whole = disk.total.saturating_sub(disk.reserved);
    let free_at = |percent: u8| whole / 100 * u64::from(100 - percent.min(100));
    if whole == 0 || disk.available > free_at(settings.high) {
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
    place: Mutex<Option<PathBuf>>,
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
            place: Mutex::default(),
            records: Mutex::default(),
        }
    }

    pub async fn run(self: Arc<Self>) {
        loop {
            if let Err(error) = self.look().await {
                tracing::debug!(%error, "image garbage collection failed");
            }
            tokio::time::sleep(GC_INTERVAL).await;
        }
    }

    async fn look(&self) -> Result<(), cri::Error> {
        let wanted = self.disk().await.map_or(0, |disk| excess(&self.settings, &disk));
        let freed = self.remove(&self.settings, wanted).await?;
        if freed < wanted {
            let note = format!(
                "Failed to garbage collect required amount of images. Attempted to free {wanted} bytes, but only found \
                 {freed} bytes eligible to free."
            );
            self.events.node_event(EventType::Warning, "FreeDiskSpaceFailed", note);
        }
        Ok(())
    }

    /// Removes images, and returns their total size.
    async fn remove(&self, settings: &ImageSettings, wanted: u64) -> Result<u64, cri::Error> {
        let containers = self.runtime.containers(None).await?;
        let mut used: BTreeSet<String> = containers
            .into_iter()
            .flat_map(|container| [container.image_ref, container.image.unwrap_or_default().image])
            .collect_btree();
        let images = self.runtime.images().await?;
        used.extend(self.imported.borrow().iter().cloned());
        let now = self.clock.now();
        let mut records = self.records.lock().await;
        note(&mut records, &images, &used, now);
        let mut freed = 0;
        for image in choose(settings, &records, &images, &used, wanted, now) {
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
                }
                Err(error) => tracing::warn!(%error, id = image.id, "failed to remove an unused image"),
            }
        }
        Ok(freed)
    }

    /// Removes all unused images. Returns whether there were any.
    pub async fn remove_unused(&self) -> bool {
        let settings = ImageSettings { least_age: Duration::ZERO, ..self.settings.clone() };
        match self.remove(&settings, u64::MAX).await {
            Ok(freed) => freed > 0,
            Err(error) => {
                tracing::warn!(%error, "failed to remove unused images");
                false
            }
        }
    }

    /// The mount point of imagefs, once the runtime has reported it.
    async fn place(&self) -> Option<PathBuf> {
        let mut place = self.place.lock().await;
        if place.is_none() {
            let reported = self.runtime.filesystems().await.ok()?;
            let first = reported.image_filesystems.into_iter().next()?;
            *place = Some(PathBuf::from(first.fs_id?.mountpoint));
        }
        place.clone()
    }

    /// The usage of imagefs, if it is known.
    pub async fn disk(&self) -> Option<Disk> {
        host::system::disk(&self.place().await?).ok()
    }

    /// Whether imagefs is separate from nodefs.
    pub async fn is_apart(&self) -> bool {
        use std::os::unix::fs::MetadataExt;
        let Some(place) = self.place().await else { return false };
        let device = |path: &PathBuf| std::fs::metadata(path).map(|found| found.dev()).ok();
        device(&place) != device(&self.data_dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        note(&mut records, &images, &used(&["old", "older", "busy"]), time(0));
        note(&mut records, &images, &used(&["old", "r.example/busy@sha256:0"]), time(100));
        images.push(image("new", 10));
        let busy = used(&["busy"]);
        note(&mut records, &images, &busy, time(200));
        let sandbox = Some("r.example/nothing:1".to_owned());
        let settings = ImageSettings { sandbox, ..ImageSettings::default() };
        let choose = |settings: &ImageSettings, wanted| {
            let chosen = choose(settings, &records, &images, &busy, wanted, time(300));
            chosen.into_iter().map(|image| image.id).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(choose(&settings, 0), "");
        assert_eq!(choose(&settings, 1), "never");
        assert_eq!(choose(&settings, 11), "never older");
        assert_eq!(choose(&settings, u64::MAX), "never older old", "not what came a moment ago");
        let aged = ImageSettings { most_age: Duration::from_secs(250), ..settings };
        assert_eq!(choose(&aged, 0), "never older");
    }

    #[test]
    fn collection_runs_from_the_high_threshold_to_the_low_one() {
        let disk = |available| Disk { total: 1200, reserved: 200, available, ..Disk::default() };
        let settings = ImageSettings::default();
        let cases = [(1000, 0), (151, 0), (150, 50), (0, 200)];
        for (available, expected) in cases {
            assert_eq!(excess(&settings, &disk(available)), expected, "{available}");
        }
        assert_eq!(excess(&settings, &Disk::default()), 0);
    }

    #[tokio::test]
    async fn an_imported_image_is_kept_although_cri_o_gives_it_a_digest() {
        let context = crate::fake_api::FakeApi::default().context(Clock::simulated(Timestamp::UNIX_EPOCH));
        let runtime =
            Arc::new(crate::runtime::fake::FakeRuntime::new(context.clock.clone(), context.tasks.clone()));
        runtime.list_images(&["imported:1", "pulled:1"]);
        let imported = ImportedNames::new(["imported:1".to_owned()].into());
        let (config, events) = (Config::new("n", "/d"), EventRecorder::new(&context, "n", None));
        ImageGcManager::new(&config, runtime.clone(), imported, events, context.clock.clone())
            .remove_unused()
            .await;
        assert_eq!(runtime.calls("remove image"), ["0 remove image pulled:1"]);
    }
}
