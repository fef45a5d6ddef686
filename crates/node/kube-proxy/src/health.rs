//! Serves `healthCheckNodePort`, at which load balancers check whether the node has ready endpoints of a Service with
//! `externalTrafficPolicy: Local`. Responses match upstream's.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::json;
use small_code::CollectBTree;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::http::{self, Response};
use crate::plan::{HealthCheck, ServiceName};
use crate::status::ProxyHealth;

#[derive(Clone, Debug, PartialEq, Eq)]
struct HealthStatus {
    service: ServiceName,
    endpoints: usize,
}

struct Port {
    status: watch::Sender<HealthStatus>,
    stop: CancellationToken,
}

/// Serves the health check node ports of all Services.
pub struct Server {
    tasks: TaskTracker,
    shutdown: CancellationToken,
    proxy: ProxyHealth,
    address: IpAddr,
    ports: BTreeMap<u16, Port>,
}

impl Server {
    /// Without any port.
    pub fn new(tasks: TaskTracker, shutdown: CancellationToken, proxy: ProxyHealth) -> Self {
        Self { tasks, shutdown, proxy, address: IpAddr::from([0_u8; 4]), ports: BTreeMap::new() }
    }

    /// Listens on IPv6 addresses as well.
    #[must_use]
    pub fn with_ipv6(self) -> Self {
        Self { address: IpAddr::from([0_u8; 16]), ..self }
    }

    /// Serves exactly these health checks from now on.
    pub fn serve(&mut self, wanted: &BTreeMap<ServiceName, HealthCheck>) {
        let wanted: BTreeMap<u16, HealthStatus> = wanted
            .iter()
            .map(|(service, check)| {
                (check.port, HealthStatus { service: service.clone(), endpoints: check.endpoints })
            })
            .collect_btree();

        self.ports.retain(|number, port| {
            let keep = wanted.contains_key(number);
            if !keep {
                port.stop.cancel();
            }
            keep
        });

        for (number, status) in wanted {
            if let Some(port) = self.ports.get(&number) {
                port.status.send_replace(status);
                continue;
            }

            let (sender, latest) = watch::channel(status);
            let stop = self.shutdown.child_token();
            let listener = http::bind_for_service(SocketAddr::from((self.address, number)));
            let proxy = self.proxy.clone();
            http::serve(listener, &self.tasks, &stop, move |_| {
                response(&latest.borrow(), proxy.is_healthy())
            });
            self.ports.insert(number, Port { status: sender, stop });
        }
    }
}

fn response(
    HealthStatus { service: (namespace, name), endpoints }: &HealthStatus,
    healthy: bool,
) -> Response {
    let body = json!({
        "service": {"namespace": namespace, "name": name},
        "localEndpoints": endpoints,
        "serviceProxyHealthy": healthy,
    });
    let mut response = http::health_response(healthy && *endpoints > 0, &body);
    response.headers_mut().insert("x-load-balancing-endpoint-weight", (*endpoints).into());
    response
}
