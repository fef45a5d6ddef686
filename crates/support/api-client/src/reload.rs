//! Values built from files that may be replaced while a component runs: certificates, CA bundles and kubeconfigs.
//!
//! The files are checked when the value is used, so there is no task and an idle component reads nothing. Contents are
//! compared rather than timestamps, which covers renames, symlink swaps and writes in place alike.

use std::fmt::{self, Display};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use offload::Mutex;
use offload::PathExt;
use tokio::time::Instant;

/// The minimum time between two checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a new value if the input has changed.
type Loader<T> = Box<dyn FnMut() -> Result<Option<T>, String> + Send>;

/// A value that is rebuilt when its input changes. While the input is invalid, the last good value stays in use.
#[derive(Clone)]
pub struct Reloading<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    value: T,
    /// A caller takes it out to read the files without the lock. The others use the old value meanwhile.
    input: Option<Input<T>>,
}

struct Input<T> {
    source: String,
    loader: Loader<T>,
    checked: Instant,
    last_error: Option<String>,
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Reloading")
    }
}

impl<T: Clone> Reloading<T> {
    /// A value that never changes.
    pub fn fixed(value: T) -> Self {
        Self(Arc::new(Mutex::new(State { value, input: None })))
    }

    /// Calls `build` now, and again whenever one of the files has changed. Pipes are never read a second time.
    pub fn from_files<E: Display>(
        paths: impl IntoIterator<Item = PathBuf>,
        build: impl Fn() -> Result<T, E> + Send + 'static,
    ) -> Result<Self, E> {
        let paths: Vec<PathBuf> = paths.into_iter().collect();
        if !paths.iter().all(|path| path.is_regular_file()) {
            return build().map(Self::fixed);
        }

        let names: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
        // An unreadable file counts as changed, and `build` reports it.
        let read = move || Ok(paths.iter().map(|path| offload::fs::read(path).ok()).collect::<Vec<_>>());
        Self::new(names.join(", "), read, move |_| build())
    }

    /// Calls `build` now, and again whenever `read` returns something else. `source` names the input in logs.
    pub(crate) fn new<I: PartialEq + Send + 'static, E: Display>(
        source: String,
        read: impl Fn() -> Result<I, E> + Send + 'static,
        build: impl Fn(&I) -> Result<T, E> + Send + 'static,
    ) -> Result<Self, E> {
        let mut loaded = read()?;
        let value = build(&loaded)?;

        let loader = move || {
            let input = read().map_err(|error| format!("{error:#}"))?;
            if input == loaded {
                return Ok(None);
            }
            let value = build(&input).map_err(|error| format!("{error:#}"))?;
            loaded = input;
            Ok(Some(value))
        };

        let input = Input { source, loader: Box::new(loader), checked: Instant::now(), last_error: None };
        Ok(Self(Arc::new(Mutex::new(State { value, input: Some(input) }))))
    }

    /// The current value.
    pub fn get(&self) -> T {
        self.poll().unwrap_or_else(|| self.0.lock().value.clone())
    }

    /// The new value, if this call reloaded it.
    pub(crate) fn poll(&self) -> Option<T> {
        let mut input = self.0.lock().input.take_if(|input| input.checked.elapsed() >= CHECK_INTERVAL)?;
        let reloaded = input.reload();

        let mut state = self.0.lock();
        state.input = Some(input);
        state.value = reloaded?;
        Some(state.value.clone())
    }
}

impl<T> Input<T> {
    /// The new value, if the input has changed and is valid.
    fn reload(&mut self) -> Option<T> {
        self.checked = Instant::now();
        let last_error = self.last_error.take();
        match (self.loader)() {
            Ok(None) => None,
            Ok(Some(value)) => {
                tracing::info!(source = self.source, "reloaded credentials");
                Some(value)
            }
            Err(error) => {
                if last_error.as_ref() != Some(&error) {
                    tracing::error!(
                        source = self.source,
                        error,
                        "failed to reload; keeping the old credentials"
                    );
                }
                self.last_error = Some(error);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_are_loaded_and_invalid_files_keep_the_last_value() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("number");
        let load = |path: PathBuf| {
            Reloading::from_files([path.clone()], move || {
                std::fs::read_to_string(&path).unwrap_or_default().parse::<u8>()
            })
        };
        assert!(load(path.clone()).is_err(), "the first load must succeed");
        std::fs::write(&path, "1").expect("written");
        let number = load(path.clone()).expect("loaded");
        for (contents, expected) in [(Some("2"), 2), (Some("x"), 2), (None, 2), (Some("3"), 3)] {
            match contents {
                Some(text) => std::fs::write(&path, text).expect("written"),
                None => std::fs::remove_file(&path).expect("removed"),
            }
            tokio::time::advance(CHECK_INTERVAL).await;
            assert_eq!(number.get(), expected, "{contents:?}");
        }
    }
}
