//! Where a restore or a move puts a volume.

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_client::{Api, ObjectKey};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use pod_rules::local_path::{self, directory_name};
use pod_rules::volume_record::Place;
use pod_rules::volume_status::{Action, Request};
use pod_rules::volumes;

use super::environment::Environment;
use super::job::{Job, Objects};
use super::state::{NO_NODE, set_place};
use crate::protocol::{describe_error, place_of};

/// Each restore keeps a whole copy, which no quota counts.
const MAX_LEFTOVERS: usize = 5;

/// Creates the PV of a PVC that a restore is to fill. It is held from the start, so no pod gets it empty. The inner error is a refusal.
pub async fn create_volume(
    environment: &Environment,
    claim: &PersistentVolumeClaim,
    request: &Request,
) -> Result<Result<(), String>> {
    let client = &environment.context.client;
    let class_name = volumes::class_of_claim(claim);
    let class = if class_name.is_empty() {
        None
    } else {
        Api::<StorageClass>::all(client.clone()).get_opt(class_name).await?
    };

    let planned = environment.backup_settings().and_then(|_| {
        let class = class.with_context(|| format!("StorageClass {class_name:?} does not exist"))?;
        let node = match (&request.to, environment.nodes.list().as_slice()) {
            (Some(name), _) => environment.ready_node(name)?,
            (None, [only]) => only.clone(),
            (None, _) => bail!("choose the new volume's node with --to"),
        };
        plan_held_volume(claim, &class, &node)
    });
    let volume = match planned {
        Ok(volume) => volume,
        Err(refusal) => return Ok(Err(describe_error(&refusal))),
    };

    match Api::all(client.clone()).create(&PostParams::default(), &volume).await {
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(Ok(())),
        created => Ok(Ok(created.map(drop)?)),
    }
}

fn plan_held_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> Result<PersistentVolume> {
    let mut volume = controllers::local_path::plan_volume(claim, class, node).map_err(anyhow::Error::msg)?;
    let name = volumes::volume_name(claim).unwrap_or_default();
    let place = place_like(&volume, name, &ObjectKey::of(claim))?;

    volume.metadata.name = Some(name.to_owned());
    set_place(&mut volume, &place, NO_NODE);
    Ok(volume)
}

/// Where the provisioner has put `planned`, but under the name of another PV.
fn place_like(planned: &PersistentVolume, name: &str, claim: &ObjectKey) -> Result<Place> {
    let Place { node, path } = place_of(planned)?;
    let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
    Ok(Place { node, path: format!("{parent}/{}", directory_name(name, &claim.namespace, &claim.name)) })
}

impl Job {
    pub async fn choose_target(&self, objects: &Objects, request: &Request) -> Result<(Arc<Node>, Place)> {
        let Objects { volume, record, claim, place } = objects;
        ensure!(claim.metadata.deletion_timestamp.is_none(), "the PVC is being deleted");
        ensure!(volume.metadata.deletion_timestamp.is_none(), "the PersistentVolume is being deleted");
        ensure!(
            record.leftovers.len() < MAX_LEFTOVERS,
            "the volume has {MAX_LEFTOVERS} other copies; remove them with `skiff volume discard`"
        );

        let name = request.to.as_deref().unwrap_or(&place.node);
        if name == place.node {
            ensure!(request.action != Action::Move, "the volume is on node {name} already");
            let node = self
                .environment
                .ready_node(name)
                .map_err(|error| anyhow!("{error}; choose another with --to"))?;
            return Ok((node, place.clone()));
        }

        // The provisioner knows the class's directory, and whether the node can enforce its sizes.
        let node = self.environment.ready_node(name)?;
        let class = match volumes::class_of_volume(volume) {
            "" => None,
            class => Api::<StorageClass>::all(self.client().clone()).get_opt(class).await?,
        };
        let class = class.filter(|class| class.provisioner == local_path::PROVISIONER);
        let class = class.unwrap_or_else(controllers::local_path::default_class);
        let planned =
            controllers::local_path::plan_volume(claim, &class, &node).map_err(anyhow::Error::msg)?;
        Ok((node, place_like(&planned, &self.volume, &self.claim)?))
    }
}
