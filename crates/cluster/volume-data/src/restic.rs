//! Finds or fetches restic, and runs it against a repository that this process serves on loopback.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use api_machinery::entropy::Entropy;
use futures::future::BoxFuture;
use host::process::confinement::{Confinement, View};
use host::process::{Command, LinuxRunner, Output, Runner as _};
use host::system::distribution::install_command;
use http::{Request, Response, StatusCode};
use http_connection::{Body, Handler};
use hyper::body::Incoming;
use image_store::program::ImageSources;
use small_code::SpawnBoxedInSet as _;
use tokio::task::JoinSet;
use transport::fair::FairConnectionLimit;
use transport::reservation::Listener;

use crate::protocol::{REPOSITORY, respond};

const IMAGE: &str = "docker.io/restic/restic:0.18.1";
/// The program from that image, below the data directory.
const OWN_COPY: &str = "agent/programs/restic-0.18.1";
/// The first that reads the compressed repositories which later ones create.
const MIN_VERSION: (u32, u32) = (0, 14);
/// The first with `restore --sparse` and `backup --no-scan`.
const SPARSE_VERSION: (u32, u32) = (0, 15);
/// The first that keeps the right parts of files that a restore finds.
const RESUMING_VERSION: (u32, u32) = (0, 17);

/// Only a hang takes this long.
pub const NO_LIMIT: Duration = Duration::from_hours(72);
/// The limit on restic's output, of which the list of snapshots is the longest.
const MAX_OUTPUT_BYTES: usize = 16 << 20;
const MAX_CONNECTIONS: usize = 64;

/// Where a machine gets restic from.
#[derive(Clone, Debug)]
pub struct ResticSources {
    /// Absolute.
    pub data_dir: PathBuf,
    /// For when none is installed.
    pub images: ImageSources,
}

#[derive(Clone, Debug)]
pub struct Program {
    path: PathBuf,
    version: (u32, u32),
}

impl Program {
    pub async fn at(path: PathBuf) -> Result<Program> {
        let output = LinuxRunner.run(&Command::new(&path).args(["version"])).await?;
        let version = parse_version(&String::from_utf8_lossy(&output.stdout))
            .with_context(|| format!("{} does not print restic's version", path.display()))?;

        ensure!(version >= MIN_VERSION, "{} is older than restic 0.14", path.display());
        Ok(Program { path: std::path::absolute(path)?, version })
    }
}

/// From `restic 0.14.0 compiled with …`.
fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.strip_prefix("restic ")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Whose restic it is.
#[derive(Clone, Copy)]
pub enum Side {
    Server,
    Agent,
}

impl ResticSources {
    /// Has a working directory for each PV, since that has one operation at a time.
    pub(crate) fn work_dirs(&self, side: Side) -> PathBuf {
        self.data_dir.join(match side {
            Side::Server => "server/volume-work",
            Side::Agent => "agent/volume-work",
        })
    }

    /// Removes the caches that a crash has left.
    pub(crate) fn clear_work_dirs(&self, side: Side) {
        if let Err(error) = host::files::remove::remove_tree(&self.work_dirs(side)) {
            tracing::warn!(%error, "failed to remove restic's earlier caches");
        }
    }

    /// The installed restic, or else a copy from its image.
    pub(crate) async fn find(&self) -> Result<Program> {
        let installed = async {
            Program::at(host::system::access::find_program("restic").context("restic is not in PATH")?).await
        };
        let reason = match installed.await {
            Ok(program) => return Ok(program),
            Err(reason) => reason,
        };

        // One that is missing or damaged is fetched.
        let own = self.data_dir.join(OWN_COPY);
        if let Ok(program) = Program::at(own.clone()).await {
            return Ok(program);
        }

        tracing::info!(image = IMAGE, reason = format!("{reason:#}"), "taking restic from its image");
        self.images.extract_program(IMAGE, "restic", &own).await.with_context(|| {
            format!(
                "{reason:#}. Install it ({}), or put an archive of {IMAGE} into {}. That image cannot be had",
                install_command("restic"),
                self.images.archives_dir.display()
            )
        })?;
        Program::at(own).await
    }
}

/// Responds to the requests of restic's REST backend, whose paths begin with [`REPOSITORY`].
pub type Backend = Arc<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// restic with one repository. Dropping it stops the listener, and removes restic's cache.
pub struct Restic {
    program: Program,
    url: String,
    password: String,
    work_dir: PathBuf,
    _listener: JoinSet<()>,
}

impl Restic {
    /// `work_dir` is for this alone, and is emptied.
    pub async fn start(
        program: Program,
        password: String,
        work_dir: PathBuf,
        backend: Backend,
        entropy: &Entropy,
    ) -> Result<Restic> {
        host::files::remove::remove_tree(&work_dir)?;
        offload::fs::create_dir_all_with_mode(work_dir.join("root/data"), 0o700)
            .with_context(|| format!("cannot create {}", work_dir.display()))?;

        // Every local user can connect, so the path is a secret.
        let secret = format!("/{}", entropy.uuid());
        let listener = transport::reservation::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await?;
        let url = format!("rest:http://{}{secret}{REPOSITORY}/", listener.local_addr()?);

        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(serve(listener, secret, backend));
        Ok(Restic { program, url, password, work_dir, _listener: tasks })
    }

    pub fn has_sparse_restore(&self) -> bool {
        self.program.version >= SPARSE_VERSION
    }

    pub fn can_resume_restore(&self) -> bool {
        self.program.version >= RESUMING_VERSION
    }

    /// A command that sees no volume.
    pub fn command(&self, args: &[&str]) -> Command {
        // Few connections, small packs and an eager collector keep it within a small machine's memory.
        let mut command = Command::new(&self.program.path).args(["--option=rest.connections=2"]);
        command = command.args(args.iter().copied()).timeout(NO_LIMIT);
        for (name, value) in [
            ("RESTIC_REPOSITORY", self.url.as_str()),
            ("RESTIC_PASSWORD", &self.password),
            ("RESTIC_PACK_SIZE", "8"),
            ("GOGC", "50"),
            ("TZ", "UTC"),
        ] {
            command.env.insert(name.into(), value.into());
        }
        command.env.insert("RESTIC_CACHE_DIR".into(), self.work_dir.join("cache").into());
        command.env.insert("TMPDIR".into(), self.work_dir.clone().into());

        command.output_limit = MAX_OUTPUT_BYTES;
        command.confinement = Some(Confinement { directory: self.work_dir.join("root"), views: Vec::new() });
        command
    }

    /// A command that has `directory` as `data` in its working directory. Snapshots have the volume under that name.
    pub fn command_on(&self, directory: &Path, is_writable: bool, args: &[&str]) -> Command {
        let root = self.work_dir.join("root");
        // Another node has written the snapshot, which may have more than `data`.
        let views = vec![
            View { source: root.clone(), at: root.clone(), is_writable },
            View { source: directory.to_owned(), at: root.join("data"), is_writable },
        ];
        let mut command = self.command(args);
        command.confinement = Some(Confinement { directory: root, views });

        // Its buffers take most of its memory here, so an eager collector would only cost time.
        command.env.insert("GOGC".into(), "100".into());
        command
    }
}

impl Drop for Restic {
    fn drop(&mut self) {
        if let Err(error) = host::files::remove::remove_tree(&self.work_dir) {
            tracing::warn!(%error, "failed to remove restic's cache");
        }
    }
}

/// Runs a command of [`Restic`], and returns its standard output.
pub async fn run(command: &Command) -> Result<Vec<u8>> {
    let output = LinuxRunner.output(command).await?;
    if output.success() { Ok(output.stdout) } else { Err(describe_failure(&output)) }
}

/// restic names the first file that failed at the start of its output, and its conclusion at the end.
pub fn describe_failure(output: &Output) -> anyhow::Error {
    if output.status == 128 + 9 {
        return anyhow!("restic was killed, probably for lack of memory");
    }

    let text = String::from_utf8_lossy(&output.stderr);
    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    let ends: Vec<String> = lines
        .next()
        .into_iter()
        .chain(lines.next_back())
        .map(|line| line.chars().take(350).collect())
        .collect();
    anyhow!("restic failed with exit status {}: {}", output.status, ends.join("; "))
}

async fn serve(listener: Listener, secret: String, backend: Backend) {
    let limit = FairConnectionLimit::with_unauthenticated(MAX_CONNECTIONS, MAX_CONNECTIONS / 2);
    let mut connections = JoinSet::new();
    loop {
        let (stream, _, slot) = limit.accept(&listener).await;
        while connections.try_join_next().is_some() {}

        let (secret, backend, connection) = (secret.clone(), backend.clone(), slot.handle());
        let handler: Handler = Box::new(move |mut request| {
            let target = request.uri().path_and_query().map_or("", |target| target.as_str());
            let Some(Ok(uri)) = target.strip_prefix(&secret).map(str::parse) else {
                return Box::pin(async { respond(StatusCode::NOT_FOUND, "") });
            };
            connection.authenticate("restic");
            *request.uri_mut() = uri;
            backend(request)
        });

        let serving = slot.run(http_connection::serve(Box::new(stream), NO_LIMIT, handler));
        connections.spawn_boxed(futures::FutureExt::map(serving, drop));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        assert_eq!(parse_version("restic 0.14.0 compiled with go1.19.8 on linux/amd64\n"), Some((0, 14)));
        assert!(parse_version("restic 0.9.6 compiled with go1.12").unwrap() < MIN_VERSION);
        assert_eq!(parse_version("rustic 0.9.5"), None);
    }
}
