//! The `container_fs_*` and `container_blkio_*` families: the I/O of cgroups, and the node's disks and file systems.

use std::path::Path;

use host::cgroup::Io;
use host::system::Disk;
use jiff::Timestamp;
use offload::PathExt;

use super::cgroups::Cgroup;
use super::start_family;
use crate::node::stats::disks::read_or_log;
use crate::shared::metrics::Page;

/// The unit of sizes in `/proc/diskstats`.
const SECTOR_BYTES: u64 = 512;
/// Network and FUSE file systems are left out, since asking them for their size can hang.
const LOCAL_FILE_SYSTEMS: [&str; 7] = ["btrfs", "ext2", "ext3", "ext4", "f2fs", "xfs", "zfs"];

/// A name, a help text, and how to get the value.
type Family<Source> = (&'static str, &'static str, fn(&Source) -> u64);

const CGROUP_IO: &[Family<Io>] = &[
    ("container_fs_reads_bytes_total", "Bytes read.", |io| io.read_bytes),
    ("container_fs_reads_total", "Completed reads.", |io| io.reads),
    ("container_fs_writes_bytes_total", "Bytes written.", |io| io.written_bytes),
    ("container_fs_writes_total", "Completed writes.", |io| io.writes),
];

const CAPACITY: &[Family<Disk>] = &[
    ("container_fs_inodes_free", "Free inodes.", |disk| disk.inodes_free),
    ("container_fs_inodes_total", "All inodes.", |disk| disk.inodes),
    ("container_fs_limit_bytes", "Size of the file system.", |disk| disk.total),
    ("container_fs_usage_bytes", "Bytes in use.", |disk| {
        disk.total.saturating_sub(disk.available + disk.reserved)
    }),
];

/// A name, a help text, and the index in [`Device::counters`].
const DEVICE_IO: &[(&str, &str, usize)] = &[
    ("container_fs_reads_merged_total", "Merged reads.", 1),
    ("container_fs_sector_reads_total", "Sectors read.", 2),
    ("container_fs_read_seconds_total", "Time spent reading.", 3),
    ("container_fs_writes_merged_total", "Merged writes.", 5),
    ("container_fs_sector_writes_total", "Sectors written.", 6),
    ("container_fs_write_seconds_total", "Time spent writing.", 7),
    ("container_fs_io_current", "Operations in progress.", 8),
    ("container_fs_io_time_seconds_total", "Time with operations in progress.", 9),
    ("container_fs_io_time_weighted_seconds_total", "Time of all operations together.", 10),
];

/// A line of `/proc/diskstats`.
#[derive(Default)]
struct Device {
    /// Such as `8:0`.
    number: String,
    path: String,
    /// The columns after the name. Times are in milliseconds.
    counters: [u64; 11],
}

impl Device {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_whitespace();
        let number = format!("{}:{}", fields.next()?, fields.next()?);
        let path = format!("/dev/{}", fields.next()?);
        let mut counters = [0; 11];
        for counter in &mut counters {
            *counter = fields.next()?.parse().ok()?;
        }
        Some(Self { number, path, counters })
    }

    fn io(&self) -> Io {
        let [reads, _, sectors_read, _, writes, _, sectors_written, ..] = self.counters;
        Io {
            reads,
            read_bytes: sectors_read * SECTOR_BYTES,
            writes,
            written_bytes: sectors_written * SECTOR_BYTES,
        }
    }

    fn is_partition(&self) -> bool {
        Path::new(&format!("/sys/dev/block/{}/partition", self.number)).is_present()
    }

    fn is_virtual(&self) -> bool {
        ["/dev/loop", "/dev/ram", "/dev/zram"].iter().any(|kind| self.path.starts_with(kind))
    }
}

pub(super) fn write(page: &mut Page, cgroups: &[Cgroup<'_>], at: Timestamp) {
    let mut devices: Vec<Device> = read_table("/proc/diskstats").lines().filter_map(Device::parse).collect();
    // A partition's I/O is also counted for its disk.
    devices.retain(|device| device.io() != Io::default() && !device.is_partition());

    write_cgroup_io(page, cgroups, &devices, at);
    write_device_io(page, &devices, at);
    write_capacity(page, at);
}

/// Mount points need not be UTF-8.
fn read_table(path: &str) -> String {
    let bytes = read_or_log(Path::new(path), |path| offload::fs::read(path)).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

fn write_cgroup_io(page: &mut Page, cgroups: &[Cgroup<'_>], devices: &[Device], at: Timestamp) {
    let unknown = Device::default();
    let first_disk = devices.iter().find(|device| !device.is_virtual()).unwrap_or(&unknown);
    let mut series = Vec::new();
    for cgroup in cgroups.iter().filter(|cgroup| cgroup.usage.is_some()) {
        let count_before = series.len();
        for device in devices {
            if cgroup.is_root() {
                series.push((cgroup, device, device.io()));
            } else if let Some(io) = cgroup.block_io.get(&device.number) {
                series.push((cgroup, device, *io));
            }
        }
        // A cgroup without I/O gets zeros, so that its series exist.
        if series.len() == count_before {
            series.push((cgroup, first_disk, Io::default()));
        }
    }

    for (name, help, value) in CGROUP_IO {
        start_family(page, name, help);
        for (cgroup, device, io) in &series {
            page.add(&cgroup.labels(&[("device", &device.path)]), value(io) as f64, Some(at));
        }
    }

    start_family(page, "container_blkio_device_usage_total", "Bytes read or written.");
    for (cgroup, device, io) in &series {
        let (major, minor) = device.number.split_once(':').unwrap_or_default();
        for (operation, bytes) in [("Read", io.read_bytes), ("Write", io.written_bytes)] {
            let labels = [
                ("device", device.path.as_str()),
                ("major", major),
                ("minor", minor),
                ("operation", operation),
            ];
            page.add(&cgroup.labels(&labels), bytes as f64, Some(at));
        }
    }
}

fn write_device_io(page: &mut Page, devices: &[Device], at: Timestamp) {
    let root = Cgroup::root();
    for (name, help, index) in DEVICE_IO {
        let divisor = if name.ends_with("_seconds_total") { 1000.0 } else { 1.0 };
        start_family(page, name, help);
        for device in devices {
            page.add(
                &root.labels(&[("device", &device.path)]),
                device.counters[*index] as f64 / divisor,
                Some(at),
            );
        }
    }
}

fn write_capacity(page: &mut Page, at: Timestamp) {
    let mounts = read_table("/proc/self/mounts");
    let mut disks = Vec::new();
    for (device, mount_point) in local_file_systems(&mounts) {
        let mount_point = mount_point.replace(r"\040", " ");
        if let Some(disk) = read_or_log(Path::new(&mount_point), host::system::disk) {
            disks.push((device, disk));
        }
    }

    let root = Cgroup::root();
    for (name, help, value) in CAPACITY {
        start_family(page, name, help);
        for (device, disk) in &disks {
            page.add(&root.labels(&[("device", device)]), value(disk) as f64, Some(at));
        }
    }
}

/// The device and the first mount point of the root file system and of each local one.
fn local_file_systems(mounts: &str) -> Vec<(&str, &str)> {
    let mut found: Vec<(&str, &str)> = Vec::new();
    for line in mounts.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let [device, mount_point, kind, ..] = fields[..] else { continue };
        let is_local = mount_point == "/" || LOCAL_FILE_SYSTEMS.contains(&kind);
        if is_local && !found.iter().any(|(known, _)| *known == device) {
            found.push((device, mount_point));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_reported_by_device_path() {
        let text =
            "   7  0 loop0 1 0 2 0 0 0 0 0 0 0 0\n   8  0 sda 10 1 20 5 30 2 40 6 0 1500 8\nshort line\n";
        let devices: Vec<Device> = text.lines().filter_map(Device::parse).collect();
        let mut cgroups = ["/", "/idle", "/busy"].map(|id| {
            let mut cgroup = Cgroup::root();
            cgroup.id = id.to_owned();
            cgroup.usage = Some(host::cgroup::Usage::default());
            cgroup
        });
        cgroups[2].block_io.insert("7:0".to_owned(), Io { reads: 3, ..Io::default() });

        let mut page = Page::default();
        write_cgroup_io(&mut page, &cgroups, &devices, Timestamp::UNIX_EPOCH);
        write_device_io(&mut page, &devices, Timestamp::UNIX_EPOCH);

        let text = page.text().replace(r#",image="",name="",namespace="",pod="""#, "");
        for series in [
            r#"fs_writes_bytes_total{container="",device="/dev/sda",id="/"} 20480 "#,
            r#"fs_io_time_seconds_total{container="",device="/dev/sda",id="/"} 1.5 "#,
            r#"fs_reads_total{container="",device="/dev/sda",id="/idle"} 0 "#,
            r#"fs_reads_total{container="",device="/dev/loop0",id="/busy"} 3 "#,
        ] {
            assert!(text.contains(series), "{series}\n{text}");
        }
    }

    #[test]
    fn each_local_file_system_is_measured_once() {
        let mounts = "overlay / overlay rw\n/dev/sdb /a xfs rw\n/dev/sdb /b xfs rw\nhost:/ /c nfs4 rw\n";
        assert_eq!(local_file_systems(mounts), [("overlay", "/"), ("/dev/sdb", "/a")]);
    }
}
