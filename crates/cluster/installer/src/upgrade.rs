//! `skiff upgrade`: takes a snapshot, replaces the installed binary, then restarts the server and the agent. Containers and packet rules
//! are not touched, so the node is not drained. If the new version does not become ready, the old one is restored.
//!
//! Upgrades one machine. The caller upgrades the servers first, then the agents.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::value_ext::ValueExt;
use clap::Args;
use host::mount::bind_mounts::is_same_file;
use host::process::Identity;
use join::skew;
use offload::PathExt;
use serde_json::Value;

use crate::binary::{check_digest, parse_digest};
use crate::node_check;
use crate::processes::{is_skiff, terminate_all};
use crate::service::{
    BINARY, PACKAGED_BINARY, ParseService, ROLES, Service, ServiceProcess, connect, has_unit, install_binary,
    is_systemd_running, runs_packaged_binary, systemctl, unit_name,
};
use crate::trial::{Trial, remove_if_exists};
use crate::versions::{Peers, version_of};

/// Interval of readiness polls. There is nothing to watch while the server restarts.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Enough for a slow machine to list the nodes of a large cluster.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The old binary gets at least this long, so that a short `--timeout` does not make the rollback fail too.
const MIN_ROLLBACK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the new processes must keep running once they are ready.
const STABLE_TIME: Duration = Duration::from_secs(3);

/// Flags of `skiff upgrade`.
#[derive(Args, Clone, Debug)]
pub struct UpgradeFlags {
    /// New binary to install; defaults to the running one
    #[arg(long)]
    pub binary: Option<PathBuf>,
    /// SHA-256 that the new binary must have
    #[arg(long, value_parser = parse_digest, value_name = "DIGEST")]
    pub sha256: Option<String>,
    /// Seconds to wait for readiness before rolling back
    #[arg(long, default_value_t = 120)]
    pub timeout: u64,
    /// Do not take a snapshot before upgrading a server
    #[arg(long)]
    pub no_snapshot: bool,
    /// Only take the snapshot of the running server, as the Debian package does before it restarts it
    #[arg(long, conflicts_with_all = ["binary", "sha256", "no_snapshot"])]
    pub snapshot_only: bool,
}

impl UpgradeFlags {
    /// The path of the new binary, whose digest is checked if one was given.
    pub(crate) async fn find_binary(&self) -> Result<PathBuf> {
        let path = match &self.binary {
            Some(file) => file.real_path().with_context(|| format!("--binary {}", file.display()))?,
            None => std::env::current_exe().context("cannot find the running executable")?,
        };

        ensure!(path.is_regular_file(), "{} is not a file", path.display());
        if let Some(digest) = &self.sha256 {
            check_digest(&path, digest).await?;
        }
        Ok(path)
    }
}

/// Checks, replaces, restarts, and waits until the new one is ready.
pub async fn run(flags: UpgradeFlags, parse: ParseService) -> Result<()> {
    if crate::openrc::is_running() {
        bail!(
            "systemd is not running; with OpenRC, save a snapshot and repeat `skiff install` with the new binary"
        );
    }

    let role = ROLES
        .into_iter()
        .find(|role| has_unit(role))
        .context("Skiff is not installed; run `skiff install`")?;
    if flags.snapshot_only {
        let service = InstalledService::find(role, parse, Duration::from_secs(flags.timeout))?;
        let installation = service.installation.context("an agent has no store to take a snapshot of")?;
        return installation.save_before_upgrade().await;
    }

    if runs_packaged_binary(role)? {
        bail!(
            "{} runs a package; upgrade it with `apt-get install ./skiff_VERSION.deb` or `dnf install ./skiff-VERSION.rpm`",
            unit_name(role)
        );
    }
    if !is_systemd_running() {
        bail!("systemd is not running; replace /{BINARY} and restart Skiff manually");
    }

    let trial = Trial::of(role);
    let _lock = trial.try_lock()?.context("another upgrade is running on this machine")?;
    upgrade_and_clean_up(&flags, role, &trial, parse).await
}

/// Upgrades to the binary that a cluster upgrade has staged, and leaves any error for the service to report. The service has
/// passed the lock to this process.
pub(crate) async fn run_staged(
    role: &'static str,
    digest: String,
    timeout: u64,
    parse: ParseService,
) -> Result<()> {
    let trial = Trial::of(role);
    let binary = Some(trial.staged.clone());
    let flags =
        UpgradeFlags { binary, sha256: Some(digest), timeout, no_snapshot: true, snapshot_only: false };

    let outcome = upgrade_and_clean_up(&flags, role, &trial, parse).await;
    if let Err(error) = &outcome {
        host::files::write_atomic(&trial.failure, format!("{error:#}").as_bytes(), 0o600)
            .with_context(|| format!("{error:#}; cannot write {}", trial.failure.display()))?;
    }
    outcome
}

async fn upgrade_and_clean_up(
    flags: &UpgradeFlags,
    role: &'static str,
    trial: &Trial,
    parse: ParseService,
) -> Result<()> {
    // An earlier upgrade may have died, and its binary must not become the one to go back to.
    trial.roll_back()?;
    let outcome = Box::pin(upgrade_service(flags, role, trial, parse)).await;

    let removed = remove_if_exists(&trial.staged);
    let finished = trial.finish().await;
    if let Err(error) = removed.and(finished) {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to clean up; the service does so at its next start"
        );
    }
    outcome
}

async fn upgrade_service(
    flags: &UpgradeFlags,
    role: &'static str,
    trial: &Trial,
    parse: ParseService,
) -> Result<()> {
    let installed = &trial.installed;
    let new = flags.find_binary().await?;
    if installed.real_path().is_ok_and(|installed| installed == new) {
        bail!("{} is the installed binary; pass the new one with --binary", new.display());
    }

    let from = version_of(installed).await?;
    let to = version_of(&new).await?;
    skew::check_upgrade(&from, &to)?;
    let outcome = describe_outcome(
        &unit_name(role),
        Build { version: &from, id: &host::process::build_id::of(installed)? },
        Build { version: &to, id: &host::process::build_id::of(&new)? },
    );

    let service = InstalledService::find(role, parse, Duration::from_secs(flags.timeout))?;
    require_sealed_backups(service.installation.as_ref())?;
    let peers = Peers::read(role, service.client()?).await;
    peers.context("cannot check the version skew with the API server")?.check_upgrade(&to)?;

    if !flags.no_snapshot
        && let Some(installation) = service.installation.clone()
    {
        installation
            .save_before_upgrade()
            .await
            .context("nothing was upgraded; --no-snapshot skips the snapshot")?;
    }

    if !trial.staged.real_path().is_ok_and(|staged| staged == new) {
        install_binary(&new, &trial.staged)?;
    }
    trial.write_guard()?;
    systemctl(&["daemon-reload"]).await?;
    replace_binary(&service, trial, &from, &to).await?;
    println!("{outcome}");
    Ok(())
}

fn require_sealed_backups(installation: Option<&backup::Installation>) -> Result<()> {
    let Some(installation) = installation else { return Ok(()) };
    installation.require_sealed_destinations().context("nothing was upgraded")
}

/// If the installed binary has started this one to ask for its version before an upgrade, fails unless this one may take over.
///
/// `skiff upgrade --binary` and `--cluster` run the installed release's checks, which know nothing of later rules. That question
/// is the only time at which they run the new binary before they stop the service.
pub fn check_if_offered(parse: ParseService) -> Result<()> {
    let parent = std::os::unix::process::parent_id().cast_signed();
    let installed = Path::new("/").join(BINARY);
    let runs_installed = |process: &str| is_same_file(Path::new(&format!("/proc/{process}/exe")), &installed);
    if !runs_installed(&parent.to_string()) || runs_installed("self") {
        return Ok(());
    }
    let Some(role) = ROLES.into_iter().find(|role| has_unit(role)) else { return Ok(()) };

    // The service itself asks the binary that a cluster upgrade has staged.
    let is_staged = std::env::args_os().next().is_some_and(|program| program == Trial::of(role).staged);
    let is_upgrade =
        Identity::of(parent).is_some_and(|parent| parent.arguments().iter().any(|word| word == "upgrade"));
    if !is_staged && !is_upgrade {
        return Ok(());
    }

    // The upgrade reports a service that does not run.
    let Some(process) = ServiceProcess::find(&installed, role)? else { return Ok(()) };
    let service = process.read_flags(parse).with_context(|| {
        format!("{} would not start with the settings of the running {role}", api_machinery::VERSION)
    })?;
    require_sealed_backups(service.installation.as_ref())
}

/// Identifies a binary.
struct Build<'a> {
    version: &'a str,
    id: &'a str,
}

/// Says what was done. Builds of one version have no order.
fn describe_outcome(unit: &str, old: Build<'_>, new: Build<'_>) -> String {
    let Build { version: from, id: old_build } = old;
    let Build { version: to, id: new_build } = new;
    if from != to {
        format!("upgraded {unit} from {from} to {to}")
    } else if old_build != new_build {
        format!("replaced build {old_build} of {unit} with build {new_build}; both are {to}")
    } else {
        format!("restarted {unit}, which already had build {new_build} of {to}")
    }
}

/// Restarts the service. A trait so that tests can fake it.
trait Restart {
    /// Restarts everything from the file that is installed now, and waits until it is ready in this version.
    async fn restart(&self, version: &str) -> Result<()>;

    /// Like [`Self::restart`], for the binary that ran before the upgrade.
    async fn restore(&self, version: &str) -> Result<()> {
        self.restart(version).await
    }
}

/// Installs the staged binary and restarts, rolling back on failure.
async fn replace_binary(service: &impl Restart, trial: &Trial, from: &str, to: &str) -> Result<()> {
    let attempt = async {
        trial.begin()?;
        service.restart(to).await
    };
    let Err(error) = attempt.await else { return trial.commit() };

    trial.roll_back().with_context(|| format!("{error:#}"))?;
    println!("rolling back: {}", api_machinery::terminal::escape(&format!("{error:#}")));
    service
        .restore(from)
        .await
        .with_context(|| format!("{error:#}; rolled back to {from}, which did not become ready either"))?;
    Err(error.context(format!("upgrade to {to} failed; rolled back to {from}, which is ready")))
}

/// The service that `skiff install` set up on this machine.
#[derive(Clone)]
struct InstalledService {
    role: &'static str,
    /// The name of its node, if it has one.
    node: Option<String>,
    data_dir: PathBuf,
    /// The server that an agent has joined.
    server_url: Option<String>,
    installation: Option<backup::Installation>,
    ready_timeout: Duration,
}

impl InstalledService {
    /// Reads the flags of the running service.
    fn find(role: &'static str, parse: ParseService, ready_timeout: Duration) -> Result<InstalledService> {
        let binary =
            if runs_packaged_binary(role)? { PACKAGED_BINARY.into() } else { Path::new("/").join(BINARY) };
        let unit = unit_name(role);
        let process = ServiceProcess::find(&binary, role)?
            .with_context(|| format!("{unit} is not running; start it first"))?;

        let Service { node, data_dir, server, installation, .. } = process.read_flags(parse).context(unit)?;
        if role == "agent" && server.is_none() {
            bail!("the agent was started without --server; upgrade the server that runs it");
        }

        Ok(InstalledService { role, node, data_dir, server_url: server, installation, ready_timeout })
    }

    fn client(&self) -> Result<kube::Client> {
        connect(self.server_url.as_deref(), &self.data_dir)
    }

    async fn get_json(&self, path: &str) -> Result<Value> {
        serde_json::from_str(&self.get_text(path).await?)
            .with_context(|| format!("the response to {path} is not JSON"))
    }

    async fn get_text(&self, path: &str) -> Result<String> {
        let client = self.client()?;
        let request = http::Request::get(path).body(Vec::new()).context("invalid request")?;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await;
        response
            .with_context(|| format!("no response to {path} within {REQUEST_TIMEOUT:?}"))?
            .context(path.to_owned())
    }

    async fn check_server_ready(&self, version: &str) -> Result<()> {
        let found = self.get_json("/version").await?;
        let found = api_client::version::real_version(&found);
        if found != version {
            bail!("the server has version {found:?}");
        }
        self.get_text("/readyz").await.map(|_| ())
    }

    /// The `renewTime` of the node's Lease.
    async fn lease_renew_time(&self, node: &str) -> Result<Value> {
        let path =
            api_client::path::object("coordination.k8s.io/v1", Some("kube-node-lease"), "leases", node)?;
        Ok(self.get_json(&path).await?["spec"]["renewTime"].take())
    }

    /// Fails unless the node is Ready at this version, and has renewed its Lease after `since`.
    async fn check_node_ready(&self, node: &str, version: &str, since: &Value) -> Result<()> {
        let status =
            self.get_json(&api_client::path::object("v1", None, "nodes", node)?).await?["status"].take();
        let found = &status["nodeInfo"]["kubeletVersion"];
        if found != version {
            bail!("node {node} has version {found}");
        }

        let mut conditions = status["conditions"].array_or_empty().iter();
        if !conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True") {
            bail!("node {node} is not ready");
        }
        if self.lease_renew_time(node).await? == *since {
            bail!("node {node} has not renewed its Lease");
        }
        Ok(())
    }

    /// Polls until the check passes or the timeout expires.
    async fn poll_until<T, F: Future<Output = Result<T>>>(&self, check: impl Fn() -> F) -> Result<T> {
        let deadline = tokio::time::Instant::now() + self.ready_timeout;
        loop {
            match check().await {
                Err(error) if tokio::time::Instant::now() >= deadline => {
                    return Err(error.context(format!("not ready within {:?}", self.ready_timeout)));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                Ok(value) => return Ok(value),
            }
        }
    }

    /// systemd restarts a process that keeps crashing, and it may look ready in between.
    async fn check_stable(&self) -> Result<()> {
        let processes = host::process::all().context("cannot list processes")?;
        let mut roles = vec![self.role];
        if self.role == "server" && self.node.is_some() {
            roles.push("agent");
        }

        tokio::time::sleep(STABLE_TIME).await;
        for role in roles {
            let has_lasted =
                processes.iter().any(|process| process.is_alive() && is_skiff(process, &self.data_dir, role));
            ensure!(has_lasted, "the {role} exited right after it became ready");
        }
        Ok(())
    }

    async fn restart_until_ready(&self, version: &str) -> Result<()> {
        // Each version writes its own units. If that fails, the service tries again when it starts.
        if let Err(error) = host::process::run(&format!("/{BINARY}"), &["service", "refresh"]).await {
            tracing::warn!(%error, "failed to update the systemd units");
        }

        systemctl(&["restart", &unit_name(self.role)]).await?;
        if self.role == "server" {
            self.poll_until(|| self.check_server_ready(version)).await?;
            println!("the server is ready at version {version}");
        }

        let Some(node) = &self.node else { return Ok(()) };
        if self.role == "server" {
            // The server restarts the agent from the new binary.
            terminate_all(|process| is_skiff(process, &self.data_dir, "agent")).await?;
        }
        // Only now, since the previous agent would have written another.
        node_check::discard_report(&self.data_dir)?;

        let since = self.poll_until(|| self.lease_renew_time(node)).await?;
        self.poll_until(|| self.check_node_ready(node, version, &since)).await?;
        println!("node {node} is ready at version {version}");
        Ok(())
    }
}

impl Restart for InstalledService {
    async fn restart(&self, version: &str) -> Result<()> {
        let could_start_pods = node_check::can_start_pods(&self.data_dir);
        self.restart_until_ready(version).await?;

        // A node with running pods stays Ready when it can start no others.
        if self.node.is_some() {
            node_check::report_after_upgrade(&self.data_dir, could_start_pods, self.ready_timeout).await?;
        }
        self.check_stable().await
    }

    async fn restore(&self, version: &str) -> Result<()> {
        let ready_timeout = self.ready_timeout.max(MIN_ROLLBACK_TIMEOUT);
        InstalledService { ready_timeout, ..self.clone() }.restart_until_ready(version).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts only if the binary's contents are the expected version.
    struct Fake(PathBuf);

    impl Restart for Fake {
        async fn restart(&self, version: &str) -> Result<()> {
            let found = std::fs::read_to_string(&self.0)?;
            if found != version {
                bail!("{found:?} does not start");
            }
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_failed_upgrade_is_rolled_back() {
        for (content, works) in [("broken", false), ("v2", true)] {
            let (_root, trial) = crate::trial::tests::machine_with_staged(content);
            let outcome = replace_binary(&Fake(trial.installed.clone()), &trial, "v1", "v2").await;
            let now = std::fs::read_to_string(&trial.installed).expect("a file");
            assert_eq!((outcome.is_ok(), now.as_str()), (works, if works { "v2" } else { "v1" }));
            assert!(!trial.is_open());
            if let Err(error) = outcome {
                let printed = format!("{error:#}");
                assert_eq!(
                    printed,
                    "upgrade to v2 failed; rolled back to v1, which is ready: \"broken\" does not start"
                );
            }
        }
    }

    #[test]
    fn only_a_newer_version_is_called_an_upgrade() {
        let outcome =
            |version, id| describe_outcome("unit", Build { version: "v1", id: "aa" }, Build { version, id });
        assert_eq!(outcome("v2", "bb"), "upgraded unit from v1 to v2");
        assert_eq!(outcome("v1", "bb"), "replaced build aa of unit with build bb; both are v1");
        assert_eq!(outcome("v1", "aa"), "restarted unit, which already had build aa of v1");
    }
}
