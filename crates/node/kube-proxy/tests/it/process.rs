//! The whole proxy against a fake API: rules stay while the API is down, follow it when it responds, are restored after
//! damage, and remain after shutdown.

use std::net::Ipv4Addr;
use std::time::Duration;

use api_client::Context;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use async_trait::async_trait;
use bytes::Bytes;
use host::process;
use http_body_util::{BodyExt, Full, StreamBody};
use kube_proxy::ipvs::Settings;
use kube_proxy::plan::{Changes, Plan, Ranges};
use kube_proxy::proxier::{ApplyError, Proxier};
use kube_proxy::{Config, ProxyMode};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::packets::{at, backends, send_request};
use crate::{World, plan, ranges, service};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The real mode, which reports its calls to the test.
pub struct Observed {
    pub mode: Box<dyn Proxier>,
    pub what: mpsc::UnboundedSender<&'static str>,
}

#[async_trait]
impl Proxier for Observed {
    fn monitor(&self) -> Result<mpsc::Receiver<()>, ApplyError> {
        self.mode.monitor()
    }

    fn invalidate(&mut self) {
        self.mode.invalidate();
    }

    fn set_ranges(&mut self, ranges: &Ranges) {
        self.mode.set_ranges(ranges);
    }

    fn next_resync(&self) -> Option<Instant> {
        self.mode.next_resync()
    }

    async fn install_base_rules(&mut self) -> Result<(), ApplyError> {
        let outcome = self.mode.install_base_rules().await;
        self.what.send("established").expect("the test listens");
        outcome
    }

    async fn reconcile(&mut self, plan: &Plan, changes: &Changes) -> Result<(), ApplyError> {
        let outcome = self.mode.reconcile(plan, changes).await;
        self.what.send("reconciled").expect("the test listens");
        outcome
    }
}

/// Serves one Service and its EndpointSlice once the flag is set. Watches stay open without events.
fn client(responses: watch::Receiver<bool>) -> kube::Client {
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let mut responses = responses.clone();
        async move {
            let watching = request.uri().query().is_some_and(|query| query.contains("watch=true"));
            if watching {
                return Ok(http::Response::new(StreamBody::new(futures::stream::pending()).boxed()));
            }
            responses.wait_for(|responses| *responses).await?;
            let item = match request.uri().path().ends_with("/services") {
                true => json!({"metadata": {"name": "web", "namespace": "shop"},
                               "spec": {"clusterIP": "10.43.0.9", "ports": [{"port": 80}]}}),
                false if request.uri().path().ends_with("/nodes") => json!({"metadata": {"name": "here"}}),
                false => json!({"metadata": {"name": "web-1", "namespace": "shop",
                                             "labels": {"kubernetes.io/service-name": "web"}},
                                "addressType": "IPv4", "ports": [{"port": 8080}],
                                "endpoints": [{"addresses": ["10.42.0.2"]}]}),
            };
            let list = json!({"metadata": {"resourceVersion": "1"}, "items": [item]});
            Ok::<_, tower::BoxError>(http::Response::new(Full::new(Bytes::from(list.to_string())).boxed()))
        }
    });
    kube::Client::new(service, "default")
}

/// The context, which stops with `shutdown`, and the configuration of a test's proxy.
pub fn surroundings(
    mode: ProxyMode,
    responses: watch::Receiver<bool>,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> (Context, Config) {
    let context = Context {
        client: client(responses),
        clock: Clock::system(),
        entropy: Entropy::seeded(1),
        tasks: tasks.clone(),
        shutdown: shutdown.clone(),
    };
    let config = Config {
        node_name: "here".to_owned(),
        ranges: ranges(),
        local_addresses: vec![Ipv4Addr::new(10, 43, 0, 10).into()],
        mode,
        ipvs: Settings::default(),
        health: Default::default(),
        conntrack: Default::default(),
        optional_ports: Default::default(),
        host_programs: None,
        test_service: Default::default(),
    };
    (context, config)
}

every_mode!(rules_outlive_the_proxy_and_its_api_and_follow_the_api_when_it_responds);
async fn rules_outlive_the_proxy_and_its_api_and_follow_the_api_when_it_responds(mut world: World) {
    backends(2).await;
    // Rules left by an earlier proxy: a Service with one pod.
    world.apply(&plan([service(9, 1)])).await;

    let (what, mut reported) = mpsc::unbounded_channel();
    let until = async |reported: &mut mpsc::UnboundedReceiver<&'static str>, word: &str| {
        while timeout(TIMEOUT, reported.recv()).await.expect("the proxy works").expect("the proxy lives")
            != word
        {}
    };
    // A sync may change nothing, so only a pod's response counts.
    let responds_after_work = async |reported: &mut mpsc::UnboundedReceiver<&'static str>| {
        loop {
            until(reported, "reconciled").await;
            if let Ok(2) = send_request(at(9)).await {
                return;
            }
        }
    };
    let (reply, replies) = watch::channel(false);
    let tasks = TaskTracker::new();
    let shutdown = CancellationToken::new();
    let (context, config) = surroundings(world.kind, replies, &tasks, &shutdown);
    let mode = Box::new(Observed { mode: World::new(world.kind).mode, what });
    let proxy = tasks.spawn(kube_proxy::run_with(context, config, mode));

    until(&mut reported, "established").await;
    assert_eq!(send_request(at(9)).await.unwrap(), 1, "without an API the old rules stay");
    reply.send_replace(true);
    // The API's state replaces the old rules.
    responds_after_work(&mut reported).await;
    let (program, damage): (_, &[&str]) = match world.kind {
        ProxyMode::Nftables | ProxyMode::Ipvs => {
            ("nft", &["delete", "table", "ip", kube_proxy::rules::TABLE])
        }
        ProxyMode::Iptables => ("iptables", &["-t", "nat", "-F", "KUBE-SERVICES"]),
    };
    while reported.try_recv().is_ok() {}
    process::run(program, damage).await.unwrap();
    // Rules that another program deletes are restored.
    responds_after_work(&mut reported).await;
    shutdown.cancel();
    proxy.await.unwrap().unwrap();
    assert_eq!(send_request(at(9)).await.unwrap(), 2, "and all of it stays behind");
}
