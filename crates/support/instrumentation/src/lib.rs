//! Prometheus metrics of all components: a thin layer over `prometheus-client`, which holds the values and encodes them.
//!
//! A metric is a `static` next to the code that it measures, and names the [`Registry`] of the component that serves it:
//!
//! ```
//! use instrumentation::{API_SERVER, Counter};
//!
//! static RELOADS: Counter<1> = Counter::new(&API_SERVER, "reloads_total", "Reloads by status.", &["status"]);
//!
//! RELOADS.with(["success"]).inc();
//! assert!(API_SERVER.page().text().contains("reloads_total{status=\"success\"} 1\n"));
//! ```
//!
//! A series exists from the first call of `with`. Metrics are write-only
//! for the code that records them, so they cannot affect a simulation. Values that are cheaper to read at each scrape, or whose
//! series come and go, are written to a [`Page`] by a [`Collector`].

pub mod certificates;
mod component;
mod family;
mod page;
mod process;
mod registry;
mod series;
mod workqueue;

pub use component::{Component, write_build_info};
pub use family::{
    Counter, CounterSeries, DEFAULT_BUCKETS, Gauge, GaugeGuard, GaugeSeries, Histogram, HistogramSeries,
    exponential_buckets,
};
pub use page::{CONTENT_TYPE, Kind, Page};
pub use registry::{
    API_SERVER, CLOUD_CONTROLLER_MANAGER, CONTROLLER_MANAGER, Collector, KUBE_PROXY, KUBELET, POD_RESOURCES,
    Registry, SCHEDULER,
};
pub use series::{Lifetime, MAX_SERIES};
pub use workqueue::{Backlog, Queue, QueueMetrics};
