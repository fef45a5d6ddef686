//! `skiff check-config`, and the flags that the checks of the machine depend on.

use anyhow::Result;
use clap::Parser;
use kube_proxy::ProxyMode;
use kubelet::config::RuntimeKind;
use kubelet::config::eviction::Signal;
use pod_network::Mode;
use preflight::{CheckConfigFlags, Finding, Node, Runtime, Setup};
use settings::problems::Problems;

use crate::cli::{Command, Flags};
use crate::flags::{AgentFlags, NodeFlags, ServerFlags};
use crate::pod_encryption::{self, Choice};
use crate::{agent, damaged_files, server, validation};

const CORRECT: &str = "Correct the flag or the configuration file.";

pub async fn run(flags: CheckConfigFlags) -> Result<()> {
    let (line, sources) = validation::stock_command_line(flags.command_line().into_iter());

    let (validation, mut setup, mut files, node, choice) = match Flags::parse_from(line.words).command {
        Command::Server(mut flags) => {
            let choice = choose_pod_network(&mut flags).await;
            let ha =
                managed_etcd::HighAvailability::validate(&flags.ha, &flags.datastore, &flags.node.data_dir);
            // No failure, since the start fetches what is missing.
            if ha.is_ok()
                && flags.ha.etcd_image.is_none()
                && let Err(error) = managed_etcd::command::check_program(&flags.node.data_dir).await
            {
                tracing::warn!("{error:#}");
            }
            (
                ha.and_then(|()| server::validate(&flags)),
                flags.setup()?,
                damaged_files::of_server(&flags),
                flags.node,
                choice,
            )
        }
        Command::Agent(mut flags) => {
            let knows_cidrs = agent::validate(&mut flags);
            let setup = flags.setup(matches!(knows_cidrs, Ok(true)))?;
            (knows_cidrs.map(drop), setup, damaged_files::of_agent(&flags), flags.node, Ok(Choice::Settled))
        }
        _ => unreachable!("the command line starts with `server` or `agent`"),
    };

    let has_external_runtime = node.container_runtime_endpoint.is_some();
    let registries_check = if setup.node.is_some() {
        node.registries.check(&node.data_dir, has_external_runtime).await
    } else {
        Ok(())
    };
    let ownership = data_dir::ownership::refuse_foreign(&node.data_dir);
    let role = if setup.api_server.is_some() { "server" } else { "agent" };
    let ownership = match data_dir::disks::find_missing(&node.data_dir, role) {
        Some(missing) => Err(missing.context("the data directory lacks its disk")),
        None => ownership,
    };

    let mut problems = Problems::default();
    for result in [ownership, validation, registries_check] {
        problems.check(result);
    }
    let choice = problems.check(choice);
    let mut settings = Vec::new();
    match problems.into_result() {
        Ok(()) => settings.push(Finding::passed(format!("the settings of skiff {role} are valid"))),
        Err(error) => {
            for problem in Problems::of(sources.locate(error)) {
                settings
                    .extend(format!("{problem:#}").lines().map(|message| Finding::failure(message, CORRECT)));
            }
        }
    }
    if let Some(choice) = choice {
        settings.push(pod_encryption::check(&choice, &node, &mut setup).await);
    }
    settings.extend(line.warnings.into_iter().map(|warning| Finding::warning(warning, CORRECT)));

    if setup.node.is_some() {
        files.extend(check_disk_space(&node));
    }
    preflight::check_config(&setup, settings, files).await
}

/// Completes a server's flags as a start does.
async fn choose_pod_network(flags: &mut ServerFlags) -> Result<Choice> {
    pod_encryption::adopt_settings(flags, Default::default())?;
    pod_encryption::choose(flags).await
}

/// A warning if the kubelet would evict every pod. Invalid settings have a finding of their own.
fn check_disk_space(node: &NodeFlags) -> Option<Finding> {
    let _silence = tracing::dispatcher::set_default(&tracing::Dispatch::none());
    let pressure = agent::kubelet_settings(node).ok()?.pressure;
    let disk = node.data_dir.ancestors().find_map(|directory| host::system::disk(directory).ok())?;

    let threshold = |signal| pressure.hard_threshold_reservation(signal, disk.total);
    let needed = threshold(Signal::NodeFsAvailable).max(threshold(Signal::ImageFsAvailable));
    if disk.available >= needed {
        return None;
    }
    Some(Finding::warning(
        format!(
            "the disk of {} has {} MiB free, and below {} MiB the kubelet evicts all pods",
            node.data_dir.display(),
            disk.available >> 20,
            needed >> 20
        ),
        "Free some space, or lower the threshold with --kubelet-arg 'eviction-hard=memory.available<100Mi,nodefs.available<1%'.",
    ))
}

impl ServerFlags {
    pub fn setup(&self) -> Result<Setup> {
        let node = if self.disable_agent { None } else { Some(preflight_node(&self.node, true)?) };
        let api_server = Some(self.serving.listen(&self.node.addressing.node_ips()));
        let etcd = self.ha.runs_etcd(&self.node.data_dir);
        let etcd_address = Some(self.node.address());
        Ok(Setup {
            data_dir: self.node.data_dir.clone(),
            api_server,
            etcd,
            etcd_address,
            node,
            join: self.ha.server.clone(),
        })
    }
}

impl AgentFlags {
    /// Before its first join, an agent may not know the cluster's CIDRs.
    pub fn setup(&self, knows_cidrs: bool) -> Result<Setup> {
        let node = Some(preflight_node(&self.node, knows_cidrs || self.join.server.is_none())?);
        Ok(Setup {
            data_dir: self.node.data_dir.clone(),
            join: self.join.server.clone(),
            node,
            ..Setup::default()
        })
    }
}

fn preflight_node(flags: &NodeFlags, knows_cidrs: bool) -> Result<Node> {
    let runtime = match &flags.container_runtime_endpoint {
        Some(socket) => Runtime::External(socket.clone()),
        None => match flags.runtime.choose(&flags.base_kubelet_config()?)? {
            RuntimeKind::Builtin => Runtime::Builtin { oci_programs: flags.runtime.oci_programs() },
            RuntimeKind::Containerd => Runtime::Containerd,
        },
    };

    Ok(Node {
        name: flags.name()?,
        addresses: flags.addressing.node_ips(),
        pod_cidrs: if knows_cidrs { flags.addressing.cluster_cidrs() } else { Vec::new() },
        service_cidrs: if knows_cidrs { flags.addressing.service_cidrs() } else { Vec::new() },
        cluster_domain: flags.cluster_domain.clone(),
        runtime,
        cni_plugins: flags.backend.mode().map(|_| host::distribution::cni_plugins_dir()),
        vxlan: flags.backend.mode().is_some_and(Mode::uses_vxlan),
        wireguard_port: flags.backend.wireguard_port(),
        kube_proxy: !flags.disable_kube_proxy,
        nftables_services: !flags.disable_kube_proxy
            && flags.kube_proxy.settings().is_ok_and(|settings| settings.mode == ProxyMode::Nftables),
        network_policy: !flags.network_policy.disable_network_policy,
        route_protocol: pod_network::plan::PROTOCOL,
    })
}
