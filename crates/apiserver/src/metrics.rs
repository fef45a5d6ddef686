//! The metrics at `/metrics`. Label values come from fixed sets, so clients cannot raise their cardinality.

use http::{Method, StatusCode};
use prometheus_client::encoding::{EncodeLabelSet, prometheus_text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// The methods that are counted by name; all others are counted as `other`.
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestLabels {
    verb: &'static str,
    code: u16,
}

/// Request counters.
#[derive(Debug, Default)]
pub struct Metrics {
    requests: Family<RequestLabels, Counter>,
}

impl Metrics {
    pub fn count(&self, method: &Method, code: StatusCode) {
        let verb = METHODS.into_iter().find(|known| *known == method.as_str()).unwrap_or("other");
        self.requests.get_or_create(&RequestLabels { verb, code: code.as_u16() }).inc();
    }

    /// Renders all metrics in the Prometheus text format. `revision` is that of the watch cache.
    pub fn render(&self, revision: u64) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        let help = "Counter of apiserver requests by HTTP method and response code";
        registry.register("apiserver_request", help, self.requests.clone());
        let help = "The newest revision that the watch cache holds";
        registry.register("skiff_store_revision", help, ConstGauge::new(revision));
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }
}
