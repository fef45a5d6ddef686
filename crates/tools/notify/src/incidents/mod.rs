//! Decides when a problem has lasted, when it is over, and which message is due. Pure.
//!
//! There is no queue of messages. An incident records what the receiver knows of it, and the difference is what has to be sent.

#[cfg(test)]
pub mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use why::{ObjectName, RootCause};

/// The most open incidents in one namespace, and in all. Outages and the cluster's own problems may have twice as many.
pub const MAX_OPEN_IN_NAMESPACE: usize = 20;
const MAX_OPEN: usize = 100;
/// The most incidents that have ended and are kept, for a receiver that is down or to notice flapping.
const MAX_ENDED: usize = 100;
/// The most delays for which a problem must be gone to be over. One that returns within twice as many is flapping.
const FLAPPING_DELAYS: u32 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    Problem,
    Outage,
}

/// What a message says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Status {
    Firing(Severity),
    Resolved,
    Test,
}

/// A problem that has lasted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Incident {
    /// The same in all of its messages.
    pub id: String,
    pub cluster: String,
    pub cause: RootCause,
    /// Some of the objects that have it.
    pub affected: Vec<ObjectName>,
    pub text: String,
    pub first_severity: Severity,
    pub severity: Severity,
    pub since: Timestamp,
    pub until: Option<Timestamp>,
    /// How often it has come back soon after its end.
    pub relapses: u32,
    /// The last that the receiver has accepted.
    pub delivered: Option<Status>,
}

impl Incident {
    /// A problem that has just become due.
    pub fn new(id: String, cluster: &str, cause: RootCause, due: Due, text: String) -> Incident {
        Incident {
            id,
            cluster: cluster.to_owned(),
            cause,
            affected: Vec::new(),
            text,
            first_severity: due.severity,
            severity: due.severity,
            since: due.since,
            until: None,
            relapses: 0,
            delivered: None,
        }
    }

    /// The next message about it.
    fn undelivered(&self) -> Option<Status> {
        let next = match (self.delivered, self.until) {
            (None, _) | (Some(_), None) => Status::Firing(self.severity),
            (Some(_), Some(_)) => Status::Resolved,
        };
        (self.delivered != Some(next)).then_some(next)
    }
}

/// What the latest examination says of a cause.
#[derive(Clone, Copy, Debug)]
pub enum Observation {
    Present {
        severity: Severity,
        at: Instant,
    },
    /// Also a problem that is silenced, or that another one hides. It neither begins nor ends.
    Unknown,
    Absent {
        at: Instant,
    },
}

/// A problem that has lasted, or has become an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    pub severity: Severity,
    pub since: Timestamp,
}

/// For how long something has been true. A gap takes back half of its length, so a crash loop adds up and a rare blip does not.
#[derive(Clone, Copy, Default)]
struct Streak {
    length: Duration,
    was_true: bool,
}

impl Streak {
    fn extend(&mut self, is_true: bool, elapsed: Duration, max: Duration) {
        if is_true && self.was_true {
            self.length = (self.length + elapsed).min(max);
        } else if !is_true {
            self.length = self.length.saturating_sub(elapsed / 2);
        }
        self.was_true = is_true;
    }
}

/// The recent observations of a cause. They are not stored, so a restart delays a message, and repeats none.
struct Timer {
    first_seen: Timestamp,
    last: Instant,
    problem: Streak,
    outage: Streak,
    absent_since: Option<(Instant, Timestamp)>,
}

pub struct Incidents {
    delay: Duration,
    /// Oldest first.
    all: Vec<Incident>,
    timers: BTreeMap<RootCause, Timer>,
    /// How many have been forgotten without their messages.
    pub dropped: usize,
}

impl Incidents {
    pub fn new(delay: Duration, stored: Vec<Incident>) -> Incidents {
        Incidents { delay, all: stored, timers: BTreeMap::new(), dropped: 0 }
    }

    pub fn all(&self) -> &[Incident] {
        &self.all
    }

    pub fn open(&self) -> impl Iterator<Item = &Incident> {
        self.all.iter().filter(|incident| incident.until.is_none())
    }

    pub fn find_open(&self, cause: &RootCause) -> Option<&Incident> {
        self.open().find(|incident| incident.cause == *cause)
    }

    /// Keeps one team's problems from crowding out the others'.
    pub fn has_capacity_for(&self, cause: &RootCause, severity: Severity) -> bool {
        let namespace = &cause.object.namespace;
        let factor = if severity == Severity::Outage || namespace.is_empty() { 2 } else { 1 };

        let neighbours = self.open().filter(|open| open.cause.object.namespace == *namespace).count();
        let has_capacity = neighbours < MAX_OPEN_IN_NAMESPACE * factor
            && (namespace.is_empty() || self.open().count() < MAX_OPEN * factor);
        has_capacity || self.find_open(cause).is_some()
    }

    /// The causes that need further observations.
    pub fn watched(&self) -> impl Iterator<Item = &RootCause> {
        self.timers.keys().chain(self.open().map(|incident| &incident.cause))
    }

    /// Whether the next observations of a cause may lead to a message.
    pub fn is_undecided(&self, cause: &RootCause) -> bool {
        let Some(timer) = self.timers.get(cause) else { return false };
        match self.find_open(cause) {
            Some(open) => {
                timer.absent_since.is_some() || (timer.outage.was_true && open.severity == Severity::Problem)
            }
            None => timer.problem.length < self.delay,
        }
    }

    /// Ends an incident whose cause has stayed away. Returns a problem that the caller should [`report`](Self::report).
    pub fn observe(&mut self, cause: &RootCause, observation: Observation, now: Timestamp) -> Option<Due> {
        let (severity, at) = match observation {
            Observation::Present { severity, at } => (Some(severity), at),
            Observation::Absent { at } => (None, at),
            Observation::Unknown => {
                self.timers.remove(cause);
                return None;
            }
        };

        let timer = self.timers.entry(cause.clone()).or_insert_with(|| Timer {
            first_seen: now,
            last: at,
            problem: Streak::default(),
            outage: Streak::default(),
            absent_since: None,
        });
        let elapsed = at.saturating_duration_since(timer.last);
        timer.last = timer.last.max(at);
        timer.problem.extend(severity.is_some(), elapsed, self.delay);
        timer.outage.extend(severity == Some(Severity::Outage), elapsed, self.delay);

        let open = self.all.iter_mut().find(|incident| incident.until.is_none() && incident.cause == *cause);
        if let Some(severity) = severity {
            timer.absent_since = None;
            let is_due = match open {
                Some(open) => open.severity == Severity::Problem && timer.outage.length >= self.delay,
                None => timer.problem.length >= self.delay,
            };
            return is_due.then_some(Due { severity, since: timer.first_seen });
        }

        let (absent_since, end) = *timer.absent_since.get_or_insert((timer.last, now));
        let is_over = match open {
            Some(open) => {
                let delays = 4_u32.saturating_pow(open.relapses).min(FLAPPING_DELAYS);
                let is_over = at.saturating_duration_since(absent_since) >= self.delay * delays;
                open.until = is_over.then_some(end);
                is_over
            }
            None => timer.problem.length.is_zero(),
        };
        if is_over {
            self.timers.remove(cause);
        }
        None
    }

    /// Adds an incident, or merges it into one whose end the receiver does not know.
    pub fn report(&mut self, mut new: Incident) {
        if let Some(earlier) = self.all.iter_mut().rfind(|earlier| earlier.cause == new.cause) {
            new.relapses = earlier.relapses + u32::from(earlier.until.is_some());
            if earlier.delivered != Some(Status::Resolved) {
                earlier.severity = earlier.severity.max(new.severity);
                (earlier.text, earlier.affected) = (new.text, new.affected);
                (earlier.until, earlier.relapses) = (None, new.relapses);
                return;
            }
        }

        self.all.retain(|earlier| earlier.cause != new.cause);
        self.all.push(new);
    }

    /// Forgets the incidents that ended long ago, and those beyond the limit.
    pub fn prune(&mut self, now: Timestamp) {
        let is_told = |incident: &Incident| incident.delivered == Some(Status::Resolved);
        let is_old =
            |until: Timestamp| until.duration_until(now).unsigned_abs() > self.delay * FLAPPING_DELAYS * 2;
        self.all.retain(|incident| !is_told(incident) || !incident.until.is_some_and(is_old));

        // The end of a problem that the receiver knows of is never dropped, or it would stay there for good.
        while self.all.len() - self.open().count() > MAX_ENDED {
            let is_untold = |incident: &Incident| incident.until.is_some() && incident.delivered.is_none();
            let Some(index) = self.all.iter().position(is_told).or(self.all.iter().position(is_untold))
            else {
                break;
            };
            self.dropped += usize::from(self.all.remove(index).delivered.is_none());
        }
    }

    /// The message to send next. After the receiver was down, what is still wrong comes first. Each of the `rejections`
    /// in a row gives the next message its turn, so that one which the receiver never takes does not hold up the others.
    pub fn next_message(&self, rejections: usize) -> Option<(&Incident, Status)> {
        let open_first = self.open().chain(self.all.iter().filter(|incident| incident.until.is_some()));
        let due = Vec::from_iter(open_first.filter_map(|incident| Some((incident, incident.undelivered()?))));
        due.get(rejections.checked_rem(due.len())?).copied()
    }

    pub fn mark_delivered(&mut self, id: &str, status: Status) {
        if let Some(incident) = self.all.iter_mut().find(|incident| incident.id == id) {
            incident.delivered = Some(status);
        }
        self.dropped = 0;
    }
}
