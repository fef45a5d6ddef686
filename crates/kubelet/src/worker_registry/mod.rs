//! The handles of all pod workers. Managers use them to wake a worker, evict its pod or read what it last saw in the
//! runtime, without depending on the workers themselves.

mod eviction;
mod signals;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use component::ObjectKey;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use crate::lifecycle::{RuntimePod, State};
use crate::pod::{is_terminal, uid};

pub(crate) use self::eviction::{EVICTED, Eviction};
pub(crate) use self::signals::{Signal, Signals};

/// A pod as the API last showed it.
#[derive(Debug, Clone)]
pub(crate) struct PodUpdate {
    pub pod: Arc<Pod>,
    /// The object is gone.
    pub gone: bool,
}

/// What others hold of a worker.
pub(crate) struct WorkerHandle {
    pub view: watch::Sender<PodUpdate>,
    pub signals: Arc<Signals>,
    /// What the worker last saw in the runtime.
    pub observed: watch::Receiver<Arc<RuntimePod>>,
    /// Why the node wants the pod gone.
    pub eviction: watch::Sender<Option<Eviction>>,
}

/// The workers by uid, for everybody who has something to tell them or to ask.
#[derive(Clone, Default)]
pub(crate) struct WorkerRegistry(Arc<Mutex<BTreeMap<String, WorkerHandle>>>);

impl WorkerRegistry {
    pub fn lock(&self) -> MutexGuard<'_, BTreeMap<String, WorkerHandle>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes one pod's worker.
    pub fn raise(&self, uid: &str, signal: Signal) {
        if let Some(handle) = self.lock().get(uid) {
            handle.signals.raise(signal);
        }
    }

    /// Wakes all workers.
    pub fn raise_all(&self, signal: Signal) {
        for handle in self.lock().values() {
            handle.signals.raise(signal);
        }
    }

    /// Ids and log files of all containers that run.
    pub fn logs(&self) -> Vec<(String, PathBuf)> {
        let workers = self.lock();
        let seen = workers.values().map(|handle| handle.observed.borrow().clone());
        let containers = seen.flat_map(|pod| pod.containers.clone());
        let running = containers.filter(|found| found.state == State::Running && !found.log_path.is_empty());
        running.map(|found| (found.id, PathBuf::from(found.log_path))).collect()
    }

    /// Ends a pod for the node's sake. False when there is no such pod, or it was told already.
    pub fn evict(&self, uid: &str, eviction: Eviction) -> bool {
        let workers = self.lock();
        let Some(handle) = workers.get(uid).filter(|handle| handle.eviction.borrow().is_none()) else {
            return false;
        };
        handle.eviction.send_replace(Some(eviction));
        handle.signals.raise(Signal::Evicted);
        true
    }

    /// The pods that this node runs, or is about to.
    pub fn active(&self) -> Vec<Arc<Pod>> {
        let workers = self.lock();
        let views = workers.values().map(|handle| handle.view.borrow().clone());
        views.filter(|view| !view.gone && !is_terminal(&view.pod)).map(|view| view.pod).collect()
    }

    /// What the runtime has of all pods, as their workers last saw it.
    pub fn all_observed(&self) -> Vec<Arc<RuntimePod>> {
        self.lock().values().map(|handle| handle.observed.borrow().clone()).collect()
    }

    /// What the runtime has of a pod, as its worker last saw it. The name must fit, too: anybody can make a pod that says it
    /// is another one's mirror.
    pub fn observed(&self, pod: &Pod) -> Option<watch::Receiver<Arc<RuntimePod>>> {
        let workers = self.lock();
        let handle = workers.get(uid(pod))?;
        let is_same = ObjectKey::of(handle.view.borrow().pod.as_ref()) == ObjectKey::of(pod);
        is_same.then(|| handle.observed.clone())
    }
}
