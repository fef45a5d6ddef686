//! Starts the runtime: its directory, what the last run left, and its servers.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use host::cgroup::Driver;
use host::files::damage::FileError;
use offload::PathExt;
use offload::fs::File;
use small_code::SpawnBoxedInSet;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::handlers::Handlers;
use crate::node::Node;
use crate::records::Layout;
use crate::runtime::Runtime;
use crate::state::Table;
use crate::{hand_over, migrations, recovery, rootfs, service, streams};

/// How long operations in progress may take to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// A subscriber that falls further behind is disconnected, and lists again.
const EVENT_BACKLOG: usize = 512;

pub struct Config {
    pub root: PathBuf,
    pub socket: PathBuf,
    pub cni_conf_dir: PathBuf,
    pub cni_bin_dirs: Vec<PathBuf>,
    pub cgroup_driver: Driver,
    pub registries_file: Option<PathBuf>,
    pub mirrors_only: bool,
    /// Names and their programs. The default handler has the empty name.
    pub handlers: Vec<(String, PathBuf)>,
    pub nonroot_devices: bool,
}

pub async fn run(config: Config, shutdown: CancellationToken) -> Result<()> {
    let root = &config.root;
    let (layout, _lock) = open_directory(root).with_context(|| format!("cannot use {}", root.display()))?;
    let images = image_store::Store::open(&layout.images(), config.registries_file.as_deref())?;
    let entropy = Entropy::from_os();
    let runtime = Arc::new(Runtime {
        node: Node::detect(config.cgroup_driver, config.nonroot_devices)?,
        handlers: Handlers::new(&layout, config.handlers).await?,
        seccomp_programs: Default::default(),
        images: images.with_mirrors_only(config.mirrors_only),
        network: sandbox_network::Network::new(config.cni_conf_dir, config.cni_bin_dirs),
        stream_server: stream_server::Server::bind(entropy.clone())
            .await
            .context("failed to listen on loopback")?,
        sandboxes: Table::new("sandbox"),
        containers: Table::new("container"),
        events: tokio::sync::broadcast::Sender::new(EVENT_BACKLOG),
        operations: TaskTracker::new(),
        watchers: TaskTracker::new(),
        clock: Clock::system(),
        entropy,
        layout,
    });

    // Clients that connect meanwhile wait, and never see a partial list.
    let socket = &config.socket;
    let listener = listen(socket).with_context(|| format!("failed to listen on {}", socket.display()))?;
    recovery::recover(&runtime).await?;
    migrations::run(&runtime);
    tracing::info!(socket = %socket.display(), "serving the CRI");

    // Tasks of their own, so that no connection waits while one of them waits for the disk.
    let mut upkeep = JoinSet::new();
    let for_images = runtime.clone();
    upkeep.spawn_boxed(async move { for_images.images.collect_garbage().await });
    let for_network = runtime.clone();
    upkeep.spawn_boxed(async move { for_network.network.maintain().await });
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = grpc::serve(listener, service::build(&runtime)) => {}
        () = runtime.stream_server.serve(Arc::new(streams::Backend(runtime.clone()))) => {}
        _ = upkeep.join_next() => {}
    }

    upkeep.abort_all();
    runtime.operations.close();
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, runtime.operations.wait()).await.is_err() {
        tracing::warn!(operations = runtime.operations.len(), "exiting with operations in progress");
    }
    hand_over::run(&runtime).await;
    rootfs::unmount(&runtime.layout.execs())
}

/// Returns the directory and the lock on it.
fn open_directory(root: &Path) -> Result<(Layout, File)> {
    host::files::create_dir_if_missing(root, 0o700)?;
    let lock = host::files::lock::open_private(&root.join("lock"))?;
    lock.try_lock().context("another runtime is using it")?;

    ensure!(
        host::mount::filesystem_of(root)? != "overlay",
        "it is on overlayfs, which cannot hold the layers of images; put the data directory on a volume"
    );
    let mount_flags = offload::in_place(|| rustix::fs::statvfs(root))?.f_flag;
    ensure!(
        !mount_flags.contains(rustix::fs::StatVfsMountFlags::NOEXEC),
        "its file system is mounted with noexec"
    );

    let layout = Layout::new(root.real_path()?);
    for directory in [layout.sandboxes(), layout.containers(), layout.programs(), layout.execs()] {
        host::files::create_dir(&directory, 0o700).map_err(FileError::access(&directory))?;
    }

    // In memory, so that exec probes neither wear the disk nor fail when it is full.
    rootfs::unmount(&layout.execs())?;
    offload::in_place(|| {
        rustix::mount::mount("tmpfs", layout.execs(), "tmpfs", rustix::mount::MountFlags::NOEXEC, c"mode=700")
    })?;

    // Sandboxes share this root read-only, so their mount points must exist.
    for directory in ["", "dev", "proc", "sys"] {
        host::files::create_dir(&layout.pause_root().join(directory), 0o755)?;
    }
    install(&layout.pause_root().join("pause"), host::process::pause::PAUSE)?;
    install(&layout.monitor(), &host::containers::monitor_program()?)?;
    Ok((layout, lock))
}

/// An unchanged program is left alone: its processes keep sharing its pages, and a full disk does not prevent a start.
fn install(path: &Path, program: &[u8]) -> Result<(), FileError> {
    if offload::fs::read(path).is_ok_and(|installed| installed == program) {
        return Ok(());
    }
    host::files::write_atomic(path, program, 0o755).map_err(FileError::access(path))
}

fn listen(socket: &Path) -> Result<UnixListener> {
    if socket.lstat().is_ok_and(|found| found.file_type().is_socket()) {
        ensure!(
            std::os::unix::net::UnixStream::connect(socket).is_err(),
            "another process is listening on it"
        );
        offload::fs::remove_file(socket)?;
    }

    // Access to the socket amounts to root, so it must not be open to others even for a moment.
    let mask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o177));
    let listener = UnixListener::bind(socket);
    rustix::process::umask(mask);
    Ok(listener?)
}
