//! The endpoint reconciler: maintains the endpoints of the `kubernetes` Service when several servers share a store.
//!
//! Each server renews a Lease that holds its address and port, and the endpoints are built from the Leases. Any server deletes a
//! Lease that is no longer renewed, measured by its own clock and not by the timestamps in the Lease.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::rfc3339_micro;
use api_machinery::meta;
use serde_json::{Value, json};
use small_code::StableSort;
use tokio::time::Instant;

use crate::server::bootstrap::{Bootstrap, ensure, kubernetes_endpoints, resolve_kind};
use crate::storage::loopback::{json_request, merge_patch};
use crate::storage::watch::{ResourceCache, Selection};
use crate::types::error::StartError;
use crate::types::server_leases::{IDENTITY, IDENTITY_LABEL, PORT_ANNOTATION, ServerLease, parse_lease};

/// A server that has not renewed its Lease for this long is considered gone.
const LEASE_DURATION: Duration = Duration::from_secs(15);
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The first delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a stopping server tries to delete its Lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
/// Tells the Helm controller that this server checks who writes HelmCharts. It waits until all do.
const HELM_ADMISSION_ANNOTATION: &str = "skiff.dev/helm-admission";
const DEFAULT_PORT: u16 = 6443;
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

#[derive(Clone, Debug, PartialEq, Eq)]
struct ObservedLease {
    address: SocketAddr,
    revision: String,
    /// When this server first saw this revision.
    since: Instant,
}

/// The observed servers, by Lease name.
#[derive(Debug, Default)]
struct Servers(BTreeMap<String, ObservedLease>);

impl Servers {
    /// Records the current name, address and revision of each Lease.
    fn observe(&mut self, leases: Vec<ServerLease>, now: Instant) {
        let mut before = std::mem::take(&mut self.0);
        for ServerLease { name, address, revision } in leases {
            let known = before.remove(&name).filter(|seen| seen.revision == revision);
            let seen = known.unwrap_or(ObservedLease { address, revision, since: now });
            self.0.insert(name, ObservedLease { address, ..seen });
        }
    }

    /// If this server could not write, the others probably could not either, so their timeouts restart.
    fn restart_timeouts(&mut self, now: Instant) {
        for seen in self.0.values_mut() {
            seen.since = now;
        }
    }

    /// If this server's requests were slow, those of the others are too. Only a part is forgiven, so that dead servers still expire.
    fn allow_for_slow_write(&mut self, took: Duration, now: Instant) {
        for seen in self.0.values_mut() {
            seen.since = (seen.since + took * 3 / 4).min(now);
        }
    }

    /// The names and revisions of expired Leases.
    fn expired_leases(&self, own: &str, now: Instant) -> Vec<(String, String)> {
        let gone = self.0.iter().filter(|(name, seen)| *name != own && now >= seen.since + LEASE_DURATION);
        gone.map(|(name, seen)| (name.clone(), seen.revision.clone())).collect()
    }

    /// When the next Lease of another server expires.
    fn next_expiry(&self, own: &str) -> Option<Instant> {
        self.0.iter().filter(|(name, _)| *name != own).map(|(_, seen)| seen.since + LEASE_DURATION).min()
    }

    /// The addresses of all servers, including `own` even if its Lease was not seen yet.
    fn addresses(&self, own: SocketAddr) -> Vec<SocketAddr> {
        let mut all: Vec<SocketAddr> = self.0.values().map(|seen| seen.address).chain([own]).collect();
        all.stable_sort();
        all.dedup();
        all
    }
}

/// Renews this server's Lease and reconciles the endpoints.
pub(crate) struct EndpointReconciler {
    bootstrap: Bootstrap,
    leases: Arc<ResourceCache>,
    endpoint_caches: [Arc<ResourceCache>; 2],
    name: String,
    address: SocketAddr,
    servers: Servers,
    /// The names of the EndpointSlices when unused ones were last deleted.
    slices: Vec<String>,
    /// When this server's Lease is due for renewal.
    renew_at: Instant,
    failing: bool,
}

impl EndpointReconciler {
    pub(crate) fn new(
        bootstrap: Bootstrap,
        address: IpAddr,
        port: u16,
    ) -> Result<EndpointReconciler, StartError> {
        let cache =
            |object: &Value| resolve_kind(&bootstrap.context.cache, object).map(|(_, cache)| cache.clone());
        let [endpoints, slice] = kubernetes_endpoints(&[address], port);

        Ok(EndpointReconciler {
            leases: cache(&json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease"}))?,
            endpoint_caches: [cache(&endpoints)?, cache(&slice)?],
            name: if port == DEFAULT_PORT {
                lease_name(address)
            } else {
                format!("{}-{port}", lease_name(address))
            },
            address: SocketAddr::new(address, port),
            slices: Vec::new(),
            servers: Servers::default(),
            renew_at: Instant::now(),
            failing: false,
            bootstrap,
        })
    }

    /// Reconciles until the server stops, then deletes its Lease.
    pub(crate) async fn run(mut self) {
        let shutdown = self.bootstrap.context.lifecycle.shutdown.clone();
        if shutdown.run_until_cancelled(self.reconcile_forever()).await.is_none()
            && tokio::time::timeout(RELEASE_TIMEOUT, self.release_lease()).await.is_err()
        {
            tracing::warn!("failed to delete this API server's Lease; it will expire");
        }
    }

    async fn reconcile_forever(&mut self) {
        let all = Selection::all("kube-system");
        let kubernetes_service = Selection::one("default", "kubernetes");
        let mut backoff = transport::retry::Backoff::new(RETRY_DELAY, RENEW_INTERVAL);

        loop {
            // Any later change wakes the wait below.
            let (leases, mut changed) = self.leases.list_and_subscribe(&all);
            let [(_, mut endpoints), (_, mut slices)] =
                self.endpoint_caches.each_ref().map(|cache| cache.list_and_subscribe(&kubernetes_service));
            let values = leases.iter().filter_map(|lease| lease.shared_value());
            let known = values.filter_map(|lease| parse_lease(&lease, self.address.port())).collect();
            let observed_at = Instant::now();
            self.servers.observe(known, observed_at);

            let outcome = self.reconcile(observed_at).await;
            self.servers.allow_for_slow_write(observed_at.elapsed(), Instant::now());
            let deadline = match outcome {
                Ok(()) => self.next_deadline(),
                // After a failure the other deadlines may already have passed.
                Err(error) => {
                    tracing::warn!(%error, "failed to reconcile the endpoints of the kubernetes Service");
                    Instant::now() + backoff.next_delay()
                }
            };
            let next = deadline.max(Instant::now());

            tokio::select! {
                () = changed.wait() => {}
                () = endpoints.wait() => {}
                () = slices.wait() => {}
                () = tokio::time::sleep_until(next) => {}
            }
        }
    }

    /// When this server's Lease is due for renewal, or another server's expires.
    fn next_deadline(&self) -> Instant {
        self.servers.next_expiry(&self.name).map_or(self.renew_at, |expiry| expiry.min(self.renew_at))
    }

    /// Renews this server's Lease, deletes expired ones, and updates the endpoints.
    async fn reconcile(&mut self, observed_at: Instant) -> Result<(), StartError> {
        if Instant::now() >= self.renew_at || !self.servers.0.contains_key(&self.name) {
            self.renew_lease().await?;
        }

        // The others may have renewed theirs during that write.
        for (name, revision) in self.servers.expired_leases(&self.name, observed_at) {
            tracing::info!(lease = name, "deleting the expired Lease of an API server");
            let options = json!({"preconditions": {"resourceVersion": revision}});
            self.write(json_request("DELETE", &format!("{LEASES}/{name}"), &options), &[404, 409]).await?;
        }

        self.write_endpoints(self.servers.addresses(self.address)).await
    }

    async fn renew_lease(&mut self) -> Result<(), StartError> {
        let began = Instant::now();
        let outcome = self.write_lease().await;

        if outcome.is_ok() && self.failing {
            self.servers.restart_timeouts(Instant::now());
        }
        self.failing = outcome.is_err();
        self.renew_at = began + if outcome.is_ok() { RENEW_INTERVAL } else { RETRY_DELAY };
        outcome
    }

    async fn write_lease(&self) -> Result<(), StartError> {
        let lease = self.lease();
        // A patch, because an update of a Lease needs its resourceVersion.
        let exists = self.write(merge_patch(&format!("{LEASES}/{}", self.name), &lease), &[404]).await?;
        if !exists {
            self.write(json_request("POST", LEASES, &lease), &[409]).await?;
        }
        Ok(())
    }

    fn lease(&self) -> Value {
        json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {
                "name": self.name, "namespace": "kube-system", "labels": {IDENTITY_LABEL: IDENTITY},
                "annotations": {HELM_ADMISSION_ANNOTATION: "true", PORT_ANNOTATION: self.address.port().to_string()},
            },
            "spec": {
                "holderIdentity": self.address.ip().to_string(),
                "leaseDurationSeconds": LEASE_DURATION.as_secs(),
                "renewTime": rfc3339_micro(self.bootstrap.context.clock.now()),
            },
        })
    }

    /// Deletes this server's Lease; the others then update the endpoints. The last server leaves its address in place,
    /// since empty endpoints help no client.
    async fn release_lease(&mut self) {
        let path = format!("{LEASES}/{}", self.name);
        if let Err(error) = self.write(json_request("DELETE", &path, &json!({})), &[404]).await {
            tracing::warn!(%error, "failed to delete this API server's Lease; it will expire");
        }
    }

    async fn write_endpoints(&mut self, addresses: Vec<SocketAddr>) -> Result<(), StartError> {
        let (endpoints, slices) = endpoints_by_port(&addresses);
        for object in slices.iter().chain([&endpoints]) {
            ensure(&self.bootstrap, object).await?;
        }

        let wanted: Vec<String> = slices.iter().map(|slice| meta::name(slice).to_owned()).collect();
        if wanted == self.slices {
            return Ok(());
        }
        for name in self.obsolete_slices(&wanted) {
            self.write(json_request("DELETE", &format!("{SLICES}/{name}"), &json!({})), &[404]).await?;
        }
        self.slices = wanted;
        Ok(())
    }

    /// The EndpointSlices of ports that no server uses any more.
    fn obsolete_slices(&self, wanted: &[String]) -> Vec<String> {
        let [_, slice_cache] = &self.endpoint_caches;
        let mut names = Vec::new();
        for slice in slice_cache.list(&Selection::all("default")) {
            if let Some(slice) = slice.shared_value()
                && meta::label(&slice, "kubernetes.io/service-name") == Some("kubernetes")
            {
                names.push(meta::name(&slice).to_owned());
            }
        }
        // The cache may not have these yet.
        names.extend_from_slice(&self.slices);

        names.retain(|name| is_per_port_slice(name) && !wanted.contains(name));
        names
    }

    /// Returns whether the write happened. The status codes in `ignored_codes` mean that it was not needed.
    async fn write(
        &self,
        request: http::Request<Vec<u8>>,
        ignored_codes: &[u16],
    ) -> Result<bool, StartError> {
        match self.bootstrap.context.client.request::<Value>(request).await {
            Ok(_) => Ok(true),
            Err(kube::Error::Api(status)) if ignored_codes.contains(&status.code) => Ok(false),
            Err(error) => {
                let what = format!("Lease {}", self.name);
                Err(StartError::Bootstrap { what, error: error.to_string() })
            }
        }
    }
}

/// The Endpoints and the EndpointSlices of these servers. A subset or a slice stands for every combination of its addresses
/// and ports, so each port gets its own.
fn endpoints_by_port(servers: &[SocketAddr]) -> (Value, Vec<Value>) {
    let mut by_port: BTreeMap<u16, Vec<IpAddr>> = BTreeMap::new();
    for server in servers {
        by_port.entry(server.port()).or_default().push(server.ip());
    }

    let mut endpoints = json!({});
    let mut subsets = Vec::new();
    let mut slices = Vec::new();
    for (port, addresses) in by_port {
        let [own, mut slice] = kubernetes_endpoints(&addresses, port);
        if !slices.is_empty() {
            slice["metadata"]["name"] = format!("kubernetes-{port}").into();
        }
        subsets.push(own["subsets"][0].clone());
        slices.push(slice);
        endpoints = own;
    }
    endpoints["subsets"] = subsets.into();
    (endpoints, slices)
}

fn is_per_port_slice(name: &str) -> bool {
    name.strip_prefix("kubernetes-").is_some_and(|port| port.parse::<u16>().is_ok())
}

fn lease_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("apiserver-{address}"),
        IpAddr::V6(address) => {
            let parts = address.segments().map(|part| format!("{part:x}"));
            format!("apiserver-{}", parts.join("-"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(last: u8, revision: u64) -> ServerLease {
        let address = IpAddr::from([192, 0, 2, last]);
        ServerLease {
            name: lease_name(address),
            address: SocketAddr::new(address, DEFAULT_PORT),
            revision: revision.to_string(),
        }
    }

    #[test]
    fn each_address_is_listed_with_its_own_port_only() {
        let servers = ["192.0.2.1:7443", "192.0.2.2:6443", "192.0.2.3:6443"];
        let (endpoints, slices) =
            endpoints_by_port(&servers.map(|server| server.parse().expect("an address")));
        let listed = |slice: &Value| {
            let endpoints = slice["endpoints"].as_array().expect("endpoints").iter();
            let addresses: Vec<&Value> = endpoints.map(|endpoint| &endpoint["addresses"][0]).collect();
            json!([meta::name(slice), slice["ports"][0]["port"], addresses])
        };
        assert_eq!(
            slices.iter().map(listed).collect::<Vec<_>>(),
            [
                json!(["kubernetes", 6443, ["192.0.2.2", "192.0.2.3"]]),
                json!(["kubernetes-7443", 7443, ["192.0.2.1"]])
            ]
        );
        assert_eq!(endpoints["subsets"][1]["addresses"], json!([{"ip": "192.0.2.1"}]));
        assert_eq!(endpoints["subsets"][1]["ports"][0]["port"], 7443);
    }

    #[test]
    fn leases_expire_by_the_observers_clock() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let own = lease(1, 1).name;
        let mut servers = Servers::default();
        servers.observe(vec![lease(1, 1), lease(2, 2), lease(3, 3)], at(0));
        servers.observe(vec![lease(1, 1), lease(2, 4), lease(3, 3)], at(10));
        assert_eq!(servers.next_expiry(&own), Some(at(15)));
        assert_eq!(servers.expired_leases(&own, at(14)), []);
        assert_eq!(servers.expired_leases(&own, at(20)), [(lease(3, 3).name, "3".to_owned())]);
        // No server could write in between.
        servers.restart_timeouts(at(20));
        assert_eq!(servers.expired_leases(&own, at(34)), []);
        servers.observe(vec![lease(2, 4)], at(21));
        assert_eq!(servers.addresses(lease(1, 1).address), [lease(1, 1).address, lease(2, 4).address]);
    }

    #[test]
    fn leases_of_others_do_not_count() {
        let of = |label: &str, holder: &str| {
            parse_lease(
                &json!({"metadata": {"name": "n", "resourceVersion": "7", "labels": {IDENTITY_LABEL: label}},
                "spec": {"holderIdentity": holder}}),
                DEFAULT_PORT,
            )
        };
        assert_eq!(of("kube-apiserver", "192.0.2.1").map(|lease| lease.revision).as_deref(), Some("7"));
        assert_eq!(of("kube-apiserver", "somebody"), None);
        assert_eq!(of("other", "192.0.2.1"), None);
        assert_eq!(lease_name("2001:db8::1".parse().expect("an address")), "apiserver-2001-db8-0-0-0-0-0-1");
    }

    #[test]
    fn slow_writes_delay_the_expiry_of_others_but_do_not_prevent_it() {
        let begin = Instant::now();
        let own = lease(1, 1).name;
        let mut servers = Servers::default();
        servers.observe(vec![lease(2, 2)], begin);

        let write = Duration::from_secs(12);
        for round in 1..=5 {
            let now = begin + write * round;
            servers.allow_for_slow_write(write, now);
            assert_eq!(servers.expired_leases(&own, now).len(), usize::from(round == 5), "round {round}");
        }
    }
}
