//! The node status manager, when others change or delete its Node.

use api_client::freshness::Freshness;

use super::*;
use crate::node::NodeStatusManager;

const NODE: &str = "nodes/node-1";
const LEASE: &str = "namespaces/kube-node-lease/leases/node-1";

impl Node {
    fn start_status_manager(&self) {
        let config = Config::new("node-1", self._data.path());
        let health = watch::Sender::new(RuntimeHealth::Up);
        let devices = watch::Sender::default();
        let volumes = watch::Sender::default();
        let manager = NodeStatusManager {
            last_renewal: Default::default(),
            context: self.context.clone(),
            config,
            addresses: Vec::new(),
            memory_ceiling: u64::MAX,
            runtime: self.runtime.clone(),
            health: health.subscribe(),
            imported: None,
            events: EventRecorder::new(&self.context, "node-1", None),
            pressure: self.pressure.subscribe(),
            shutting_down: self.shutting_down.subscribe(),
            devices: devices.subscribe(),
            volumes: volumes.subscribe(),
            pod_cidrs: watch::Sender::default(),
            own_node: crate::node::informer(&self.context, "node-1"),
            status_computed_at: watch::Sender::new(self.begun),
            written: Freshness::default(),
        };
        self.context.tasks.spawn(async move {
            // The manager runs as long as these do.
            let _senders = (health, devices, volumes);
            manager.run().await;
        });
    }

    async fn change_node(&self, change: impl FnOnce(&mut Value)) {
        let mut node = self.api.get(NODE).expect("a Node");
        change(&mut node);
        self.api.put(NODE, node);
        tokio::time::sleep(Duration::from_secs(30)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn reboots_and_cordons_are_reported_and_the_platform_labels_restored() {
    let node = Node::idle();
    node.change_node(|node| node["status"]["nodeInfo"] = json!({"bootID": "earlier"})).await;
    node.start_status_manager();
    for unschedulable in [false, true, false] {
        node.change_node(|node| node["spec"]["unschedulable"] = json!(unschedulable)).await;
    }
    for reason in ["Rebooted", "NodeNotSchedulable", "NodeSchedulable"] {
        assert_eq!(node.events(reason).len(), 1, "{reason}");
    }
    node.change_node(|node| node["metadata"]["labels"] = json!({})).await;
    assert_eq!(node.api.get(NODE).expect("a Node")["metadata"]["labels"]["kubernetes.io/os"], "linux");
}

#[tokio::test(start_paused = true)]
async fn the_lease_belongs_to_the_node_that_exists_now() {
    let node = Node::idle();
    node.start_status_manager();
    tokio::time::sleep(Duration::from_secs(30)).await;
    node.change_node(|node| node["metadata"]["uid"] = json!("successor")).await;
    // As the garbage collector does.
    node.api.delete_pod(LEASE, 0);
    let owner = |lease: Option<&Value>| lease?.pointer("/metadata/ownerReferences/0/uid").cloned();
    assert_eq!(node.api.until(LEASE, "created again", owner).await, "successor");
}
