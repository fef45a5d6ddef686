//! The kernel's connection tracking parameters that kube-proxy's configuration sets, and restoring its sysctls.

use std::sync::LazyLock;
use std::time::Duration;

use host::system::tunables::{SysctlError, ensure_sysctl, restore_sysctl, sysctl};

/// Upstream's defaults. The kernel's own limit depends on memory: with 1 GiB, 64 new connections a second exhaust it.
const DEFAULT_MAX_PER_CORE: u32 = 32_768;
const DEFAULT_MIN: u32 = 131_072;
/// Bounds the table's memory on machines with many cores. Upstream also applies it to a configured `maxPerCore`.
const DEFAULT_CAP: i64 = 1 << 20;

/// The `conntrack` section. A timeout of zero leaves the kernel's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConntrackSettings {
    /// `maxPerCore`. With zero, the kernel's limit stays.
    pub max_per_core: Option<u32>,
    /// `min`
    pub min: Option<u32>,
    /// `tcpBeLiberal`
    pub tcp_be_liberal: bool,
    /// `tcpEstablishedTimeout`
    pub tcp_established: Duration,
    /// `tcpCloseWaitTimeout`. With the kernel's minute, a late response to a client that has closed its side loses its NAT.
    pub tcp_close_wait: Duration,
    /// `udpTimeout`
    pub udp: Duration,
    /// `udpStreamTimeout`
    pub udp_stream: Duration,
}

impl Default for ConntrackSettings {
    fn default() -> Self {
        Self {
            max_per_core: None,
            min: None,
            tcp_be_liberal: false,
            tcp_established: Duration::from_hours(24),
            tcp_close_wait: Duration::from_hours(1),
            udp: Duration::ZERO,
            udp_stream: Duration::ZERO,
        }
    }
}

/// A sysctl that does not have the wanted value.
struct Deviation {
    name: String,
    value: i64,
    is_default_size: bool,
}

/// Puts back the sysctls that another program has changed. `required` are those of the proxy mode.
pub(crate) fn restore(conntrack: &ConntrackSettings, required: &[(&str, i64)]) -> Result<(), SysctlError> {
    for Deviation { name, value, .. } in conntrack.deviations() {
        // The start has logged those that this kernel or network namespace refuses.
        if let Err(error) = restore_sysctl(&name, value) {
            tracing::trace!(%error, "failed to restore a conntrack setting");
        }
    }

    let mut outcome = Ok(());
    for (name, value) in required {
        outcome = outcome.and(restore_sysctl(name, *value));
    }
    outcome
}

impl ConntrackSettings {
    /// Sets the parameters, and logs those that the kernel refuses. The conntrack module must be loaded.
    pub(crate) fn apply(&self) {
        for Deviation { name, value, is_default_size } in self.deviations() {
            match ensure_sysctl(&name, value) {
                Ok(()) => {}
                // Only the host's own network namespace can set these, which local clusters and containers are not in.
                Err(error) if is_default_size => tracing::info!(%error, "keeping the host's conntrack limit"),
                Err(error) => tracing::warn!(%error, "failed to apply a conntrack setting"),
            }
        }
    }

    fn deviations(&self) -> Vec<Deviation> {
        static CPUS: LazyLock<usize> =
            LazyLock::new(|| std::thread::available_parallelism().map_or(1, |count| count.get()));

        let mut deviations = Vec::new();
        for (parameter, value) in self.parameters(i64::try_from(*CPUS).unwrap_or(1)) {
            let name = format!("net/netfilter/nf_conntrack_{parameter}");
            // The hash table only grows. So does a limit that nobody configured here, since the administrator may have raised it.
            let is_default_size =
                matches!(parameter, "max" | "buckets") && self.max_per_core.or(self.min).is_none();
            let only_grows = is_default_size || parameter == "buckets";
            if !sysctl(&name).is_ok_and(|current| current == value || (only_grows && current > value)) {
                deviations.push(Deviation { name, value, is_default_size });
            }
        }
        deviations
    }

    fn parameters(&self, cpus: i64) -> Vec<(&'static str, i64)> {
        let min = i64::from(self.min.unwrap_or(DEFAULT_MIN));
        let max = match self.max_per_core {
            // As in upstream's `getConntrackMax`, this turns the minimum off too.
            Some(0) => 0,
            Some(per_core) => (i64::from(per_core) * cpus).max(min),
            None => (i64::from(DEFAULT_MAX_PER_CORE) * cpus).min(DEFAULT_CAP).max(min),
        };

        let seconds = |time: Duration| i64::try_from(time.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let all = [
            ("max", max),
            ("buckets", max / 4),
            ("tcp_be_liberal", self.tcp_be_liberal.into()),
            ("tcp_timeout_established", seconds(self.tcp_established)),
            ("tcp_timeout_close_wait", seconds(self.tcp_close_wait)),
            ("udp_timeout", seconds(self.udp)),
            ("udp_timeout_stream", seconds(self.udp_stream)),
        ];
        all.into_iter().filter(|(_, value)| *value > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_have_upstreams_defaults() {
        assert_eq!(
            ConntrackSettings::default().parameters(1),
            [
                ("max", 131_072),
                ("buckets", 32_768),
                ("tcp_timeout_established", 86_400),
                ("tcp_timeout_close_wait", 3600)
            ]
        );
        let limit = |max_per_core, min| {
            ConntrackSettings {
                max_per_core,
                min,
                tcp_established: Duration::ZERO,
                tcp_close_wait: Duration::ZERO,
                ..Default::default()
            }
            .parameters(8)
        };
        assert_eq!(limit(None, Some(1)), [("max", 262_144), ("buckets", 65_536)]);
        assert_eq!(limit(Some(1), None), [("max", 131_072), ("buckets", 32_768)]);
        assert_eq!(limit(Some(0), Some(1)), []);
    }

    #[test]
    fn only_the_default_limit_is_capped() {
        assert_eq!(ConntrackSettings::default().parameters(128)[0], ("max", 1_048_576));
        let configured = ConntrackSettings { max_per_core: Some(65_536), ..Default::default() };
        assert_eq!(configured.parameters(128)[0], ("max", 8_388_608));
    }
}
