//! The two implementations of iptables, which keep separate rules that both apply to every packet, and notification of
//! changes to either.

use std::io::ErrorKind;
use std::time::Duration;

use serde_json::json;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use super::mixed_table::MixedTable;
use super::{ALLOW_CHAIN_PREFIX, MAX_LISTING_BYTES};
use crate::network::ip_family::IpFamily;
use crate::network::nft::{Nft, NftError, NftProgram};
use crate::process::{Command, LinuxRunner, ProcessError, Runner};

/// A firewall reload is many changes. Those within this time are reported together.
const SETTLE_TIME: Duration = Duration::from_millis(300);
/// How often the tables of iptables-legacy are assumed to have changed, since the kernel does not report that.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// An implementation of iptables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// The one that the host's `iptables` is.
    Default,
    /// iptables-nft.
    Nft,
    /// iptables-legacy.
    Legacy,
}

/// The rules of one implementation for one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Iptables {
    /// The implementation.
    pub backend: Backend,
    /// The family.
    pub family: IpFamily,
}

impl Iptables {
    /// The implementations that may have rules in `table`. iptables-legacy is left out while the kernel does not have
    /// that table, because reading it would create it.
    pub fn in_use(family: IpFamily, table: &str) -> Vec<Self> {
        let mut implementations = vec![Self { backend: Backend::Nft, family }];
        if has_legacy_table(family, table) {
            implementations.push(Self { backend: Backend::Legacy, family });
        }
        implementations
    }

    /// The name of its main program.
    pub fn name(self) -> String {
        let suffix = match self.backend {
            Backend::Default => "",
            Backend::Nft => "-nft",
            Backend::Legacy => "-legacy",
        };
        format!("{}{suffix}", self.family.select("iptables", "ip6tables"))
    }

    /// A table as `iptables-save` prints it; empty on a host without iptables. Where `nft` added a rule that iptables
    /// cannot print, some chains have only the targets of their rules.
    pub async fn save(self, table: &str) -> Result<String, ProcessError> {
        let listing = match self.run("-save", &["-t", table], "").await {
            Err(error) if is_missing(&error) => return Ok(String::new()),
            listing => listing?,
        };
        let Some(mixed) = self.mixed_table(table, &listing).await? else { return Ok(listing) };

        let mut declarations = String::new();
        let mut rules = String::new();
        for (chain, is_built_in) in mixed.chains() {
            declarations += &mixed.declaration(chain);
            // Each takes a process, and a table may have thousands of chains.
            let needs_matches = is_built_in || chain.starts_with(ALLOW_CHAIN_PREFIX);
            let listed = if needs_matches { self.list_chain(table, chain).await? } else { None };
            rules += &listed.unwrap_or_else(|| mixed.outline(chain));
        }
        Ok(format!("*{table}\n{declarations}{rules}COMMIT\n"))
    }

    /// Applies an `iptables-restore` script for one table. Chains that it does not name are kept.
    pub async fn restore(self, script: &str) -> Result<(), ProcessError> {
        let script = self.delete_unlisted_jumps(script).await?;
        self.run("-restore", &["--wait", "5", "--noflush"], &script).await.map(drop)
    }

    /// Deletes through `nft` the jumps that a script deletes from chains which iptables cannot list, and returns the rest
    /// of the script. Deleting by position could hit a rule that another program has just added.
    async fn delete_unlisted_jumps(self, script: &str) -> Result<String, ProcessError> {
        let table = script.lines().find_map(|line| line.strip_prefix('*'));
        let Some(table) = table.filter(|_| script.contains("\n-D ")) else { return Ok(script.to_owned()) };
        let listing = self.run("-save", &["-t", table], "").await?;
        let Some(mixed) = self.mixed_table(table, &listing).await? else { return Ok(script.to_owned()) };

        let mut rest = String::new();
        let mut deleted = Vec::new();
        for line in script.lines() {
            let deletion =
                line.strip_prefix("-D ").and_then(|rule| rule.split(' ').next().zip(rule.rsplit(' ').next()));
            let Some((chain, target)) = deletion else {
                rest.extend([line, "\n"]);
                continue;
            };
            if self.list_chain(table, chain).await?.is_some() {
                rest.extend([line, "\n"]);
            } else if let Some(handle) =
                mixed.jumps(chain, target).into_iter().find(|one| !deleted.contains(one))
            {
                deleted.push(handle);
                let family = self.family.nft();
                let command = json!({"nftables": [{"delete": {"rule": {
                    "family": family, "table": table, "chain": chain, "handle": handle,
                }}}]});
                LinuxRunner
                    .run(&Command::new("nft").args(["--json", "--file", "-"]).stdin(command.to_string()))
                    .await?;
            }
        }
        Ok(rest)
    }

    /// The table, if `listing` has only the comment with which iptables-nft declines to print it.
    async fn mixed_table(self, table: &str, listing: &str) -> Result<Option<MixedTable>, ProcessError> {
        if listing.is_empty() || listing.lines().any(|line| line.starts_with('*')) {
            return Ok(None);
        }

        let list = Command::new("nft").args(["--json", "list", "table", self.family.nft(), table]);
        let output = LinuxRunner.run(&Command { output_limit: MAX_LISTING_BYTES, ..list }).await?;
        let unreadable =
            |error: serde_json::Error| ProcessError::Io { program: "nft".to_owned(), source: error.into() };
        MixedTable::parse(&output.stdout).map(Some).map_err(unreadable)
    }

    /// A chain's rules; `None` if iptables cannot print them.
    async fn list_chain(self, table: &str, chain: &str) -> Result<Option<String>, ProcessError> {
        match self.run("", &["-t", table, "-S", chain], "").await {
            Ok(listing) => {
                Ok(Some(listing.split_inclusive('\n').filter(|line| line.starts_with("-A ")).collect()))
            }
            Err(ProcessError::Failed { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Distributions with one implementation may install only the plain names.
    async fn run(self, suffix: &str, arguments: &[&str], input: &str) -> Result<String, ProcessError> {
        let command = |iptables: Self| {
            let command = Command::new(format!("{}{suffix}", iptables.name()));
            Command { output_limit: MAX_LISTING_BYTES, ..command.args(arguments).stdin(input) }
        };

        let output = match LinuxRunner.run(&command(self)).await {
            Err(error) if is_missing(&error) => {
                LinuxRunner.run(&command(Self { backend: Backend::Default, ..self })).await
            }
            output => output,
        };
        Ok(String::from_utf8_lossy(&output?.stdout).into_owned())
    }
}

fn is_missing(error: &ProcessError) -> bool {
    matches!(error, ProcessError::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}

/// The file is absent until the kernel module is loaded.
fn has_legacy_table(family: IpFamily, table: &str) -> bool {
    let names = offload::fs::read_to_string(format!("/proc/thread-self/net/{}_tables_names", family.nft()));
    names.is_ok_and(|names| names.lines().any(|name| name == table))
}

/// Reports when an iptables table may have changed, in any implementation and family.
pub struct TableMonitor {
    table: &'static str,
    changes: mpsc::Receiver<()>,
    /// The notifications end when this is dropped.
    _nft: NftProgram,
}

impl TableMonitor {
    /// Starts monitoring.
    pub fn start(table: &'static str, tasks: TaskTracker) -> Result<Self, NftError> {
        let nft = NftProgram::new(tasks);
        Ok(Self { table, changes: nft.monitor(&[table])?, _nft: nft })
    }

    /// Waits for a possible change since the last call. No program is run, so an idle host stays idle.
    pub async fn changed(&mut self) {
        loop {
            match tokio::time::timeout(LEGACY_POLL_INTERVAL, self.changes.recv()).await {
                Ok(Some(())) => break,
                // The monitor has failed and logged why; polling takes its place.
                Ok(None) => return tokio::time::sleep(LEGACY_POLL_INTERVAL).await,
                Err(_) if IpFamily::ALL.iter().any(|family| has_legacy_table(*family, self.table)) => return,
                Err(_) => {}
            }
        }

        tokio::time::sleep(SETTLE_TIME).await;
        while self.changes.try_recv().is_ok() {}
    }
}
