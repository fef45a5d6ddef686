//! Gathers what the user must know before a move, and prints it.

use anyhow::{Context as _, Result};
use api_machinery::terminal::escape;
use api_machinery::{meta, names};
use clap::Command;
use serde_json::Value;

use crate::arguments;
use crate::concerns::{Concern, machines, routes, workloads};
use crate::configuration::Configuration;
use crate::copy::{ClusterCopy, Objects};
use crate::machine::Machine;
use crate::plan::Plan;

pub struct Report {
    /// That of the first server, and then those of the other machines.
    pub configurations: Vec<Configuration>,
    pub lost_encryption: Vec<Concern>,
    pub concerns: Vec<Concern>,
    /// What the first server would log about its settings.
    pub start_warnings: Vec<String>,
    /// What was not looked at.
    pub unchecked: Vec<String>,
}

/// The Node of this machine if it is a server, or else that of any server, or null.
pub fn find_first_server(objects: &Objects, own_name: &str) -> Value {
    let mut servers = Vec::from_iter(objects.list("nodes").filter(arguments::is_server));
    if servers.is_empty() {
        return Value::Null;
    }

    servers.swap_remove(servers.iter().position(|node| has_hostname(node, own_name)).unwrap_or(0))
}

/// k3s records the hostname, which need not be the node's name.
fn has_hostname(node: &Value, hostname: &str) -> bool {
    meta::name(node) == hostname || meta::annotation(node, "k3s.io/hostname") == Some(hostname)
}

/// Whether k3s has recorded that the Node is on a machine with another hostname.
pub fn is_elsewhere(node: &Value, hostname: &str) -> bool {
    meta::annotation(node, "k3s.io/hostname").is_some() && !has_hostname(node, hostname)
}

impl Report {
    /// `program` defines Skiff's flags.
    pub fn new(
        copy: &ClusterCopy,
        plan: &Plan,
        first_server: &Value,
        machine: &Machine,
        program: &Command,
    ) -> Result<Report> {
        let server = program.find_subcommand("server").context("there is no command `server`")?;
        let agent = program.find_subcommand("agent").context("there is no command `agent`")?;

        let mut configurations =
            vec![Configuration::derive(server, first_server, &machine.k3s_arguments, &plan.flags)];
        for node in copy.objects.list("nodes").filter(|node| meta::name(node) != meta::name(first_server)) {
            configurations.push(if arguments::is_server(&node) {
                Configuration::derive(server, &node, &[], &plan.flags)
            } else {
                Configuration::derive(agent, &node, &[], &[])
            });
        }

        let mut concerns = routes::check(plan);
        concerns.extend(workloads::check(&plan.objects, &machine.skiff_settings));
        concerns.extend(workloads::check_cron_jobs(&plan.objects, copy.time));
        concerns.extend(machines::check_settings(&configurations, machine));
        concerns.extend(machines::check_files(machine));

        let mut unchecked = list_unchecked_settings(&configurations, machine);
        if !arguments::is_k3s(first_server) {
            unchecked.push("The flags of the old servers, which only k3s records.".to_owned());
        }
        unchecked.push(
            "Whether every image can still be pulled, and whether the applications survive a restart."
                .to_owned(),
        );

        let lost_encryption = machines::lost_encryption(&configurations[0], machine);
        Ok(Report { configurations, lost_encryption, concerns, start_warnings: Vec::new(), unchecked })
    }

    pub fn print(&self, copy: &ClusterCopy, plan: &Plan, names_objects: bool) {
        for concern in &self.lost_encryption {
            println!("{}\n", escape(&concern.problem));
        }
        print_plan(copy, plan, names_objects);

        println!("\nWorse than today:");
        for Concern { problem, remedy } in self.lost_encryption.iter().chain(&self.concerns) {
            println!("  {}\n    {}", escape(problem), escape(remedy));
        }
        if self.lost_encryption.is_empty() && self.concerns.is_empty() {
            println!("  Nothing was found.");
        }

        if !self.start_warnings.is_empty() {
            println!("\nThe first server would warn:");
        }
        for warning in &self.start_warnings {
            println!("  {}", escape(warning));
        }

        println!("\nNot checked:");
        for line in &self.unchecked {
            println!("  {}", escape(line));
        }

        let first_server = &self.configurations[0];
        if !first_server.settings.is_empty() {
            println!("\nThe first server's config.yaml:");
            for line in first_server.to_yaml().lines() {
                println!("  {line}");
            }
        }
    }

    /// Writes `NODE.yaml` for each machine. A file that the user has changed is kept.
    pub fn write_configurations(&self, directory: &std::path::Path) -> Result<()> {
        offload::fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;

        println!();
        for configuration in &self.configurations {
            let has_name = names::is_dns1123_subdomain(&configuration.node).is_empty();
            let path = directory
                .join(format!("{}.yaml", if has_name { &configuration.node } else { "first_server" }));
            let shown = escape(&path.to_string_lossy()).to_string();

            let text = configuration.to_yaml();
            if offload::fs::read(&path).is_ok_and(|existing| existing != text.as_bytes()) {
                println!("Kept {shown}, which differs; delete it to have it written again.");
            } else {
                host::files::write_atomic(&path, text.as_bytes(), 0o600)
                    .with_context(|| format!("cannot write {shown}"))?;
                println!("Wrote {shown}.");
            }
        }
        Ok(())
    }
}

/// The settings and files that this process cannot validate.
fn list_unchecked_settings(configurations: &[Configuration], machine: &Machine) -> Vec<String> {
    let mut unchecked = Vec::new();
    let others = &configurations[usize::from(machine.is_first_server)..];
    for role in ["server", "agent"] {
        let nodes = others.iter().filter(|other| other.role == role).map(|other| other.node.clone());
        if let Some(Concern { problem, remedy }) = Concern::about(
            &Vec::from_iter(nodes),
            "The settings, files and environment on",
            &format!("With its config.yaml in place, run there: skiff check-config --before-import {role}"),
        ) {
            unchecked.push(format!("{problem} {remedy}"));
        }
    }

    if configurations[0].settings.contains_key("etcd-s3") && !machine.skiff_settings.contains_key("etcd-s3") {
        unchecked
            .push("The etcd-s3 settings and their files, until Skiff's config.yaml has them.".to_owned());
    }
    unchecked
}

/// The flags that the imported objects need, as they are typed.
pub fn format_flags(plan: &Plan) -> String {
    Vec::from_iter(plan.flags.iter().map(|flag| format!("--{} {}", flag.name, flag.value))).join(" ")
}

fn print_plan(copy: &ClusterCopy, plan: &Plan, names_objects: bool) {
    println!("Left out, besides Events:");
    for (reason, names) in &plan.left_out {
        println!("  {reason} ({})", names.len());
        if names_objects {
            for name in names {
                println!("    {}", escape(name));
            }
        }
    }
    for unread in &copy.unread {
        println!("  {}: {}", escape(&unread.resource), escape(&unread.reason));
    }

    println!("\nKept, of Kubernetes {}:", escape(&copy.version));
    for (kind, count) in &plan.counts {
        println!("{count:>7} {}", escape(kind));
    }

    println!("\nNotes:");
    println!("  The cluster has a new CA, so users need new kubeconfigs.");
    println!("  Every volume gets the reclaim policy Retain.");
    for note in &plan.notes {
        println!("  {}", escape(note));
    }
}
