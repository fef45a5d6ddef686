//! The subcommands of `skiff bench`.

use anyhow::{Context as _, Result};
use bench::{etcd, nodes, overload, requests, services, writes};
use clap::{Args, Subcommand};
use tokio_util::sync::CancellationToken;

use crate::flags::ServerFlags;

/// Flags of `skiff bench`.
#[derive(Args, Clone, Debug)]
pub struct BenchFlags {
    #[command(subcommand)]
    load: Benchmark,
}

impl BenchFlags {
    /// Whether this process only generates load for another one.
    pub fn is_client(&self) -> bool {
        matches!(
            self.load,
            Benchmark::Etcd(_) | Benchmark::Nodes(_) | Benchmark::Requests(_) | Benchmark::Overload(_)
        )
    }
}

/// The benchmarks.
#[derive(Subcommand, Clone, Debug)]
enum Benchmark {
    /// Measure how fast kube-proxy programs many Services, and one endpoint change
    Services(services::ServicesFlags),
    /// Register hollow nodes with a server and measure scheduling throughput
    Nodes(nodes::NodesFlags),
    /// Measure one server's request rates, watch throughput and Deployment scale-up
    Requests(requests::RequestsFlags),
    /// Measure the rate at which a bare client can create keys in etcd
    Etcd(etcd::EtcdFlags),
    /// Measure the latency of node Lease renewals while one tenant overloads a server
    Overload(overload::OverloadFlags),
    /// Measure the API server's CPU time per request in this process, without network, controllers or nodes
    Writes {
        #[command(flatten)]
        flags: writes::WritesFlags,
        #[command(flatten)]
        server: Box<ServerFlags>,
    },
}

/// Enters a new network namespace if the benchmark changes packet rules. Must run before any thread starts.
pub fn isolate(flags: &BenchFlags) -> Result<()> {
    match &flags.load {
        Benchmark::Services(_) => {
            host::network::isolate().context("cannot create a network namespace; run as root")
        }
        // These only send requests.
        Benchmark::Etcd(_)
        | Benchmark::Nodes(_)
        | Benchmark::Requests(_)
        | Benchmark::Overload(_)
        | Benchmark::Writes { .. } => Ok(()),
    }
}

pub async fn run(flags: BenchFlags, shutdown: CancellationToken) -> Result<()> {
    match flags.load {
        Benchmark::Services(flags) => services::run(flags, shutdown).await,
        Benchmark::Nodes(flags) => nodes::run(flags, shutdown).await,
        Benchmark::Requests(flags) => requests::run(flags, shutdown).await,
        Benchmark::Etcd(flags) => etcd::run(flags, shutdown).await,
        Benchmark::Overload(flags) => overload::run(flags, shutdown).await,
        Benchmark::Writes { flags, server } => {
            let (server, datastore) = crate::server::start_api_server_only(&server).await?;
            let measured = writes::run(flags, &server, shutdown).await;
            server.stop().await;
            datastore.close().await?;
            measured
        }
    }
}
