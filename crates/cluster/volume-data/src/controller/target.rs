//! Where a restore or a move puts a volume.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_client::{Api, ObjectKey};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use pod_rules::local_path::{self, directory_name};
use pod_rules::node_status::is_ready;
use pod_rules::volume_data::reported_loss;
use pod_rules::volume_record::Place;
use pod_rules::volume_status::{Action, Request};
use pod_rules::volume_usage::used_bytes;
use pod_rules::{taints, volumes};
use small_code::StableSort as _;

use super::destinations::Reservation;
use super::environment::Environment;
use super::forecast::{Departure, Forecast, unless_forced};
use super::job::{Job, Objects};
use super::placement::{Placement, Refusal};
use super::pods::is_cordoned;
use super::session::Session;
use super::state::{NO_NODE, is_held, set_place};
use super::successors::{Change, name};
use crate::protocol::{Step, describe_error, place_of};

/// Each restore keeps a whole copy, which no quota counts.
const MAX_LEFTOVERS: usize = 5;
/// Other choices wait for a node's answer about its space.
const SPACE_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a volume goes, and with which others.
pub struct Route {
    pub node: Arc<Node>,
    pub target: Place,
    /// For checking its pods again.
    pub departure: Departure,
    /// The pods' other PVCs that are not on the node, and so keep them from starting there.
    pub left_behind: Vec<String>,
    _reservation: Reservation,
}

/// A volume for which a node is chosen.
struct Cargo<'a> {
    /// The PV's name.
    volume: &'a str,
    bytes: u64,
    /// Its directory on a node, unless that cannot have it.
    place_on: &'a (dyn Fn(&Node) -> Result<Place> + Sync),
}

/// Creates the PV of a PVC that a restore is to fill. It is held from the start, so no pod gets it empty. The inner error is a refusal.
pub async fn create_volume(
    environment: &Environment,
    claim: &PersistentVolumeClaim,
    request: &Request,
) -> Result<Result<(), String>> {
    let client = &environment.context.client;
    let (all_volumes, volume_name) =
        (Api::all(client.clone()), volumes::volume_name(claim).unwrap_or_default());
    // The cache may lag, and the node is chosen only once.
    if all_volumes.get_opt(volume_name).await?.is_some() {
        return Ok(Ok(()));
    }

    let planning = async {
        environment.backup_settings()?;
        let class = read_class(client, volumes::class_of_claim(claim)).await?;
        let class = class
            .with_context(|| format!("StorageClass {:?} does not exist", volumes::class_of_claim(claim)))?;
        if let Some(name) = &request.to {
            return plan_held_volume(claim, &class, &*environment.ready_node(name)?);
        }

        let ObjectKey { namespace, name } = ObjectKey::of(claim);
        let change = Change { leaves_node: true, is_serving: false };
        let (claims, from) = (vec![name], String::new());
        let departure =
            Departure { namespace, claims, takes_others: false, from, change, is_forced: request.force };
        let forecast = Forecast::of(environment, departure).await?;

        // Its backup's size is not known before the repository is opened, after which the node checks its space.
        let place_on = |node: &Node| place_of(&plan_held_volume(claim, &class, node)?);
        let cargo = Cargo { volume: volume_name, bytes: 0, place_on: &place_on };
        plan_held_volume(claim, &class, &*choose_node(environment, &forecast, &cargo).await?)
    };
    let volume = match planning.await {
        Ok(volume) => volume,
        Err(error) if error.is::<kube::Error>() => return Err(error),
        Err(refusal) => return Ok(Err(describe_error(&refusal))),
    };

    match all_volumes.create(&PostParams::default(), &volume).await {
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(Ok(())),
        created => Ok(Ok(created.map(drop)?)),
    }
}

async fn read_class(client: &kube::Client, name: &str) -> kube::Result<Option<StorageClass>> {
    if name.is_empty() { Ok(None) } else { Api::all(client.clone()).get_opt(name).await }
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

/// The ready nodes other than the volume's own, the best first.
fn rank_nodes(environment: &Environment, forecast: &Forecast) -> Vec<Arc<Node>> {
    let destinations = &environment.destinations;
    let homes = Vec::from_iter(forecast.others.iter().filter_map(|(_, volume)| destinations.node_of(volume)));
    let mut counts = BTreeMap::<String, usize>::new();
    for node in environment.volumes.list().iter().filter_map(|volume| destinations.node_of(volume)) {
        *counts.entry(node).or_default() += 1;
    }

    let mut nodes = environment.nodes.list();
    nodes.retain(|node| is_ready(node) && name(&node.metadata) != forecast.departure.from);
    nodes.stable_sort_by_key(|node| {
        let name = name(&node.metadata).to_owned();
        // If the volume has no pod now, its next most likely tolerates nothing.
        let mut node_taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let is_tainted = node_taints.any(|taint| taint.effect != taints::PREFER_NO_SCHEDULE);
        (!homes.contains(&name), is_tainted, counts.get(&name).copied(), name)
    });
    nodes
}

/// The best node on which the pods fit and that has the space. As a pod's events do, the error names no node.
async fn choose_node(environment: &Environment, forecast: &Forecast, cargo: &Cargo<'_>) -> Result<Arc<Node>> {
    let nodes = rank_nodes(environment, forecast);
    ensure!(!nodes.is_empty(), "no other node is ready");
    let mut placement = Placement::read(environment, forecast).await?;

    let mut reasons = BTreeMap::<String, usize>::new();
    let mut fallback = None;
    for node in nodes {
        let reason = match (cargo.place_on)(&node) {
            Err(error) => error.to_string(),
            Ok(place) => {
                fallback.get_or_insert_with(|| node.clone());
                match placement.check(&place.node) {
                    Err(Refusal { pod, misfit }) => format!("{pod} cannot run there: {misfit}"),
                    Ok(()) if is_cordoned(&node) && environment.nodes.list().len() > 1 => {
                        "cordoned".to_owned()
                    }
                    Ok(()) => match check_space(environment, cargo, place).await {
                        Ok(()) => return Ok(node),
                        Err(reason) => reason.to_owned(),
                    },
                }
            }
        };
        *reasons.entry(reason).or_default() += 1;
    }

    if let (true, Some(node)) = (forecast.departure.is_forced, fallback) {
        return Ok(node);
    }
    let describe = |(reason, count): (String, usize)| match count {
        1 => format!("one node: {reason}"),
        _ => format!("{count} nodes: {reason}"),
    };
    bail!("no node can take the volume; {}", Vec::from_iter(reasons.into_iter().map(describe)).join("; "))
}

async fn check_space(environment: &Environment, cargo: &Cargo<'_>, place: Place) -> Result<(), &'static str> {
    if cargo.bytes == 0 {
        return Ok(());
    }

    let asking = async {
        let opening =
            Session::open(&environment.context.client, &place.node, cargo.volume, "", Arc::default());
        let mut session =
            opening.await.inspect_err(|error| tracing::warn!(%error, "passing over a node")).ok()?;
        Some(session.call(Step::MeasureSpace { path: place.path }).await)
    };
    match tokio::time::timeout(SPACE_TIMEOUT, asking).await {
        Err(_) | Ok(None) => Err("not reachable"),
        Ok(Some(Ok(reply))) if reply.bytes < cargo.bytes => Err("too little free space"),
        Ok(Some(Ok(_))) => Ok(()),
        // For 0.5: its agents do not know the step. Every node checks its space before it takes a copy.
        Ok(Some(Err(error))) => {
            tracing::info!(node = place.node, %error, "a node does not tell its free space");
            Ok(())
        }
    }
}

/// Refuses a node on which the pods could not run, unless the request is forced.
pub async fn check_node(environment: &Environment, forecast: &Forecast, node: &str) -> Result<()> {
    let checked = Placement::read(environment, forecast).await?.check(node);
    let describe = |Refusal { pod, misfit }| anyhow!("{pod} cannot run on node {node}: {misfit}");
    unless_forced(forecast.departure.is_forced, checked.map_err(describe))
}

pub fn check_volume(Objects { volume, record, claim, .. }: &Objects) -> Result<()> {
    ensure!(claim.metadata.deletion_timestamp.is_none(), "the PVC is being deleted");
    ensure!(volume.metadata.deletion_timestamp.is_none(), "the PersistentVolume is being deleted");
    ensure!(
        record.leftovers.len() < MAX_LEFTOVERS,
        "the volume has {MAX_LEFTOVERS} other copies; remove them with `skiff volume discard`"
    );
    Ok(())
}

impl Job {
    /// Chooses the node, unless the request or an interrupted operation names it, and checks that the pods survive.
    pub async fn plan_route(&self, objects: &Objects, request: &Request) -> Result<Route> {
        let environment = &*self.environment;
        let recorded = objects.record.operation.as_ref().and_then(|operation| operation.target.clone());
        let named = match &recorded {
            Some(target) => Some(environment.ready_node(&target.node)?),
            None => self.named_node(objects, request)?,
        };
        let forecast = Forecast::of(environment, self.departure(objects, request, named.as_deref())).await?;
        let class = self.read_own_class(objects).await?;
        let place_on = |node: &Node| self.place_on(objects, &class, node);

        let _deciding = environment.destinations.deciding.lock().await;
        let node = match named {
            Some(node) => {
                check_node(environment, &forecast, name(&node.metadata)).await?;
                node
            }
            None => {
                let bytes = self.estimate_bytes(objects, request, &forecast);
                choose_node(
                    environment,
                    &forecast,
                    &Cargo { volume: &self.volume, bytes, place_on: &place_on },
                )
                .await?
            }
        };
        let target = recorded.map_or_else(|| place_on(&node), Ok)?;

        let Forecast { departure, others, .. } = forecast;
        let is_elsewhere = |volume| environment.destinations.node_of(volume).as_ref() != Some(&target.node);
        let left_behind =
            others.iter().filter(|(_, volume)| is_elsewhere(volume)).map(|(claim, _)| claim.clone());
        Ok(Route {
            left_behind: left_behind.collect(),
            _reservation: environment.destinations.reserve(
                &departure.namespace,
                &departure.claims,
                &target.node,
            ),
            departure: Departure { takes_others: false, ..departure },
            node,
            target,
        })
    }

    /// `None` if the server is to choose.
    fn named_node(&self, objects: &Objects, request: &Request) -> Result<Option<Arc<Node>>> {
        check_volume(objects)?;
        let own = &objects.place.node;
        if request.action == Action::Move {
            ensure!(request.to.as_ref() != Some(own), "the volume is on node {own} already");
            self.environment
                .ready_node(own)
                .map_err(|error| anyhow!("{error}; if it is lost, use `skiff volume restore --to`"))?;
        }

        match (&request.to, self.environment.ready_node(own)) {
            (Some(other), _) if other != own => self.environment.ready_node(other).map(Some),
            (None, _) if request.action == Action::Move => Ok(None),
            (_, Ok(node)) => Ok(Some(node)),
            // A node that is not ready may only be restarting, and has newer data than any backup.
            (None, Err(_)) if request.if_missing || self.environment.node(own).is_none() => Ok(None),
            (_, Err(error)) => bail!("{error}; choose another with --to"),
        }
    }

    fn departure(&self, objects: &Objects, request: &Request, target: Option<&Node>) -> Departure {
        let from = objects.place.node.clone();
        // Only the PV of a new PVC is held before its job begins.
        let is_new = is_held(&objects.volume);
        let has_data = !is_new && !request.if_missing && reported_loss(&objects.claim).is_none();
        let change = Change {
            leaves_node: is_new || target.is_none_or(|node| name(&node.metadata) != from),
            is_serving: has_data && self.environment.is_node_ready(&from),
        };

        // For 0.5: its manual has a pod's volumes moved one by one, the first with both flags.
        let is_alone = request.force && request.to.is_some();
        Departure {
            namespace: self.claim.namespace.clone(),
            claims: vec![self.claim.name.clone()],
            takes_others: request.action == Action::Move && !is_alone,
            from,
            change,
            is_forced: request.force,
        }
    }

    /// What the target needs, as far as that is known before the operation begins.
    fn estimate_bytes(&self, objects: &Objects, request: &Request, forecast: &Forecast) -> u64 {
        if request.action == Action::Restore {
            let wanted = request.backup.as_deref().filter(|id| *id != "latest").unwrap_or_default();
            let mut backups = objects.record.backups.iter();
            let backup =
                backups.rfind(|backup| backup.id.starts_with(wanted) || wanted.starts_with(&backup.id));
            return backup.map_or(0, |backup| backup.bytes);
        }

        let Some(node) = self.environment.node(&objects.place.node) else { return 0 };
        let claims = forecast.departure.claims.iter().filter_map(|claim| forecast.tenants.claim(claim));
        claims
            .filter_map(|claim| used_bytes(&node, volumes::volume_name(claim)?))
            .fold(0, u64::saturating_add)
    }

    pub async fn read_own_class(&self, objects: &Objects) -> Result<StorageClass> {
        let class = read_class(self.client(), volumes::class_of_volume(&objects.volume)).await?;
        let class = class.filter(|class| class.provisioner == local_path::PROVISIONER);
        Ok(class.unwrap_or_else(controllers::local_path::default_class))
    }

    /// The volume's directory on a node.
    pub fn place_on(&self, objects: &Objects, class: &StorageClass, node: &Node) -> Result<Place> {
        if name(&node.metadata) == objects.place.node {
            return Ok(objects.place.clone());
        }

        // The provisioner knows the class's directory, and whether the node can enforce its sizes.
        let planned =
            controllers::local_path::plan_volume(&objects.claim, class, node).map_err(anyhow::Error::msg)?;
        place_like(&planned, &self.volume, &self.claim)
    }
}
