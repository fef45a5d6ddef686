//! `skiff runtime` without the rest of Skiff: quick to build, for this crate's tests and for critest.

use std::process::ExitCode;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    runtime: cri_server::options::Flags,
}

fn main() -> anyhow::Result<ExitCode> {
    if let Some(code) = cri_server::run_if_helper() {
        return Ok(code);
    }
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(serve())?;
    Ok(ExitCode::SUCCESS)
}

async fn serve() -> anyhow::Result<()> {
    let shutdown = CancellationToken::new();
    let mut terminations = signal(SignalKind::terminate())?;
    let serving = cri_server::run(CommandLine::parse().runtime, shutdown.clone());
    tokio::pin!(serving);

    tokio::select! {
        outcome = &mut serving => return outcome,
        _ = terminations.recv() => shutdown.cancel(),
    }
    serving.await
}
