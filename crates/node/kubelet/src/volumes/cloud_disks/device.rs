//! Finds the block device of an attached disk.
//!
//! What the kernel knows comes first, so udev is not needed. A link or a name in `/dev` counts only for a device that has
//! no identity of its own, so a stale link never leads to another disk.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use host::process::{Command, Runner};
use offload::PathExt;

/// The Hyper-V controller of Azure's data disks.
const AZURE_DATA_CONTROLLER: &str = "f8b3781b-1e82-4818-a1c3-63d806ec15bb";
/// The model of Azure's NVMe controller for managed disks. Namespace 1 is the OS disk, and 2 is LUN 0.
const AZURE_NVME_MODEL: &str = "MSFT NVMe Accelerator";
/// Where GCE keeps a disk's name, as JSON, in the description of an NVMe namespace.
const GCE_NAMESPACE_OFFSET: usize = 384;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cloud {
    Aws,
    Gce,
    Azure,
}

/// A whole block device.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Device {
    /// Its node in `/dev`.
    pub path: PathBuf,
    pub number: u64,
    /// Its directory in `/sys`.
    pub sysfs: PathBuf,
}

/// How the device of a volume is recognized.
struct DeviceNames {
    /// What the kernel would report for it.
    identity: String,
    /// Its usual names below `/dev`.
    links: Vec<String>,
}

/// The devices of a machine.
pub(super) struct Devices {
    pub cloud: Cloud,
    /// The directory that holds `dev` and `sys`.
    pub root: PathBuf,
    /// The number of the block device at a path.
    pub number_at: fn(&Path) -> Option<u64>,
}

/// The number of the block device at a path.
pub(super) fn block_device_at(path: &Path) -> Option<u64> {
    path.stat().ok().filter(|found| found.file_type().is_block_device()).map(|found| found.rdev())
}

impl Devices {
    pub fn of_host(cloud: Cloud) -> Self {
        Self { cloud, root: PathBuf::from("/"), number_at: block_device_at }
    }

    /// The device with this number. It is an error if that is a partition.
    pub fn by_number(&self, number: u64) -> Result<Device> {
        let major = rustix::fs::major(number);
        let minor = rustix::fs::minor(number);
        let sysfs = self.root.join(format!("sys/dev/block/{major}:{minor}")).real_path();
        let sysfs = sysfs.with_context(|| format!("{major}:{minor} is not a block device"))?;

        let path = self.root.join("dev").join(sysfs.file_name().unwrap_or_default());
        ensure!((self.number_at)(&path) == Some(number), "{} is not device {major}:{minor}", path.display());
        ensure!(!sysfs.join("partition").is_present(), "{} is a partition", path.display());
        Ok(Device { path, number, sysfs })
    }

    fn by_dev_name(&self, name: &Path) -> Option<Device> {
        self.by_number((self.number_at)(&self.root.join("dev").join(name))?).ok()
    }

    /// The device of a volume, given the attachment's `devicePath`; `None` if it has not appeared.
    pub async fn find(&self, runner: &dyn Runner, handle: &str, device_path: &str) -> Result<Option<Device>> {
        let Some(DeviceNames { identity, links }) = self.expected_names(handle, device_path) else {
            bail!("the attachment of volume {handle} has the unknown devicePath {device_path:?}");
        };

        let mut identified = BTreeSet::new();
        for entry in
            offload::fs::read_dir(self.root.join("sys/block")).context("cannot list block devices")?
        {
            let Some(device) = self.by_dev_name(Path::new(&entry?.file_name())) else { continue };
            if self.identities(runner, &device).await.contains(&identity) {
                identified.insert(device);
            }
        }
        ensure!(identified.len() < 2, "{} devices claim to be volume {handle}; using none", identified.len());
        if let Some(device) = identified.pop_first() {
            return Ok(Some(device));
        }

        for device in links.iter().filter_map(|link| self.by_dev_name(Path::new(link))) {
            if self.identities(runner, &device).await.is_empty() {
                return Ok(Some(device));
            }
        }
        Ok(None)
    }

    /// `None` if `device_path` does not have the form that this cloud uses.
    fn expected_names(&self, handle: &str, device_path: &str) -> Option<DeviceNames> {
        let name_after = |prefix: &str| device_path.strip_prefix(prefix).filter(|name| is_plain_name(name));
        match self.cloud {
            Cloud::Aws if !is_plain_name(handle) => None,
            Cloud::Aws => {
                let letters = name_after("/dev/sd").or(name_after("/dev/xvd"))?;
                let serial = handle.replace('-', "");
                let by_id = format!("disk/by-id/nvme-Amazon_Elastic_Block_Store_{serial}");
                let links = vec![by_id, format!("xvd{letters}"), format!("sd{letters}")];
                Some(DeviceNames { identity: serial, links })
            }
            Cloud::Gce => {
                let name = name_after("/dev/disk/by-id/google-")?;
                let links = vec![
                    format!("disk/by-id/google-{name}"),
                    format!("disk/by-id/scsi-0Google_PersistentDisk_{name}"),
                ];
                Some(DeviceNames { identity: name.to_owned(), links })
            }
            Cloud::Azure => {
                let lun = name_after("/dev/disk/azure/scsi1/lun")?;
                let links =
                    vec![format!("disk/azure/scsi1/lun{lun}"), format!("disk/azure/data/by-lun/{lun}")];
                Some(DeviceNames { identity: format!("lun{lun}"), links })
            }
        }
    }

    /// The identity that a device reports. Empty if it reports none, as Xen's disks do.
    async fn identities(&self, runner: &dyn Runner, device: &Device) -> Vec<String> {
        let is_nvme = device.sysfs.join("nsid").is_present();
        let address = device.scsi_address();
        match self.cloud {
            // EBS volumes are never SCSI disks.
            Cloud::Aws => {
                device.serials().iter().map(|serial| serial.replace('-', "")).chain(address).collect()
            }
            Cloud::Gce if is_nvme => gce_namespace_name(runner, device).await.into_iter().collect(),
            Cloud::Gce => device.serials(),
            Cloud::Azure if is_nvme => {
                let is_managed = device.attribute("device/model").starts_with(AZURE_NVME_MODEL);
                match device.attribute("nsid").parse::<u32>() {
                    Ok(namespace @ 2..) if is_managed => vec![format!("lun{}", namespace - 2)],
                    _ => vec!["nvme".to_owned()],
                }
            }
            Cloud::Azure => {
                let mut controllers =
                    device.sysfs.ancestors().map(|directory| read_attribute(&directory.join("device_id")));
                let is_data_disk = controllers.any(|id| id.contains(AZURE_DATA_CONTROLLER));

                let Some(address) = address else { return Vec::new() };
                match address.rsplit_once(':') {
                    Some((_, lun)) if is_data_disk => vec![format!("lun{lun}")],
                    _ => vec![address],
                }
            }
        }
    }

    /// Asks the SCSI controllers to look for new disks.
    pub fn rescan_scsi_hosts(&self) {
        if self.cloud != Cloud::Azure {
            return;
        }

        let hosts =
            offload::fs::read_dir(self.root.join("sys/class/scsi_host")).into_iter().flatten().flatten();
        for host in hosts {
            if let Err(error) = offload::fs::write(host.path().join("scan"), "- - -") {
                tracing::debug!(%error, host = %host.path().display(), "failed to scan for disks");
            }
        }
    }
}

fn is_plain_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
}

fn read_attribute(path: &Path) -> String {
    offload::fs::read(path).map(|bytes| trimmed_text(&bytes)).unwrap_or_default()
}

fn trimmed_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_matches(['\0', ' ', '\n']).to_owned()
}

impl Device {
    fn attribute(&self, name: &str) -> String {
        read_attribute(&self.sysfs.join(name))
    }

    /// `HOST:CHANNEL:TARGET:LUN` of a SCSI disk.
    fn scsi_address(&self) -> Option<String> {
        let parent = self.sysfs.join("device").real_path().ok()?;
        Some(parent.file_name()?.to_str()?.to_owned()).filter(|name| name.split(':').count() == 4)
    }

    /// The serial numbers of NVMe and virtio, and the names in a SCSI disk's vital product data.
    fn serials(&self) -> Vec<String> {
        let page = |name: &str| offload::fs::read(self.sysfs.join(name)).unwrap_or_default();
        let mut serials = vec![self.attribute("device/serial"), self.attribute("serial")];
        serials.extend(page("device/vpd_pg80").get(4..).map(trimmed_text));

        let identification = page("device/vpd_pg83");
        let mut rest = identification.get(4..).unwrap_or_default();
        while let [_, kind, _, length, tail @ ..] = rest
            && let Some((designator, next)) = tail.split_at_checked(usize::from(*length))
        {
            // Type 0 is the vendor's own designator.
            if kind & 0x0f == 0 {
                serials.push(trimmed_text(designator));
            }
            rest = next;
        }

        serials.retain(|serial| !serial.is_empty());
        serials
    }

    /// Fails if the mount table, in the format of `mountinfo`, has the device. A name or LUN can be reused while the
    /// kernel still shows the previous disk, and then the device belongs to another volume.
    pub fn require_unmounted(&self, mountinfo: &str) -> Result<()> {
        let number = format!("{}:{}", rustix::fs::major(self.number), rustix::fs::minor(self.number));
        for line in mountinfo.lines() {
            if let [_, _, device, _, mount_point, ..] = line.split(' ').collect::<Vec<_>>()[..]
                && device == number
            {
                bail!("{} is already mounted at {mount_point}; it was left untouched", self.path.display());
            }
        }
        Ok(())
    }

    /// The size in bytes. A SCSI disk is rescanned, because it does not announce that it has grown.
    pub fn current_size(&self) -> Result<u64> {
        if self.scsi_address().is_some() {
            let requested = offload::fs::write(self.sysfs.join("device/rescan"), "1");
            requested.with_context(|| format!("cannot rescan {}", self.path.display()))?;
        }

        match self.attribute("size").parse::<u64>() {
            Ok(sectors) if sectors > 0 => Ok(sectors * 512),
            _ => bail!("{} has no size", self.path.display()),
        }
    }
}

/// Needs `nvme` of nvme-cli, as Google's udev rules do.
async fn gce_namespace_name(runner: &dyn Runner, device: &Device) -> Option<String> {
    let output = runner.run(&Command::new("nvme").args(["id-ns", "-b"]).args([&device.path])).await;
    let output =
        output.inspect_err(|error| tracing::debug!(%error, "cannot read the name of an NVMe disk")).ok()?;
    let description: serde_json::Value =
        serde_json::from_str(&trimmed_text(output.stdout.get(GCE_NAMESPACE_OFFSET..)?)).ok()?;
    description["device_name"].as_str().map(str::to_owned)
}
