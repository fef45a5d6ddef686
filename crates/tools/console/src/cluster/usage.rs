//! The CPU and memory of pods since the console started, sampled from the metrics API.

use std::collections::BTreeMap;

use api_client::path::escape;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::entry::{Compute, Entry};
use crate::api::{self, Unavailable};

pub const METRICS_API: &str = "/apis/metrics.k8s.io/v1beta1";
const MAX_PODS: usize = 20_000;
const MAX_SAMPLES: usize = 128;
const MAX_NAMESPACES: usize = 8;
/// A pod has no metrics while its containers restart, so its samples are kept for a while.
const RETENTION_SECONDS: i64 = 600;
/// An older sample is not shown as current usage.
const CURRENT_SECONDS: i64 = 60;

#[derive(Clone, Copy)]
pub struct Sample {
    pub time: i64,
    pub used: Compute,
}

/// Items are decoded one at a time, since the metrics API has no pages.
#[derive(Deserialize)]
struct MetricsList<'a> {
    #[serde(borrow)]
    items: Vec<&'a RawValue>,
}

#[derive(Default)]
struct Recorded {
    by_pod: BTreeMap<String, Vec<Sample>>,
    /// Sampled if the user may not read the metrics of all namespaces. The last one was viewed last.
    namespaces: Vec<String>,
    /// By namespace; empty for all.
    problems: BTreeMap<String, Unavailable>,
}

impl Recorded {
    fn note_viewed(&mut self, namespace: &str) {
        self.namespaces.retain(|known| known != namespace);
        self.namespaces.push(namespace.to_owned());
        if self.namespaces.len() > MAX_NAMESPACES {
            self.namespaces.remove(0);
        }
    }
}

pub struct UsageHistory(Mutex<Recorded>);

impl UsageHistory {
    pub fn new(namespace: &str) -> UsageHistory {
        UsageHistory(Mutex::new(Recorded { namespaces: vec![namespace.to_owned()], ..Recorded::default() }))
    }

    /// Oldest first.
    pub fn of_pod(&self, namespace: &str, name: &str) -> Result<Vec<Sample>, Unavailable> {
        let mut recorded = self.0.lock();
        recorded.note_viewed(namespace);
        if let Some(samples) = recorded.by_pod.get(&format!("{namespace}/{name}")) {
            return Ok(samples.clone());
        }

        match recorded.problems.get(namespace).or(recorded.problems.get("")) {
            Some(problem) => Err(problem.clone()),
            None => Ok(Vec::new()),
        }
    }

    pub fn current(&self, pod: &Entry, now: i64) -> Option<Compute> {
        let mut recorded = self.0.lock();
        recorded.note_viewed(&pod.namespace);
        let last = recorded.by_pod.get(&format!("{}/{}", pod.namespace, pod.name))?.last()?;
        (now - last.time < CURRENT_SECONDS).then_some(last.used)
    }

    pub fn record_problem(&self, problem: Unavailable) {
        self.0.lock().problems.insert(String::new(), problem);
    }

    pub async fn sample(&self, client: &Client, now: i64) {
        let mut problems = BTreeMap::new();
        match self.record(client, &format!("{METRICS_API}/pods"), now).await {
            Ok(()) => {}
            Err(problem) if problem.has_code(403) => {
                let namespaces = self.0.lock().namespaces.clone();
                for namespace in namespaces {
                    let path = format!("{METRICS_API}/namespaces/{}/pods", escape(&namespace));
                    if let Err(problem) = self.record(client, &path, now).await {
                        problems.insert(namespace, problem);
                    }
                }
            }
            Err(problem) => {
                problems.insert(String::new(), problem);
            }
        }

        let mut recorded = self.0.lock();
        recorded.problems = problems;
        recorded
            .by_pod
            .retain(|_, samples| samples.last().is_some_and(|last| now - last.time < RETENTION_SECONDS));
    }

    async fn record(&self, client: &Client, path: &str, now: i64) -> Result<(), Unavailable> {
        let bytes = api::get_bytes(client, path, api::JSON).await?;
        for item in serde_json::from_slice::<MetricsList<'_>>(&bytes)?.items {
            let pod = api::parse(item.get().as_bytes())?;
            let containers = pod.array_field("containers").iter().map(|one| Compute::parse(&one["usage"]));
            let used = containers.fold(Compute::default(), Compute::plus);

            let key = format!("{}/{}", pod.str_at("/metadata/namespace"), pod.str_at("/metadata/name"));
            let by_pod = &mut self.0.lock().by_pod;
            if by_pod.len() < MAX_PODS || by_pod.contains_key(&key) {
                append(by_pod.entry(key).or_default(), Sample { time: now, used });
            }
        }
        Ok(())
    }
}

/// A full series loses a sample where it is densest, so it always reaches back to its start.
fn append(samples: &mut Vec<Sample>, sample: Sample) {
    if samples.len() == MAX_SAMPLES
        && let Some(densest) =
            (1..MAX_SAMPLES - 1).min_by_key(|at| samples[at + 1].time - samples[at - 1].time)
    {
        samples.remove(densest);
    }
    samples.push(sample);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_series_is_thinned_evenly() {
        let mut samples = Vec::new();
        for time in 0..5000 {
            append(&mut samples, Sample { time, used: Compute::default() });
        }
        assert_eq!((samples.len(), samples[0].time, samples[MAX_SAMPLES - 1].time), (MAX_SAMPLES, 0, 4999));
        assert!(samples.windows(2).all(|pair| pair[1].time - pair[0].time < 100));
    }
}
