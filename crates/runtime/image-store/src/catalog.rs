//! Which images and layers exist, and who uses them. Methods that write block on the disk; lookups never wait for them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use host::files::damage::{Damage, FileError, spare};
use host::files::disk_usage::DiskUsage;
use offload::fs::File;
use offload::{IoMutex, Mutex};
use small_code::{CollectBTree, StableSort};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::digest::{self, Digest};
use crate::error::{AtPath, Error, Result, check_limit};
use crate::manifest::ImageConfig;
use crate::records::{self, ImageRecord, LayerRecord, Layout};
use crate::reference::Reference;
use crate::{layer_checksum, migrations};

/// How long the layers and downloads of an unfinished pull wait for its next attempt.
pub const RESUME_PERIOD: Duration = Duration::from_secs(3600);
const MAX_SOURCES: usize = 16;
const MAX_NAMES: usize = 4096;
/// After a verification a layer rests for this many times as long, so a pod that keeps crashing costs the disk little.
const VERIFICATION_REST: u32 = 1000;

pub struct Catalog {
    pub layout: Layout,
    /// Signalled when a layer loses its last user.
    pub has_garbage: Notify,
    state: Mutex<State>,
    next_number: AtomicU64,
    /// Held while an existing record is changed.
    writing: IoMutex<()>,
    /// Held while layers are deleted, so that a removal waits for a sweep that took its layers.
    sweeping: IoMutex<()>,
    /// Held while layers are saved. It stays open, because `syncfs` reports the write errors since its previous call.
    file_system: IoMutex<File>,
    failed_syncs: AtomicU64,
}

#[derive(Default)]
struct State {
    images: BTreeMap<Digest, Arc<ImageRecord>>,
    /// By number.
    layers: BTreeMap<u64, Layer>,
}

struct Layer {
    record: LayerRecord,
    /// The images and [`Layers`] that have it.
    user_count: usize,
    /// Set until it first belongs to an image or a container.
    keep_until: Option<Instant>,
    /// When it may be verified again.
    verify_after: Instant,
    /// Set until its files are synced and it has a record. Only pulls and imports hold such a layer, and a start deletes it.
    unsaved: Option<FailedSyncs>,
}

/// How many syncs had failed when the unpacking of a layer began. Any later failure may have been about its files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct FailedSyncs(u64);

impl Layer {
    fn new(record: LayerRecord) -> Self {
        let now = Instant::now();
        Layer {
            record,
            user_count: 0,
            keep_until: Some(now + RESUME_PERIOD),
            verify_after: now,
            unsaved: None,
        }
    }
}

impl State {
    /// There is at most one.
    fn intact_layer(&mut self, chain_id: &Digest) -> Option<&mut Layer> {
        self.layers.values_mut().find(|layer| layer.record.chain_id == *chain_id && !layer.record.is_damaged)
    }

    fn remove_image(&mut self, image: &ImageRecord) {
        self.images.remove(&image.id);
        for chain_id in &image.layers {
            if let Some(layer) = self.intact_layer(chain_id) {
                layer.user_count -= 1;
            }
        }
    }

    /// Returns the other images that lost a name to this one.
    fn insert_image(&mut self, image: ImageRecord) -> Vec<Arc<ImageRecord>> {
        if self.images.remove(&image.id).is_none() {
            for chain_id in &image.layers {
                if let Some(layer) = self.intact_layer(chain_id) {
                    layer.user_count += 1;
                    layer.keep_until = None;
                }
            }
        }

        let mut renamed = Vec::new();
        for other in self.images.values_mut() {
            if other.names.iter().any(|name| image.names.contains(name)) {
                Arc::make_mut(other).names.retain(|name| !image.names.contains(name));
                renamed.push(other.clone());
            }
        }
        self.images.insert(image.id.clone(), Arc::new(image));
        renamed
    }

    /// As in containerd: a whole ID, then a name, then the start of an ID.
    fn find_image(&self, name_or_id: &str) -> Result<Arc<ImageRecord>> {
        let not_found = || Error::ImageNotFound(name_or_id.to_owned());
        let hex = name_or_id.strip_prefix(digest::PREFIX).unwrap_or(name_or_id);
        if let Ok(id) = Digest::parse(&format!("{}{hex}", digest::PREFIX)) {
            return self.images.get(&id).cloned().ok_or_else(not_found);
        }

        if let Ok(name) = Reference::parse(name_or_id).map(|reference| reference.to_string())
            && let Some(image) = self.images.values().find(|image| image.names.contains(&name))
        {
            return Ok(image.clone());
        }

        let mut matches =
            self.images.values().filter(|image| !hex.is_empty() && image.id.hex().starts_with(hex));
        let image = matches.next().ok_or_else(not_found)?;
        if matches.next().is_some() {
            return Err(Error::AmbiguousId(hex.to_owned()));
        }
        Ok(image.clone())
    }
}

impl Catalog {
    pub fn load(layout: Layout) -> Result<Catalog> {
        let mut state = State::default();
        let mut layers = layout.recover_layers()?;
        layers.stable_sort_by_key(|layer| layer.number);
        for layer in layers {
            // A layer is unpacked again only after its deletion was decided, or its damage could not be recorded.
            if !layer.is_damaged
                && let Some(older) = state.intact_layer(&layer.chain_id)
            {
                older.record.is_damaged = true;
            }
            state.layers.insert(layer.number, Layer::new(layer));
        }

        let mut images = Vec::new();
        layout.recover_images(&mut |mut image, config| {
            migrations::restore_user(&mut image, config);
            images.push(image);
        })?;
        images.stable_sort_by_key(|image| image.generation);
        for image in images {
            if image.layers.iter().all(|chain_id| state.intact_layer(chain_id).is_some()) {
                save_renamed_images(&layout, state.insert_image(image));
            } else {
                warn_of_lost_image(&image);
                records::remove_with_record(&layout.image_config(&image.id))?;
            }
        }

        let paths = records::list_directory(&layout.layers)?;
        let numbers = paths.iter().filter_map(|path| path.file_name()?.to_str()?.parse::<u64>().ok());
        Ok(Catalog {
            file_system: IoMutex::new(File::open(&layout.layers).at_path(&layout.layers)?),
            failed_syncs: AtomicU64::new(0),
            layout,
            has_garbage: Notify::new(),
            state: Mutex::new(state),
            next_number: AtomicU64::new(numbers.max().unwrap_or(0) + 1),
            writing: IoMutex::default(),
            sweeping: IoMutex::default(),
        })
    }

    pub fn find_image(&self, name_or_id: &str) -> Result<Arc<ImageRecord>> {
        self.state.lock().find_image(name_or_id)
    }

    /// Whether an image is known by a digest in this repository.
    pub fn has_pulled_from(&self, repository: &str) -> bool {
        let prefix = format!("{repository}@");
        let state = self.state.lock();
        state.images.values().flat_map(|image| &image.names).any(|name| name.starts_with(&prefix))
    }

    pub fn list_images(&self) -> Vec<Arc<ImageRecord>> {
        self.state.lock().images.values().cloned().collect()
    }

    /// An image whose configuration is damaged is removed, so that it is fetched again.
    pub fn read_config(&self, id: &Digest) -> Result<ImageConfig> {
        match self.layout.read_config(id) {
            Ok(Some(bytes)) => return ImageConfig::parse(bytes),
            Ok(None) => {}
            Err(error @ FileError::Damaged { .. }) => tracing::warn!(%error, "removing a damaged image"),
            Err(error) => return Err(error.into()),
        }

        self.remove_image(id.hex())?;
        Err(Error::ImageNotFound(id.to_string()))
    }

    pub fn disk_usage(&self) -> DiskUsage {
        let usage = |layer: &Layer| DiskUsage { bytes: layer.record.bytes, inodes: layer.record.inodes };
        self.state.lock().layers.values().map(usage).sum()
    }

    /// A number that no file of the store has as its name.
    pub fn allocate_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    pub fn hold_layer(self: &Arc<Self>, chain_id: &Digest) -> Option<Arc<HeldLayer>> {
        self.state.lock().intact_layer(chain_id).map(|layer| self.add_user(layer))
    }

    pub fn hold_damaged_layers(self: &Arc<Self>) -> Vec<Arc<HeldLayer>> {
        let mut state = self.state.lock();
        state
            .layers
            .values_mut()
            .filter(|layer| layer.record.is_damaged)
            .map(|layer| self.add_user(layer))
            .collect()
    }

    fn add_user(self: &Arc<Self>, layer: &mut Layer) -> Arc<HeldLayer> {
        layer.user_count += 1;
        Arc::new(HeldLayer {
            catalog: self.clone(),
            chain_id: layer.record.chain_id.clone(),
            number: layer.record.number,
        })
    }

    pub fn failed_syncs(&self) -> FailedSyncs {
        FailedSyncs(self.failed_syncs.load(Ordering::SeqCst))
    }

    /// Adds a layer whose directory is complete, but not synced. The caller has made sure that it is new.
    pub fn add_layer(self: &Arc<Self>, record: LayerRecord, began: FailedSyncs) -> Arc<HeldLayer> {
        let mut layer = Layer { unsaved: Some(began), ..Layer::new(record) };
        let held = self.add_user(&mut layer);
        self.state.lock().layers.insert(held.number, layer);
        held
    }

    /// Makes layers durable, and then records them. One `syncfs` serves all, since it also writes other programs' data. An
    /// `fsync` of each file would not, but would take minutes on an SD card, and cannot reach symlinks and device nodes.
    pub fn save_layers(&self, layers: &Layers) -> Result<()> {
        // Pulls of the same image arrive here together, and the first one's sync serves all.
        let file_system = self.file_system.lock();
        if layers.unsaved().next().is_none() {
            return Ok(());
        }

        let synced = offload::in_place(|| rustix::fs::syncfs(&*file_system));
        if synced.is_err() {
            self.failed_syncs.fetch_add(1, Ordering::SeqCst);
        }

        let mut saved = synced.at_path(&self.layout.layers);
        for layer in layers.unsaved() {
            saved = saved.and(layer.record_synced());
        }
        saved
    }

    /// Records an image, or adds names to it if it exists.
    pub fn add_image(&self, config: &ImageConfig, layers: &Layers, names: &[Reference]) -> Result<()> {
        self.save_layers(layers)?;

        let _writing = self.writing.lock();
        if let Ok(existing) = self.find_image(config.id.hex()) {
            return self.save_new_names(&existing, names);
        }

        if let Some(damaged) =
            layers.bottom_up.iter().find(|held| held.with_layer(|layer| layer.record.is_damaged))
        {
            return Err(Error::DamagedLayer(damaged.directory()));
        }

        let path = self.layout.image_config(&config.id);
        spare::write(&path, &config.bytes).at_path(&path)?;

        let layer_bytes: u64 =
            layers.bottom_up.iter().map(|held| held.with_layer(|layer| layer.record.bytes)).sum();
        let image = ImageRecord {
            id: config.id.clone(),
            generation: 0,
            names: Vec::new(),
            layers: layers.bottom_up.iter().map(|held| held.chain_id.clone()).collect(),
            bytes: layer_bytes + config.bytes.len() as u64,
            user: config.defaults.user.clone(),
        };
        self.save_image(image, names)
    }

    /// Gives `name` to the image called `known_name`, if there is one. Returns its ID.
    pub fn add_name(&self, known_name: &Reference, name: Reference) -> Result<Option<Digest>> {
        let _writing = self.writing.lock();
        let Ok(image) = self.find_image(&known_name.to_string()) else { return Ok(None) };
        self.save_new_names(&image, &[name])?;
        Ok(Some(image.id.clone()))
    }

    fn save_new_names(&self, image: &ImageRecord, names: &[Reference]) -> Result<()> {
        if names.iter().all(|name| image.names.contains(&name.to_string())) {
            return Ok(());
        }
        self.save_image(image.clone(), names)
    }

    fn save_image(&self, mut image: ImageRecord, names: &[Reference]) -> Result<()> {
        let new: BTreeSet<String> = names.iter().map(Reference::to_string).collect_btree();
        check_limit("the number of an image's names", new.len() as u64, MAX_NAMES as u64)?;
        let mut seen: BTreeSet<String> = image.names.iter().cloned().collect_btree();
        image.names.extend(names.iter().map(Reference::to_string).filter(|name| seen.insert(name.clone())));

        // CI gives an unchanged image the tag of every commit. The oldest names go, and can be pulled again.
        let excess = image.names.len().saturating_sub(MAX_NAMES);
        image.names.extract_if(.., |name| !new.contains(name)).take(excess).for_each(drop);

        image.generation =
            self.state.lock().images.values().map(|other| other.generation).max().unwrap_or(0) + 1;
        records::write_record(&self.layout.image_config(&image.id), &image)?;
        let renamed = self.state.lock().insert_image(image);
        save_renamed_images(&self.layout, renamed);
        Ok(())
    }

    /// Removes an image with all its names. Its layers stay until the next sweep.
    pub fn remove_image(&self, name_or_id: &str) -> Result<()> {
        let _writing = self.writing.lock();
        let image = match self.find_image(name_or_id) {
            Err(Error::ImageNotFound(_)) => return Ok(()),
            found => found?,
        };
        records::remove_with_record(&self.layout.image_config(&image.id))?;
        self.state.lock().remove_image(&image);
        Ok(())
    }

    /// Stops keeping layers for pulls that might be resumed.
    pub fn expire_unfinished_pulls(&self) {
        for layer in self.state.lock().layers.values_mut() {
            layer.keep_until = None;
        }
    }

    /// Deletes the layers that nothing uses.
    pub fn sweep_layers(&self) -> Result<()> {
        let _sweeping = self.sweeping.lock();
        while let Some(layer) = self.take_unused_layer() {
            records::remove_with_record(&self.layout.layer_directory(layer.record.number))?;
        }
        Ok(())
    }

    fn take_unused_layer(&self) -> Option<Layer> {
        let now = Instant::now();
        let is_unused =
            |layer: &&Layer| layer.user_count == 0 && layer.keep_until.is_none_or(|until| until <= now);
        let mut state = self.state.lock();
        let number = state.layers.values().find(is_unused)?.record.number;
        state.layers.remove(&number)
    }
}

fn warn_of_lost_image(image: &ImageRecord) {
    tracing::warn!(
        names = image.names.join(", "),
        "removing an image that has lost a layer; it is fetched again when needed"
    );
}

/// A failure is not fatal, because generations decide whose name it is.
fn save_renamed_images(layout: &Layout, images: Vec<Arc<ImageRecord>>) {
    for image in images {
        if let Err(error) = records::write_record(&layout.image_config(&image.id), &*image) {
            tracing::warn!(%error, "failed to record that an image lost a name");
        }
    }
}

/// Keeps one layer on the disk.
pub struct HeldLayer {
    catalog: Arc<Catalog>,
    chain_id: Digest,
    number: u64,
}

impl HeldLayer {
    fn with_layer<T>(&self, access: impl FnOnce(&mut Layer) -> T) -> T {
        let mut state = self.catalog.state.lock();
        access(state.layers.get_mut(&self.number).expect("a held layer is not swept"))
    }

    fn directory(&self) -> PathBuf {
        self.catalog.layout.layer_directory(self.number)
    }

    /// Notes that it is not the leftover of a pull, so it can go with its last user.
    pub fn mark_used_by_container(&self) {
        self.with_layer(|layer| layer.keep_until = None);
    }

    pub fn has_source(&self, source: &str) -> bool {
        self.with_layer(|layer| layer.record.sources.iter().any(|known| known == source))
    }

    pub fn add_source(&self, source: String) -> Result<()> {
        let _writing = self.catalog.writing.lock();
        let (record, is_saved) = self.with_layer(|layer| {
            layer.record.sources.insert(0, source);
            layer.record.sources.truncate(MAX_SOURCES);
            (layer.record.clone(), layer.unsaved.is_none())
        });
        if is_saved { records::write_record(&self.directory(), &record) } else { Ok(()) }
    }

    /// Writes its first record, after a sync. If a sync has failed since it was begun, it is given up.
    fn record_synced(&self) -> Result<()> {
        let _writing = self.catalog.writing.lock();
        let (record, began) = self.with_layer(|layer| (layer.record.clone(), layer.unsaved));
        if began != Some(self.catalog.failed_syncs()) {
            self.with_layer(|layer| {
                layer.record.is_damaged = true;
                layer.keep_until = None;
            });
            return Err(Error::DamagedLayer(self.directory()));
        }

        records::write_record(&self.directory(), &record)?;
        self.with_layer(|layer| layer.unsaved = None);
        Ok(())
    }

    /// Compares its files with their checksum, unless that was done lately. A damaged layer takes its images with it.
    pub fn verify(&self) -> Result<()> {
        let began = Instant::now();
        let expected = self.with_layer(|layer| {
            let is_due = layer.verify_after <= began && !layer.record.is_damaged;
            if is_due { layer.record.content_checksum } else { None }
        });
        let Some(expected) = expected else { return Ok(()) };

        let directory = self.directory();
        // An I/O error may pass, so only a second one counts.
        let found = layer_checksum::compute(&directory).or_else(|_| layer_checksum::compute(&directory));
        self.with_layer(|layer| layer.verify_after = began + began.elapsed() * VERIFICATION_REST);

        let error = match found {
            Ok(found) if found == expected => return Ok(()),
            Ok(_) => Damage::Checksum.at(&directory),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Damage::IsNoDirectory.at(&directory)
            }
            Err(error) => FileError::of_read(&directory, error),
        };
        if !matches!(error, FileError::Damaged { .. }) {
            return Err(error.into());
        }

        tracing::warn!(%error, "setting aside a damaged layer");
        self.set_aside()
    }

    fn set_aside(&self) -> Result<()> {
        let Catalog { layout, state, writing, .. } = &*self.catalog;
        let _writing = writing.lock();

        let mut images = self.catalog.list_images();
        images.retain(|image| image.layers.contains(&self.chain_id));
        for image in &images {
            warn_of_lost_image(image);
            records::remove_with_record(&layout.image_config(&image.id))?;
            state.lock().remove_image(image);
        }

        let record = self.with_layer(|layer| {
            layer.record.is_damaged = true;
            layer.record.clone()
        });
        records::write_record(&self.directory(), &record)
    }
}

impl Drop for HeldLayer {
    fn drop(&mut self) {
        self.with_layer(|layer| {
            layer.user_count -= 1;
            if layer.user_count == 0 {
                self.catalog.has_garbage.notify_one();
            }
        });
    }
}

/// A stack of layers, which stay on the disk while this value lives, even if their image is removed.
#[derive(Clone, Default)]
pub struct Layers {
    pub(crate) bottom_up: Vec<Arc<HeldLayer>>,
}

impl Layers {
    fn unsaved(&self) -> impl Iterator<Item = &Arc<HeldLayer>> {
        self.bottom_up.iter().filter(|held| held.with_layer(|layer| layer.unsaved.is_some()))
    }

    /// The size of the layers that a restart would lose.
    pub(crate) fn unsaved_bytes(&self) -> u64 {
        self.unsaved().map(|held| held.with_layer(|layer| layer.record.bytes)).sum()
    }

    /// What `Store::retain_layers` needs to hold the same layers after a restart.
    pub fn ids(&self) -> Vec<String> {
        self.bottom_up.iter().map(|layer| layer.chain_id.to_string()).collect()
    }

    /// The lower directories of an overlay mount, from the top. An image has at least one.
    pub fn directories(&self) -> Vec<PathBuf> {
        self.bottom_up.iter().rev().map(|layer| layer.directory()).collect()
    }
}

impl std::fmt::Debug for Layers {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.directories().fmt(formatter)
    }
}
