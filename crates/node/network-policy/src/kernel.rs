//! Reads and writes the kernel's state: the table, conntrack entries of reused addresses, and the bridge sysctls.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use host::network::ip_family::IpFamily;
use host::network::nft::conntrack::{self, Flow};
use host::network::nft::{Nft, NftError, NftProgram};
use host::network::{FilteredBridges, load_bridge_filter};
use host::process::{Command, LinuxRunner, ProcessError, Runner};
use small_code::CollectBTree;

use crate::plan::Plan;
use crate::script::{self, AddressOwners, OWNERS_CHAIN, TABLE};

/// Where `br_netfilter` has its sysctls.
pub const BRIDGE_SYSCTLS: &str = "/proc/sys/net/bridge";
/// The most bytes read from `nft list`.
const LISTING_LIMIT: usize = 256 << 20;

/// An empty table that tells a kubelet in another process that the controller may not read what it needs.
const FORBIDDEN_MARKER: &str = "skiff-network-policy-forbidden";

/// Why rules could not be read or applied.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// nftables rejected the rules, or cannot be monitored.
    #[error(transparent)]
    Nftables(#[from] NftError),
    /// The kernel did not list or delete conntrack entries.
    #[error("failed to delete the conntrack entries of {0}: {1}")]
    Conntrack(IpAddr, io::Error),
    /// `nft` failed.
    #[error(transparent)]
    Program(#[from] ProcessError),
    /// The marker file could not be created or removed.
    #[error("failed to update {0}: {1}")]
    Marker(PathBuf, io::Error),
    /// Computing the rules panicked.
    #[error("failed to compute the rules: {0}")]
    Plan(tokio::task::JoinError),
}

/// Runs `nft list`; `None` if the object does not exist, which includes machines without nftables.
async fn nft_list(what: &[&str]) -> Result<Option<String>, Error> {
    const ABSENT: [&str; 3] =
        ["No such file or directory", "not supported", "cache initialization failed: Invalid argument"];

    let command = Command::new("nft").args(["list"].iter().chain(what).copied());
    let mut command = Command { output_limit: LISTING_LIMIT, ..command };
    command.env.insert("LC_ALL".into(), "C".into());

    match LinuxRunner.run(&command).await {
        Ok(output) => Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned())),
        Err(ProcessError::Failed { stderr, .. }) if ABSENT.iter().any(|text| stderr.contains(text)) => {
            Ok(None)
        }
        Err(ProcessError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The pods that the kernel has rules for; `None` without a table.
pub(crate) async fn read_owners() -> Result<Option<AddressOwners>, Error> {
    Ok(nft_list(&["chain", "inet", TABLE, OWNERS_CHAIN]).await?.as_deref().map(script::parse_owners))
}

pub(crate) async fn has_forbidden_marker() -> Result<bool, Error> {
    Ok(nft_list(&["table", "inet", FORBIDDEN_MARKER]).await?.is_some())
}

pub(crate) async fn set_forbidden_marker(nft: &NftProgram, is_present: bool) -> Result<(), Error> {
    let mut script = format!("add table inet {FORBIDDEN_MARKER}\n");
    if !is_present {
        script += &format!("delete table inet {FORBIDDEN_MARKER}\n");
    }
    Ok(nft.apply(&script).await?)
}

/// Makes bridged packets traverse the IP hooks. Skiff's own bridge has an option for that, and needs only the module.
pub(crate) async fn enable_bridge_filtering(sysctls: &Path, bridges: FilteredBridges) -> anyhow::Result<()> {
    load_bridge_filter().await?;

    for name in ["bridge-nf-call-iptables", "bridge-nf-call-ip6tables"] {
        let path = sysctls.join(name);
        let failed = |error: io::Error| anyhow::anyhow!("{}: {error}", path.display());
        let value = offload::fs::read_to_string(&path).map_err(failed)?;
        if bridges == FilteredBridges::All && value.trim() != "1" {
            offload::fs::write(&path, "1").map_err(failed)?;
        }
    }
    Ok(())
}

/// Keeps a pod from inheriting the established connections of the previous owner of its address.
async fn delete_conntrack_entries(address: IpAddr) -> Result<(), Error> {
    let involves_pod = move |flow: &Flow| flow.source.ip() == address || flow.reply_source.ip() == address;
    let deleted = conntrack::delete_flows(IpFamily::of(address), Box::new(involves_pod)).await;
    deleted.map_err(|error| Error::Conntrack(address, error))
}

/// The table, and what was last written to it.
pub(crate) struct PolicyTable {
    pub nft: NftProgram,
    /// `None` while there is no table.
    pub owners: Option<AddressOwners>,
    /// Recreates the table; empty while there is none.
    script: String,
    /// The listing after the last repair.
    repaired: Option<String>,
    has_fallback: bool,
}

impl PolicyTable {
    /// Takes over what an earlier process left, without changing it.
    pub async fn adopt(nft: NftProgram) -> Result<Self, Error> {
        let mut table =
            Self { nft, owners: None, script: String::new(), repaired: None, has_fallback: false };
        // `nft list tables` would read all of kube-proxy's sets.
        for family in ["inet", "bridge"] {
            if let Some(listing) = nft_list(&["table", family, TABLE]).await? {
                table.script += &(script::flush(family) + &listing);
                table.owners.get_or_insert_default().extend(script::parse_owners(&listing));
                table.has_fallback = family == "bridge";
            }
        }
        Ok(table)
    }

    /// Applies a plan, unless the kernel has it already.
    pub async fn apply(&mut self, plan: &Plan, bridge: &str, fallback: bool) -> Result<(), Error> {
        let mut rules = script::rules(plan, bridge);
        if fallback {
            rules += &script::bridge_fallback(plan);
        }

        let mut owners: AddressOwners = plan
            .local_pods
            .iter()
            .map(|(address, pod)| (*address, pod.network.identity.clone()))
            .collect_btree();
        for address in &plan.test_addresses {
            owners.entry(*address).or_insert_with(|| script::SELF_TEST.to_owned());
        }

        let complete = rules.clone() + &script::add_owners(&owners);
        if complete == self.script {
            return Ok(());
        }

        let (new, kept): (AddressOwners, AddressOwners) =
            owners.clone().into_iter().partition(|(address, pod)| match &self.owners {
                Some(before) => before.get(address) != Some(pod),
                // The first policy must not cut the connections of running pods.
                None => plan.is_isolated(address) && !plan.local_pods[address].network.started,
            });

        if self.has_fallback && !fallback {
            rules += &delete_table_script("bridge");
        }
        rules += &script::add_owners(&kept);
        self.nft.apply(&rules).await?;
        self.script = rules;
        self.owners = Some(kept);
        self.repaired = None;
        self.has_fallback = fallback;

        // Recording an owner lets its containers start, so that comes last.
        for address in new.keys() {
            match delete_conntrack_entries(*address).await {
                Err(error) if !plan.is_isolated(address) => {
                    tracing::warn!(%error, %address, "failed to clear conntrack entries")
                }
                result => result?,
            }
        }
        if !new.is_empty() {
            self.nft.apply(&script::add_owners(&new)).await?;
        }

        self.script = complete;
        self.owners = Some(owners);
        Ok(())
    }

    /// Restores the table after another program may have changed it.
    pub async fn repair(&mut self) -> Result<(), Error> {
        let listing = || nft_list(&["table", "inet", TABLE]);
        // A large transaction of our own overflows the monitor, which then reports a change: do not repair for ever.
        if self.script.is_empty() || (self.repaired.is_some() && listing().await? == self.repaired) {
            return Ok(());
        }

        self.nft.apply(&self.script).await?;
        // If the table was flushed again meanwhile, its listing is no reference.
        self.repaired = listing().await?.filter(|listing| listing.contains(" drop"));
        Ok(())
    }

    pub async fn remove(&mut self) -> Result<(), Error> {
        if self.owners.is_none() {
            return Ok(());
        }

        let fallback = if self.has_fallback { delete_table_script("bridge") } else { String::new() };
        self.nft.apply(&(delete_table_script("inet") + &fallback)).await?;

        self.script = String::new();
        self.owners = None;
        self.repaired = None;
        self.has_fallback = false;
        Ok(())
    }
}

/// Deletes the table of a family, whether or not it exists.
fn delete_table_script(family: &str) -> String {
    format!("add table {family} {TABLE}\ndelete table {family} {TABLE}\n")
}
