//! The socket and the process of a container runtime that Skiff runs. It outlives the kubelet, and its containers outlive it.

pub(crate) mod environment;

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use host::process::{Daemon, Identity, ProcessError};
use host::system::disk_reserve::DiskReserve;
use offload::PathExt;
use tokio::net::UnixStream;

/// How long a runtime may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// containerd writes to its database when it starts.
const RESERVE_BYTES: u64 = 4 << 20;
/// The limit of a Unix socket path, less the terminating zero and the `.ttrpc` that containerd appends.
pub(crate) const MAX_SOCKET_PATH: usize = 108 - ".ttrpc".len() - 1;

/// An error in managing a container runtime.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// A file operation failed.
    #[error("failed to access {path}: {cause}")]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// A record cannot be used.
    #[error(transparent)]
    Record(#[from] host::files::damage::FileError),
    /// The program could not be started, or an import failed.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// Its process did not end.
    #[error("failed to stop {0}: {1:#}")]
    Stop(&'static str, anyhow::Error),
    /// It returned an error.
    #[error(transparent)]
    Cri(#[from] cri::Error),
    /// The installed containerd has this version, and is too old for the running containers.
    #[error(
        "containerd {0} would kill the running containers, which are of containerd 2. Install that again; or, to change to {0}, run \
         `skiff stop` and start again"
    )]
    Downgrade(String),
    /// Another process owns the socket.
    #[error(
        "another process ({0}) is listening on the socket of Skiff's container runtime; stop it or use another data directory"
    )]
    SocketInUse(String),
}

impl DaemonError {
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::File { path: path.to_owned(), cause }
    }
}

/// The socket `name` in `directory`. If that path is too long for a socket, it is under `/run/skiff`, in a directory named
/// after the data directory.
pub(crate) fn socket_path(data_dir: &Path, directory: &Path, name: &str) -> PathBuf {
    let near = directory.join(name);
    if near.as_os_str().len() <= MAX_SOCKET_PATH {
        return near;
    }

    let hash = crc32fast::hash(data_dir.as_os_str().as_encoded_bytes());
    PathBuf::from(format!("/run/skiff/{hash:08x}/{name}"))
}

/// Replaces a file that only root may read.
pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> Result<(), DaemonError> {
    if path.is_directory() {
        offload::fs::remove_dir(path).map_err(DaemonError::file(path))?;
    }
    host::files::write_atomic(path, bytes, 0o600).map_err(DaemonError::file(path))
}

/// Where the daemon of one data directory is found, whether it runs or not.
#[derive(Debug, Clone)]
pub struct RuntimeDaemon {
    /// What messages call it.
    pub name: &'static str,
    /// The directory with all of its files.
    pub directory: PathBuf,
    /// Its CRI socket.
    pub socket: PathBuf,
    /// The file that identifies its process.
    pub pid_file: PathBuf,
    /// Its log file.
    pub log_file: PathBuf,
    /// An argument that no other process that serves the socket would have.
    pub(crate) identifying_argument: PathBuf,
    /// The arguments before that one.
    pub(crate) leading_arguments: &'static [&'static str],
}

impl RuntimeDaemon {
    pub(crate) fn create_directories(&self) -> Result<(), DaemonError> {
        match host::files::create_dir(&self.directory, 0o700) {
            // Only its mode could not be set again, and `skiff stop` must work on such a disk.
            Err(error)
                if error.kind() == io::ErrorKind::ReadOnlyFilesystem && self.directory.is_directory() => {}
            created => created.map_err(DaemonError::file(&self.directory))?,
        }
        match self.socket.parent() {
            Some(parent) => offload::fs::create_dir_all(parent).map_err(DaemonError::file(parent)),
            None => Ok(()),
        }
    }

    /// The process that serves the socket, or is starting up to.
    pub async fn find_running(&self) -> Result<Option<Identity>, DaemonError> {
        if let Ok(stream) = UnixStream::connect(&self.socket).await {
            let peer = stream.peer_cred().ok().and_then(|peer| peer.pid()).and_then(Identity::of);
            let Some(peer) = peer else { return Ok(None) };
            return if self.is_ours(&peer) {
                Ok(Some(peer))
            } else {
                Err(DaemonError::SocketInUse(peer.arguments().join(" ")))
            };
        }

        let recorded = Identity::read(&self.pid_file);
        if let Some(recorded) = recorded.filter(|identity| identity.is_alive() && self.is_ours(identity)) {
            return Ok(Some(recorded));
        }

        // Both files may be lost while it runs, and a second one would wait for its lock.
        offload::in_place(|| {
            let mut processes =
                host::process::all().map_err(DaemonError::file(Path::new("/proc")))?.into_iter();
            Ok(processes
                .find(|process| supervisor::shares_network(*process) && self.is_started_by_skiff(process)))
        })
    }

    fn is_ours(&self, process: &Identity) -> bool {
        process.arguments().iter().any(|argument| Path::new(argument) == self.identifying_argument)
    }

    /// Stricter than [`Self::is_ours`], since a user's shell or editor may name the same path.
    fn is_started_by_skiff(&self, process: &Identity) -> bool {
        let arguments = process.arguments();
        let Some([_program, leading @ .., next]) = arguments.get(..self.leading_arguments.len() + 2) else {
            return false;
        };
        leading == self.leading_arguments && Path::new(next) == self.identifying_argument
    }

    /// Clears the way for a new process, whose start writes to the disk.
    pub(crate) fn prepare_start(&self) -> Result<(), DaemonError> {
        self.create_directories()?;
        let reserve = DiskReserve::new(&self.directory, RESERVE_BYTES);
        reserve.release_if_needed();
        reserve.fill();

        self.remove_stale_socket()
    }

    /// Starts `command` with the variables of a runtime.
    pub fn spawn(&self, mut command: Daemon) -> Result<Identity, DaemonError> {
        for (name, value) in environment::desired_variables() {
            if let Some(value) = value {
                command = command.env(name, value);
            }
        }

        let identity = command.spawn()?;
        self.write_pid_file(identity);
        Ok(identity)
    }

    /// Stops the daemon; containers keep running.
    pub async fn stop(&self, running: Identity) -> Result<(), DaemonError> {
        supervisor::stop(running, STOP_TIMEOUT).await.map_err(|error| DaemonError::Stop(self.name, error))
    }

    /// The file only matters until the daemon listens, so a full disk need not fail the start.
    pub(crate) fn write_pid_file(&self, identity: Identity) {
        if Identity::read(&self.pid_file) == Some(identity) {
            return;
        }
        if let Err(error) = write_private(&self.pid_file, identity.to_string().as_bytes()) {
            tracing::warn!(%error, "failed to record the PID of {}", self.name);
        }
    }

    fn remove_stale_socket(&self) -> Result<(), DaemonError> {
        match offload::fs::symlink_metadata(&self.socket) {
            Ok(found) if found.file_type().is_socket() || found.is_file() => {
                offload::fs::remove_file(&self.socket).map_err(DaemonError::file(&self.socket))
            }
            _ => Ok(()),
        }
    }
}
