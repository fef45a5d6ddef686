//! Publishes and unpublishes the CSI volumes of pods.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use api_client::Api;
use api_client::api::Object;
use k8s_openapi::api::core::v1::{Node, Pod, Secret};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment};
use node_files::paths::unmount_and_remove;
use pod_rules::attachments;
use serde_json::json;
use tokio::time::Instant;

use super::calls::{VolumeLock, is_final};
use super::messages::*;
use super::records::{self, PodVolume, Publication, VolumeRecord};
use super::source::{CsiVolume, Map, SecretName};
use super::{CHECK_INTERVAL, CsiManager, Driver, UnregisteredDriver};
use crate::rules::pod::{name, namespace, spec, uid};
use crate::shared::api::{REQUEST_TIMEOUT, with_request_timeout};
use crate::shared::tokens;
use crate::volumes::ownership::{ChangePolicy, apply_fs_group};

/// How often the Node's `volumesInUse` is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long one attempt waits for the attacher, so that a quick attachment causes no warning.
const ATTACH_WAIT: Duration = Duration::from_secs(3);
const ATTACH_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Shorter than the first publication's, because the refresh of the pod's other volumes waits meanwhile.
const REPUBLISH_TIMEOUT: Duration = Duration::from_secs(30);

/// gRPC's code.
const RESOURCE_EXHAUSTED: i32 = 8;
const PUBLISH_METHOD: &str = "/csi.v1.Node/NodePublishVolume";

#[derive(Debug, thiserror::Error)]
pub(crate) enum PublishError {
    #[error(transparent)]
    Unregistered(#[from] UnregisteredDriver),
    /// An API object that the calls need is missing, or does not allow them yet.
    #[error("{0}")]
    NotReady(anyhow::Error),
    /// The node has no attachment left, although the scheduler counted on one.
    #[error("{0}")]
    AttachLimit(String),
    #[error(transparent)]
    Stage(grpc::Error),
    #[error(transparent)]
    Publish(grpc::Error),
    #[error(transparent)]
    Files(#[from] io::Error),
}

async fn get_optional<K: Object>(api: Api<K>, name: &str) -> anyhow::Result<Option<K>> {
    Ok(with_request_timeout(api.get_opt(name)).await?)
}

impl CsiManager {
    pub(super) async fn read_secret_data(&self, reference: Option<&SecretName>) -> anyhow::Result<Map> {
        let Some(SecretName { namespace, name }) = reference else { return Ok(Map::new()) };
        let api = Api::<Secret>::namespaced(self.context.client.clone(), namespace);
        let secret = get_optional(api, name)
            .await
            .and_then(|secret| secret.ok_or_else(|| anyhow!("secrets {name:?} not found")))
            .map_err(|error| anyhow!("failed to get secret {namespace}/{name}: {error}"))?;

        let mut data = Map::new();
        for (key, value) in secret.data.unwrap_or_default() {
            data.insert(key, String::from_utf8(value.0)?);
        }
        Ok(data)
    }

    /// A driver's CSIDriver, read at most `max_age` ago. Without the object, upstream's defaults apply.
    async fn driver_spec(&self, driver: &str, max_age: Duration) -> anyhow::Result<CSIDriverSpec> {
        let cached = self.lock().specs.get(driver).cloned();
        if let Some((read_at, spec)) = cached
            && read_at.elapsed() < max_age
        {
            return Ok(spec);
        }

        let csi_driver = get_optional(Api::<CSIDriver>::all(self.context.client.clone()), driver).await?;
        let spec = csi_driver.map(|csi_driver| csi_driver.spec).unwrap_or_default();

        self.lock().specs.insert(driver.to_owned(), (Instant::now(), spec.clone()));
        self.drivers_without_attachments.send_if_modified(|without_attachments| match spec.attach_required {
            Some(false) => without_attachments.insert(driver.to_owned()),
            _ => without_attachments.remove(driver),
        });
        Ok(spec)
    }

    /// The metadata of the volume's VolumeAttachment; an error until it is attached.
    async fn attachment_metadata(
        &self,
        record: &VolumeRecord,
        driver_spec: &CSIDriverSpec,
    ) -> Result<Map, PublishError> {
        use PublishError::NotReady;
        let VolumeRecord { driver_name: driver, volume_handle: handle, .. } = record;
        let name = attachments::name(driver, handle, &self.node);
        let api = Api::<VolumeAttachment>::all(self.context.client.clone());
        let deadline = Instant::now() + ATTACH_WAIT;

        loop {
            let attachment = with_request_timeout(async {
                match api.get_opt(&name).await {
                    // The Node authorizer refuses a VolumeAttachment that does not exist.
                    Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
                    attachment => attachment,
                }
            });
            let timeout_message = match attachment.await.map_err(|error| NotReady(error.into()))? {
                None => format!("waiting for VolumeAttachment {name} of volume {handle} to be created"),
                Some(attachment) if attachment.metadata.deletion_timestamp.is_some() => {
                    return Err(NotReady(anyhow!("volume attachment {name} is being deleted")));
                }
                Some(attachment) => {
                    let status = attachment.status.unwrap_or_default();
                    if status.attached {
                        return Ok(status.attachment_metadata.unwrap_or_default());
                    }

                    let error = status.attach_error.unwrap_or_default();
                    let has_mutable_limit = driver_spec.node_allocatable_update_period_seconds.is_some();
                    if has_mutable_limit && error.error_code == Some(RESOURCE_EXHAUSTED) {
                        self.refresh_volume_limit(driver).await;
                        return Err(PublishError::AttachLimit(error.message.unwrap_or_default()));
                    }
                    error.message.unwrap_or_else(|| {
                        format!(
                            "waiting for external-attacher of {driver} CSI driver to attach volume {handle}"
                        )
                    })
                }
            };

            if Instant::now() >= deadline {
                return Err(NotReady(anyhow!(timeout_message)));
            }
            tokio::time::sleep(ATTACH_POLL_INTERVAL).await;
        }
    }

    /// The volume's attributes, plus the pod information and tokens that the CSIDriver requests.
    async fn volume_context(
        &self,
        pod: &Pod,
        source: &CsiVolume,
        driver_spec: &CSIDriverSpec,
    ) -> anyhow::Result<Map> {
        let mut context = source.attributes.clone();
        let mut add = |key: &str, value: String| {
            context.insert(format!("csi.storage.k8s.io/{key}"), value);
        };

        if driver_spec.pod_info_on_mount == Some(true) {
            add("pod.name", name(pod).to_owned());
            add("pod.namespace", namespace(pod).to_owned());
            add("pod.uid", uid(pod).to_owned());
            add("serviceAccount.name", spec(pod).service_account_name.clone().unwrap_or_default());
            add("ephemeral", source.record.ephemeral.to_string());
        }

        let mut tokens_by_audience = BTreeMap::new();
        for requested in driver_spec.token_requests.iter().flatten() {
            let audience = requested.audience.as_str();
            let lifetime = requested.expiration_seconds;
            let token_spec = tokens::TokenSpec { audience, lifetime, ..tokens::TokenSpec::default() };
            let token = self.tokens.get(&self.context, pod, token_spec).await?;
            tokens_by_audience.insert(
                audience,
                json!({"token": token.text, "expirationTimestamp": token.expires.to_string()}),
            );
        }
        if !tokens_by_audience.is_empty() {
            add("serviceAccount.tokens", json!(tokens_by_audience).to_string());
        }
        Ok(context)
    }

    /// Waits until the Node's `volumesInUse` lists the volume, which keeps the attach/detach controller from detaching
    /// it.
    async fn wait_until_reported_in_use(&self, volume: &String) -> anyhow::Result<()> {
        self.notify_volumes_in_use_changed();

        let api = Api::<Node>::all(self.context.client.clone());
        let poll = async {
            loop {
                let node = get_optional(api.clone(), &self.node).await?;
                if node.is_some_and(|node| attachments::in_use(&node).contains(volume)) {
                    return Ok(());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, poll).await {
            Ok(result) => result,
            Err(_) => Err(anyhow!("volume {volume} is not yet listed in the node's status.volumesInUse")),
        }
    }

    /// Stages and publishes a volume for the pod. Returns its mount point, or the device of a block volume.
    pub async fn publish(&self, pod: &Pod, source: &CsiVolume) -> Result<PathBuf, PublishError> {
        use PublishError::NotReady;
        let record = &source.record;
        let driver = self.driver(&record.driver_name)?;
        let lock = self.lock_volume(record).await;
        let driver_spec = self.driver_spec(&record.driver_name, Duration::ZERO).await.map_err(NotReady)?;
        check_lifecycle_mode(record, &driver_spec).map_err(NotReady)?;

        let mut volume = pod_volume(pod, source);
        if let Some(earlier) = PodVolume::read(&self.paths, &volume.uid, &volume.name)? {
            volume.record.publication = earlier.record.publication;
            volume.record.selinux_label = earlier.record.selinux_label;
        } else {
            volume.record.publication = Publication::Absent;
            volume.record.selinux_label =
                self.choose_selinux_label(pod, source, &volume, &driver_spec).map_err(NotReady)?;
        }
        volume.write(&self.paths)?;
        let source = &source.with_selinux_label(volume.record.selinux_label.as_deref());

        let mut publish_context = Map::new();
        if needs_attachment(record, &driver_spec) {
            // In this order, so that the attachment cannot be detached after it was checked.
            self.wait_until_reported_in_use(&record.unique_name()).await.map_err(NotReady)?;
            publish_context = self.attachment_metadata(record, &driver_spec).await?;
        }

        if driver.needs_staging(record) && !self.is_staged(&volume) {
            let request = NodeStageVolumeRequest {
                volume_id: record.volume_handle.clone(),
                publish_context: publish_context.clone(),
                staging_target_path: self.staging_path(&driver, &volume),
                volume_capability: Some(source.capability(&driver, pod)),
                secrets: self.read_secret_data(source.stage_secret.as_ref()).await.map_err(NotReady)?,
                volume_context: source.attributes.clone(),
            };
            self.stage(&lock, &driver, &volume, request).await?;
        }

        let request = self
            .publish_request(pod, source, &driver, &driver_spec, publish_context)
            .await
            .map_err(NotReady)?;
        self.call_publish(&lock, &driver, &mut volume, request).await?;

        let target = volume.target(&self.paths);
        if source.needs_fs_group(driver_spec.fs_group_policy.as_deref(), &driver) {
            apply_fs_group(&self.events, pod, &source.name, &target, ChangePolicy::Always).await;
        }

        volume.record.publication = Publication::Complete;
        volume.write(&self.paths)?;
        Ok(target)
    }

    /// Calls NodePublishVolume, and records whether the volume will have to be unpublished.
    async fn call_publish(
        &self,
        lock: &VolumeLock,
        driver: &Driver,
        volume: &mut PodVolume,
        request: NodePublishVolumeRequest,
    ) -> Result<(), PublishError> {
        let target = volume.target(&self.paths);
        host::files::create_dir(target.parent().unwrap_or(&target), 0o750)?;

        let was_absent = volume.record.publication == Publication::Absent;
        volume.record.publication = Publication::Uncertain;
        volume.write(&self.paths)?;

        let Err(error) = self.call_locked::<_, Empty>(lock, driver, PUBLISH_METHOD, request).await else {
            return Ok(());
        };

        // A driver that refuses a volume may refuse to unpublish it too, and the pod could then never be deleted.
        if was_absent && is_final(&error) && self.mounts.under(&target)?.is_empty() {
            volume.record.publication = Publication::Absent;
            volume.write(&self.paths)?;
        }
        Err(PublishError::Publish(error))
    }

    /// Whether a driver's CSIDriver has `requiresRepublish`.
    pub async fn requires_republish(&self, driver: &str) -> anyhow::Result<bool> {
        Ok(self.driver_spec(driver, CHECK_INTERVAL).await?.requires_republish == Some(true))
    }

    /// Publishes a mounted volume again, with current tokens and Secrets. A failure leaves it mounted.
    pub async fn republish(&self, pod: &Pod, source: &CsiVolume) -> anyhow::Result<()> {
        let record = &source.record;
        let driver = self.driver(&record.driver_name)?;
        let driver_spec = self.driver_spec(&record.driver_name, CHECK_INTERVAL).await?;
        let publish_context = if needs_attachment(record, &driver_spec) {
            self.attachment_metadata(record, &driver_spec).await?
        } else {
            Map::new()
        };

        let published = PodVolume::read(&self.paths, uid(pod), &source.name)?;
        let label = published.and_then(|volume| volume.record.selinux_label);
        let source = &source.with_selinux_label(label.as_deref());
        let request = self.publish_request(pod, source, &driver, &driver_spec, publish_context).await?;

        let publish = async {
            let lock = self.lock_volume(record).await;
            self.call_locked::<_, Empty>(&lock, &driver, PUBLISH_METHOD, request).await
        };
        tokio::time::timeout(REPUBLISH_TIMEOUT, publish)
            .await
            .map_err(|_| anyhow!("the CSI driver did not respond within {REPUBLISH_TIMEOUT:?}"))??;

        // The driver may have replaced the files of an inline volume. A persistent one is too large to walk each time.
        if record.ephemeral && source.needs_fs_group(driver_spec.fs_group_policy.as_deref(), &driver) {
            let target = pod_volume(pod, source).target(&self.paths);
            apply_fs_group(&self.events, pod, &source.name, &target, ChangePolicy::Always).await;
        }
        Ok(())
    }

    async fn publish_request(
        &self,
        pod: &Pod,
        source: &CsiVolume,
        driver: &Driver,
        driver_spec: &CSIDriverSpec,
        publish_context: Map,
    ) -> anyhow::Result<NodePublishVolumeRequest> {
        let volume = pod_volume(pod, source);
        let mut request = NodePublishVolumeRequest {
            volume_id: source.record.volume_handle.clone(),
            publish_context,
            staging_target_path: self.staging_path(driver, &volume),
            target_path: self.path_for_driver(driver, &volume.target(&self.paths)),
            volume_capability: Some(source.capability(driver, pod)),
            readonly: source.read_only,
            secrets: self.read_secret_data(source.publish_secret.as_ref()).await?,
            volume_context: self.volume_context(pod, source, driver_spec).await?,
        };
        move_tokens_to_secrets(&mut request, driver_spec);
        Ok(request)
    }

    /// The staging path as the driver sees it; empty if the volume is not staged.
    pub(super) fn staging_path(&self, driver: &Driver, volume: &PodVolume) -> String {
        if !driver.needs_staging(&volume.record) {
            return String::new();
        }
        self.path_for_driver(driver, &volume.staging_target(&self.paths))
    }

    /// The driver of the CSI volume that is published at `path`.
    pub fn driver_at(&self, path: &Path) -> Option<String> {
        PodVolume::published_at(&self.paths, path).map(|volume| volume.record.driver_name)
    }

    /// Whether the publication of a CSI volume at `path` has begun and not completed.
    pub fn is_incomplete_at(&self, path: &Path) -> bool {
        PodVolume::published_at(&self.paths, path)
            .is_some_and(|volume| volume.record.publication != Publication::Complete)
    }

    /// Whether the pod's volume at `path` is this one.
    pub fn is_published_at(&self, pod: &Pod, source: &CsiVolume, path: &Path) -> bool {
        let published = PodVolume::published_at(&self.paths, path).map(|volume| volume.record.unique_name());
        published == Some(source.record.unique_name()) && pod_volume(pod, source).target(&self.paths) == path
    }

    /// Unpublishes the pod's volumes, and starts unstaging those that no other pod uses. Its containers must have stopped.
    pub async fn unpublish_all(self: &Arc<Self>, uid: &str) -> anyhow::Result<()> {
        let mut result = Ok(());
        // A driver that is down must not keep another one's volumes attached.
        for volume in records::of_pod(&self.paths, uid)? {
            result = result.and(self.unpublish(&volume).await);
        }
        result
    }

    async fn unpublish(self: &Arc<Self>, volume: &PodVolume) -> anyhow::Result<()> {
        let record = &volume.record;
        let lock = self.lock_volume(record).await;
        if record.publication != Publication::Absent {
            let driver = self.driver(&record.driver_name)?;
            let request = NodeTeardownRequest {
                volume_id: record.volume_handle.clone(),
                path: self.path_for_driver(&driver, &volume.target(&self.paths)),
            };
            self.call_locked::<_, Empty>(&lock, &driver, "/csi.v1.Node/NodeUnpublishVolume", request).await?;
        }

        Ok(self.release(volume)?)
    }

    /// Removes what the kubelet keeps for an unpublished volume. The caller holds its lock.
    fn release(self: &Arc<Self>, volume: &PodVolume) -> io::Result<()> {
        let paths = &self.paths;
        let is_last =
            volume.users(paths)?.iter().all(|user| user.uid == volume.uid && user.name == volume.name);

        if volume.record.block {
            let target = volume.target(paths);
            // The parent holds the targets of all pods that have this volume.
            let unused = if is_last { target.parent().unwrap_or(&target) } else { &target };
            unmount_and_remove(self.mounts.as_ref(), unused)?;
        }
        if is_last && !volume.record.ephemeral {
            self.release_staging(volume)?;
        }

        // Last: until the record is gone, the volume counts as in use and the calls are retried.
        volume.remove(paths)?;
        self.notify_volumes_in_use_changed();
        Ok(())
    }
}

fn pod_volume(pod: &Pod, source: &CsiVolume) -> PodVolume {
    PodVolume { uid: uid(pod).to_owned(), name: source.name.clone(), record: source.record.clone() }
}

/// Whether the volume needs a VolumeAttachment.
fn needs_attachment(record: &VolumeRecord, driver: &CSIDriverSpec) -> bool {
    !record.ephemeral && driver.attach_required != Some(false)
}

/// A driver must opt in to inline volumes: their attributes come from the pod's author, not from an administrator.
/// See upstream's `supportsVolumeLifecycleMode`.
fn check_lifecycle_mode(record: &VolumeRecord, driver: &CSIDriverSpec) -> anyhow::Result<()> {
    let mode = if record.ephemeral { "Ephemeral" } else { "Persistent" };
    let mut supported = driver.volume_lifecycle_modes.clone().unwrap_or_default();
    if supported.is_empty() {
        supported.push("Persistent".to_owned());
    }

    if supported.iter().any(|supported| supported == mode) {
        return Ok(());
    }
    Err(anyhow!(
        "volume mode {mode:?} not supported by driver {} (only supports {})",
        record.driver_name,
        supported.join(", ")
    ))
}

/// Moves service account tokens out of the volume context, which drivers log, if the driver asks for that.
fn move_tokens_to_secrets(request: &mut NodePublishVolumeRequest, driver: &CSIDriverSpec) {
    if driver.service_account_token_in_secrets == Some(true)
        && let Some((key, tokens)) =
            request.volume_context.remove_entry("csi.storage.k8s.io/serviceAccount.tokens")
    {
        request.secrets.insert(key, tokens);
    }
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
}
