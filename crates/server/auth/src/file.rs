//! Reads configuration files, reloads them when they change, and reports their errors with lines.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::clock::Clock;
use api_machinery::decode::yaml;
use api_machinery::field::{Errors, FieldError, aggregate};
use instrumentation::{API_SERVER, Collector, Counter, Gauge, Kind, Page};
use offload::Mutex;
use offload::PathExt;
use tokio::time::Instant;

use crate::cache::hash_label;

const MAX_FILE_BYTES: u64 = 1 << 20;
/// The minimum time between two checks of a file.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REPORTED_ERRORS: usize = 32;

/// The text of a file, without its byte order mark.
pub fn read(path: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    let read =
        offload::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    let length = read.context("cannot read the file")?;
    if length as u64 > MAX_FILE_BYTES {
        bail!("the file is larger than 1 MiB");
    }
    Ok(yaml::text(&bytes)?.into_owned())
}

/// Checks `apiVersion` and `kind`.
pub fn check_kind(api_version: &str, kind: &str, expected: &str) -> Result<()> {
    let version = api_version.strip_prefix("apiserver.config.k8s.io/");
    if kind == expected && matches!(version, Some("v1" | "v1beta1" | "v1alpha1")) {
        return Ok(());
    }
    bail!(
        "expected apiVersion apiserver.config.k8s.io/v1 and kind {expected}, found {api_version:?} and {kind:?}"
    )
}

/// Fails with all errors, each with the line in `text` of its field or of the nearest parent.
pub fn fail_on_errors(errors: &Errors, text: &str) -> Result<()> {
    if errors.is_empty() {
        return Ok(());
    }

    let reported = errors.iter().take(MAX_REPORTED_ERRORS);
    let messages: Vec<String> = reported.map(|error| describe_with_line(error, text)).collect();
    bail!(aggregate(&messages))
}

fn describe_with_line(error: &FieldError, text: &str) -> String {
    // Upstream's paths leave out the field `webhook`.
    let mut path = error.field.clone();
    let mut path_with_webhook = error.field.replacen("].", "].webhook.", 1);
    loop {
        if let Some(line) = yaml::line_of(text, &path).or_else(|| yaml::line_of(text, &path_with_webhook)) {
            return format!("line {line}: {error}");
        }

        let Some(end) = path.rfind(['.', '[']) else { return error.to_string() };
        path.truncate(end);
        path_with_webhook.truncate(path_with_webhook.rfind(['.', '[']).unwrap_or_default());
    }
}

/// The count and the last time of reloads, by status, and the hash of the text in use.
pub struct ReloadMetrics {
    count: &'static Counter<1>,
    last_time: &'static Gauge<1>,
    hash_metric: &'static str,
    hash: Mutex<String>,
}

impl ReloadMetrics {
    /// The hash is reported under the name `hash_metric` until the result is dropped.
    pub fn register(
        count: &'static Counter<1>,
        last_time: &'static Gauge<1>,
        hash_metric: &'static str,
    ) -> Arc<Self> {
        let metrics = Arc::new(ReloadMetrics { count, last_time, hash_metric, hash: Mutex::default() });
        API_SERVER.add_collector(Arc::<Self>::downgrade(&metrics));
        metrics
    }
}

impl Collector for ReloadMetrics {
    fn collect(&self, page: &mut Page) {
        page.family(self.hash_metric, Kind::Gauge, "[ALPHA] The hash of the configuration that is in use.");
        page.add(&[("hash", &self.hash.lock())], 1.0, None);
    }
}

/// Builds a value from a file's text, given the current value if there is one.
type Builder<T> = Box<dyn Fn(&str, Option<&T>) -> Result<T> + Send>;

/// A value that is rebuilt when its file changes. While the file is invalid, the last good value stays in use.
pub struct Reloading<T>(Mutex<State<T>>);

struct State<T> {
    value: Arc<T>,
    source: Option<(Source, Builder<T>)>,
}

struct Source {
    flag: &'static str,
    path: PathBuf,
    metrics: Option<Arc<ReloadMetrics>>,
    loaded: String,
    checked: Instant,
    last_error: Option<String>,
}

impl<T> Reloading<T> {
    /// A value that never changes.
    pub fn fixed(value: T) -> Self {
        Reloading(Mutex::new(State { value: Arc::new(value), source: None }))
    }

    /// Loads the file that `flag` names. A pipe is never read a second time.
    pub fn load(
        flag: &'static str,
        path: &Path,
        metrics: Option<Arc<ReloadMetrics>>,
        build: Builder<T>,
    ) -> Result<Self> {
        let flag_and_path = || format!("{flag}: {}", path.display());
        let loaded = read(path).with_context(flag_and_path)?;
        let value = Arc::new(build(&loaded, None).with_context(flag_and_path)?);

        let absolute = std::path::absolute(path).with_context(flag_and_path)?;
        let source =
            Source { flag, path: absolute, metrics, loaded, checked: Instant::now(), last_error: None };
        source.record_hash();
        let reloadable = if path.is_regular_file() { Some((source, build)) } else { None };
        Ok(Reloading(Mutex::new(State { value, source: reloadable })))
    }

    /// The value in use, without a look at the file.
    pub fn last_loaded(&self) -> Arc<T> {
        self.0.lock().value.clone()
    }

    /// The current value.
    pub fn get(&self) -> Arc<T> {
        let mut state = self.0.lock();
        let mut value = state.value.clone();
        // One caller takes the source and reads it without the lock. The others use the old value meanwhile.
        let due = state.source.take_if(|(source, _)| source.checked.elapsed() >= CHECK_INTERVAL);
        drop(state);

        if let Some((mut source, build)) = due {
            source.reload_if_changed(&mut |text| {
                value = Arc::new(build(text, Some(&*value))?);
                Ok(())
            });
            *self.0.lock() = State { value: value.clone(), source: Some((source, build)) };
        }
        value
    }
}

impl Source {
    /// Calls `apply` if the text differs from the one that is in use.
    fn reload_if_changed(&mut self, apply: &mut dyn FnMut(&str) -> Result<()>) {
        let last_error = self.last_error.take();
        let new_text = read(&self.path).and_then(|text| {
            if text == self.loaded {
                return Ok(None);
            }
            apply(&text)?;
            Ok(Some(text))
        });

        match new_text {
            Ok(None) => {}
            Ok(Some(text)) => {
                tracing::info!(flag = self.flag, file = %self.path.display(), "reloaded the configuration");
                self.loaded = text;
                self.record_hash();
                self.record_reload("success");
            }
            Err(error) => {
                let error = format!("{error:#}");
                if last_error.as_ref() != Some(&error) {
                    let file = self.path.display();
                    tracing::error!(flag = self.flag, %file, error, "failed to reload; keeping the old configuration");
                    self.record_reload("failure");
                }
                self.last_error = Some(error);
            }
        }
        self.checked = Instant::now();
    }

    fn record_hash(&self) {
        if let Some(metrics) = &self.metrics {
            *metrics.hash.lock() = hash_label(self.loaded.as_bytes());
        }
    }

    fn record_reload(&self, status: &str) {
        if let Some(ReloadMetrics { count, last_time, .. }) = self.metrics.as_deref() {
            count.with([status]).inc();
            last_time.with([status]).set(Clock::system().now().as_duration().as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_invalid_or_missing_file_keeps_the_old_value() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("number");
        let load = || {
            Reloading::<u8>::load("--flag", &path, None, Box::new(|text, _| text.parse().context("no")))
                .map_err(|error| format!("{error:#}"))
        };
        assert!(load().is_err_and(|error| error.starts_with("--flag: /") && error.contains("cannot read")));
        std::fs::write(&path, "1").expect("written");
        let number = load().expect("loaded");
        for (contents, expected) in [(Some("2"), 2), (Some("x"), 2), (None, 2), (Some("3"), 3)] {
            contents
                .map_or_else(|| std::fs::remove_file(&path), |text| std::fs::write(&path, text))
                .expect("changed");
            tokio::time::advance(CHECK_INTERVAL).await;
            assert_eq!(*number.get(), expected, "{contents:?}");
        }
    }
}
