//! Leaves a port to the program of the host that had it before a Service did. Upstream's kube-proxy takes every port.
//!
//! Each node decides for itself and remembers the outcome (`claim`), so a conflict on one leaves the Service its others.

mod claim;
mod filter;
mod record;
mod report;
mod sockets;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use api_client::Context;
use api_client::informer::Informer;
use k8s_openapi::api::core::v1::{Node, Service};
use pod_rules::host_ports::{self, Port, Report, TAKE};
use pod_rules::node_services::ingress;
use pod_rules::volumes::annotation;
use small_code::{CollectBTree, SpawnBoxed};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::change_tracker::ChangedService;
use crate::plan::{Protocol, ServiceName, ServicePlan};
use crate::protected_ports::{Listeners, PortFilter};
use claim::Claim;
use filter::ProgramFilter;
use record::{Claims, ServiceClaims};
use sockets::Sockets;

/// The kernel does not report new listeners.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// What a kube-proxy needs in order to protect the host's programs.
#[derive(Clone)]
pub struct HostProgramSettings {
    /// The file that records who came first.
    pub record: PathBuf,
    /// A client that may annotate this Node.
    pub node_client: kube::Client,
}

impl fmt::Debug for HostProgramSettings {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("HostProgramSettings").field("record", &self.record).finish_non_exhaustive()
    }
}

/// The claims on this host's ports. Each sync calls [`Self::update`], then [`Self::filter`] for its plans, then [`Self::publish`].
pub(crate) struct HostPrograms {
    client: kube::Client,
    services: Claims,
    /// As of the last scan that succeeded.
    sockets: Sockets,
    /// `None` before the first scan.
    scanned_at: Option<Instant>,
    is_scan_failing: bool,
    /// The Services that lack claims because a scan has failed.
    unchecked: BTreeSet<ServiceName>,
    is_first_sync: bool,
    /// Whether this sync has touched a Service that has claims.
    is_touched: bool,
    encoded: watch::Sender<Vec<u8>>,
    report: watch::Sender<Option<String>>,
}

impl HostPrograms {
    pub fn start(context: &Context, settings: HostProgramSettings, own_node: &Informer<Node>) -> Self {
        let services = record::load(&settings.record).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read who has the host's ports; the programs that listen now keep theirs");
            Claims::new()
        });

        let encoded = watch::Sender::new(record::encode(&services));
        context.tasks.spawn_boxed(record::keep_saved(settings.record, encoded.subscribe()));
        let report = watch::Sender::new(None);
        let publishing = report::keep_published(settings.node_client, own_node.clone(), report.subscribe());
        context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(publishing));

        Self {
            client: context.client.clone(),
            services,
            sockets: Sockets::new(),
            scanned_at: None,
            is_scan_failing: false,
            unchecked: BTreeSet::new(),
            is_first_sync: true,
            is_touched: true,
            encoded,
            report,
        }
    }

    /// When [`Self::scan`] is due. A node without published Services does not look.
    pub fn next_scan(&self) -> Option<Instant> {
        if self.services.is_empty() {
            return None;
        }
        Some(self.scanned_at? + SCAN_INTERVAL)
    }

    /// Lists the host's sockets, and returns the Services that must be planned again.
    pub async fn scan(&mut self, skiffs_own: &Listeners) -> BTreeSet<ServiceName> {
        let listed = small_code::spawn_blocking(sockets::list).await;
        let now = Instant::now();
        self.scanned_at = Some(now);

        let mut sockets = match listed.unwrap_or_else(|error| Err(error.into())) {
            Ok(sockets) => sockets,
            Err(error) => {
                if !std::mem::replace(&mut self.is_scan_failing, true) {
                    tracing::warn!(%error, "failed to read the sockets in /proc/net; new Services get no port of the host");
                }
                return BTreeSet::new();
            }
        };
        self.is_scan_failing = false;

        // Those have rules of their own (`protected_ports`).
        for (port, listening) in &mut sockets {
            let protocol = if port.is_udp { Protocol::Udp } else { Protocol::Tcp };
            listening.retain(|socket| {
                !skiffs_own.contains(&(protocol, SocketAddr::new(socket.address, port.number)))
            });
        }

        let none = BTreeSet::new();
        let mut affected = std::mem::take(&mut self.unchecked);
        for (name, service) in &mut self.services {
            for (port, claim) in &mut service.claims {
                let listening = sockets.get(port).unwrap_or(&none);
                if claim.observe(listening, now) || listening != self.sockets.get(port).unwrap_or(&none) {
                    affected.insert(name.clone());
                }
            }
        }
        self.sockets = sockets;
        affected
    }

    /// Gives new ports their claims, and drops those of ports that are gone. Returns the Services that must be planned again.
    pub async fn update(
        &mut self,
        changed: &[ChangedService],
        skiffs_own: &Listeners,
    ) -> BTreeSet<ServiceName> {
        let is_first_sync = std::mem::take(&mut self.is_first_sync);
        let has_no_record = is_first_sync && self.services.is_empty();
        if is_first_sync {
            // It has all Services. The others were deleted while no kube-proxy ran.
            let names: BTreeSet<&ServiceName> = changed.iter().map(|changed| &changed.name).collect_btree();
            self.services.retain(|name, _| names.contains(name));
        }

        let mut new_ports = Vec::new();
        for changed in changed {
            new_ports.extend(self.update_service(changed).into_iter().map(|port| (&changed.name, port)));
        }
        if new_ports.is_empty() && !is_first_sync {
            return BTreeSet::new();
        }

        let mut unannotated = BTreeMap::new();
        if has_no_record && !new_ports.is_empty() {
            unannotated = upgrade::list_unannotated(&self.client, changed).await;
        }

        let mut affected = self.scan(skiffs_own).await;
        let none = BTreeSet::new();
        for (name, port) in new_ports {
            if self.is_scan_failing {
                self.unchecked.insert(name.clone());
            } else if let Some(service) = self.services.get_mut(name) {
                let listening = self.sockets.get(&port).unwrap_or(&none);
                let mut claim = Claim::new(port, listening, Instant::now());
                claim.awaits_annotation = unannotated.get(name).is_some_and(|ports| ports.contains(&port));
                service.claims.insert(port, claim);
            }
        }

        for changed in changed {
            affected.remove(&changed.name);
        }
        affected
    }

    /// Returns the published ports that have no claim yet.
    fn update_service(&mut self, changed: &ChangedService) -> Vec<Port> {
        let before = self.services.remove(&changed.name);
        self.is_touched |= before.is_some();
        let Some(service) = changed.service.as_deref() else { return Vec::new() };
        let ports = ExternalPorts::of(service);
        if ports.wanted.is_empty() {
            return Vec::new();
        }

        let uid = service.metadata.uid.clone().unwrap_or_default();
        let mut claims =
            before.filter(|before| before.uid == uid).map(|before| before.claims).unwrap_or_default();
        claims.retain(|port, _| ports.wanted.contains(port));
        if annotation(&service.metadata, TAKE).is_some() {
            for claim in claims.values_mut() {
                claim.awaits_annotation = false;
            }
        }
        let new_ports = ports.published.into_iter().filter(|port| !claims.contains_key(port)).collect();

        self.services.insert(changed.name.clone(), ServiceClaims { uid, claims, ..ServiceClaims::default() });
        self.is_touched = true;
        new_ports
    }

    /// Removes the frontends that belong to programs from a Service's plan, and returns the messages for its user.
    pub fn filter(
        &mut self,
        changed: &ChangedService,
        host: &PortFilter<'_>,
        planned: &mut ServicePlan,
    ) -> Vec<String> {
        let (Some(object), Some(service)) = (&changed.service, self.services.get_mut(&changed.name)) else {
            return Vec::new();
        };

        let mut taken = host_ports::taken_by(object);
        taken.extend(service.claims.values().filter(|claim| claim.awaits_annotation).map(|claim| claim.port));
        let mut filter = ProgramFilter {
            host,
            sockets: &self.sockets,
            taken,
            service,
            now: Instant::now(),
            messages: Vec::new(),
        };
        filter.apply(planned);
        filter.messages
    }

    /// Hands what has changed to the tasks that write the file and the Node.
    pub fn publish(&mut self) {
        if !std::mem::take(&mut self.is_touched) {
            return;
        }
        send_if_different(&self.encoded, record::encode(&self.services));

        if !self.is_scan_failing {
            let kept = self.services.values().flat_map(|service| &service.kept).cloned().collect();
            let taken = self.services.values().flat_map(|service| &service.taken).cloned().collect();
            send_if_different(&self.report, Some(Report::new(kept, taken).encode()));
        }
    }
}

fn send_if_different<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    if *sender.borrow() != value {
        sender.send_replace(value);
    }
}

/// The ports of a Service that may be on addresses of hosts.
#[derive(Default)]
struct ExternalPorts {
    /// Those that clients can use, on this node or on another. A Service may move here later, and must not lose to a user who
    /// has been waiting for that.
    published: BTreeSet<Port>,
    /// These, and those of a load balancer that has no address at the moment.
    wanted: BTreeSet<Port>,
}

impl ExternalPorts {
    fn of(service: &Service) -> Self {
        let mut ports = Self::default();
        let Some(spec) = &service.spec else { return ports };
        let has_addresses =
            !ingress(service).is_empty() || spec.external_ips.iter().flatten().next().is_some();

        for port in spec.ports.iter().flatten() {
            let numbered = |number: i32| Port::new(port.protocol.as_deref(), number.into());
            ports.published.extend(port.node_port.and_then(numbered));
            if has_addresses {
                ports.published.extend(numbered(port.port));
            } else if spec.type_.as_deref() == Some("LoadBalancer") {
                ports.wanted.extend(numbered(port.port));
            }
        }
        ports.wanted.extend(&ports.published);
        ports
    }
}
