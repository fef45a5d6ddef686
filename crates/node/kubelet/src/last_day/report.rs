//! Selects the records of one object, within the limits of a response.

use std::io;

use serde::Serialize;
use small_code::StableSort;

use super::record::{Exit, Selector, Subject, Usage};
use super::segments::{Kind, RETENTION_SECONDS, Segments};

const MAX_EXITS: usize = 30;
/// A crash loop must not hide the different failure that has started it.
const MAX_SIMILAR_EXITS: usize = 5;
/// The end of a longer run is not like the quick failures that may follow it.
const SHORT_RUN_SECONDS: i64 = 120;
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

        for usage in &mut report.usage {
            usage.samples.stable_sort_by_key(|sample| sample.0);
        }
        Ok(report)
    }

    fn add_exit(&mut self, exit: Exit) {
        // An exit is recorded again when its pod is deleted much later.
        if self.exits.iter().any(|known| known.id == exit.id) {
            return;
        }

        let similar = self.exits.iter().filter(|known| is_similar(known, &exit)).count();
        if similar < MAX_SIMILAR_EXITS && self.exits.len() < MAX_EXITS {
            self.exits.push(exit);
        } else {
            self.truncated = true;
        }
    }

    fn add_earlier_usage(&mut self, usage: Usage) {
        let has_capacity = self.usage.len() < MAX_SERIES;
        match self.usage.iter_mut().find(|known| known.pod.uid == usage.pod.uid) {
            Some(known) if known.samples.len() < MAX_SAMPLES => known.samples.extend(usage.samples),
            None if has_capacity && !usage.samples.is_empty() => self.usage.push(usage),
            _ => {}
        }
    }
}

fn is_similar(one: &Exit, other: &Exit) -> bool {
    fn workload(pod: &Subject) -> &str {
        pod.owners.last().unwrap_or(&pod.name)
    }

    let is_short = |exit: &Exit| exit.finished - exit.started < SHORT_RUN_SECONDS;
    one.container == other.container
        && is_short(one) == is_short(other)
        && one.code == other.code
        && one.reason == other.reason
        && workload(&one.pod) == workload(&other.pod)
}
