//! The events of a snapshot. They are indexed, since the rules look for those of every object.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Event;

/// Events, by their object and by their reason.
#[derive(Clone, Debug, Default)]
pub struct EventLog {
    all: Vec<Event>,
    /// Positions in `all`, by the object's UID or, without one, its name.
    by_subject: BTreeMap<String, Vec<usize>>,
    by_reason: BTreeMap<String, Vec<usize>>,
}

/// The UID of an event's object. Some components know only the name, and kubelets give a Node's name as its UID.
pub fn subject_uid(event: &Event) -> Option<&str> {
    let subject = &event.involved_object;
    let is_node_name = subject.kind.as_deref() == Some("Node") && subject.uid == subject.name;
    subject.uid.as_deref().filter(|uid| !uid.is_empty() && !is_node_name)
}

/// The UID of an event's object or, without one, its name.
pub fn subject_key(event: &Event) -> &str {
    subject_uid(event).or(event.involved_object.name.as_deref()).unwrap_or_default()
}

impl EventLog {
    pub(crate) fn push(&mut self, event: Event) {
        let position = self.all.len();
        self.by_subject.entry(subject_key(&event).to_owned()).or_default().push(position);
        self.by_reason.entry(event.reason.clone().unwrap_or_default()).or_default().push(position);
        self.all.push(event);
    }

    pub(crate) fn all(&self) -> &[Event] {
        &self.all
    }

    pub(crate) fn take_all(&mut self) -> Vec<Event> {
        std::mem::take(self).all
    }

    /// Those with this [`subject_key`].
    pub(crate) fn about(&self, key: &str) -> impl Iterator<Item = &Event> + use<'_> {
        self.by_subject.get(key).into_iter().flatten().map(|position| &self.all[*position])
    }

    pub(crate) fn with_reason(&self, reason: &str) -> impl Iterator<Item = &Event> + use<'_> {
        self.by_reason.get(reason).into_iter().flatten().map(|position| &self.all[*position])
    }
}

impl From<Vec<Event>> for EventLog {
    fn from(events: Vec<Event>) -> EventLog {
        let mut log = EventLog::default();
        for event in events {
            log.push(event);
        }
        log
    }
}
