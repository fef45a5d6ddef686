//! Applies the fields about the host, pod limits, TLS and timing.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_client::rate_limit::Rate;
use traces::TracingConfig;
use transport::tls::TlsOptions;

use super::config_file::{KubeletConfiguration, Tracing};
use super::values::{non_empty, override_with};
use crate::config::{HostSettings, Timing};

const DEFAULT_EVENT_BURST: u32 = 100;
const DEFAULT_REGISTRY_BURST: u32 = 10;

impl KubeletConfiguration {
    /// Applies the file, except the serving and eviction settings, which are merged with flags elsewhere.
    pub fn apply(&self, config: &mut crate::Config) -> Result<()> {
        self.apply_pod_settings(config)?;
        apply_node_settings(self, config)
    }
}

fn apply_node_settings(file: &KubeletConfiguration, config: &mut crate::Config) -> Result<()> {
    config.host = HostSettings {
        protect_kernel_defaults: file.protect_kernel_defaults,
        fail_swap_on: file.fail_swap_on,
        fail_cgroup_v1: file.fail_cgroup_v1,
        iptables_util_chains: file.make_iptables_util_chains,
        oom_score_adj: file.oom_score_adj.map(|score| score.0),
        max_open_files: file.max_open_files.filter(|count| *count > 0),
        kubelet_cgroup: non_empty(&file.kubelet_cgroups.0),
    };
    config.timing = parse_timing(file)?;

    config.pod_pids_limit = file.pod_pids_limit.filter(|limit| *limit > 0);
    config.seccomp_default = file.seccomp_default;
    config.single_process_oom_kill = file.single_process_oom_kill;
    config.swap_behavior = file.memory_swap.swap_behavior;

    override_with(&mut config.register_node, &file.register_node);
    let max_images = file.node_status_max_images.map(|count| usize::try_from(count.0).unwrap_or(usize::MAX));
    override_with(&mut config.images.max_in_status, &max_images);

    let tls = TlsOptions::new(&file.tls_min_version, &file.tls_cipher_suites);
    config.tls = tls.map_err(anyhow::Error::msg).context("tlsMinVersion, tlsCipherSuites")?;
    config.tracing = file.tracing.as_ref().map(parse_tracing).transpose()?;

    config.cfs_period = file.cpu_cfs_quota_period.0;
    let allowed = Duration::from_millis(1)..=Duration::from_secs(1);
    if config.cfs_period.is_some_and(|period| !allowed.contains(&period)) {
        bail!("cpuCFSQuotaPeriod: must be between 1ms and 1s");
    }

    config.endpoints.log_query = file.enable_system_log_query;
    if config.endpoints.log_query && !config.endpoints.system_logs {
        bail!("enableSystemLogQuery: requires enableSystemLogHandler");
    }
    Ok(())
}

fn parse_tracing(section: &Tracing) -> Result<TracingConfig> {
    let endpoint = section.endpoint.as_deref().filter(|endpoint| !endpoint.is_empty());
    TracingConfig::new(endpoint, section.sampling_rate_per_million)
        .map_err(|invalid| anyhow!("tracing.{}: {}", invalid.field, invalid.problem))
}

fn parse_timing(file: &KubeletConfiguration) -> Result<Timing> {
    let default = Timing::default();
    let log_monitor = file.container_log_monitor_interval.0.unwrap_or(default.log_monitor);
    if log_monitor < Duration::from_secs(3) {
        bail!("containerLogMonitorInterval: must be at least 3s");
    }

    let max_restart_delay = file.crash_loop_back_off.max_container_restart_period.0;
    let allowed = Duration::from_secs(1)..=Duration::from_secs(300);
    if max_restart_delay.is_some_and(|delay| !allowed.contains(&delay)) {
        bail!("crashLoopBackOff.maxContainerRestartPeriod: must be between 1s and 5m");
    }

    let update = file.node_status_update_frequency.0;
    // In upstream's `SetDefaults_KubeletConfiguration`, an explicit update frequency is also the default of the report frequency.
    let report = file.node_status_report_frequency.0.or(update);
    let lease = file.node_lease_duration_seconds;
    Ok(Timing {
        node_status_update: update.unwrap_or(default.node_status_update),
        node_status_report: report.unwrap_or(default.node_status_report),
        node_lease: if lease == 0 { default.node_lease } else { Duration::from_secs(lease.into()) },
        stream_idle: file.streaming_connection_idle_timeout.0,
        runtime_request: file.runtime_request_timeout.0,
        log_monitor,
        volume_stats: file.volume_stats_agg_period.0.unwrap_or(default.volume_stats),
        max_restart_delay,
        event_rate: rate_limit(file.event_record_qps, file.event_burst, DEFAULT_EVENT_BURST),
        pull_rate: rate_limit(file.registry_pull_qps, file.registry_burst, DEFAULT_REGISTRY_BURST),
    })
}

/// A rate of zero is unlimited, and a burst of zero is the default one.
fn rate_limit(per_second: u32, burst: u32, default_burst: u32) -> Option<Rate> {
    if per_second == 0 {
        return None;
    }
    Some(Rate { per_second, burst: if burst == 0 { default_burst } else { burst } })
}
