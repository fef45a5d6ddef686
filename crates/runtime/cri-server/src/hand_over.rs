//! For 0.5: it takes a sandbox without a pause process for dead, and would restart the pod. So a runtime that is about to be
//! replaced by that release gives each held sandbox the process that 0.5 would have given it.

use anyhow::Result;
use api_machinery::release::Release;
use host::process::{Command, LinuxRunner, Runner};

use crate::error::blocking;
use crate::runtime::Runtime;
use crate::state::Sandbox;
use crate::{records, sandboxes, shared, spec};

const FIRST_WITH_HELD_SANDBOXES: Release = Release { major: 0, minor: 6 };

/// Runs after the last request.
pub async fn run(runtime: &Runtime) {
    let held = runtime.sandboxes.filter(|sandbox| sandbox.record.is_held && sandbox.is_ready());
    if held.is_empty() || installed_release().await.is_none_or(|release| release >= FIRST_WITH_HELD_SANDBOXES)
    {
        return;
    }

    // All at once, since the supervisor waits only seconds.
    let handovers = held.into_iter().map(|sandbox| async move {
        if let Err(error) = give_pause(runtime, &sandbox).await {
            let error = format!("{error:#}");
            tracing::warn!(
                id = sandbox.id(),
                error,
                "failed to prepare a sandbox for Skiff 0.5, which will restart its pod"
            );
        }
    });
    futures::future::join_all(handovers).await;
}

/// That of the binary which is now where this process was started from.
async fn installed_release() -> Option<Release> {
    let program = std::env::args_os().next()?;
    let output = LinuxRunner.run(&Command::new(program).args(["--version"])).await.ok()?;
    Release::of_skiff(&String::from_utf8_lossy(&output.stdout))
}

async fn give_pause(runtime: &Runtime, sandbox: &Sandbox) -> Result<()> {
    let _operation = sandbox.operation.write().await;
    sandbox.running_pause()?;
    let directory = &sandbox.directory;
    let mut record = sandbox.record.clone();

    let spec = spec::sandbox::build(&runtime.node, &record, directory, runtime.layout.pause_root())?;
    sandboxes::write_pause_spec(runtime, &record, directory, &spec)?;
    record.process = sandboxes::start_pause(runtime, &record, directory).await?.to_string();
    record.is_held = false;

    let directory = directory.clone();
    blocking(move || {
        records::write(&directory, &record).and_then(|()| shared::release_uts_and_ipc(&directory))
    })
    .await
}
