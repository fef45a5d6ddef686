//! The local-path provisioner: node directories as PVs, for StorageClasses with the provisioner
//! `rancher.io/local-path`, as in k3s.
//!
//! Reads PVCs, PVs, StorageClasses and nodes, and is triggered by all of them. Writes PVs, PVCs (clearing a deleted
//! selected node; the resized capacity), Node annotations and events.
//!
//! It never touches a disk: the kubelet creates and removes the directories, as described in `pod_rules::local_path`.

mod plan;
mod size_checks;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Index, Informer};
use api_client::workqueue::{QueueKey, WorkQueue};
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use pod_rules::local_path::{
    PROVISIONER, Removal, awaits_removal_from, directory, is_local_path, reclaiming_node, removal_key,
    removals,
};
use pod_rules::size_enforcement;
use pod_rules::volumes::{self, annotation};
use serde_json::{Value, json};

use crate::Informers;
use crate::framework::api_errors::{is_already_exists, is_not_found};
use crate::framework::wiring::{self, Cache, Workers};
use plan::{ClaimStep, VolumeStep};
pub use plan::{DEFAULT_VOLUME_TYPE, VOLUME_TYPE, is_valid_node_path, plan_volume};

const WORKERS: usize = 4;

/// The default StorageClass, named as in k3s.
pub fn default_class() -> StorageClass {
    let default = ("storageclass.kubernetes.io/is-default-class".to_owned(), "true".to_owned());
    let volume_type = (DEFAULT_VOLUME_TYPE.to_owned(), "local".to_owned());
    StorageClass {
        metadata: ObjectMeta {
            name: Some("local-path".to_owned()),
            annotations: Some([default, volume_type].into()),
            ..ObjectMeta::default()
        },
        provisioner: PROVISIONER.to_owned(),
        reclaim_policy: Some("Delete".to_owned()),
        volume_binding_mode: Some("WaitForFirstConsumer".to_owned()),
        // A directory is limited only by its disk.
        allow_volume_expansion: Some(true),
        ..StorageClass::default()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Claim(ObjectKey),
    Volume(ObjectKey),
    /// The directories that a node is asked to check.
    SizeChecks(ObjectKey),
}

impl QueueKey for Key {
    fn namespace(&self) -> &str {
        let (Self::Claim(key) | Self::Volume(key) | Self::SizeChecks(key)) = self;
        &key.namespace
    }

    fn name(&self) -> &str {
        let (Self::Claim(key) | Self::Volume(key) | Self::SizeChecks(key)) = self;
        &key.name
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim(key) => write!(formatter, "claim {key}"),
            Self::Volume(key) => write!(formatter, "volume {key}"),
            Self::SizeChecks(key) => write!(formatter, "size checks of node {key}"),
        }
    }
}

struct Provisioner {
    client: kube::Client,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
    /// Nodes by the volumes in their removal annotations.
    nodes_by_removal: Index<Node>,
    /// Unbound PVCs by their selected node.
    pending_by_node: Index<PersistentVolumeClaim>,
    events: Recorder,
}

/// Starts the provisioner.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    let pending_by_node = informers
        .persistent_volume_claims
        .index(|claim| Vec::from_iter(awaited_node(claim).map(str::to_owned)));
    register_handlers(&queue, informers, pending_by_node.clone());

    let provisioner = Arc::new(Provisioner {
        client: context.client.clone(),
        claims: informers.persistent_volume_claims.clone(),
        volumes: informers.persistent_volumes.clone(),
        classes: informers.storage_classes.clone(),
        nodes: informers.nodes.clone(),
        nodes_by_removal: informers
            .nodes
            .index(|node| removals(node).map(|(volume, _)| volume.to_owned()).collect()),
        pending_by_node,
        events: Recorder::new(context, PROVISIONER, None),
    });

    let caches: [&dyn Cache; 4] = [
        &informers.persistent_volume_claims,
        &informers.persistent_volumes,
        &informers.storage_classes,
        &informers.nodes,
    ];
    let workers = Workers { name: "local-path", queue, count: WORKERS };
    wiring::run(context, workers, &caches, provisioner, |provisioner, key| async move {
        match key {
            Key::Claim(key) => provisioner.reconcile_claim(&key).await,
            Key::Volume(key) => provisioner.reconcile_volume(&key).await,
            Key::SizeChecks(key) => provisioner.reconcile_size_checks(&key).await,
        }
    });
}

/// The selected node of an unbound PVC.
fn awaited_node(claim: &PersistentVolumeClaim) -> Option<&str> {
    if volumes::is_bound(claim) { None } else { annotation(&claim.metadata, volumes::SELECTED_NODE) }
}

fn register_handlers(
    queue: &WorkQueue<Key>,
    informers: &Informers,
    pending_by_node: Index<PersistentVolumeClaim>,
) {
    let keys = queue.clone();
    informers.persistent_volume_claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
        if let Some(claim) = change.new {
            keys.add(Key::Claim(ObjectKey::of(&**claim)));
        }
        for node in [change.old, change.new].into_iter().flatten().filter_map(|claim| awaited_node(claim)) {
            keys.add(Key::SizeChecks(ObjectKey::new("", node)));
        }
    });

    // Parameters cannot be edited, so a class with a wrong one is created anew while its PVCs wait.
    let keys = queue.clone();
    let pending_by_class = informers.persistent_volume_claims.index(|claim: &PersistentVolumeClaim| {
        Vec::from_iter(awaited_node(claim).map(|_| volumes::class_of_claim(claim).to_owned()))
    });
    informers.storage_classes.on_change(move |change: Change<'_, StorageClass>| {
        for claim in &pending_by_class.get(change.latest().metadata.name.as_deref().unwrap_or_default()) {
            keys.add(Key::Claim(ObjectKey::of(&**claim)));
            if let Some(node) = awaited_node(claim) {
                keys.add(Key::SizeChecks(ObjectKey::new("", node)));
            }
        }
    });

    let keys = queue.clone();
    informers.persistent_volumes.on_change(move |change: Change<'_, PersistentVolume>| {
        let volume = change.latest();
        if is_local_path(volume) {
            keys.add(Key::Volume(ObjectKey::of(&**volume)));
            let claim_ref = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
            let claim =
                ObjectKey::new(claim_ref.namespace.unwrap_or_default(), claim_ref.name.unwrap_or_default());
            keys.add(Key::Claim(claim));
        }
    });

    let reclaimed_by_node = informers
        .persistent_volumes
        .index(|volume: &PersistentVolume| reclaiming_node(volume).map(str::to_owned).into_iter().collect());
    let keys = queue.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        if let (Some(old), Some(new)) = (change.old, change.new)
            && has_same_directory_and_removals(old, new)
            && has_same_size_checks(old, new)
        {
            return;
        }

        let node = change.latest();
        let name = node.metadata.name.as_deref().unwrap_or_default();
        keys.add(Key::SizeChecks(ObjectKey::new("", name)));
        for claim in &pending_by_node.get(name) {
            keys.add(Key::Claim(ObjectKey::of(&**claim)));
        }
        for volume in &reclaimed_by_node.get(name) {
            keys.add(Key::Volume(ObjectKey::of(&**volume)));
        }
        for (volume, _) in removals(node) {
            keys.add(Key::Volume(ObjectKey::new("", volume)));
        }
    });
}

fn has_same_directory_and_removals(old: &Node, new: &Node) -> bool {
    let old_volumes = removals(old).map(|(volume, _)| volume);
    let new_volumes = removals(new).map(|(volume, _)| volume);
    directory(old) == directory(new)
        && old_volumes.eq(new_volumes)
        && removals_done(old) == removals_done(new)
}

fn has_same_size_checks(old: &Node, new: &Node) -> bool {
    let is_unchanged = |key| annotation(&old.metadata, key) == annotation(&new.metadata, key);
    size_enforcement::keys(old).chain(size_enforcement::keys(new)).all(is_unchanged)
}

fn removals_done(node: &Node) -> usize {
    removals(node).filter(|(_, removal)| *removal == Removal::Done).count()
}

impl Provisioner {
    fn node(&self, name: Option<&str>) -> Option<Arc<Node>> {
        self.nodes.get(&ObjectKey::new("", name?))
    }

    async fn reconcile_claim(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(claim) = self.claims.get(key) else { return Ok(Next::Done) };
        let class = self.classes.get(&ObjectKey::new("", volumes::class_of_claim(&claim)));
        let volume =
            volumes::volume_name(&claim).and_then(|name| self.volumes.get(&ObjectKey::new("", name)));
        let node = self.node(annotation(&claim.metadata, volumes::SELECTED_NODE));

        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        let volumes_api: Api<PersistentVolume> = Api::all(self.client.clone());
        let parameters = PostParams::default();
        let report = |kind, reason, note: String| self.events.event(&reference(&*claim), kind, reason, note);
        let refuse = |why: &str| {
            let class = volumes::class_of_claim(&claim);
            let note = format!("failed to provision volume with StorageClass {class:?}: {why}");
            report(EventType::Warning, "ProvisioningFailed", note);
        };

        match plan::claim_step(&claim, class.as_deref(), volume.as_deref(), node.as_deref()) {
            ClaimStep::Nothing => {}
            ClaimStep::Provision(volume) => {
                let name = volume.metadata.name.as_deref().unwrap_or_default();
                match volumes_api.create(&parameters, &volume).await {
                    // Already created, and not yet observed.
                    Err(error) if is_already_exists(&error) => return Ok(Next::Done),
                    Err(error) => return Err(error),
                    Ok(_) => {}
                }

                if let Some(note) = class.as_deref().and_then(plan::ignored_parameters) {
                    report(EventType::Warning, "IgnoredParameters", note);
                }
                if class.zip(node).is_some_and(|(class, node)| plan::ignores_pattern(&class, &node)) {
                    let note = "pathPattern has no effect on a node with Skiff 0.5".to_owned();
                    report(EventType::Warning, "IgnoredParameters", note);
                }
                let note = format!("Successfully provisioned volume {name}");
                report(EventType::Normal, "ProvisioningSucceeded", note);
            }
            ClaimStep::Refuse(why) => refuse(why),
            ClaimStep::RefusePattern(why) => refuse(&why.to_string()),
            ClaimStep::RefuseUnenforceable(why) => refuse(&why),
            ClaimStep::ClearSelectedNode(node) => {
                // The cache may be older than the scheduler's. The node requeues the PVC when it reaches the cache.
                if Api::<Node>::all(self.client.clone()).get_opt(&node).await?.is_some() {
                    return Ok(Next::Done);
                }

                let mut changed = (*claim).clone();
                changed.metadata.annotations.get_or_insert_default().remove(volumes::SELECTED_NODE);
                claims.replace(&key.name, &parameters, &changed).await?;
            }
            ClaimStep::ExpandVolume(larger) => {
                let name = larger.metadata.name.as_deref().unwrap_or_default();
                volumes_api.replace(name, &parameters, &larger).await?;
            }
            ClaimStep::RecordExpansion(grown) => {
                claims.replace_status(&key.name, &parameters, &grown).await?;
                report(EventType::Normal, "VolumeResizeSuccessful", "Resize volume succeeded".to_owned());
            }
        }
        Ok(Next::Done)
    }

    async fn reconcile_volume(&self, key: &ObjectKey) -> kube::Result<Next> {
        for node in self.nodes_by_removal.get(&key.name) {
            self.clear_unfounded_removals(&node).await?;
        }

        let Some(volume) = self.volumes.get(key) else { return Ok(Next::Done) };
        if reclaiming_node(&volume).is_some_and(|node| self.nodes.is_unreadable(&ObjectKey::new("", node))) {
            return Ok(Next::After(api_client::informer::UNREADABLE_RECHECK));
        }

        let node = self.node(reclaiming_node(&volume));
        let api: Api<PersistentVolume> = Api::all(self.client.clone());
        let result = match plan::volume_step(&volume, node.as_deref()) {
            VolumeStep::Nothing => Ok(()),
            VolumeStep::RequestRemoval(node) => {
                self.annotate_node(&node, json!({removal_key(&key.name): Removal::Wanted.as_str()})).await
            }
            VolumeStep::Delete => {
                let preconditions =
                    Preconditions { uid: volume.metadata.uid.clone(), resource_version: None };
                api.delete(&key.name, &DeleteParams::default().preconditions(preconditions)).await
            }
            VolumeStep::RemoveFinalizer => {
                let mut changed = (*volume).clone();
                changed.metadata.finalizers.get_or_insert_default().retain(|one| one != plan::FINALIZER);
                api.replace(&key.name, &PostParams::default(), &changed).await.map(drop)
            }
        };

        match result {
            Err(error) if !is_not_found(&error) => Err(error),
            Ok(()) | Err(_) => Ok(Next::Done),
        }
    }

    /// Asks a node to check the directories of its pending PVCs whose size is to be enforced, and no others.
    async fn reconcile_size_checks(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(node) = self.nodes.get(key) else { return Ok(Next::Done) };
        let mut wanted = BTreeSet::new();
        for claim in &self.pending_by_node.get(&key.name) {
            if let Some(class) = self.classes.get(&ObjectKey::new("", volumes::class_of_claim(claim))) {
                wanted.extend(plan::directory_to_check(&class, &node).map(str::to_owned));
            }
        }

        let changes = size_checks::annotation_changes(&node, &wanted);
        if changes.is_empty() {
            return Ok(Next::Done);
        }
        match self.annotate_node(&key.name, changes.into()).await {
            Err(error) if !is_not_found(&error) => Err(error),
            Ok(()) | Err(_) => Ok(Next::Done),
        }
    }

    /// Clears the removal annotations that no PV accounts for: those of deleted PVs, and those that somebody else wrote,
    /// which would count against the node's limit of pending removals.
    async fn clear_unfounded_removals(&self, node: &Node) -> kube::Result<()> {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let mut cleared = serde_json::Map::new();
        for (volume, _) in removals(node) {
            let stored = self.volumes.get(&ObjectKey::new("", volume));
            if !stored.is_some_and(|stored| awaits_removal_from(&stored, name)) {
                cleared.insert(removal_key(volume), Value::Null);
            }
        }
        if cleared.is_empty() {
            return Ok(());
        }

        match self.annotate_node(name, cleared.into()).await {
            Err(error) if is_not_found(&error) => Ok(()),
            result => result,
        }
    }

    async fn annotate_node(&self, node: &str, annotations: Value) -> kube::Result<()> {
        let patch = json!({"metadata": {"annotations": annotations}});
        let api: Api<Node> = Api::all(self.client.clone());
        api.patch(node, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }
}
