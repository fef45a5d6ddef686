//! What topology aware routing keeps between reconciles: the zones' shares of CPU, and which Services have hints, for events.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::ObjectKey;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use k8s_openapi::api::core::v1::{Node, Service};
use parking_lot::Mutex;

use super::plan::HintOutcome;
use super::topology::{self, NodeCapacity, ZoneShares};
use crate::Informers;
use crate::network::services;

pub(super) struct HintState {
    nodes: Informer<Node>,
    /// Computed on demand, and dropped when a node's capacity changes.
    zone_shares: Arc<Mutex<Option<Arc<ZoneShares>>>>,
    hinted_services: Mutex<BTreeSet<ObjectKey>>,
}

impl HintState {
    /// Also queues the Services with topology aware routing whenever the zones' shares change.
    pub(super) fn new(queue: &WorkQueue<ObjectKey>, informers: &Informers) -> Self {
        let zone_shares: Arc<Mutex<Option<Arc<ZoneShares>>>> = Arc::default();
        // The index has a single key, under which it lists the Services that use hints.
        let enabled = informers
            .services
            .index(|service| if topology::is_enabled(service) { vec![String::new()] } else { Vec::new() });

        let keys = queue.clone();
        let shares = zone_shares.clone();
        informers.nodes.on_change(move |change| {
            let old = change.old.and_then(|node| NodeCapacity::of(node));
            let new = change.new.and_then(|node| NodeCapacity::of(node));
            // If the shares are not computed, every Service that depends on them is queued already.
            if old != new && shares.lock().take().is_some() {
                for service in &enabled.get("") {
                    keys.add(ObjectKey::of(&**service));
                }
            }
        });

        Self { nodes: informers.nodes.clone(), zone_shares, hinted_services: Mutex::default() }
    }

    /// The zones' shares, if the Service uses them.
    pub(super) fn zone_shares_for(&self, service: &Service) -> Option<Arc<ZoneShares>> {
        if !topology::is_enabled(service) {
            return None;
        }

        let mut shares = self.zone_shares.lock();
        Some(shares.get_or_insert_with(|| Arc::new(ZoneShares::of(&self.nodes.list()))).clone())
    }

    /// Forgets a Service, and returns whether it had hints.
    pub(super) fn forget(&self, service: &ObjectKey) -> bool {
        self.hinted_services.lock().remove(service)
    }

    /// Records events: when a Service gets hints, when it no longer asks for them, and whenever it cannot have them.
    pub(super) fn report(&self, events: &Recorder, service: &Service, outcomes: &[HintOutcome<'_>]) {
        let key = ObjectKey::of(service);
        let had_hints = self.forget(&key);
        let record = |kind, reason, message: &str, family: &str| {
            events.event(&reference(service), kind, reason, format!("{message}, addressType: {family}"));
        };

        if had_hints && outcomes.is_empty() {
            let family = services::families(service).first().copied().unwrap_or_default();
            record(
                EventType::Warning,
                "TopologyAwareHintsDisabled",
                "Topology Aware Hints has been disabled",
                family,
            );
        }

        for HintOutcome { family, result } in outcomes {
            match result {
                Ok(()) if had_hints => {}
                Ok(()) => record(
                    EventType::Normal,
                    "TopologyAwareHintsEnabled",
                    "Topology Aware Hints has been enabled",
                    family,
                ),
                Err(cause) => {
                    record(EventType::Warning, "TopologyAwareHintsDisabled", &cause.to_string(), family)
                }
            }
        }

        if outcomes.iter().any(|outcome| outcome.result.is_ok()) {
            self.hinted_services.lock().insert(key);
        }
    }
}
