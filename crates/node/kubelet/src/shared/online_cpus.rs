//! The machine's CPUs, as the kernel lists them.

use std::path::Path;

use crate::rules::cpu_set::CpuSet;

pub(crate) const SYSFS_DEVICES: &str = "/sys/devices/system";

/// Reads a CPU list of the kernel.
pub(crate) fn read(path: &Path) -> std::io::Result<CpuSet> {
    offload::fs::read_to_string(path)?.parse().map_err(std::io::Error::other)
}

/// The machine, with all its online CPUs. Those that the kubelet's own process may use are often fewer: it is confined to the
/// reserved CPUs, or has a CPU quota, and neither applies to pods.
pub(crate) fn machine_with_online_cpus() -> std::io::Result<host::system::Machine> {
    let mut machine = host::system::machine()?;
    match read(&Path::new(SYSFS_DEVICES).join("cpu/online")) {
        Ok(online) => machine.cpus = online.len(),
        Err(error) => tracing::debug!(%error, "failed to read the online CPUs; counting this process's"),
    }
    Ok(machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_has_cpus_that_the_kubelet_may_not_use() {
        let online = read("/sys/devices/system/cpu/online".as_ref()).expect("sysfs");
        let mut only_one = rustix::thread::CpuSet::new();
        only_one.set(rustix::thread::sched_getcpu());
        rustix::thread::sched_setaffinity(None, &only_one).expect("a thread may narrow its affinity");
        assert_eq!(machine_with_online_cpus().expect("a machine").cpus, online.len());
    }
}
