//! Runs the checks: for `skiff check-config`, at a start, and for `skiff cluster`.

use std::ffi::OsString;
use std::io::{ErrorKind, Write};

use anyhow::{Result, bail, ensure};
use api_machinery::terminal::escape;
use clap::Args;

use crate::finding::{Finding, Status};
use crate::setup::{Node, Runtime, Setup};
use crate::{
    cgroups, firewall, kernel, names, packet_rules, ports, privileges, programs, ranges, shared_host,
};

const PORTS: &str = "ports";
const RANGES: &str = "ranges";

/// Flags of `skiff check-config`.
#[derive(Args, Clone, Debug)]
pub struct CheckConfigFlags {
    /// Skip the ports and address ranges, which the old cluster of a move still holds
    #[arg(long)]
    pub before_import: bool,
    /// `server` (the default) or `agent`, and the flags of that command; its configuration file is read too
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl CheckConfigFlags {
    /// The command line to check, program first.
    pub fn command_line(&self) -> Vec<OsString> {
        let has_role = self.command.first().is_some_and(|word| word == "server" || word == "agent");
        let start = if has_role { &["skiff"][..] } else { &["skiff", "server"] };
        start.iter().map(OsString::from).chain(self.command.iter().cloned()).collect()
    }
}

/// The findings by topic.
async fn run_checks(setup: &Setup) -> Vec<(&'static str, Vec<Finding>)> {
    let (names, firewall) =
        tokio::join!(names::check(setup), firewall::check(setup, firewall::Traffic::PodsAndNodes));

    let mut topics = vec![("privileges", privileges::check(setup)), ("programs", programs::check(setup))];
    if let Some(node) = &setup.node {
        topics.extend([("kernel", kernel::check(setup, node)), ("cgroups", cgroups::check())]);
    }
    topics.extend([(PORTS, ports::check(setup)), ("names", names), ("firewall", firewall)]);
    if let Some(node) = &setup.node {
        topics.extend([(RANGES, ranges::check(node).await), ("host", shared_host::check(node))]);
    }
    topics
}

/// Prints every finding. `settings` is the result of validating the flags, as a start does, and `files` has the
/// damaged ones of the data directory. `before_import` says that another cluster still runs here.
///
/// # Errors
/// A check failed.
pub async fn check_config(
    setup: &Setup,
    settings: Vec<Finding>,
    files: Vec<Finding>,
    before_import: bool,
) -> Result<()> {
    let role = if setup.api_server.is_some() { "server" } else { "agent" };

    let mut topics = vec![("settings", settings), ("files", files)];
    for (topic, findings) in run_checks(setup).await {
        if before_import && [PORTS, RANGES].contains(&topic) {
            topics.push((topic, vec![Finding::unknown("not checked while the old cluster runs")]));
        } else {
            topics.push((topic, findings));
        }
    }
    // A start leaves these to the node's self-test.
    if let Some(node) = &setup.node {
        let mut trials = packet_rules::try_packet_rules(node).await;
        trials.extend(kernel::try_overlay(setup, node));
        topics.push(("trials", trials));
    }

    let count = |status| topics.iter().flat_map(|(_, all)| all).filter(|one| one.status == status).count();
    let failures = count(Status::Failure);
    let warnings = count(Status::Warning);
    let mut report = format_findings(&topics);
    if failures == 0 {
        report += &format!("This machine can run skiff {role}. Warnings: {warnings}.\n");
    }

    // A reader such as `head` may leave early.
    if let Err(error) = std::io::stdout().write_all(report.as_bytes()) {
        ensure!(error.kind() == ErrorKind::BrokenPipe, "cannot write the report: {error}");
    }
    ensure!(failures == 0, "failed checks: {failures}, warnings: {warnings}");
    Ok(())
}

fn format_findings(topics: &[(&str, Vec<Finding>)]) -> String {
    let mut report = String::new();
    for (topic, findings) in topics.iter().filter(|(_, findings)| !findings.is_empty()) {
        report += &format!("{topic}\n");
        for finding in findings {
            let mark = match finding.status {
                Status::Passed => "ok",
                Status::Unknown => "unknown",
                Status::Warning => "WARNING",
                Status::Failure => "FAILED",
            };
            report += &format!("  {mark:<8} {}\n", escape(&finding.message));
            if let Some(remedy) = &finding.remedy {
                report += &format!("  {:<8} -> {}\n", "", escape(remedy));
            }
        }
    }
    report
}

/// Logs the warnings and failures. They do not stop the start: a control plane works without its node, and a node becomes
/// Ready as soon as what it lacks is installed.
///
/// # Errors
/// An agent may not change the network, which is the first thing that it does.
pub async fn at_start(setup: &Setup) -> Result<()> {
    if setup.api_server.is_none() && !host::system::access::administers_network() {
        bail!("{}", privileges::check_capabilities(setup));
    }

    for (check, findings) in run_checks(setup).await {
        for finding in findings {
            match finding.status {
                Status::Failure => tracing::error!(target: "preflight", check, "{finding}"),
                Status::Warning => tracing::warn!(target: "preflight", check, "{finding}"),
                Status::Passed | Status::Unknown => tracing::debug!(target: "preflight", check, "{finding}"),
            }
        }
    }
    Ok(())
}

/// Logs what a node would change for the machine's other uses. A service's own warnings come too late, and go to the journal.
pub fn before_install(setup: &Setup) {
    for finding in setup.node.iter().flat_map(shared_host::check) {
        if finding.status == Status::Warning {
            tracing::warn!("{finding}");
        }
    }
}

/// The warnings and failures that could explain why a container or a sandbox does not start.
pub fn container_problems(setup: &Setup) -> Vec<Finding> {
    let Some(node) = &setup.node else { return Vec::new() };
    let mut findings =
        [cgroups::check(), kernel::check(setup, node), privileges::check(setup), programs::check(setup)]
            .concat();
    findings.extend(kernel::try_overlay(setup, node));

    findings.retain(|finding| finding.remedy.is_some());
    findings
}

/// The firewalls that have no rule for the pods, or with `between_nodes` also none for Skiff's ports.
pub async fn firewall_problems(setup: &Setup, between_nodes: bool) -> Vec<Finding> {
    let traffic = if between_nodes { firewall::Traffic::PodsAndNodes } else { firewall::Traffic::Pods };
    let mut findings = firewall::check(setup, traffic).await;
    findings.retain(|finding| finding.remedy.is_some());
    findings
}

/// The programs that the nodes of `skiff cluster` need. They have their own ports, addresses and rules.
pub fn check_local_cluster(etcd: bool, runtime: Runtime) -> Vec<Finding> {
    let node = Node {
        runtime,
        cni_plugins: Some(host::system::distribution::cni_plugins_dir()),
        kube_proxy: true,
        ..Node::default()
    };
    let mut findings = programs::check(&Setup { node: Some(node), ..Setup::default() });

    if etcd {
        findings.push(programs::check_program("etcd", "etcd-server", true, "the servers have no store"));
    }
    for name in ["unshare", "nsenter", "setsid"] {
        findings.push(programs::check_program(name, "util-linux", true, "no node can start"));
    }
    findings
}
