//! etcd's own limit: the rate at which a bare client creates keys, to compare with an API server's rate on the same etcd.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::options::BaseContext;
use bytes::Bytes;
use clap::Args;
use store::BareEtcdClient;
use tokio_util::sync::CancellationToken;

use crate::measure::measure_rate;

/// The stored size of a ConfigMap of `skiff bench requests`.
const VALUE_BYTES: usize = 1350;

/// Flags of `skiff bench etcd`.
#[derive(Args, Clone, Debug)]
pub struct EtcdFlags {
    /// URL of a member of a disposable etcd without TLS; the keys are not deleted
    #[arg(long, value_name = "URL")]
    endpoint: String,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// Duration of each rate measurement
    #[arg(long, default_value_t = 3, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
}

/// Measures creates alone, and then with the one watch that any API server needs for its cache.
pub async fn run(flags: EtcdFlags, shutdown: CancellationToken) -> Result<()> {
    let etcd = BareEtcdClient::new(&flags.endpoint)?;
    let prefix = format!("/skiff-bench/{}/", BaseContext::new(&shutdown).entropy.uuid());
    let value = Bytes::from(vec![b'x'; VALUE_BYTES]);

    let measure_creates = async |name: &str| {
        let create = async |_client, number: u32| {
            let key = format!("{prefix}{name}-{number}");
            ensure!(etcd.create(&key, value.clone()).await?, "{key} exists");
            Ok(())
        };
        measure_rate(name, flags.clients, Duration::from_secs(flags.seconds), create).await
    };

    let measure_both = async {
        measure_creates("bare-creates").await?;
        tokio::select! {
            biased;
            error = etcd.watch(&prefix) => Err(error).context("failed to watch etcd"),
            measured = measure_creates("watched-creates") => measured,
        }
    };
    shutdown.run_until_cancelled(measure_both).await.unwrap_or(Ok(()))
}
