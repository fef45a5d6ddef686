//! Restores the hostPort rules of running pods after a firewall reload. The portmap plugin writes them once, when a
//! sandbox is created; it is run again for each sandbox whose rules are incomplete.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::value_ext::ValueExt;
use cri::messages::PodSandboxState;
use host::network::ip_family::IpFamily;
use host::network::iptables::{Backend, Iptables, TableMonitor};
use host::process::{Command, LinuxRunner, ProcessError, Runner};
use host_setup::cni_config::{CNI_VERSION, NAME};
use node_files::files;
use serde_json::{Value, json};
use small_code::CollectBTree;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use transport::retry::Backoff;

use crate::shared::runtime::Runtime;

const TABLE: &str = "nat";
/// A sandbox that is being created during a reload is listed only later, so each change is checked a second time.
const RECHECK_DELAY: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::from_millis(500, 30_000);
/// The chains and targets of the rules that all sandboxes share. If one is missing, no sandbox's rules count as installed.
const SHARED_RULES: [(&str, &str); 5] = [
    ("PREROUTING", "-j CNI-HOSTPORT-DNAT"),
    ("OUTPUT", "-j CNI-HOSTPORT-DNAT"),
    ("POSTROUTING", "-j CNI-HOSTPORT-MASQ"),
    ("CNI-HOSTPORT-MASQ", "-j MASQUERADE"),
    ("CNI-HOSTPORT-SETMARK", "-j MARK"),
];

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Runtime(#[from] cri::Error),
    #[error(transparent)]
    Program(#[from] ProcessError),
    #[error("portmap failed: {0}")]
    Plugin(String),
    #[error("failed to read the allocated pod addresses: {0}")]
    Addresses(#[from] std::io::Error),
}

/// A sandbox's addresses, and its port mappings as the plugin takes them.
#[derive(Clone, Debug, Default, PartialEq)]
struct HostPorts {
    addresses: Vec<IpAddr>,
    mappings: Vec<Value>,
}

impl HostPorts {
    /// Reads containerd's verbose information about a sandbox.
    fn parse_mappings(info: &Value) -> Vec<Value> {
        let mut mappings = Vec::new();
        for port in info.array_at("/config/port_mappings") {
            let protocol = match port["protocol"].as_u64() {
                Some(1) => "udp",
                Some(2) => "sctp",
                _ => "tcp",
            };
            let Some(host) = port["host_port"].as_u64() else { continue };
            let Some(container) = port["container_port"].as_u64() else { continue };
            let host_ip = port.str_field("host_ip");
            mappings.push(json!({
                "hostPort": host,
                "containerPort": container,
                "protocol": protocol,
                "hostIP": host_ip,
            }));
        }
        mappings
    }

    /// How many DNAT rules the sandbox has in a family.
    fn expected_rule_count(&self, family: IpFamily) -> usize {
        if !self.addresses.iter().any(|address| IpFamily::of(*address) == family) {
            return 0;
        }

        let applies = |host_ip: &str| host_ip.is_empty() || family.parse_address(host_ip).is_some();
        let distinct: BTreeSet<String> = self
            .mappings
            .iter()
            .filter(|mapping| applies(mapping.str_field("hostIP")))
            .map(Value::to_string)
            .collect_btree();
        distinct.len()
    }
}

/// The number of DNAT rules by sandbox ID in a `nat` table. Rules that no packet reaches are not counted.
fn installed_rule_counts(saved: &str) -> BTreeMap<&str, usize> {
    let count_rules = |chain: &str, target: &str| {
        let start = format!("-A {chain} ");
        saved.lines().filter(|line| line.starts_with(&start) && line.contains(target)).count()
    };
    let reachable = SHARED_RULES.into_iter().all(|(chain, target)| count_rules(chain, target) > 0);

    let comment_prefix = format!("name: \\\"{NAME}\\\" id: \\\"");
    let mut counts = BTreeMap::new();
    for line in saved.lines() {
        if line.starts_with("-A CNI-HOSTPORT-DNAT ")
            && let Some((_, rest)) = line.split_once(&comment_prefix)
            && let Some((id, _)) = rest.split_once('\\')
            && let Some((_, chain)) = line.rsplit_once("-j ")
        {
            counts.insert(id, if reachable { count_rules(chain, "-j DNAT") } else { 0 });
        }
    }
    counts
}

/// Keeps the hostPort rules of Skiff's own pod network complete.
pub(crate) struct HostPortRestorer {
    pub runtime: Arc<dyn Runtime>,
    /// The directory of CNI plugins.
    pub plugins: PathBuf,
    /// The IPAM plugin's allocations.
    pub addresses: PathBuf,
    /// The node's pod CIDRs.
    pub pod_cidrs: watch::Receiver<Vec<String>>,
}

impl HostPortRestorer {
    /// Runs until it is dropped.
    pub async fn run(self, tasks: TaskTracker) {
        let mut monitor = match TableMonitor::start(TABLE, tasks) {
            Ok(monitor) => monitor,
            Err(error) => {
                return tracing::warn!(%error, "hostPorts will not be restored after a firewall reload");
            }
        };

        let mut known = BTreeMap::new();
        let mut backoff = RETRY;
        let mut last_error = None;
        let mut recheck = true;
        loop {
            let error = self.sync(&mut known).await.err().map(|error| error.to_string());
            if error != last_error
                && let Some(error) = &error
            {
                tracing::warn!(error, "failed to check or restore hostPort rules; retrying");
            }
            last_error = error;

            tokio::select! {
                () = monitor.changed() => recheck = true,
                () = tokio::time::sleep(RECHECK_DELAY), if recheck => recheck = false,
                () = backoff.wait(), if last_error.is_some() => {}
            }
        }
    }

    /// `known` caches the ready sandboxes, whose ports and addresses never change.
    async fn sync(&self, known: &mut BTreeMap<String, HostPorts>) -> Result<(), Error> {
        let mut sandboxes = self.runtime.sandboxes(None).await?;
        sandboxes.retain(|sandbox| sandbox.state() == PodSandboxState::SandboxReady);
        let ready: BTreeSet<String> = sandboxes.into_iter().map(|sandbox| sandbox.id).collect_btree();

        known.retain(|id, _| ready.contains(id));
        for id in ready {
            if let Entry::Vacant(entry) = known.entry(id) {
                let ports = self.read_host_ports(entry.key()).await?;
                entry.insert(ports);
            }
        }

        let mut outcome = Ok(());
        for family in IpFamily::ALL {
            if known.values().all(|ports| ports.expected_rule_count(family) == 0) {
                continue;
            }

            let saved = Iptables { backend: Backend::Default, family }.save(TABLE).await?;
            let installed = installed_rule_counts(&saved);
            // Read after the rules: a sandbox has its address from before its rules are added until they are removed.
            let allocated = self.sandboxes_with_address()?;

            for id in installed.keys().filter(|id| !allocated.contains(**id) && !known.contains_key(**id)) {
                // Reloading saved rules brings back those of deleted pods, which hide a successor's.
                outcome = outcome.and(self.remove(id).await);
            }
            for (id, ports) in known.iter() {
                if installed.get(id.as_str()).copied().unwrap_or(0) < ports.expected_rule_count(family) {
                    outcome = outcome.and(self.restore(id, ports).await);
                }
            }
        }
        outcome
    }

    async fn read_host_ports(&self, id: &str) -> Result<HostPorts, Error> {
        let (info, status) = match tokio::try_join!(self.runtime.sandbox_info(id), self.runtime.sandbox(id)) {
            Err(error) if error.is_not_found() => return Ok(HostPorts::default()),
            both => both?,
        };
        let info: Value =
            info.get("info").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();

        // A sandbox on the host's network has no addresses, and so no rules.
        let network = status.network.unwrap_or_default();
        let ips = [network.ip].into_iter().chain(network.additional_ips.into_iter().map(|one| one.ip));
        let addresses = ips.filter_map(|ip| ip.parse().ok()).collect();
        Ok(HostPorts { addresses, mappings: HostPorts::parse_mappings(&info) })
    }

    /// The IDs of the sandboxes that have an address.
    fn sandboxes_with_address(&self) -> std::io::Result<BTreeSet<String>> {
        let mut ids = BTreeSet::new();
        for path in files::list(&self.addresses)? {
            match offload::fs::read_to_string(path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                text => ids.extend(text?.lines().next().map(str::to_owned)),
            }
        }
        Ok(ids)
    }

    async fn restore(&self, id: &str, ports: &HostPorts) -> Result<(), Error> {
        let added = self.run_portmap("ADD", id, ports).await;

        // containerd stops a sandbox before it removes its rules. If that has begun, these may have come too late.
        match self.runtime.sandbox(id).await {
            Ok(status) if status.state() == PodSandboxState::SandboxReady => {
                added.inspect(|()| tracing::info!(sandbox = id, "restored the hostPort rules of a pod"))
            }
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => self.remove(id).await,
        }
    }

    async fn remove(&self, id: &str) -> Result<(), Error> {
        // The plugin finds the rules by the ID, but does nothing without any mapping.
        let mappings = vec![json!({"hostPort": 9, "containerPort": 9, "protocol": "tcp"})];
        self.run_portmap("DEL", id, &HostPorts { addresses: Vec::new(), mappings }).await
    }

    async fn run_portmap(&self, verb: &str, id: &str, ports: &HostPorts) -> Result<(), Error> {
        let cidrs = self.pod_cidrs.borrow().clone();
        let addresses: Vec<Value> =
            ports.addresses.iter().map(|address| cni_result_ip(*address, &cidrs)).collect();

        let config = json!({
            "cniVersion": CNI_VERSION,
            "name": NAME,
            "type": "portmap",
            "snat": true,
            "runtimeConfig": {"portMappings": ports.mappings},
            "prevResult": {"cniVersion": CNI_VERSION, "ips": addresses},
        });

        let mut command = Command::new(self.plugins.join("portmap")).stdin(config.to_string());
        // The plugin requires a namespace and an interface, and uses neither.
        let fixed = [("CNI_NETNS", "/dev/null"), ("CNI_IFNAME", "eth0"), ("CNI_NETNS_OVERRIDE", "true")];
        let variables = [("CNI_COMMAND", verb), ("CNI_CONTAINERID", id)].into_iter().chain(fixed);
        command.env.extend(variables.map(|(name, value)| (name.into(), value.into())));
        command.env.insert("CNI_PATH".into(), self.plugins.clone().into());

        let output = LinuxRunner.output(&command).await?;
        if !output.success() {
            let one_line =
                String::from_utf8_lossy(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
            return Err(Error::Plugin(one_line));
        }
        Ok(())
    }
}

/// An entry of a CNI result's `ips`. It has the pod CIDR's prefix length, because portmap masquerades clients in that subnet.
fn cni_result_ip(address: IpAddr, pod_cidrs: &[String]) -> Value {
    let (version, host_prefix) = IpFamily::of(address).select(("4", 32), ("6", 128));
    let mut subnets = pod_cidrs.iter().filter_map(|cidr| host::network::parse_cidr(cidr));
    let subnet = subnets.find(|subnet| subnet.contains(&address));
    let length = subnet.map_or(host_prefix, |subnet| subnet.prefix_len());
    json!({"version": version, "address": format!("{address}/{length}")})
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVED: &str = r#"-A PREROUTING -m addrtype --dst-type LOCAL -j CNI-HOSTPORT-DNAT
-A OUTPUT -m addrtype --dst-type LOCAL -j CNI-HOSTPORT-DNAT
-A POSTROUTING -m comment --comment "CNI portfwd requiring masquerade" -j CNI-HOSTPORT-MASQ
-A CNI-DN-1 -p tcp -m tcp --dport 8080 -j DNAT --to-destination 10.42.0.2:80
-A CNI-HOSTPORT-DNAT -p tcp -m comment --comment "dnat name: \"skiff\" id: \"abc\"" -m multiport --dports 8080 -j CNI-DN-1
-A CNI-HOSTPORT-MASQ -m mark --mark 0x2000/0x2000 -j MASQUERADE
-A CNI-HOSTPORT-SETMARK -j MARK --set-xmark 0x2000/0x2000
"#;

    #[test]
    fn a_sandbox_has_its_rules_only_if_no_line_is_missing() {
        assert_eq!(installed_rule_counts(SAVED), BTreeMap::from([("abc", 1)]));
        for line in SAVED.lines() {
            assert_ne!(installed_rule_counts(&SAVED.replace(line, "")).get("abc"), Some(&1), "{line}");
        }
        assert!(installed_rule_counts(&SAVED.replace("skiff", "podman")).is_empty());
    }

    #[test]
    fn a_mapping_applies_to_the_families_of_its_host_ip_and_of_the_pod() {
        let info = json!({"config": {"port_mappings": [
            {"container_port": 80, "host_port": 8080},
            {"protocol": 1, "container_port": 53, "host_port": 53, "host_ip": "::1"},
            {"container_port": 81},
        ]}});
        let mut ports = HostPorts {
            addresses: vec![IpAddr::from([10, 42, 0, 2])],
            mappings: HostPorts::parse_mappings(&info),
        };
        assert_eq!(ports.mappings[1]["protocol"], "udp");
        assert_eq!(IpFamily::ALL.map(|family| ports.expected_rule_count(family)), [1, 0]);
        ports.addresses.push("fd42::2".parse().unwrap());
        assert_eq!(IpFamily::ALL.map(|family| ports.expected_rule_count(family)), [1, 2]);
    }
}
