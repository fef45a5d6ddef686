//! The etcd process of a data directory. It has its own session and outlives the server, which adopts it after a restart.
//!
//! It is configured by a file, with which etcd ignores `ETCD_*` variables, and recognised by its standard input.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use async_trait::async_trait;
use host::process::{Daemon, Identity};
use host::system::disk_reserve::DiskReserve;
use offload::PathExt;
use offload::fs::File;
use serde_json::json;
use store::EtcdAdmin;
use supervisor::{Environment, Supervised};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use transport::reservation::{self, Listener, Reserved};

use crate::account::{Account, Paths};
use crate::files::{self, MemberFiles, MemberRecord};
use crate::plan::{Phase, REMOVED};
use crate::program::{ARCHITECTURE_VARIABLE, Program, Programs, SETTING_BEFORE_3_6};
use crate::protocol::{CLIENT_PORT, PEER_PORT, client_url, peer_url};
use crate::tuning::{METRICS_PORT, Tuning};
use crate::version::{Minor, Requirement, V3_6};
use crate::{exit, memory};

const CONFIG_FLAG: &str = "--config-file";
/// An empty file that only this directory's etcd has as its standard input.
const STDIN: &str = "stdin";
const MEMORY_VARIABLE: &str = "GOMEMLIMIT";
/// Time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// etcd exits when it cannot grow its database or allocate the next WAL segment of 64 MB.
const RESERVE_BYTES: u64 = 160 << 20;
/// The most that etcd recommends, and more than the API server accepts.
const MAX_REQUEST_BYTES: usize = 10 << 20;

/// Binds etcd's ports.
pub async fn bind_ports(address: IpAddr) -> Result<Vec<Listener>> {
    let mut listeners = Vec::new();
    for address in [CLIENT_PORT, PEER_PORT].map(|port| SocketAddr::new(address, port)) {
        listeners.push(reservation::bind(address).await.with_context(|| {
            format!("etcd cannot listen on {address}; stop any other etcd (systemctl disable --now etcd), and check --node-ip")
        })?);
    }
    Ok(listeners)
}

/// Reserves the ports on which etcd listens, which also keeps hostPorts off them.
pub fn reserve_ports(address: IpAddr, tuning: &Tuning) -> Result<Vec<Reserved<()>>> {
    let mut ports = vec![CLIENT_PORT, PEER_PORT];
    if tuning.exposes_metrics {
        ports.push(METRICS_PORT);
    }

    ports
        .into_iter()
        .map(|port| {
            reservation::reserve(SocketAddr::new(address, port)).context("cannot reserve etcd's ports")
        })
        .collect()
}

fn render_config(
    paths: &Paths,
    name: &str,
    record: &MemberRecord,
    version: Minor,
    tuning: &Tuning,
) -> String {
    let certificate = paths.certificate.display().to_string();
    let tls = json!({
        "cert-file": certificate, "key-file": certificate, "client-cert-auth": true,
        "trusted-ca-file": paths.ca.display().to_string(),
    });
    let clients = client_url(record.address);
    let peers = peer_url(record.address);
    let (snapshot_count, catch_up_entries) = memory::raft_entries(host::memory::limit());

    let mut config = json!({
        "name": name,
        "data-dir": paths.data.display().to_string(),
        "listen-client-urls": clients, "advertise-client-urls": clients,
        "listen-peer-urls": peers, "initial-advertise-peer-urls": peers,
        "client-transport-security": tls, "peer-transport-security": tls,
        "initial-cluster": record.initial_cluster,
        "initial-cluster-state": if record.cluster_token.is_empty() { "existing" } else { "new" },
        "initial-cluster-token": record.cluster_token,
        "force-new-cluster": record.force_new_cluster,
        "max-request-bytes": MAX_REQUEST_BYTES,
        "snapshot-count": snapshot_count,
        // A member that returns from a partition does not force an election.
        "pre-vote": true,
        "enable-grpc-gateway": false,
        "logger": "zap", "log-level": "warn", "log-outputs": ["stderr"],
    });

    // This setting has another name in each version. Those before 3.6 ignore the others, but 3.6 refuses its predecessor's.
    config["snapshot-catchup-entries"] = catch_up_entries.into();
    if version < V3_6 {
        config["SnapshotCatchUpEntries"] = catch_up_entries.into();
        config[SETTING_BEFORE_3_6] = catch_up_entries.into();
    }
    tuning.apply(&mut config, record.address);
    format!("{config:#}\n")
}

/// The member's name at its last start.
pub fn configured_name(files: &MemberFiles) -> Result<String> {
    let path = files.config_path();
    let text = files::read_if_exists(&path)?.unwrap_or_default();
    let config: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();

    let name =
        config["name"].as_str().with_context(|| format!("{} is missing or damaged", path.display()))?;
    Ok(name.to_owned())
}

/// The running etcd of this data directory.
pub fn find_running(files: &MemberFiles) -> Result<Option<Identity>> {
    supervisor::find_by_stdin(&files.member_path(STDIN), CONFIG_FLAG).context("cannot list processes")
}

/// Stops the etcd of this data directory, if it runs.
pub async fn stop(files: &MemberFiles) -> Result<()> {
    let Some(running) = find_running(files)? else { return Ok(()) };
    supervisor::stop(running, STOP_TIMEOUT).await.context("cannot stop etcd")
}

/// Empties the log for a new member, so that [`exit`] does not find the fate of an earlier one.
pub fn start_new_log(files: &MemberFiles) -> Result<()> {
    let path = files.log_path();
    host::files::daemon_log::rotate(&path, 0).with_context(|| format!("cannot rotate {}", path.display()))
}

/// Which etcd is started.
#[derive(Clone, Copy)]
pub enum ProgramChoice<'a> {
    Fixed(&'a Program),
    /// A package or `skiff etcd upgrade` may have replaced the program since the last start.
    AtEachStart(&'a Programs),
}

impl ProgramChoice<'_> {
    pub async fn choose(self, files: &MemberFiles) -> Result<Program> {
        match self {
            Self::Fixed(program) => Ok(program.clone()),
            Self::AtEachStart(programs) if files.has_data() => programs.for_member().await,
            Self::AtEachStart(programs) => programs.for_new_member(Requirement::Any).await,
        }
    }
}

/// A member's etcd, which may not be running.
pub struct EtcdProcess<'a> {
    pub files: &'a MemberFiles,
    pub program: ProgramChoice<'a>,
    pub tuning: &'a Tuning,
    pub name: &'a str,
    pub record: &'a MemberRecord,
    /// A client of this member.
    pub admin: &'a EtcdAdmin,
}

impl EtcdProcess<'_> {
    /// The program, the user and the configuration of a start.
    async fn plan(&self) -> Result<(Program, Account, String)> {
        let program = self.program.choose(self.files).await?;
        let account = Account::choose(self.files, &program).await;

        let paths = account.paths(self.files);
        let config = render_config(&paths, self.name, self.record, program.version.minor, self.tuning);
        Ok((program, account, config))
    }

    fn reserve(&self) -> DiskReserve {
        DiskReserve::new(&self.files.member_path(""), RESERVE_BYTES)
    }

    fn open_stdin(&self) -> Result<File> {
        let path = self.files.member_path(STDIN);
        if !path.is_present() {
            pki::write_private(&path, b"")?;
        }
        File::open(&path).with_context(|| format!("cannot open {}", path.display()))
    }

    /// Records that the cluster has removed the member, if it has, and fails then.
    pub fn refuse_if_removed(&self) -> Result<()> {
        if exit::was_removed(self.files) {
            self.files.save_record(&MemberRecord { phase: Phase::Removed, ..self.record.clone() })?;
            bail!(REMOVED);
        }
        Ok(())
    }
}

fn memory_share() -> String {
    memory::etcd_share(host::memory::limit()).to_string()
}

#[async_trait]
impl Supervised for EtcdProcess<'_> {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn log_file(&self) -> PathBuf {
        self.files.log_path()
    }

    async fn find(&self) -> Result<Option<Identity>> {
        // Before each start or adoption, since the disk may have space again.
        self.reserve().fill();
        find_running(self.files)
    }

    async fn is_current(&self, running: Identity) -> Result<bool> {
        let (program, _, config) = self.plan().await?;
        let is_upgraded = running.program().is_some_and(|path| program.replaces(&path));
        let has_config =
            offload::fs::read(self.files.config_path()).is_ok_and(|found| found == config.as_bytes());

        let environment = Environment::of(running).context("cannot read its environment")?;
        let has_memory_share =
            environment.get(MEMORY_VARIABLE).is_some_and(|found| *found == *memory_share());
        Ok(!is_upgraded && has_config && has_memory_share)
    }

    async fn retire(&self, running: Identity) -> Result<()> {
        supervisor::stop(running, STOP_TIMEOUT).await
    }

    async fn spawn(&self) -> Result<Identity> {
        // The ports are bound only as a test, so that a conflict is reported with its remedy.
        drop(bind_ports(self.record.address).await?);
        self.reserve().release_if_needed();

        let (program, account, config) = self.plan().await?;
        let path = self.files.config_path();
        pki::write_if_changed(&path, &config)?;

        let mut daemon = Daemon::new(&program.path, self.log_file())
            .args([CONFIG_FLAG])
            .args([path])
            .stdin(self.open_stdin()?)
            // A proxy for image pulls must not get the traffic between members.
            .env("NO_PROXY", "*")
            .env("no_proxy", "*")
            .env(MEMORY_VARIABLE, memory_share())
            .env("GOGC", memory::HEAP_GROWTH_PERCENT.to_string());
        if cfg!(target_arch = "aarch64") {
            daemon = daemon.env(ARCHITECTURE_VARIABLE, "arm64");
        }
        if let Account::Unprivileged(account) = account {
            // etcd takes the last file. The first still shows in `ps` whose etcd this is.
            let copy = account.hand_over(self.files)?;
            daemon = daemon.args([CONFIG_FLAG]).args([copy]).user(account.user, account.program);
        }
        Ok(daemon.spawn()?)
    }

    async fn probe(&self, _running: Identity) -> Result<()> {
        if self.admin.without_quorum().known_members().await.is_ok() {
            return Ok(());
        }

        // An etcd that has had no quorum since its start serves only its peers. The kernel accepts connections for a hung one
        // too, but only etcd closes them.
        let mut peer =
            TcpStream::connect((self.record.address, PEER_PORT)).await.context("its peer port is closed")?;
        peer.shutdown().await?;
        tokio::io::copy(&mut peer.take(1 << 10), &mut tokio::io::sink()).await?;
        Ok(())
    }

    fn explain_exit(&self) -> Option<String> {
        Some(exit::explanation(self.files))
    }

    fn check_restart(&self) -> Result<()> {
        self.refuse_if_removed()?;
        if !self.files.has_data() {
            bail!("etcd's data in {} is gone", self.files.member_path("data").display());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::V3_5;

    #[test]
    fn etcd_3_6_gets_no_experimental_setting() {
        let record = MemberRecord::new(Phase::Member, [192, 0, 2, 1].into());
        let config_of = |version| {
            render_config(
                &Account::Own.paths(&MemberFiles::new("data".as_ref())),
                "server-1",
                &record,
                version,
                &Tuning::default(),
            )
        };

        assert!(config_of(V3_5).contains("experimental-snapshot-catch-up-entries"));
        assert!(config_of(V3_6).contains("snapshot-catchup-entries"));
        assert!(!config_of(V3_6).contains("experimental-"));
    }
}
