//! `skiff check-config`, and the flags that the checks of the machine depend on.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Parser;
use data_dir::admin_kubeconfig;
use data_dir::layout::ADMIN_KUBECONFIG;
use kube_proxy::ProxyMode;
use kubelet::config::RuntimeKind;
use offload::PathExt;
use pod_network::Mode;
use pod_rules::eviction::Signal;
use preflight::{CheckConfigFlags, Finding, Node, Runtime, Setup};
use settings::problems::Problems;

use crate::agent::pod_encryption::{self, Choice};
use crate::cli::{Command, Flags};
use crate::cli::{damaged_files, validation};
use crate::flags::{AgentFlags, NodeFlags, ServerFlags};
use crate::{agent, server};

const CORRECT: &str = "Correct the flag or the configuration file.";

pub async fn run(flags: CheckConfigFlags) -> Result<()> {
    let (line, sources) = validation::stock_command_line(flags.command_line().into_iter());
    let before_import = flags.before_import;

    let (validation, mut setup, mut files, node, choice) = match Flags::parse_from(line.words).command {
        Command::Server(mut flags) => {
            let choice = choose_pod_network(&mut flags).await;
            let validation = validate_server(&flags).await;
            // No failure, since the start fetches what is missing.
            if validation.is_ok()
                && flags.ha.etcd_image.is_none()
                && let Err(error) = managed_etcd::command::check_program(&flags.node.data_dir).await
            {
                tracing::warn!("{error:#}");
            }
            (validation, flags.setup()?, damaged_files::of_server(&flags), flags.node, choice)
        }
        Command::Agent(mut flags) => {
            let mut problems = Problems::default();
            let knows_cidrs = problems.check(agent::validate(&mut flags));
            problems.check(flags.node.check_registries().await);
            let setup = flags.setup(knows_cidrs == Some(true))?;
            (problems.into_result(), setup, damaged_files::of_agent(&flags), flags.node, Ok(Choice::Settled))
        }
        _ => unreachable!("the command line starts with `server` or `agent`"),
    };

    let ownership = data_dir::ownership::refuse_foreign(&node.data_dir);
    let role = if setup.api_server.is_some() { "server" } else { "agent" };
    let ownership = match data_dir::disks::find_missing(&node.data_dir, role) {
        Some(missing) => Err(missing.context("the data directory lacks its disk")),
        None => ownership,
    };

    let mut problems = Problems::default();
    for result in [ownership, validation] {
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
    preflight::check_config(&setup, settings, files, before_import).await
}

/// Validates a server's settings and the files that they name, with the code of its start. It writes nothing.
pub async fn validate_server(flags: &ServerFlags) -> Result<()> {
    let mut problems = Problems::default();
    let ha = managed_etcd::HighAvailability::validate(&flags.ha, &flags.datastore, &flags.node.data_dir);
    problems.check(ha.and_then(|()| server::validate(flags)));
    if !flags.disable_agent {
        problems.check(flags.node.check_registries().await);
    }

    // A start comes to the rest only after it has begun to write.
    problems.check(flags.datastore.tls());
    if let Some(path) = flags.components.audit_log_file() {
        let failed = || format!("--kube-apiserver-arg: --audit-log-path: cannot write {}", path.display());
        problems.check(check_appendable(&path).with_context(failed));
    }
    // The start writes those of its data directory before it reads them.
    for path in flags.components.review_kubeconfigs().filter(|path| !path.starts_with(&flags.node.data_dir)) {
        problems.check(api_client::connect::from_kubeconfig(path).context("--authentication-kubeconfig"));
    }
    let own_address = flags.serving.only_address().map(|address| ("--bind-address", address));
    for (flag, address) in own_address.into_iter().chain(flags.components.bind_addresses()) {
        if !host::network::links::can_bind(address) {
            problems.check::<()>(Err(anyhow!("{flag}: this machine does not have the address {address}")));
        }
    }
    // A server that has run leaves an unchanged file alone, wherever that is.
    if let Some(path) = &flags.write_kubeconfig
        && !flags.node.data_dir.join(ADMIN_KUBECONFIG).is_present()
    {
        problems.check(admin_kubeconfig::check_writable(path, "").context("--write-kubeconfig"));
    }
    problems.into_result()
}

/// Checks that a log could be opened, and created with its directories.
fn check_appendable(path: &Path) -> Result<()> {
    let existing = path.ancestors().find(|path| path.is_present()).unwrap_or(Path::new("."));
    if existing != path {
        ensure!(existing.is_directory(), "{} is not a directory", existing.display());
        host::system::access::check_writable(existing)?;
    } else if path.is_directory() || path.is_regular_file() {
        // Opening anything else, such as a pipe, could wait for its reader.
        offload::fs::File::options().append(true).open(path)?;
    }
    Ok(())
}

impl NodeFlags {
    /// Validates `registries.yaml` and containerd's drop-ins, and logs what has no effect.
    pub async fn check_registries(&self) -> Result<()> {
        self.registries.check(&self.data_dir, self.container_runtime_endpoint.is_some()).await
    }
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
        cni_plugins: flags.backend.mode().map(|_| host::system::distribution::cni_plugins_dir()),
        vxlan: flags.backend.mode().is_some_and(Mode::uses_vxlan),
        wireguard_port: flags.backend.wireguard_port(),
        kube_proxy: !flags.disable_kube_proxy,
        nftables_services: !flags.disable_kube_proxy
            && flags.kube_proxy.settings().is_ok_and(|settings| settings.mode == ProxyMode::Nftables),
        network_policy: !flags.network_policy.disable_network_policy,
        route_protocol: pod_network::plan::PROTOCOL,
    })
}
