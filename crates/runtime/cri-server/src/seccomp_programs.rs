//! Compiled seccomp profiles. Nearly all containers share a few, and compiling one takes longer than the rest of a start.

use std::collections::VecDeque;
use std::path::Path;

use anyhow::{Context, Result};
use oci_runtime::seccomp::{PROGRAM_FILE, compile};
use oci_spec::runtime::{LinuxSeccomp, Spec};
use offload::IoMutex;

use crate::records::Instance;

/// The default profile has a variant for each set of added capabilities.
const MAX_PROGRAMS: usize = 8;

/// The latest programs with their profiles, oldest first. Pods that start together wait for one compilation.
#[derive(Default)]
pub struct SeccompPrograms(IoMutex<VecDeque<(LinuxSeccomp, Vec<u8>)>>);

impl SeccompPrograms {
    /// Adds the program to a new bundle of the built-in OCI runtime, if its spec has a profile. Blocks.
    pub fn add_to(&self, bundle: &Path, instance: &Instance, spec: &Spec) -> Result<()> {
        let profile = spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
        let (Some(profile), None) = (profile, &instance.program) else { return Ok(()) };

        // No start can see a partial file: the container is not created unless this succeeds.
        let program = self.program_of(profile)?;
        offload::fs::write(bundle.join(PROGRAM_FILE), program).context("failed to write the seccomp program")
    }

    fn program_of(&self, profile: &LinuxSeccomp) -> Result<Vec<u8>> {
        let mut known = self.0.lock();
        if let Some((_, program)) = known.iter().find(|(compiled, _)| compiled == profile) {
            return Ok(program.clone());
        }

        let program = compile(profile)?;
        if known.len() == MAX_PROGRAMS {
            known.pop_front();
        }
        known.push_back((profile.clone(), program.clone()));
        Ok(program)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn denying_with(errno: usize) -> LinuxSeccomp {
        let rule = json!({"names": ["mount"], "action": "SCMP_ACT_ERRNO", "errnoRet": errno});
        serde_json::from_value(json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]})).unwrap()
    }

    #[test]
    fn each_profile_gets_its_own_program_and_few_are_kept() {
        let programs = SeccompPrograms::default();

        for errno in [1, 2, 1].into_iter().chain(1..=2 * MAX_PROGRAMS).chain([1]) {
            let profile = denying_with(errno);
            assert_eq!(programs.program_of(&profile).unwrap(), compile(&profile).unwrap(), "{errno}");
        }

        assert_eq!(programs.0.lock().len(), MAX_PROGRAMS);
    }
}
