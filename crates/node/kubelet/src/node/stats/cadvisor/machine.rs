//! The `machine_*` families and `cadvisor_version_info`.

use std::io;
use std::path::Path;

use crate::node::stats::Sample;
use crate::resources::cpu_manager::topology::{Level, Topology};
use crate::shared::metrics::{Kind, Page};
use crate::shared::online_cpus::{SYSFS_DEVICES, machine_with_online_cpus};

pub(super) fn write(page: &mut Page, sample: &Sample) -> io::Result<()> {
    let machine = machine_with_online_cpus()?;
    let labels = [
        ("boot_id", machine.boot_id.as_str()),
        ("machine_id", &machine.machine_id),
        ("system_uuid", &machine.system_uuid),
    ];
    let mut gauge = |name, help, value| {
        page.family(name, Kind::Gauge, help).add(&labels, value, None);
    };
    let (swap_bytes, _) = sample.memory.swap;
    gauge("machine_cpu_cores", "Logical CPUs.", machine.cpus as f64);
    gauge("machine_memory_bytes", "Installed memory.", sample.memory.total as f64);
    gauge("machine_swap_bytes", "Size of swap.", swap_bytes as f64);

    let topology = Topology::discover(Path::new(SYSFS_DEVICES));
    match &topology {
        Ok(topology) => {
            gauge("machine_cpu_physical_cores", "CPU cores.", topology.groups(Level::Core).len() as f64);
            gauge("machine_cpu_sockets", "CPU sockets.", topology.groups(Level::Socket).len() as f64);
        }
        Err(error) => tracing::debug!(%error, "the metrics lack the numbers of cores and sockets"),
    }
    let help = "1 if the CPU topology could not be read.";
    page.family("machine_scrape_error", Kind::Gauge, help).add(&[], f64::from(topology.is_err()), None);

    // Upstream's kubelet also leaves the first three empty.
    let versions = [
        ("cadvisorRevision", ""),
        ("cadvisorVersion", ""),
        ("dockerVersion", ""),
        ("kernelVersion", &machine.kernel),
        ("osVersion", &machine.os_image),
    ];
    page.family("cadvisor_version_info", Kind::Gauge, "Versions of the kernel and the OS.")
        .add(&versions, 1.0, None);
    Ok(())
}
