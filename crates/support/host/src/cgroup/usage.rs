//! cgroup resource usage, in one form for v1 and v2.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::{Hierarchy, Pressure, cgroup_directory};

/// In cgroup v1, a limit at or above this means unlimited.
pub(super) const UNLIMITED: u64 = 1 << 62;
/// `ENODEV`: the cgroup was removed while being read.
const NO_DEVICE: i32 = 19;

/// Resource usage of a cgroup and its descendants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time so far.
    pub cpu: Cpu,
    /// Memory at this moment.
    pub memory: Memory,
    /// Cumulative block I/O. v1 counts only the cgroup's own processes.
    pub io: Io,
    /// Processes and threads.
    pub processes: u64,
    /// Waiting for a CPU.
    pub cpu_pressure: Option<Pressure>,
    /// Waiting for memory.
    pub memory_pressure: Option<Pressure>,
    /// Waiting for I/O.
    pub io_pressure: Option<Pressure>,
}

/// CPU time, in nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cpu {
    /// Total usage.
    pub total: u64,
    /// CFS periods in which the cgroup ran under a quota.
    pub periods: u64,
    /// Throttled periods.
    pub throttled_periods: u64,
    /// Throttled time.
    pub throttled: u64,
}

/// Memory, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Memory {
    /// Charged memory, including page cache.
    pub usage: u64,
    /// Inactive page cache, which the kernel reclaims first.
    pub inactive_file: u64,
    /// Anonymous memory.
    pub anonymous: u64,
    /// Page cache.
    pub file: u64,
    /// Page cache without a backing disk, such as tmpfs volumes.
    pub shared: u64,
    /// Swapped out.
    pub swap: u64,
    /// Page faults so far.
    pub faults: u64,
    /// Major page faults so far.
    pub major_faults: u64,
    /// The group's own limit.
    pub limit: Option<u64>,
}

impl Memory {
    /// Usage minus inactive page cache.
    #[must_use]
    pub fn working_set(&self) -> u64 {
        self.usage.saturating_sub(self.inactive_file)
    }

    /// Unreclaimable memory: usage minus disk-backed page cache.
    #[must_use]
    pub fn unreclaimable(&self) -> u64 {
        self.usage.saturating_sub(self.file.saturating_sub(self.shared))
    }
}

/// Block I/O counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Io {
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Reads.
    pub reads: u64,
    /// Writes.
    pub writes: u64,
}

impl Io {
    fn parse_v1(bytes: &str, operations: &str) -> Io {
        Io {
            read_bytes: sum_v1_io(bytes, "Read"),
            written_bytes: sum_v1_io(bytes, "Write"),
            reads: sum_v1_io(operations, "Read"),
            writes: sum_v1_io(operations, "Write"),
        }
    }

    fn parse_v2(stat: &str) -> Io {
        Io {
            read_bytes: sum_v2_io(stat, "rbytes="),
            written_bytes: sum_v2_io(stat, "wbytes="),
            reads: sum_v2_io(stat, "rios="),
            writes: sum_v2_io(stat, "wios="),
        }
    }
}

impl Hierarchy {
    /// The usage of a cgroup; `None` if it does not exist. `/` is the whole machine, for which v2 reports no memory.
    pub fn usage(&self, group: &str) -> io::Result<Option<Usage>> {
        let files = Files { hierarchy: self, group };
        let Some(accounted) = files.read("cpuacct", ["cpuacct.usage", "cpu.stat"])? else { return Ok(None) };
        Ok(Some(match self {
            Self::V1(_) => files.usage_v1(parse_counter(&accounted))?,
            Self::V2(_) => files.usage_v2(&accounted)?,
        }))
    }

    /// A cgroup's block I/O by device number, such as `8:0`. Devices that it has not used may be missing.
    pub fn io_by_device(&self, group: &str) -> io::Result<BTreeMap<String, Io>> {
        let files = Files { hierarchy: self, group };
        let (bytes, operations) = match self {
            Self::V1(_) => files.blkio()?,
            Self::V2(_) => (files.read_or_empty("io", "io.stat")?, String::new()),
        };

        let mut by_device = BTreeMap::new();
        for device in bytes.lines().filter_map(device_of_line) {
            // v1 has several lines for each device.
            if by_device.contains_key(device) {
                continue;
            }
            let io = match self {
                Self::V1(_) => {
                    Io::parse_v1(&lines_of_device(&bytes, device), &lines_of_device(&operations, device))
                }
                Self::V2(_) => Io::parse_v2(&lines_of_device(&bytes, device)),
            };
            by_device.insert(device.to_owned(), io);
        }
        Ok(by_device)
    }

    /// Any process of the cgroup itself; `None` if it has none.
    pub fn first_process(&self, group: &str) -> io::Result<Option<u32>> {
        let files = Files { hierarchy: self, group };
        let text = files.read("memory", ["cgroup.procs", "cgroup.procs"])?.unwrap_or_default();
        Ok(text.lines().next().and_then(|line| line.trim().parse().ok()))
    }
}

pub(super) struct Files<'a> {
    pub hierarchy: &'a Hierarchy,
    pub group: &'a str,
}

impl Files<'_> {
    /// Reads a file by its v1 or v2 name; `None` if it does not exist.
    pub fn read(&self, controller: &str, [v1, v2]: [&str; 2]) -> io::Result<Option<String>> {
        let (root, file) = match self.hierarchy {
            Hierarchy::V1(controllers) => match controllers.get(controller) {
                Some(root) => (root, v1),
                None => return Ok(None),
            },
            Hierarchy::V2(root) => (root, v2),
        };

        match offload::fs::read_to_string(directory(root, self.group)?.join(file)) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.raw_os_error() == Some(NO_DEVICE) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads a file; empty if it does not exist.
    pub fn read_or_empty(&self, controller: &str, file: &str) -> io::Result<String> {
        Ok(self.read(controller, [file, file])?.unwrap_or_default())
    }

    /// The v1 files with bytes and with operations.
    fn blkio(&self) -> io::Result<(String, String)> {
        Ok((
            self.read_or_empty("blkio", "blkio.throttle.io_service_bytes")?,
            self.read_or_empty("blkio", "blkio.throttle.io_serviced")?,
        ))
    }

    fn usage_v1(&self, cpu: u64) -> io::Result<Usage> {
        let throttling = self.read_or_empty("cpu", "cpu.stat")?;
        let memory = self.read_or_empty("memory", "memory.stat")?;
        let limit = parse_counter(&self.read_or_empty("memory", "memory.limit_in_bytes")?);
        let (bytes, operations) = self.blkio()?;

        Ok(Usage {
            cpu: Cpu {
                total: cpu,
                periods: stat_field(&throttling, "nr_periods"),
                throttled_periods: stat_field(&throttling, "nr_throttled"),
                throttled: stat_field(&throttling, "throttled_time"),
            },
            memory: Memory {
                usage: parse_counter(&self.read_or_empty("memory", "memory.usage_in_bytes")?),
                inactive_file: stat_field(&memory, "total_inactive_file"),
                anonymous: stat_field(&memory, "total_rss"),
                file: stat_field(&memory, "total_cache"),
                shared: stat_field(&memory, "total_shmem"),
                swap: stat_field(&memory, "total_swap"),
                faults: stat_field(&memory, "total_pgfault"),
                major_faults: stat_field(&memory, "total_pgmajfault"),
                limit: if (1..UNLIMITED).contains(&limit) { Some(limit) } else { None },
            },
            io: Io::parse_v1(&bytes, &operations),
            processes: parse_counter(&self.read_or_empty("pids", "pids.current")?),
            ..Usage::default()
        })
    }

    fn usage_v2(&self, cpu: &str) -> io::Result<Usage> {
        let memory = self.read_or_empty("memory", "memory.stat")?;
        let io = self.read_or_empty("io", "io.stat")?;

        Ok(Usage {
            cpu: Cpu {
                total: stat_field(cpu, "usage_usec") * 1000,
                periods: stat_field(cpu, "nr_periods"),
                throttled_periods: stat_field(cpu, "nr_throttled"),
                throttled: stat_field(cpu, "throttled_usec") * 1000,
            },
            memory: Memory {
                usage: parse_counter(&self.read_or_empty("memory", "memory.current")?),
                inactive_file: stat_field(&memory, "inactive_file"),
                anonymous: stat_field(&memory, "anon"),
                file: stat_field(&memory, "file"),
                shared: stat_field(&memory, "shmem"),
                swap: parse_counter(&self.read_or_empty("memory", "memory.swap.current")?),
                faults: stat_field(&memory, "pgfault"),
                major_faults: stat_field(&memory, "pgmajfault"),
                limit: self.read_or_empty("memory", "memory.max")?.trim().parse().ok(),
            },
            io: Io::parse_v2(&io),
            processes: parse_counter(&self.read_or_empty("pids", "pids.current")?),
            cpu_pressure: self.pressure("cpu")?,
            memory_pressure: self.pressure("memory")?,
            io_pressure: self.pressure("io")?,
        })
    }

    fn pressure(&self, controller: &str) -> io::Result<Option<Pressure>> {
        match self.read_or_empty(controller, &format!("{controller}.pressure")) {
            // A kernel that was booted with psi=0 may still have the files.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(None),
            text => Ok(Pressure::parse(&text?)),
        }
    }
}

fn directory(root: &Path, group: &str) -> io::Result<PathBuf> {
    if group == "/" { Ok(root.to_owned()) } else { cgroup_directory(root, group) }
}

pub(super) fn parse_counter(text: &str) -> u64 {
    text.trim().parse().unwrap_or(0)
}

/// The value in the line `name value`.
pub(super) fn stat_field(text: &str, name: &str) -> u64 {
    let mut pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs.find(|(key, _)| *key == name).map_or(0, |(_, value)| parse_counter(value))
}

/// The device number at the start of a line of I/O counters. The line with the total has none.
fn device_of_line(line: &str) -> Option<&str> {
    line.split(' ').next().filter(|word| word.contains(':'))
}

fn lines_of_device(text: &str, device: &str) -> String {
    let lines: Vec<_> = text.lines().filter(|line| device_of_line(line) == Some(device)).collect();
    lines.join("\n")
}

/// The sum over lines such as `8:0 Read 4096`.
fn sum_v1_io(text: &str, operation: &str) -> u64 {
    let mut sum = 0;
    for line in text.lines() {
        let fields: Vec<_> = line.split(' ').collect();
        if let [_device, name, count] = fields[..]
            && name == operation
        {
            sum += parse_counter(count);
        }
    }
    sum
}

/// The sum over lines such as `8:0 rbytes=4096 wbytes=0`.
fn sum_v2_io(text: &str, name: &str) -> u64 {
    text.split_ascii_whitespace().filter_map(|word| word.strip_prefix(name)).map(parse_counter).sum()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A hierarchy of ordinary files.
    pub fn hierarchy(version: u8, files: &[(&str, &str)]) -> (tempfile::TempDir, Hierarchy) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for (path, text) in files {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("made");
            std::fs::write(path, text).expect("written");
        }
        let of = |name: &str| (name.to_owned(), dir.path().join(name));
        let found = match version {
            1 => Hierarchy::V1(["cpu", "cpuacct", "memory", "pids", "blkio"].map(of).into()),
            _ => Hierarchy::V2(dir.path().to_owned()),
        };
        (dir, found)
    }

    #[test]
    fn v1_and_v2_report_the_same_usage() {
        let v1 = hierarchy(
            1,
            &[
                ("cpuacct/p/cpuacct.usage", "5000\n"),
                ("cpu/p/cpu.stat", "nr_periods 4\nnr_throttled 2\nthrottled_time 3000\n"),
                ("memory/p/memory.usage_in_bytes", "900\n"),
                ("memory/p/memory.limit_in_bytes", "9223372036854771712\n"),
                (
                    "memory/p/memory.stat",
                    "cache 1\ntotal_cache 600\ntotal_shmem 50\ntotal_rss 300\ntotal_inactive_file 100\ntotal_pgfault 7\ntotal_pgmajfault 1\n",
                ),
                ("pids/p/pids.current", "3\n"),
                (
                    "blkio/p/blkio.throttle.io_service_bytes",
                    "8:0 Read 10\n8:0 Write 20\n8:16 Read 1\nTotal 31\n",
                ),
                ("blkio/p/blkio.throttle.io_serviced", "8:0 Read 2\n8:0 Write 3\nTotal 5\n"),
            ],
        );
        let v2 = hierarchy(
            2,
            &[
                ("p/cpu.stat", "usage_usec 5\nuser_usec 4\nnr_periods 4\nnr_throttled 2\nthrottled_usec 3\n"),
                ("p/memory.current", "900\n"),
                ("p/memory.max", "max\n"),
                (
                    "p/memory.stat",
                    "anon 300\nfile 600\nshmem 50\ninactive_file 100\nactive_file 500\npgfault 7\npgmajfault 1\n",
                ),
                ("p/pids.current", "3\n"),
                ("p/io.stat", "8:0 rbytes=10 wbytes=20 rios=2 wios=3 dbytes=0 dios=0\n8:16 rbytes=1\n"),
            ],
        );
        let devices = [&v1.1, &v2.1].map(|found| found.io_by_device("/p").expect("readable"));
        let first = Io { read_bytes: 10, written_bytes: 20, reads: 2, writes: 3 };
        let expected =
            [("8:0".to_owned(), first), ("8:16".to_owned(), Io { read_bytes: 1, ..Io::default() })];
        assert_eq!(devices, [BTreeMap::from(expected.clone()), BTreeMap::from(expected)]);
        let [v1, v2] = [&v1.1, &v2.1].map(|found| found.usage("/p").expect("readable").expect("there"));
        assert_eq!(v1, v2);
        assert_eq!((v1.cpu.total, v1.cpu.throttled, v1.memory.working_set()), (5000, 3000, 800));
        assert_eq!(v1.memory.unreclaimable(), 350);
        assert_eq!((v1.io.read_bytes, v1.io.writes, v1.processes, v1.memory.limit), (11, 3, 3, None));
    }

    #[test]
    fn a_missing_cgroup_has_no_usage() {
        for version in [1, 2] {
            let (_dir, found) = hierarchy(version, &[]);
            assert_eq!(found.usage("/gone").expect("no error"), None);
            assert_eq!(found.first_process("/gone").expect("no error"), None);
            assert!(found.usage("/../x").is_err(), "a name cannot lead out");
        }
    }

    #[test]
    fn the_root_cgroup_reports_cpu_time() {
        let found = Hierarchy::detect().expect("a cgroup hierarchy");
        assert!(found.usage("/").expect("readable").is_some_and(|usage| usage.cpu.total > 0));
    }
}
