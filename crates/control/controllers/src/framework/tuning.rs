//! The thresholds and periods of controllers that have no settings of their own.

use std::time::Duration;

/// Thresholds and periods. The defaults are upstream's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// The number of terminal pods beyond which the oldest are deleted.
    pub terminated_pods: usize,
    /// The capacity of an EndpointSlice; at least 1.
    pub endpoints_per_slice: usize,
    /// The most addresses that are mirrored per Endpoints subset.
    pub mirrored_addresses: usize,
    /// Whether volumes are detached from a node that stays unhealthy, even if it reports them in use.
    pub force_detach: bool,
    /// The interval at which a quota's usage is counted again. This corrects charges for objects that were never stored.
    pub quota_resync: Duration,
    /// How long a generated legacy token is unused before it is invalidated, and invalid before it is deleted.
    pub legacy_token_clean_up: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            terminated_pods: 12_500,
            endpoints_per_slice: 100,
            mirrored_addresses: 1000,
            force_detach: true,
            quota_resync: Duration::from_secs(300),
            legacy_token_clean_up: Duration::from_secs(365 * 24 * 3600),
        }
    }
}
