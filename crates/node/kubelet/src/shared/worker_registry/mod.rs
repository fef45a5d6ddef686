//! The handles of all pod workers. Managers use them to wake a worker, evict its pod or read what it last saw in the
//! runtime, without depending on the workers themselves.

mod eviction;
mod signals;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_client::ObjectKey;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use offload::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::rules::lifecycle::{RuntimePod, State};
use crate::rules::pod::{is_mirror, is_terminal, uid};

pub(crate) use self::eviction::Eviction;
pub(crate) use self::signals::{Signal, Signals};

#[derive(Debug, Clone)]
pub(crate) struct PodUpdate {
    pub pod: Arc<Pod>,
    pub gone: bool,
}

pub(crate) struct WorkerHandle {
    pub updates: watch::Sender<PodUpdate>,
    pub signals: Arc<Signals>,
    /// What the worker last saw in the runtime.
    pub observed: watch::Receiver<Arc<RuntimePod>>,
    /// Set to evict the pod.
    pub eviction: watch::Sender<Option<Eviction>>,
    /// Whether the pod's containers have stopped, its volumes are unmounted and its cgroup is removed.
    pub torn_down: watch::Receiver<bool>,
}

pub(crate) struct RunningContainer {
    pub pod_uid: String,
    pub name: String,
    pub id: String,
}

#[derive(Clone, Default)]
pub(crate) struct WorkerRegistry(Arc<Mutex<BTreeMap<String, WorkerHandle>>>);

impl WorkerRegistry {
    pub fn lock(&self) -> MutexGuard<'_, BTreeMap<String, WorkerHandle>> {
        self.0.lock()
    }

    pub fn raise(&self, uid: &str, signal: Signal) {
        if let Some(handle) = self.lock().get(uid) {
            handle.signals.raise(signal);
        }
    }

    /// What the pod's worker last saw in the runtime.
    pub fn observed_by_uid(&self, uid: &str) -> Option<Arc<RuntimePod>> {
        self.lock().get(uid).map(|handle| handle.observed.borrow().clone())
    }

    pub fn raise_all(&self, signal: Signal) {
        for handle in self.lock().values() {
            handle.signals.raise(signal);
        }
    }

    /// The IDs and log files of all running containers.
    pub fn running_container_logs(&self) -> Vec<(String, PathBuf)> {
        self.all_observed()
            .iter()
            .flat_map(|pod| &pod.containers)
            .filter(|container| container.state == State::Running && !container.log_path.is_empty())
            .map(|container| (container.id.clone(), PathBuf::from(&container.log_path)))
            .collect()
    }

    pub fn running_containers(&self) -> Vec<RunningContainer> {
        let mut running = Vec::new();
        for (uid, handle) in self.lock().iter() {
            let observed = handle.observed.borrow();
            for container in observed.containers.iter().filter(|container| container.state == State::Running)
            {
                running.push(RunningContainer {
                    pod_uid: uid.clone(),
                    name: container.name.clone(),
                    id: container.id.clone(),
                });
            }
        }
        running
    }

    /// Waits until a pod that is terminating has released everything but its stopped containers.
    pub async fn wait_until_torn_down(&self, uid: &str) {
        let Some(mut torn_down) = self.lock().get(uid).map(|handle| handle.torn_down.clone()) else { return };
        if torn_down.wait_for(|torn_down| *torn_down).await.is_err() {
            tracing::debug!(uid, "the pod's worker has finished");
        }
    }

    /// Evicts a pod. Returns false if there is no such pod, or it is already being evicted.
    pub fn evict(&self, uid: &str, eviction: Eviction) -> bool {
        let workers = self.lock();
        let Some(handle) = workers.get(uid) else { return false };
        if handle.eviction.borrow().is_some() {
            return false;
        }

        handle.eviction.send_replace(Some(eviction));
        handle.signals.raise(Signal::Evicted);
        true
    }

    /// Has the workers of finished pods remove their containers, and waits for that. Returns whether any pod's were removed.
    pub async fn remove_finished_containers(&self, timeout: Duration) -> bool {
        let mut removing = Vec::new();
        for handle in self.lock().values() {
            if is_terminal(&handle.updates.borrow().pod) && !handle.observed.borrow().containers.is_empty() {
                handle.signals.raise(Signal::ReclaimDisk);
                removing.push(handle.observed.clone());
            }
        }

        let removals = removing.into_iter().map(|mut observed| async move {
            let removed = observed.wait_for(|runtime_pod| runtime_pod.containers.is_empty());
            tokio::time::timeout(timeout, removed).await.is_ok()
        });
        join_all(removals).await.contains(&true)
    }

    /// The pods that this node runs, or is about to.
    pub fn active_pods(&self) -> Vec<Arc<Pod>> {
        let workers = self.lock();
        let latest = workers.values().map(|handle| handle.updates.borrow().clone());
        latest.filter(|update| !update.gone && !is_terminal(&update.pod)).map(|update| update.pod).collect()
    }

    /// Waits until the API has a terminal phase for the pod, or no longer has the pod.
    pub async fn wait_until_reported_terminal(&self, uid: &str) {
        let Some(mut updates) = self.lock().get(uid).map(|handle| handle.updates.subscribe()) else { return };
        if updates.wait_for(|update| update.gone || is_terminal(&update.pod)).await.is_err() {
            tracing::debug!(uid, "the pod's worker has finished");
        }
    }

    pub fn all_observed(&self) -> Vec<Arc<RuntimePod>> {
        self.lock().values().map(|handle| handle.observed.borrow().clone()).collect()
    }

    /// Drops the mirror pods that mirror no pod of this node. Their [`uid`] is a user's text, which may be another pod's UID
    /// or a path.
    pub fn without_false_mirrors(&self, mut api_pods: Vec<Arc<Pod>>) -> Vec<Arc<Pod>> {
        api_pods.retain(|pod| !is_mirror(pod) || self.observed(pod).is_some());
        api_pods
    }

    /// Watches a pod's observed runtime state. The name must match too: any user can create a pod that claims to mirror
    /// another.
    pub fn observed(&self, pod: &Pod) -> Option<watch::Receiver<Arc<RuntimePod>>> {
        let workers = self.lock();
        let handle = workers.get(uid(pod))?;
        let is_same = ObjectKey::of(handle.updates.borrow().pod.as_ref()) == ObjectKey::of(pod);
        is_same.then(|| handle.observed.clone())
    }
}
