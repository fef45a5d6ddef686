//! `skiff console` alone, which links much faster than `skiff` while working on its pages.

use clap::Parser;
use tokio_util::sync::CancellationToken;

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    flags: console::command::ConsoleFlags,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let no_local_server = || anyhow::bail!("pass --kubeconfig");
    console::command::run(Arguments::parse().flags, no_local_server, CancellationToken::new()).await
}
