//! Formats a record as one line of JSON, with the keys of upstream's `--logging-format=json`.

use std::fmt::{self, Write as _};

use api_machinery::terminal;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

use super::limits::shorten;

/// The keys that every record may have. A field of such a name gets an underscore appended.
const RESERVED_KEYS: [&str; 7] = ["ts", "caller", "logger", "level", "msg", "v", "omitted"];

/// Writes `event`, which happened `micros` microseconds after the epoch, and after `omitted` like it were left out.
pub(crate) fn write(out: &mut dyn fmt::Write, event: &Event<'_>, micros: i64, omitted: u64) -> fmt::Result {
    let metadata = event.metadata();
    let mut fields = Fields::default();
    event.record(&mut fields);
    if omitted > 0 {
        write!(fields.pairs, ",\"omitted\":{omitted}")?;
    }

    // As upstream's, an error record has no verbosity.
    let (level, verbosity) = match *metadata.level() {
        Level::ERROR => ("error", ""),
        Level::WARN => ("warn", ",\"v\":0"),
        Level::INFO => ("info", ",\"v\":0"),
        Level::DEBUG => ("debug", ",\"v\":4"),
        _ => ("trace", ",\"v\":6"),
    };
    let file = metadata.file().unwrap_or_default().trim_start_matches("crates/");
    writeln!(
        out,
        "{{\"ts\":{}.{:03},\"caller\":{},\"logger\":{},\"level\":\"{level}\",\"msg\":{}{verbosity}{}}}",
        micros / 1000,
        micros.rem_euclid(1000),
        quote(&format!("{file}:{}", metadata.line().unwrap_or_default())),
        quote(metadata.target()),
        quote(&fields.message),
        fields.pairs,
    )
}

/// A JSON string of limited length, without characters that could drive a terminal.
fn quote(text: &str) -> String {
    terminal::json(&Value::from(shorten(&api_client::error_text::remove_status_dumps(text.to_owned()))))
}

#[derive(Default)]
struct Fields {
    message: String,
    /// `,"key":value` for each other field.
    pairs: String,
}

impl Fields {
    fn push(&mut self, field: &Field, json: &dyn fmt::Display) {
        let key = match field.name().trim_start_matches("r#") {
            "error" => "err",
            name => name,
        };
        let suffix = if RESERVED_KEYS.contains(&key) { "_" } else { "" };
        write!(self.pairs, ",{}:{json}", quote(&format!("{key}{suffix}")))
            .expect("a string accepts any text");
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() != "message" {
            return self.push(field, &quote(value));
        }
        // A record may have a field named `message` besides its own.
        if !self.message.is_empty() {
            self.message.push_str(": ");
        }
        self.message.push_str(value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, &value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, &value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field, &Value::from(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, &value);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use serde_json::json;
    use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

    use super::*;

    struct Capture(Arc<Mutex<String>>);

    impl<S: tracing::Subscriber> Layer<S> for Capture {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            write(&mut *self.0.lock().expect("not poisoned"), event, 1_500_007, 3).expect("written");
        }
    }

    #[test]
    fn records_have_upstreams_keys_and_stay_on_one_line() {
        let text = Arc::new(Mutex::default());
        let hostile = "a\n\u{1b}[2J\u{9b}\u{202e}\"";
        tracing::subscriber::with_default(tracing_subscriber::registry().with(Capture(text.clone())), || {
            tracing::info!(target: "kubelet", pod = hostile, count = 2, ready = true, ts = f64::NAN, "started {hostile}");
            tracing::error!(error = %"no disk", "failed");
        });
        let text = text.lock().expect("not poisoned").clone();
        assert!(text.lines().all(|line| terminal::escape(line) == line), "{text:?}");
        let mut records: Vec<Value> =
            text.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
        assert!(records[0]["caller"].take().as_str().is_some_and(|caller| caller.contains("json.rs:")));
        let expected = json!({
            "ts": 1500.007, "caller": null, "logger": "kubelet", "level": "info", "msg": format!("started {hostile}"),
            "v": 0, "pod": hostile, "count": 2, "ready": true, "ts_": null, "omitted": 3,
        });
        assert_eq!(records[0], expected);
        assert_eq!((&records[1]["err"], records[1].get("v")), (&json!("no disk"), None));
    }
}
