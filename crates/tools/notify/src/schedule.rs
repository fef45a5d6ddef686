//! Decides which namespace to examine next. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// However much changes, examining one namespace takes about 2% of a core, and all of them 5%.
const PAUSE_PER_BUSY_TIME: u32 = 50;
const JOINT_PAUSE_PER_BUSY_TIME: u32 = 20;

/// How soon a namespace needs another look, as a number of intervals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Something in it has changed, or a message may be due.
    Changing = 1,
    /// It has a problem that is known.
    Troubled = 4,
    /// Only time can bring a problem, as with a certificate, or a kind that is not watched.
    Quiet = 20,
}

struct Entry {
    examined: Instant,
    not_before: Instant,
    has_changed: bool,
}

pub struct Schedule {
    interval: Duration,
    /// The empty name stands for the objects without a namespace.
    entries: BTreeMap<String, Entry>,
    not_before: Instant,
}

impl Schedule {
    pub fn new(interval: Duration, now: Instant) -> Schedule {
        let mut schedule = Schedule { interval, entries: BTreeMap::new(), not_before: now };
        schedule.set_namespaces(&BTreeSet::new(), now);
        schedule
    }

    pub fn set_namespaces(&mut self, names: &BTreeSet<String>, now: Instant) {
        self.entries.retain(|name, _| name.is_empty() || names.contains(name));
        for name in names.iter().cloned().chain([String::new()]) {
            self.entries.entry(name).or_insert(Entry { examined: now, not_before: now, has_changed: true });
        }
    }

    pub fn note_change(&mut self, namespace: &str) {
        if let Some(entry) = self.entries.get_mut(namespace) {
            entry.has_changed = true;
        }
    }

    /// The namespace whose turn comes first, and when. Those that `urgencies` lacks are quiet.
    pub fn next(&self, urgencies: &BTreeMap<String, Urgency>) -> Option<(Instant, &str)> {
        // The list of namespaces shows that the problems of a deleted one stay away.
        let unlisted =
            urgencies.iter().filter(|(name, _)| name.is_empty() || !self.entries.contains_key(*name));
        let of_cluster = unlisted.map(|(_, urgency)| *urgency).min();

        let turns = self.entries.iter().map(|(name, entry)| {
            let known = if name.is_empty() { of_cluster } else { urgencies.get(name).copied() };
            let known = known.unwrap_or(Urgency::Quiet);
            let urgency = if entry.has_changed { Urgency::Changing } else { known };
            ((entry.examined + self.interval * urgency as u32).max(entry.not_before), name.as_str())
        });
        turns.min().map(|(due, name)| (due.max(self.not_before), name))
    }

    pub fn note_examined(&mut self, namespace: &str, busy_time: Duration, now: Instant) {
        self.not_before = now + busy_time * JOINT_PAUSE_PER_BUSY_TIME;
        if let Some(entry) = self.entries.get_mut(namespace) {
            *entry = Entry {
                examined: now,
                not_before: now + busy_time * PAUSE_PER_BUSY_TIME,
                has_changed: false,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often each namespace is examined in an hour, if `big` takes two seconds and always changes.
    fn examinations(names: &[&str]) -> BTreeMap<String, usize> {
        let start = Instant::now();
        let mut schedule = Schedule::new(Duration::from_secs(30), start);
        schedule.set_namespaces(&names.iter().map(|name| (*name).to_owned()).collect(), start);

        let mut counts = BTreeMap::new();
        while let Some((now, name)) = schedule.next(&BTreeMap::new())
            && now < start + Duration::from_hours(1)
        {
            let name = name.to_owned();
            schedule.note_examined(&name, Duration::from_secs(if name == "big" { 2 } else { 0 }), now);
            schedule.note_change("big");
            schedule.note_change("busy");
            *counts.entry(name).or_default() += 1;
        }
        counts
    }

    #[test]
    fn an_idle_namespace_is_examined_every_ten_minutes() {
        assert_eq!(examinations(&["idle"])["idle"], 6);
    }

    #[test]
    fn the_end_of_a_problem_in_a_deleted_namespace_is_not_delayed() {
        let (now, interval) = (Instant::now(), Duration::from_secs(30));
        let mut schedule = Schedule::new(interval, now);
        schedule.note_examined("", Duration::ZERO, now);
        assert_eq!(
            schedule.next(&[("gone".to_owned(), Urgency::Changing)].into()),
            Some((now + interval, ""))
        );
    }

    #[test]
    fn a_large_namespace_neither_takes_a_core_nor_starves_the_others() {
        let counts = examinations(&["big", "busy", "idle"]);
        assert!(counts["big"] <= 36 && counts["busy"] >= 70 && counts["idle"] == 6, "{counts:?}");
    }
}
