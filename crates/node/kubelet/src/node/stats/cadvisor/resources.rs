//! The families about the CPU, memory and processes of cgroups.

use host::cgroup::{Cpu, Details, Usage};
use jiff::Timestamp;

use super::cgroups::Cgroup;
use super::processes::OpenFiles;
use super::start_family;
use crate::shared::metrics::{Page, nanos_to_seconds};

/// A name, a help text, and how to get the value.
type Family<Source> = (&'static str, &'static str, fn(&Source) -> f64);

const USAGE: &[Family<Usage>] = &[
    ("container_memory_cache", "Bytes of page cache.", |usage| usage.memory.file as f64),
    ("container_memory_rss", "Bytes of anonymous memory.", |usage| usage.memory.anonymous as f64),
    ("container_memory_swap", "Bytes in swap.", |usage| usage.memory.swap as f64),
    ("container_memory_total_inactive_file_bytes", "Inactive page cache.", |usage| {
        usage.memory.inactive_file as f64
    }),
    ("container_memory_usage_bytes", "Memory with all page cache.", |usage| usage.memory.usage as f64),
    ("container_memory_working_set_bytes", "Memory without inactive page cache.", |usage| {
        usage.memory.working_set() as f64
    }),
    ("container_spec_memory_limit_bytes", "Memory limit, or 0.", |usage| {
        usage.memory.limit.unwrap_or(0) as f64
    }),
    ("container_threads", "Number of threads.", |usage| usage.processes as f64),
    ("container_pressure_cpu_stalled_seconds_total", "Time in which all tasks waited for a CPU.", |usage| {
        usage.cpu_pressure.unwrap_or_default().full.total.as_secs_f64()
    }),
    ("container_pressure_cpu_waiting_seconds_total", "Time in which some tasks waited for a CPU.", |usage| {
        usage.cpu_pressure.unwrap_or_default().some.total.as_secs_f64()
    }),
    ("container_pressure_io_stalled_seconds_total", "Time in which all tasks waited for I/O.", |usage| {
        usage.io_pressure.unwrap_or_default().full.total.as_secs_f64()
    }),
    ("container_pressure_io_waiting_seconds_total", "Time in which some tasks waited for I/O.", |usage| {
        usage.io_pressure.unwrap_or_default().some.total.as_secs_f64()
    }),
    (
        "container_pressure_memory_stalled_seconds_total",
        "Time in which all tasks waited for memory.",
        |usage| usage.memory_pressure.unwrap_or_default().full.total.as_secs_f64(),
    ),
    (
        "container_pressure_memory_waiting_seconds_total",
        "Time in which some tasks waited for memory.",
        |usage| usage.memory_pressure.unwrap_or_default().some.total.as_secs_f64(),
    ),
];

/// Only for cgroups with a CPU limit.
const THROTTLING: &[Family<Cpu>] = &[
    ("container_cpu_cfs_periods_total", "CFS periods in which it ran.", |cpu| cpu.periods as f64),
    ("container_cpu_cfs_throttled_periods_total", "Throttled CFS periods.", |cpu| {
        cpu.throttled_periods as f64
    }),
    ("container_cpu_cfs_throttled_seconds_total", "Throttled time.", |cpu| nanos_to_seconds(cpu.throttled)),
];

const DETAILS: &[Family<Details>] = &[
    ("container_cpu_system_seconds_total", "CPU time in the kernel.", |details| {
        details.cpu_system.as_secs_f64()
    }),
    ("container_cpu_user_seconds_total", "CPU time in user mode.", |details| details.cpu_user.as_secs_f64()),
    ("container_memory_failcnt", "Times that the limit was reached.", |details| {
        details.memory_limit_hits as f64
    }),
    ("container_memory_kernel_usage", "Bytes of kernel memory.", |details| details.kernel_memory as f64),
    ("container_memory_mapped_file", "Bytes of mapped files.", |details| details.mapped_file as f64),
    ("container_memory_max_usage_bytes", "Highest memory usage.", |details| details.memory_peak as f64),
    ("container_memory_total_active_file_bytes", "Active page cache.", |details| details.active_file as f64),
    ("container_oom_events_total", "Processes killed for lack of memory.", |details| {
        details.oom_kills as f64
    }),
    ("container_processes", "Number of processes.", |details| details.pids.len() as f64),
    ("container_spec_cpu_period", "CFS period in microseconds.", |details| details.cpu_period as f64),
    ("container_spec_cpu_shares", "CPU shares.", |details| details.cpu_shares as f64),
    ("container_spec_memory_reservation_limit_bytes", "Reserved memory.", |details| {
        details.memory_reservation.unwrap_or(0) as f64
    }),
    ("container_spec_memory_swap_limit_bytes", "Swap limit, or 0.", |details| {
        details.swap_limit.unwrap_or(0) as f64
    }),
    ("container_threads_max", "Limit on threads, or 0.", |details| details.max_threads.unwrap_or(0) as f64),
];

const OPEN_FILES: &[Family<OpenFiles>] = &[
    ("container_file_descriptors", "Open file descriptors.", |files| files.descriptors as f64),
    ("container_sockets", "Open sockets.", |files| files.sockets as f64),
];

pub(super) fn write(page: &mut Page, cgroups: &[Cgroup<'_>], at: Timestamp) {
    let mut writer = Writer { page, cgroups, sampled_at: at, timestamp: None };
    for (name, help, value) in USAGE {
        writer.family(name, help).series(&[], &|cgroup| cgroup.usage.as_ref().map(value));
    }
    for (name, help, value) in THROTTLING {
        writer.family(name, help).series(&[], &|cgroup| {
            cpu_quota(cgroup)?;
            Some(value(&cgroup.usage?.cpu))
        });
    }
    for (name, help, value) in DETAILS {
        writer.family(name, help).series(&[], &|cgroup| cgroup.details.as_ref().map(value));
    }
    for (name, help, value) in OPEN_FILES {
        writer.family(name, help).series(&[], &|cgroup| cgroup.open_files.as_ref().map(value));
    }

    writer
        .family("container_cpu_usage_seconds_total", "CPU time.")
        .series(&[("cpu", "total")], &|cgroup| Some(nanos_to_seconds(cgroup.usage?.cpu.total)));
    writer
        .family("container_spec_cpu_quota", "Microseconds of CPU time in each CFS period.")
        .series(&[], &cpu_quota);
    writer
        .family("container_ulimits_soft", "Soft limits of the first process.")
        .series(&[("ulimit", "max_open_files")], &|cgroup| Some(cgroup.open_files?.limit? as f64));
    writer
        .family("container_last_seen", "Unix time of the sample.")
        .series(&[], &|_| Some(at.as_second() as f64));
    writer
        .family("container_start_time_seconds", "Unix time of the start.")
        .series(&[], &|cgroup| Some(cgroup.started?.as_second() as f64));

    // cAdvisor also reports one number for both scopes.
    writer.family("container_memory_failures_total", "Page faults.");
    for scope in ["container", "hierarchy"] {
        let labels = |failure_type| [("failure_type", failure_type), ("scope", scope)];
        writer.series(&labels("pgfault"), &|cgroup| Some(cgroup.usage?.memory.faults as f64));
        writer.series(&labels("pgmajfault"), &|cgroup| Some(cgroup.usage?.memory.major_faults as f64));
    }
    write_load(&mut writer);
}

/// Upstream's kubelet leaves cAdvisor's load reader off, and serves zeros. Dashboards use the series to list containers.
fn write_load(writer: &mut Writer<'_>) {
    let help = "Not measured, and always 0.";
    let zero = |cgroup: &Cgroup<'_>| cgroup.usage.map(|_| 0.0);
    for name in ["container_cpu_load_average_10s", "container_cpu_load_d_average_10s"] {
        writer.family(name, help).series(&[], &zero);
    }

    writer.family("container_tasks_state", help);
    for state in ["iowaiting", "running", "sleeping", "stopped", "uninterruptible"] {
        writer.series(&[("state", state)], &zero);
    }
}

fn cpu_quota(cgroup: &Cgroup<'_>) -> Option<f64> {
    Some(cgroup.details.as_ref()?.cpu_quota? as f64)
}

struct Writer<'a> {
    page: &'a mut Page,
    cgroups: &'a [Cgroup<'a>],
    sampled_at: Timestamp,
    /// That of the current family's series.
    timestamp: Option<Timestamp>,
}

impl Writer<'_> {
    fn family(&mut self, name: &'static str, help: &str) -> &mut Self {
        // As upstream, settings have no timestamp, so Prometheus marks them stale as soon as the container is gone.
        let is_setting = name.starts_with("container_spec_") || name == "container_start_time_seconds";
        self.timestamp = if is_setting { None } else { Some(self.sampled_at) };
        start_family(self.page, name, help);
        self
    }

    /// Adds a series for each cgroup that has a value.
    fn series(&mut self, labels: &[(&str, &str)], value: &dyn Fn(&Cgroup<'_>) -> Option<f64>) {
        for cgroup in self.cgroups {
            if let Some(value) = value(cgroup) {
                self.page.add(&cgroup.labels(labels), value, self.timestamp);
            }
        }
    }
}
