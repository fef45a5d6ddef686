//! The order of steps in attaching and detaching a sandbox.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use host::files::damage::{self, FileError};
use serde_json::Value;
use small_code::{StableSort, spawn_blocking};
use tokio::sync::Mutex;

use crate::attachment::Attachment;
use crate::bridge::{self, NewPort};
use crate::config::{BridgeConfig, ConfigList};
use crate::error::Error;
use crate::host_ports::HostPorts;
use crate::ipam::Allocations;
use crate::loopback;
use crate::plugins::{self, Chain};
use crate::port_rules::{Forward, HostPort};
use crate::record::{BridgeRecord, PodAddress, Record};

/// In a sandbox's directory: has the record of the plugins that ran after Skiff's own network.
const APPENDED_DIR: &str = "appended-plugins";
/// In a sandbox's directory: has the record of Skiff's own network if another plugin called it.
pub(crate) const DELEGATED_DIR: &str = "delegated";

/// The node's pod network.
pub struct Network {
    conf_dir: PathBuf,
    bin_dirs: Vec<PathBuf>,
    /// Held by the blocking part of an attachment, which goes on if its caller is cancelled.
    setup: Arc<Mutex<Setup>>,
    host_ports: HostPorts,
}

#[derive(Default)]
pub(crate) struct Setup {
    has_reclaimed_orphans: bool,
}

impl Network {
    /// The configuration is read for each sandbox, so it may appear or change later.
    pub fn new(conf_dir: PathBuf, bin_dirs: Vec<PathBuf>) -> Self {
        Self { conf_dir, bin_dirs, setup: Arc::default(), host_ports: HostPorts::new() }
    }

    /// Fails unless there is a valid configuration.
    pub fn check_ready(&self) -> Result<(), Error> {
        ConfigList::load(&self.conf_dir).map(drop)
    }

    /// Whether an attachment would run CNI plugins. What they hold may outlast a power cut, and they need the pod's name to release it.
    pub fn calls_plugins(&self) -> bool {
        ConfigList::load(&self.conf_dir).is_ok_and(|config| {
            config.as_own_network().is_none() || !config.appended_plugins().plugins.is_empty()
        })
    }

    /// Connects a sandbox and returns its addresses, IPv4 first. After a failure, [`Network::detach`] cleans up.
    pub async fn attach(&self, attachment: &Attachment<'_>) -> Result<Vec<IpAddr>, Error> {
        let config = ConfigList::load(&self.conf_dir)?;
        let mut addresses = match config.as_own_network() {
            Some(own) => {
                let record = self.attach_to_bridge(own, attachment).await?;
                self.run_appended_plugins(&config.appended_plugins(), &record, attachment).await?;
                record.addresses.iter().map(|address| address.ip).collect()
            }
            None => self.attach_with_plugins(&config, attachment).await?,
        };

        addresses.stable_sort_by_key(IpAddr::is_ipv6);
        Ok(addresses)
    }

    async fn attach_to_bridge(
        &self,
        config: BridgeConfig,
        attachment: &Attachment<'_>,
    ) -> Result<BridgeRecord, Error> {
        let ports = HostPort::all_of(attachment.config)?;
        let sandbox = attachment.id.to_owned();
        let directory = attachment.directory.to_owned();
        let netns = attachment.netns.to_owned();

        let mut setup = self.setup.clone().lock_owned().await;
        let creation = spawn_blocking(move || {
            let record = setup.allocate(&config, &sandbox, &directory, &directory)?;
            NewPort::create(&config, &record, &netns).map(|port| (record, port))
        });
        let (record, port) = creation.await??;
        port.announce().await?;

        let forwards = Forward::all_of(&ports, &record.addresses);
        self.host_ports.add(attachment.id, &record.bridge, &forwards).await?;
        Ok(record)
    }

    async fn run_appended_plugins(
        &self,
        config: &ConfigList,
        record: &BridgeRecord,
        attachment: &Attachment<'_>,
    ) -> Result<(), Error> {
        if config.plugins.is_empty() {
            return Ok(());
        }

        let directory = attachment.directory.join(APPENDED_DIR);
        offload::fs::create_dir_all(&directory).map_err(Error::file(&directory))?;
        let previous = bridge::cni_result(record, &config.cni_version, attachment.netns);
        self.run_plugins(config, Some(previous), &Attachment { directory: &directory, ..*attachment })
            .await
            .map(drop)
    }

    async fn attach_with_plugins(
        &self,
        config: &ConfigList,
        attachment: &Attachment<'_>,
    ) -> Result<Vec<IpAddr>, Error> {
        loopback::bring_up(attachment.netns).await?;
        let addresses = plugins::pod_addresses(&self.run_plugins(config, None, attachment).await?);
        if addresses.is_empty() {
            return Err(Error::NoAddress);
        }

        if let Some(Record::Bridge(record)) = Record::read(&attachment.directory.join(DELEGATED_DIR))? {
            let forwards = Forward::all_of(&HostPort::all_of(attachment.config)?, &record.addresses);
            self.host_ports.add(attachment.id, &record.bridge, &forwards).await?;
        }
        Ok(addresses)
    }

    async fn run_plugins(
        &self,
        config: &ConfigList,
        previous: Option<Value>,
        attachment: &Attachment<'_>,
    ) -> Result<Value, Error> {
        let chain = Chain::new(config, &self.bin_dirs, attachment)?;
        self.save(Record::Plugins { config: config.clone(), result: None }, attachment).await?;
        let result = chain.add(previous).await?;
        self.save(Record::Plugins { config: config.clone(), result: Some(result.clone()) }, attachment)
            .await?;
        Ok(result)
    }

    async fn save(&self, record: Record, attachment: &Attachment<'_>) -> Result<(), Error> {
        let directory = attachment.directory.to_owned();
        let setup = self.setup.clone().lock_owned().await;
        let writing = spawn_blocking(move || {
            let _setup = setup;
            record.write(&directory)
        });
        writing.await?
    }

    /// Undoes as much of [`Network::attach`] as has happened. Idempotent, and the network namespace may be gone.
    pub async fn detach(&self, attachment: &Attachment<'_>) -> Result<(), Error> {
        // Lets the blocking work of a cancelled attachment finish.
        drop(self.setup.lock().await);

        for name in [APPENDED_DIR, "", DELEGATED_DIR] {
            self.undo_record(&Attachment { directory: &attachment.directory.join(name), ..*attachment })
                .await?;
        }
        Ok(())
    }

    async fn undo_record(&self, attachment: &Attachment<'_>) -> Result<(), Error> {
        match self.read_or_rebuild_record(attachment)? {
            Some(Record::Bridge(record)) => self.detach_from_bridge(record, attachment).await?,
            Some(Record::Plugins { config, result }) => {
                self.undo_plugins(&config, result.as_ref(), attachment).await?;
            }
            None => {}
        }
        Record::remove(attachment.directory)
    }

    /// containerd tears a sandbox down with the current configuration, so the plugins of an add-on that has been removed since need
    /// not work any more. Here that is the second attempt.
    async fn undo_plugins(
        &self,
        recorded: &ConfigList,
        result: Option<&Value>,
        attachment: &Attachment<'_>,
    ) -> Result<(), Error> {
        let undone = async { Chain::new(recorded, &self.bin_dirs, attachment)?.delete(result).await };
        let Err(error) = undone.await else { return Ok(()) };

        let Ok(mut current) = ConfigList::load(&self.conf_dir) else { return Err(error) };
        if attachment.directory.ends_with(APPENDED_DIR) {
            current = current.appended_plugins();
        }
        if current == *recorded {
            return Err(error);
        }

        tracing::warn!(%error, sandbox = attachment.id, "failed to undo a sandbox's CNI configuration; using the current one");
        let result = if current.cni_version == recorded.cni_version { result } else { None };
        Chain::new(&current, &self.bin_dirs, attachment)?.delete(result).await
    }

    async fn detach_from_bridge(
        &self,
        record: BridgeRecord,
        attachment: &Attachment<'_>,
    ) -> Result<(), Error> {
        let forwards = Forward::all_of(&HostPort::all_of(attachment.config)?, &record.addresses);
        self.host_ports.remove(attachment.id, &record.bridge, &forwards).await?;

        let sandbox = attachment.id.to_owned();
        let removal = spawn_blocking(move || {
            // An address is released only once no rule and no link uses it.
            bridge::delete_port(&record.veth)?;
            let failed = Error::file(&record.allocations);
            let allocations = Allocations::lock(&record.allocations).map_err(failed)?;
            for address in &record.addresses {
                allocations.release(address.ip, &sandbox).map_err(failed)?;
            }
            Ok(())
        });
        removal.await?
    }

    /// Adopts a sandbox that an earlier process attached. Call it for all of them before any other method.
    pub async fn restore(&self, attachment: &Attachment<'_>) -> Result<(), Error> {
        let delegated = Attachment { directory: &attachment.directory.join(DELEGATED_DIR), ..*attachment };
        let delegated = self.read_or_rebuild_record(&delegated)?;
        if let Some(Record::Bridge(record)) = delegated.or(self.read_or_rebuild_record(attachment)?) {
            let forwards = Forward::all_of(&HostPort::all_of(attachment.config)?, &record.addresses);
            self.host_ports.adopt(attachment.id, &record.bridge, &forwards).await;

            let failed = Error::file(&record.allocations);
            let allocations = Allocations::lock(&record.allocations).map_err(failed)?;
            for address in &record.addresses {
                allocations.confirm(address.ip, attachment.id).map_err(failed)?;
            }
        }
        Ok(())
    }

    /// A record that has lost both copies is rebuilt from the present configuration, which is all that containerd ever knows of a sandbox.
    fn read_or_rebuild_record(&self, attachment: &Attachment<'_>) -> Result<Option<Record>, Error> {
        let directory = attachment.directory;
        let (path, damage) = match Record::read(directory) {
            Err(Error::Record(FileError::Damaged { path, damage })) => (path, damage),
            read => return read,
        };

        let record = match ConfigList::load(&self.conf_dir) {
            Err(Error::NoConfig(_)) => None,
            config => rebuild_record(config?, attachment)?,
        };
        damage::set_aside(&path, &damage, directory)?;
        if let Some(record) = &record {
            record.write(directory)?;
        }
        Ok(record)
    }

    /// Puts the hostPort rules back whenever another program, such as a firewall, changes them. Never returns.
    pub async fn maintain(&self) {
        self.host_ports.maintain().await;
    }
}

fn rebuild_record(config: ConfigList, attachment: &Attachment<'_>) -> Result<Option<Record>, Error> {
    if attachment.directory.ends_with(APPENDED_DIR) {
        return Ok(Some(Record::Plugins { config: config.appended_plugins(), result: None }));
    }
    let Some(own) = config.as_own_network() else {
        // A delegated port goes with its network namespace, and its address with the sandbox's directory.
        let is_delegated = attachment.directory.ends_with(DELEGATED_DIR);
        return Ok(if is_delegated { None } else { Some(Record::Plugins { config, result: None }) });
    };

    let failed = Error::file(&own.allocations);
    let owned =
        Allocations::lock(&own.allocations).map_err(failed)?.owned_by(attachment.id).map_err(failed)?;
    let mut addresses = Vec::new();
    for ip in owned {
        let subnet = own.subnets.iter().find(|subnet| subnet.addr().is_ipv4() == ip.is_ipv4());
        addresses.extend(subnet.map(|subnet| PodAddress { ip, prefix: subnet.prefix_len() }));
    }

    let veth = bridge::veth_name(attachment.id);
    Ok(Some(Record::Bridge(BridgeRecord {
        bridge: own.bridge,
        veth,
        allocations: own.allocations,
        addresses,
    })))
}

impl Setup {
    /// Reserves an address in each subnet. The record comes first, so that a crash leaks none.
    pub fn allocate(
        &mut self,
        config: &BridgeConfig,
        sandbox: &str,
        directory: &Path,
        record_dir: &Path,
    ) -> Result<BridgeRecord, Error> {
        let failed = Error::file(&config.allocations);
        let allocations = Allocations::lock(&config.allocations).map_err(failed)?;

        let mut addresses = Vec::new();
        for (range, subnet) in config.subnets.iter().copied().enumerate() {
            let mut free = allocations.next_free(range, subnet).map_err(failed)?;
            if free.is_none() || !self.has_reclaimed_orphans {
                allocations.reclaim_orphans(directory).map_err(failed)?;
                self.has_reclaimed_orphans = true;
                free = allocations.next_free(range, subnet).map_err(failed)?;
            }
            let ip = free.ok_or(Error::Exhausted(subnet))?;
            addresses.push(PodAddress { ip, prefix: subnet.prefix_len() });
        }

        let record = BridgeRecord {
            bridge: config.bridge.clone(),
            veth: bridge::veth_name(sandbox),
            allocations: config.allocations.clone(),
            addresses,
        };
        Record::Bridge(record.clone()).write(record_dir)?;

        for (range, address) in record.addresses.iter().enumerate() {
            allocations.reserve(range, address.ip, sandbox).map_err(failed)?;
        }
        Ok(record)
    }
}
