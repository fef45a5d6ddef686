//! Managed disks. A handle is the disk's resource ID, and the node finds the device by its LUN.

use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use http::Method;
use serde_json::{Value, json};

use super::resource_manager::{WriteOutcome, has_failed, is_busy};
use super::{Azure, PROVISIONER};
use crate::environment::SettingError;
use crate::provider::{NodeRef, Progress, ProviderError, ProviderResult, Volume, VolumeSpec, Volumes};
use crate::rest::client::missing_resource_error;
use crate::rest::json::{Fields, without_nulls};
use crate::rest::settings::Settings;
use crate::rest::{is_name, last_segment};

const SKUS: [&str; 7] = [
    "StandardSSD_LRS",
    "Standard_LRS",
    "Premium_LRS",
    "PremiumV2_LRS",
    "UltraSSD_LRS",
    "StandardSSD_ZRS",
    "Premium_ZRS",
];
/// The tag that keeps a StorageClass's `cachingMode` until the disk is attached.
const CACHING_TAG: &str = "skiff-caching-mode";
const DATA_DISKS: &str = "/properties/storageProfile/dataDisks";
const MAX_LUNS: i64 = 64;

fn check_handle(handle: &str) -> ProviderResult<&str> {
    let lower = handle.to_ascii_lowercase();
    match lower.split('/').collect::<Vec<_>>()[..] {
        [
            "",
            "subscriptions",
            subscription,
            "resourcegroups",
            group,
            "providers",
            "microsoft.compute",
            "disks",
            name,
        ] if [subscription, group, name].into_iter().all(is_name) => Ok(handle),
        _ => Err(ProviderError::Permanent(format!("{handle:?} is not the resource ID of a managed disk"))),
    }
}

/// The index of the disk among a VM's data disks.
fn data_disk_index(data_disks: &[Value], handle: &str) -> Option<usize> {
    data_disks.iter().position(|disk| disk.str_at("/managedDisk/id").eq_ignore_ascii_case(handle))
}

fn free_lun(data_disks: &[Value]) -> Option<i64> {
    (0..MAX_LUNS).find(|lun| data_disks.iter().all(|disk| disk.i64_at("/lun") != *lun))
}

/// Fails while a VM has the disk.
fn check_unused(disk: &Value) -> ProviderResult<()> {
    match last_segment(disk.str_at("/managedBy")) {
        "" => Ok(()),
        user => Err(ProviderError::Transient(format!("disk {} is attached to {user}", disk.str_at("/name")))),
    }
}

impl Azure {
    fn disk_id(&self, name: &str) -> ProviderResult<String> {
        let id = format!("{}/providers/Microsoft.Compute/disks/{name}", self.layout.group);
        check_handle(&id)?;
        Ok(id)
    }

    /// The request for a disk without its zone, with the parameters of Azure's CSI driver.
    fn new_disk(&self, spec: &VolumeSpec, parameters: &mut Settings) -> Result<Value, SettingError> {
        let sku = parameters.choice("skuName", &SKUS)?.or(parameters.choice("storageAccountType", &SKUS)?);
        parameters.choice("kind", &["managed"])?;

        let mut tags = self.tags(&format!("PersistentVolumeClaim {}", spec.claim));
        for (key, value) in parameters.pairs("tags")? {
            if key.to_ascii_lowercase().starts_with("skiff-") {
                return Err(SettingError::new("tags", "names that begin with skiff- are reserved"));
            }
            tags[key] = value;
        }
        tags[CACHING_TAG] = parameters.choice("cachingMode", &["None", "ReadOnly", "ReadWrite"])?.into();

        let encryption = parameters
            .text("diskEncryptionSetID")
            .map(|id| json!({"diskEncryptionSetId": id, "type": "EncryptionAtRestWithCustomerKey"}));
        Ok(without_nulls(json!({
            "location": self.layout.location, "sku": {"name": sku.unwrap_or(SKUS[0])}, "tags": tags,
            "properties": {
                "creationData": {"createOption": "Empty"}, "diskSizeGB": spec.gibibytes, "encryption": encryption,
                "diskIOPSReadWrite": parameters.number("DiskIOPSReadWrite", "")?,
                "diskMBpsReadWrite": parameters.number("DiskMBpsReadWrite", "")?,
                "networkAccessPolicy": parameters.choice("networkAccessPolicy", &["AllowAll", "DenyAll"])?,
                "publicNetworkAccess": parameters.choice("publicNetworkAccess", &["Enabled", "Disabled"])?,
            },
        })))
    }

    /// The availability zone for a disk: that of its pod, or else that of the first VM that has one.
    async fn disk_zone(&self, spec: &VolumeSpec) -> ProviderResult<Option<String>> {
        if let Some(label) = &spec.zone {
            // The label of a node outside zones is its fault domain, a bare number.
            return Ok(label.rsplit_once('-').map(|(_, zone)| zone.to_owned()));
        }

        let machines = self.list_machines().await?;
        Ok(machines.iter().find_map(|machine| machine["zones"][0].as_str().map(str::to_owned)))
    }

    /// A user's own PersistentVolume may name a disk that the cluster did not create. Only deletion is refused.
    async fn get_disk(&self, handle: &str) -> ProviderResult<Value> {
        self.get(check_handle(handle)?).await?.ok_or_else(|| missing_resource_error(handle))
    }

    async fn delete_disk(&self, id: &str, disk: &Value) -> ProviderResult<()> {
        check_unused(disk)?;
        self.write(Method::DELETE, id, None, None).await.map(drop)
    }

    /// Replaces a VM's data disks, unless the VM has changed since it was read.
    async fn set_data_disks(&self, machine: &Value, data_disks: Vec<Value>) -> ProviderResult<WriteOutcome> {
        let mut body = json!({"properties": {"storageProfile": {"dataDisks": data_disks}}});
        // The members of Uniform scale sets have no PATCH, and their PUT keeps what is left out.
        let method = if machine["instanceId"].is_null() { Method::PATCH } else { Method::PUT };
        if method == Method::PUT {
            body["location"] = machine["location"].clone();
        }

        let precondition = machine["etag"].as_str().map(|etag| ("If-Match", etag));
        self.write(method, machine.str_at("/id"), Some(&body), precondition).await
    }
}

#[async_trait]
impl Volumes for Azure {
    fn provisioner(&self) -> &'static str {
        PROVISIONER
    }

    async fn create(&self, spec: &VolumeSpec) -> ProviderResult<Progress<Volume>> {
        let id = self.disk_id(&spec.name)?;
        let mut wanted =
            Settings::parameters(&spec.parameters, |parameters| self.new_disk(spec, parameters))?;

        if self.get_own(&id).await?.is_none() {
            if wanted.str_at("/sku/name").ends_with("_LRS")
                && let Some(zone) = self.disk_zone(spec).await?
            {
                wanted["zones"] = json!([zone]);
            }
            self.write(Method::PUT, &id, Some(&wanted), None).await?;
        }

        let disk = self.get_disk(&id).await?;
        if is_busy(&disk) {
            return Ok(Progress::Pending);
        }
        if has_failed(&disk) {
            self.delete_disk(&id, &disk).await?;
            return Err(ProviderError::Transient(format!("the creation of disk {} failed", spec.name)));
        }

        let zone = disk["zones"][0].as_str().map(|zone| format!("{}-{zone}", self.layout.location));
        let gibibytes = disk.i64_at("/properties/diskSizeGB");
        Ok(Progress::Done(Volume { handle: id, gibibytes, zone: zone.unwrap_or_default() }))
    }

    async fn delete(&self, handle: &str) -> ProviderResult<()> {
        match self.get_own(check_handle(handle)?).await? {
            Some(disk) => self.delete_disk(handle, &disk).await,
            None => Ok(()),
        }
    }

    async fn delete_by_name(&self, name: &str) -> ProviderResult<()> {
        let id = self.disk_id(name)?;
        match self.get(&id).await? {
            Some(disk) if self.owns(&disk) => self.delete_disk(&id, &disk).await,
            _ => Ok(()),
        }
    }

    async fn attach(&self, handle: &str, node: &NodeRef) -> ProviderResult<Progress<String>> {
        let disk = self.get_disk(handle).await?;
        let machine = self.require_machine(node).await?;
        if is_busy(&machine) {
            return Ok(Progress::Pending);
        }

        let mut data_disks = machine.array_at(DATA_DISKS).to_vec();
        let (lun, is_attached) = match data_disk_index(&data_disks, handle) {
            Some(index) => {
                let entry = &mut data_disks[index];
                let is_attached = !entry.is_true_at("/toBeDetached") && !has_failed(&machine);
                entry["toBeDetached"] = false.into();
                (entry.i64_at("/lun"), is_attached)
            }
            None => {
                check_unused(&disk)?;
                let Some(lun) = free_lun(&data_disks) else {
                    return Err(ProviderError::QuotaExceeded(format!("{} has no free LUN", node.name)));
                };
                data_disks.push(json!({
                    "lun": lun, "name": disk["name"], "createOption": "Attach", "managedDisk": {"id": handle},
                    "caching": disk["tags"][CACHING_TAG].as_str().unwrap_or("None"),
                }));
                (lun, false)
            }
        };

        if !is_attached && self.set_data_disks(&machine, data_disks).await? == WriteOutcome::Conflict {
            return Ok(Progress::Pending);
        }
        Ok(Progress::Done(format!("/dev/disk/azure/scsi1/lun{lun}")))
    }

    async fn detach(&self, handle: &str, node: &NodeRef) -> ProviderResult<Progress<()>> {
        let machine = self.find_machine(node).await?.unwrap_or_default();
        let mut data_disks = machine.array_at(DATA_DISKS).to_vec();
        let Some(index) = data_disk_index(&data_disks, handle) else { return Ok(Progress::Done(())) };

        if is_busy(&machine) {
            return Ok(Progress::Pending);
        }

        data_disks[index]["toBeDetached"] = true.into();
        match self.set_data_disks(&machine, data_disks).await? {
            WriteOutcome::Written => Ok(Progress::Done(())),
            WriteOutcome::Conflict => Ok(Progress::Pending),
        }
    }

    async fn resize(&self, handle: &str, gibibytes: i64) -> ProviderResult<Progress<i64>> {
        let disk = self.get_disk(handle).await?;
        if is_busy(&disk) {
            return Ok(Progress::Pending);
        }

        let current = disk.i64_at("/properties/diskSizeGB");
        let size = current.max(gibibytes);
        if current < size || has_failed(&disk) {
            let patch = json!({"properties": {"diskSizeGB": size}});
            self.write(Method::PATCH, handle, Some(&patch), None).await?;
        }
        Ok(Progress::Done(size))
    }
}
