//! The CPU manager's policy and its options.

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::go_text::parse_bool;

use crate::rules::cpu_set::CpuSet;

const FULL_CORES: &str = "full-pcpus-only";
const ACROSS_NUMA: &str = "distribute-cpus-across-numa";
const STRICT_RESERVATION: &str = "strict-cpu-reservation";
const BY_CACHE: &str = "prefer-align-cpus-by-uncorecache";

/// The settings of the CPU manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuManagerSettings {
    /// The options of the `static` policy; `None` for the policy `none`.
    pub static_policy: Option<StaticPolicyOptions>,
    /// `reservedSystemCPUs`. If it is empty, the CPU reservations give the number of reserved CPUs.
    pub reserved_cpus: CpuSet,
    /// `cpuManagerReconcilePeriod`
    pub reconcile_period: Duration,
}

impl Default for CpuManagerSettings {
    fn default() -> Self {
        Self {
            static_policy: None,
            reserved_cpus: CpuSet::default(),
            reconcile_period: Duration::from_secs(10),
        }
    }
}

/// `cpuManagerPolicyOptions`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StaticPolicyOptions {
    /// `full-pcpus-only`: a container must request whole physical cores.
    pub full_cores_only: bool,
    /// `distribute-cpus-across-numa`: a container that needs several NUMA nodes gets an even share of each.
    pub distribute_across_numa: bool,
    /// `strict-cpu-reservation`: the reserved CPUs are not in the shared pool.
    pub strict_reservation: bool,
    /// `prefer-align-cpus-by-uncorecache`: a container gets as few last-level caches as possible.
    pub align_by_cache: bool,
}

/// An invalid entry of `cpuManagerPolicyOptions`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidOption {
    #[error("unknown CPU Manager Policy option: {0:?}")]
    Unknown(String),
    #[error("the alpha option {0:?} is not supported")]
    Alpha(String),
    #[error("bad value for option {0:?}: must be true or false")]
    NotBoolean(String),
    #[error("static policy options {BY_CACHE} and {ACROSS_NUMA} can not be used at the same time")]
    Conflict,
}

impl StaticPolicyOptions {
    pub(crate) fn parse(entries: &BTreeMap<String, String>) -> Result<Self, InvalidOption> {
        let mut options = Self::default();
        for (name, value) in entries {
            let option = match name.as_str() {
                FULL_CORES => &mut options.full_cores_only,
                ACROSS_NUMA => &mut options.distribute_across_numa,
                STRICT_RESERVATION => &mut options.strict_reservation,
                BY_CACHE => &mut options.align_by_cache,
                "align-by-socket" | "distribute-cpus-across-cores" => {
                    return Err(InvalidOption::Alpha(name.clone()));
                }
                _ => return Err(InvalidOption::Unknown(name.clone())),
            };

            *option = parse_bool(value).ok_or_else(|| InvalidOption::NotBoolean(name.clone()))?;
        }

        if options.align_by_cache && options.distribute_across_numa {
            return Err(InvalidOption::Conflict);
        }
        Ok(options)
    }
}

impl CpuManagerSettings {
    /// The settings as fields of KubeletConfiguration.
    pub(crate) fn to_configz(&self) -> serde_json::Value {
        let options = self.static_policy.unwrap_or_default();
        let enabled = |is_enabled: bool| is_enabled.then_some("true");
        serde_json::json!({
            "cpuManagerPolicy": if self.static_policy.is_some() { "static" } else { "none" },
            "cpuManagerPolicyOptions": {
                FULL_CORES: enabled(options.full_cores_only),
                ACROSS_NUMA: enabled(options.distribute_across_numa),
                STRICT_RESERVATION: enabled(options.strict_reservation),
                BY_CACHE: enabled(options.align_by_cache),
            },
            "cpuManagerReconcilePeriod": crate::rules::lifecycle::go_duration(self.reconcile_period),
            "reservedSystemCPUs": self.reserved_cpus,
        })
    }
}
