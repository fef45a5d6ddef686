//! The honoured fields of upstream's KubeletConfiguration. The table in `field_support` classifies all the others.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use api_client::options::{ConfigFile, Logging, read_text};
use host::cgroup::Driver;
use k8s_openapi::api::core::v1::Taint;
use node_files::paths::POD_LOGS;
use serde::Deserialize;

use super::values::{
    Bounded, CgroupName, Interval, override_with, parse_optional_duration, parse_size, parse_socket,
};
use crate::config::SwapBehavior;
use crate::config::shutdown::{PriorityGracePeriod, ShutdownFields, ShutdownSettings};
use crate::config::topology_manager::{Policy, Scope};

/// The honoured fields of KubeletConfiguration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KubeletConfiguration {
    pub(super) address: Option<IpAddr>,
    pub(super) port: Option<u16>,
    enable_server: Option<bool>,
    enable_debugging_handlers: Option<bool>,
    enable_system_log_handler: Option<bool>,
    #[serde(rename = "cpuCFSQuota")]
    cpu_cfs_quota: Option<bool>,
    #[serde(rename = "cpuCFSQuotaPeriod")]
    pub(super) cpu_cfs_quota_period: Interval,
    pub(super) enable_system_log_query: bool,
    pub(super) tracing: Option<Tracing>,
    pub(super) topology_manager_policy: Policy,
    pub(super) topology_manager_scope: Scope,
    pub(super) topology_manager_policy_options: BTreeMap<String, String>,
    resolv_conf: Option<PathBuf>,
    pub(super) healthz_bind_address: Option<IpAddr>,
    pub(super) healthz_port: Option<u16>,
    #[serde(rename = "clusterDNS")]
    pub(super) cluster_dns: Option<Vec<IpAddr>>,
    pub(super) cluster_domain: Option<String>,
    pub(super) container_runtime_endpoint: Option<String>,
    pub(super) max_pods: Option<u32>,
    #[serde(rename = "podCIDR")]
    pub(super) pod_cidr: Option<String>,
    #[serde(rename = "providerID")]
    pub(super) provider_id: Option<String>,
    pub(super) static_pod_path: Option<PathBuf>,
    pod_logs_dir: Option<PathBuf>,
    pub(super) allowed_unsafe_sysctls: Option<Vec<String>>,
    container_log_max_size: Option<String>,
    pub(super) container_log_max_files: Option<u16>,
    pub(super) cgroup_root: Option<String>,
    cgroup_driver: Option<CgroupDriver>,
    pub(super) tls_cert_file: Option<PathBuf>,
    pub(super) tls_private_key_file: Option<PathBuf>,
    pub(super) register_with_taints: Option<Vec<Taint>>,
    /// Whether to renew the client certificate.
    pub rotate_certificates: Option<bool>,
    /// Whether to request the serving certificate from the API server.
    #[serde(rename = "serverTLSBootstrap")]
    pub server_tls_bootstrap: bool,
    pub(super) authentication: Authentication,
    pub(super) eviction_hard: Option<BTreeMap<String, String>>,
    pub(super) eviction_soft: BTreeMap<String, String>,
    pub(super) eviction_soft_grace_period: BTreeMap<String, String>,
    pub(super) eviction_minimum_reclaim: BTreeMap<String, String>,
    pub(super) merge_default_eviction_settings: bool,
    /// `evictionHard` comes from drop-ins only. Upstream applies its defaults before those, so they add to them.
    #[serde(skip)]
    pub(super) extends_default_thresholds: bool,
    /// It configures the kubelet of `skiff agent`, which has defaults of its own.
    #[serde(skip)]
    pub(super) is_in_agent: bool,
    pub(super) eviction_pressure_transition_period: Option<String>,
    pub(super) eviction_max_pod_grace_period: Option<u32>,
    #[serde(rename = "imageGCHighThresholdPercent")]
    pub(super) image_gc_high_threshold_percent: Option<u8>,
    #[serde(rename = "imageGCLowThresholdPercent")]
    pub(super) image_gc_low_threshold_percent: Option<u8>,
    #[serde(rename = "imageMinimumGCAge")]
    pub(super) image_minimum_gc_age: Option<String>,
    #[serde(rename = "imageMaximumGCAge")]
    pub(super) image_maximum_gc_age: Option<String>,
    serialize_image_pulls: Option<bool>,
    max_parallel_image_pulls: Option<usize>,
    shutdown_grace_period: Option<String>,
    shutdown_grace_period_critical_pods: Option<String>,
    shutdown_grace_period_by_pod_priority: Vec<ShutdownPeriod>,
    pub(super) kube_reserved: BTreeMap<String, String>,
    pub(super) system_reserved: BTreeMap<String, String>,
    pub(super) kube_reserved_cgroup: CgroupName,
    pub(super) system_reserved_cgroup: CgroupName,
    pub(super) enforce_node_allocatable: Option<Vec<String>>,
    #[serde(rename = "reservedSystemCPUs")]
    pub(super) reserved_system_cpus: String,
    pub(super) cpu_manager_policy: String,
    pub(super) cpu_manager_policy_options: BTreeMap<String, String>,
    pub(super) cpu_manager_reconcile_period: Interval,
    pub(super) kubelet_cgroups: CgroupName,
    pub(super) protect_kernel_defaults: bool,
    pub(super) fail_swap_on: bool,
    pub(super) fail_cgroup_v1: bool,
    #[serde(rename = "makeIPTablesUtilChains")]
    pub(super) make_iptables_util_chains: bool,
    pub(super) oom_score_adj: Option<Bounded<{ -1000 }, 1000>>,
    pub(super) max_open_files: Option<u64>,
    pub(super) pod_pids_limit: Option<i64>,
    pub(super) pods_per_core: u32,
    pub(super) seccomp_default: bool,
    #[serde(rename = "singleProcessOOMKill")]
    pub(super) single_process_oom_kill: Option<bool>,
    pub(super) memory_swap: MemorySwap,
    pub(super) register_node: Option<bool>,
    pub(super) node_status_max_images: Option<Bounded<{ -1 }, { i32::MAX }>>,
    pub(super) tls_min_version: String,
    pub(super) tls_cipher_suites: Vec<String>,
    pub(super) image_service_endpoint: String,
    pub(super) node_status_update_frequency: Interval,
    pub(super) node_status_report_frequency: Interval,
    pub(super) node_lease_duration_seconds: u32,
    pub(super) streaming_connection_idle_timeout: Interval,
    pub(super) runtime_request_timeout: Interval,
    pub(super) container_log_monitor_interval: Interval,
    pub(super) volume_stats_agg_period: Interval,
    pub(super) crash_loop_back_off: CrashLoopBackOff,
    #[serde(rename = "eventRecordQPS")]
    pub(super) event_record_qps: u32,
    pub(super) event_burst: u32,
    #[serde(rename = "registryPullQPS")]
    pub(super) registry_pull_qps: u32,
    pub(super) registry_burst: u32,
    pub(super) logging: Logging,
}

/// The `tracing` section.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Tracing {
    pub endpoint: Option<String>,
    pub sampling_rate_per_million: i64,
}

/// The `memorySwap` section.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct MemorySwap {
    #[serde(deserialize_with = "swap_behavior")]
    pub swap_behavior: Option<SwapBehavior>,
}

fn swap_behavior<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Option<SwapBehavior>, D::Error> {
    match String::deserialize(input)?.as_str() {
        "" => Ok(None),
        "NoSwap" => Ok(Some(SwapBehavior::NoSwap)),
        "LimitedSwap" => Ok(Some(SwapBehavior::LimitedSwap)),
        _ => Err(serde::de::Error::custom("must be NoSwap or LimitedSwap")),
    }
}

/// The `crashLoopBackOff` section.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CrashLoopBackOff {
    pub max_container_restart_period: Interval,
}

/// The `cgroupDriver` field.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum CgroupDriver {
    Cgroupfs,
    Systemd,
}

impl From<CgroupDriver> for Driver {
    fn from(driver: CgroupDriver) -> Self {
        match driver {
            CgroupDriver::Cgroupfs => Self::Cgroupfs,
            CgroupDriver::Systemd => Self::Systemd,
        }
    }
}

/// The `authentication` section.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct Authentication {
    #[serde(default)]
    pub(super) x509: X509,
}

/// An entry of `shutdownGracePeriodByPodPriority`.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ShutdownPeriod {
    priority: i32,
    shutdown_grace_period_seconds: u32,
}

/// The `authentication.x509` section.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct X509 {
    #[serde(rename = "clientCAFile")]
    pub(super) client_ca_file: Option<PathBuf>,
}

impl ConfigFile for KubeletConfiguration {
    const TYPE_META: (&'static str, &'static str) = ("kubelet.config.k8s.io/v1beta1", "KubeletConfiguration");
}

impl KubeletConfiguration {
    /// Reads YAML or JSON.
    pub fn parse(text: &str) -> Result<KubeletConfiguration> {
        <KubeletConfiguration as ConfigFile>::parse(text)?.validated()
    }

    /// Checks the fields that depend on each other, and unsets those that upstream reads as unset.
    pub(super) fn validated(mut self) -> Result<KubeletConfiguration> {
        for path in [
            &mut self.static_pod_path,
            &mut self.pod_logs_dir,
            &mut self.tls_cert_file,
            &mut self.tls_private_key_file,
            &mut self.authentication.x509.client_ca_file,
        ] {
            path.take_if(|path| path.as_os_str().is_empty());
        }
        for text in [&mut self.cgroup_root, &mut self.pod_cidr, &mut self.provider_id] {
            text.take_if(|text| text.is_empty());
        }

        if self.pod_logs_dir.as_ref().is_some_and(|path| !path.is_absolute()) {
            bail!("podLogsDir: must be an absolute path");
        }

        // Upstream cannot tell these zero values from unset fields, and applies its defaults.
        self.port.take_if(|port| *port == 0);
        self.max_pods.take_if(|count| *count == 0);
        self.container_runtime_endpoint.take_if(|endpoint| endpoint.is_empty());

        if self.container_log_max_files.is_some_and(|count| count < 2) {
            bail!("containerLogMaxFiles: must be greater than 1");
        }
        self.container_log_max_size()?;
        self.parallel_pulls()?;
        self.shutdown()?;
        Ok(self)
    }

    /// The maximum number of parallel image pulls. Upstream serialises pulls by default, which lets one slow registry
    /// delay every pod.
    fn parallel_pulls(&self) -> Result<Option<usize>> {
        match (self.serialize_image_pulls, self.max_parallel_image_pulls) {
            (_, Some(0)) => bail!("maxParallelImagePulls: must be a positive number"),
            (Some(true), Some(2..)) => {
                bail!("maxParallelImagePulls: cannot be larger than 1 unless serializeImagePulls is false")
            }
            (Some(true), _) => Ok(Some(1)),
            (_, maximum) => Ok(maximum),
        }
    }

    /// The graceful node shutdown settings.
    pub fn shutdown(&self) -> Result<ShutdownSettings> {
        let grace = parse_optional_duration("shutdownGracePeriod", &self.shutdown_grace_period)?;
        let critical = parse_optional_duration(
            "shutdownGracePeriodCriticalPods",
            &self.shutdown_grace_period_critical_pods,
        )?;
        let periods = self.shutdown_grace_period_by_pod_priority.iter();
        let by_priority = periods.map(|period| PriorityGracePeriod {
            priority: period.priority,
            grace: Duration::from_secs(period.shutdown_grace_period_seconds.into()),
        });

        let configured = ShutdownFields {
            grace: grace.unwrap_or_default(),
            critical: critical.unwrap_or_default(),
            by_priority: by_priority.collect(),
        };
        Ok(ShutdownSettings::new(&configured)?)
    }

    /// Applies the fields about the runtime and its pods. `node_settings` has the others.
    pub(super) fn apply_pod_settings(&self, config: &mut crate::Config) -> Result<()> {
        if let Some(endpoint) = &self.container_runtime_endpoint {
            config.runtime_endpoint = Some(parse_socket(endpoint)?);
        }
        if let Some(path) = self.resolv_conf.as_ref().filter(|path| !path.as_os_str().is_empty()) {
            read_text("resolvConf", path)?;
        }

        override_with(&mut config.resolv_conf, &self.resolv_conf);
        override_with(&mut config.endpoints.server, &self.enable_server);
        override_with(&mut config.endpoints.debugging, &self.enable_debugging_handlers);
        override_with(&mut config.endpoints.system_logs, &self.enable_system_log_handler);
        override_with(&mut config.cpu_cfs_quota, &self.cpu_cfs_quota);
        override_with(&mut config.cluster_dns, &self.cluster_dns);
        override_with(&mut config.cluster_domain, &self.cluster_domain);
        override_with(&mut config.cgroup_root, &self.cgroup_root);
        override_with(&mut config.cgroup_driver, &self.cgroup_driver.map(Driver::from));
        override_with(&mut config.max_pods, &self.max_pods);
        override_with(&mut config.logs.max_size, &self.container_log_max_size()?);
        override_with(&mut config.logs.max_files, &self.container_log_max_files.map(usize::from));
        override_with(&mut config.allowed_unsafe_sysctls, &self.allowed_unsafe_sysctls);
        override_with(&mut config.taints, &self.register_with_taints);

        config.static_pod_path.clone_from(&self.static_pod_path);
        config.pod_logs_dir = Some(self.pod_logs_dir.clone().unwrap_or_else(|| POD_LOGS.into()));
        config.pod_cidr.clone_from(&self.pod_cidr);
        override_with(&mut config.parallel_pulls, &self.parallel_pulls()?);
        config.shutdown = self.shutdown()?;
        Ok(())
    }

    /// `containerLogMaxSize` in bytes.
    pub fn container_log_max_size(&self) -> Result<Option<u64>> {
        let given = self.container_log_max_size.as_deref().map(parse_size).transpose();
        given.map_err(|message| anyhow!("containerLogMaxSize: {message}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_fields_are_errors_that_name_them() {
        let head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
        KubeletConfiguration::parse(head).expect("nothing is configured");
        let usual = "authentication: {webhook: {cacheTTL: 0s, enabled: true}}\n\
                     authorization: {mode: Webhook, webhook: {cacheAuthorizedTTL: 0s, cacheUnauthorizedTTL: 0s}}\n\
                     cpuManagerReconcilePeriod: 0s\nfailSwapOn: false\nimageMinimumGCAge: 0s\nmemorySwap: {}\n\
                     logging: {flushFrequency: 0, options: {json: {infoBufferSize: \"0\"}}, verbosity: 0}\n\
                     shutdownGracePeriod: 0s\nshutdownGracePeriodCriticalPods: 0s";
        let found = KubeletConfiguration::parse(&format!("{head}{usual}")).expect("as kubeadm writes it");
        assert!(found.shutdown().expect("sound").is_empty(), "shutdown is not delayed by default");
        for (text, message) in [
            ("memoryManagerPolicy: Static", "memoryManagerPolicy"),
            ("runOnce: true", "runOnce: not supported"),
            ("featureGates: {CSIVolumeHealth: true}", "featureGates.CSIVolumeHealth"),
            ("podLogsDir: logs", "podLogsDir: must be an absolute path"),
            ("containerLogMaxFiles: 1", "containerLogMaxFiles"),
            ("containerLogMaxSize: big", "containerLogMaxSize"),
            ("cgroupDriver: openrc", "cgroupDriver"),
            ("authentication: {webhook: {enabled: false}}", "authentication.webhook.enabled"),
            ("authentication: {webhook: {cacheTTL: 1m}}", "authentication.webhook.cacheTTL"),
            ("maxParallelImagePulls: 0", "maxParallelImagePulls: must be a positive number"),
            (
                "serializeImagePulls: true\nmaxParallelImagePulls: 2",
                "maxParallelImagePulls: cannot be larger",
            ),
            ("shutdownGracePeriod: soon", "shutdownGracePeriod: \"soon\""),
            ("shutdownGracePeriodCriticalPods: 9s", "shutdownGracePeriodCriticalPods: 9s must be <="),
            ("shutdownGracePeriodByPodPriority: [{priority: 1, seconds: 2}]", "seconds"),
            ("maxPods: many", "maxPods"),
        ] {
            let error = KubeletConfiguration::parse(&format!("{head}{text}")).expect_err(text);
            assert!(format!("{error:#}").contains(message), "{text}: {error:#}");
        }
        assert!(KubeletConfiguration::parse("kind: Pod").is_err());
    }
}
