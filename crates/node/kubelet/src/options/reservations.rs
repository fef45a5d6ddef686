//! Resource reservations, and the cgroups that they are enforced on. Errors name the file's field.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, bail};
use api_machinery::quantity::Quantity;
use small_code::CollectBTree;

use super::config_file::KubeletConfiguration;
use crate::config::{CpuSet, Reserved};

type Amounts = BTreeMap<String, String>;

/// Applies `kubeReserved` and `systemReserved`, which flags may have replaced, and the file's fields about them.
pub(super) fn apply(
    file: &KubeletConfiguration,
    kube: &Amounts,
    system: &Amounts,
    config: &mut crate::Config,
) -> Result<()> {
    let mut kube = parse_reserved("kubeReserved", kube)?;
    let mut system = parse_reserved("systemReserved", system)?;
    let kube_cgroup = &file.kube_reserved_cgroup.0;
    let system_cgroup = &file.system_reserved_cgroup.0;

    if !file.reserved_system_cpus.is_empty() {
        if !kube_cgroup.is_empty() || !system_cgroup.is_empty() {
            bail!("reservedSystemCPUs: cannot be used with kubeReservedCgroup or systemReservedCgroup");
        }
        let cpus: CpuSet = file.reserved_system_cpus.parse().context("reservedSystemCPUs")?;
        kube.cpu_millis = 0;
        system.cpu_millis = cpus.len() as u64 * 1000;
        config.cpu_manager.reserved_cpus = cpus;
    }

    config.reserved = Reserved {
        cpu_millis: kube.cpu_millis + system.cpu_millis,
        memory: kube.memory + system.memory,
        ephemeral_storage: kube.ephemeral_storage + system.ephemeral_storage,
        pids: kube.pids + system.pids,
    };

    let Some(levels) = &file.enforce_node_allocatable else { return Ok(()) };
    config.enforcement.levels = levels.iter().map(|level| level.trim().to_owned()).collect_btree();
    for level in &config.enforcement.levels {
        let owner = level.strip_suffix("-compressible").unwrap_or(level);
        let is_compressible = owner != level;
        let (field, cgroup, mut reserved) = match owner {
            "pods" if !is_compressible => continue,
            "none" if !is_compressible && levels.len() == 1 => continue,
            "kube-reserved" => ("kubeReservedCgroup", kube_cgroup, kube),
            "system-reserved" => ("systemReservedCgroup", system_cgroup, system),
            _ => bail!(
                "enforceNodeAllocatable: invalid value {level:?}: must be none alone, or any of pods, kube-reserved, \
                 system-reserved, kube-reserved-compressible and system-reserved-compressible"
            ),
        };
        if cgroup.is_empty() {
            bail!("enforceNodeAllocatable: {level} requires {field}");
        }

        // CPU is the only compressible resource.
        if is_compressible {
            reserved = Reserved { cpu_millis: reserved.cpu_millis, ..Reserved::default() };
        }
        config.enforcement.reserved_cgroups.push((cgroup.clone(), reserved));
    }
    Ok(())
}

fn parse_reserved(field: &str, amounts: &Amounts) -> Result<Reserved> {
    let mut reserved = Reserved::default();
    for (name, text) in amounts {
        let quantity = Quantity::parse(text).map_err(|error| anyhow!("{field}: {name}: {error}"))?;
        let (slot, amount) = match name.as_str() {
            "cpu" => (&mut reserved.cpu_millis, quantity.millis()),
            "memory" => (&mut reserved.memory, quantity.units()),
            "ephemeral-storage" => (&mut reserved.ephemeral_storage, quantity.units()),
            "pid" => (&mut reserved.pids, quantity.units()),
            _ => bail!("{field}: cannot reserve {name:?} resource"),
        };
        match u64::try_from(amount) {
            Ok(amount) => *slot = amount,
            Err(_) => bail!("{field}: resource quantity for {name:?} cannot be negative: {text}"),
        }
    }
    Ok(reserved)
}
