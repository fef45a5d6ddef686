//! What all pods' workers share, and where a pod's files are.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use component::Context;
use component::events::{EventType, Recorder, reference};
use component::informer::Informer;
use host::cgroup::Groups;
use host::mount::Mounts;
use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service};
use tokio::sync::watch;

use crate::certificates::Certificates;
use crate::collectors;
use crate::config::Config;
use crate::credentials::Providers;
use crate::csi::Csi;
use crate::devices::Devices;
use crate::images::Images;
use crate::ledger::Ledger;
use crate::lifecycle::{NodeFacts, ephemeral_containers, uid};
use crate::objects::Objects;
use crate::podspec::{ClusterFacts, NodeResources, Resolver, log_folder};
use crate::pressure::Conditions;
use crate::probes::Counts;
use crate::runtime::Runtime;
use crate::tokens::Tokens;

/// How long a container's start waits for config maps, secrets and services to be read for the first time.
pub(crate) const FIRST_READ: Duration = Duration::from_secs(3);

pub(crate) struct Shared {
    pub context: Context,
    pub config: Config,
    pub runtime: Arc<dyn Runtime>,
    pub recorder: Recorder,
    pub objects: Objects,
    pub services: Informer<Service>,
    pub tokens: Tokens,
    pub certificates: Certificates,
    pub images: Images,
    pub providers: Providers,
    pub ledger: Ledger,
    pub devices: Arc<Devices>,
    pub csi: Arc<Csi>,
    /// The runtime's handlers by RuntimeClass.
    pub handlers: Mutex<BTreeMap<String, String>>,
    pub mounts: Arc<dyn Mounts>,
    pub cgroups: Option<Groups>,
    pub cluster: ClusterFacts,
    pub node: NodeFacts,
    pub resources: NodeResources,
    pub probed: Counts,
    /// What the node is short of.
    pub pressure: watch::Receiver<Conditions>,
    /// Whether the machine is shutting down.
    pub ending: watch::Receiver<bool>,
}

impl Shared {
    /// The pod's own directory.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.config.pods_dir().join(uid)
    }

    /// The pod's log directory.
    pub fn log_dir(&self, pod: &Pod) -> PathBuf {
        self.config.logs_dir().join(log_folder(pod))
    }

    /// Removes the links of logs that are gone.
    pub fn remove_dead_links(&self) {
        if let Some(links) = self.config.links_dir()
            && let Err(error) = collectors::remove_dead_links(&links)
        {
            tracing::warn!(%error, folder = %links.display(), "links of logs that are gone stay");
        }
    }

    /// The node's resolver, read anew for each sandbox.
    pub fn resolver(&self) -> Resolver {
        Resolver::parse(&std::fs::read_to_string(&self.config.resolv_conf).unwrap_or_default())
    }

    /// Records an event about the pod.
    pub fn pod_event(&self, pod: &Pod, kind: EventType, reason: &str, note: impl Into<String>) {
        self.recorder.event(&subject(pod), kind, reason, note);
    }

    /// Records an event about one of the pod's containers.
    pub fn container_event(
        &self,
        pod: &Pod,
        container: &str,
        kind: EventType,
        reason: &str,
        note: impl Into<String>,
    ) {
        let init = pod.spec.as_ref().and_then(|spec| spec.init_containers.as_ref());
        let field = if init.into_iter().flatten().any(|found| found.name == container) {
            "spec.initContainers"
        } else if ephemeral_containers(pod).iter().any(|found| found.name == container) {
            "spec.ephemeralContainers"
        } else {
            "spec.containers"
        };
        let mut object = subject(pod);
        object.field_path = Some(format!("{field}{{{container}}}"));
        self.recorder.event(&object, kind, reason, note);
    }
}

/// What an event about the pod is about. Those of static pods carry the identity that clients look for on seeing the mirror.
fn subject(pod: &Pod) -> ObjectReference {
    ObjectReference { uid: Some(uid(pod).to_owned()), ..reference(pod) }
}
