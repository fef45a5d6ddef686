//! nftables behind a trait: atomic scripts, fast atomic element updates, listing and monitoring. The implementation
//! runs `nft`, and uses netlink where that is too slow. Rules are opaque here.

pub mod conntrack;
mod crash_workaround;
pub mod netlink;

use std::collections::{BTreeSet, VecDeque};
use std::os::unix::process::ExitStatusExt;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use offload::Mutex;
use serde_json::Value;
use small_code::{CollectBTree, SpawnBoxed};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::netlink::{Connection, ElementChange, Family, Monitor, TableEvent};
use crate::network::ip_family::IpFamily;

const MAX_OWN_PIDS: usize = 64;

/// A failed nftables request.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The program is missing or could not be started.
    #[error("failed to run nft: {0}")]
    Start(std::io::Error),
    /// `nft` or the kernel rejected the request; nothing was applied.
    #[error("nft failed: {0}")]
    Refused(String),
    /// `nft` crashed, or was killed.
    #[error("nft was ended by signal {0}")]
    Signalled(i32),
    /// The listing was not JSON.
    #[error("failed to parse the JSON output of nft: {0}")]
    Listing(serde_json::Error),
    /// The netlink socket failed.
    #[error("failed to open an nftables netlink socket: {0}")]
    Connection(std::io::Error),
    /// The kernel rejected element changes; none was applied.
    #[error("failed to update nftables set elements: {0}")]
    Elements(std::io::Error),
}

/// The kernel's nftables.
#[async_trait]
pub trait Nft: Send + Sync {
    /// Applies a script in one transaction: all of it or nothing.
    async fn apply(&self, script: &str) -> Result<(), NftError>;

    /// Changes elements of a table, in the given order and in one transaction.
    async fn change(
        &self,
        family: IpFamily,
        table: &str,
        changes: Vec<ElementChange>,
    ) -> Result<(), NftError>;

    /// The table as `nft --json` prints it, or `None` if there is no such table.
    async fn list(&self, family: IpFamily, table: &str) -> Result<Option<Value>, NftError>;

    /// Signals whenever another process changes one of these `ip`, `ip6`, `inet` or `bridge` tables. Bursts are coalesced;
    /// none is lost. Monitoring has started when this returns.
    fn monitor(&self, tables: &[&str]) -> Result<mpsc::Receiver<()>, NftError>;
}

/// The host's nftables, in the network namespace of the threads that create and use this value.
pub struct NftProgram {
    tasks: TaskTracker,
    stop: CancellationToken,
    connection: Mutex<Option<Arc<Connection>>>,
    /// PIDs of the most recent `nft` runs, whose changes monitors ignore.
    own_pids: Arc<Mutex<VecDeque<u32>>>,
    has_crashed: AtomicBool,
    _stop_on_drop: DropGuard,
}

impl NftProgram {
    /// Monitors run on `tasks` and end with this value.
    pub fn new(tasks: TaskTracker) -> Self {
        let stop = CancellationToken::new();
        Self {
            tasks,
            stop: stop.clone(),
            connection: Mutex::default(),
            own_pids: Arc::default(),
            has_crashed: AtomicBool::new(false),
            _stop_on_drop: stop.drop_guard(),
        }
    }

    /// Makes monitors ignore the changes of a child process such as `iptables-restore`.
    pub fn ignore_changes_by(&self, process: u32) {
        let mut own_pids = self.own_pids.lock();
        own_pids.push_back(process);
        if own_pids.len() > MAX_OWN_PIDS {
            own_pids.pop_front();
        }
    }

    /// Like [`Nft::change`], in a table of any family.
    pub async fn change_in(
        &self,
        family: Family,
        table: &str,
        changes: Vec<ElementChange>,
    ) -> Result<(), NftError> {
        let connection = self.connection()?;
        let table = table.to_owned();
        let work = small_code::spawn_blocking(move || connection.change(family, &table, &changes));
        work.await.map_err(|error| NftError::Elements(error.into()))?.map_err(NftError::Elements)
    }

    async fn run(&self, script: &str) -> Result<(), NftError> {
        let mut child = offload::in_place(|| {
            nft_command(&["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn()
        })
        .map_err(NftError::Start)?;
        if let Some(pid) = child.id() {
            self.ignore_changes_by(pid);
        }

        let written = match child.stdin.take() {
            Some(mut stdin) => stdin.write_all(script.as_bytes()).await,
            None => Ok(()),
        };

        // If nft has stopped reading, its own error says why.
        check_exit(&child.wait_with_output().await.map_err(NftError::Start)?)?;
        written.map_err(NftError::Start)
    }

    fn connection(&self) -> Result<Arc<Connection>, NftError> {
        let mut connection = self.connection.lock();
        if let Some(connection) = &*connection {
            return Ok(connection.clone());
        }
        let new = Arc::new(Connection::open().map_err(NftError::Connection)?);
        Ok(connection.insert(new).clone())
    }
}

fn nft_command(arguments: &[&str]) -> tokio::process::Command {
    let mut command = crate::process::child_command("nft".as_ref());
    command.args(arguments).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

async fn nft_output(arguments: &[&str]) -> Result<Output, NftError> {
    offload::in_place(|| nft_command(arguments).output()).await.map_err(NftError::Start)
}

/// A table's family and name.
#[derive(Clone, Debug)]
pub struct TableName {
    /// Such as `inet`.
    pub family: String,
    /// The name.
    pub name: String,
}

/// All tables. `nft list tables` would read their sets, on which it can crash.
pub async fn list_tables() -> Result<Vec<TableName>, NftError> {
    let output = nft_output(&["list", "chains"]).await?;
    check_exit(&output)?;

    let table_of = |line: &str| {
        let mut words = line.strip_prefix("table ")?.split(' ').map(str::to_owned);
        Some(TableName { family: words.next()?, name: words.next()? })
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(table_of).collect())
}

/// Deletes a table that exists.
pub async fn delete_table(family: &str, name: &str) -> Result<(), NftError> {
    NftProgram::new(TaskTracker::new()).apply(&format!("delete table {family} {name}\n")).await
}

fn check_exit(output: &Output) -> Result<(), NftError> {
    match output.status.signal() {
        Some(signal) => Err(NftError::Signalled(signal)),
        None if output.status.success() => Ok(()),
        None => Err(NftError::Refused(String::from_utf8_lossy(&output.stderr).into_owned())),
    }
}

#[async_trait]
impl Nft for NftProgram {
    async fn apply(&self, script: &str) -> Result<(), NftError> {
        if !self.has_crashed.load(Ordering::Relaxed) {
            match self.run(script).await {
                Err(NftError::Signalled(signal)) if crash_workaround::is_crash(signal) => {
                    tracing::warn!(
                        signal,
                        "nft crashed, probably on a set from a newer nft; keeping it from reading other tables"
                    );
                    self.has_crashed.store(true, Ordering::Relaxed);
                }
                outcome => return outcome,
            }
        }

        self.run(&crash_workaround::rewrite(script)).await
    }

    async fn list(&self, family: IpFamily, table: &str) -> Result<Option<Value>, NftError> {
        let output = nft_output(&["--json", "list", "table", family.nft(), table]).await?;
        match check_exit(&output) {
            Ok(()) => serde_json::from_slice(&output.stdout).map(Some).map_err(NftError::Listing),
            Err(NftError::Refused(message)) if message.contains("No such file or directory") => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn change(
        &self,
        family: IpFamily,
        table: &str,
        changes: Vec<ElementChange>,
    ) -> Result<(), NftError> {
        self.change_in(Family::Ip(family), table, changes).await
    }

    fn monitor(&self, tables: &[&str]) -> Result<mpsc::Receiver<()>, NftError> {
        let tables: BTreeSet<String> = tables.iter().map(|table| (*table).to_owned()).collect_btree();
        self.monitor_where(Box::new(move |table| tables.contains(table)))
    }
}

/// Selects tables by their names.
pub type TableSelector = Box<dyn Fn(&str) -> bool + Send + Sync>;

impl NftProgram {
    /// Like [`Nft::monitor`], for the selected tables.
    pub fn monitor_where(&self, tables: TableSelector) -> Result<mpsc::Receiver<()>, NftError> {
        let mut monitor = Monitor::open().map_err(NftError::Connection)?;
        let filter =
            ChangeFilter { tables, own_port: self.connection()?.port(), own_pids: self.own_pids.clone() };

        let (sender, receiver) = mpsc::channel(1);
        let stop = self.stop.clone();
        self.tasks.spawn_boxed(async move {
            tokio::select! {
                () = forward_changes(&mut monitor, &filter, &sender) => {}
                () = stop.cancelled() => {}
                () = sender.closed() => {}
            }
        });
        Ok(receiver)
    }
}

/// Selects the changes that other processes make to the monitored tables.
struct ChangeFilter {
    tables: TableSelector,
    own_port: u32,
    own_pids: Arc<Mutex<VecDeque<u32>>>,
}

impl ChangeFilter {
    fn matches(&self, event: &TableEvent) -> bool {
        (self.tables)(&event.table) && event.by != self.own_port && !self.own_pids.lock().contains(&event.by)
    }
}

/// Signals the selected changes, until monitoring fails or the receiver is dropped.
async fn forward_changes(monitor: &mut Monitor, filter: &ChangeFilter, signals: &mpsc::Sender<()>) {
    loop {
        let must_signal = match monitor.next().await {
            Ok(Some(events)) => events.iter().any(|event| filter.matches(event)),
            // Events were lost, and any of them may have matched.
            Ok(None) => true,
            Err(error) => {
                tracing::warn!(%error, "failed to monitor nftables changes");
                return;
            }
        };

        // A full channel already has a pending signal.
        if must_signal && let Err(mpsc::error::TrySendError::Closed(())) = signals.try_send(()) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn nft_does_not_inherit_the_join_token() {
        let command = super::nft_command(&[]);
        assert!(command.as_std().get_envs().any(|(name, value)| name == "SKIFF_TOKEN" && value.is_none()));
    }
}
