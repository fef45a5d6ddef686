//! Which core, last-level cache, NUMA node and socket each online CPU belongs to.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use node_files::files;
use offload::PathExt;

use crate::rules::cpu_set::CpuSet;
use crate::shared::online_cpus;

/// A kind of group of CPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    Socket,
    NumaNode,
    /// Upstream's "uncore cache".
    Cache,
    Core,
}

/// The groups of one CPU.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Location {
    pub socket: u32,
    pub numa_node: u32,
    pub cache: u32,
    /// The core's lowest CPU. The kernel's own core IDs repeat in each socket.
    pub core: u32,
}

/// The CPUs of each group by its ID, indexed by `Level`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology([BTreeMap<u32, CpuSet>; 4]);

#[derive(Debug, thiserror::Error)]
#[error("failed to read the CPU topology from {path}: {cause}")]
pub(crate) struct TopologyError {
    path: PathBuf,
    cause: io::Error,
}

impl Topology {
    pub fn new(cpus: impl IntoIterator<Item = (u32, Location)>) -> Self {
        let mut topology = Self::default();
        for (cpu, Location { socket, numa_node, cache, core }) in cpus {
            for (groups, id) in topology.0.iter_mut().zip([socket, numa_node, cache, core]) {
                groups.entry(id).or_default().insert(cpu);
            }
        }
        topology
    }

    /// Reads the topology below `devices`, which is /sys/devices/system.
    pub fn discover(devices: &Path) -> Result<Self, TopologyError> {
        let path = devices.join("cpu/online");
        let online = online_cpus::read(&path).map_err(|cause| TopologyError { path, cause })?;

        let mut cpus = Vec::new();
        for cpu in online.iter() {
            let path = devices.join(format!("cpu/cpu{cpu}"));
            let location =
                read_cpu_location(&path, &online).map_err(|cause| TopologyError { path, cause })?;
            cpus.push((cpu, location));
        }
        Ok(Self::new(cpus))
    }

    pub fn groups(&self, level: Level) -> &BTreeMap<u32, CpuSet> {
        &self.0[level as usize]
    }

    /// The groups that have any of these CPUs.
    pub fn groups_of(&self, level: Level, cpus: &CpuSet) -> Vec<(u32, &CpuSet)> {
        let groups = self.groups(level).iter();
        groups.filter(|(_, group)| !group.is_disjoint(cpus)).map(|(id, group)| (*id, group)).collect()
    }

    pub fn all(&self) -> CpuSet {
        self.groups(Level::Socket).values().flat_map(CpuSet::iter).collect()
    }

    /// The average size of a group, rounded down.
    pub fn cpus_per(&self, level: Level) -> usize {
        let groups = self.groups(level);
        groups.values().map(CpuSet::len).sum::<usize>() / groups.len().max(1)
    }
}

fn read_cpu_location(cpu_dir: &Path, online: &CpuSet) -> io::Result<Location> {
    let siblings = online_cpus::read(&cpu_dir.join("topology/thread_siblings_list"))?.intersection(online);
    let core = siblings.iter().next().ok_or_else(|| io::Error::other("the CPU is in no core"))?;

    // Some virtual machines and ARM boards report the package -1.
    let socket = read_number(&cpu_dir.join("topology/physical_package_id"))?.unwrap_or(0);

    // A kernel without NUMA support has no such link.
    let entries = files::list(cpu_dir)?;
    let node_number = |entry: &PathBuf| entry.file_name()?.to_str()?.strip_prefix("node")?.parse().ok();
    let numa_node = entries.iter().find_map(node_number).unwrap_or(0);

    // Without a known third-level cache, the socket stands for it.
    let mut cache = socket;
    for index in files::list(&cpu_dir.join("cache"))? {
        if index.is_directory() && read_number(&index.join("level"))? == Some(3) {
            cache = read_number(&index.join("id"))?.unwrap_or(socket);
        }
    }
    Ok(Location { socket, numa_node, cache, core })
}

/// `None` if the kernel does not know the number.
fn read_number(path: &Path) -> io::Result<Option<u32>> {
    match offload::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => Ok(text?.trim().parse().ok()),
    }
}
