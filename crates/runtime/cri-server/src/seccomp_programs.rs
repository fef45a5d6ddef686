//! Compiled seccomp profiles. Nearly all containers share a few, and compiling one takes longer than the rest of a start.
//!
//! A short run of the binary compiles them, because libseccomp would leave megabytes in this process's heap.

use std::collections::VecDeque;
use std::path::Path;

use anyhow::{Context, Result};
use oci_runtime::SECCOMP_FILE;
use oci_spec::runtime::{LinuxSeccomp, Spec};
use offload::IoMutex;

use crate::handlers::Handlers;
use crate::records::Instance;

/// The default profile has a variant for each set of added capabilities.
const MAX_PROGRAMS: usize = 8;

/// The latest programs with their profiles, oldest first. Pods that start together wait for one compilation.
#[derive(Default)]
pub struct SeccompPrograms(IoMutex<VecDeque<(LinuxSeccomp, Vec<u8>)>>);

impl SeccompPrograms {
    /// Adds the program to a new bundle of the built-in OCI runtime, if its spec has a profile. Call it on a blocking thread.
    pub fn add_to(&self, bundle: &Path, spec: &Spec, instance: &Instance, handlers: &Handlers) -> Result<()> {
        let profile = spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
        let (Some(profile), None) = (profile, &instance.program) else { return Ok(()) };

        self.copy_or_compile(profile, &bundle.join(SECCOMP_FILE), || {
            let args = ["compile-seccomp".as_ref()];
            tokio::runtime::Handle::current().block_on(handlers.run(instance, bundle, &args, &[]))
        })
    }

    /// `compile` writes `file`. No start can see a partial one, since the container is not created unless this succeeds.
    fn copy_or_compile(
        &self,
        profile: &LinuxSeccomp,
        file: &Path,
        compile: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut known = self.0.lock();
        if let Some((_, program)) = known.iter().find(|(compiled, _)| compiled == profile) {
            return offload::fs::write(file, program).context("failed to write the seccomp program");
        }

        compile()?;
        let program = offload::fs::read(file).context("failed to read the seccomp program")?;
        if known.len() == MAX_PROGRAMS {
            known.pop_front();
        }
        known.push_back((profile.clone(), program));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns whether the profile with this error number had to be compiled.
    fn add_profile(programs: &SeccompPrograms, errno: usize) -> bool {
        let profile = json!({"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": errno});
        let file = tempfile::NamedTempFile::new().unwrap();

        let mut is_compiled = false;
        let compile = || {
            is_compiled = true;
            Ok(std::fs::write(&file, errno.to_string())?)
        };
        programs.copy_or_compile(&serde_json::from_value(profile).unwrap(), file.path(), compile).unwrap();

        assert_eq!(std::fs::read_to_string(&file).unwrap(), errno.to_string());
        is_compiled
    }

    #[test]
    fn each_profile_is_compiled_once_and_few_are_kept() {
        let programs = SeccompPrograms::default();
        assert_eq!([1, 2, 1, 2].map(|errno| add_profile(&programs, errno)), [true, true, false, false]);

        for errno in 3..=MAX_PROGRAMS + 1 {
            assert!(add_profile(&programs, errno));
        }
        assert_eq!([2, 1].map(|errno| add_profile(&programs, errno)), [false, true]);
    }
}
