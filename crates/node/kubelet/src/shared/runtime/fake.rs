//! A fake runtime for tests on virtual time. Containers follow a script, and calls are recorded with their time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use async_trait::async_trait;
use cri::Error;
use cri::messages::*;
use offload::{Mutex, MutexGuard};
use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Progress;
use crate::shared::runtime::{POD_UID, Runtime, RuntimeEvent, StreamRequest};

/// How a container behaves.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Script {
    /// It exits by itself after this time, with this code.
    pub life: Option<(Duration, i32)>,
    /// How long it takes to stop.
    pub stop: Duration,
}

impl Default for Script {
    fn default() -> Self {
        Self { life: None, stop: Duration::ZERO }
    }
}

#[derive(Default)]
struct State {
    sandboxes: BTreeMap<String, (PodSandbox, String)>,
    containers: BTreeMap<String, (ContainerStatus, String)>,
    calls: Vec<(i64, String)>,
    images: BTreeSet<String>,
    exec_code: i32,
    /// How many of the next commands cannot be run.
    exec_errors: u32,
    memory: u64,
    start_delay: Duration,
    pull_delay: Duration,
    sandbox_stop_delay: Duration,
    away: bool,
    /// Event streams end as soon as they are opened.
    ends_streams: bool,
    relists: usize,
    listed_images: Vec<Image>,
    /// The details of a verbose status.
    info: StringMap,
    /// Whether it reports image layers.
    layers: bool,
    made: u32,
    last_created: Option<CreateContainerRequest>,
    last_pull: Option<PullImageRequest>,
}

pub(crate) struct FakeRuntime {
    clock: Clock,
    start: i64,
    tasks: TaskTracker,
    state: Arc<Mutex<State>>,
    changes: broadcast::Sender<RuntimeEvent>,
    script: Mutex<Script>,
}

fn nanos(clock: &Clock) -> i64 {
    i64::try_from(clock.now().as_nanosecond()).expect("a time of a test")
}

impl FakeRuntime {
    pub fn new(clock: Clock, tasks: TaskTracker) -> Self {
        let state = State { images: [String::from("image:1")].into(), ..State::default() };
        let start = clock.now().as_second();
        let changes = broadcast::Sender::new(64);
        Self { clock, start, tasks, state: Arc::new(Mutex::new(state)), changes, script: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Applies to containers that are started from now on.
    pub fn set_script(&self, script: Script) {
        *self.script.lock() = script;
    }

    pub fn set_exec_code(&self, code: i32) {
        self.lock().exec_code = code;
    }

    pub fn fail_next_execs(&self, count: u32) {
        self.lock().exec_errors = count;
    }

    pub fn set_start_delay(&self, delay: Duration) {
        self.lock().start_delay = delay;
    }

    pub fn set_sandbox_stop_delay(&self, delay: Duration) {
        self.lock().sandbox_stop_delay = delay;
    }

    pub fn set_pull_delay(&self, delay: Duration) {
        self.lock().pull_delay = delay;
    }

    /// Sets the memory usage of every container.
    pub fn set_memory(&self, bytes: u64) {
        self.lock().memory = bytes;
    }

    /// Reports image layers from now on, as containerd does.
    pub fn report_layers(&self) {
        self.lock().layers = true;
    }

    /// While away, calls fail and the event stream ends.
    pub fn set_away(&self, away: bool) {
        self.lock().away = away;
        if away && self.changes.send(RuntimeEvent::Exited(String::new())).is_err() {
            tracing::debug!("nobody follows");
        }
    }

    /// Ends every event stream at once, as CRI-O does by default.
    pub fn end_streams(&self) {
        self.lock().ends_streams = true;
    }

    /// Puts an image on the node.
    pub fn add_image(&self, name: &str) {
        self.lock().images.insert(name.to_owned());
    }

    /// Lists these images, each with a digest.
    pub fn list_images(&self, names: &[&str]) {
        let image = |name: &&str| Image {
            id: (*name).to_owned(),
            repo_digests: vec![format!("{name}@sha256:0")],
            size: 100,
            ..Image::default()
        };
        self.lock().listed_images = names.iter().map(image).collect();
    }

    pub fn set_info(&self, key: &str, value: String) {
        self.lock().info.insert(key.to_owned(), value);
    }

    /// How often all sandboxes were listed.
    pub fn relists(&self) -> usize {
        self.lock().relists
    }

    pub fn last_created(&self) -> CreateContainerRequest {
        self.lock().last_created.clone().expect("a container was created")
    }

    pub fn last_pull(&self) -> PullImageRequest {
        self.lock().last_pull.clone().expect("an image was pulled")
    }

    /// Calls with this prefix, as `SECONDS TEXT`, in seconds since the test began.
    pub fn calls(&self, prefix: &str) -> Vec<String> {
        let state = self.lock();
        let fitting = state.calls.iter().filter(|(_, text)| text.starts_with(prefix));
        fitting.map(|(at, text)| format!("{at} {text}")).collect()
    }

    fn call(&self, text: impl Into<String>) -> Result<MutexGuard<'_, State>, Error> {
        let mut state = self.lock();
        if state.away {
            return Err(Error::Unavailable("the fake is away".to_owned()));
        }
        let at = self.clock.now().as_second() - self.start;
        state.calls.push((at, text.into()));
        Ok(state)
    }

    /// Reads the state without recording a call.
    fn look(&self) -> Result<MutexGuard<'_, State>, Error> {
        let state = self.lock();
        if state.away { Err(Error::Unavailable("the fake is away".to_owned())) } else { Ok(state) }
    }

    /// Lets the running container of this name exit.
    pub fn exit(&self, name: &str, code: i32) {
        for (id, (status, _)) in &self.lock().containers {
            if status.metadata.as_ref().is_some_and(|metadata| metadata.name == name) {
                self.end_after(id, Duration::ZERO, code);
            }
        }
    }

    fn end_after(&self, id: &str, after: Duration, code: i32) {
        let state = self.state.clone();
        let clock = self.clock.clone();
        let changes = self.changes.clone();
        let id = id.to_owned();
        self.tasks.spawn(async move {
            tokio::time::sleep(after).await;
            end(&state, &clock, &changes, &id, code);
        });
    }
}

/// A container that exits with this code was killed for lack of memory.
pub const OOM_EXIT_CODE: i32 = 237;

fn end(state: &Mutex<State>, clock: &Clock, changes: &broadcast::Sender<RuntimeEvent>, id: &str, code: i32) {
    let mut state = state.lock();
    let Some((status, _)) = state.containers.get_mut(id) else { return };
    if status.state() != ContainerState::ContainerRunning {
        return;
    }
    status.set_state(ContainerState::ContainerExited);
    status.exit_code = code;
    if code == OOM_EXIT_CODE {
        status.reason = "OOMKilled".to_owned();
    }
    status.finished_at = nanos(clock);
    if changes.send(RuntimeEvent::Exited(id.to_owned())).is_err() {
        tracing::debug!("nobody follows");
    }
}

fn is_of(labels: &StringMap, uid: Option<&str>) -> bool {
    uid.is_none_or(|uid| labels.get(POD_UID).is_some_and(|known| known == uid))
}

fn missing(what: &str) -> Error {
    Error::NotFound(what.to_owned())
}

#[async_trait]
impl Runtime for FakeRuntime {
    async fn version(&self) -> Result<VersionResponse, Error> {
        drop(self.look()?);
        Ok(VersionResponse { runtime_name: "fake".to_owned(), ..VersionResponse::default() })
    }

    async fn status(&self, _: bool) -> Result<StatusResponse, Error> {
        Ok(StatusResponse { info: self.look()?.info.clone(), ..StatusResponse::default() })
    }

    async fn run_sandbox(&self, request: RunPodSandboxRequest) -> Result<String, Error> {
        let mut state = self.call("sandbox")?;
        let config = request.config.unwrap_or_default();
        state.made += 1;
        let id = format!("s{}", state.made);
        let sandbox = PodSandbox {
            id: id.clone(),
            metadata: config.metadata,
            created_at: nanos(&self.clock),
            labels: config.labels,
            ..PodSandbox::default()
        };
        let ip = format!("10.0.0.{}", state.made);
        state.sandboxes.insert(id.clone(), (sandbox, ip));
        Ok(id)
    }

    async fn stop_sandbox(&self, id: &str) -> Result<(), Error> {
        let delay = self.lock().sandbox_stop_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let mut state = self.call(format!("stop sandbox {id}"))?;
        if let Some((sandbox, _)) = state.sandboxes.get_mut(id) {
            sandbox.set_state(PodSandboxState::SandboxNotready);
        }
        Ok(())
    }

    async fn remove_sandbox(&self, id: &str) -> Result<(), Error> {
        self.call(format!("remove sandbox {id}"))?.sandboxes.remove(id);
        Ok(())
    }

    async fn sandbox(&self, id: &str) -> Result<PodSandboxStatus, Error> {
        let state = self.look()?;
        let (found, ip) = state.sandboxes.get(id).ok_or_else(|| missing(id))?;
        Ok(PodSandboxStatus {
            id: id.to_owned(),
            metadata: found.metadata.clone(),
            state: found.state,
            created_at: found.created_at,
            network: Some(PodSandboxNetworkStatus { ip: ip.clone(), additional_ips: Vec::new() }),
            ..PodSandboxStatus::default()
        })
    }

    async fn sandboxes(&self, uid: Option<&str>) -> Result<Vec<PodSandbox>, Error> {
        let mut state = self.look()?;
        state.relists += usize::from(uid.is_none());
        let all = state.sandboxes.values().map(|(sandbox, _)| sandbox);
        Ok(all.filter(|sandbox| is_of(&sandbox.labels, uid)).cloned().collect())
    }

    async fn create_container(&self, request: CreateContainerRequest) -> Result<String, Error> {
        let mut state = self.call("create")?;
        state.last_created = Some(request.clone());
        let config = request.config.unwrap_or_default();
        for mount in &config.mounts {
            if let Some(image) = &mount.image {
                let text =
                    format!("mount {} {:?} at {}", image.image, mount.image_sub_path, mount.container_path);
                let at = state.calls.last().map_or(0, |(at, _)| *at);
                state.calls.push((at, text));
            }
        }
        state.made += 1;
        let id = format!("c{}", state.made);
        let status = ContainerStatus {
            id: id.clone(),
            metadata: config.metadata,
            created_at: nanos(&self.clock),
            image: config.image,
            labels: config.labels,
            annotations: config.annotations,
            mounts: config.mounts,
            ..ContainerStatus::default()
        };
        state.containers.insert(id.clone(), (status, request.pod_sandbox_id));
        Ok(id)
    }

    async fn start_container(&self, id: &str) -> Result<(), Error> {
        let delay = self.lock().start_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        {
            let mut state = self.call("start")?;
            let (status, _) = state.containers.get_mut(id).ok_or_else(|| missing(id))?;
            status.set_state(ContainerState::ContainerRunning);
            status.started_at = nanos(&self.clock);
        }
        let script = *self.script.lock();
        if let Some((life, code)) = script.life {
            self.end_after(id, life, code);
        }
        Ok(())
    }

    async fn stop_container(&self, id: &str, seconds: i64) -> Result<(), Error> {
        drop(self.call(format!("stop {seconds}"))?);
        let grace = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        let wanted = self.script.lock().stop;
        tokio::time::sleep(wanted.min(grace)).await;
        let code = if wanted > grace { 137 } else { 0 };
        end(&self.state, &self.clock, &self.changes, id, code);
        Ok(())
    }

    async fn remove_container(&self, id: &str) -> Result<(), Error> {
        self.call(format!("remove {id}"))?.containers.remove(id);
        Ok(())
    }

    async fn update_container(&self, id: &str, resources: LinuxContainerResources) -> Result<(), Error> {
        if !resources.cpuset_cpus.is_empty() {
            drop(self.call(format!("pin {id} to {}", resources.cpuset_cpus))?);
            return Ok(());
        }
        let LinuxContainerResources { cpu_quota, memory_limit_in_bytes: memory, .. } = resources;
        drop(self.call(format!("update {id} quota={cpu_quota} memory={memory}"))?);
        Ok(())
    }

    async fn memory_in_use(&self, _: &str) -> Result<u64, Error> {
        Ok(self.look()?.memory)
    }

    async fn containers(&self, uid: Option<&str>) -> Result<Vec<Container>, Error> {
        let state = self.look()?;
        let all = state.containers.values().filter(|(status, _)| is_of(&status.labels, uid));
        let short = |(status, sandbox): &(ContainerStatus, String)| Container {
            id: status.id.clone(),
            pod_sandbox_id: sandbox.clone(),
            state: status.state,
            labels: status.labels.clone(),
            annotations: status.annotations.clone(),
            ..Container::default()
        };
        Ok(all.map(short).collect())
    }

    async fn container(&self, id: &str, _: bool) -> Result<ContainerStatusResponse, Error> {
        let state = self.look()?;
        let (status, _) = state.containers.get(id).ok_or_else(|| missing(id))?;
        Ok(ContainerStatusResponse { status: Some(status.clone()), info: StringMap::new() })
    }

    async fn reopen_log(&self, id: &str) -> Result<(), Error> {
        drop(self.call(format!("reopen {id}"))?);
        Ok(())
    }

    async fn exec(&self, request: ExecSyncRequest) -> Result<ExecSyncResponse, Error> {
        if request.cmd == ["hang"] {
            let Ok(seconds @ 1..) = u64::try_from(request.timeout) else {
                return std::future::pending().await;
            };
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            return Err(Error::Deadline(Duration::from_secs(seconds)));
        }

        let mut state = self.call(format!("exec {}", request.cmd.join(" ")))?;
        if state.exec_errors > 0 {
            state.exec_errors -= 1;
            return Err(Error::Unavailable("the fake is busy".to_owned()));
        }
        Ok(ExecSyncResponse { exit_code: state.exec_code, ..ExecSyncResponse::default() })
    }

    async fn open_stream(&self, wanted: StreamRequest) -> Result<String, Error> {
        drop(self.call(format!("open {wanted:?}"))?);
        Err(Error::NotFound("a fake serves no streams".to_owned()))
    }

    async fn image(&self, name: &str) -> Result<Option<Image>, Error> {
        let state = self.look()?;
        Ok(state.images.get(name).map(|id| Image { id: id.clone(), ..Image::default() }))
    }

    async fn pull(&self, request: PullImageRequest) -> Result<String, Error> {
        self.lock().last_pull = Some(request.clone());
        drop(self.call(format!("pull {}", request.image.unwrap_or_default().image))?);
        let delay = self.lock().pull_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Err(Error::Failed { code: "Unknown", message: "no such image".to_owned() })
    }

    async fn progress(&self, _: &str) -> Result<Option<Progress>, Error> {
        Ok(None)
    }

    async fn images(&self) -> Result<Vec<Image>, Error> {
        Ok(self.look()?.listed_images.clone())
    }

    async fn remove_image(&self, id: &str) -> Result<(), Error> {
        self.call(format!("remove image {id}"))?.images.remove(id);
        if id.starts_with("stuck") {
            return Err(Error::Failed { code: "Unknown", message: "the image is in use".to_owned() });
        }
        Ok(())
    }

    async fn view_image(&self, image: &str, key: &str) -> Result<Option<Vec<PathBuf>>, Error> {
        let state = self.call(format!("view {image} as {key}"))?;
        Ok(state.layers.then(Vec::new))
    }

    async fn remove_view(&self, key: &str) -> Result<(), Error> {
        drop(self.call(format!("remove view {key}"))?);
        Ok(())
    }

    async fn container_stats(&self, _: Option<&str>) -> Result<Vec<ContainerStats>, Error> {
        drop(self.look()?);
        Ok(Vec::new())
    }

    async fn filesystems(&self) -> Result<ImageFsInfoResponse, Error> {
        drop(self.look()?);
        Ok(ImageFsInfoResponse::default())
    }

    async fn changes(
        &self,
        tasks: &TaskTracker,
        stop: CancellationToken,
    ) -> Result<mpsc::Receiver<RuntimeEvent>, Error> {
        drop(self.look()?);
        let (sender, receiver) = mpsc::channel(64);
        if self.lock().ends_streams {
            return Ok(receiver);
        }
        let mut changes = self.changes.subscribe();
        let state = self.state.clone();
        tasks.spawn(async move {
            let follow = async {
                while let Ok(changed) = changes.recv().await {
                    let away = state.lock().away;
                    if away || sender.send(changed).await.is_err() {
                        return;
                    }
                }
            };
            stop.run_until_cancelled(follow).await;
        });
        Ok(receiver)
    }
}
