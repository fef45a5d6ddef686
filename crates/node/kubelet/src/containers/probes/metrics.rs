//! Probe result counters, for `/metrics/probes`.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use offload::Mutex;

use super::Outcome;
use crate::rules::pod::{name, namespace, uid};
use crate::shared::metrics::{Kind, Page};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProbeLabels {
    uid: String,
    container: String,
    namespace: String,
    pod: String,
    kind: &'static str,
}

impl ProbeLabels {
    pub fn new(pod: &Pod, container: &str, kind: &'static str) -> Self {
        Self {
            uid: uid(pod).to_owned(),
            container: container.to_owned(),
            namespace: namespace(pod).to_owned(),
            pod: name(pod).to_owned(),
            kind,
        }
    }
}

const RESULTS: [&str; 3] = ["successful", "failed", "unknown"];

/// Results by probe, kept as long as the pod exists.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProbeCounts(Arc<Mutex<BTreeMap<ProbeLabels, [u64; 3]>>>);

impl ProbeCounts {
    pub fn add(&self, subject: &ProbeLabels, outcome: &Outcome) {
        let at = match outcome {
            Outcome::Success | Outcome::Warning(_) => 0,
            Outcome::Failure(_) => 1,
            Outcome::Unknown(_) => 2,
        };

        let mut counts = self.0.lock();
        match counts.get_mut(subject) {
            Some(known) => known[at] += 1,
            None => counts.entry(subject.clone()).or_default()[at] += 1,
        }
    }

    pub fn forget(&self, uid: &str) {
        self.0.lock().retain(|subject, _| subject.uid != uid);
    }

    pub fn write(&self, page: &mut Page) {
        let help =
            "[BETA] Cumulative number of a liveness, readiness or startup probe for a container by result.";
        let family = page.family("prober_probe_total", Kind::Counter, help);

        for (subject, counts) in &*self.0.lock() {
            for (result, count) in RESULTS.into_iter().zip(counts).filter(|(_, count)| **count > 0) {
                let labels = [
                    ("container", subject.container.as_str()),
                    ("namespace", &subject.namespace),
                    ("pod", &subject.pod),
                    ("pod_uid", &subject.uid),
                    ("probe_type", subject.kind),
                    ("result", result),
                ];
                family.add(&labels, *count as f64, None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_are_counted_while_their_pod_is_here() {
        let metadata = serde_json::from_value(serde_json::json!({"name": "p", "namespace": "n", "uid": "u"}));
        let pod = Pod { metadata: metadata.expect("metadata"), ..Pod::default() };
        let counts = ProbeCounts::default();
        let subject = ProbeLabels::new(&pod, "c", "Liveness");
        counts.add(&subject, &Outcome::Success);
        counts.add(&subject, &Outcome::Success);
        counts.add(&subject, &Outcome::Failure("words".to_owned()));
        let text = || {
            let mut page = Page::default();
            counts.write(&mut page);
            page.text()
        };
        let line = |result: &str, count: u32| {
            format!(
                "prober_probe_total{{container=\"c\",namespace=\"n\",pod=\"p\",pod_uid=\"u\",probe_type=\"Liveness\",result=\"{result}\"}} {count}\n"
            )
        };
        assert!(text().ends_with(&format!("{}{}", line("successful", 2), line("failed", 1))), "{}", text());
        counts.forget("u");
        assert!(!text().contains("pod_uid"));
    }
}
