//! The sandboxes and containers in memory, and how the CRI shows them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, bail, ensure};
use cri::messages::{
    ContainerResources, ContainerState, ContainerStatus, ContainerUser, FilesystemUsage, ImageSpec,
    LinuxContainerResources, LinuxPodSandboxStatus, Namespace, PodIp, PodSandboxNetworkStatus,
    PodSandboxState, PodSandboxStatus, StringMap,
};
use host::containers::protocol::Status;
use host::process::Identity;
use offload::Mutex;
use tokio::sync::{RwLock, watch};

use crate::records::{ContainerRecord, SandboxRecord};

/// Each keeps a monitor running, which the container's limits do not cover.
const MAX_BACKGROUND_EXECS: usize = 32;

pub fn has_labels(labels: &StringMap, selector: &StringMap) -> bool {
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// All sandboxes, or all containers.
pub struct Table<T> {
    kind: &'static str,
    by_id: Mutex<BTreeMap<String, Entry<T>>>,
}

struct Entry<T> {
    name: String,
    /// None while it is being created.
    value: Option<Arc<T>>,
}

impl<T> Table<T> {
    pub fn new(kind: &'static str) -> Self {
        Self { kind, by_id: Mutex::default() }
    }

    /// A client that repeats a slow request must not get a second one with the same name.
    pub fn reserve(&self, id: &str, name: String) -> Result<()> {
        let mut by_id = self.by_id.lock();
        if let Some((holder, _)) = by_id.iter().find(|(_, entry)| entry.name == name) {
            bail!("failed to reserve {} name {name:?}: name {name:?} is reserved for {holder:?}", self.kind);
        }
        by_id.insert(id.to_owned(), Entry { name, value: None });
        Ok(())
    }

    pub fn insert(&self, id: &str, name: String, value: Arc<T>) {
        self.by_id.lock().insert(id.to_owned(), Entry { name, value: Some(value) });
    }

    pub fn remove(&self, id: &str) {
        self.by_id.lock().remove(id);
    }

    /// Finds an ID by its start, as crictl prints it.
    pub fn find(&self, prefix: &str) -> Result<Option<Arc<T>>> {
        ensure!(!prefix.is_empty(), grpc::Status::invalid_argument(format!("the {} ID is empty", self.kind)));

        let by_id = self.by_id.lock();
        let mut matching = by_id.range(prefix.to_owned()..).take_while(|(id, _)| id.starts_with(prefix));
        let first = matching.next();
        ensure!(first.is_none() || matching.next().is_none(), "the {} ID {prefix:?} is ambiguous", self.kind);
        Ok(first.and_then(|(_, entry)| entry.value.clone()))
    }

    pub fn get(&self, prefix: &str) -> Result<Arc<T>> {
        let Some(value) = self.find(prefix)? else {
            bail!(grpc::Status::not_found(format!("{} {prefix:?} not found", self.kind)));
        };
        Ok(value)
    }

    pub fn filter(&self, matches: impl Fn(&T) -> bool) -> Vec<Arc<T>> {
        self.by_id
            .lock()
            .values()
            .filter_map(|entry| entry.value.clone())
            .filter(|value| matches(value))
            .collect()
    }
}

/// Earlier measurements, for rates and to spare the disk.
#[derive(Default)]
pub struct Samples {
    pub cpu: Option<cri::messages::CpuUsage>,
    pub writable_layer: Option<FilesystemUsage>,
}

pub struct Sandbox {
    pub record: SandboxRecord,
    pub directory: PathBuf,
    /// Shared while a container is created or started in it, and exclusive while it is stopped or removed.
    pub operation: RwLock<()>,
    pub is_ready: AtomicBool,
    /// Its addresses outlive its pause process, until it is stopped.
    pub has_addresses: AtomicBool,
    /// Nothing is left of it but its directory.
    pub is_torn_down: AtomicBool,
    pub samples: Mutex<Samples>,
}

impl Sandbox {
    pub fn new(record: SandboxRecord, directory: PathBuf) -> Self {
        Self {
            record,
            directory,
            operation: RwLock::default(),
            is_ready: AtomicBool::default(),
            has_addresses: AtomicBool::default(),
            is_torn_down: AtomicBool::default(),
            samples: Mutex::default(),
        }
    }

    pub fn id(&self) -> &str {
        &self.record.instance.id
    }

    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Relaxed)
    }

    pub fn state(&self) -> PodSandboxState {
        if self.is_ready() { PodSandboxState::SandboxReady } else { PodSandboxState::SandboxNotready }
    }

    /// Fails unless the sandbox is running. A held one has no pause process.
    pub fn running_pause(&self) -> Result<Option<Identity>> {
        let pause = self.record.pause();
        let is_running = self.is_ready() && pause.is_none_or(|pause| pause.is_alive());
        ensure!(is_running, "sandbox {:?} is not running", self.id());
        Ok(pause)
    }

    pub fn to_cri(&self) -> PodSandboxStatus {
        let record = &self.record;
        let assigned: &[String] = if self.has_addresses.load(Ordering::Relaxed) { &record.ips } else { &[] };
        let mut ips = assigned.iter().cloned();
        let ip = ips.next().unwrap_or_default();

        PodSandboxStatus {
            id: self.id().to_owned(),
            metadata: record.config.metadata.clone(),
            state: self.state().into(),
            created_at: record.instance.created_at,
            network: Some(PodSandboxNetworkStatus {
                ip,
                additional_ips: ips.map(|ip| PodIp { ip }).collect(),
            }),
            linux: Some(LinuxPodSandboxStatus {
                namespaces: Some(Namespace { options: Some(record.namespaces()) }),
            }),
            labels: record.config.labels.clone(),
            annotations: record.config.annotations.clone(),
            runtime_handler: record.handler.clone(),
        }
    }
}

pub struct Container {
    pub record: ContainerRecord,
    pub directory: PathBuf,
    /// Held while it is started, updated or removed.
    pub operation: Arc<tokio::sync::Mutex<()>>,
    pub status: watch::Sender<Status>,
    /// Those of the record, or of the last update.
    pub resources: Mutex<LinuxContainerResources>,
    pub samples: Mutex<Samples>,
    /// Set once the stop signal is delivered.
    pub stop_signal_sent: tokio::sync::OnceCell<()>,
    /// A permit for each hook or probe that has returned while its children keep its output open.
    pub background_execs: Arc<tokio::sync::Semaphore>,
    pub layers: image_store::Layers,
}

impl Container {
    pub fn new(record: ContainerRecord, directory: PathBuf, layers: image_store::Layers) -> Self {
        let resources = record.config.linux.as_ref().and_then(|linux| linux.resources.clone());
        Self {
            layers,
            record,
            directory,
            operation: Arc::default(),
            status: watch::Sender::default(),
            resources: Mutex::new(resources.unwrap_or_default()),
            samples: Mutex::default(),
            stop_signal_sent: tokio::sync::OnceCell::new(),
            background_execs: Arc::new(tokio::sync::Semaphore::new(MAX_BACKGROUND_EXECS)),
        }
    }

    pub fn id(&self) -> &str {
        &self.record.instance.id
    }

    pub fn state(&self) -> ContainerState {
        state_of(&self.status.borrow())
    }

    pub fn running_pid(&self) -> Result<i32> {
        match self.state() {
            ContainerState::ContainerRunning => Ok(self.status.borrow().pid),
            ContainerState::ContainerCreated => bail!("container is in CONTAINER_CREATED state"),
            _ => bail!("container is in CONTAINER_EXITED state"),
        }
    }

    pub async fn exited(&self) {
        self.status.subscribe().wait_for(Status::has_finished).await.expect("the container holds the sender");
    }

    pub fn to_cri(&self) -> ContainerStatus {
        let record = &self.record;
        let config = &record.config;
        let status = self.status.borrow().clone();

        ContainerStatus {
            id: self.id().to_owned(),
            metadata: config.metadata.clone(),
            state: state_of(&status).into(),
            created_at: record.instance.created_at,
            started_at: status.started_at,
            finished_at: status.finished_at,
            exit_code: status.exit_code,
            image: Some(ImageSpec {
                image: record.image_name.clone(),
                ..config.image.clone().unwrap_or_default()
            }),
            image_ref: record.image_reference.clone(),
            image_id: record.image_id.clone(),
            reason: reason_of(&status).to_owned(),
            message: status.error,
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
            mounts: config.mounts.clone(),
            log_path: config.log_path.clone(),
            resources: Some(ContainerResources { linux: Some(self.resources.lock().clone()) }),
            user: Some(ContainerUser { linux: record.user.clone() }),
            stop_signal: config.stop_signal,
        }
    }
}

fn state_of(status: &Status) -> ContainerState {
    if status.has_finished() {
        ContainerState::ContainerExited
    } else if status.started_at == 0 {
        ContainerState::ContainerCreated
    } else {
        ContainerState::ContainerRunning
    }
}

fn reason_of(status: &Status) -> &'static str {
    match status {
        _ if !status.has_finished() => "",
        Status { started_at: 0, exit_code: Status::START_ERROR_CODE, .. } => "StartError",
        _ if !status.error.is_empty() => "Unknown",
        Status { oom_killed: true, .. } => "OOMKilled",
        Status { exit_code: 0, .. } => "Completed",
        _ => "Error",
    }
}
