//! Keeps some PIDs out of the pods' reach, so that Skiff, the runtime and a login still work when a pod leaks processes.
//!
//! PIDs are limited by the kernel and by every cgroup around the node, and other programs draw on the same limits. So the limit of
//! `kubepods` follows what they leave. Upstream sets one only for a configured reservation.

use std::io;
use std::time::Duration;

use api_client::informer::Informer;
use api_client::problem::ProblemReporter;
use host::cgroup::{Groups, Hierarchy, Limits, PidCeiling};
use k8s_openapi::api::core::v1::Pod;

use crate::rules::pod::{name, namespace};
use crate::rules::podspec::PodCgroupNames;

const INTERVAL: Duration = Duration::from_secs(10);
/// An eighth of a limit stays free, up to this many PIDs.
const MAX_RESERVE: u64 = 512;
/// With fewer free PIDs, a pod cannot be expected to start.
const MIN_FREE: u64 = 10;

pub(crate) struct PidReserve {
    pub hierarchy: Hierarchy,
    pub groups: Groups,
    pub names: PodCgroupNames,
    /// The PIDs in `kubeReserved` and `systemReserved`.
    pub configured: u64,
    pub pods: Informer<Pod>,
    pub problem: ProblemReporter,
}

impl PidReserve {
    pub async fn run(self) {
        let mut written = None;
        let mut has_warned = false;
        loop {
            match self.adjust(written).await {
                Ok(limit) => {
                    written = Some(limit);
                    has_warned = false;
                }
                Err(error) if !has_warned => {
                    tracing::warn!(%error, group = self.names.kubepods(), "failed to limit the PIDs of pods");
                    has_warned = true;
                }
                Err(_) => {}
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns the limit that is in force.
    async fn adjust(&self, written: Option<u64>) -> io::Result<u64> {
        let group = self.names.kubepods();
        let (used, limit) = host::system::pid_usage()?;
        let above = self.hierarchy.pid_ceilings_above(&group)?;
        let used_by_pods = self.hierarchy.pids_in_use(&group)?;
        let wanted = limit_for_pods(PidCeiling { limit, used }, &above, used_by_pods, self.configured);

        // Other programs' use always varies a little, and with systemd each change is a call over D-Bus.
        let actual = self.hierarchy.pid_ceiling(&group)?.map(|ceiling| ceiling.limit);
        let limit = match written {
            Some(limit) if actual == written && limit.abs_diff(wanted) <= reserve_of(wanted) / 4 => limit,
            _ => {
                let limits = Limits { pids: i64::try_from(wanted).ok(), ..Limits::default() };
                self.groups.apply(&group, &limits).await?;
                wanted
            }
        };

        let is_exhausted = used_by_pods + MIN_FREE > limit;
        self.problem.set(if is_exhausted {
            Some(self.describe_shortage(used_by_pods, limit)?)
        } else {
            None
        });
        Ok(limit)
    }

    fn describe_shortage(&self, used: u64, limit: u64) -> io::Result<String> {
        let mut counts = Vec::new();
        for pod in self.pods.list() {
            let count = self.hierarchy.pids_in_use(&self.names.pod_cgroup(&pod))?;
            counts.push((count, format!("{}/{}", namespace(&pod), name(&pod))));
        }

        let shortage = format!("Pods use {used} of the {limit} PIDs that the node has for them");
        Ok(match counts.into_iter().max() {
            Some((count, pod)) => format!("{shortage}; pod {pod} uses the most, {count}"),
            None => shortage,
        })
    }
}

fn reserve_of(limit: u64) -> u64 {
    (limit / 8).min(MAX_RESERVE)
}

/// What the tightest limit leaves for pods. A `configured` reservation is taken from the kernel's limit as upstream does.
fn limit_for_pods(kernel: PidCeiling, above: &[PidCeiling], used_by_pods: u64, configured: u64) -> u64 {
    let left_by = |ceiling: &PidCeiling| {
        let used_by_others = ceiling.used.saturating_sub(used_by_pods);
        ceiling.limit.saturating_sub(used_by_others + reserve_of(ceiling.limit))
    };

    let left_by_kernel =
        if configured > 0 { kernel.limit.saturating_sub(configured) } else { left_by(&kernel) };
    above.iter().map(left_by).fold(left_by_kernel, u64::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_get_what_the_tightest_limit_leaves() {
        let ceiling = |limit, used| PidCeiling { limit, used };
        // Pods use 100 PIDs.
        let cases = [
            ("a large machine", ceiling(32_768, 400), vec![], 0, 32_768 - 300 - 512),
            ("a small machine", ceiling(1_800, 200), vec![], 0, 1_800 - 100 - 225),
            ("a container", ceiling(32_768, 400), vec![ceiling(9_000, 150), ceiling(400, 150)], 0, 300),
            ("a reservation", ceiling(32_768, 4_000), vec![], 1_000, 31_768),
            ("a reservation in a container", ceiling(32_768, 400), vec![ceiling(400, 150)], 1_000, 300),
            ("others have them all", ceiling(1_800, 1_800), vec![], 0, 0),
        ];

        for (name, kernel, above, configured, expected) in cases {
            assert_eq!(limit_for_pods(kernel, &above, 100, configured), expected, "{name}");
        }
    }
}
