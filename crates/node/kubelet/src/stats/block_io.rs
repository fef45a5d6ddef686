//! The `container_fs_*` counters of `/metrics/cadvisor`, by block device.

use std::collections::BTreeMap;
use std::path::Path;

use host::cgroup::{Hierarchy, Io};
use small_code::CollectBTree;

use super::Sample;
use super::disks::read_or_log;
use super::prometheus::{LABELS, labelled_groups};
use crate::metrics::{Kind, Page};

/// The unit of sizes in `/proc/diskstats`.
const SECTOR_BYTES: u64 = 512;

type Family = (&'static str, &'static str, fn(&Io) -> u64);

const FAMILIES: [Family; 4] = [
    ("container_fs_reads_bytes_total", "Cumulative count of bytes read", |io| io.read_bytes),
    ("container_fs_reads_total", "Cumulative count of reads completed", |io| io.reads),
    ("container_fs_writes_bytes_total", "Cumulative count of bytes written", |io| io.written_bytes),
    ("container_fs_writes_total", "Cumulative count of writes completed", |io| io.writes),
];

/// The path and the counters of each disk that has been used, by device number.
type Devices = BTreeMap<String, (String, Io)>;

/// Reads the counters. Blocks.
pub(super) fn page(hierarchy: &Hierarchy, sample: &Sample) -> String {
    let text =
        read_or_log(Path::new("/proc/diskstats"), |path| std::fs::read_to_string(path)).unwrap_or_default();
    // A partition's I/O is also counted for its disk.
    let devices =
        parse_diskstats(&text, |number| !Path::new(&format!("/sys/dev/block/{number}/partition")).exists());
    let mut series = Vec::new();
    for (values, _) in labelled_groups(sample, &sample.machine) {
        let counters = match values[1] {
            "/" => devices.iter().map(|(number, (_, io))| (number.clone(), *io)).collect_btree(),
            group => read_or_log(Path::new(group), |_| hierarchy.io_by_device(group)).unwrap_or_default(),
        };
        series.extend(
            with_device_paths(counters, &devices).into_iter().map(|(device, io)| (values, device, io)),
        );
    }
    let mut page = Page::default();
    for (name, help, value) in FAMILIES {
        page.family(name, Kind::Counter, help);
        for (values, device, io) in &series {
            let mut labels: Vec<_> = LABELS.into_iter().zip(*values).collect();
            labels.insert(1, ("device", device.as_str()));
            page.add(&labels, value(io) as f64, Some(sample.at));
        }
    }
    page.text()
}

fn parse_diskstats(text: &str, is_disk: impl Fn(&str) -> bool) -> Devices {
    let device = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let count = |index: usize| fields.get(index)?.parse::<u64>().ok();
        let read_bytes = count(5)? * SECTOR_BYTES;
        let written_bytes = count(9)? * SECTOR_BYTES;
        let io = Io { reads: count(3)?, read_bytes, writes: count(7)?, written_bytes };
        let number = format!("{}:{}", fields[0], fields[1]);
        (io != Io::default() && is_disk(&number)).then(|| (number, (format!("/dev/{}", fields[2]), io)))
    };
    text.lines().filter_map(device).collect_btree()
}

/// Replaces device numbers with paths. A cgroup without I/O gets zeros for the first real disk, so that its series exist.
fn with_device_paths(counters: BTreeMap<String, Io>, devices: &Devices) -> Vec<(String, Io)> {
    let path = |(number, io): (String, Io)| Some((devices.get(&number)?.0.clone(), io));
    let mut named: Vec<_> = counters.into_iter().filter_map(path).collect();
    if named.is_empty() {
        let is_real = |path: &&String| {
            !["/dev/loop", "/dev/ram", "/dev/zram"].iter().any(|kind| path.starts_with(kind))
        };
        let first = devices.values().map(|(path, _)| path).find(is_real);
        named.push((first.cloned().unwrap_or_default(), Io::default()));
    }
    named
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_reported_for_whole_disks_by_path() {
        let text = "   7       0 loop0 1 0 2 0 0 0 0 0 0 0 0\n   7       1 loop1 0 0 0 0 0 0 0 0 0 0 0\n\
            8       0 sda 10 1 20 5 30 2 40 6 0 7 8\n   8       1 sda1 10 1 20 5 30 2 40 6 0 7 8\nshort line\n";
        let devices = parse_diskstats(text, |number| number != "8:1");
        let io = Io { reads: 10, read_bytes: 10_240, writes: 30, written_bytes: 20_480 };
        assert_eq!((devices.len(), &devices["8:0"]), (2, &("/dev/sda".to_owned(), io)));
        assert_eq!(
            with_device_paths([("7:0".to_owned(), io)].into(), &devices),
            [("/dev/loop0".to_owned(), io)]
        );
        assert_eq!(with_device_paths(BTreeMap::new(), &devices), [("/dev/sda".to_owned(), Io::default())]);
    }
}
