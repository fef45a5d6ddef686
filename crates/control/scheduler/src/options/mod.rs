//! Flags and configuration file of `skiff kube-scheduler`. As upstream, the file overrides the flags.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use api_client::options::{
    ClientConnection, ConfigFile, LeaderElection, SecureServing, optional_duration, parse_interval,
};
use clap::Args;
use field_support::flags::Program;
use serde::Deserialize;

use crate::Settings;
use crate::profile::config::{ProfileConfiguration, profiles};
use crate::queue::Backoff;

/// The name of the component and of its Lease.
pub const NAME: &str = "kube-scheduler";

/// The default port for health checks and metrics.
pub const PORT: u16 = 10259;

/// The program, and the upstream flags that it does not honour.
pub static PROGRAM: Program =
    Program { name: NAME, table: include_str!("flags.txt"), log_targets: &["scheduler", "component"] };

/// Flags of `skiff kube-scheduler`.
#[derive(Args, Clone, Debug)]
#[command(after_help = PROGRAM.help())]
pub struct KubeSchedulerFlags {
    /// Kubeconfig for the API server
    #[arg(long, required_unless_present = "config")]
    pub kubeconfig: Option<PathBuf>,
    /// The flags that `skiff server` takes too.
    #[command(flatten)]
    pub settings: SchedulerSettings,
    /// HTTPS port for health checks and metrics; 0 disables it
    #[arg(long, default_value_t = PORT)]
    pub secure_port: u16,
    /// Health and metrics serving.
    #[command(flatten)]
    pub serving: SecureServing,
    /// Leader election.
    #[command(flatten)]
    pub election: LeaderElection,
}

/// The flags that say how pods are scheduled.
#[derive(Args, Clone, Debug)]
pub struct SchedulerSettings {
    /// KubeSchedulerConfiguration file; it overrides flags
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Time after which an unschedulable pod is retried even if nothing has changed
    #[arg(long, default_value = "5m0s", value_parser = parse_interval)]
    pub pod_max_in_unschedulable_pods_duration: Duration,
}

impl SchedulerSettings {
    /// Reads the file of `--config`, if there is one.
    pub fn read_config_file(&self) -> Result<KubeSchedulerConfiguration> {
        match &self.config {
            Some(path) => KubeSchedulerConfiguration::read(path),
            None => Ok(KubeSchedulerConfiguration::default()),
        }
    }

    /// Adds what only flags can set to the file's settings.
    pub fn apply(&self, mut settings: Settings) -> Settings {
        settings.backoff.unschedulable = self.pod_max_in_unschedulable_pods_duration;
        settings
    }
}

/// The section `leaderElection`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Election {
    leader_elect: Option<bool>,
    #[serde(deserialize_with = "optional_duration")]
    lease_duration: Option<Duration>,
    #[serde(deserialize_with = "optional_duration")]
    renew_deadline: Option<Duration>,
    #[serde(deserialize_with = "optional_duration")]
    retry_period: Option<Duration>,
    resource_lock: Option<String>,
    resource_name: Option<String>,
    resource_namespace: Option<String>,
}

/// The honoured fields of KubeSchedulerConfiguration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KubeSchedulerConfiguration {
    /// How to reach the API server.
    pub client_connection: ClientConnection,
    leader_election: Election,
    profiles: Vec<ProfileConfiguration>,
    pod_initial_backoff_seconds: Option<u64>,
    pod_max_backoff_seconds: Option<u64>,
    percentage_of_nodes_to_score: Option<i32>,
    /// Validated, and without effect: one thread evaluates the nodes.
    parallelism: Option<i32>,
}

impl ConfigFile for KubeSchedulerConfiguration {
    const TYPE_META: (&'static str, &'static str) =
        ("kubescheduler.config.k8s.io/v1", "KubeSchedulerConfiguration");
}

fn check_range(field: &str, value: Option<i32>, range: RangeInclusive<i32>) -> Result<()> {
    if let Some(value) = value
        && !range.contains(&value)
    {
        bail!("{field}: {value} is not in the range {} to {}", range.start(), range.end());
    }
    Ok(())
}

impl KubeSchedulerConfiguration {
    /// Validates the file and returns the scheduler's settings.
    pub fn settings(&self) -> Result<Settings> {
        check_range("percentageOfNodesToScore", self.percentage_of_nodes_to_score, 0..=100)?;
        check_range("parallelism", self.parallelism, 1..=i32::MAX)?;

        let default = Backoff::default();
        let initial = self.pod_initial_backoff_seconds.map_or(default.initial, Duration::from_secs);
        let max = self.pod_max_backoff_seconds.map_or(default.max, Duration::from_secs);
        if initial.is_zero() || max < initial {
            bail!(
                "podMaxBackoffSeconds: must be greater than or equal to podInitialBackoffSeconds, which must be greater than 0"
            );
        }

        Ok(Settings {
            profiles: profiles(&self.profiles, self.percentage_of_nodes_to_score)?,
            backoff: Backoff { initial, max, ..default },
        })
    }

    /// The settings of the scheduler inside `skiff server`, which sets the connection and leader election itself.
    pub fn settings_inside(&self) -> Result<Settings> {
        // k3s's scheduler cannot start from a file without `clientConnection`.
        if self.client_connection.kubeconfig.is_some() {
            tracing::warn!(
                "kube-scheduler: clientConnection has no effect: the server connects its components in memory"
            );
        }
        if self.leader_election != Election::default() {
            tracing::warn!(
                "kube-scheduler: leaderElection has no effect: servers that share a store elect a leader, as the leader-elect flags of --kube-scheduler-arg say"
            );
        }
        self.settings()
    }

    /// The leader election flags, overridden by the file.
    pub fn election(&self, flags: LeaderElection) -> Result<LeaderElection> {
        let file = self.leader_election.clone();
        if let Some(lock) = file.resource_lock.filter(|lock| lock != "leases") {
            bail!("--config: leaderElection.resourceLock: {lock:?} is not supported, only leases is");
        }

        Ok(LeaderElection {
            leader_elect: file.leader_elect.unwrap_or(flags.leader_elect),
            leader_elect_lease_duration: file.lease_duration.unwrap_or(flags.leader_elect_lease_duration),
            leader_elect_renew_deadline: file.renew_deadline.unwrap_or(flags.leader_elect_renew_deadline),
            leader_elect_retry_period: file.retry_period.unwrap_or(flags.leader_elect_retry_period),
            leader_elect_resource_name: file.resource_name.or(flags.leader_elect_resource_name),
            leader_elect_resource_namespace: file
                .resource_namespace
                .unwrap_or(flags.leader_elect_resource_namespace),
            leader_elect_resource_lock: flags.leader_elect_resource_lock,
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Only {
        #[command(flatten)]
        flags: LeaderElection,
    }

    const SCHEDULER: &str = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";

    #[test]
    fn the_file_overrides_the_flags() {
        let line =
            ["kube-scheduler", "--leader-elect-retry-period", "3s", "--leader-elect-lease-duration", "9s"];
        let flags = Only::parse_from(line).flags;
        let text = format!(
            "{SCHEDULER}clientConnection: {{kubeconfig: /k}}\nleaderElection: {{leaderElect: true, leaseDuration: 20s, resourceName: own}}"
        );
        let file = KubeSchedulerConfiguration::parse(&text).expect("a configuration");
        assert_eq!(file.client_connection.kubeconfig.as_deref(), Some(std::path::Path::new("/k")));
        let merged = file.election(flags).expect("merged");
        let seconds =
            [merged.leader_elect_lease_duration, merged.leader_elect_retry_period].map(|time| time.as_secs());
        assert_eq!(seconds, [20, 3]);
        assert_eq!(merged.leader_elect_resource_name.as_deref(), Some("own"));
    }

    #[test]
    fn unsupported_fields_are_errors_that_name_them() {
        KubeSchedulerConfiguration::parse(&format!("{SCHEDULER}clientConnection: {{qps: 50}}"))
            .expect("tuning of client-go is only a warning");
        for (text, words) in [
            ("extenders: [{urlPrefix: 'http://there'}]", "extenders"),
            ("profiles: [{plugins: {score: {enabled: [{name: Mine}]}}}]", "Mine"),
            ("leaderElection: {leaseDuration: soon}", "not a duration"),
        ] {
            let error = KubeSchedulerConfiguration::parse(&format!("{SCHEDULER}{text}")).expect_err(text);
            assert!(format!("{error:#}").contains(words), "{text}: {error:#}");
        }
        for (text, words) in [
            ("parallelism: 0", "parallelism: 0 is not in"),
            ("podInitialBackoffSeconds: 20", "podMaxBackoffSeconds: must be"),
            ("profiles: [{}, {}]", "profiles[0].schedulerName: Required value"),
            (
                "profiles: [{schedulerName: a}, {schedulerName: a}]",
                "profiles[1].schedulerName: Duplicate value: \"a\"",
            ),
            (
                "profiles: [{pluginConfig: [{name: InterPodAffinity, args: {hardPodAffinityWeight: 101}}]}]",
                "profiles[0].pluginConfig[0].args.hardPodAffinityWeight: not in valid range [0-100]",
            ),
        ] {
            let file = KubeSchedulerConfiguration::parse(&format!("{SCHEDULER}{text}")).expect(text);
            let error = file.settings().expect_err(text);
            assert!(format!("{error:#}").contains(words), "{text}: {error:#}");
        }
    }
}
