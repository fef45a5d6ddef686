//! The nodes that jobs have chosen for their volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::PersistentVolume;
use offload::Mutex;
use pod_rules::local_path::NODE;
use pod_rules::volume_record::Record;
use pod_rules::volumes::annotation;

use super::plan::claim_key;

/// The nodes to which volumes are going, from before their records say so.
#[derive(Default)]
pub struct Destinations {
    /// Held from reading the cluster until a [`Reservation`] is made, or two jobs would take the same capacity.
    pub deciding: tokio::sync::Mutex<()>,
    /// By PVC.
    nodes: Arc<Mutex<BTreeMap<ObjectKey, String>>>,
}

/// Until it is dropped, other jobs count the pods of its PVCs on their new node.
pub struct Reservation {
    nodes: Arc<Mutex<BTreeMap<ObjectKey, String>>>,
    claims: Vec<ObjectKey>,
}

impl Destinations {
    pub fn reserve(&self, namespace: &str, claims: &[String], node: &str) -> Reservation {
        let claims = Vec::from_iter(claims.iter().map(|claim| ObjectKey::new(namespace, claim)));
        self.nodes.lock().extend(claims.iter().map(|claim| (claim.clone(), node.to_owned())));
        Reservation { nodes: self.nodes.clone(), claims }
    }

    /// The node that a volume is going to, or else is on.
    pub fn node_of(&self, volume: &PersistentVolume) -> Option<String> {
        let reserved = claim_key(volume).and_then(|claim| self.nodes.lock().get(&claim).cloned());
        let recorded = || Some(Record::of(volume).ok()?.operation?.target?.node);
        reserved.or_else(recorded).or_else(|| annotation(&volume.metadata, NODE).map(str::to_owned))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.nodes.lock().retain(|claim, _| !self.claims.contains(claim));
    }
}
