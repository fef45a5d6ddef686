//! Registers a hollow node, and keeps its Lease and status current.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::informer::{Informer, Selection};
use api_client::selector;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams, PostParams};
use pod_rules::local_path::{self, Removal};
use serde_json::json;
use small_code::{CollectBTree, SpawnBoxed};

use crate::script::{NodeScript, from_json};

/// The heartbeat of a node. On its own, it makes a node that is Ready but starts no pods.
pub struct NodeHeartbeat {
    context: Context,
    script: NodeScript,
}

impl NodeHeartbeat {
    /// Registers the node, and keeps it ready until `context.shutdown`.
    pub fn start(context: Context, script: NodeScript) {
        let tasks = context.tasks.clone();
        let shutdown = context.shutdown.clone();
        let heartbeat = Self { context, script };
        tasks.spawn_boxed(async move {
            shutdown.run_until_cancelled(heartbeat.run()).await;
        });
    }

    /// Registers, then renews the Lease and the node's status forever.
    async fn run(&self) {
        // A kubelet watches its Node, and reads it only when there is something to report.
        let Context { tasks, shutdown, client, .. } = &self.context;
        let selection = Selection::from(selector::named(&self.script.name));
        let nodes = Informer::<Node>::start(tasks, shutdown.clone(), Api::all(client.clone()), selection);
        let key = ObjectKey::new("", &self.script.name);

        let mut is_connected = false;
        loop {
            let heartbeat = async {
                let Some(node) = nodes.get(&key) else {
                    self.register().await?;
                    return self.renew_lease().await;
                };

                // A kubelet's Lease does not wait for its requests about the Node.
                self.renew_lease().await?;
                // After a failure the cache may be behind.
                if is_connected && is_reported_ready(&node) {
                    self.acknowledge_removals(&node).await
                } else {
                    self.register().await
                }
            };

            let outcome = heartbeat.await;
            is_connected = outcome.is_ok();
            if let Err(error) = outcome {
                tracing::debug!(node = self.script.name, %error, "failed to send the node's heartbeat; retrying");
            }
            tokio::time::sleep(Duration::from_secs(10)).await;
        }
    }

    async fn register(&self) -> kube::Result<()> {
        let nodes: Api<Node> = Api::all(self.context.client.clone());
        match nodes.get_opt(&self.script.name).await? {
            // The status is already current.
            Some(node) if is_reported_ready(&node) => return self.acknowledge_removals(&node).await,
            Some(_) => {}
            None => {
                let node = json!({
                    "metadata": {"name": self.script.name, "labels": self.labels(),
                                 "annotations": {local_path::DIRECTORY: "/storage"}},
                });
                nodes.create(&PostParams::default(), &from_json(node)).await?;
            }
        }

        let now = k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(self.context.clock.now());
        let status = json!({"status": {
            "capacity": self.script.capacity, "allocatable": self.script.capacity,
            "declaredFeatures": pod_rules::declared_features::OF_KUBELET,
            "nodeInfo": {"kubeletVersion": api_machinery::VERSION, "operatingSystem": "linux",
                         "architecture": self.script.labels.get("kubernetes.io/arch")},
            "addresses": [{"type": "InternalIP", "address": self.script.address()},
                          {"type": "Hostname", "address": self.script.name}],
            "conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady",
                            "message": "kubelet is posting ready status", "lastHeartbeatTime": now}],
        }});
        let patch = Patch::Strategic(status);
        nodes.patch_status(&self.script.name, &PatchParams::default(), &patch).await?;
        Ok(())
    }

    /// Acknowledges requests to remove local-path directories.
    async fn acknowledge_removals(&self, node: &Node) -> kube::Result<()> {
        let wanted = local_path::removals(node).filter(|(_, removal)| *removal == Removal::Wanted);
        let done: BTreeMap<String, &str> = wanted
            .map(|(volume, _)| (local_path::removal_key(volume), Removal::Done.as_str()))
            .collect_btree();
        if done.is_empty() {
            return Ok(());
        }

        let nodes: Api<Node> = Api::all(self.context.client.clone());
        let patch = Patch::Merge(json!({"metadata": {"annotations": done}}));
        nodes.patch(&self.script.name, &PatchParams::default(), &patch).await.map(drop)
    }

    fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.script.labels.clone();
        labels.insert("kubernetes.io/hostname".to_owned(), self.script.name.clone());
        labels.insert("kubernetes.io/os".to_owned(), "linux".to_owned());
        labels
    }

    async fn renew_lease(&self) -> kube::Result<()> {
        let leases: Api<Lease> = Api::namespaced(self.context.client.clone(), "kube-node-lease");
        let now = k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime(self.context.clock.now());
        let spec = json!({"holderIdentity": self.script.name, "leaseDurationSeconds": 40, "renewTime": now});
        let patch = Patch::Merge(json!({"spec": &spec}));

        match leases.patch(&self.script.name, &PatchParams::default(), &patch).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                let lease = json!({"metadata": {"name": self.script.name}, "spec": spec});
                leases.create(&PostParams::default(), &from_json(lease)).await.map(drop)
            }
            renewed => renewed.map(drop),
        }
    }
}

fn is_reported_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
