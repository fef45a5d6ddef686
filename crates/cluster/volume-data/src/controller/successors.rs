//! What becomes of a namespace's pods when some of its volumes are replaced: what goes with them, and which come after them. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use controllers::garbage_collector::is_collected_without;
use controllers::stateful_set::forecast::Member;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use pod_rules::partial::PartialPod;
use pod_rules::status::{is_active, is_deleting, is_ready, is_terminal, node_name};
use pod_rules::volumes::pvcs_of;

/// The kinds other than StatefulSet that have a pod template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    CronJob,
    DaemonSet,
    Deployment,
    Job,
    ReplicaSet,
    ReplicationController,
}

impl Kind {
    /// The service account of the controller that creates its pods.
    fn pod_creator(self) -> &'static str {
        match self {
            Kind::CronJob | Kind::Job => "job-controller",
            Kind::DaemonSet => "daemon-set-controller",
            Kind::Deployment | Kind::ReplicaSet => "replicaset-controller",
            Kind::ReplicationController => "replication-controller",
        }
    }
}

const MEMBER_CREATOR: &str = "statefulset-controller";

pub struct Workload {
    pub kind: Kind,
    pub metadata: ObjectMeta,
    pub template: PodTemplateSpec,
}

/// The objects of one namespace.
#[derive(Default)]
pub struct Tenants {
    pub pods: Vec<Pod>,
    pub claims: Vec<Arc<PersistentVolumeClaim>>,
    /// Without the Jobs that have finished.
    pub workloads: Vec<Workload>,
    pub stateful_sets: Vec<StatefulSet>,
}

/// A pod that will want the volumes in their new place.
pub struct Successor {
    /// Such as `pod db-0`, or `a pod of CronJob report`.
    pub label: String,
    /// It has a `nodeName` only if it cannot do without.
    pub pod: Pod,
    /// The service account of the controller that creates it, if it is a template's and so lacks what admission adds.
    pub creator: Option<&'static str>,
    /// The pod that is deleted for it.
    pub replaces: Option<Pod>,
    /// Whether it runs only now and then, or may never have had the space beside the others.
    pub is_occasional: bool,
}

/// Not even a forced request goes on.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("pod {pod} would be deleted, and PVC {claim} with it")]
pub struct VolumeLoss {
    pub pod: String,
    pub claim: String,
}

/// Why deleting a pod would leave its application without it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PodLoss {
    #[error("pod {0} would be deleted, and has no controller to create it again")]
    NoController(String),
    #[error("pod {0} would be deleted, which its Job counts as a failure")]
    OfJob(String),
    #[error("pod {pod} would be deleted, and its {kind} is deleted too")]
    OwnerDeleted { pod: String, kind: String },
    #[error("pod {0} belongs to a DaemonSet or is a static pod, and runs only on its own node")]
    OfNode(String),
    #[error(
        "pod {pod} would be deleted, and its StatefulSet creates it again only once pod {awaited} is ready"
    )]
    Awaits { pod: String, awaited: String },
}

/// What is asked of the pods.
#[derive(Clone, Copy)]
pub struct Change {
    pub leaves_node: bool,
    /// Whether the volume's node is ready and has its data. If not, no pod that waits afterwards is worse off.
    pub is_serving: bool,
}

pub fn name(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

pub fn controller(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

fn is_controlled_by(metadata: &ObjectMeta, owner: &ObjectMeta) -> bool {
    controller(metadata).is_some_and(|controller| Some(&controller.uid) == owner.uid.as_ref())
}

pub fn uses_any(pod: &Pod, claims: &[String]) -> bool {
    pvcs_of(pod).iter().any(|used| claims.contains(&used.claim))
}

fn pod_from(template: &PodTemplateSpec, owner: &ObjectMeta, name: String) -> Pod {
    let ObjectMeta { labels, annotations, .. } = template.metadata.clone().unwrap_or_default();
    let namespace = owner.namespace.clone();
    let metadata = ObjectMeta { name: Some(name), namespace, labels, annotations, ..ObjectMeta::default() };
    Pod { metadata, spec: template.spec.clone(), status: None }
}

/// The same pod once more, with the `nodeName` of a template.
pub fn copy_of(pod: &Pod, node_name: Option<String>) -> Pod {
    let mut copy = Pod { status: None, ..pod.clone() };
    copy.spec.get_or_insert_default().node_name = node_name;
    copy
}

impl Tenants {
    pub fn claim(&self, claim: &str) -> Option<&PersistentVolumeClaim> {
        self.claims.iter().map(|found| &**found).find(|found| name(&found.metadata) == claim)
    }

    fn workload_of(&self, metadata: &ObjectMeta) -> Option<&Workload> {
        self.workloads.iter().find(|workload| is_controlled_by(metadata, &workload.metadata))
    }

    fn set_of(&self, pod: &Pod) -> Option<&StatefulSet> {
        self.stateful_sets.iter().find(|set| is_controlled_by(&pod.metadata, &set.metadata))
    }

    fn member(&self, pod: &Pod) -> Option<Member<'_>> {
        Member::of_pod(self.set_of(pod)?, name(&pod.metadata))
    }

    /// The pods on a node that have one of these PVCs.
    pub fn pods_on(&self, node: &str, claims: &[String]) -> Vec<&Pod> {
        let on_node = self.pods.iter().filter(|pod| !node.is_empty() && node_name(*pod) == node);
        on_node.filter(|pod| !is_terminal(*pod) && uses_any(pod, claims)).collect()
    }

    /// Refuses to delete pods with which a PVC would go. Only `claims` matter if a pod is deleted anyway: somebody has
    /// done so, or the pod garbage collector will, since its node is gone.
    pub fn check_volumes(
        &self,
        stopped: &[&Pod],
        claims: &[String],
        is_node_gone: bool,
    ) -> Result<(), VolumeLoss> {
        let gone = self.deleted_with(stopped);
        let is_gone = |owner: &OwnerReference| gone.contains(owner.uid.as_str());

        // The owner of a PVC is most likely one of the pods that have it.
        for claim in &self.claims {
            let claim_name = name(&claim.metadata);
            let is_user = |pod: &&&Pod| pvcs_of(**pod).iter().any(|used| used.claim == claim_name);
            let is_owner = |pod: &&&Pod| {
                let mut owners = claim.metadata.owner_references.iter().flatten();
                owners.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
            };
            let user = stopped.iter().find(is_user);
            let Some(pod) = stopped.iter().find(is_owner).or(user).or(stopped.first()) else { break };

            let metadata = match self.member(pod) {
                Some(member) => {
                    let pod = PartialPod { metadata: pod.metadata.clone(), ..PartialPod::default() };
                    member.claim_metadata(claim, &pod)
                }
                None => claim.metadata.clone(),
            };
            // Only its pods keep a PVC that was deleted.
            let is_released = metadata.deletion_timestamp.is_some() && user.is_some();
            let matters = !(is_node_gone || is_deleting(*pod)) || claims.iter().any(|own| own == claim_name);
            if matters && (is_released || is_collected_without(&metadata, &is_gone)) {
                return Err(VolumeLoss { pod: name(&pod.metadata).to_owned(), claim: claim_name.to_owned() });
            }
        }
        Ok(())
    }

    /// The UIDs of these pods, and of the objects that the garbage collector deletes after them.
    fn deleted_with<'a>(&'a self, pods: &[&'a Pod]) -> BTreeSet<&'a str> {
        let mut others = Vec::from_iter(self.pods.iter().map(|pod| &pod.metadata));
        others.extend(self.workloads.iter().map(|workload| &workload.metadata));
        others.extend(self.stateful_sets.iter().map(|set| &set.metadata));

        let mut gone = BTreeSet::new();
        let mut next = Vec::from_iter(pods.iter().map(|pod| &pod.metadata));
        while !next.is_empty() {
            gone.extend(next.iter().filter_map(|metadata| metadata.uid.as_deref()));
            let is_gone = |owner: &OwnerReference| gone.contains(owner.uid.as_str());
            next = others.extract_if(.., |other| is_collected_without(other, &is_gone)).collect();
        }
        gone
    }

    /// Refuses to delete a pod that would not be created again.
    pub fn check_pod(&self, pod: &Pod, change: Change) -> Result<(), PodLoss> {
        let pod_name = name(&pod.metadata).to_owned();
        if is_deleting(pod) {
            return Ok(());
        }
        let Some(owner) = controller(&pod.metadata) else { return Err(PodLoss::NoController(pod_name)) };

        let known = self.workload_of(&pod.metadata).map(|workload| &workload.metadata);
        let known = known.or(self.set_of(pod).map(|set| &set.metadata));
        let is_missing = known.is_none_or(|owner| owner.deletion_timestamp.is_some());
        match (owner.api_version.as_str(), owner.kind.as_str()) {
            (_, "Job") => return Err(PodLoss::OfJob(pod_name)),
            ("apps/v1", "ReplicaSet" | "StatefulSet" | "DaemonSet") | ("v1", "ReplicationController")
                if is_missing =>
            {
                return Err(PodLoss::OwnerDeleted { pod: pod_name, kind: owner.kind.clone() });
            }
            _ if is_of_node(pod) && change.leaves_node && change.is_serving => {
                return Err(PodLoss::OfNode(pod_name));
            }
            _ => {}
        }

        let is_available = |other: &str| {
            self.pods.iter().any(|pod| name(&pod.metadata) == other && is_ready(pod) && !is_deleting(pod))
        };
        if change.is_serving
            && is_ready(pod)
            && let Some(member) = self.member(pod).filter(Member::is_wanted)
            && let Some(awaited) = member.awaited_pod(&is_available)
        {
            return Err(PodLoss::Awaits { pod: pod_name, awaited });
        }
        Ok(())
    }

    /// The pods that will want one of these PVCs, once `stopped` are deleted.
    pub fn successors(&self, stopped: &[&Pod], claims: &[String]) -> Vec<Successor> {
        let mut successors = Vec::from_iter(stopped.iter().filter_map(|pod| self.replacement(pod)));
        let has_replacements = !successors.is_empty();

        // Further replicas that wait may never have fitted.
        let users = Vec::from_iter(self.pods.iter().filter(|pod| is_active(*pod) && uses_any(pod, claims)));
        let owner = |pod: &Pod| controller(&pod.metadata).map(|owner| owner.uid.clone());
        let mut served =
            Vec::from_iter(stopped.iter().filter(|pod| !is_deleting(**pod)).filter_map(|pod| owner(pod)));
        for pod in users.iter().filter(|pod| node_name(**pod).is_empty() && !is_of_node(pod)) {
            if owner(pod).is_some_and(|uid| served.contains(&uid)) {
                continue;
            }
            served.extend(owner(pod));
            successors.push(Successor {
                label: format!("pod {}", name(&pod.metadata)),
                pod: (*pod).clone(),
                creator: None,
                replaces: None,
                is_occasional: has_replacements,
            });
        }

        for (label, pod, creator) in self.dormant_pods(&users, claims) {
            successors.push(Successor {
                label,
                pod,
                creator: Some(creator),
                replaces: None,
                is_occasional: true,
            });
        }
        successors
    }

    fn replacement(&self, old: &Pod) -> Option<Successor> {
        let member = self.member(old);
        let is_last = controller(&old.metadata).is_none() || member.is_some_and(|own| !own.is_wanted());
        if is_deleting(old) || is_last || is_of_node(old) {
            return None;
        }

        let old_name = name(&old.metadata);
        let from_template = match (member, self.workload_of(&old.metadata)) {
            (Some(member), _) if !member.keeps_revision() => Some((member.new_pod(), MEMBER_CREATOR)),
            (_, Some(workload)) => {
                let mut pod = pod_from(&workload.template, &workload.metadata, old_name.to_owned());
                pod.metadata.owner_references.clone_from(&old.metadata.owner_references);
                Some((pod, workload.kind.pod_creator()))
            }
            // An operator's next pod is most likely as its last.
            _ => None,
        };
        let (pod, creator) = from_template.unzip();
        Some(Successor {
            label: format!("pod {old_name}"),
            creator,
            pod: pod.unwrap_or_else(|| copy_of(old, None)),
            replaces: Some(old.clone()),
            is_occasional: false,
        })
    }

    /// A pod of each workload that has none with these PVCs now, but would give them to its next. With its label and creator.
    fn dormant_pods(&self, users: &[&Pod], claims: &[String]) -> Vec<(String, Pod, &'static str)> {
        let mut pods = Vec::new();
        for Workload { kind, metadata, template } in &self.workloads {
            let is_own = |pod: &&Pod| {
                let between = self.workload_of(&pod.metadata).filter(|owner| owner.kind == Kind::ReplicaSet);
                is_controlled_by(&pod.metadata, metadata)
                    || between.is_some_and(|set| is_controlled_by(&set.metadata, metadata))
            };
            // A Deployment's ReplicaSets are mostly those of its earlier templates.
            let is_revision = *kind == Kind::ReplicaSet && controller(metadata).is_some();
            let is_over = is_revision || *kind == Kind::DaemonSet || metadata.deletion_timestamp.is_some();
            if !is_over && !users.iter().any(is_own) {
                let pod_name = format!("{}.{kind:?}", name(metadata));
                pods.push((
                    format!("a pod of {kind:?} {}", name(metadata)),
                    pod_from(template, metadata, pod_name),
                    kind.pod_creator(),
                ));
            }
        }

        for set in self.stateful_sets.iter().filter(|set| set.metadata.deletion_timestamp.is_none()) {
            if !users.iter().any(|pod| is_controlled_by(&pod.metadata, &set.metadata)) {
                let member = claims.iter().find_map(|claim| Member::of_claim(set, claim));
                let pod = member.unwrap_or(Member::first(set)).new_pod();
                pods.push((format!("pod {}", name(&pod.metadata)), pod, MEMBER_CREATOR));
            }
        }

        pods.retain(|(_, pod, _)| uses_any(pod, claims));
        pods
    }

    /// The pods of StatefulSets that do not exist now, but whose volumes, other than `claims`, have decided on their nodes.
    pub fn absent_members(&self, claims: &[String]) -> Vec<Pod> {
        let mut absent: Vec<Pod> = Vec::new();
        for set in &self.stateful_sets {
            // One that is scaled down may be scaled up again.
            let mut own = claims.iter().filter_map(|claim| Member::of_claim(set, claim));
            let is_scaled_down = own.any(|member| !member.is_wanted());

            let members = self.claims.iter().filter_map(|claim| Member::of_claim(set, name(&claim.metadata)));
            for pod in
                members.filter(|member| is_scaled_down || member.is_wanted()).map(|member| member.new_pod())
            {
                let mut known = self.pods.iter().filter(|other| is_active(*other)).chain(&absent);
                if !uses_any(&pod, claims) && !known.any(|other| other.metadata.name == pod.metadata.name) {
                    absent.push(pod);
                }
            }
        }
        absent
    }
}

/// Whether it is a DaemonSet's or a static pod. No scheduler chooses its node.
fn is_of_node(pod: &Pod) -> bool {
    controller(&pod.metadata).is_some_and(|owner| {
        matches!((owner.api_version.as_str(), owner.kind.as_str()), ("apps/v1", "DaemonSet") | ("v1", "Node"))
    })
}

#[cfg(test)]
mod tests;
