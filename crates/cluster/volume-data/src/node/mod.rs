//! A node's end of a session: fetches orders, checks each against the PV, and carries it out.
//!
//! Whoever may proxy to the kubelet can open a session. So an order only says what is next, and the PV's record decides whether
//! and on which directory.

mod backup;
mod link;
mod restore;
mod transfer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::Api;
use bytesize::ByteSize;
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use kubelet::volume_sessions::{NodeVolumes, SessionHandler, birth_time};
use offload::PathExt;
use pod_rules::volume_record::{Fate, Leftover, Operation, Record, Sibling};
use pod_rules::volume_status::Action;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use transport::stream::Stream;

use self::link::Link;
use crate::protocol::{FILES_MISSING, Found, Order, Reply, Step, blocking, describe_error, place_of};
use crate::restic::{ResticSources, Side};

/// How long the kubelet may take to release a volume once its pods are gone from the API.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
const RELEASE_INTERVAL: Duration = Duration::from_millis(50);

/// Serves the volume controller's sessions in a kubelet.
#[derive(Debug)]
pub struct Sessions(ResticSources);

impl Sessions {
    /// Only the agent that holds the data directory's lock may call this.
    pub fn new(restic: ResticSources) -> Sessions {
        restic.clear_work_dirs(Side::Agent);
        Sessions(restic)
    }
}

impl SessionHandler for Sessions {
    fn serve(&self, stream: Stream, volumes: NodeVolumes) -> BoxFuture<'static, ()> {
        let restic = self.0.clone();
        Box::pin(async move {
            let serving = async {
                let (link, connection) = Link::open(stream).await?;
                let mut session = Session { link, volumes, restic, lock: None, sender: None, receiver: None };
                tokio::select! {
                    outcome = session.follow_orders() => outcome,
                    outcome = connection => outcome,
                }
            };
            // The controller ends a session by closing the connection.
            if let Err(error) = serving.await {
                tracing::debug!(error = describe_error(&error), "a volume session has ended");
            }
        })
    }
}

struct Session {
    link: Link,
    volumes: NodeVolumes,
    restic: ResticSources,
    /// The PV's name and its lock. Blocking work shares that, since it may outlast the session.
    lock: Option<(String, Arc<OwnedMutexGuard<()>>)>,
    sender: Option<file_tree::Sender>,
    receiver: Option<file_tree::Receiver>,
}

/// A PV as it is now.
struct Volume {
    name: String,
    object: PersistentVolume,
    record: Record,
}

impl Volume {
    fn operation(&self, id: &str) -> Result<&Operation> {
        let operation = self.record.operation.as_ref().filter(|operation| operation.id == id);
        operation.with_context(|| format!("PersistentVolume {} has no such operation", self.name))
    }

    fn sibling(&self, kind: Sibling, path: &Path, operation: &str) -> PathBuf {
        kind.path(&path.to_string_lossy(), &self.name, operation).into()
    }
}

impl Session {
    async fn follow_orders(&mut self) -> Result<()> {
        let mut reply = None;
        loop {
            let order = self.link.next_order(reply).await?;
            let outcome = Box::pin(self.carry_out(order)).await;
            reply =
                Some(outcome.unwrap_or_else(|error| Reply {
                    error: Some(describe_error(&error)),
                    ..Reply::default()
                }));
        }
    }

    async fn carry_out(&mut self, Order { volume, operation, step, born }: Order) -> Result<Reply> {
        if let Step::FindDeleted { id } = &step {
            let found = self.volumes.find_deleted(&volume, id.as_deref());
            let found =
                found.map(|(volume, base)| Found { volume, base: base.to_string_lossy().into_owned() });
            return Ok(Reply { found, ..Reply::default() });
        }

        if let Step::MeasureSpace { path } = step {
            return self.measure_space(path.into()).await;
        }

        match &self.lock {
            Some((locked, _)) => ensure!(*locked == volume, "a session is for one volume"),
            None => self.lock = Some((volume.clone(), Arc::new(self.volumes.lock(&volume).await))),
        }
        let volume = self.read_volume(volume).await?;

        match step {
            Step::Backup(order) => {
                let path = self.source(&volume, &operation, born).await?;
                self.back_up(&volume, path, order).await
            }
            Step::Inspect => self.inspect(volume, born).await,
            Step::Measure => {
                let path = self.source(&volume, &operation, born).await?;
                let survey = self.blocking(move || Ok(file_tree::survey(&path)?)).await?;
                Ok(Reply {
                    bytes: survey.bytes,
                    left_out: transfer::describe_mounts(&survey.mounts),
                    ..Reply::default()
                })
            }
            Step::AwaitRelease => {
                let path = PathBuf::from(place_of(&volume.object)?.path);
                self.await_release(&volume, &path).await.map(|()| Reply::default())
            }
            Step::Send => self.send(self.source(&volume, &operation, born).await?).await,
            Step::Prepare { bytes } => {
                let incoming = self.incoming(&volume, &operation).await?;
                self.prepare(volume, incoming, bytes).await
            }
            Step::Restore { password, snapshot, has_holes } => {
                let incoming = self.incoming(&volume, &operation).await?;
                self.restore(&volume, incoming, password, &snapshot, has_holes).await
            }
            Step::Receive => self.receive(self.incoming(&volume, &operation).await?).await,
            Step::Activate => self.activate(volume, &operation).await,
            Step::Clean(leftover) => self.clean(volume, leftover).await,
            Step::Undelete => self.undelete(volume, operation).await,
            Step::FindDeleted { .. } | Step::MeasureSpace { .. } => {
                unreachable!("it needs no PV, and was carried out above")
            }
        }
    }

    async fn read_volume(&self, name: String) -> Result<Volume> {
        let object = Api::<PersistentVolume>::all(self.volumes.context.client.clone()).get(&name).await?;
        Ok(Volume { record: Record::of(&object)?, name, object })
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let lock = self.lock.clone();
        blocking(move || {
            let _held = lock;
            work()
        })
        .await
    }

    /// The volume's directory, if that is on this node. One that is missing must never be copied as an empty one.
    async fn source(&self, volume: &Volume, operation: &str, born: Option<Timestamp>) -> Result<PathBuf> {
        volume.operation(operation)?;
        let place = place_of(&volume.object)?;
        ensure!(place.node == self.volumes.node_name, "the volume is on node {}", place.node);

        self.volumes.check_disk(Path::new(&place.path)).await?;
        self.volumes.check_directory(&volume.object, Path::new(&place.path))?;
        ensure!(!self.volumes.lacks_files(Path::new(&place.path), born)?, FILES_MISSING);
        offload::fs::canonicalize(&place.path)
            .with_context(|| format!("cannot read the volume's directory {}", place.path))
    }

    /// A disk that hangs or is not mounted is an error, and no loss.
    async fn inspect(&self, volume: Volume, born: Option<Timestamp>) -> Result<Reply> {
        let place = place_of(&volume.object)?;
        ensure!(place.node == self.volumes.node_name, "the volume is on node {}", place.node);

        let path = Path::new(&place.path);
        self.volumes.check_disk(path).await?;
        let exists = offload::fs::exists(path).with_context(|| format!("cannot read {}", place.path))?;
        self.volumes.check_directory(&volume.object, path)?;

        let is_missing = !exists || self.volumes.lacks_files(path, born)?;
        Ok(Reply { is_missing, revision: volume.object.metadata.resource_version, ..Reply::default() })
    }

    /// Where the volume will be, if that is on this node.
    async fn target(&self, volume: &Volume, operation: &str) -> Result<PathBuf> {
        let target =
            volume.operation(operation)?.target.as_ref().filter(|place| place.node == self.volumes.node_name);
        let path = PathBuf::from(&target.context("the operation writes nothing on this node")?.path);

        self.volumes.check_disk(&path).await?;
        self.volumes.check_directory(&volume.object, &path)?;
        Ok(path)
    }

    async fn incoming(&self, volume: &Volume, operation: &str) -> Result<PathBuf> {
        Ok(volume.sibling(Sibling::Incoming, &self.target(volume, operation).await?, operation))
    }

    async fn prepare(&self, volume: Volume, incoming: PathBuf, bytes: u64) -> Result<Reply> {
        let volumes = self.volumes.clone();
        self.blocking(move || {
            volumes.create(&incoming)?;

            // Pods are evicted from a node whose disk is nearly full.
            let disk = host::system::disk(&incoming)?;
            let available = disk.available.saturating_add(volumes.purgeable_bytes(&incoming)?);
            let margin = ((disk.total - disk.reserved) / 10).min(bytes);
            ensure!(
                available >= bytes + margin,
                "the copy needs {}, and the disk of {} has only {} free. Free some space, or pass --force to try anyway",
                ByteSize(bytes + margin),
                incoming.parent().unwrap_or(&incoming).display(),
                ByteSize(available)
            );

            volumes.enforce_size(&volume.object, &incoming)?;
            Ok(Reply::default())
        })
        .await
    }

    /// With the margin of [`Self::prepare`].
    async fn measure_space(&self, path: PathBuf) -> Result<Reply> {
        let volumes = self.volumes.clone();
        self.blocking(move || {
            // A node creates the directories above it for its first volume.
            let mut disks = path.ancestors().skip(1).map(host::system::disk).enumerate();
            let (missing, disk) = disks.find(|(_, disk)| disk.is_ok()).context("the path is not absolute")?;
            let purgeable = if missing == 0 { volumes.purgeable_bytes(&path)? } else { 0 };

            let disk = disk?;
            let available = disk.available.saturating_add(purgeable);
            let bytes = available.saturating_sub((disk.total - disk.reserved) / 10).max(available / 2);
            Ok(Reply { bytes, ..Reply::default() })
        })
        .await
    }

    /// The API does not show a pod that was deleted by force, although it may still be running.
    async fn await_release(&self, volume: &Volume, path: &Path) -> Result<()> {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while let Some(uid) = self.volumes.pods_using(&volume.name, path)?.first() {
            ensure!(Instant::now() < deadline, "the pod with the UID {uid} still has the volume");
            tokio::time::sleep(RELEASE_INTERVAL).await;
        }
        Ok(())
    }

    async fn activate(&self, volume: Volume, operation: &str) -> Result<Reply> {
        let path = self.target(&volume, operation).await?;
        self.await_release(&volume, &path).await?;

        // The operation may have been undone during that wait.
        let volume = self.read_volume(volume.name).await?;
        ensure!(volume.operation(operation)?.is_switching, "the new copy is not complete");

        let incoming = volume.sibling(Sibling::Incoming, &path, operation);
        let replaced = volume.sibling(Sibling::Replaced, &path, operation);
        let volumes = self.volumes.clone();
        self.blocking(move || {
            let has_kept = path.lstat().is_ok() && volumes.owns_directory(&volume.object, &path)?;
            if has_kept {
                // An incoming directory is removed after a crash, so the old files must never have that name.
                volumes.rename(&incoming, &replaced)?;
                volumes.exchange(&replaced, &path)?;
            } else {
                volumes.put_in_place(&volume.object, &incoming, &path)?;
            }
            volumes.accept_directory(&path);
            Ok(Reply { has_kept, born: birth_time(&path), ..Reply::default() })
        })
        .await
    }

    async fn undelete(&self, volume: Volume, operation: String) -> Result<Reply> {
        let place = place_of(&volume.object)?;
        let is_ordered =
            volume.operation(&operation)?.action == Action::Undelete && place.node == self.volumes.node_name;
        ensure!(is_ordered, "PersistentVolume {} gets no deleted volume on this node", volume.name);

        let path = PathBuf::from(place.path);
        self.volumes.check_disk(&path).await?;
        self.volumes.check_directory(&volume.object, &path)?;
        ensure!(!path.is_present(), "the PVC has a directory already, which is not replaced");

        let volumes = self.volumes.clone();
        self.blocking(move || volumes.undelete(&operation, &volume.object, &path).map(|()| Reply::default()))
            .await
    }

    async fn clean(&self, volume: Volume, leftover: Leftover) -> Result<Reply> {
        let is_ordered =
            volume.record.leftovers.contains(&leftover) && leftover.place.node == self.volumes.node_name;
        if !is_ordered || leftover.place == place_of(&volume.object)? {
            bail!("PersistentVolume {} does not give up {}", volume.name, leftover.place.path);
        }

        let path = PathBuf::from(&leftover.place.path);
        self.volumes.check_disk(&path).await?;
        if !self.volumes.owns_directory(&volume.object, &path)? {
            let replaced = volume.sibling(Sibling::Replaced, &path, &leftover.operation);
            return Ok(Reply { has_kept: replaced.is_present(), ..Reply::default() });
        }

        // On a node that returns, the volume's last pod may still be stopping.
        if matches!(leftover.fate, Fate::SetAside | Fate::RemoveIfUnchanged(_))
            && path.is_present()
            && place_of(&volume.object)?.node != leftover.place.node
        {
            self.await_release(&volume, &path).await?;
        }

        let replaced = volume.sibling(Sibling::Replaced, &path, &leftover.operation);
        let volumes = self.volumes.clone();
        self.blocking(move || {
            let is_removed = match &leftover.fate {
                Fate::Remove => true,
                Fate::RemoveIfUnchanged(copied) if path.is_present() => {
                    // Neither what is mounted in it nor what that covers was copied.
                    let survey = file_tree::survey(&offload::fs::canonicalize(&path)?)?;
                    survey.fingerprint == *copied && survey.mounts.is_empty()
                }
                Fate::RemoveIfUnchanged(_) | Fate::SetAside | Fate::Keep => false,
            };

            // Only what is incomplete, or what a user has discarded, is erased at once.
            let is_erased =
                leftover.fate == Fate::Remove && volume.object.metadata.deletion_timestamp.is_none();

            // If nodes share a file system, the new node has set the directory aside, and this one is its successor.
            if is_erased {
                volumes.remove(&path)?;
            } else if is_removed {
                volumes.put_away(&volume.object, &path)?;
            } else if path.is_present() && !replaced.is_present() {
                volumes.rename(&path, &replaced)?;
            }
            Ok(Reply { has_kept: !is_removed && replaced.is_present(), ..Reply::default() })
        })
        .await
    }
}
