//! The configurable intervals, timeouts and rate limits.

use std::time::Duration;

use api_client::rate_limit::Rate;

/// Intervals, timeouts and rate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// `nodeStatusUpdateFrequency`: how often the node status is computed.
    pub node_status_update: Duration,
    /// `nodeStatusReportFrequency`: how often an unchanged status is written.
    pub node_status_report: Duration,
    /// `nodeLeaseDurationSeconds`. The Lease is renewed after a quarter of it.
    pub node_lease: Duration,
    /// `streamingConnectionIdleTimeout`; by default only the runtime's own timeout applies.
    pub stream_idle: Option<Duration>,
    /// `runtimeRequestTimeout`; by default each call has its own.
    pub runtime_request: Option<Duration>,
    /// `containerLogMonitorInterval`
    pub log_monitor: Duration,
    /// `volumeStatsAggPeriod`: how long disk usage is cached. Measuring it costs more than all other statistics.
    pub volume_stats: Duration,
    /// `crashLoopBackOff.maxContainerRestartPeriod`; by default five minutes.
    pub max_restart_delay: Option<Duration>,
    /// `eventRecordQPS` and `eventBurst`; by default unlimited.
    pub event_rate: Option<Rate>,
    /// `registryPullQPS` and `registryBurst`; by default unlimited.
    pub pull_rate: Option<Rate>,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            node_status_update: Duration::from_secs(10),
            node_status_report: Duration::from_secs(300),
            node_lease: Duration::from_secs(40),
            stream_idle: None,
            runtime_request: None,
            log_monitor: Duration::from_secs(10),
            volume_stats: Duration::from_secs(15),
            max_restart_delay: None,
            event_rate: None,
            pull_rate: None,
        }
    }
}
