//! Finds out what a restore or a move would do to the volume's pods, wherever it leads, and refuses what they would not survive.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use api_client::api::{Object, to_json_value};
use api_client::{Api, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    PersistentVolume, Pod, PodTemplateSpec, ReplicationController, ResourceQuota,
};
use kube::api::{ListParams, PostParams};
use pod_rules::amounts::{self, Amounts};
use pod_rules::local_path::{NODE, has_movable_data};
use pod_rules::quota::{Evaluator, Quota};
use pod_rules::status::phase;
use pod_rules::volume_data::reported_loss;
use pod_rules::volumes::{self, annotation, pvcs_of};

use super::environment::Environment;
use super::missing::waits_for_data;
use super::plan::is_claim_of;
use super::successors::{Change, Kind, Successor, Tenants, Workload, copy_of, name};

/// The most volumes that move together. Each has two sessions.
const MAX_VOLUMES: usize = 16;
/// Each takes a request to the API server.
const MAX_SUCCESSORS: usize = 256;

/// What a restore or a move asks of the pods.
#[derive(Clone)]
pub struct Departure {
    pub namespace: String,
    /// The PVCs whose volumes are replaced, beginning with that of the request.
    pub claims: Vec<String>,
    /// Whether the pods' other volumes on the node are added to those.
    pub takes_others: bool,
    /// The node that has them; empty for a volume that does not exist yet.
    pub from: String,
    pub change: Change,
    pub is_forced: bool,
}

pub struct Forecast {
    /// With all PVCs that move.
    pub departure: Departure,
    pub tenants: Tenants,
    /// The pods to delete.
    pub stopped: Vec<Pod>,
    /// The pods that must fit on the volume's node afterwards.
    pub successors: Vec<Successor>,
    /// The pods' other local-path PVCs, with their PVs. They are apart from the volume already, or lost.
    pub others: Vec<(String, Arc<PersistentVolume>)>,
}

pub async fn list<K: Object<DynamicType = ()>>(api: Api<K>) -> kube::Result<Vec<K>> {
    Ok(api.list(&ListParams::default()).await?.items)
}

pub async fn read_tenants(client: &kube::Client, namespace: &str) -> kube::Result<Tenants> {
    let mut workloads = Vec::new();
    let mut add = |kind, metadata, template: Option<PodTemplateSpec>| {
        workloads.push(Workload { kind, metadata, template: template.unwrap_or_default() });
    };
    for object in list::<Deployment>(Api::namespaced(client.clone(), namespace)).await? {
        add(Kind::Deployment, object.metadata, Some(object.spec.template));
    }
    for object in list::<ReplicaSet>(Api::namespaced(client.clone(), namespace)).await? {
        add(Kind::ReplicaSet, object.metadata, object.spec.template);
    }
    for object in list::<ReplicationController>(Api::namespaced(client.clone(), namespace)).await? {
        add(Kind::ReplicationController, object.metadata, object.spec.and_then(|spec| spec.template));
    }
    for object in list::<DaemonSet>(Api::namespaced(client.clone(), namespace)).await? {
        add(Kind::DaemonSet, object.metadata, Some(object.spec.template));
    }
    for object in list::<CronJob>(Api::namespaced(client.clone(), namespace)).await? {
        add(Kind::CronJob, object.metadata, object.spec.job_template.spec.map(|spec| spec.template));
    }
    for object in list::<Job>(Api::namespaced(client.clone(), namespace)).await? {
        if !has_finished(&object) {
            add(Kind::Job, object.metadata, object.spec.map(|spec| spec.template));
        }
    }

    // The pods come after their owners, and before the PVCs that they own.
    Ok(Tenants {
        workloads,
        stateful_sets: list(Api::namespaced(client.clone(), namespace)).await?,
        pods: list(Api::namespaced(client.clone(), namespace)).await?,
        claims: list(Api::namespaced(client.clone(), namespace)).await?.into_iter().map(Arc::new).collect(),
    })
}

fn has_finished(job: &Job) -> bool {
    let mut conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| {
        matches!(condition.type_.as_str(), "Complete" | "Failed") && condition.status == "True"
    })
}

/// The error of a check that `--force` overrides.
pub fn unless_forced(is_forced: bool, checked: Result<()>) -> Result<()> {
    match checked {
        Err(problem) if !is_forced => bail!("{problem:#}; pass --force to go on"),
        _ => Ok(()),
    }
}

impl Forecast {
    pub async fn of(environment: &Environment, departure: Departure) -> Result<Forecast> {
        let tenants = read_tenants(&environment.context.client, &departure.namespace).await?;
        let mut forecast =
            Forecast { departure, tenants, stopped: Vec::new(), successors: Vec::new(), others: Vec::new() };

        // Another volume may have further pods, and those further volumes.
        let separated = loop {
            forecast.find_pods();
            let beside = forecast.find_other_volumes(environment);
            if beside.is_empty() || !forecast.departure.takes_others {
                break beside;
            }
            forecast.departure.claims.extend(beside);
            ensure!(
                forecast.departure.claims.len() <= MAX_VOLUMES,
                "its pods have more than {MAX_VOLUMES} volumes; move each of them with --to and --force"
            );
        };
        ensure!(forecast.successors.len() <= MAX_SUCCESSORS, "it has more than {MAX_SUCCESSORS} pods");

        let is_node_gone = environment.node(&forecast.departure.from).is_none();
        forecast.check_owners(&separated, is_node_gone)?;
        forecast.admit_successors(environment).await?;
        Ok(forecast)
    }

    fn find_pods(&mut self) {
        let Departure { claims, from, change, .. } = &self.departure;
        let mut stopped = self.tenants.pods_on(from, claims);

        // A pod that waits for the volume's missing data gets it without being replaced, if that comes to its node.
        let claim = self.tenants.claim(&claims[0]);
        let lacks_data = claim.and_then(reported_loss).is_some();
        if (lacks_data || !change.is_serving) && !change.leaves_node {
            stopped.retain(|pod| {
                phase(*pod) != "Pending" && !claim.is_some_and(|claim| waits_for_data(pod, claim))
            });
        }

        self.successors = self.tenants.successors(&stopped, claims);
        self.stopped = stopped.into_iter().cloned().collect();
    }

    /// Returns those that work beside the volume now.
    fn find_other_volumes(&mut self, environment: &Environment) -> Vec<String> {
        let Departure { claims, from, change, .. } = &self.departure;
        let mut beside = Vec::new();
        self.others.clear();
        for used in self.successors.iter().flat_map(|successor| pvcs_of(&successor.pod)) {
            let is_known =
                claims.contains(&used.claim) || self.others.iter().any(|(other, _)| *other == used.claim);
            let Some(claim) = self.tenants.claim(&used.claim) else { continue };
            let key = ObjectKey::new("", volumes::volume_name(claim).unwrap_or_default());
            let Some(volume) = environment.volumes.get(&key) else { continue };
            if is_known || !has_movable_data(&volume) || !is_claim_of(claim, &volume) {
                continue;
            }

            let is_on_node = annotation(&volume.metadata, NODE) == Some(from.as_str());
            if is_on_node && change.leaves_node && change.is_serving && reported_loss(claim).is_none() {
                beside.push(used.claim.clone());
            }
            self.others.push((used.claim, volume));
        }
        beside
    }

    /// `separated` are the PVCs that work beside the volume now, and would stay behind.
    fn check_owners(&self, separated: &[String], is_node_gone: bool) -> Result<()> {
        let Departure { claims, from, change, is_forced, .. } = &self.departure;
        let stopped = Vec::from_iter(&self.stopped);
        if let Err(loss) = self.tenants.check_volumes(&stopped, claims, is_node_gone) {
            if claims.contains(&loss.claim) {
                bail!("{loss}");
            }
            bail!(
                "{loss}. If that may be lost, stop the pod first, by scaling its workload down or draining its node"
            );
        }

        for pod in stopped {
            unless_forced(*is_forced, self.tenants.check_pod(pod, *change).map_err(Into::into))?;
        }
        ensure!(
            separated.is_empty() || *is_forced,
            "its pods would be down, since these PVCs of theirs stay on node {from}: {}. `skiff volume move` takes them \
             along; pass --force to go on",
            separated.join(", ")
        );
        Ok(())
    }

    /// Has the API server try each template, which also gives its pod the defaults and constraints of admission.
    async fn admit_successors(&mut self, environment: &Environment) -> Result<()> {
        let Departure { namespace, change, is_forced, .. } = &self.departure;
        if !change.leaves_node {
            // A pod that could not run before is no reason to keep its data from it.
            let was_running = |old: &Pod| change.is_serving && phase(old) == "Running";
            self.successors.retain(|successor| successor.replaces.as_ref().is_some_and(was_running));
        }

        let (client, now) = (&environment.context.client, environment.context.clock.now());
        let mut quotas = Vec::new();
        for quota in list::<ResourceQuota>(Api::namespaced(client.clone(), namespace)).await? {
            quotas.push(Quota::of(&to_json_value(&quota)?));
        }

        for successor in &mut self.successors {
            let Some(creator) = successor.creator else { continue };
            // Policies often exempt administrators, or admit only controllers.
            let creator = environment.config.controllers.as_ref().map(|clients| clients.client(creator));
            let refusal =
                match try_creating(creator.as_ref().unwrap_or(client), namespace, &successor.pod).await {
                    Ok(admitted) => {
                        successor.pod = admitted;
                        continue;
                    }
                    Err(kube::Error::Api(refusal)) => refusal,
                    Err(error) => return Err(error.into()),
                };
            let Some(old) = &successor.replaces else { continue };

            // The old pod still counts. A quota is checked last, and again below.
            if is_over_quota(&refusal) && exceeded_quota(&quotas, &[], &[old], now)?.is_some() {
                successor.pod =
                    copy_of(old, successor.pod.spec.as_ref().and_then(|spec| spec.node_name.clone()));
            } else if change.is_serving && !is_forced {
                bail!(
                    "{} would not be created again: {}; pass --force to go on",
                    successor.label,
                    refusal.message
                );
            }
        }

        let replacements = self.successors.iter().filter_map(|new| Some((new.replaces.as_ref()?, &new.pod)));
        let (old, new): (Vec<&Pod>, Vec<&Pod>) = replacements.unzip();
        if let Some(quota) = exceeded_quota(&quotas, &old, &new, now)?
            && change.is_serving
            && !is_forced
        {
            bail!(
                "its pods would not be created again, since they exceed the ResourceQuota {quota}; pass --force to go on"
            );
        }
        Ok(())
    }
}

/// Only the message tells a quota's refusal from that of an earlier check, such as Pod Security.
fn is_over_quota(refusal: &kube::core::Status) -> bool {
    refusal.code == 403 && refusal.message.contains(" is forbidden: exceeded quota: ")
}

/// Nothing is stored.
async fn try_creating(client: &kube::Client, namespace: &str, pod: &Pod) -> kube::Result<Pod> {
    // The name is still the old pod's.
    let mut unnamed = pod.clone();
    let prefix = name(&pod.metadata).split('.').next().unwrap_or_default();
    (unnamed.metadata.name, unnamed.metadata.generate_name) = (None, Some(format!("{prefix}-")));

    let dry_run = PostParams { dry_run: true, ..PostParams::default() };
    let mut admitted = Api::<Pod>::namespaced(client.clone(), namespace).create(&dry_run, &unnamed).await?;
    admitted.metadata.name.clone_from(&pod.metadata.name);
    Ok(admitted)
}

/// The first quota that would refuse one of the `added` pods, once the `removed` ones are gone.
fn exceeded_quota<'a>(
    quotas: &'a [Quota],
    removed: &[&Pod],
    added: &[&Pod],
    now: Timestamp,
) -> serde_json::Result<Option<&'a str>> {
    for quota in quotas {
        let usage = |pods: &[&Pod]| {
            let mut sum = Amounts::new();
            for pod in pods {
                let pod = to_json_value(pod)?;
                if quota.matches_scopes(&Evaluator::Pod, &pod) {
                    amounts::add(&mut sum, &Evaluator::Pod.usage(&pod, now));
                }
            }
            serde_json::Result::Ok(sum)
        };

        let (freed, wanted) = (usage(removed)?, usage(added)?);
        for (resource, amount) in wanted.iter().filter(|(_, amount)| !amount.is_zero()) {
            let (Some(hard), Some(used)) = (quota.hard.get(resource), quota.used.get(resource)) else {
                continue;
            };
            let remaining = freed.get(resource).map_or(*used, |freed| used.minus(*freed));
            if remaining.plus(*amount) > *hard {
                return Ok(Some(&quota.name));
            }
        }
    }
    Ok(None)
}
