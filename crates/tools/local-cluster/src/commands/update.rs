//! `skiff cluster update`. It restarts only what the change needs, and returns to the earlier settings if that fails.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api_machinery::terminal::escape;
use clap::Args;

use crate::commands::options::{self, ConfigFile, merge_arguments};
use crate::commands::switch_process::MAX_OPEN_FILES;
use crate::commands::{create, power};
use crate::layout::mappings::{Protocol, PublishedPort, Volume};
use crate::layout::{self, Description, FORMAT, Layout};
use crate::network::published_ports::Listener;
use crate::network::{loopback, switch};
use crate::owner::process::{self, Interruption};
use crate::owner::{requirements, user_namespace};
use crate::{nodes, progress};

/// The stored objects depend on the flags that start like this.
const FIXED_FLAGS: [&str; 5] =
    ["cluster-cidr", "service-cidr", "flannel-backend", "datastore-endpoint", "datastore-prefix"];

/// Flags of `skiff cluster update`.
#[derive(Args, Clone, Debug)]
pub struct UpdateFlags {
    /// Name of the cluster
    #[arg(value_name = "NAME")]
    pub cluster: Option<String>,
    /// Replace all ports, volumes and flags, the registry and the API port with those of a file for `create`
    #[arg(long, short = 'c', value_name = "FILE")]
    config: Option<PathBuf>,
    /// Publish a port or range, or change where it leads
    #[arg(long, short = 'p', value_name = "[ADDRESS:]PORT:CLUSTER_PORT")]
    port: Vec<String>,
    /// Stop publishing a port or range of this machine
    #[arg(long, value_name = "PORT[/udp]")]
    remove_port: Vec<String>,
    /// Let pods reach a TCP port or range of this machine's loopback, at host.skiff.internal
    #[arg(long, value_name = "PORT")]
    loopback_port: Vec<String>,
    /// Close a loopback port or range again
    #[arg(long, value_name = "PORT")]
    remove_loopback_port: Vec<String>,
    /// Share a directory or file with every node, in place of any other at that path
    #[arg(long, value_name = "PATH[:NODE_PATH][:ro]")]
    volume: Vec<String>,
    /// Stop sharing a directory or file; it stays on this machine
    #[arg(long, value_name = "NODE_PATH")]
    remove_volume: Vec<PathBuf>,
    /// Run the registry at localhost:PORT
    #[arg(long, value_name = "PORT")]
    registry: Option<NonZeroU16>,
    /// Stop the registry; its images are kept
    #[arg(long, conflicts_with = "registry")]
    no_registry: bool,
    /// Where this machine reaches the API server
    #[arg(long, value_name = "[ADDRESS:]PORT")]
    api_port: Option<String>,
    /// Add or change a flag for `skiff server`
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    server_arg: Vec<String>,
    /// Remove a flag for `skiff server`
    #[arg(long, value_name = "NAME[=VALUE]", allow_hyphen_values = true)]
    remove_server_arg: Vec<String>,
    /// Add or change a flag for `skiff agent`
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    agent_arg: Vec<String>,
    /// Remove a flag for `skiff agent`
    #[arg(long, value_name = "NAME[=VALUE]", allow_hyphen_values = true)]
    remove_agent_arg: Vec<String>,
    /// Add or change a flag for every kubelet
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    kubelet_arg: Vec<String>,
    /// Remove a flag for every kubelet
    #[arg(long, value_name = "NAME[=VALUE]", allow_hyphen_values = true)]
    remove_kubelet_arg: Vec<String>,
    /// Upper limit on each pod's own grace period, if its node must restart
    #[arg(long, value_name = "SECONDS", default_value_t = power::GRACE_SECONDS)]
    grace_period: u32,
    /// Seconds to wait for the nodes to be ready
    #[arg(long, default_value_t = power::READY_SECONDS)]
    timeout: u32,
}

pub fn run(layout: &Layout, flags: &UpdateFlags, file: Option<ConfigFile>) -> Result<()> {
    ensure!(layout.directory.exists(), layout.not_found_message());
    let _lock = layout.lock()?;
    let old = layout.description()?;
    let mut new = flags.apply(layout, &old, file).with_context(|| format!("{layout} was not changed"))?;
    if new == old {
        print_settings(&format!("{layout} is unchanged"), &new);
        return Ok(());
    }

    validate_change(layout, &old, &new).with_context(|| format!("{layout} was not changed"))?;
    if !new.is_first_format() {
        new.format = FORMAT;
    }

    for volume in new.volumes.iter().filter(|volume| !old.volumes.contains(volume)) {
        volume.create_source()?;
    }

    let running = nodes::list_running(layout)?;
    if !running.is_empty() {
        requirements::check_machine(layout, &new)?;
        requirements::request_cgroups(layout);
    }
    user_namespace::enter(layout)?;

    process::block_on(async {
        let change = switch_settings(layout, &old, &new, &running, flags);
        let Err(error) = Interruption::listen()?.guard(change).await else { return Ok(()) };

        progress::note(&format!("returning to the earlier settings: {error:#}"));
        switch_settings(layout, &new, &old, &running, flags)
            .await
            .with_context(|| format!("{error:#}; the earlier settings failed too"))?;
        Err(error.context(format!("{layout} was not changed")))
    })?;

    let state = if running.is_empty() { "; it is stopped, so that applies at its next start" } else { "" };
    print_settings(&format!("updated {layout}{state}"), &new);
    Ok(())
}

async fn switch_settings(
    layout: &Layout,
    from: &Description,
    to: &Description,
    running: &[String],
    flags: &UpdateFlags,
) -> Result<()> {
    let mut affected = Vec::new();
    for node in running {
        let index = layout::node_index(&to.nodes, node)?;
        if from.volumes != to.volumes
            || from.registry_port != to.registry_port
            || from.fixed_names() != to.fixed_names()
            || from.registries != to.registries
            || nodes::configured_arguments(from, index) != nodes::configured_arguments(to, index)
        {
            affected.push(node.clone());
        }
    }

    power::stop(layout, &affected, flags.grace_period).await?;
    // The switch of an earlier version cannot read a later format.
    if from.ports != to.ports
        || from.loopback_ports != to.loopback_ports
        || from.api_address != to.api_address
        || from.fixed_names() != to.fixed_names()
        || from.format != to.format
    {
        switch::stop(layout).await?;
    }

    layout.save(to)?;
    if running.is_empty() {
        return Ok(());
    }
    power::start(layout, running, Some(Duration::from_secs(flags.timeout.into()))).await
}

impl UpdateFlags {
    pub fn read_file(&self) -> Result<Option<ConfigFile>> {
        self.config.as_deref().map(ConfigFile::read).transpose()
    }

    fn apply(&self, layout: &Layout, old: &Description, file: Option<ConfigFile>) -> Result<Description> {
        let mut new = match file {
            Some(file) => apply_file(layout, old, file)?,
            None => old.clone(),
        };

        for text in &self.remove_port {
            for port in PublishedPort::parse(text)? {
                let is_meant = |other: &PublishedPort| {
                    other.protocol == port.protocol && other.listen.port() == port.listen.port()
                };
                ensure!(
                    new.ports.iter().any(is_meant),
                    "{} port {} is not published",
                    port.protocol.api_name(),
                    port.listen.port()
                );
                new.ports.retain(|other| !is_meant(other));
            }
        }
        for text in &self.port {
            replace_or_add(&mut new.ports, PublishedPort::parse(text)?, PublishedPort::conflicts_with);
        }

        for text in &self.remove_loopback_port {
            for port in loopback::parse_ports(text)? {
                ensure!(new.loopback_ports.remove(&port), "loopback port {port} is not open");
            }
        }
        loopback::add_ports(&mut new.loopback_ports, &self.loopback_port)?;

        for target in &self.remove_volume {
            ensure!(
                new.volumes.iter().any(|volume| volume.target == *target),
                "the nodes have no volume at {}",
                target.display()
            );
            new.volumes.retain(|volume| volume.target != *target);
        }
        for text in &self.volume {
            replace_or_add(&mut new.volumes, vec![Volume::parse(text, Path::new(""))?], |one, other| {
                one.target == other.target
            });
        }

        if self.no_registry || self.registry.is_some() {
            new.registry_port = self.registry.map(NonZeroU16::get);
        }
        if let Some(text) = &self.api_port {
            new.api_address = Some(options::parse_api_address(text)?);
        }
        change_flags(&mut new.server_args, &self.remove_server_arg, &self.server_arg)?;
        change_flags(&mut new.agent_args, &self.remove_agent_arg, &self.agent_arg)?;
        change_flags(&mut new.kubelet_args, &self.remove_kubelet_arg, &self.kubelet_arg)?;
        Ok(new)
    }
}

fn apply_file(layout: &Layout, old: &Description, file: ConfigFile) -> Result<Description> {
    let plan = file.plan_for(old)?;
    let wanted = plan.description;
    for (name, is_same) in [
        ("number of servers", wanted.servers == old.servers),
        ("subnet", wanted.subnet == old.subnet),
        ("pod network", wanted.pod_network == old.pod_network),
        ("container runtime", wanted.container_runtime == old.container_runtime),
    ] {
        ensure!(is_same, "the file has another {name}, which only a new cluster can have");
    }

    for (name, command, is_applied) in [
        ("number of nodes", "add-node or remove-node", wanted.nodes.len() == old.nodes.len()),
        ("network access", "network", wanted.internet == old.internet),
        ("list of images", "load-image", plan.images.is_empty()),
    ] {
        if !is_applied {
            progress::note(&format!(
                "warning: the file's {name} has no effect on {layout}; use the command {command}"
            ));
        }
    }
    Ok(Description { format: old.format, nodes: old.nodes.clone(), internet: old.internet, ..wanted })
}

/// An entry that is there already keeps its place, so that repeating a command changes nothing.
fn replace_or_add<T: PartialEq>(list: &mut Vec<T>, added: Vec<T>, replaces: fn(&T, &T) -> bool) {
    list.retain(|old| added.contains(old) || !added.iter().any(|new| replaces(new, old)));
    for new in added {
        if !list.contains(&new) {
            list.push(new);
        }
    }
}

fn change_flags(flags: &mut Vec<String>, removed: &[String], added: &[String]) -> Result<()> {
    for name in merge_arguments(&[], removed)? {
        let is_meant = |flag: &String| *flag == name || flag.starts_with(&format!("{name}="));
        ensure!(flags.iter().any(is_meant), "the flag {name} is not set");
        flags.retain(|flag| !is_meant(flag));
    }
    replace_or_add(flags, merge_arguments(&[], added)?, |one, other| setting_of(one) == setting_of(other));
    Ok(())
}

/// What a flag sets: its name and, if it can be repeated, the key or value after that.
fn setting_of(flag: &str) -> Vec<&str> {
    let name = flag.split('=').next().unwrap_or_default();
    let is_repeatable = name.ends_with("-arg")
        || matches!(name, "disable" | "enable" | "node-label" | "node-taint" | "runtime-handler" | "tls-san");
    flag.split('=').take(if is_repeatable { 2 } else { 1 }).collect()
}

fn find_flags<'a>(description: &'a Description, name: &str) -> Vec<&'a String> {
    let of_nodes = description.node_args.iter().map(|argument| &argument.flag);
    let all = description.server_args.iter().chain(&description.agent_args).chain(of_nodes);
    all.filter(|flag| flag.starts_with(name)).collect()
}

/// Refuses a change that cannot work, before anything is stopped.
fn validate_change(layout: &Layout, old: &Description, new: &Description) -> Result<()> {
    options::validate(new)?;
    ensure!(
        !old.is_first_format() || new.volumes.is_empty(),
        "an earlier version created it, whose nodes see this machine's files without volumes"
    );
    ensure!(
        !old.is_first_format() || new.loopback_ports.is_empty(),
        "an earlier version created it, whose nodes cannot reach this machine's loopback"
    );
    for name in FIXED_FLAGS {
        ensure!(find_flags(old, name) == find_flags(new, name), "only a new cluster can have another {name}");
    }

    if find_flags(old, "node-taint") != find_flags(new, "node-taint") {
        progress::note(
            "warning: taints apply when a node first joins; for existing ones use `kubectl taint`",
        );
    }
    let labels: Vec<_> = find_flags(new, "node-label").into_iter().map(|flag| setting_of(flag)).collect();
    if find_flags(old, "node-label").iter().any(|flag| !labels.contains(&setting_of(flag))) {
        progress::note("warning: existing nodes keep their labels; remove them with `kubectl label`");
    }

    transport::fair::raise_open_file_limit(MAX_OPEN_FILES);
    let held = list_host_ports(layout, old);
    for port in list_host_ports(layout, new) {
        if !held.iter().any(|other| other.conflicts_with(&port)) {
            Listener::bind(&port)?;
        }
    }
    Ok(())
}

/// All that the switch listens on.
fn list_host_ports(layout: &Layout, description: &Description) -> Vec<PublishedPort> {
    let on_loopback = |port| (Ipv4Addr::LOCALHOST, port).into();
    let api = description.api_address.or(layout.api_port().map(on_loopback));
    let mut ports = description.ports.clone();
    for listen in api.into_iter().chain(description.registry_port.map(on_loopback)) {
        ports.push(PublishedPort { listen, target: listen.port(), protocol: Protocol::Tcp, node: None });
    }
    ports
}

fn print_settings(headline: &str, description: &Description) {
    let mut lines = vec![headline.to_owned()];
    lines.extend(create::describe_mappings(description));
    for (role, flags) in [
        ("server", &description.server_args),
        ("agent", &description.agent_args),
        ("kubelet", &description.kubelet_args),
    ] {
        lines.extend(flags.iter().map(|flag| format!("each {role} has --{flag}")));
    }
    for argument in &description.node_args {
        lines.push(format!("{} has --{}", layout::node_name(argument.node), argument.flag));
    }
    for line in lines {
        println!("{}", escape(&line));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_replaces_only_the_one_for_the_same_setting() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let mut flags = words("log-level=info disable=coredns kubelet-arg=a=1 kubelet-arg=b=1 tls-san=x");

        change_flags(
            &mut flags,
            &words("tls-san"),
            &words("--log-level=debug disable=servicelb kubelet-arg=a=2"),
        )
        .expect("valid");

        assert_eq!(
            flags,
            words("disable=coredns kubelet-arg=b=1 log-level=debug disable=servicelb kubelet-arg=a=2")
        );
        assert!(change_flags(&mut flags, &words("log"), &[]).is_err());
    }
}
