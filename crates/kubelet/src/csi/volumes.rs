//! Stages, publishes, unpublishes and unstages the CSI volumes of pods.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use component::Api;
use component::api::Object;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod, Secret, Volume};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment};
use pod_rules::attachments;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::messages::*;
use super::{CsiManager, Driver, VOLUME_TIMEOUT};
use crate::api::{REQUEST_TIMEOUT, request};
use crate::paths::{Paths, unmount_and_remove};
use crate::pod::{name, namespace, spec, uid};
use crate::tokens;
use crate::volume_ownership::apply_fs_group;

const VOLUMES_DIR: &str = "volumes/kubernetes.io~csi";
const MOUNT_DIR: &str = "mount";
const RECORD_FILE: &str = "vol_data.json";
/// How often the Node's `volumesInUse` is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type Map = BTreeMap<String, String>;
/// A secret's namespace and name.
type Reference = (String, String);

#[derive(Clone, Debug, Default)]
pub(crate) struct CsiVolume {
    /// The name of the PersistentVolume, or of the inline volume.
    name: String,
    record: VolumeRecord,
    fs_type: String,
    read_only: bool,
    attributes: Map,
    options: Vec<String>,
    modes: Vec<String>,
    stage_secret: Option<Reference>,
    publish_secret: Option<Reference>,
}

/// The on-disk record from which a volume can be unpublished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VolumeRecord {
    pub driver_name: String,
    pub volume_handle: String,
    /// An inline volume, which lives as long as its pod.
    ephemeral: bool,
}

impl VolumeRecord {
    /// Its name in the Node's `volumesInUse`.
    fn unique_name(&self) -> String {
        attachments::volume(&self.driver_name, &self.volume_handle)
    }
}

pub(crate) fn of_volume(volume: &PersistentVolume, read_only: bool) -> Option<CsiVolume> {
    let spec = volume.spec.clone()?;
    let source = spec.csi?;
    let secret = |reference: Option<k8s_openapi::api::core::v1::SecretReference>| {
        reference.and_then(|reference| reference.namespace.zip(reference.name))
    };
    Some(CsiVolume {
        name: volume.metadata.name.clone().unwrap_or_default(),
        record: VolumeRecord {
            driver_name: source.driver,
            volume_handle: source.volume_handle,
            ephemeral: false,
        },
        fs_type: source.fs_type.unwrap_or_default(),
        read_only: read_only || source.read_only == Some(true),
        attributes: source.volume_attributes.unwrap_or_default(),
        options: spec.mount_options.unwrap_or_default(),
        modes: spec.access_modes.unwrap_or_default(),
        stage_secret: secret(source.node_stage_secret_ref),
        publish_secret: secret(source.node_publish_secret_ref),
    })
}

pub(crate) fn of_pod(pod: &Pod, volume: &Volume) -> Option<CsiVolume> {
    let source = volume.csi.clone()?;
    let secret = source.node_publish_secret_ref.map(|secret| (namespace(pod).to_owned(), secret.name));
    Some(CsiVolume {
        name: volume.name.clone(),
        record: VolumeRecord {
            driver_name: source.driver,
            volume_handle: format!("csi-{}", attachments::digest(&[uid(pod), &volume.name])),
            ephemeral: true,
        },
        fs_type: source.fs_type.unwrap_or_default(),
        read_only: source.read_only == Some(true),
        attributes: source.volume_attributes.unwrap_or_default(),
        publish_secret: secret,
        ..CsiVolume::default()
    })
}

impl CsiVolume {
    fn access_mode(&self, driver: &Driver) -> i32 {
        let has = |mode: &str| self.modes.iter().any(|one| one == mode);
        match driver.capabilities.contains(&SINGLE_NODE_MULTI_WRITER) {
            _ if has("ReadWriteMany") => 5,
            _ if has("ReadOnlyMany") && !has("ReadWriteOnce") => 3,
            true if has("ReadWriteOncePod") => 6,
            true if has("ReadWriteOnce") => 7,
            _ => 1,
        }
    }

    fn capability(&self, driver: &Driver, pod: &Pod) -> VolumeCapability {
        let group = group(pod).filter(|_| driver.capabilities.contains(&VOLUME_MOUNT_GROUP));
        let mount = MountVolume {
            fs_type: self.fs_type.clone(),
            mount_flags: self.options.clone(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };
        VolumeCapability {
            block: None,
            mount: Some(mount),
            access_mode: Some(AccessMode { mode: self.access_mode(driver) }),
        }
    }

    fn is_given_to_group(&self, policy: Option<&str>, driver: &Driver) -> bool {
        let single_node = self.modes.iter().any(|mode| mode == "ReadWriteOnce" || mode == "ReadWriteOncePod");
        let by_type = || !self.fs_type.is_empty() && (single_node || self.record.ephemeral);
        let wanted = match policy {
            Some("None") => false,
            Some("File") => true,
            _ => by_type(),
        };
        wanted && !self.read_only && !driver.capabilities.contains(&VOLUME_MOUNT_GROUP)
    }
}

fn group(pod: &Pod) -> Option<i64> {
    spec(pod).security_context.as_ref()?.fs_group
}

async fn get<K: Object>(api: Api<K>, name: &str) -> Result<Option<K>, String> {
    request(api.get_opt(name)).await
}

impl CsiManager {
    async fn secret(&self, reference: Option<&Reference>) -> Result<Map, String> {
        let Some((namespace, name)) = reference else { return Ok(Map::new()) };
        let api = Api::<Secret>::namespaced(self.context.client.clone(), namespace);
        let found =
            get(api, name).await.and_then(|found| found.ok_or_else(|| format!("secrets {name:?} not found")));
        let found = found.map_err(|detail| format!("failed to get secret {namespace}/{name}: {detail}"))?;
        let text = |(key, value): (String, k8s_openapi::ByteString)| {
            String::from_utf8(value.0).map(|value| (key, value)).map_err(|error| error.to_string())
        };
        found.data.unwrap_or_default().into_iter().map(text).collect()
    }

    /// The metadata of the volume's VolumeAttachment; an error until it is attached.
    async fn attachment_metadata(&self, record: &VolumeRecord) -> Result<Map, String> {
        let VolumeRecord { driver_name: driver, volume_handle: handle, .. } = record;
        let name = attachments::name(driver, handle, &self.node);
        let found = get(Api::<VolumeAttachment>::all(self.context.client.clone()), &name).await?;
        if found.as_ref().is_some_and(|found| found.metadata.deletion_timestamp.is_some()) {
            return Err(format!("volume attachment {name} is being deleted"));
        }
        let status = found.and_then(|found| found.status).unwrap_or_default();
        if status.attached {
            return Ok(status.attachment_metadata.unwrap_or_default());
        }
        let why = status.attach_error.and_then(|error| error.message);
        Err(why.unwrap_or_else(|| {
            format!("waiting for external-attacher of {driver} CSI driver to attach volume {handle}")
        }))
    }

    /// The volume's attributes, plus the pod information and tokens that the CSIDriver requests.
    async fn volume_context(
        &self,
        pod: &Pod,
        wanted: &CsiVolume,
        about: &CSIDriverSpec,
    ) -> Result<Map, String> {
        let mut context = wanted.attributes.clone();
        let mut add =
            |key: &str, value: String| drop(context.insert(format!("csi.storage.k8s.io/{key}"), value));
        if about.pod_info_on_mount == Some(true) {
            add("pod.name", name(pod).to_owned());
            add("pod.namespace", namespace(pod).to_owned());
            add("pod.uid", uid(pod).to_owned());
            add("serviceAccount.name", spec(pod).service_account_name.clone().unwrap_or_default());
            add("ephemeral", wanted.record.ephemeral.to_string());
        }
        let mut issued = BTreeMap::new();
        for asked in about.token_requests.iter().flatten() {
            let (audience, lifetime) = (asked.audience.as_str(), asked.expiration_seconds);
            let token = tokens::TokenSpec { audience, lifetime, ..tokens::TokenSpec::default() };
            let token = self.tokens.get(&self.context, pod, token).await?;
            issued.insert(
                audience,
                json!({"token": token.text, "expirationTimestamp": token.expires.to_string()}),
            );
        }
        if !issued.is_empty() {
            add("serviceAccount.tokens", json!(issued).to_string());
        }
        Ok(context)
    }

    /// Waits until the Node's `volumesInUse` lists the volume, which keeps the attach/detach controller from detaching
    /// it.
    async fn wait_until_reported_in_use(&self, volume: &String) -> Result<(), String> {
        self.changed.send_replace(());
        let api = Api::<Node>::all(self.context.client.clone());
        let shown = async {
            while get(api.clone(), &self.node)
                .await?
                .is_none_or(|node| !attachments::in_use(&node).contains(volume))
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let shown = tokio::time::timeout(REQUEST_TIMEOUT, shown).await;
        shown.unwrap_or_else(|_| {
            Err(format!("volume {volume} is not yet listed in the node's status.volumesInUse"))
        })
    }

    /// Stages and publishes a volume for the pod. Returns its mount point.
    pub async fn publish(&self, pod: &Pod, wanted: &CsiVolume) -> Result<PathBuf, String> {
        let record = &wanted.record;
        let driver = self.driver(&record.driver_name)?;
        let _lock = self.volume_locks.lock(record.unique_name()).await;
        let directory = self.paths.pod_dir(uid(pod)).join(VOLUMES_DIR).join(&wanted.name);
        let target = directory.join(MOUNT_DIR);
        let about = get(Api::<CSIDriver>::all(self.context.client.clone()), &record.driver_name).await?;
        let about = about.map(|about| about.spec).unwrap_or_default();
        check_lifecycle_mode(record, &about)?;
        let attaches = !record.ephemeral && about.attach_required != Some(false);
        let text = |error: io::Error| error.to_string();
        host::files::make_dir(&directory, 0o750).map_err(text)?;
        let written = serde_json::to_vec(record).map_err(|error| error.to_string())?;
        host::files::write_atomic(&directory.join(RECORD_FILE), &written, 0o600).map_err(text)?;

        let mut publish_context = Map::new();
        if attaches {
            // In this order, so that the attachment cannot be detached after it was checked.
            self.wait_until_reported_in_use(&record.unique_name()).await?;
            publish_context = self.attachment_metadata(record).await?;
        }

        let capability = wanted.capability(&driver, pod);
        let mut staged = String::new();
        if !record.ephemeral && driver.capabilities.contains(&STAGE_UNSTAGE_VOLUME) {
            let place = staging(&self.paths, record);
            host::files::make_dir(&place, 0o750).map_err(text)?;
            staged = self.seen_by(&driver, &place);
            let request = NodeStageVolumeRequest {
                volume_id: record.volume_handle.clone(),
                publish_context: publish_context.clone(),
                staging_target_path: staged.clone(),
                volume_capability: Some(capability.clone()),
                secrets: self.secret(wanted.stage_secret.as_ref()).await?,
                volume_context: wanted.attributes.clone(),
            };
            driver.call::<_, Empty>("/csi.v1.Node/NodeStageVolume", request, VOLUME_TIMEOUT).await?;
        }
        let mut request = NodePublishVolumeRequest {
            volume_id: record.volume_handle.clone(),
            publish_context,
            staging_target_path: staged,
            target_path: self.seen_by(&driver, &target),
            volume_capability: Some(capability),
            readonly: wanted.read_only,
            secrets: self.secret(wanted.publish_secret.as_ref()).await?,
            volume_context: self.volume_context(pod, wanted, &about).await?,
        };
        move_tokens_to_secrets(&mut request, &about);
        driver.call::<_, Empty>("/csi.v1.Node/NodePublishVolume", request, VOLUME_TIMEOUT).await?;
        if wanted.is_given_to_group(about.fs_group_policy.as_deref(), &driver) {
            apply_fs_group(&self.context, &self.events, pod, &wanted.name, &target).await;
        }
        Ok(target)
    }

    /// Whether a CSI volume is mounted at `path`, which it is not after a reboot. `None` if `path` is not a CSI mount
    /// point.
    pub fn is_published(&self, path: &Path) -> io::Result<Option<bool>> {
        if path.file_name().is_none_or(|name| name != MOUNT_DIR) || !path.with_file_name(RECORD_FILE).exists()
        {
            return Ok(None);
        }
        Ok(Some(self.mounts.under(path)?.iter().any(|at| at == path)))
    }

    /// The record of the CSI volume whose mount point is `path`.
    pub(super) fn record_at(&self, path: &Path) -> Option<VolumeRecord> {
        if !path.starts_with(self.paths.pods_dir()) || !path.ends_with(MOUNT_DIR) {
            return None;
        }
        serde_json::from_slice(&std::fs::read(path.with_file_name(RECORD_FILE)).ok()?).ok()
    }

    /// The driver of the CSI volume whose mount point is `path`.
    pub fn driver_at(&self, path: &Path) -> Option<String> {
        self.record_at(path).map(|record| record.driver_name)
    }

    /// Unpublishes the pod's volumes, and unstages those that no other pod uses. Its containers must have stopped.
    pub async fn unpublish_all(&self, uid: &str) -> Result<(), String> {
        let text = |error: io::Error| error.to_string();
        for (directory, record) in records(&self.paths.pod_dir(uid)).map_err(text)? {
            let driver = self.driver(&record.driver_name)?;
            let _lock = self.volume_locks.lock(record.unique_name()).await;
            let request = |path: &Path| GiveBackRequest {
                volume_id: record.volume_handle.clone(),
                path: self.seen_by(&driver, path),
            };
            let target = directory.join(MOUNT_DIR);
            driver
                .call::<_, Empty>("/csi.v1.Node/NodeUnpublishVolume", request(&target), VOLUME_TIMEOUT)
                .await?;
            let place = staging(&self.paths, &record);
            let held = held(&self.paths.pods_dir()).map_err(text)?;
            let is_others = held.iter().any(|(other, held)| *other != directory && *held == record);
            if place.exists() && !is_others {
                driver
                    .call::<_, Empty>("/csi.v1.Node/NodeUnstageVolume", request(&place), VOLUME_TIMEOUT)
                    .await?;
                unmount_and_remove(self.mounts.as_ref(), place.parent().unwrap_or(&place)).map_err(text)?;
            }
            // Last: until the record is gone, the volume counts as in use and the calls are retried.
            std::fs::remove_file(directory.join(RECORD_FILE)).map_err(text)?;
            self.changed.send_replace(());
        }
        Ok(())
    }
}

fn staging(paths: &Paths, record: &VolumeRecord) -> PathBuf {
    let own = attachments::digest(&[&record.volume_handle]);
    paths
        .agent_dir()
        .join("plugins/kubernetes.io/csi")
        .join(&record.driver_name)
        .join(own)
        .join("globalmount")
}

/// A driver must opt in to inline volumes: their attributes come from the pod's author, not from an administrator.
fn check_lifecycle_mode(record: &VolumeRecord, driver: &CSIDriverSpec) -> Result<(), String> {
    let mode = if record.ephemeral { "Ephemeral" } else { "Persistent" };
    let supported = driver.volume_lifecycle_modes.clone().filter(|modes| !modes.is_empty());
    let supported = supported.unwrap_or_else(|| vec!["Persistent".to_owned()]);
    if supported.iter().any(|supported| supported == mode) {
        return Ok(());
    }
    Err(format!(
        "volume mode {mode:?} not supported by driver {} (only supports {supported:?})",
        record.driver_name
    ))
}

/// Moves service account tokens out of the volume context, which drivers log, if the driver asks for that.
fn move_tokens_to_secrets(request: &mut NodePublishVolumeRequest, driver: &CSIDriverSpec) {
    if driver.service_account_token_in_secrets == Some(true) {
        request
            .secrets
            .extend(request.volume_context.remove_entry("csi.storage.k8s.io/serviceAccount.tokens"));
    }
}

/// The directories and records of one pod's CSI volumes.
fn records(pod_dir: &Path) -> io::Result<Vec<(PathBuf, VolumeRecord)>> {
    let mut found = Vec::new();
    for directory in folders(&pod_dir.join(VOLUMES_DIR))? {
        match std::fs::read(directory.join(RECORD_FILE)) {
            Ok(text) => found.push((directory, serde_json::from_slice(&text)?)),
            // The driver was not called yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

fn folders(parent: &Path) -> io::Result<Vec<PathBuf>> {
    match std::fs::read_dir(parent) {
        // A stray file among the pod directories has no volumes.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        entries => entries?.map(|entry| entry.map(|entry| entry.path())).collect(),
    }
}

/// The directories and records of all pods' persistent CSI volumes.
fn held(pods_dir: &Path) -> io::Result<Vec<(PathBuf, VolumeRecord)>> {
    let mut found = Vec::new();
    for pod in folders(pods_dir)? {
        found.extend(records(&pod)?.into_iter().filter(|(_, record)| !record.ephemeral));
    }
    Ok(found)
}

/// The volumes for the Node's `volumesInUse`, which must not be detached.
pub(crate) fn in_use(pods_dir: &Path) -> io::Result<Vec<String>> {
    let mut found: Vec<_> = held(pods_dir)?.iter().map(|(_, record)| record.unique_name()).collect();
    found.sort();
    found.dedup();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drivers_opt_in_to_inline_volumes_and_to_tokens_in_secrets() {
        let opted_in = json!({"volumeLifecycleModes": ["Ephemeral"], "serviceAccountTokenInSecrets": true});
        for (driver, expected) in [(json!({}), false), (opted_in, true)] {
            let driver: CSIDriverSpec = serde_json::from_value(driver).expect("a spec");
            let allows = |ephemeral| {
                check_lifecycle_mode(&VolumeRecord { ephemeral, ..VolumeRecord::default() }, &driver).is_ok()
            };
            assert_eq!((allows(true), allows(false)), (expected, !expected));
            let volume_context =
                [("csi.storage.k8s.io/serviceAccount.tokens".to_owned(), "{}".to_owned())].into();
            let mut request = NodePublishVolumeRequest { volume_context, ..Default::default() };
            move_tokens_to_secrets(&mut request, &driver);
            assert_eq!(
                (request.volume_context.is_empty(), request.secrets.is_empty()),
                (expected, !expected)
            );
        }
    }

    #[tokio::test]
    async fn access_modes_and_fs_group_follow_driver_capabilities() {
        let driver = |capabilities: &[i32]| Driver {
            name: String::new(),
            connection: grpc::Connection::new(Path::new("/nobody")),
            capabilities: capabilities.iter().copied().collect(),
            sees_upstream: false,
            number: 1,
        };
        let (plain, newer) = (driver(&[]), driver(&[SINGLE_NODE_MULTI_WRITER]));
        let cases: [(&[&str], i32, i32); 6] = [
            (&["ReadWriteOnce"], 1, 7),
            (&["ReadWriteOncePod"], 1, 6),
            (&["ReadOnlyMany"], 3, 3),
            (&["ReadWriteMany", "ReadWriteOnce"], 5, 5),
            (&["ReadOnlyMany", "ReadWriteOnce"], 1, 7),
            (&[], 1, 1),
        ];
        for (modes, old, new) in cases {
            let modes = modes.iter().map(|mode| (*mode).to_owned()).collect();
            let wanted = CsiVolume { modes, fs_type: "ext4".to_owned(), ..CsiVolume::default() };
            assert_eq!((wanted.access_mode(&plain), wanted.access_mode(&newer)), (old, new), "{wanted:?}");
            let once = wanted.modes.iter().any(|mode| mode.starts_with("ReadWriteOnce"));
            assert_eq!(wanted.is_given_to_group(None, &plain), once);
            assert!(wanted.is_given_to_group(Some("File"), &plain));
            assert!(!wanted.is_given_to_group(Some("None"), &plain));
            assert!(!wanted.is_given_to_group(Some("File"), &driver(&[VOLUME_MOUNT_GROUP])));
        }
    }
}
