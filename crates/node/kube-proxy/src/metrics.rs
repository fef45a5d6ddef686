//! kube-proxy's metrics.

use std::time::Duration;

use host::network::ip_family::IpFamily;
use instrumentation::{Counter, Gauge, Histogram, KUBE_PROXY, exponential_buckets};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::jiff::Timestamp;

/// When the change of a pod or Service happened that led to the last change of an EndpointSlice.
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// 0.25 s, 0.5 s, each second up to a minute, every 5 s up to two minutes, and every 30 s up to five.
const PROGRAMMING_BUCKETS: [f64; 80] = {
    let mut bounds = [0.25; 80];
    let mut index = 1;
    while index < bounds.len() {
        let last = bounds[index - 1];
        let step = match last {
            ..1.0 => last,
            ..60.0 => 1.0,
            ..120.0 => 5.0,
            _ => 30.0,
        };
        bounds[index] = last + step;
        index += 1;
    }
    bounds
};

const FAMILY: &[&str; 1] = &["ip_family"];
static SYNC_DURATION: Histogram<1> = Histogram::new(
    &KUBE_PROXY,
    "kubeproxy_sync_proxy_rules_duration_seconds",
    "[ALPHA] Duration of syncing the rules to the kernel.",
    FAMILY,
    &exponential_buckets::<15>(0.001, 2.0),
);
static LAST_SYNC: Gauge<1> = Gauge::new(
    &KUBE_PROXY,
    "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
    "[ALPHA] Unix time of the last successful sync.",
    FAMILY,
);
static PROGRAMMING_DURATION: Histogram<1> = Histogram::new(
    &KUBE_PROXY,
    "kubeproxy_network_programming_duration_seconds",
    "[ALPHA] Time from the change of a pod or Service until the rules reflect it.",
    FAMILY,
    &PROGRAMMING_BUCKETS,
);
pub(crate) static SERVICE_CHANGES: Counter<0> = Counter::new(
    &KUBE_PROXY,
    "kubeproxy_sync_proxy_rules_service_changes_total",
    "[ALPHA] Changes of Services.",
    &[],
);
pub(crate) static ENDPOINT_CHANGES: Counter<0> = Counter::new(
    &KUBE_PROXY,
    "kubeproxy_sync_proxy_rules_endpoint_changes_total",
    "[ALPHA] Changes of EndpointSlices.",
    &[],
);
pub(crate) static HEALTHZ: Counter<1> =
    Counter::new(&KUBE_PROXY, "kubeproxy_proxy_healthz_total", "[ALPHA] Responses of /healthz.", &["code"]);
pub(crate) static LIVEZ: Counter<1> =
    Counter::new(&KUBE_PROXY, "kubeproxy_proxy_livez_total", "[ALPHA] Responses of /livez.", &["code"]);

/// The family and the trigger time of a change of an EndpointSlice, if the change has a new one.
pub(crate) fn trigger(old: Option<&EndpointSlice>, new: &EndpointSlice) -> Option<(IpFamily, Timestamp)> {
    let time = trigger_time(new)?;
    if old.and_then(trigger_time) == Some(time) {
        return None;
    }

    let family = if new.address_type == "IPv6" { IpFamily::V6 } else { IpFamily::V4 };
    Some((family, time))
}

fn trigger_time(slice: &EndpointSlice) -> Option<Timestamp> {
    slice.metadata.annotations.as_ref()?.get(TRIGGER_TIME)?.parse().ok()
}

fn label(family: IpFamily) -> [&'static str; 1] {
    [if family == IpFamily::V6 { "IPv6" } else { "IPv4" }]
}

/// Records a sync, whether or not it succeeded.
pub(crate) fn record_sync(family: IpFamily, elapsed: Duration) {
    SYNC_DURATION.with(label(family)).observe_duration(elapsed);
}

/// Records that the rules now reflect the changes that were triggered at these times.
pub(crate) fn record_programmed(family: IpFamily, triggers: &[Timestamp], now: Timestamp) {
    LAST_SYNC.with(label(family)).set(now.as_millisecond() as f64 / 1000.0);
    let durations = PROGRAMMING_DURATION.with(label(family));
    // Another machine's clock may be ahead.
    for time in triggers {
        durations.observe(now.duration_since(*time).as_secs_f64().max(0.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_upstreams() {
        let picked = [0, 1, 2, 60, 61, 62, 72, 73, 74, 79].map(|index| PROGRAMMING_BUCKETS[index]);
        assert_eq!(picked, [0.25, 0.5, 1.0, 59.0, 60.0, 65.0, 115.0, 120.0, 150.0, 300.0]);
    }

    #[test]
    fn only_a_new_and_valid_trigger_time_counts() {
        let slice = |time: &str| {
            let mut slice = EndpointSlice { address_type: "IPv6".to_owned(), ..EndpointSlice::default() };
            slice.metadata.annotations = Some([(TRIGGER_TIME.to_owned(), time.to_owned())].into());
            slice
        };
        let valid = slice("1970-01-01T00:00:00Z");
        let invalid = slice("now");
        assert_eq!(trigger(Some(&invalid), &valid), Some((IpFamily::V6, Timestamp::UNIX_EPOCH)));
        assert_eq!((trigger(Some(&valid), &valid), trigger(None, &invalid)), (None, None));
    }
}
