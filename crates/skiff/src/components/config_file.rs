//! Reads component configuration files, and defines those of kube-scheduler and kube-proxy, which override flags as upstream's
//! do. The structs hold the honoured fields only: `field_support` reports every other field before they are decoded.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::decode::yaml;
use scheduler::Settings;
use scheduler::profile::config::{ProfileConfiguration, profiles};
use scheduler::queue::Backoff;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::election::LeaderElection;

/// What such a file is.
pub trait ConfigFile: serde::de::DeserializeOwned {
    /// Its API version and kind.
    const IS: (&'static str, &'static str);

    /// Reads YAML or JSON. Logs a warning for each field without effect, and fails on refused fields.
    fn parse(text: &str) -> Result<Self> {
        let (version, kind) = Self::IS;
        let invalid = || format!("not a {kind} that can be followed");
        let document: Value = yaml::from_str(text).with_context(invalid)?;
        let [is_version, is_kind] =
            ["apiVersion", "kind"].map(|field| document[field].as_str().unwrap_or_default());
        if is_version.is_empty() || is_kind.is_empty() {
            bail!("not a {kind}: apiVersion or kind is missing: expected {version} {kind}");
        }
        if (is_version, is_kind) != Self::IS {
            bail!("is {is_version} {is_kind}, and not {version} {kind}");
        }
        for warning in field_support::config::check(kind, &document).map_err(anyhow::Error::msg)? {
            tracing::warn!("{kind}: {warning}");
        }
        // Decoded from the text, so that errors have line numbers and `cpu: 1` can be read as a string.
        yaml::from_str(text).with_context(invalid)
    }

    /// Reads the file of `--config`.
    fn read(path: &Path) -> Result<Self> {
        let text = super::read_yaml("--config", path)?;
        Self::parse(&text).with_context(|| format!("--config: {}", path.display()))
    }
}

/// How the API server is reached.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct ClientConnection {
    pub kubeconfig: Option<PathBuf>,
}

/// The section `leaderElection`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Election {
    leader_elect: Option<bool>,
    #[serde(deserialize_with = "time")]
    lease_duration: Option<Duration>,
    #[serde(deserialize_with = "time")]
    renew_deadline: Option<Duration>,
    #[serde(deserialize_with = "time")]
    retry_period: Option<Duration>,
    resource_lock: Option<String>,
    resource_name: Option<String>,
    resource_namespace: Option<String>,
}

fn time<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(input)?;
    super::duration(&text).map(Some).map_err(serde::de::Error::custom)
}

fn address<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SocketAddr>, D::Error> {
    let text = String::deserialize(input)?;
    let told = Some(text).filter(|text| !text.is_empty());
    told.map(|text| {
        text.parse().map_err(|_| serde::de::Error::custom(format!("{text:?} is no ADDRESS:PORT")))
    })
    .transpose()
}

/// The part of KubeSchedulerConfiguration that is done.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KubeSchedulerConfiguration {
    pub client_connection: ClientConnection,
    leader_election: Election,
    profiles: Vec<ProfileConfiguration>,
    pod_initial_backoff_seconds: Option<u64>,
    pod_max_backoff_seconds: Option<u64>,
    /// These two are validated and have no effect: one thread scores every node.
    percentage_of_nodes_to_score: Option<i32>,
    parallelism: Option<i32>,
}

impl ConfigFile for KubeSchedulerConfiguration {
    const IS: (&'static str, &'static str) = ("kubescheduler.config.k8s.io/v1", "KubeSchedulerConfiguration");
}

impl KubeSchedulerConfiguration {
    /// What is to be done differently from the usual.
    pub fn settings(&self) -> Result<Settings> {
        let within = |name: &str, value: Option<i32>, range: RangeInclusive<i32>| match value {
            Some(value) if !range.contains(&value) => bail!("{name}: {value} is not in {range:?}"),
            _ => Ok(()),
        };
        within("percentageOfNodesToScore", self.percentage_of_nodes_to_score, 0..=100)?;
        within("parallelism", self.parallelism, 1..=i32::MAX)?;
        let usual = Backoff::default();
        let first = self.pod_initial_backoff_seconds.map_or(usual.first, Duration::from_secs);
        let last = self.pod_max_backoff_seconds.map_or(usual.last, Duration::from_secs);
        if first.is_zero() || last < first {
            bail!(
                "podMaxBackoffSeconds: must be greater than or equal to podInitialBackoffSeconds, which must be greater than 0"
            );
        }
        Ok(Settings { profiles: profiles(&self.profiles)?, backoff: Backoff { first, last } })
    }

    /// The same for a scheduler that is part of a server, which knows how it is connected and whether it leads.
    pub fn settings_inside(&self) -> Result<Settings> {
        if self.client_connection.kubeconfig.is_some() || self.leader_election != Election::default() {
            bail!("clientConnection and leaderElection are for a scheduler that runs alone");
        }
        self.settings()
    }

    /// Leader election by the flags, except for what the file says.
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

/// The part of KubeProxyConfiguration that is done.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KubeProxyConfiguration {
    pub client_connection: ClientConnection,
    pub hostname_override: Option<String>,
    #[serde(deserialize_with = "address")]
    pub healthz_bind_address: Option<SocketAddr>,
    pub mode: Option<String>,
    #[serde(rename = "clusterCIDR")]
    pub cluster_cidr: Option<String>,
    pub ipvs: Ipvs,
}

/// The section `ipvs`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Ipvs {
    pub scheduler: Option<String>,
    #[serde(rename = "strictARP")]
    pub strict_arp: Option<bool>,
    #[serde(deserialize_with = "time")]
    pub sync_period: Option<Duration>,
    #[serde(rename = "excludeCIDRs")]
    pub exclude_cidrs: Option<Vec<String>>,
}

impl ConfigFile for KubeProxyConfiguration {
    const IS: (&'static str, &'static str) = ("kubeproxy.config.k8s.io/v1alpha1", "KubeProxyConfiguration");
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
    const PROXY: &str = "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration\n";

    #[test]
    fn a_schedulers_file_goes_before_its_flags() {
        let line =
            ["kube-scheduler", "--leader-elect-retry-period", "3s", "--leader-elect-lease-duration", "9s"];
        let flags = Only::parse_from(line).flags;
        let text = format!(
            "{SCHEDULER}clientConnection: {{kubeconfig: /k}}\nleaderElection: {{leaderElect: true, leaseDuration: 20s, resourceName: own}}"
        );
        let file = KubeSchedulerConfiguration::parse(&text).expect("a configuration");
        assert_eq!(file.client_connection.kubeconfig.as_deref(), Some(Path::new("/k")));
        let merged = file.election(flags).expect("merged");
        let seconds =
            [merged.leader_elect_lease_duration, merged.leader_elect_retry_period].map(|time| time.as_secs());
        assert_eq!(seconds, [20, 3]);
        assert_eq!(merged.leader_elect_resource_name.as_deref(), Some("own"));
    }

    #[test]
    fn what_is_not_done_is_an_error_that_names_it() {
        for (text, words) in [
            ("extenders: [{urlPrefix: 'http://there'}]", "extenders"),
            ("profiles: [{plugins: {score: {enabled: [{name: Mine}]}}}]", "Mine"),
            ("clientConnection: {qps: 50}", "qps"),
            ("leaderElection: {leaseDuration: soon}", "not a time"),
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
        for (text, words) in [
            ("iptables: {masqueradeAll: true}", "iptables"),
            ("conntrack: {maxPerCore: 1}", "conntrack"),
            ("healthzBindAddress: here", "\"here\" is no ADDRESS:PORT"),
            ("ipvs: {tcpTimeout: 1s}", "tcpTimeout"),
            ("bindAddress: 192.0.2.1", "bindAddress: not supported"),
        ] {
            let error = KubeProxyConfiguration::parse(&format!("{PROXY}{text}")).expect_err(text);
            assert!(format!("{error:#}").contains(words), "{text}: {error:#}");
        }
        KubeProxyConfiguration::parse(&format!("{PROXY}bindAddress: 0.0.0.0")).expect("as kubeadm writes it");
        let error = KubeProxyConfiguration::parse(SCHEDULER).expect_err("another kind");
        assert!(error.to_string().contains("and not kubeproxy.config.k8s.io/v1alpha1"), "{error}");
    }
}
