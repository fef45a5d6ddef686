//! Pages in the Prometheus text format, encoded by `prometheus-client`.
//!
//! The crate writes no timestamps, which metrics-server requires; appends `_total` to every counter, which `kubelet_evictions`
//! must not have; and encodes a family only as a whole. So counters are encoded as gauges, a few samples at a time, and the type
//! and the timestamps are filled in here.

use jiff::Timestamp;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The `Content-Type` of a [`Page`].
pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;
/// How many samples are kept before they are encoded.
const BATCH_SAMPLES: usize = 64;

/// The type of a metric family.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Kind {
    /// A count that only increases.
    Counter,
    /// A value that goes up and down.
    #[default]
    Gauge,
    /// Observations, counted in buckets.
    Histogram,
}

/// The response to one scrape.
#[derive(Debug, Default)]
pub struct Page {
    text: String,
    batch: Batch,
}

/// Samples of one family that are not encoded yet.
#[derive(Debug, Default)]
struct Batch {
    name: &'static str,
    kind: Kind,
    /// `None` once the family's header is written.
    help: Option<String>,
    samples: Vec<Sample>,
}

#[derive(Debug)]
struct Sample {
    labels: Vec<(String, String)>,
    value: Value,
    at: Option<Timestamp>,
}

#[derive(Debug)]
enum Value {
    Number(f64),
    /// The sum, and the count of each bucket by its upper bound.
    Buckets(f64, Vec<(f64, u64)>),
    Histogram(Histogram),
}

impl Page {
    /// A page that continues a family of an earlier page.
    pub(crate) fn continuing(name: &'static str, kind: Kind) -> Self {
        Self { text: String::new(), batch: Batch { name, kind, ..Batch::default() } }
    }

    pub(crate) fn append(&mut self, other: Page) {
        self.flush();
        self.text.push_str(&other.text());
    }

    /// Starts a family. Samples belong to the family that was started last.
    pub fn family(&mut self, name: &'static str, kind: Kind, help: &str) -> &mut Self {
        self.flush();
        self.batch = Batch { name, kind, help: Some(help.to_owned()), samples: Vec::new() };
        self
    }

    /// Adds a sample, with the time at which it was taken unless that is now.
    pub fn add(&mut self, labels: &[(&str, &str)], value: f64, at: Option<Timestamp>) -> &mut Self {
        self.push(labels, Value::Number(value), at)
    }

    /// Adds a histogram's series. `counts` is not cumulative, and has a last entry for values above all `bounds`.
    pub fn add_histogram(
        &mut self,
        labels: &[(&str, &str)],
        bounds: &[f64],
        counts: &[u64],
        sum: f64,
    ) -> &mut Self {
        let buckets = bounds.iter().copied().chain([f64::INFINITY]).zip(counts.iter().copied());
        self.push(labels, Value::Buckets(sum, buckets.collect()), None)
    }

    pub(crate) fn add_recorded(&mut self, labels: &[(&str, &str)], histogram: &Histogram) -> &mut Self {
        self.push(labels, Value::Histogram(histogram.clone()), None)
    }

    /// Adds whole families that another process has encoded.
    pub fn add_encoded(&mut self, text: &str) {
        self.flush();
        self.text.push_str(text);
    }

    /// The finished page.
    pub fn text(mut self) -> String {
        self.flush();
        self.text
    }

    fn push(&mut self, labels: &[(&str, &str)], value: Value, at: Option<Timestamp>) -> &mut Self {
        let labels = labels.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        self.batch.samples.push(Sample { labels, value, at });
        if self.batch.samples.len() >= BATCH_SAMPLES {
            self.flush();
        }
        self
    }

    fn flush(&mut self) {
        let name = self.batch.name;
        let kind = self.batch.kind;
        let batch = std::mem::replace(&mut self.batch, Batch { name, kind, ..Batch::default() });
        let has_header = batch.help.is_some();
        let times: Vec<_> = batch.samples.iter().map(|sample| sample.at).collect();
        let text = batch.into_text();

        let mut lines = text.split_terminator('\n');
        // Every batch is encoded with `# HELP` and `# TYPE`, and only a family's first batch keeps them.
        let header = lines.next().zip(lines.next());
        if has_header && let Some((help, type_line)) = header {
            let type_line = match kind {
                Kind::Counter => type_line.replace(" gauge", " counter"),
                Kind::Gauge | Kind::Histogram => type_line.to_owned(),
            };
            self.text.extend([help, "\n", &type_line, "\n"]);
        }

        for (line, time) in lines.zip(times.into_iter().chain(std::iter::repeat(None))) {
            self.text.push_str(line);
            if let Some(time) = time {
                self.text.push_str(&format!(" {}", time.as_millisecond()));
            }
            self.text.push('\n');
        }
    }
}

impl Batch {
    fn into_text(self) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));

        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }
}

impl Collector for Batch {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let kind = if self.kind == Kind::Histogram { MetricType::Histogram } else { MetricType::Gauge };
        let mut family =
            encoder.encode_descriptor(self.name, self.help.as_deref().unwrap_or_default(), None, kind)?;

        for Sample { labels, value, .. } in &self.samples {
            let mut sample = family.encode_family(labels)?;
            match value {
                // Go writes whole numbers without a fraction.
                Value::Number(value) if *value as i64 as f64 == *value => {
                    sample.encode_gauge(&(*value as i64))?
                }
                Value::Number(value) => sample.encode_gauge(value)?,
                Value::Buckets(sum, buckets) => {
                    let count = buckets.iter().map(|(_, count)| count).sum();
                    sample.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)?;
                }
                Value::Histogram(histogram) => histogram.encode(sample)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_cannot_break_out() {
        let mut page = Page::default();
        let family = page.family("a", Kind::Counter, "Help.");
        family.add(&[("b", "x\"} 1\nc"), ("d", "\\")], 1.5, None).add(&[], 2.0, Some(Timestamp::UNIX_EPOCH));
        let expected = "# HELP a Help.\n# TYPE a counter\na{b=\"x\\\"} 1\\nc\",d=\"\\\\\"} 1.5\na 2 0\n";
        assert_eq!(page.text(), expected);
    }

    #[test]
    fn a_long_family_has_one_header_and_upstreams_bounds() {
        let mut page = Page::default();
        page.family("a", Kind::Histogram, "Help.");
        let bounds = crate::exponential_buckets::<4>(1e-8, 10.0);
        for number in 0..3 * BATCH_SAMPLES {
            page.add_histogram(&[("b", &number.to_string())], &bounds, &[1, 0, 0, 2, 3], 0.5);
        }
        let text = page.text();
        assert_eq!((text.matches('#').count(), text.lines().count()), (2, 2 + 7 * 3 * BATCH_SAMPLES));
        assert!(text.contains("a_bucket{b=\"70\",le=\"9.999999999999999e-06\"} 3\n"), "{text}");
        assert!(text.contains("a_sum{b=\"70\"} 0.5\na_count{b=\"70\"} 6\n"), "{text}");
    }
}
