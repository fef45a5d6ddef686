//! The metrics that every component has: its version, its health checks and its requests to the API server.

use std::time::Duration;

use crate::family::{Counter, Gauge, Histogram};
use crate::page::{Kind, Page};
use crate::registry::{
    API_SERVER, CLOUD_CONTROLLER_MANAGER, CONTROLLER_MANAGER, KUBE_PROXY, KUBELET, Registry, SCHEDULER,
};
use crate::{process, workqueue};

/// A component that serves metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    /// kube-apiserver.
    ApiServer,
    /// kube-scheduler.
    Scheduler,
    /// kube-controller-manager.
    ControllerManager,
    /// cloud-controller-manager.
    CloudControllerManager,
    /// The kubelet.
    Kubelet,
    /// kube-proxy.
    KubeProxy,
}

/// The registries of `/metrics/slis`, indexed by [`Component`].
static SLIS: [Registry; 6] = [const { Registry::new() }; 6];

/// Indexed by [`Component`].
static COMMON: [CommonMetrics; 6] = [
    CommonMetrics::new(&API_SERVER, &SLIS[0]),
    CommonMetrics::new(&SCHEDULER, &SLIS[1]),
    CommonMetrics::new(&CONTROLLER_MANAGER, &SLIS[2]),
    CommonMetrics::new(&CLOUD_CONTROLLER_MANAGER, &SLIS[3]),
    CommonMetrics::new(&KUBELET, &SLIS[4]),
    CommonMetrics::new(&KUBE_PROXY, &SLIS[5]),
];

struct CommonMetrics {
    registry: &'static Registry,
    requests: Counter<3>,
    request_duration: Histogram<2>,
    health: Gauge<2>,
    health_checks: Counter<3>,
    queues: workqueue::QueueFamilies,
}

impl CommonMetrics {
    const fn new(registry: &'static Registry, slis: &'static Registry) -> Self {
        Self {
            registry,
            requests: Counter::new(
                registry,
                "rest_client_requests_total",
                "[ALPHA] Requests to the API server, by status code, method and host.",
                &["code", "host", "method"],
            ),
            request_duration: Histogram::new(
                registry,
                "rest_client_request_duration_seconds",
                "[ALPHA] Time until the response's headers arrived, by verb and host.",
                &["host", "verb"],
                &[0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0],
            ),
            health: Gauge::new(
                slis,
                "kubernetes_healthcheck",
                "[STABLE] 1 if the health check last passed, otherwise 0.",
                &["name", "type"],
            ),
            health_checks: Counter::new(
                slis,
                "kubernetes_healthchecks_total",
                "[STABLE] Results of health checks.",
                &["name", "status", "type"],
            ),
            queues: workqueue::QueueFamilies::new(registry),
        }
    }
}

impl Component {
    fn common(self) -> &'static CommonMetrics {
        &COMMON[self as usize]
    }

    /// The component's `/metrics`. The caller may add further families.
    pub fn page(self, version: &str) -> Page {
        let mut page = self.common().registry.page();
        self.common().queues.write_backlogs(&mut page);
        write_build_info(&mut page, version);
        page
    }

    /// The component's `/metrics/slis`.
    pub fn slis_page(self) -> Page {
        let mut page = SLIS[self as usize].page_without_process();
        process::write(&mut page, "process_start_time_seconds");
        page
    }

    /// Records the result of the check `name` of an `endpoint`, such as `readyz`.
    pub fn record_health_check(self, endpoint: &str, name: &str, passed: bool) {
        self.common().health.with([name, endpoint]).set(f64::from(u8::from(passed)));
        self.common().health_checks.with([name, if passed { "success" } else { "error" }, endpoint]).inc();
    }

    /// Records a request to the API server. `code` is `None` if no response arrived.
    pub fn record_request(self, host: &str, method: &str, code: Option<&str>, elapsed: Duration) {
        self.common().requests.with([code.unwrap_or("<error>"), host, method]).inc();
        self.common().request_duration.with([host, method]).observe_duration(elapsed);
    }

    /// Reports a workqueue's metrics under `name`, and its backlog until it is dropped.
    pub fn register_queue(
        self,
        name: &str,
        queue: std::sync::Weak<dyn workqueue::Queue>,
    ) -> workqueue::QueueMetrics {
        self.common().queues.register(name, queue)
    }
}

/// Adds `kubernetes_build_info` for a version such as `v1.37.0+skiff`.
pub fn write_build_info(page: &mut Page, version: &str) {
    let mut numbers = version.trim_start_matches('v').split('.');
    let major = numbers.next().unwrap_or_default();
    let minor = numbers.next().unwrap_or_default();
    let platform = if cfg!(target_arch = "aarch64") { "linux/arm64" } else { "linux/amd64" };

    let labels = [
        ("compiler", "rustc"),
        ("git_version", version),
        ("major", major),
        ("minor", minor),
        ("platform", platform),
    ];
    let help = "[BETA] Always 1; the labels describe the build.";
    page.family("kubernetes_build_info", Kind::Gauge, help).add(&labels, 1.0, None);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn components_of_one_process_do_not_share_series() {
        Component::Kubelet.record_request("a:6443", "GET", Some("200"), Duration::from_millis(7));
        Component::KubeProxy.record_request("a:6443", "PUT", None, Duration::ZERO);
        Component::KubeProxy.record_health_check("livez", "ping", false);
        let kubelet = KUBELET.page().text();
        let proxy = Component::KubeProxy.page("v1.37.0").text();
        assert!(
            kubelet.contains("rest_client_requests_total{code=\"200\",host=\"a:6443\",method=\"GET\"} 1\n")
        );
        assert!(proxy.contains("{code=\"<error>\",host=\"a:6443\",method=\"PUT\"} 1\n"));
        assert!(proxy.contains("git_version=\"v1.37.0\",major=\"1\",minor=\"37\""));
        assert!(!kubelet.contains("PUT") && !proxy.contains("GET") && !proxy.contains("healthcheck"));
        let slis = Component::KubeProxy.slis_page().text();
        assert!(slis.contains("kubernetes_healthcheck{name=\"ping\",type=\"livez\"} 0\n"), "{slis}");
        assert!(slis.contains("process_start_time_seconds") && !slis.contains("process_cpu"), "{slis}");
    }
}
