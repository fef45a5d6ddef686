//! The part of VolumeRestrictions about network disks that pods mount without a PVC: two pods of a node may share one
//! only if both mount it read-only. Skiff's kubelet mounts none of these types, but an upstream kubelet in the cluster may.

use pod_rules::partial::{PartialDisk, PartialPod, PartialVolume};

/// A disk in a pod's `volumes`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InlineDisk {
    id: DiskId,
    is_shareable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum DiskId {
    Gce { name: String },
    Ebs { volume_id: String },
    Iscsi { iqn: String },
    Rbd { monitor: String, pool: String, image: String },
}

impl InlineDisk {
    pub(crate) fn all_of(pod: &PartialPod) -> Box<[InlineDisk]> {
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        volumes.flat_map(InlineDisk::of_volume).collect()
    }

    fn of_volume(volume: &PartialVolume) -> Vec<InlineDisk> {
        let disk = |source: &PartialDisk, id| InlineDisk { id, is_shareable: source.read_only };
        if let Some(source) = &volume.gce_persistent_disk {
            vec![disk(source, DiskId::Gce { name: source.pd_name.clone() })]
        } else if let Some(source) = &volume.aws_elastic_block_store {
            // An EBS volume cannot be shared even by readers.
            vec![InlineDisk { id: DiskId::Ebs { volume_id: source.volume_id.clone() }, is_shareable: false }]
        } else if let Some(source) = &volume.iscsi {
            vec![disk(source, DiskId::Iscsi { iqn: source.iqn.clone() })]
        } else if let Some(source) = &volume.rbd {
            // Any monitor in common means the same Ceph cluster.
            let through = |monitor: &String| DiskId::Rbd {
                monitor: monitor.clone(),
                pool: source.pool.clone(),
                image: source.image.clone(),
            };
            source.monitors.iter().map(|monitor| disk(source, through(monitor))).collect()
        } else {
            Vec::new()
        }
    }

    pub(crate) fn conflicts_with(&self, other: &InlineDisk) -> bool {
        self.id == other.id && !(self.is_shareable && other.is_shareable)
    }
}
