//! Asks the scheduler's filters whether a volume's pods could run on a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use api_client::api::Object;
use api_client::{Api, ObjectKey};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, VolumeAttachment};
use pod_rules::local_path::has_movable_data;
use pod_rules::partial::PartialPod;
use pod_rules::resource_claims;
use pod_rules::status::{is_active, node_name};
use pod_rules::volumes::pvcs_of;
use scheduler::cache::SchedulerCache;
use scheduler::trial::{self, Listed, Misfit, Newcomer};

use super::environment::Environment;
use super::forecast::{Forecast, list};
use super::plan::claim_key;
use super::successors::{Tenants, name};

/// The cluster without the pods of some volumes, and those that are to take their place.
pub struct Placement {
    cache: SchedulerCache,
    /// With their labels.
    together: Vec<(String, Newcomer)>,
    occasional: Vec<(String, Newcomer)>,
}

/// A pod, by its label, and why it does not fit.
pub struct Refusal {
    pub pod: String,
    pub misfit: Misfit,
}

async fn list_all<K: Object<DynamicType = ()>>(client: &kube::Client) -> kube::Result<Vec<Arc<K>>> {
    Ok(list(Api::<K>::all(client.clone())).await?.into_iter().map(Arc::new).collect())
}

impl Placement {
    pub async fn read(environment: &Environment, forecast: &Forecast) -> Result<Placement> {
        let Forecast { departure, tenants, successors, others, .. } = forecast;
        let (mut together, mut occasional) = (Vec::new(), Vec::new());
        if successors.is_empty() {
            return Ok(Placement { cache: SchedulerCache::default(), together, occasional });
        }
        let mut cache =
            read_cache(environment, tenants, &departure.namespace, &departure.claims, &departure.from)
                .await?;

        for successor in successors {
            // A PVC that does not exist yet will be created for whichever node the pod gets.
            let is_anywhere = |claim: &str| {
                departure
                    .claims
                    .iter()
                    .chain(others.iter().map(|(other, _)| other))
                    .any(|known| known == claim)
                    || tenants.claim(claim).is_none()
                    || (successor.replaces.is_some() && is_ephemeral_of(&successor.pod, claim))
            };
            let mut pod = PartialPod::try_from(&successor.pod)?;
            generate_device_claims(&environment.context.client, &mut cache, &mut pod).await?;

            let newcomer = Newcomer::new(pod, &environment.config.profiles, &is_anywhere);
            let group = if successor.is_occasional { &mut occasional } else { &mut together };
            group.push((successor.label.clone(), newcomer));
        }
        Ok(Placement { cache, together, occasional })
    }

    pub fn check(&mut self, node: &str) -> Result<(), Refusal> {
        let refusal = |pod: &String, misfit| Refusal { pod: pod.clone(), misfit };
        let together = Vec::from_iter(self.together.iter().map(|(_, pod)| pod));
        trial::fit_together(&mut self.cache, &together, node)
            .map_err(|(index, misfit)| refusal(&self.together[index].0, misfit))?;

        // It may need the others beside it, or only run while they do not.
        for (label, pod) in &self.occasional {
            if let Err((_, misfit)) = trial::fit_together(&mut self.cache, &[pod], node)
                && trial::fit_together(&mut self.cache, &[&together[..], &[pod]].concat(), node).is_err()
            {
                return Err(refusal(label, misfit));
            }
        }
        Ok(())
    }
}

fn is_ephemeral_of(pod: &Pod, claim: &str) -> bool {
    pvcs_of(pod).iter().any(|used| used.ephemeral && used.claim == claim)
}

/// The cluster as it will be once all restores and moves have ended, without the pods that have these PVCs on `node` or wait for them.
pub async fn read_cache(
    environment: &Environment,
    tenants: &Tenants,
    namespace: &str,
    claims: &[String],
    node: &str,
) -> Result<SchedulerCache> {
    let client = &environment.context.client;
    let all_volumes = list_all::<PersistentVolume>(client).await?;
    let (nodes, namespaces, classes) =
        (list_all(client).await?, list_all(client).await?, list_all(client).await?);
    let listed = Listed {
        nodes: &nodes,
        namespaces: &namespaces,
        claims: &tenants.claims,
        volumes: &all_volumes,
        classes: &classes,
    };
    let mut cache = listed.to_cache();
    read_drivers(client, &mut cache).await?;

    let is_own = |pod: &PartialPod| {
        pod.metadata.namespace.as_deref() == Some(namespace)
            && [node, ""].contains(&node_name(pod))
            && pvcs_of(pod).iter().any(|used| claims.contains(&used.claim))
    };
    let (own, mut pods): (Vec<_>, Vec<_>) =
        list(Api::all(client.clone())).await?.into_iter().partition(is_own);
    for pod in &pods {
        trial::add_pod(&mut cache, pod);
    }
    read_devices(client, &mut cache, &own).await?;

    let mut homes = BTreeMap::new();
    for volume in all_volumes.iter().filter(|volume| has_movable_data(volume)) {
        // A released one names an earlier PVC.
        if volume.status.as_ref().is_none_or(|status| status.phase.as_deref() != Some("Released")) {
            let home =
                environment.destinations.node_of(volume).filter(|home| environment.is_node_ready(home));
            homes.extend(claim_key(volume).zip(home));
        }
    }
    for pod in tenants.absent_members(claims) {
        pods.push(PartialPod::try_from(&pod)?);
    }
    for pod in pods.into_iter().filter(is_active) {
        follow_volumes(environment, &mut cache, pod, &homes);
    }
    Ok(cache)
}

/// Counts a pod on the node of its volumes, if it is not there yet and fits.
fn follow_volumes(
    environment: &Environment,
    cache: &mut SchedulerCache,
    pod: PartialPod,
    homes: &BTreeMap<ObjectKey, String>,
) {
    let key = ObjectKey::of(&pod);
    let mut nodes =
        pvcs_of(&pod).into_iter().filter_map(|used| homes.get(&ObjectKey::new(&key.namespace, used.claim)));
    let Some(home) = nodes.find(|home| *home != node_name(&pod)) else { return };

    let mut successor = pod.clone();
    let spec = successor.spec.get_or_insert_default();
    (spec.node_name, spec.resource_claims) = (None, None);
    cache.remove_pod(&key);
    if Newcomer::new(successor, &environment.config.profiles, &|_| true).place(cache, home).is_err() {
        trial::add_pod(cache, &pod);
    }
}

/// What limits the pods' CSI volumes.
async fn read_drivers(client: &kube::Client, cache: &mut SchedulerCache) -> kube::Result<()> {
    let drivers = list_all::<CSIDriver>(client).await?;
    let nodes = list_all::<CSINode>(client).await?;
    let attachments = list_all::<VolumeAttachment>(client).await?;
    let capacities = list_all::<CSIStorageCapacity>(client).await?;

    let volumes = cache.volumes_mut();
    drivers.iter().for_each(|driver| volumes.set_driver(name(&driver.metadata), Some(driver)));
    nodes.iter().for_each(|node| volumes.set_csi_node(name(&node.metadata), Some(node)));
    attachments.iter().for_each(|found| volumes.set_attachment(name(&found.metadata), Some(found)));
    capacities.iter().for_each(|found| volumes.set_capacity(&ObjectKey::of(&**found), Some(found)));
    Ok(())
}

/// The devices that only the `leaving` pods have count as free.
async fn read_devices(
    client: &kube::Client,
    cache: &mut SchedulerCache,
    leaving: &[PartialPod],
) -> kube::Result<()> {
    let classes = list_all::<DeviceClass>(client).await?;
    if classes.is_empty() {
        return Ok(());
    }
    for class in classes {
        cache.dra.set_class(&ObjectKey::of(&*class).name, Some(class));
    }
    for slice in list_all(client).await? {
        cache.dra.set_slice(&ObjectKey::of(&*slice).name, Some(slice));
    }
    let rules = match list_all(client).await {
        // Its API may be turned off.
        Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
        rules => rules?,
    };
    for rule in rules {
        cache.dra.set_taint_rule(&ObjectKey::of(&*rule).name, Some(rule));
    }

    for mut claim in list(Api::<ResourceClaim>::all(client.clone())).await? {
        let is_leaving = |uid: &String| leaving.iter().any(|pod| pod.metadata.uid.as_ref() == Some(uid));
        let consumers = resource_claims::consumers(&claim);
        if !consumers.is_empty() && consumers.iter().all(|consumer| is_leaving(&consumer.uid)) {
            claim.status = None;
        }
        cache.dra.set_claim(&ObjectKey::of(&claim), Some(Arc::new(claim)));
    }
    Ok(())
}

/// Gives a pod the ResourceClaims that the controller would create from its templates.
async fn generate_device_claims(
    client: &kube::Client,
    cache: &mut SchedulerCache,
    pod: &mut PartialPod,
) -> kube::Result<()> {
    let key = ObjectKey::of(&*pod);
    let templates = Api::<ResourceClaimTemplate>::namespaced(client.clone(), &key.namespace);
    for entry in pod.spec.iter_mut().flat_map(|spec| spec.resource_claims.iter_mut().flatten()) {
        // Without its template, the filters refuse the pod.
        let Some(template) = &entry.resource_claim_template_name else { continue };
        let Some(template) = templates.get_opt(template).await? else { continue };

        // No real one has such a name.
        let claim_name = format!("{}/{}", key.name, entry.name);
        let mut claim = ResourceClaim {
            spec: template.spec.and_then(|template| template.spec),
            ..ResourceClaim::default()
        };
        claim.metadata.namespace = Some(key.namespace.clone());
        (claim.metadata.name, claim.metadata.uid) = (Some(claim_name.clone()), Some(claim_name.clone()));
        cache.dra.set_claim(&ObjectKey::of(&claim), Some(Arc::new(claim)));
        (entry.resource_claim_name, entry.resource_claim_template_name) = (Some(claim_name), None);
    }
    Ok(())
}
