//! Allocates pod addresses in the files of the host-local plugin, which the kubelet reads and the plugin may share: one file
//! for each address, with the ID of its sandbox on the first line.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use offload::PathExt;
use offload::fs::{self, File};

use crate::attachment::POD_INTERFACE;
use crate::config::is_valid_name;
use crate::error::if_present;

/// After this time the sandbox fails, so that its pod gets an event.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The directory of allocations, locked.
pub(crate) struct Allocations {
    directory: PathBuf,
    _lock: File,
}

impl Allocations {
    /// Waits for the lock.
    pub fn lock(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let lock = host::files::lock::acquire_within(
            host::files::lock::open_private(&directory.join("lock"))?,
            LOCK_TIMEOUT,
        )?;
        Ok(Self { directory: directory.to_owned(), _lock: lock })
    }

    /// The first free address after the one reserved last, so that an address is reused as late as possible. `range` is the
    /// subnet's position in the configuration.
    pub fn next_free(&self, range: usize, subnet: IpNet) -> io::Result<Option<IpAddr>> {
        let first = to_number(gateway(subnet)).saturating_add(1);
        // IPv6 has no broadcast address.
        let last = to_number(subnet.broadcast()).saturating_sub(subnet.addr().is_ipv4().into());

        let previous = read_first_line(&self.cursor_path(range))?.parse().map(to_number);
        let start = match previous {
            Ok(previous) if (first..last).contains(&previous) => previous + 1,
            _ => first,
        };

        for number in (start..=last).chain(first..start) {
            let address = from_number(subnet, number);
            if !self.address_path(address).try_is_present()? {
                return Ok(Some(address));
            }
        }
        Ok(None)
    }

    pub fn reserve(&self, range: usize, address: IpAddr, sandbox: &str) -> io::Result<()> {
        self.write_owner(address, sandbox)?;
        fs::write(self.cursor_path(range), address.to_string())
    }

    /// The addresses that are reserved for a sandbox.
    pub fn owned_by(&self, sandbox: &str) -> io::Result<Vec<IpAddr>> {
        let mut addresses = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            if let Ok(address) = entry.file_name().to_string_lossy().parse()
                && read_first_line(&entry.path())? == sandbox
            {
                addresses.push(address);
            }
        }
        Ok(addresses)
    }

    /// Reserves a running sandbox's address again if its file is lost or damaged, or another pod could get it too.
    pub fn confirm(&self, address: IpAddr, sandbox: &str) -> io::Result<()> {
        let path = self.address_path(address);
        if read_first_line(&path)? == sandbox {
            return Ok(());
        }

        tracing::warn!(path = %path.display(), sandbox, "reserving the address of a running sandbox again");
        self.write_owner(address, sandbox)
    }

    fn write_owner(&self, address: IpAddr, sandbox: &str) -> io::Result<()> {
        fs::write(self.address_path(address), format!("{sandbox}\r\n{POD_INTERFACE}"))
    }

    /// Releases an address, unless it belongs to another sandbox by now.
    pub fn release(&self, address: IpAddr, sandbox: &str) -> io::Result<()> {
        let path = self.address_path(address);
        let owner = read_first_line(&path)?;
        if owner.is_empty() || owner == sandbox {
            if_present(fs::remove_file(path))?;
        }
        Ok(())
    }

    /// Releases the addresses of sandboxes that have no directory beside this one, as after a power cut.
    pub fn reclaim_orphans(&self, sandbox_directory: &Path) -> io::Result<()> {
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let Ok(address) = entry.file_name().to_string_lossy().parse::<IpAddr>() else { continue };
            let owner = read_first_line(&entry.path())?;
            if !is_valid_name(&owner) || !sandbox_directory.with_file_name(&owner).try_is_present()? {
                tracing::info!(%address, ?owner, "released the address of a sandbox that no longer exists");
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    fn address_path(&self, address: IpAddr) -> PathBuf {
        self.directory.join(address.to_string())
    }

    fn cursor_path(&self, range: usize) -> PathBuf {
        self.directory.join(format!("last_reserved_ip.{range}"))
    }
}

/// The bridge's address: the first of the subnet.
pub(crate) fn gateway(subnet: IpNet) -> IpAddr {
    from_number(subnet, to_number(subnet.network()).saturating_add(1))
}

/// Empty if the file is missing, or lost its contents in a power cut.
fn read_first_line(path: &Path) -> io::Result<String> {
    let bytes = if_present(fs::read(path))?.unwrap_or_default();
    Ok(bytes.into_iter().take_while(u8::is_ascii_graphic).map(char::from).collect())
}

pub(crate) fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn from_number(subnet: IpNet, number: u128) -> IpAddr {
    match subnet {
        IpNet::V4(_) => Ipv4Addr::from_bits(number as u32).into(),
        IpNet::V6(_) => Ipv6Addr::from_bits(number).into(),
    }
}
