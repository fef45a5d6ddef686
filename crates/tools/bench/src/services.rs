//! kube-proxy on the real kernel, in its own network namespace, against a fake API with many Services. A measurement
//! ends when a connection reaches the expected endpoint.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::options::BaseContext;
use clap::Args;
use futures::FutureExt;
use host::network::NodeRanges;
use host::network::links::{self, Change};
use host::network::nft::NftProgram;
use host::network::nft::netlink::Monitor;
use kube_proxy::plan::Ranges;
use kube_proxy::{Config, ProxyMode};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use transport::reservation::{self, Listener};

use crate::api::{Api, SERVICE_PORT, TARGET_PORT};
use crate::measure::{milliseconds, percentile, print_figure, process_cpu_time, seconds};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Connections to try before concluding that one of two endpoints is not reached.
const MAX_CONNECTION_ATTEMPTS: usize = 64;

/// Flags of `skiff bench services`.
#[derive(Args, Clone, Debug)]
pub struct ServicesFlags {
    /// Number of Services, with two endpoints each
    #[arg(default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    services: u32,
    /// Number of endpoint changes to measure
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    changes: u32,
}

fn cluster_ip(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 43, 1, 0)) + number)
}

/// The address of a pod; all of them are on this machine.
fn pod_ip(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 64, 1, 0)) + number)
}

fn endpoints(service: u32) -> [Ipv4Addr; 2] {
    [pod_ip(service * 2), pod_ip(service * 2 + 1)]
}

/// A network namespace in which one listener accepts connections for every pod IP.
struct FakeNode {
    pods: Listener,
    monitor: Monitor,
}

impl FakeNode {
    async fn create(ranges: &Ranges, dns: Ipv4Addr) -> Result<Self> {
        let node_ranges = NodeRanges {
            pods: ranges.pods.clone(),
            services: ranges.services.clone(),
            local: vec![dns.into()],
        };
        host::network::prepare_node(&node_ranges)
            .await
            .context("cannot install the routes for the pod and Service CIDRs")?;
        links::apply([Change::ReplaceLocalRoute(ranges.pods.parse()?)]).await?;

        Ok(Self {
            pods: reservation::bind_for_service((Ipv4Addr::UNSPECIFIED, TARGET_PORT).into())
                .context("cannot listen on the endpoint port")?,
            monitor: Monitor::open().context("cannot monitor nftables")?,
        })
    }

    /// Which pod a connection to a Service reaches; none, if it is refused.
    async fn connect_to_service(&self, number: u32) -> Result<Option<Ipv4Addr>> {
        let service = SocketAddr::from((cluster_ip(number), SERVICE_PORT));
        let connected = timeout(TIMEOUT, TcpStream::connect(service))
            .await
            .context("timed out connecting to a Service")?;
        let Ok(stream) = connected else { return Ok(None) };

        let (accepted, _) = self.pods.accept().await.context("cannot accept a connection to an endpoint")?;
        // Avoids thousands of sockets in TIME_WAIT.
        stream.set_zero_linger().context("cannot inspect the connection")?;
        match accepted.local_addr().context("cannot inspect the connection")? {
            SocketAddr::V4(address) => Ok(Some(*address.ip())),
            SocketAddr::V6(address) => bail!("{address} is not a pod IP"),
        }
    }

    /// Waits until connections to a Service reach this pod, checking after each nftables change.
    async fn wait_until_routed(&mut self, number: u32, pod: Ipv4Addr) -> Result<()> {
        let waiting = async {
            loop {
                self.monitor.next().await.context("cannot monitor nftables")?;
                for _ in 0..MAX_CONNECTION_ATTEMPTS {
                    match self.connect_to_service(number).await? {
                        Some(reached) if reached == pod => return Ok(()),
                        Some(_) => {}
                        None => break,
                    }
                }
            }
        };
        timeout(TIMEOUT, waiting).await.with_context(|| format!("Service {number} did not route to {pod}"))?
    }

    fn drain_monitor(&mut self) -> Result<()> {
        while let Some(reported) = self.monitor.next().now_or_never() {
            reported.context("cannot monitor nftables")?;
        }
        Ok(())
    }
}

/// Measures, and prints the figures.
pub async fn run(flags: ServicesFlags, shutdown: CancellationToken) -> Result<()> {
    let ranges = Ranges::new("10.64.0.0/10", "10.43.0.0/16");
    let dns = Ipv4Addr::new(10, 43, 0, 10);
    let mut node = FakeNode::create(&ranges, dns).await?;
    let api = Api::new(flags.services, |number| (cluster_ip(number), endpoints(number)));

    let context = BaseContext::new(&shutdown.child_token()).context(api.clone().client());
    let tasks = context.tasks.clone();
    let stop = context.shutdown.clone();
    let config = Config {
        node_name: "node-1".to_owned(),
        ranges,
        local_addresses: vec![dns.into()],
        mode: ProxyMode::Nftables,
        ipvs: kube_proxy::ipvs::Settings::default(),
        health: Default::default(),
        conntrack: Default::default(),
        optional_ports: Default::default(),
        host_programs: None,
        test_service: Default::default(),
    };
    let nft = Arc::new(NftProgram::new(tasks.clone()));

    let mut proxy = JoinSet::new();
    let cpu_before = process_cpu_time()?;
    let began = Instant::now();
    proxy.spawn(kube_proxy::run(context, config, nft));

    let measuring = async {
        measure_initial_sync(&mut node, &flags, cpu_before, began).await?;
        measure_endpoint_changes(&mut node, &flags, &api).await
    };
    let outcome = tokio::select! {
        outcome = measuring => outcome,
        Some(ended) = proxy.join_next() => match ended.context("kube-proxy panicked")? {
            Ok(()) => Err(anyhow::anyhow!("kube-proxy exited before the end of the measurement")),
            Err(error) => Err(error).context("kube-proxy"),
        },
    };

    stop.cancel();
    while proxy.join_next().await.is_some() {}
    tasks.close();
    tasks.wait().await;
    outcome
}

/// Measures the time from kube-proxy's start until Services work. They are programmed in one transaction, so one is
/// timed and then all are checked.
async fn measure_initial_sync(
    node: &mut FakeNode,
    flags: &ServicesFlags,
    cpu_before: Duration,
    began: Instant,
) -> Result<()> {
    let last = flags.services - 1;
    node.wait_until_routed(last, endpoints(last)[0]).await?;
    let elapsed = began.elapsed();
    let cpu_time = process_cpu_time()?.saturating_sub(cpu_before);

    for number in 0..flags.services {
        let reached = node.connect_to_service(number).await?;
        ensure!(
            reached.is_some_and(|pod| endpoints(number).contains(&pod)),
            "Service {number} does not route to its endpoints"
        );
    }

    print_figure("programmed", seconds(elapsed), "s");
    print_figure("programmed-cpu", seconds(cpu_time), "s");
    Ok(())
}

/// Measures the time from an endpoint change until a connection reaches the new endpoint.
async fn measure_endpoint_changes(node: &mut FakeNode, flags: &ServicesFlags, api: &Api) -> Result<()> {
    let mut times = Vec::new();
    let cpu_before = process_cpu_time()?;
    for change in 0..flags.changes {
        // A large prime as the stride spreads consecutive changes over the Services.
        let number = u32::try_from(u64::from(change) * 7919 % u64::from(flags.services))?;
        let [stays, _] = endpoints(number);
        let new = pod_ip(2 * flags.services + change);
        node.drain_monitor()?;

        let began = Instant::now();
        api.send_endpoint_change(number, &[stays, new], change + 2)?;
        node.wait_until_routed(number, new).await?;
        times.push(began.elapsed());
    }

    let cpu_time = process_cpu_time()?.saturating_sub(cpu_before) / flags.changes;
    print_figure("change-median", milliseconds(percentile(&mut times, 50)), "ms");
    print_figure("change-p99", milliseconds(percentile(&mut times, 99)), "ms");
    print_figure("change-cpu", milliseconds(cpu_time), "ms");
    Ok(())
}
