//! Where a Job with cluster-admin may run. Its node can read the token and the values, so that is a server, which has them
//! anyway, or a node that an administrator has labelled.

use std::collections::BTreeSet;

use anyhow::Result;
use api_machinery::value_ext::ValueExt;
use pod_rules::helm::{CONTROL_PLANE_LABEL, NODE_LABEL};
use serde_json::{Value, json};

use crate::api::ObjectClient;

/// Taints that say a node cannot run a pod now. All others only reserve it for certain workloads.
const STATE_TAINT_PREFIXES: [&str; 5] = [
    "node.kubernetes.io/",
    "node.cloudprovider.kubernetes.io/",
    "node.cilium.io/agent-not-ready",
    "karpenter.sh/disrupted",
    "ToBeDeletedByClusterAutoscaler",
];
const MAX_TOLERATIONS: usize = 100;

/// What a Job needs to know of the nodes on which it may run.
#[derive(Default)]
pub(super) struct TrustedNodes {
    /// At least one exists and is not cordoned.
    pub are_schedulable: bool,
    /// A Job has nowhere else to go, so it tolerates these. A toleration of all taints would also lead it to a server that is down.
    taint_keys: BTreeSet<String>,
}

impl TrustedNodes {
    pub async fn read(client: &ObjectClient) -> Result<Self> {
        let mut nodes = Self::default();
        for labels in [format!("{CONTROL_PLANE_LABEL},!{NODE_LABEL}"), format!("{NODE_LABEL}=true")] {
            let mut pages = client.pages("/api/v1/nodes", &labels);
            while let Some(page) = pages.next().await? {
                page.iter().for_each(|node| nodes.add(node));
            }
        }
        Ok(nodes)
    }

    fn add(&mut self, node: &Value) {
        self.are_schedulable |= node["spec"]["unschedulable"] != true;
        for taint in node.array_at("/spec/taints") {
            let key = taint.str_field("key");
            let is_state = STATE_TAINT_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
            if !is_state && self.taint_keys.len() < MAX_TOLERATIONS {
                self.taint_keys.insert(key.to_owned());
            }
        }
    }

    /// Keeps a pod on these nodes.
    pub fn confine(&self, pod_spec: &mut Value) {
        let servers = json!([
            {"key": CONTROL_PLANE_LABEL, "operator": "Exists"},
            {"key": NODE_LABEL, "operator": "DoesNotExist"},
        ]);
        let labelled_nodes = json!([{"key": NODE_LABEL, "operator": "In", "values": ["true"]}]);
        pod_spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] = json!({"nodeSelectorTerms": [{"matchExpressions": servers}, {"matchExpressions": labelled_nodes}]});

        let mut tolerations = pod_spec.array_field("tolerations").to_vec();
        for key in self.untolerated_keys(pod_spec) {
            tolerations.push(json!({"key": key, "operator": "Exists"}));
        }
        pod_spec["tolerations"] = tolerations.into();
    }

    /// Whether a taint was added after this pod spec was written.
    pub fn have_new_taints(&self, pod_spec: &Value) -> bool {
        !self.untolerated_keys(pod_spec).is_empty()
    }

    fn untolerated_keys(&self, pod_spec: &Value) -> Vec<&str> {
        let tolerations = pod_spec.array_field("tolerations");
        let keys = self.taint_keys.iter().map(String::as_str);
        keys.filter(|key| !tolerations.iter().any(|toleration| toleration["key"] == *key)).collect()
    }
}
