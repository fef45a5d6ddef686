//! Tells a Service's user about the ports that this node refuses to serve.

use std::collections::BTreeMap;

use api_client::Context;
use api_client::events::{self, EventType, Recorder};

use crate::change_tracker::ChangedService;
use crate::plan::ServiceName;

/// The most conflicts that one event lists.
const MAX_LISTED: usize = 8;

/// Records an event when a Service's conflicts change, and not each time that it is planned.
pub(crate) struct ConflictReporter {
    recorder: Recorder,
    reported: BTreeMap<ServiceName, Report>,
}

#[derive(PartialEq)]
struct Report {
    uid: Option<String>,
    message: String,
}

impl ConflictReporter {
    pub fn new(context: &Context, node_name: &str) -> Self {
        Self {
            recorder: Recorder::new(context, "kube-proxy", Some(node_name.to_owned())),
            reported: BTreeMap::new(),
        }
    }

    pub fn report(&mut self, changed: &ChangedService, conflicts: &[String]) {
        let previous = self.reported.remove(&changed.name);
        let Some(service) = changed.service.as_deref() else { return };
        if conflicts.is_empty() {
            return;
        }

        // Both IP families report a node port.
        let mut listed: Vec<&str> = Vec::new();
        for conflict in conflicts {
            if listed.len() < MAX_LISTED && !listed.contains(&conflict.as_str()) {
                listed.push(conflict);
            }
        }

        let report = Report { uid: service.metadata.uid.clone(), message: listed.join("; ") };
        if previous.as_ref() != Some(&report) {
            self.recorder.event(
                &events::reference(service),
                EventType::Warning,
                "PortConflict",
                report.message.clone(),
            );
        }
        self.reported.insert(changed.name.clone(), report);
    }
}
