//! Selects the records of one object, within the limits of a response.

use std::cmp::Reverse;
use std::io;

use serde::Serialize;
use small_code::StableSort;

use super::record::{Exit, Selector, Usage};
use super::segments::{Kind, RETENTION_SECONDS, Segments};

const MAX_EXITS: usize = 30;
/// A crash loop must not hide the different failure that has started it.
const MAX_SIMILAR_EXITS: usize = 5;
const MAX_SERIES: usize = 5;
/// A day has fewer, unless the clock has stepped back.
const MAX_SAMPLES: usize = 1500;

/// The response to the API server.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    /// Failures first, and then the newest.
    pub exits: Vec<Exit>,
    pub usage: Vec<Usage>,
    /// Whether exits were left out.
    pub truncated: bool,
    pub damaged: bool,
}

impl Report {
    /// `unwritten` has the samples of the namespace that are newer than the files.
    pub(super) fn read(
        segments: &Segments,
        unwritten: Vec<Usage>,
        selector: &Selector,
        now: i64,
    ) -> io::Result<Report> {
        let oldest = now - RETENTION_SECONDS;
        let (namespace, hint) = (&selector.namespace, selector.hint());
        let mut report = Report::default();

        for kind in [Kind::Failures, Kind::OtherExits] {
            let is_intact = segments.read(namespace, kind, hint, &mut |exit: Exit| {
                if exit.recorded >= oldest && selector.matches(&exit.pod) {
                    report.add_exit(exit);
                }
            })?;
            report.damaged |= !is_intact;
        }

        // Of many pods, only those that have failed are plotted.
        let is_single = matches!(selector.kind.as_str(), "Pod" | "Node");
        let failures = report.exits.iter().filter(|exit| exit.failed);
        let failed_pods = Vec::from_iter(failures.map(|exit| exit.pod.uid.clone()));
        if !is_single && failed_pods.is_empty() {
            return Ok(report);
        }

        let mut add = |mut usage: Usage| {
            usage.samples.retain(|sample| sample.0 >= oldest);
            if selector.matches(&usage.pod) && (is_single || failed_pods.contains(&usage.pod.uid)) {
                report.add_earlier_usage(usage);
            }
        };
        unwritten.into_iter().for_each(&mut add);
        let is_intact = segments.read(namespace, Kind::Usage, hint, &mut add)?;
        report.damaged |= !is_intact;

        if !is_single {
            // A plot says most about a long run.
            let exits = &report.exits;
            report.usage.stable_sort_by_key(|usage| Reverse(longest_failed_run(exits, &usage.pod.uid)));
        }
        report.usage.truncate(MAX_SERIES);
        for usage in &mut report.usage {
            usage.samples.stable_sort_by_key(|sample| sample.0);
        }
        Ok(report)
    }

    fn add_exit(&mut self, mut exit: Exit) {
        // An exit is recorded again when its pod is deleted much later, perhaps by a kubelet that knows less about it.
        if let Some(index) = self.exits.iter().position(|known| known.id == exit.id) {
            if self.exits[index].recorded < exit.recorded {
                return;
            }
            self.exits.remove(index);
        }

        exit.group = exit.derive_group();
        let rank = |exit: &Exit| (exit.failed, exit.finished);
        let position = self.exits.partition_point(|known| rank(known) >= rank(&exit));
        self.exits.insert(position, exit);

        // The oldest of the largest group goes first, so that no repetition takes the place of a different exit.
        let group_size = |exit: &Exit| self.exits.iter().filter(|other| other.group == exit.group).count();
        let largest = self.exits.iter().map(group_size).enumerate().max_by_key(|(_, size)| *size);
        if let Some((oldest, size)) = largest
            && (size > MAX_SIMILAR_EXITS || self.exits.len() > MAX_EXITS)
        {
            self.exits.remove(oldest);
            self.truncated = true;
        }
    }

    fn add_earlier_usage(&mut self, usage: Usage) {
        let has_capacity = self.usage.len() < MAX_EXITS;
        match self.usage.iter_mut().find(|known| known.pod.uid == usage.pod.uid) {
            Some(known) if known.samples.len() < MAX_SAMPLES => known.samples.extend(usage.samples),
            None if has_capacity && !usage.samples.is_empty() => self.usage.push(usage),
            _ => {}
        }
    }
}

fn longest_failed_run(exits: &[Exit], pod_uid: &str) -> Option<i64> {
    let failures = exits.iter().filter(|exit| exit.failed && exit.pod.uid == pod_uid);
    failures.map(|exit| exit.finished - exit.started).max()
}
