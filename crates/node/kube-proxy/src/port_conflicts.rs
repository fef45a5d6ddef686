//! Tells a Service's user about the ports that this node refuses to serve.

use std::collections::BTreeMap;

use api_client::Context;
use api_client::events::{self, EventType, Recorder};
use api_client::problem::REPEAT_INTERVAL;
use k8s_openapi::api::core::v1::ObjectReference;
use tokio::time::Instant;

use crate::change_tracker::ChangedService;
use crate::plan::ServiceName;

/// The most conflicts that one event lists.
const MAX_LISTED: usize = 8;
const REASON: &str = "PortConflict";

/// Records an event when a Service's conflicts change, and not each time that it is planned. Events expire,
/// and `skiff why` knows of some conflicts only from them, so they are also repeated.
pub(crate) struct ConflictReporter {
    recorder: Recorder,
    reported: BTreeMap<ServiceName, Report>,
    repeated_at: Instant,
}

struct Report {
    service: ObjectReference,
    message: String,
}

impl ConflictReporter {
    pub fn new(context: &Context, node_name: &str) -> Self {
        Self {
            recorder: Recorder::new(context, "kube-proxy", Some(node_name.to_owned())),
            reported: BTreeMap::new(),
            repeated_at: Instant::now(),
        }
    }

    pub fn report(&mut self, changed: &ChangedService, conflicts: &[String]) {
        let previous = self.reported.remove(&changed.name);
        let Some(service) = changed.service.as_deref() else { return };
        let previous = previous.filter(|report| report.service.uid == service.metadata.uid);
        if conflicts.is_empty() {
            if previous.is_some() {
                let note = "The conflict has ended";
                self.recorder.event(
                    &events::reference(service),
                    EventType::Normal,
                    "PortConflictEnded",
                    note,
                );
            }
            return;
        }

        // Both IP families report a node port.
        let mut listed: Vec<&str> = Vec::new();
        for conflict in conflicts {
            if listed.len() < MAX_LISTED && !listed.contains(&conflict.as_str()) {
                listed.push(conflict);
            }
        }

        let report = Report { service: events::reference(service), message: listed.join("; ") };
        if previous.is_none_or(|previous| previous.message != report.message) {
            self.recorder.event(&report.service, EventType::Warning, REASON, &report.message);
        }
        self.reported.insert(changed.name.clone(), report);
    }

    /// When [`Self::repeat`] is due, if there are conflicts.
    pub fn next_repetition(&self) -> Option<Instant> {
        if self.reported.is_empty() { None } else { Some(self.repeated_at + REPEAT_INTERVAL) }
    }

    pub fn repeat(&mut self) {
        self.repeated_at = Instant::now();
        for report in self.reported.values() {
            self.recorder.event(&report.service, EventType::Warning, REASON, &report.message);
        }
    }
}
