//! The checks of the host that the configuration asks for, and the settings of the kubelet's own process.

use std::time::Duration;

use anyhow::{anyhow, bail};
use host::cgroup::Hierarchy;
use host::process::ProcessError;
use host::tunables;

use crate::config::{Config, SwapBehavior};
use crate::podspec::SwapLimit;

/// The kernel parameters that upstream's `setupKernelTunables` expects.
const KERNEL_DEFAULTS: [(&str, i64); 6] = [
    ("vm/overcommit_memory", 1),
    ("vm/panic_on_oom", 0),
    ("kernel/panic", 10),
    ("kernel/panic_on_oops", 1),
    ("kernel/keys/root_maxkeys", 1_000_000),
    ("kernel/keys/root_maxbytes", 25_000_000),
];
/// How often the iptables chains are checked. A firewall reload deletes them.
const CHAIN_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Fails if the host contradicts the configuration. Changes nothing.
pub fn check(config: &Config) -> anyhow::Result<()> {
    // Only the text is kept: it includes the cause, which a report of the error chain would repeat.
    crate::cpu_manager::CpuManager::load(config).map_err(|error| anyhow!("{error}"))?;

    let settings = &config.host;
    if settings.protect_kernel_defaults {
        check_kernel_defaults(tunables::sysctl)?;
    }

    if settings.fail_swap_on {
        let (devices, _) = tunables::swap().map_err(|error| anyhow!("failSwapOn: /proc/swaps: {error}"))?;
        if !devices.is_empty() {
            bail!(
                "failSwapOn: swap is on ({}); run `swapoff -a`, or set the field to false",
                devices.join(", ")
            );
        }
    }

    if settings.fail_cgroup_v1 || config.pod_pids_limit.is_some() || config.single_process_oom_kill.is_some()
    {
        check_cgroups(config, &Hierarchy::detect().map_err(|error| anyhow!("{error}"))?)?;
    }
    Ok(())
}

/// The host's cgroups. A node in a user namespace may have none, and then gets a hierarchy without controllers, which
/// limits and measures nothing.
pub(crate) fn detect_cgroups() -> std::io::Result<Hierarchy> {
    let is_in_user_namespace = image_store::Store::uses_user_xattrs();
    match Hierarchy::detect() {
        Err(error) if is_in_user_namespace => {
            tracing::warn!(%error, "the CPU and memory of pods are neither limited nor measured");
            Ok(Hierarchy::V1([].into()))
        }
        detected => detected,
    }
}

fn check_kernel_defaults(read: impl Fn(&str) -> std::io::Result<i64>) -> anyhow::Result<()> {
    let mut wrong = Vec::new();
    for (name, expected) in KERNEL_DEFAULTS {
        let actual = read(name).map_err(|error| anyhow!("protectKernelDefaults: {error}"))?;
        if actual != expected {
            wrong.push(format!("{}={expected} (it is {actual})", name.replace('/', ".")));
        }
    }

    if wrong.is_empty() {
        return Ok(());
    }
    Err(anyhow!(
        "protectKernelDefaults: set these kernel parameters, for example in /etc/sysctl.d: {}",
        wrong.join(", ")
    ))
}

fn check_cgroups(config: &Config, hierarchy: &Hierarchy) -> anyhow::Result<()> {
    let Hierarchy::V1(controllers) = hierarchy else { return Ok(()) };
    if config.host.fail_cgroup_v1 {
        bail!("failCgroupV1: the host uses cgroup v1; boot it with cgroup v2, or set the field to false");
    }
    if config.single_process_oom_kill == Some(false) {
        bail!("singleProcessOOMKill: must not be false on a host with cgroup v1");
    }
    if config.pod_pids_limit.is_some() && !controllers.contains_key("pids") {
        bail!("podPidsLimit: the pids cgroup controller is not mounted");
    }
    Ok(())
}

/// Applies the settings of the process. As upstream, one that the host does not permit is only a warning.
pub(crate) fn configure_process(config: &Config) {
    let settings = &config.host;
    let join = |group: &str| Hierarchy::detect()?.join(group);
    for (field, outcome) in [
        ("oomScoreAdj", settings.oom_score_adj.map(tunables::set_oom_score_adj)),
        ("maxOpenFiles", settings.max_open_files.map(tunables::set_max_open_files)),
        ("kubeletCgroups", settings.kubelet_cgroup.as_deref().map(join)),
    ] {
        if let Some(Err(error)) = outcome {
            tracing::warn!(%error, "failed to apply {field}");
        }
    }
}

/// How the swap of containers is limited on this host.
pub(crate) fn swap_limit(config: &Config, hierarchy: &Hierarchy) -> std::io::Result<SwapLimit> {
    let Some(behavior) = config.swap_behavior else { return Ok(SwapLimit::Unmanaged) };
    let (_, total) = tunables::swap()?;
    if !hierarchy.limits_swap() {
        if total > 0 {
            tracing::warn!(
                "memorySwap.swapBehavior has no effect: the kernel does not account swap to cgroups"
            );
        }
        return Ok(SwapLimit::Unmanaged);
    }

    Ok(match (behavior, hierarchy) {
        (SwapBehavior::LimitedSwap, Hierarchy::V2(_)) => SwapLimit::Share(total),
        (SwapBehavior::NoSwap, Hierarchy::V2(_)) => SwapLimit::Share(0),
        (behavior, Hierarchy::V1(_)) => {
            if behavior == SwapBehavior::LimitedSwap {
                tracing::warn!("memorySwap.swapBehavior: LimitedSwap needs cgroup v2; NoSwap applies");
            }
            SwapLimit::WithinMemoryLimit
        }
    })
}

/// Keeps upstream's utility chains in iptables. Never returns.
pub(crate) async fn sync_iptables_chains() {
    loop {
        if let Err(error) = create_missing_chains().await {
            tracing::warn!(%error, "makeIPTablesUtilChains: failed to create the chains; retrying");
        }
        tokio::time::sleep(CHAIN_CHECK_INTERVAL).await;
    }
}

async fn create_missing_chains() -> Result<(), ProcessError> {
    match missing_chains(&host::iptables::save().await?) {
        Some(script) => host::iptables::restore(&script, |_| {}).await,
        None => Ok(()),
    }
}

/// The script that adds what a listing lacks: the chain by which programs detect the host's iptables variant, and the one
/// that keeps other hosts from reaching loopback addresses when `route_localnet` is on.
fn missing_chains(saved: &str) -> Option<String> {
    let has = |start: &str| saved.lines().any(|line| line.starts_with(start));
    let mut script = String::new();
    if !has(":KUBE-IPTABLES-HINT ") {
        script += "*mangle\n:KUBE-IPTABLES-HINT - [0:0]\nCOMMIT\n";
    }

    let mut filter = String::new();
    if !has("-A KUBE-FIREWALL ") {
        filter += ":KUBE-FIREWALL - [0:0]\n\
                   -A KUBE-FIREWALL ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP\n";
    }
    for chain in ["INPUT", "OUTPUT"] {
        if !has(&format!("-A {chain} -j KUBE-FIREWALL")) {
            filter += &format!("-I {chain} -j KUBE-FIREWALL\n");
        }
    }
    if !filter.is_empty() {
        script += &format!("*filter\n{filter}COMMIT\n");
    }

    (!script.is_empty()).then_some(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_differing_kernel_parameter_is_reported_with_its_value() {
        let expected =
            |name: &str| KERNEL_DEFAULTS.iter().find(|(known, _)| *known == name).expect("known").1;
        check_kernel_defaults(|name| Ok(expected(name))).expect("upstream's values");
        let error =
            check_kernel_defaults(|name| Ok(if name.contains("/panic") { 0 } else { expected(name) }));
        let error = error.expect_err("two differ").to_string();
        assert!(error.ends_with(": kernel.panic=10 (it is 0), kernel.panic_on_oops=1 (it is 0)"), "{error}");
        check_kernel_defaults(|_| Err(std::io::ErrorKind::NotFound.into())).expect_err("unreadable");
    }

    #[test]
    fn settings_that_cgroup_v1_cannot_serve_are_refused() {
        type Change = fn(&mut Config);
        let cases: [(&str, Change); 3] = [
            ("failCgroupV1", |config| config.host.fail_cgroup_v1 = true),
            ("singleProcessOOMKill", |config| config.single_process_oom_kill = Some(false)),
            ("podPidsLimit", |config| config.pod_pids_limit = Some(100)),
        ];
        for (field, change) in cases {
            let mut config = Config::new("n", "/d");
            change(&mut config);
            check_cgroups(&config, &Hierarchy::V2("/c".into())).expect("cgroup v2");
            let error = check_cgroups(&config, &Hierarchy::V1([].into())).expect_err(field).to_string();
            assert!(error.starts_with(field), "{error}");
        }
    }

    #[test]
    fn only_missing_chains_and_jumps_are_added() {
        let saved = missing_chains("").expect("all is missing").replace("-I ", "-A ");
        assert_eq!(missing_chains(&saved), None);
        let script = missing_chains(&saved.replace("-A INPUT -j KUBE-FIREWALL\n", ""));
        assert_eq!(script.as_deref(), Some("*filter\n-I INPUT -j KUBE-FIREWALL\nCOMMIT\n"));
    }
}
