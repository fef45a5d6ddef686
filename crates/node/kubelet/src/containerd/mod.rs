//! The containerd that Skiff runs, with its configuration, root, state and socket under the data directory. It outlives
//! every Skiff process and is adopted by the next one. The system's own containerd is never touched.

mod config;
mod leaks;
pub(crate) mod manager;
mod proxy;

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cri::messages::{ImageSpec, ImageStatusRequest, StatusRequest, VersionRequest};
use host::cgroup::Driver;
use host::process::{Command, Daemon, Identity, LinuxRunner, ProcessError, Runner};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use transport::retry::Backoff;

pub use config::{HostCapabilities, Layout};

use crate::archive::{PAUSE_IMAGE, pause_image};
use crate::containerd_config::ContainerdAdditions;
use crate::image_archives::ctr_import;

/// How long containerd may take from its start to its first response.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How often its socket is polled during startup.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);

/// An error in managing containerd.
#[derive(Debug, thiserror::Error)]
pub enum ContainerdError {
    /// A file operation failed.
    #[error("failed to access {path}: {cause}")]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// The program could not be started, or an import failed.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// It exited, or did not respond in time.
    #[error("containerd is not responding at {socket} ({reason}); see {log}")]
    NotResponding {
        /// Its socket.
        socket: PathBuf,
        /// Why we stopped waiting.
        reason: String,
        /// Its log file.
        log: PathBuf,
    },
    /// It returned an error.
    #[error(transparent)]
    Cri(#[from] cri::Error),
    /// Another process owns the socket.
    #[error(
        "another process ({0}) is listening on the socket of Skiff's containerd; stop it or use another data directory"
    )]
    SocketInUse(String),
}

impl ContainerdError {
    fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::File { path: path.to_owned(), cause }
    }
}

/// Skiff's own containerd.
#[derive(Debug, Clone)]
pub struct Containerd {
    layout: Layout,
    facts: HostCapabilities,
    program: PathBuf,
    additions: ContainerdAdditions,
    keeps_configuration: bool,
}

impl Containerd {
    /// The containerd of `data_dir`; nothing is started yet.
    pub fn new(data_dir: &Path, program: PathBuf, cni_plugins: PathBuf) -> Result<Self, ContainerdError> {
        let layout = Layout::under(data_dir);

        host::files::create_dir(&layout.directory, 0o700)
            .map_err(ContainerdError::file(&layout.directory))?;
        std::fs::create_dir_all(&layout.cni_config).map_err(ContainerdError::file(&layout.cni_config))?;
        if let Some(parent) = layout.socket.parent() {
            std::fs::create_dir_all(parent).map_err(ContainerdError::file(parent))?;
        }
        let filesystem = host::mount::filesystem_of(&layout.directory)
            .map_err(ContainerdError::file(&layout.directory))?;
        // Overlay on overlay is refused by the kernel.
        let snapshotter = if filesystem == "overlay" { "native" } else { "overlayfs" };
        let may_lower_oom_score = host::system::has_capability(host::system::CAP_SYS_RESOURCE);
        let sandbox_image = PAUSE_IMAGE.to_owned();
        let cgroup_driver = Driver::default();
        let selinux = host::kernel_features::has_container_selinux();
        let pools = host::kernel_features::huge_pages()
            .map_err(ContainerdError::file(Path::new("/sys/kernel/mm/hugepages")))?;
        let huge_pages = pools.values().any(|bytes| *bytes > 0);
        let facts = HostCapabilities {
            may_lower_oom_score,
            snapshotter,
            cni_plugins,
            sandbox_image,
            cgroup_driver,
            selinux,
            huge_pages,
            has_bin_dirs: false,
        };
        Ok(Self {
            layout,
            facts,
            program,
            additions: ContainerdAdditions::default(),
            keeps_configuration: false,
        })
    }

    /// Sets the cgroup driver.
    #[must_use]
    pub fn with_cgroup_driver(mut self, driver: Driver) -> Self {
        self.facts.cgroup_driver = driver;
        self
    }

    /// Uses the CNI configuration and plugins that another pod network installs.
    #[must_use]
    pub fn with_external_cni(mut self) -> Self {
        self.layout.cni_config = crate::network::STANDARD_CONFIG_DIR.into();
        self.facts.cni_plugins = crate::network::STANDARD_PLUGINS_DIR.into();
        self
    }

    /// Adds the user's registry settings and drop-ins.
    #[must_use]
    pub fn with_additions(mut self, additions: ContainerdAdditions) -> Self {
        self.additions = additions;
        self
    }

    /// Keeps the configuration of the last start, if there is one. It defines the runtimes of the existing containers.
    #[must_use]
    pub fn with_existing_configuration(mut self) -> Self {
        self.keeps_configuration = self.layout.config_file().is_file();
        self
    }

    /// Its files.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Adopts the running containerd if its configuration is current, or starts one. Returns when it responds.
    pub async fn ensure_running(&self) -> Result<Identity, ContainerdError> {
        let current = std::fs::read_to_string(self.layout.config_file()).unwrap_or_default();
        let desired = if self.keeps_configuration {
            current.clone()
        } else {
            self.write_registry_hosts()?;
            // A program that cannot be run is reported when it is started. It must not cost the running containerd.
            let has_bin_dirs = self.has_bin_dirs().await.unwrap_or_else(|_| current.contains("bin_dirs"));
            let facts = HostCapabilities { has_bin_dirs, ..self.facts.clone() };
            self.additions.merge(config::render(&self.layout, &facts), &self.layout.registry_hosts())
        };
        if let Some(running) = self.find_running_process().await? {
            if current == desired && (self.keeps_configuration || proxy::is_current(running.pid)) {
                info!(pid = running.pid, "adopted the running containerd");
                self.write_pid_file(running)?;
                self.wait_ready(running).await?;
                return Ok(running);
            }
            // Containers belong to their shims and do not notice.
            info!(pid = running.pid, "containerd's configuration changed, restarting it");
            self.stop(running).await?;
        }
        self.write(&self.layout.config_file(), desired.as_bytes())?;
        self.start().await
    }

    /// Whether the program knows `bin_dirs`, which replaces `bin_dir` from containerd 2.1 on.
    async fn has_bin_dirs(&self) -> Result<bool, ContainerdError> {
        let defaults = LinuxRunner.run(&Command::new(&self.program).args(["config", "default"])).await?;
        Ok(String::from_utf8_lossy(&defaults.stdout)
            .lines()
            .any(|line| line.trim_start().starts_with("bin_dirs")))
    }

    /// containerd reads these files at each pull, so each is replaced atomically.
    fn write_registry_hosts(&self) -> Result<(), ContainerdError> {
        let root = self.layout.registry_hosts();
        let hosts = self.additions.hosts();
        let fail = |cause| ContainerdError::File { path: root.clone(), cause };
        for (name, text) in hosts {
            host::files::create_dir(&root.join(name), 0o700).map_err(fail)?;
            self.write(&root.join(name).join("hosts.toml"), text.as_bytes())?;
        }
        for directory in crate::files::list(&root).map_err(fail)? {
            if !hosts.keys().any(|name| directory.ends_with(name)) {
                host::remove::remove_tree(&directory).map_err(fail)?;
            }
        }
        Ok(())
    }

    /// Restarts containerd whenever it exits, until `shutdown`. It is then left running.
    pub async fn supervise(&self, first: Identity, shutdown: CancellationToken) {
        let mut running = first;
        let mut backoff = Backoff::new(POLL_INTERVAL, MAX_RESTART_DELAY);
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                result = running.exited() => if let Err(error) = result {
                    warn!(%error, pid = running.pid, "failed to watch the containerd process");
                },
            }
            warn!(pid = running.pid, "containerd exited; restarting it");
            running = loop {
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = backoff.wait() => {}
                }
                match self.ensure_running().await {
                    Ok(identity) => break identity,
                    Err(error) => warn!(%error, "failed to start containerd; retrying"),
                }
            };
        }
    }

    /// Stops containerd; containers keep running.
    pub async fn stop(&self, running: Identity) -> Result<(), ContainerdError> {
        let fail = |cause| ContainerdError::File { path: self.layout.pid_file(), cause };
        running.terminate().map_err(fail)?;
        if let Ok(result) = tokio::time::timeout(STOP_TIMEOUT, running.exited()).await {
            return result.map_err(fail);
        }
        running.kill().map_err(fail)?;
        running.exited().await.map_err(fail)
    }

    async fn start(&self) -> Result<Identity, ContainerdError> {
        self.remove_stale_socket()?;
        let networks = leaks::SandboxNetworks::read(&self.layout)
            .map_err(|cause| ContainerdError::File { path: self.layout.directory.clone(), cause })?;
        let mut daemon = Daemon::new(&self.program, self.layout.log_file())
            .args(["--config".into(), self.layout.config_file().into_os_string()])
            .args(["--log-level", "warn"]);
        for (name, value) in proxy::desired_variables() {
            daemon = daemon.env(name, value);
        }
        let identity = daemon.spawn()?;
        self.write_pid_file(identity)?;
        info!(pid = identity.pid, socket = %self.layout.socket.display(), "started containerd");
        self.wait_ready(identity).await?;
        if let Err(error) = networks.release_leaked(&cri::Client::new(&self.layout.socket)).await {
            warn!(%error, "failed to clean up the network state of the previous containerd");
        }
        Ok(identity)
    }

    /// The process that serves the socket, or is starting up to.
    async fn find_running_process(&self) -> Result<Option<Identity>, ContainerdError> {
        if let Ok(stream) = UnixStream::connect(&self.layout.socket).await {
            let peer = stream.peer_cred().ok().and_then(|peer| peer.pid()).and_then(Identity::of);
            let Some(peer) = peer else { return Ok(None) };
            return if self.is_ours(&peer) {
                Ok(Some(peer))
            } else {
                Err(ContainerdError::SocketInUse(peer.arguments().join(" ")))
            };
        }
        let recorded = Identity::read(&self.layout.pid_file());
        Ok(recorded.filter(|identity| identity.is_alive() && self.is_ours(identity)))
    }

    fn is_ours(&self, process: &Identity) -> bool {
        let config = self.layout.config_file();
        process.arguments().iter().any(|argument| Path::new(argument) == config)
    }

    /// Waits until containerd and its CRI plugin respond.
    async fn wait_ready(&self, process: Identity) -> Result<(), ContainerdError> {
        let client = cri::Client::new(&self.layout.socket);
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let reason = match check_runtime_ready(&client).await {
                Ok(()) => return Ok(()),
                Err(error) => error.to_string(),
            };
            let gone = !process.is_alive();
            if gone || Instant::now() >= deadline {
                let reason = if gone { "it ended".to_owned() } else { reason };
                let socket = self.layout.socket.clone();
                let log = self.layout.log_file();
                return Err(ContainerdError::NotResponding { socket, reason, log });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn write_pid_file(&self, identity: Identity) -> Result<(), ContainerdError> {
        self.write(&self.layout.pid_file(), identity.to_string().as_bytes())
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> Result<(), ContainerdError> {
        host::files::write_atomic(path, bytes, 0o600)
            .map_err(|cause| ContainerdError::File { path: path.to_owned(), cause })
    }

    fn remove_stale_socket(&self) -> Result<(), ContainerdError> {
        let path = &self.layout.socket;
        match std::fs::symlink_metadata(path) {
            Ok(found) if found.file_type().is_socket() => std::fs::remove_file(path)
                .map_err(|cause| ContainerdError::File { path: path.clone(), cause }),
            _ => Ok(()),
        }
    }

    /// Imports the sandbox image if it is missing.
    pub async fn ensure_pause_image(
        &self,
        client: &cri::Client,
        runner: &dyn Runner,
    ) -> Result<(), ContainerdError> {
        let image = ImageSpec { image: PAUSE_IMAGE.to_owned(), ..ImageSpec::default() };
        let request = ImageStatusRequest { image: Some(image), verbose: false };
        if let Ok(response) = client.image_status(request).await
            && response.image.is_some()
        {
            return Ok(());
        }
        let architecture = host::system::machine()
            .map_err(|cause| ContainerdError::File { path: "/proc/meminfo".into(), cause })?
            .architecture;
        let archive = pause_image(&architecture)
            .map_err(|cause| ContainerdError::File { path: PAUSE_IMAGE.into(), cause })?;
        runner
            .run(&ctr_import(&self.layout.socket, Some(self.facts.snapshotter), None).stdin(archive))
            .await?;
        Ok(())
    }
}

/// Succeeds if the runtime reports `RuntimeReady`.
async fn check_runtime_ready(client: &cri::Client) -> Result<(), cri::Error> {
    client.version(VersionRequest::default()).await?;
    let status = client.status(StatusRequest { verbose: false }).await?.status.unwrap_or_default();
    let condition = status.conditions.into_iter().find(|condition| condition.r#type == "RuntimeReady");
    match condition {
        Some(condition) if condition.status => Ok(()),
        Some(condition) => Err(cri::Error::Unavailable(condition.message)),
        None => Err(cri::Error::Unavailable("no RuntimeReady condition".to_owned())),
    }
}
