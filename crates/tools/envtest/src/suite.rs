//! The test process that started this one.
//!
//! envtest puts its programs into process groups of their own. After Ctrl-C, a panic or a timeout of `go test`, nothing
//! stops them or removes their directories, so they do both themselves.

use std::path::Path;

use anyhow::{Context as _, Result};
use host::process::Identity;

/// How envtest names the directories that it creates, and would have removed. Any other was chosen by the suite.
const TEMPORARY_PREFIX: &str = "k8s_test_framework_";

/// The parent process, unless it is outside of this PID namespace.
pub struct Suite(Option<Identity>);

impl Suite {
    pub fn find() -> Suite {
        Suite(i32::try_from(std::os::unix::process::parent_id()).ok().and_then(Identity::of))
    }

    /// Waits for its exit. `PR_SET_PDEATHSIG` would not do: it fires when the parent *thread* exits, and Go retires threads.
    pub async fn exited(&self) {
        if let Some(process) = self.0 {
            match process.exited().await {
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(%error, "failed to watch the test process; this one may outlive it")
                }
            }
        }
        std::future::pending().await
    }

    /// Whether this is a temporary directory that the suite can no longer remove.
    pub fn has_abandoned(&self, directory: &Path) -> bool {
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(TEMPORARY_PREFIX) && self.0.is_some_and(|process| !process.is_alive())
    }
}

pub fn remove(directory: &Path) -> Result<()> {
    host::files::remove::remove_tree(directory)
        .with_context(|| format!("cannot remove {}", directory.display()))
}
