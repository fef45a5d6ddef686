//! Applies the CPU manager's fields. What depends on the machine is checked when the kubelet starts.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};

use super::config_file::KubeletConfiguration;
use crate::config::cpu_manager::StaticPolicyOptions;

/// `options` is `cpuManagerPolicyOptions`, or the flag that replaces it. The reservations must be applied already.
pub(super) fn apply(
    file: &KubeletConfiguration,
    options: &BTreeMap<String, String>,
    config: &mut crate::Config,
) -> Result<()> {
    let settings = &mut config.cpu_manager;
    super::values::override_with(&mut settings.reconcile_period, &file.cpu_manager_reconcile_period.0);
    settings.static_policy = match file.cpu_manager_policy.as_str() {
        "" | "none" if options.is_empty() => None,
        "" | "none" => bail!("cpuManagerPolicyOptions: requires cpuManagerPolicy static"),
        "static" => Some(StaticPolicyOptions::parse(options).context("cpuManagerPolicyOptions")?),
        other => bail!("cpuManagerPolicy: unknown policy {other:?}: must be none or static"),
    };

    // Otherwise exclusive CPUs could leave none for the system and the other pods.
    if settings.static_policy.is_some() && config.reserved.cpu_millis == 0 {
        bail!(
            "cpuManagerPolicy: the static policy requires reservedSystemCPUs, or systemReserved.cpu + kubeReserved.cpu \
             to be greater than zero"
        );
    }
    Ok(())
}
