//! Writes a PV together with its record.

use anyhow::{Context as _, Result};
use api_client::Api;
use api_client::errors::is_conflict;
use k8s_openapi::api::core::v1::{
    NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume, VolumeNodeAffinity,
};
use kube::api::PostParams;
use pod_rules::volume_record::{Operation, RECORD, Record};

/// Keeps a PV while it has other directories than its own, which nothing else would remove.
const FINALIZER: &str = "volume.skiff.dev/copies";
const MAX_CONFLICTS: usize = 10;
pub const HOSTNAME: &str = "kubernetes.io/hostname";

/// As the provisioner writes it.
pub fn affinity_to(hostname: &str) -> VolumeNodeAffinity {
    let requirement = NodeSelectorRequirement {
        key: HOSTNAME.to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![hostname.to_owned()]),
    };
    let term = NodeSelectorTerm { match_expressions: Some(vec![requirement]), match_fields: None };
    VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: vec![term] }) }
}

/// The operation of a record, if it still is this one. A server that has lost its Lease may not have noticed yet.
pub fn own_operation<'a>(record: &'a mut Record, id: &str) -> Result<&'a mut Operation> {
    record.operation.as_mut().filter(|operation| operation.id == id).context("another server has taken over")
}

pub type Change<'a> = &'a (dyn Fn(&mut PersistentVolume, &mut Record) -> Result<()> + Sync);

/// Applies `change` to the PV as it is now, and returns the result.
pub async fn update(
    client: &kube::Client,
    name: &str,
    change: Change<'_>,
) -> Result<(PersistentVolume, Record)> {
    let api = Api::<PersistentVolume>::all(client.clone());
    let mut conflicts = 0;
    loop {
        let mut volume = api.get(name).await?;
        let mut record = Record::of(&volume)?;
        change(&mut volume, &mut record)?;
        volume.metadata.annotations.get_or_insert_default().insert(RECORD.to_owned(), record.encode());

        let has_copies = record.nodes().next().is_some();
        let is_deleting = volume.metadata.deletion_timestamp.is_some();
        let finalizers = volume.metadata.finalizers.get_or_insert_default();
        if !has_copies {
            finalizers.retain(|finalizer| finalizer != FINALIZER);
        } else if !is_deleting && !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
            finalizers.push(FINALIZER.to_owned());
        }

        match api.replace(name, &PostParams::default(), &volume).await {
            Err(error) if is_conflict(&error) && conflicts < MAX_CONFLICTS => conflicts += 1,
            written => return Ok((written?, record)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_finalizer_is_that_of_format_1() {
        let fixture = include_str!("../../../../testing/e2e/fixtures/volumes/tracked-volume.json");
        let volume: PersistentVolume = serde_json::from_str(fixture).unwrap();

        assert!(volume.metadata.finalizers.unwrap().iter().any(|finalizer| finalizer == FINALIZER));
    }
}
