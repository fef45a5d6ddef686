//! The hooks of one stage. libcontainer would let them write to the container's log, and leave that out of their errors.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use libcontainer::container::State;
use oci_spec::runtime::Hook;

/// When and where hooks run.
#[derive(Default)]
pub struct Stage<'a> {
    /// As in the spec.
    pub name: &'static str,
    pub directory: Option<&'a Path>,
    /// The variables of a hook that has none of its own.
    pub default_env: &'a [String],
}

impl Stage<'_> {
    /// Runs them in order, up to the first that fails.
    pub fn run(&self, hooks: Option<&[Hook]>, state: &State) -> Result<()> {
        let Some(hooks) = hooks else { return Ok(()) };
        let state = serde_json::to_vec(&oci_spec::runtime::State::try_from(state)?)?;

        for hook in hooks {
            let path = hook.path();
            let program = host::containers::hooks::Hook {
                path,
                args: hook.args().as_deref().unwrap_or_default(),
                env: hook.env().as_deref().unwrap_or(self.default_env),
                timeout: hook.timeout().map(|seconds| Duration::from_secs(seconds.cast_unsigned())),
            };
            program
                .run(&state, self.directory)
                .with_context(|| format!("the {} hook {} failed", self.name, path.display()))?;
        }
        Ok(())
    }
}

/// The state for hooks in the container's PID namespace, where its process is the caller.
pub fn state_inside(state: &State) -> State {
    State { pid: Some(rustix::process::getpid().as_raw_nonzero().get()), ..state.clone() }
}
