//! What was read from a kubeconfig, and is read again from time to time.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use offload::Mutex;
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct Reloaded<T> {
    path: PathBuf,
    interval: Duration,
    value: Mutex<Arc<T>>,
    /// `None` while a caller reads the file. The others use the old value meanwhile.
    checked: Mutex<Option<Instant>>,
}

impl<T> Reloaded<T> {
    pub(crate) fn new(path: &Path, interval: Duration, value: T) -> Self {
        Self {
            path: path.to_owned(),
            interval,
            value: Mutex::new(Arc::new(value)),
            checked: Mutex::new(Some(Instant::now())),
        }
    }

    /// The current value. If a check is due, `reload` gets the old one, and returns `None` to keep it.
    pub(crate) fn get(&self, reload: fn(&Path, &T) -> Result<Option<T>>) -> Arc<T> {
        let is_due = self.checked.lock().take_if(|checked| checked.elapsed() >= self.interval).is_some();
        if is_due {
            let old = self.value.lock().clone();
            match reload(&self.path, &old) {
                Ok(None) => {}
                Ok(Some(new)) => *self.value.lock() = Arc::new(new),
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::error!(kubeconfig = %self.path.display(), error, "failed to reload; keeping the old kubeconfig");
                }
            }
            *self.checked.lock() = Some(Instant::now());
        }
        self.value.lock().clone()
    }
}
