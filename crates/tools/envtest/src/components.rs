//! The controllers, scheduler and hollow nodes that run in the API server's process on request.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::informer::{Informer, Selection};
use api_client::options::{BaseContext, parse_args};
use api_client::{Api, Context};
use apiserver::ApiServer;
use apiserver::types::UserInfo;
use clap::Args;
use controllers::options::{ControllerSettings, without_private_keys};
use hollow_node::{HollowNode, NodeScript};
use k8s_openapi::api::core::v1::Node;
use small_code::{CollectBTree as _, SpawnBoxed as _};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// More would not register within [`NODES_TIMEOUT`] on a small machine.
pub(crate) const MAX_NODES: i64 = 1000;

/// Half of the time that envtest gives a program to start.
const NODES_TIMEOUT: Duration = Duration::from_secs(10);

/// The options of `skiff envtest`, as its script passes them to the API server.
#[derive(Args, Clone, Debug)]
pub struct Components {
    /// The controllers to run
    #[arg(long = "envtest-controllers", hide = true, requires = "envtest")]
    pub controllers: Option<String>,
    /// The number of hollow nodes
    #[arg(long = "envtest-nodes", hide = true, requires = "envtest", default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=MAX_NODES))]
    pub nodes: u16,
}

impl Components {
    /// The flags from which this is parsed.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if let Some(names) = &self.controllers {
            arguments.push(format!("--envtest-controllers={names}"));
        }
        if self.nodes > 0 {
            arguments.push(format!("--envtest-nodes={}", self.nodes));
        }
        arguments
    }

    /// The controllers' configuration, or `None` if only the API server runs.
    pub(crate) fn controller_config(&self) -> Result<Option<controllers::Config>> {
        let has_nodes = self.nodes > 0;
        let names = match &self.controllers {
            Some(names) => names,
            None if has_nodes => "*",
            None => return Ok(None),
        };
        ensure!(!names.is_empty(), "--controllers: the list is empty");

        let settings: ControllerSettings =
            parse_args(&controllers::options::PROGRAM, &[format!("controllers={names}")])?;
        let config = controllers::Config { local_path: has_nodes, ..settings.config()? };
        ensure!(
            !has_nodes || config.controllers.is_enabled("node-lifecycle-controller"),
            "--nodes needs nodelifecycle among the --controllers: it removes the not-ready taint of new nodes"
        );
        Ok(Some(config))
    }

    /// Starts them on `tasks` until shutdown, and waits until pods can be scheduled.
    pub async fn start(
        &self,
        server: &Arc<ApiServer>,
        serving_chain: &Path,
        tasks: &TaskTracker,
        shutdown: &CancellationToken,
    ) -> Result<()> {
        // As `system:masters`, they work whatever authorizers the suite has chosen. Webhooks still see the usual names.
        let context_of = |user: &str| {
            let client = server.client(UserInfo::new(user, &["system:masters", "system:authenticated"]));
            BaseContext::new(shutdown).context(client)
        };

        let Some(config) = self.controller_config()? else { return Ok(()) };
        // envtest keeps its CA in memory. A client that trusts the serving certificate itself can connect too.
        let root_ca =
            std::fs::read_to_string(serving_chain).context("cannot read the serving certificate")?;
        let config = controllers::Config { root_ca: without_private_keys(root_ca), ..config };
        tasks.spawn_boxed(controllers::run(context_of("system:kube-controller-manager"), config));

        if self.nodes == 0 {
            return Ok(());
        }

        let scheduler = context_of("system:kube-scheduler");
        tasks.spawn_boxed(scheduler::run(scheduler.clone(), scheduler::Settings::default()));

        // The pod addresses of a node 0 would be in envtest's Service CIDR.
        let mut nodes = Vec::new();
        for script in (1..=self.nodes).map(node_script) {
            nodes.push(HollowNode::start(context_of(&format!("system:node:{}", script.name)), script));
        }
        let stopped = shutdown.clone();
        tasks.spawn_boxed(async move {
            stopped.cancelled().await;
            drop(nodes);
        });

        // After a restart, a webhook of the suite may hold the nodes up until the server serves again.
        let ready = shutdown.run_until_cancelled(wait_for_nodes(&scheduler, self.nodes.into()));
        if tokio::time::timeout(NODES_TIMEOUT, ready).await.is_err() {
            tracing::warn!("serving before all hollow nodes are ready");
        }
        Ok(())
    }
}

fn node_script(number: u16) -> NodeScript {
    fn strings(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect_btree()
    }

    NodeScript {
        name: format!("node-{number}"),
        capacity: strings(&[
            ("cpu", "64"),
            ("memory", "256Gi"),
            ("ephemeral-storage", "1Ti"),
            ("pods", "110"),
        ]),
        labels: strings(&[
            ("kubernetes.io/arch", host::system::architecture(std::env::consts::ARCH)),
            ("topology.kubernetes.io/zone", &format!("zone-{}", (number - 1) % 3 + 1)),
        ]),
        start: Duration::ZERO,
        stop: Duration::ZERO,
        number,
    }
}

async fn wait_for_nodes(context: &Context, count: usize) {
    let stop = context.shutdown.child_token();
    let _stop_on_return = stop.clone().drop_guard();
    let nodes =
        Informer::<Node>::start(&context.tasks, stop, Api::all(context.client.clone()), Selection::default());
    let by_readiness = nodes.index(|node| vec![is_ready(node).to_string()]);

    loop {
        let revision = nodes.revision();
        if by_readiness.count("true") >= count {
            return;
        }
        nodes.reached(revision + 1).await;
    }
}

fn is_ready(node: &Node) -> bool {
    let has_conditions = node.status.as_ref().is_some_and(|status| status.conditions.is_some());
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    has_conditions && taints.iter().all(|taint| taint.key != "node.kubernetes.io/not-ready")
}
