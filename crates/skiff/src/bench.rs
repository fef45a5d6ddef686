//! The subcommands of `skiff bench`.

use anyhow::{Context as _, Result};
use bench::{nodes, requests, services, writes};
use clap::{Args, Subcommand};
use tokio_util::sync::CancellationToken;

use crate::flags::ServerFlags;

/// What `skiff bench` is told.
#[derive(Args, Clone, Debug)]
pub struct BenchFlags {
    #[command(subcommand)]
    load: Load,
}

impl BenchFlags {
    /// Whether this process only makes load for another one.
    pub fn is_client(&self) -> bool {
        matches!(self.load, Load::Nodes(_) | Load::Requests(_))
    }
}

/// What is measured.
#[derive(Subcommand, Clone, Debug)]
enum Load {
    /// The service proxy with many Services: how soon the kernel has them all, and a change of one endpoint
    Services(services::ServicesFlags),
    /// A large cluster: nodes that run nothing join a server, which then has pods to place
    Nodes(nodes::NodesFlags),
    /// One server: what it answers, how soon it tells of changes, and how fast a Deployment grows
    Requests(requests::RequestsFlags),
    /// What an API server spends on a request, in this process: without a network, controllers or nodes
    Writes {
        #[command(flatten)]
        flags: writes::WritesFlags,
        #[command(flatten)]
        server: Box<ServerFlags>,
    },
}

/// Leaves the machine's network, so that nothing measured here touches it; must come before there are threads.
pub fn isolate(flags: &BenchFlags) -> Result<()> {
    match &flags.load {
        Load::Services(_) => host::network::isolate().context("cannot make a network of its own (as root?)"),
        // These are clients of a server that is somewhere, or of one without a port.
        Load::Nodes(_) | Load::Requests(_) | Load::Writes { .. } => Ok(()),
    }
}

/// Runs to the end of the measurement, or until shutdown.
pub async fn run(flags: BenchFlags, shutdown: CancellationToken) -> Result<()> {
    match flags.load {
        Load::Services(flags) => services::run(flags, shutdown).await,
        Load::Nodes(flags) => nodes::run(flags, shutdown).await,
        Load::Requests(flags) => requests::run(flags, shutdown).await,
        Load::Writes { flags, server } => {
            let (server, datastore) = crate::server::bare(&server).await?;
            let measured = writes::run(flags, &server, shutdown).await;
            server.stop().await;
            datastore.close().await?;
            measured
        }
    }
}
