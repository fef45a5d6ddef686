//! Finding disks in imitations of each cloud's `/sys` and `/dev`. A device node is a file that holds its number.

use std::os::unix::fs::symlink;
use std::path::Path;

use host::process::{Command, Output, ProcessError, Runner};

use super::device::{Cloud, Devices};

/// `nvme id-ns` on GCE, where only `nvme0n2` has a name.
struct NvmeCli;

#[async_trait::async_trait]
impl Runner for NvmeCli {
    async fn output(&self, command: &Command) -> Result<Output, ProcessError> {
        let is_named = command.args.last().is_some_and(|path| Path::new(path).ends_with("nvme0n2"));
        let name: &[u8] = if is_named { br#"{"device_name":"fast"}"# } else { b"" };
        Ok(Output { status: 0, stdout: [&[0; 384][..], name, &[0; 99][..]].concat(), stderr: Vec::new() })
    }
}

struct Machine {
    devices: Devices,
    count: u32,
    _root: tempfile::TempDir,
}

impl Machine {
    fn new(cloud: Cloud) -> Self {
        let root = tempfile::tempdir().expect("a directory");
        let number_at = |path: &Path| std::fs::read_to_string(path).ok()?.parse::<u64>().ok();
        Self { devices: Devices { cloud, root: root.path().to_owned(), number_at }, count: 0, _root: root }
    }

    fn create_parent(&self, path: &str) -> std::path::PathBuf {
        let path = self.devices.root.join(path);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        path
    }

    fn write(&self, path: &str, content: &[u8]) {
        std::fs::write(self.create_parent(path), content).expect("a file");
    }

    fn link(&self, path: &str, target: &str) {
        symlink(self.devices.root.join(target), self.create_parent(path)).expect("a link");
    }

    fn add(&mut self, parent: &str, name: &str, attributes: &[(&str, &[u8])]) {
        self.count += 1;
        let (parent, directory) =
            (format!("sys/devices/{parent}"), format!("sys/devices/{parent}/block/{name}"));
        self.link(&format!("{directory}/device"), &parent);
        self.link(&format!("sys/block/{name}"), &directory);
        self.link(&format!("sys/dev/block/8:{}", self.count), &directory);
        self.write(&format!("dev/{name}"), rustix::fs::makedev(8, self.count).to_string().as_bytes());
        for (attribute, value) in attributes {
            self.write(&format!("{directory}/{attribute}"), value);
        }
    }

    /// The kernel's name of the device, `none`, or the error.
    async fn find(&self, handle: &str, device_path: &str) -> String {
        match self.devices.find(&NvmeCli, handle, device_path).await {
            Ok(Some(device)) => device.path.file_name().expect("a name").to_string_lossy().into_owned(),
            Ok(None) => "none".to_owned(),
            Err(error) => error.to_string(),
        }
    }
}

#[tokio::test]
async fn ebs_volumes_are_found_by_serial_or_xen_name_and_never_by_a_stale_link() {
    let mut machine = Machine::new(Cloud::Aws);
    machine.add("nvme0", "nvme0n1", &[("nsid", b"1"), ("device/serial", b"vol0aaa     \n")]);
    machine.add("nvme1", "nvme1n1", &[("nsid", b"1"), ("device/serial", b"vol0bbb     \n")]);
    machine.add("vbd-1", "xvdg", &[]);
    machine.add("host0/0:0:0:0", "sdh", &[]);
    machine.add("vbd-2", "xvda1", &[("partition", b"1")]);
    machine.link("dev/sdf", "dev/nvme0n1");
    machine.link("dev/sdi", "dev/xvda1");
    machine.link("dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0ccc", "dev/nvme0n1");
    for (handle, path, expected) in [
        ("vol-0bbb", "/dev/sdf", "nvme1n1"),
        ("vol-0ccc", "/dev/sdf", "none"),
        ("vol-0ddd", "/dev/sdg", "xvdg"),
        ("vol-0ddd", "/dev/sdh", "none"),
        ("vol-0ddd", "/dev/sdi", "none"),
        ("vol-0ddd", "/dev/sd/../xvdg", "unknown devicePath"),
        ("vol-0ddd", "", "unknown devicePath"),
    ] {
        let found = machine.find(handle, path).await;
        assert!(found.contains(expected), "{handle} at {path}: {found}");
    }
    machine.add("nvme2", "nvme2n1", &[("nsid", b"1"), ("device/serial", b"vol0bbb")]);
    assert_eq!(
        machine.find("vol-0bbb", "/dev/sdf").await,
        "2 devices claim to be volume vol-0bbb; using none"
    );
}

#[tokio::test]
async fn gce_disks_are_found_by_device_name() {
    let mut machine = Machine::new(Cloud::Gce);
    machine.add("host0/0:0:1:0", "sda", &[("device/vpd_pg80", b"\0\x80\0\x04boot")]);
    machine.add(
        "host0/0:0:2:0",
        "sdb",
        &[("device/vpd_pg83", b"\0\x83\0\x0e\x01\x03\0\x02id\x02\0\0\x04data")],
    );
    machine.add("nvme0", "nvme0n2", &[("nsid", b"2"), ("device/serial", b"nvme_card-pd")]);
    machine.add("nvme0", "nvme0n3", &[("nsid", b"3")]);
    machine.link("dev/disk/by-id/google-linked", "dev/nvme0n3");
    machine.link("dev/disk/by-id/google-stale", "dev/sda");
    for (name, expected) in
        [("data", "sdb"), ("fast", "nvme0n2"), ("linked", "nvme0n3"), ("stale", "none"), ("id", "none")]
    {
        assert_eq!(machine.find("disk", &format!("/dev/disk/by-id/google-{name}")).await, expected, "{name}");
    }
}

#[tokio::test]
async fn azure_disks_are_found_by_lun_on_the_data_controller() {
    let mut machine = Machine::new(Cloud::Azure);
    machine.write("sys/devices/os/device_id", b"{f8b3781a-1e82-4818-a1c3-63d806ec15bb}\n");
    machine.write("sys/devices/data/device_id", b"{f8b3781b-1e82-4818-a1c3-63d806ec15bb}\n");
    machine.add("os/host0/0:0:0:0", "sda", &[]);
    machine.add("os/host0/0:0:0:1", "sdb", &[]);
    machine.add("data/host1/1:0:0:1", "sdc", &[]);
    machine.add("nvme0", "nvme0n4", &[("nsid", b"4"), ("device/model", b"MSFT NVMe Accelerator v1.0")]);
    machine.add("nvme1", "nvme1n5", &[("nsid", b"5"), ("device/model", b"Microsoft NVMe Direct Disk")]);
    machine.link("dev/disk/azure/scsi1/lun0", "dev/sda");
    for (lun, expected) in [(0, "none"), (1, "sdc"), (2, "nvme0n4"), (3, "none")] {
        assert_eq!(
            machine.find("disk", &format!("/dev/disk/azure/scsi1/lun{lun}")).await,
            expected,
            "LUN {lun}"
        );
    }
    let device = machine.devices.by_number(rustix::fs::makedev(8, 3)).expect("sdc");
    device.require_unmounted("36 35 8:30 / /other rw - ext4 /dev/sdb14 rw").expect("another device");
    let reused =
        device.require_unmounted("36 35 8:3 / /earlier rw - ext4 /dev/sdc rw").expect_err("a reused LUN");
    assert!(reused.to_string().contains("already mounted at /earlier"), "{reused}");
}
