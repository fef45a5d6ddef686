//! The Prometheus text format.

use std::fmt::{Arguments, Write};

use jiff::Timestamp;

/// The `Content-Type` of a [`Page`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The type of a metric family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A count that only increases.
    Counter,
    /// A value that goes up and down.
    Gauge,
    /// Observations, counted in buckets.
    Histogram,
}

/// The response to one scrape.
#[derive(Debug, Default)]
pub struct Page {
    text: String,
    family: &'static str,
}

impl Page {
    /// A page that continues a family of an earlier page.
    pub(crate) fn continuing(family: &'static str) -> Self {
        Self { text: String::new(), family }
    }

    pub(crate) fn append(&mut self, other: Page) {
        self.text.push_str(&other.text);
    }

    /// Starts a family. Samples belong to the family that was started last.
    pub fn family(&mut self, name: &'static str, kind: Kind, help: &str) -> &mut Self {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        self.family = name;
        self.write(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
        self
    }

    /// Adds a sample, with the time at which it was taken unless that is now.
    pub fn add(&mut self, labels: &[(&str, &str)], value: f64, at: Option<Timestamp>) -> &mut Self {
        self.sample("", labels, None, value);
        if let Some(at) = at {
            self.write(format_args!(" {}", at.as_millisecond()));
        }
        self.text.push('\n');
        self
    }

    /// Adds a histogram's series. `counts` is not cumulative, and has a last entry for values above all `bounds`.
    pub fn add_histogram(
        &mut self,
        labels: &[(&str, &str)],
        bounds: &[f64],
        counts: &[u64],
        sum: f64,
    ) -> &mut Self {
        let mut total = 0;
        for (bound, count) in bounds.iter().copied().chain([f64::INFINITY]).zip(counts) {
            total += count;
            self.sample("_bucket", labels, Some(bound), total as f64);
            self.text.push('\n');
        }
        for (suffix, value) in [("_sum", sum), ("_count", total as f64)] {
            self.sample(suffix, labels, None, value);
            self.text.push('\n');
        }
        self
    }

    /// The finished page.
    pub fn text(self) -> String {
        self.text
    }

    fn sample(&mut self, suffix: &str, labels: &[(&str, &str)], bound: Option<f64>, value: f64) {
        self.text.extend([self.family, suffix]);
        let mut separator = "{";
        for (name, value) in labels {
            self.text.extend([separator, *name, "=\""]);
            self.escape(value);
            self.text.push('"');
            separator = ",";
        }
        if let Some(bound) = bound {
            self.text.extend([separator, "le=\""]);
            self.bound(bound);
            self.text.push('"');
        }
        self.text.push_str(if labels.is_empty() && bound.is_none() { " " } else { "} " });
        self.number(value);
    }

    fn escape(&mut self, value: &str) {
        for character in value.chars() {
            match character {
                '\\' => self.text.push_str("\\\\"),
                '"' => self.text.push_str("\\\""),
                '\n' => self.text.push_str("\\n"),
                _ => self.text.push(character),
            }
        }
    }

    /// Queries match `le` as text, so it is written as Go writes it: with an exponent below 1e-4 and from 1e6.
    fn bound(&mut self, bound: f64) {
        if bound.is_infinite() || bound == 0.0 || (1e-4..1e6).contains(&bound.abs()) {
            return self.number(bound);
        }
        let text = format!("{bound:e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        self.write(format_args!("{digits}e{:+03}", exponent.parse::<i32>().unwrap_or_default()));
    }

    fn number(&mut self, value: f64) {
        if value.is_infinite() {
            self.text.push_str(if value > 0.0 { "+Inf" } else { "-Inf" });
        } else {
            self.write(format_args!("{value}"));
        }
    }

    fn write(&mut self, text: Arguments<'_>) {
        self.text.write_fmt(text).expect("writing to a string cannot fail");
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
    fn bounds_are_written_as_go_writes_them() {
        let bounds = crate::exponential_buckets::<10>(1e-8, 10.0);
        for (bound, expected) in [
            (bounds[0], "1e-08"),
            (bounds[3], "9.999999999999999e-06"),
            (bounds[5], "0.001"),
            (0.0, "0"),
            (604_800.0, "604800"),
            (2_592_000.0, "2.592e+06"),
        ] {
            let mut page = Page::default();
            page.bound(bound);
            assert_eq!(page.text(), expected);
        }
    }
}
