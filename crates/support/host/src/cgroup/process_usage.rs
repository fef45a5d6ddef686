//! The CPU time and memory of one process, from `/proc`.

use std::io;
use std::time::Duration;

use crate::cgroup::{Cpu, Memory, Usage};
use crate::system::meminfo;

/// The unit of times in `/proc`, which is the same on all supported architectures.
const NANOSECONDS_PER_TICK: u64 = 10_000_000;

// Fields of `/proc/PID/stat`, numbered as in proc(5).
const STATE: usize = 3;
const MINOR_FAULTS: usize = 10;
const MAJOR_FAULTS: usize = 12;
const USER_TIME: usize = 14;
const SYSTEM_TIME: usize = 15;
const START_TIME: usize = 22;

/// What a process has used, without its children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessUsage {
    /// The time from boot to its start.
    pub started_after_boot: Duration,
    /// CPU time and resident memory, in the form of a cgroup's.
    pub usage: Usage,
}

impl ProcessUsage {
    /// Reads the counters of a running process.
    pub fn read(pid: u32) -> io::Result<Self> {
        let stat = crate::files::read_lossy(format!("/proc/{pid}/stat"))?;
        let status = crate::files::read_lossy(format!("/proc/{pid}/status"))?;
        Self::parse(&stat, &status).ok_or_else(|| io::Error::other(format!("/proc/{pid} has no usage")))
    }

    fn parse(stat: &str, status: &str) -> Option<Self> {
        // The command before the state may contain spaces and parentheses.
        let (_, from_state) = stat.rsplit_once(')')?;
        let field = |number: usize| from_state.split_whitespace().nth(number - STATE)?.parse::<u64>().ok();

        let ticks = field(USER_TIME)? + field(SYSTEM_TIME)?;
        let cpu = Cpu { total: ticks * NANOSECONDS_PER_TICK, ..Cpu::default() };
        let memory = Memory {
            usage: meminfo(status, "VmRSS")?,
            anonymous: meminfo(status, "RssAnon")?,
            swap: meminfo(status, "VmSwap")?,
            faults: field(MINOR_FAULTS)? + field(MAJOR_FAULTS)?,
            major_faults: field(MAJOR_FAULTS)?,
            ..Memory::default()
        };

        Some(Self {
            started_after_boot: Duration::from_nanos(field(START_TIME)? * NANOSECONDS_PER_TICK),
            usage: Usage { cpu, memory, ..Usage::default() },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_counted_after_the_command() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 90 0 3 0 140 150 0 0 20 0 1 0 220 5 6";
        let status = "VmRSS:\t    8 kB\nRssAnon:\t    2 kB\nVmSwap:\t    0 kB\n";
        let process = ProcessUsage::parse(stat, status).expect("all fields are there");
        assert_eq!(process.started_after_boot, Duration::from_millis(2200));
        assert_eq!(process.usage.cpu.total, 2_900_000_000);
        assert_eq!(process.usage.memory.working_set(), 8192);
        assert_eq!(process.usage.memory.faults, 93);
        assert_eq!(ProcessUsage::parse(stat, "State:\tZ (zombie)\n"), None);
    }
}
