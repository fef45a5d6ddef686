//! The parameters of CSI calls for a PersistentVolume or an inline volume. Pure.

use std::collections::BTreeMap;

use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;
use pod_rules::attachments;

use super::Driver;
use super::messages::*;
use super::records::VolumeRecord;
use crate::rules::pod::{namespace, spec, uid};

const ACCESS_SINGLE_NODE_WRITER: i32 = 1;
const ACCESS_MULTI_NODE_READER_ONLY: i32 = 3;
const ACCESS_MULTI_NODE_MULTI_WRITER: i32 = 5;
const ACCESS_SINGLE_NODE_SINGLE_WRITER: i32 = 6;
const ACCESS_SINGLE_NODE_MULTI_WRITER: i32 = 7;

pub(super) type Map = BTreeMap<String, String>;

#[derive(Clone, Debug)]
pub(super) struct SecretName {
    pub namespace: String,
    pub name: String,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct CsiVolume {
    /// The name of the PersistentVolume, or of the inline volume.
    pub(super) name: String,
    /// Its name among the pod's volumes.
    pub(super) name_in_pod: String,
    pub(super) record: VolumeRecord,
    fs_type: String,
    pub(super) read_only: bool,
    pub(super) attributes: Map,
    mount_options: Vec<String>,
    access_modes: Vec<String>,
    pub(super) stage_secret: Option<SecretName>,
    pub(super) publish_secret: Option<SecretName>,
    pub(super) expand_secret: Option<SecretName>,
    /// The PersistentVolume's capacity.
    pub(super) capacity: Option<Quantity>,
}

pub(crate) fn persistent_source(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
    name_in_pod: &str,
    read_only: bool,
) -> Option<CsiVolume> {
    let spec = volume.spec.clone()?;
    let source = spec.csi?;
    let secret = |reference: Option<k8s_openapi::api::core::v1::SecretReference>| {
        let reference = reference?;
        Some(SecretName { namespace: reference.namespace?, name: reference.name? })
    };

    Some(CsiVolume {
        name: volume.metadata.name.clone().unwrap_or_default(),
        name_in_pod: name_in_pod.to_owned(),
        record: VolumeRecord {
            driver_name: source.driver,
            volume_handle: source.volume_handle,
            block: spec.volume_mode.as_deref() == Some("Block"),
            capacity_bytes: reported_capacity(claim).map(Quantity::units),
            ..VolumeRecord::default()
        },
        fs_type: source.fs_type.unwrap_or_default(),
        read_only: read_only || source.read_only == Some(true),
        attributes: source.volume_attributes.unwrap_or_default(),
        mount_options: spec.mount_options.unwrap_or_default(),
        access_modes: spec.access_modes.unwrap_or_default(),
        stage_secret: secret(source.node_stage_secret_ref),
        publish_secret: secret(source.node_publish_secret_ref),
        expand_secret: secret(source.node_expand_secret_ref),
        capacity: pod_rules::volumes::capacity(volume),
    })
}

pub(crate) fn inline_source(pod: &Pod, volume: &Volume) -> Option<CsiVolume> {
    let source = volume.csi.clone()?;
    let secret = source
        .node_publish_secret_ref
        .map(|secret| SecretName { namespace: namespace(pod).to_owned(), name: secret.name });

    Some(CsiVolume {
        name: volume.name.clone(),
        name_in_pod: volume.name.clone(),
        record: VolumeRecord {
            driver_name: source.driver,
            volume_handle: format!("csi-{}", attachments::digest(&[uid(pod), &volume.name])),
            ephemeral: true,
            ..VolumeRecord::default()
        },
        fs_type: source.fs_type.unwrap_or_default(),
        read_only: source.read_only == Some(true),
        attributes: source.volume_attributes.unwrap_or_default(),
        publish_secret: secret,
        ..CsiVolume::default()
    })
}

impl CsiVolume {
    pub(super) fn has_context_option(&self) -> bool {
        self.mount_options.iter().any(|option| option.contains("context="))
    }

    pub(super) fn with_selinux_label(&self, label: Option<&str>) -> Self {
        let mut labelled = self.clone();
        if let Some(label) = label {
            labelled.mount_options.push(format!("context=\"{label}\""));
        }
        labelled
    }

    /// As upstream, only the first of a PersistentVolume's access modes counts, and an inline volume is ReadWriteOnce.
    fn access_mode(&self, driver: &Driver) -> i32 {
        let counts_writers = driver.capabilities.contains(&SINGLE_NODE_MULTI_WRITER);
        match self.access_modes.first().map(String::as_str) {
            Some("ReadWriteMany") => ACCESS_MULTI_NODE_MULTI_WRITER,
            Some("ReadOnlyMany") => ACCESS_MULTI_NODE_READER_ONLY,
            _ if !counts_writers => ACCESS_SINGLE_NODE_WRITER,
            Some("ReadWriteOncePod") => ACCESS_SINGLE_NODE_SINGLE_WRITER,
            _ => ACCESS_SINGLE_NODE_MULTI_WRITER,
        }
    }

    pub(super) fn capability(&self, driver: &Driver, pod: &Pod) -> VolumeCapability {
        let access_mode = Some(AccessMode { mode: self.access_mode(driver) });
        if self.record.block {
            // A driver that is asked for a file system formats the device.
            return VolumeCapability { block: Some(Empty {}), mount: None, access_mode };
        }

        let group = if driver.capabilities.contains(&VOLUME_MOUNT_GROUP) { pod_fs_group(pod) } else { None };
        let mount = MountVolume {
            fs_type: self.fs_type.clone(),
            mount_flags: self.mount_options.clone(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };
        VolumeCapability { block: None, mount: Some(mount), access_mode }
    }

    /// Whether the kubelet applies `fsGroup`, given the CSIDriver's `fsGroupPolicy`. See upstream's `supportsFSGroup`.
    pub(super) fn needs_fs_group(&self, policy: Option<&str>, driver: &Driver) -> bool {
        let single_node =
            self.access_modes.iter().any(|mode| mode == "ReadWriteOnce" || mode == "ReadWriteOncePod");
        let policy_allows = match policy {
            Some("None") => false,
            Some("File") => true,
            _ => !self.fs_type.is_empty() && (single_node || self.record.ephemeral),
        };

        policy_allows
            && !self.read_only
            && !self.record.block
            && !driver.capabilities.contains(&VOLUME_MOUNT_GROUP)
    }
}

fn pod_fs_group(pod: &Pod) -> Option<i64> {
    spec(pod).security_context.as_ref()?.fs_group
}

/// The PVC's `status.capacity`.
pub(super) fn reported_capacity(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    storage_quantity(claim.status.as_ref()?.capacity.as_ref())
}

pub(super) fn storage_quantity(amounts: Option<&BTreeMap<String, QuantityText>>) -> Option<Quantity> {
    Quantity::parse(&amounts?.get("storage")?.0).ok()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[tokio::test]
    async fn access_modes_and_fs_group_follow_driver_capabilities() {
        let driver = |capabilities: &[i32]| Driver {
            name: String::new(),
            connection: grpc::Connection::new(Path::new("/nobody")),
            capabilities: capabilities.iter().copied().collect(),
            uses_upstream_root: false,
            registration_id: 1,
        };
        let plain = driver(&[]);
        let newer = driver(&[SINGLE_NODE_MULTI_WRITER]);
        let cases: [(&[&str], i32, i32); 6] = [
            (&["ReadWriteOnce"], 1, 7),
            (&["ReadWriteOncePod"], 1, 6),
            (&["ReadOnlyMany"], 3, 3),
            (&["ReadWriteMany", "ReadWriteOnce"], 5, 5),
            (&["ReadOnlyMany", "ReadWriteOnce"], 3, 3),
            (&[], 1, 7),
        ];
        for (access_modes, old, new) in cases {
            let access_modes = access_modes.iter().map(|mode| (*mode).to_owned()).collect();
            let policy_allows =
                CsiVolume { access_modes, fs_type: "ext4".to_owned(), ..CsiVolume::default() };
            assert_eq!(
                (policy_allows.access_mode(&plain), policy_allows.access_mode(&newer)),
                (old, new),
                "{policy_allows:?}"
            );
            let once = policy_allows.access_modes.iter().any(|mode| mode.starts_with("ReadWriteOnce"));
            assert_eq!(policy_allows.needs_fs_group(None, &plain), once);
            assert!(policy_allows.needs_fs_group(Some("File"), &plain));
            assert!(!policy_allows.needs_fs_group(Some("None"), &plain));
            assert!(!policy_allows.needs_fs_group(Some("File"), &driver(&[VOLUME_MOUNT_GROUP])));
        }
    }
}
