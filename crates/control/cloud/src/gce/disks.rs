//! Zonal persistent disks and Hyperdisks. A handle is the disk's path, and its name is also its device name.

use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use http::Method;
use serde_json::{Value, json};

use super::compute::path_of;
use super::instances::instance_name;
use super::{Gce, PROVISIONER};
use crate::environment::SettingError;
use crate::provider::{NodeRef, Progress, ProviderError, ProviderResult, Volume, VolumeSpec, Volumes};
use crate::request::encode_form;
use crate::rest::client::missing_resource_error;
use crate::rest::json::{Fields, without_nulls};
use crate::rest::settings::Settings;
use crate::rest::{is_name, last_segment};

fn check_handle(handle: &str) -> ProviderResult<&str> {
    match handle.split('/').collect::<Vec<_>>()[..] {
        ["projects", project, "zones", zone, "disks", name]
            if [project, zone, name].into_iter().all(is_name) =>
        {
            Ok(handle)
        }
        _ => {
            Err(ProviderError::Permanent(format!("{handle:?} is not projects/PROJECT/zones/ZONE/disks/NAME")))
        }
    }
}

/// The disk's device name on the instance, if it is attached.
fn device_name<'a>(instance: &'a Value, handle: &str) -> Option<&'a str> {
    let attached = instance.array_at("/disks").iter().find(|disk| path_of(disk.str_at("/source")) == handle);
    attached.map(|disk| disk.str_at("/deviceName"))
}

/// Fails while an instance has the disk.
fn check_unused(disk: &Value) -> ProviderResult<()> {
    match last_segment(disk.str_at("/users/0")) {
        "" => Ok(()),
        user => Err(ProviderError::Transient(format!("disk {} is attached to {user}", disk.str_at("/name")))),
    }
}

impl Gce {
    /// The request for a disk, with the parameters of Google's CSI driver.
    fn new_disk(
        &self,
        spec: &VolumeSpec,
        zone: &str,
        parameters: &mut Settings,
    ) -> Result<Value, SettingError> {
        let kind = parameters.name("type")?.unwrap_or_else(|| "pd-balanced".to_owned());
        parameters.choice("replication-type", &["none"])?;

        let int64 = |number: Option<u32>| number.map(|number| number.to_string());
        Ok(without_nulls(json!({
            "name": spec.name,
            "description": self.ownership_description(&format!("PersistentVolumeClaim {}", spec.claim)),
            "type": format!("projects/{}/zones/{zone}/diskTypes/{kind}", self.location.project),
            "sizeGb": spec.gibibytes.to_string(),
            "labels": parameters.pairs("labels")?,
            "provisionedIops": int64(parameters.number("provisioned-iops-on-create", "")?),
            "provisionedThroughput": int64(parameters.number("provisioned-throughput-on-create", "Mi")?),
            "diskEncryptionKey": parameters.text("disk-encryption-kms-key").map(|key| json!({"kmsKeyName": key})),
        })))
    }

    /// The disks of this name in every zone, since an earlier attempt may have had another.
    async fn disks_named(&self, name: &str) -> ProviderResult<Vec<Value>> {
        self.finish_operations(&self.location.project, name).await?;
        let mut disks = self.list_own(&self.location.aggregated("disks"), name).await?;
        disks.retain(|disk| disk["name"] == name);
        Ok(disks)
    }

    /// A node's instance, once an attach or detach that was requested before a crash has ended.
    async fn idle_instance(&self, node: &NodeRef) -> ProviderResult<Option<Value>> {
        self.finish_operations(&self.location.project, instance_name(node)).await?;
        self.find_instance(node).await
    }

    /// A user's own PersistentVolume may name a disk that the cluster did not create. Only deletion is refused.
    async fn get_disk(&self, handle: &str) -> ProviderResult<Value> {
        self.client.get(check_handle(handle)?).await?.ok_or_else(|| missing_resource_error(handle))
    }
}

#[async_trait]
impl Volumes for Gce {
    fn provisioner(&self) -> &'static str {
        PROVISIONER
    }

    async fn create(&self, spec: &VolumeSpec) -> ProviderResult<Progress<Volume>> {
        let zone = spec.zone.as_deref().unwrap_or(&self.location.zone);
        let collection = format!("projects/{}/zones/{zone}/disks", self.location.project);
        let handle = format!("{collection}/{}", spec.name);
        check_handle(&handle)?;
        let wanted =
            Settings::parameters(&spec.parameters, |parameters| self.new_disk(spec, zone, parameters))?;

        let disk = match self.disks_named(&spec.name).await?.pop() {
            Some(disk) => disk,
            None => {
                if self.get_own(&handle).await?.is_none() {
                    self.write(Method::POST, &collection, Some(&wanted)).await?;
                }
                self.get_disk(&handle).await?
            }
        };

        match disk.str_at("/status") {
            "READY" => Ok(Progress::Done(Volume {
                handle: path_of(disk.str_at("/selfLink")).to_owned(),
                gibibytes: disk.i64_at("/sizeGb"),
                zone: last_segment(disk.str_at("/zone")).to_owned(),
            })),
            "FAILED" => {
                self.remove_found(&disk).await?;
                Err(ProviderError::Transient(format!("the creation of disk {} failed", spec.name)))
            }
            _ => Ok(Progress::Pending),
        }
    }

    async fn delete(&self, handle: &str) -> ProviderResult<()> {
        let Some(disk) = self.get_own(check_handle(handle)?).await? else { return Ok(()) };
        check_unused(&disk)?;
        self.remove_found(&disk).await
    }

    async fn delete_by_name(&self, name: &str) -> ProviderResult<()> {
        for disk in self.disks_named(name).await? {
            self.remove_found(&disk).await?;
        }
        Ok(())
    }

    async fn attach(&self, handle: &str, node: &NodeRef) -> ProviderResult<Progress<String>> {
        let Some(instance) = self.idle_instance(node).await? else {
            return Err(missing_resource_error(&format!("the instance of {}", node.name)));
        };
        let disk = self.get_disk(handle).await?;

        let attached = device_name(&instance, handle);
        if attached.is_none() {
            check_unused(&disk)?;
            let body = json!({
                "source": handle, "deviceName": disk["name"], "type": "PERSISTENT", "mode": "READ_WRITE", "autoDelete": false,
            });
            let path = format!("{}/attachDisk", path_of(instance.str_at("/selfLink")));
            self.write(Method::POST, &path, Some(&body)).await?;
        }

        let device = attached.unwrap_or(disk.str_at("/name"));
        Ok(Progress::Done(format!("/dev/disk/by-id/google-{device}")))
    }

    async fn detach(&self, handle: &str, node: &NodeRef) -> ProviderResult<Progress<()>> {
        let instance = self.idle_instance(node).await?.unwrap_or_default();
        if let Some(device) = device_name(&instance, handle) {
            let query = encode_form(&[("deviceName", device)]);
            let path = format!("{}/detachDisk?{query}", path_of(instance.str_at("/selfLink")));
            self.write(Method::POST, &path, None).await?;
        }
        Ok(Progress::Done(()))
    }

    async fn resize(&self, handle: &str, gibibytes: i64) -> ProviderResult<Progress<i64>> {
        self.finish_operations(&self.location.project, last_segment(check_handle(handle)?)).await?;

        let size = self.get_disk(handle).await?.i64_at("/sizeGb");
        if size < gibibytes {
            let body = json!({"sizeGb": gibibytes.to_string()});
            self.write(Method::POST, &format!("{handle}/resize"), Some(&body)).await?;
        }
        Ok(Progress::Done(size.max(gibibytes)))
    }
}
