//! The `process_*` metrics, from `/proc`. A value that cannot be read is omitted.

use std::fs;
use std::sync::OnceLock;

use crate::page::{Kind, Page};

/// The unit of times in `/proc`, which is the same on all supported architectures.
const TICKS_PER_SECOND: f64 = 100.0;

// Fields of `/proc/PID/stat`, numbered as in proc(5).
const USER_TIME: usize = 14;
const SYSTEM_TIME: usize = 15;
const START_TIME: usize = 22;

/// Writes the families whose names start with `prefix`.
pub(crate) fn write(page: &mut Page, prefix: &str) {
    let stat = read_or_empty("/proc/self/stat");
    let status = read_or_empty("/proc/self/status");
    let bytes = |key: &str| Some(number_after(&status, key)? * 1024.0);
    let cpu = cpu_seconds(&stat);
    let started = start_time(&stat);
    let open = fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as f64);
    let limit = number_after(&read_or_empty("/proc/self/limits"), "Max open files");

    for (name, help, value) in [
        ("process_cpu_seconds_total", "Total user and system CPU time spent in seconds.", cpu),
        ("process_max_fds", "Maximum number of open file descriptors.", limit),
        ("process_open_fds", "Number of open file descriptors.", open),
        ("process_resident_memory_bytes", "Resident memory size in bytes.", bytes("VmRSS:")),
        ("process_start_time_seconds", "Start time of the process since unix epoch in seconds.", started),
        ("process_virtual_memory_bytes", "Virtual memory size in bytes.", bytes("VmSize:")),
    ] {
        if name.starts_with(prefix)
            && let Some(value) = value
        {
            let kind = if name.ends_with("_total") { Kind::Counter } else { Kind::Gauge };
            page.family(name, kind, help).add(&[], value, None);
        }
    }
}

fn read_or_empty(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn cpu_seconds(stat: &str) -> Option<f64> {
    Some(stat_seconds(stat, USER_TIME)? + stat_seconds(stat, SYSTEM_TIME)?)
}

fn start_time(stat: &str) -> Option<f64> {
    // The kernel's boot time moves when the clock is set, which would look like a restart.
    static BOOT_TIME: OnceLock<Option<f64>> = OnceLock::new();

    let boot_time = *BOOT_TIME.get_or_init(|| number_after(&read_or_empty("/proc/stat"), "btime"));
    Some(boot_time? + stat_seconds(stat, START_TIME)?)
}

fn stat_seconds(stat: &str, number: usize) -> Option<f64> {
    Some(stat_field(stat, number)? / TICKS_PER_SECOND)
}

/// A field of `/proc/PID/stat`, numbered as in proc(5). The second is the command, which may contain spaces and parentheses.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
}

fn number_after(text: &str, key: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_counted_after_the_command() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 140 150 0 0 20 0 1 0 220 5 6";
        assert_eq!(
            [14, 15, 22].map(|field| stat_field(stat, field)),
            [Some(140.0), Some(150.0), Some(220.0)]
        );
    }

    #[test]
    fn every_value_of_this_process_is_found() {
        let mut page = Page::default();
        write(&mut page, "");
        assert_eq!(page.text().lines().filter(|line| line.starts_with("process_")).count(), 6);
    }
}
