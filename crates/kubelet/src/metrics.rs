//! Pages of metrics in the Prometheus text format, built for each scrape.

use jiff::Timestamp;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Counter,
    Gauge,
}

#[derive(Debug, Default)]
pub(crate) struct Page(Vec<Family>);

impl Page {
    pub fn family(&mut self, name: &'static str, kind: Kind, help: &str) -> &mut Family {
        self.0.push(Family { name, kind, help: help.to_owned(), samples: Vec::new(), times: Vec::new() });
        self.0.last_mut().expect("a family was just added")
    }

    /// prometheus-client writes no timestamps, which metrics-server requires, and appends `_total` to every counter, which
    /// `kubelet_evictions` must not have. So families are encoded as gauges, and both are filled in here.
    pub fn text(self) -> String {
        let mut page = String::new();
        for mut family in self.0 {
            let (kind, times) = (family.kind, std::mem::take(&mut family.times));
            let (mut registry, mut text) = (Registry::default(), String::new());
            registry.register_collector(Box::new(family));
            prometheus_text::encode(&mut text, &registry).expect("writing to a string");
            if kind == Kind::Counter {
                text = text.replacen(" gauge\n", " counter\n", 1);
            }
            // The HELP and TYPE lines come first.
            for (line, time) in text.lines().zip([None, None].into_iter().chain(times)) {
                page.push_str(line);
                page.extend(time.map(|time| format!(" {}", time.as_millisecond())));
                page.push('\n');
            }
        }
        page
    }
}

#[derive(Debug)]
pub(crate) struct Family {
    name: &'static str,
    kind: Kind,
    help: String,
    samples: Vec<(Vec<(String, String)>, f64)>,
    times: Vec<Option<Timestamp>>,
}

impl Family {
    /// Adds a sample, with the time at which it was taken unless that is now.
    pub fn add(&mut self, labels: &[(&str, &str)], value: f64, at: Option<Timestamp>) -> &mut Self {
        self.samples.push((labels.iter().map(|&(name, value)| (name.into(), value.into())).collect(), value));
        self.times.push(at);
        self
    }
}

impl Collector for Family {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let mut family = encoder.encode_descriptor(self.name, &self.help, None, MetricType::Gauge)?;
        for (labels, value) in &self.samples {
            let (mut sample, whole) = (family.encode_family(labels)?, *value as i64);
            // Go writes whole numbers without a fraction.
            if whole as f64 == *value { sample.encode_gauge(&whole)? } else { sample.encode_gauge(value)? }
        }
        Ok(())
    }
}

pub(crate) fn seconds(nanoseconds: u64) -> f64 {
    std::time::Duration::from_nanos(nanoseconds).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_cannot_break_out() {
        let mut page = Page::default();
        page.family("a", Kind::Counter, "Help.").add(&[("b", "x\"} 1\nc"), ("d", "\\")], 1.5, None).add(
            &[],
            2.0,
            Some(Timestamp::UNIX_EPOCH),
        );
        let expected = "# HELP a Help.\n# TYPE a counter\na{b=\"x\\\"} 1\\nc\",d=\"\\\\\"} 1.5\na 2 0\n";
        assert_eq!(page.text(), expected);
    }
}
