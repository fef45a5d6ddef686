//! EBS volumes. A volume is found by a tag with its PersistentVolume's name, so a creation whose response was lost is
//! found even after its idempotency token has expired.
//!
//! StorageClass parameters: `type` (default gp3), `iops`, `throughput`, `encrypted`, `kmsKeyId`, `zone`.

use async_trait::async_trait;
use roxmltree::Node;

use super::client::{Pagination, Parameters};
use super::instances::instance_id;
use super::xml::{self, items, tag, text};
use super::{Aws, PROVISIONER};
use crate::provider::{NodeRef, Progress, ProviderError, ProviderResult, Volume, VolumeSpec, Volumes};
use crate::request::printable;

/// The tag that holds the PersistentVolume's name.
const VOLUME_NAME_TAG: &str = "skiff.dev/persistent-volume";

/// A volume, as EC2 describes it.
#[derive(Debug)]
struct EbsVolume {
    volume: Volume,
    state: String,
    owned: bool,
    /// Encrypted, and not restored from a snapshot.
    is_encrypted_from_blank: bool,
    attachments: Vec<Attachment>,
}

#[derive(Debug)]
struct Attachment {
    instance_id: String,
    device: String,
    state: String,
}

fn parse_attachment(node: Node<'_, '_>) -> Attachment {
    Attachment {
        instance_id: text(node, &["instanceId"]).to_owned(),
        device: text(node, &["device"]).to_owned(),
        state: text(node, &["status"]).to_owned(),
    }
}

fn parse_volume(node: Node<'_, '_>, cluster_tag: &str) -> EbsVolume {
    EbsVolume {
        volume: Volume {
            handle: text(node, &["volumeId"]).to_owned(),
            gibibytes: text(node, &["size"]).parse().unwrap_or(0),
            zone: text(node, &["availabilityZone"]).to_owned(),
        },
        state: text(node, &["status"]).to_owned(),
        owned: tag(node, cluster_tag).is_some(),
        is_encrypted_from_blank: text(node, &["encrypted"]) == "true"
            && text(node, &["snapshotId"]).is_empty(),
        attachments: items(node, &["attachmentSet"]).into_iter().map(parse_attachment).collect(),
    }
}

/// The first free one of the names that EC2 recommends for data volumes.
fn free_device(taken: &[String]) -> Option<String> {
    let short = ('f'..='p').map(|letter| format!("/dev/sd{letter}"));
    let long =
        ('b'..='c').flat_map(|first| ('a'..='z').map(move |second| format!("/dev/xvd{first}{second}")));

    let taken: Vec<&str> = taken.iter().map(|name| device_letters(name)).collect();
    short.chain(long).find(|name| !taken.contains(&device_letters(name)))
}

/// `/dev/sdf` and `/dev/xvdf` are one device to an instance.
fn device_letters(name: &str) -> &str {
    name.trim_start_matches("/dev/").trim_start_matches("sd").trim_start_matches("xvd")
}

impl Aws {
    async fn describe_volumes(&self, parameters: Parameters) -> ProviderResult<Vec<EbsVolume>> {
        let owned = self.cluster_tag();
        let found =
            self.client.list_pages(&self.ec2, "DescribeVolumes", parameters, Pagination::EC2, |page| {
                items(page, &["volumeSet"]).into_iter().map(|node| parse_volume(node, &owned)).collect()
            });

        match found.await {
            Ok(found) => Ok(found),
            Err(failure) if failure.code == "InvalidVolume.NotFound" => Ok(Vec::new()),
            Err(failure) => Err(failure.into()),
        }
    }

    async fn find_volumes_by_name(&self, name: &str) -> ProviderResult<Vec<EbsVolume>> {
        let parameters = Parameters::default().filter(1, &format!("tag:{VOLUME_NAME_TAG}"), &[name]);
        let mut found = self.describe_volumes(parameters).await?;
        found.retain(|ebs| ebs.owned && !matches!(ebs.state.as_str(), "deleting" | "deleted"));
        Ok(found)
    }

    /// A volume counts as missing only after two lookups, because nothing would look for it again.
    async fn find_volume(&self, handle: &str) -> ProviderResult<Option<EbsVolume>> {
        for _ in 0..2 {
            let found = self.describe_volumes(Parameters::default().with("VolumeId.1", handle)).await?;
            if let Some(volume) = found.into_iter().find(|ebs| ebs.volume.handle == handle) {
                return Ok(Some(volume));
            }
        }
        Ok(None)
    }

    async fn delete_volume(&self, handle: &str) -> ProviderResult<()> {
        let parameters = Parameters::default().with("VolumeId", handle);
        self.client.delete(&self.ec2, "DeleteVolume", &parameters, "InvalidVolume.NotFound").await
    }

    /// The requested zone, or else the configured default.
    fn zone_of(&self, spec: &VolumeSpec) -> ProviderResult<String> {
        let named = spec.parameters.get("zone").or(spec.zone.as_ref()).or(self.config.default_zone.as_ref());
        named.cloned().ok_or_else(|| {
            let message = "no zone for the volume: no node has one; set zone in the StorageClass or defaultZone in --cloud-config";
            ProviderError::Permanent(message.to_owned())
        })
    }

    /// The new token is only used by the next attempt, which first looks again for a volume of the old one.
    fn replace_token(&self, spec: &VolumeSpec) -> ProviderError {
        self.client_tokens.lock().advance(&spec.name);
        let message = "EC2 has discarded an earlier volume of this PVC, as it does if the KMS key cannot be used; trying again";
        ProviderError::Transient(message.to_owned())
    }

    fn create_volume_parameters(&self, spec: &VolumeSpec) -> ProviderResult<Parameters> {
        let kind = spec.parameters.get("type").map_or("gp3", String::as_str);
        let mut parameters = Parameters::default()
            .with("AvailabilityZone", self.zone_of(spec)?)
            .with("Size", spec.gibibytes.to_string())
            .with("VolumeType", kind)
            .with("ClientToken", self.client_tokens.lock().current(&spec.name));

        for (name, value) in &spec.parameters {
            parameters = match name.as_str() {
                "iops" => parameters.with("Iops", value),
                "throughput" => parameters.with("Throughput", value),
                "encrypted" => parameters.with("Encrypted", value),
                "kmsKeyId" => parameters.with("KmsKeyId", value),
                "type" | "zone" => parameters,
                other => {
                    return Err(ProviderError::Permanent(format!(
                        "StorageClass parameter {other:?} is unknown"
                    )));
                }
            };
        }

        let claim = spec.claim.to_string();
        let tags =
            [(VOLUME_NAME_TAG, spec.name.as_str()), ("Name", &spec.name), ("kubernetes.io/claim", &claim)];
        Ok(self.ec2_tags(parameters, "volume", &tags))
    }
}

/// Converts a volume's state to a result for a caller that waits for it.
fn volume_progress(found: EbsVolume) -> ProviderResult<Progress<Volume>> {
    match found.state.as_str() {
        "creating" => Ok(Progress::Pending),
        "available" | "in-use" => Ok(Progress::Done(found.volume)),
        other => Err(ProviderError::Transient(format!("volume {} is {other}", found.volume.handle))),
    }
}

#[async_trait]
impl Volumes for Aws {
    fn provisioner(&self) -> &'static str {
        PROVISIONER
    }

    fn default_zone(&self) -> Option<&str> {
        self.config.default_zone.as_deref()
    }

    async fn blank_reads_as_noise(&self, handle: &str) -> ProviderResult<bool> {
        Ok(self.find_volume(handle).await?.is_some_and(|found| found.owned && found.is_encrypted_from_blank))
    }

    async fn create(&self, spec: &VolumeSpec) -> ProviderResult<Progress<Volume>> {
        let creation = self.create_volume_parameters(spec)?;
        if let Some(found) = self.find_volumes_by_name(&spec.name).await?.pop() {
            if found.volume.gibibytes < spec.gibibytes {
                let handle = &found.volume.handle;
                let size = found.volume.gibibytes;
                let message = format!("the existing volume {handle} of this PVC has only {size} GiB");
                return Err(ProviderError::Permanent(message));
            }
            return volume_progress(found);
        }

        let response = match self.client.call(&self.ec2, "CreateVolume", &creation).await {
            Err(failure) if failure.code == "IdempotentParameterMismatch" => {
                return Err(self.replace_token(spec));
            }
            response => response?,
        };
        let created = parse_volume(xml::parse(&response)?.root_element(), &self.cluster_tag());
        match created.volume.handle.as_str() {
            "" => Err(ProviderError::Transient("CreateVolume: no volume in the response".to_owned())),
            _ if matches!(created.state.as_str(), "deleting" | "deleted") => Err(self.replace_token(spec)),
            _ => volume_progress(created),
        }
    }

    async fn delete(&self, handle: &str) -> ProviderResult<()> {
        let Some(found) = self.find_volume(handle).await? else { return Ok(()) };
        if !found.owned {
            return Err(ProviderError::Permanent(format!(
                "refusing to delete volume {handle}: it lacks this cluster's tag {}",
                self.cluster_tag()
            )));
        }
        self.delete_volume(handle).await
    }

    async fn delete_by_name(&self, name: &str) -> ProviderResult<()> {
        let mut all = self.find_volumes_by_name(name).await?;
        if all.is_empty() {
            // An empty result is confirmed by a second lookup.
            all = self.find_volumes_by_name(name).await?;
        }

        for found in all {
            self.delete_volume(&found.volume.handle).await?;
        }
        Ok(())
    }

    async fn attach(&self, handle: &str, node: &NodeRef) -> ProviderResult<Progress<String>> {
        let Some(found) = self.find_volume(handle).await? else {
            return Err(ProviderError::NotFound(format!("volume {handle}")));
        };
        let mut refused = self.attaching.lock().await;
        let Some(instance) = self.find_instance(node).await? else {
            return Err(ProviderError::NotFound(format!("no EC2 instance for node {}", node.name)));
        };

        if let Some(attachment) = found.attachments.iter().find(|attachment| attachment.state != "detached") {
            let Attachment { instance_id, device, state } = attachment;
            return match state.as_str() {
                "attached" if *instance_id == instance.id => Ok(Progress::Done(device.clone())),
                "attaching" if *instance_id == instance.id => Ok(Progress::Pending),
                _ => Err(ProviderError::Transient(format!("volume {handle} is {state} at {instance_id}"))),
            };
        }

        if found.volume.zone != instance.zone {
            let message = format!(
                "volume {handle} is in {} and node {} in {}",
                found.volume.zone, node.name, instance.zone
            );
            return Err(ProviderError::Permanent(message));
        }
        let Some(device) = free_device(&[instance.devices.clone(), refused.of(&instance.id)].concat()) else {
            // Some of the refused names may be free again.
            refused.forget(&instance.id);
            return Err(ProviderError::Transient(format!(
                "node {} has no free device name for another volume",
                node.name
            )));
        };

        let parameters = Parameters::default()
            .with("VolumeId", handle)
            .with("InstanceId", &instance.id)
            .with("Device", &device);
        match self.client.call(&self.ec2, "AttachVolume", &parameters).await {
            // Only the volume's description proves the state.
            Ok(_) => Ok(Progress::Pending),
            // The instance's description did not show an earlier attachment yet, or never shows this device.
            Err(failure) if failure.error.to_string().contains("already in use") => {
                refused.add(&instance.id, &device);
                Err(ProviderError::Transient(failure.error.to_string()))
            }
            Err(failure) => Err(failure.into()),
        }
    }

    async fn detach(&self, handle: &str, node: &NodeRef) -> ProviderResult<Progress<()>> {
        let Some(found) = self.find_volume(handle).await? else { return Ok(Progress::Done(())) };
        let id = match &node.provider_id {
            Some(provider_id) => instance_id(provider_id)?.to_owned(),
            None => match self.find_instance(node).await? {
                Some(instance) => instance.id,
                None => return Ok(Progress::Done(())),
            },
        };

        let mut active = found.attachments.iter().filter(|attachment| attachment.state != "detached");
        match active.find(|attachment| attachment.instance_id == id) {
            None => return Ok(Progress::Done(())),
            Some(attachment) if attachment.state == "detaching" => return Ok(Progress::Pending),
            Some(_) => {}
        }

        let parameters = Parameters::default().with("VolumeId", handle).with("InstanceId", &id);
        self.client.delete(&self.ec2, "DetachVolume", &parameters, "InvalidAttachment.NotFound").await?;
        Ok(Progress::Pending)
    }

    async fn resize(&self, handle: &str, gibibytes: i64) -> ProviderResult<Progress<i64>> {
        let Some(found) = self.find_volume(handle).await? else {
            return Err(ProviderError::NotFound(format!("volume {handle}")));
        };

        // DescribeVolumes may show the new size before the instance does, and the file system would then not grow.
        let latest = self.latest_modification(handle).await?.unwrap_or_default();
        let is_sufficient = latest.target_gibibytes >= gibibytes;
        let has_failed = is_sufficient && latest.state == "failed";
        match latest.state.as_str() {
            "modifying" => return Ok(Progress::Pending),
            "optimizing" | "completed" if is_sufficient => {
                return Ok(Progress::Done(latest.target_gibibytes));
            }
            _ if !has_failed && found.volume.gibibytes >= gibibytes => {
                return Ok(Progress::Done(found.volume.gibibytes));
            }
            _ => {}
        }

        let size = gibibytes.max(found.volume.gibibytes);
        let parameters = Parameters::default().with("VolumeId", handle).with("Size", size.to_string());
        match self.client.call(&self.ec2, "ModifyVolume", &parameters).await {
            // The previous call's modification is not visible yet.
            Err(failure) if failure.error.to_string().contains("MODIFYING") => Ok(Progress::Pending),
            Err(failure) => Err(failure.into()),
            // The error gives the user an event, and the controller a backoff.
            Ok(_) if has_failed => Err(ProviderError::Transient(format!(
                "the modification of {handle} failed, and was requested again: {}",
                latest.message
            ))),
            Ok(_) => Ok(Progress::Pending),
        }
    }
}

/// A change of a volume's size or type.
#[derive(Default)]
struct Modification {
    state: String,
    target_gibibytes: i64,
    message: String,
}

impl Aws {
    async fn latest_modification(&self, handle: &str) -> ProviderResult<Option<Modification>> {
        let parameters = Parameters::default().with("VolumeId.1", handle);
        let found = self.client.list_pages(
            &self.ec2,
            "DescribeVolumesModifications",
            parameters,
            Pagination::EC2,
            |page| items(page, &["volumeModificationSet"]).into_iter().map(parse_modification).collect(),
        );

        match found.await {
            Ok(mut found) => Ok(found.pop()),
            Err(failure) if failure.code == "InvalidVolumeModification.NotFound" => Ok(None),
            Err(failure) => Err(failure.into()),
        }
    }
}

fn parse_modification(node: Node<'_, '_>) -> Modification {
    Modification {
        state: text(node, &["modificationState"]).to_owned(),
        target_gibibytes: text(node, &["targetSize"]).parse().unwrap_or(0),
        message: printable(text(node, &["statusMessage"])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_under_either_name_is_taken() {
        let taken = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(free_device(&[]).as_deref(), Some("/dev/sdf"));
        assert_eq!(free_device(&taken(&["/dev/xvdf", "/dev/sdg", "/dev/sda1"])).as_deref(), Some("/dev/sdh"));
        let short: Vec<String> = ('f'..='p').map(|letter| format!("/dev/sd{letter}")).collect();
        assert_eq!(free_device(&short).as_deref(), Some("/dev/xvdba"));
        let all: Vec<String> =
            ('b'..='c').flat_map(|a| ('a'..='z').map(move |b| format!("/dev/xvd{a}{b}"))).collect();
        assert_eq!(free_device(&[short, all].concat()), None);
    }
}
