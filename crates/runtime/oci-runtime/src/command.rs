//! Short runs of Skiff's binary, for rare work that the runtime's own process cannot do.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use host::process::Command;
use oci_spec::runtime::Spec;

use crate::{SECCOMP_FILE, SPEC_FILE, namespaces, seccomp};

const SUBCOMMAND: &str = "oci-runtime";
/// The running binary, even after it was replaced on disk.
const OWN_BINARY: &str = "/proc/self/exe";

/// The start of a helper's command line. A task and an ID follow:
///
/// - `create-namespaces` creates the user and network namespaces that the spec names by path.
/// - `compile-seccomp` adds the program of the spec's seccomp profile to the bundle.
#[must_use]
pub fn helper_command(bundle: &Path) -> Command {
    Command::new(OWN_BINARY).args([SUBCOMMAND]).args([bundle])
}

/// Runs a helper if the command line asks for it. It may fork, so this must come before any thread starts.
#[must_use]
pub fn run_if_helper() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != SUBCOMMAND {
        return None;
    }

    let [bundle, task, id] = std::array::from_fn(|_| arguments.next().unwrap_or_default());
    match run(&PathBuf::from(bundle), &task.to_string_lossy(), &id.to_string_lossy()) {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(error) => {
            eprintln!("{error:#}");
            Some(ExitCode::FAILURE)
        }
    }
}

fn run(bundle: &Path, task: &str, id: &str) -> Result<()> {
    match task {
        "create-namespaces" => namespaces::create_user_and_network(&read_spec(bundle)?)
            .with_context(|| format!("failed to create the user namespace of sandbox {id}")),
        "compile-seccomp" => {
            let spec = read_spec(bundle)?;
            let profile =
                seccomp::profile_of(&spec).with_context(|| format!("{id} has no seccomp profile"))?;
            std::fs::write(bundle.join(SECCOMP_FILE), seccomp::compile(profile)?)
                .context("failed to write the seccomp program")
        }
        _ => bail!("this command is started by `skiff runtime`"),
    }
}

fn read_spec(bundle: &Path) -> Result<Spec> {
    let path = bundle.join(SPEC_FILE);
    let bytes = std::fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
    Ok(serde_json::from_slice(&bytes)?)
}
