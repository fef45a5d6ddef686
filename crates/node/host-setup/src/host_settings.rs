//! The checks of the host that the configuration asks for, and the settings of the kubelet's own process.

use anyhow::{anyhow, bail};
use host::cgroup::Hierarchy;
use host::system::tunables;

/// The kernel parameters that upstream's `setupKernelTunables` expects.
const KERNEL_DEFAULTS: [(&str, i64); 6] = [
    ("vm/overcommit_memory", 1),
    ("vm/panic_on_oom", 0),
    ("kernel/panic", 10),
    ("kernel/panic_on_oops", 1),
    ("kernel/keys/root_maxkeys", 1_000_000),
    ("kernel/keys/root_maxbytes", 25_000_000),
];

/// What the kubelet requires of the host, and does to it, when it starts. By default it checks and changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostSettings {
    /// `protectKernelDefaults`: fail unless the kernel parameters have upstream's values.
    pub protect_kernel_defaults: bool,
    /// `failSwapOn`
    pub fail_swap_on: bool,
    /// `failCgroupV1`
    pub fail_cgroup_v1: bool,
    /// `makeIPTablesUtilChains`
    pub iptables_util_chains: bool,
    /// `oomScoreAdj`
    pub oom_score_adj: Option<i32>,
    /// `maxOpenFiles`
    pub max_open_files: Option<u64>,
    /// `kubeletCgroups`: the cgroup that the process moves to.
    pub kubelet_cgroup: Option<String>,
}

/// The settings of pods that not every cgroup hierarchy can serve.
#[derive(Debug, Clone, Copy, Default)]
pub struct CgroupNeeds {
    /// Whether `podPidsLimit` is set.
    pub limits_pids: bool,
    /// `singleProcessOOMKill`
    pub single_process_oom_kill: Option<bool>,
}

/// Fails if the host contradicts the configuration. Changes nothing.
pub fn check(settings: &HostSettings, needs: CgroupNeeds) -> anyhow::Result<()> {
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

    if settings.fail_cgroup_v1 || needs.limits_pids || needs.single_process_oom_kill.is_some() {
        check_cgroups(settings, needs, &Hierarchy::detect().map_err(|error| anyhow!("{error}"))?)?;
    }
    Ok(())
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

fn check_cgroups(settings: &HostSettings, needs: CgroupNeeds, hierarchy: &Hierarchy) -> anyhow::Result<()> {
    let Hierarchy::V1(controllers) = hierarchy else { return Ok(()) };
    if settings.fail_cgroup_v1 {
        bail!("failCgroupV1: the host uses cgroup v1; boot it with cgroup v2, or set the field to false");
    }
    if needs.single_process_oom_kill == Some(false) {
        bail!("singleProcessOOMKill: must not be false on a host with cgroup v1");
    }
    if needs.limits_pids && !controllers.contains_key("pids") {
        bail!("podPidsLimit: the pids cgroup controller is not mounted");
    }
    Ok(())
}

/// Applies the settings of the process. As upstream, one that the host does not permit is only a warning.
pub fn configure_process(settings: &HostSettings) {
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
        type Change = fn(&mut HostSettings, &mut CgroupNeeds);
        let cases: [(&str, Change); 3] = [
            ("failCgroupV1", |settings, _| settings.fail_cgroup_v1 = true),
            ("singleProcessOOMKill", |_, needs| needs.single_process_oom_kill = Some(false)),
            ("podPidsLimit", |_, needs| needs.limits_pids = true),
        ];
        for (field, change) in cases {
            let (mut settings, mut needs) = Default::default();
            change(&mut settings, &mut needs);

            check_cgroups(&settings, needs, &Hierarchy::V2("/c".into())).expect("cgroup v2");
            let error =
                check_cgroups(&settings, needs, &Hierarchy::V1([].into())).expect_err(field).to_string();
            assert!(error.starts_with(field), "{error}");
        }
    }
}
