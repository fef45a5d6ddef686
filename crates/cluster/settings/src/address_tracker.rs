//! The addresses of a node without `--node-ip`: chosen once for each process, remembered for the next start, and watched for
//! changes.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use host::network::links::{HostAddress, Monitor, Reach};
use serde_json::{Value, json};

use crate::address_choice::{Candidates, KnownAddress, Standing};
use crate::addressing::{AddressingFlags, PINNED, comma_separated, family_of};
use crate::cluster::ClusterSettings;
use crate::interface::Interface;

/// The known addresses, in the directory of the server or the agent.
const RECORD: &str = "node-addresses.json";
const RECORD_FORMAT: u64 = 1;
/// How long a node waits for an address that it has had, before it uses another.
pub const KNOWN_ADDRESS_TIMEOUT: Duration = Duration::from_secs(20);
/// A DHCP lease arrives as several netlink events, and so does every pod's link.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Reads the host's addresses for one server or agent.
#[derive(Clone, Debug)]
pub struct AddressTracker {
    flags: AddressingFlags,
    data_dir: PathBuf,
    known: Vec<KnownAddress>,
}

impl AddressTracker {
    /// `None` if `--node-ip` decides. `role` is the directory of the record: `server` or `agent`.
    pub fn new(flags: &AddressingFlags, data_dir: &Path, role: &str) -> Option<Self> {
        if !flags.configured_ips().is_empty() {
            return None;
        }

        let path = data_dir.join(role).join(RECORD);
        let mut known = read_record(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, path = %path.display(), "ignoring the node's earlier addresses");
            Vec::new()
        });
        known.retain(|known| flags.interface_name().is_none_or(|name| name == known.link));
        Some(Self { flags: flags.clone(), data_dir: data_dir.to_owned(), known })
    }

    fn read_candidates(&self) -> Result<Candidates> {
        let present = match self.flags.interface_name() {
            Some(name) => {
                let on_link = |address| HostAddress { address, link: name.to_owned(), reach: Reach::Link };
                Interface::find(name)?.addresses.into_iter().map(on_link).collect()
            }
            None => host::network::links::host_addresses()?,
        };

        let mut cidrs = self.flags.configured_cidrs().to_vec();
        if cidrs.is_empty() {
            cidrs = ClusterSettings::stored_service_cidrs(&self.data_dir);
        }
        Ok(Candidates { present, known: self.known.clone(), families: cidrs.iter().map(family_of).collect() })
    }

    /// Describes an address that the node has had and the host lacks. An unreadable host is left to [`Self::pin`].
    pub fn missing_address(&self) -> Option<String> {
        let candidates = self.read_candidates().ok()?;
        let KnownAddress { address, link } = candidates.missing()?;
        Some(format!("the node's address {address} on {link:?}"))
    }

    /// Fixes the node's addresses for the life of this process.
    pub fn pin(&mut self) -> Result<()> {
        let candidates = self.read_candidates()?;
        let pinned = PINNED.get_or_init(|| candidates);

        let used = self.flags.node_ips();
        if let Some(known) = pinned.missing() {
            tracing::warn!(
                missing = %known.address,
                addresses = comma_separated(&used),
                "starting with other addresses until the node's own is back"
            );
        } else if pinned.present.is_empty() {
            tracing::warn!("this host has no network; using loopback until it gets an address");
        }

        self.known = pinned.known_after(&pinned.addresses());
        Ok(())
    }

    /// Returns once the node should restart with another address. Losing an address is no reason: it usually comes back.
    pub async fn wait_for_change(&self) -> Result<IpAddr> {
        let mut monitor = Monitor::without_neighbours()?;
        let mut alternative_since = None;
        loop {
            tokio::time::sleep(SETTLE_TIME).await;

            let tracker = self.clone();
            match small_code::spawn_blocking(move || tracker.find_better_address()).await? {
                Ok(Some((address, Standing::Established))) => return Ok(address),
                Ok(Some((address, _))) => {
                    let since = alternative_since.get_or_insert_with(tokio::time::Instant::now);
                    if since.elapsed() >= KNOWN_ADDRESS_TIMEOUT {
                        return Ok(address);
                    }
                }
                Ok(None) => {
                    alternative_since = None;
                    monitor.changed().await?;
                }
                Err(error) => tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to read the host's addresses; retrying"
                ),
            }
        }
    }

    fn find_better_address(&self) -> Result<Option<(IpAddr, Standing)>> {
        let running = PINNED.get().context("the node's addresses were not chosen")?.addresses();
        Ok(self.read_candidates()?.better_than(&running))
    }
}

/// Records the node's addresses in the directory of its server or agent. A full disk must not fail the start.
pub fn remember(flags: &AddressingFlags, directory: &Path) {
    let Some(pinned) = PINNED.get() else { return };
    let known = pinned.known_after(&flags.node_ips());
    if known == pinned.known {
        return;
    }

    let path = directory.join(RECORD);
    if let Err(error) = host::files::write_atomic(&path, encode_record(&known).as_bytes(), 0o600) {
        tracing::warn!(%error, path = %path.display(), "failed to record the node's addresses");
    }
}

fn encode_record(known: &[KnownAddress]) -> String {
    let entries: Vec<Value> =
        known.iter().map(|known| json!({"address": known.address.to_string(), "link": known.link})).collect();
    format!("{}\n", json!({"addresses": entries, "format": RECORD_FORMAT}))
}

fn read_record(path: &Path) -> Result<Vec<KnownAddress>> {
    let record: Value = match offload::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => serde_json::from_slice(&bytes?)?,
    };
    anyhow::ensure!(record["format"] == RECORD_FORMAT, "this version reads only format {RECORD_FORMAT}");

    let mut known = Vec::new();
    for entry in record["addresses"].as_array().context("the list of addresses is missing")? {
        let address = entry["address"].as_str().context("an address is missing")?.parse()?;
        let link = entry["link"].as_str().context("a link is missing")?.to_owned();
        known.push(KnownAddress { address, link });
    }
    Ok(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_written() {
        let fixture =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testing/e2e/fixtures/node-state").join(RECORD);
        let known = read_record(&fixture).unwrap();
        assert_eq!(known, [KnownAddress { address: [192, 0, 2, 1].into(), link: "eth0".to_owned() }]);
        assert_eq!(encode_record(&known), std::fs::read_to_string(fixture).unwrap());
    }
}
