//! The node lifecycle controller's grace periods and eviction rates, as in upstream's flags.

use std::time::Duration;

/// The policy; upstream's by default.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// How long a node may send no heartbeat (`--node-monitor-grace-period`).
    pub grace: Duration,
    /// The same for a node that has never been ready (`--node-startup-grace-period`).
    pub startup_grace: Duration,
    /// Nodes per second and zone whose eviction may start (`--node-eviction-rate`).
    pub eviction_rate: f64,
    /// The same in a large unhealthy zone (`--secondary-node-eviction-rate`).
    pub secondary_eviction_rate: f64,
    /// Above this many nodes a zone is large (`--large-cluster-size-threshold`).
    pub large_zone: usize,
    /// The fraction of NotReady nodes from which a zone is unhealthy (`--unhealthy-zone-threshold`).
    pub unhealthy_zone: f64,
    /// Whether pods are evicted from tainted nodes (`taint-eviction-controller`).
    pub evicts: bool,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            evicts: true,
            grace: Duration::from_secs(50),
            startup_grace: Duration::from_secs(60),
            eviction_rate: 0.1,
            secondary_eviction_rate: 0.01,
            large_zone: 50,
            unhealthy_zone: 0.55,
        }
    }
}

impl Policy {
    /// A pause of the control plane of this length restarts the grace periods. After a shorter one, nodes have time to report.
    pub(super) fn shortest_pause(&self) -> Duration {
        (self.grace / 5 * 2).clamp(Duration::from_secs(2), Duration::from_secs(20))
    }
}

/// The time between two nodes at a rate; `None` if there is never a next one.
pub fn interval(rate: f64) -> Option<Duration> {
    // Zero and negative rates do not convert. Much longer intervals would overflow a deadline.
    const CENTURY: Duration = Duration::from_hours(100 * 365 * 24);
    Duration::try_from_secs_f64(rate.recip()).ok().filter(|interval| *interval < CENTURY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_near_zero_never_evicts() {
        assert_eq!(interval(0.1), Some(Duration::from_secs(10)));
        assert_eq!([0.0, -1.0, 1e-19].map(interval), [None; 3]);
    }
}
