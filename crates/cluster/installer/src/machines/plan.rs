//! Decides which machines are upgraded, and which are skipped. Pure.

use std::fmt;

use anyhow::{Context as _, Result, bail};
use api_machinery::terminal::escape;
use join::skew::{self, Skew};

use super::protocol::Status;

/// A server or an agent.
#[derive(Debug)]
pub struct Machine {
    pub name: String,
    pub is_server: bool,
    /// Empty if it is unknown.
    pub version: String,
    pub node: NodeState,
    pub decision: Decision,
}

/// The state of a machine's Node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    Ready,
    NotReady,
    /// The server has `--disable-agent`.
    Disabled,
    /// The Node of this server was deleted.
    Deleted,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    Upgrade,
    UpToDate,
    Skip(String),
}

/// The new binary.
pub struct Target {
    pub digest: String,
    pub architecture: Option<&'static str>,
}

impl Machine {
    /// The path of an operation on this machine.
    pub fn path(&self, operation: &dyn fmt::Display) -> String {
        let group = if self.is_server { "servers" } else { "agents" };
        format!("{group}/{}/{operation}", api_client::path::escape(&self.name))
    }

    pub fn is_pending(&self) -> bool {
        self.decision == Decision::Upgrade
    }

    pub fn is_upgraded_server(&self) -> bool {
        self.is_server && self.decision == Decision::UpToDate
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", if self.is_server { "server" } else { "agent" }, escape(&self.name))
    }
}

/// Decides about a machine that has responded.
pub fn decide(status: &Status, node: NodeState, target: &Target) -> Decision {
    if status.digest.as_ref() == Some(&target.digest) {
        return Decision::UpToDate;
    }

    if let Some(obstacle) = &status.obstacle {
        return Decision::Skip(obstacle.clone());
    }
    if let Some(architecture) = target.architecture
        && architecture != status.architecture
    {
        return Decision::Skip(format!(
            "its architecture is {}, and the binary is for {architecture}",
            status.architecture
        ));
    }

    // The health check would blame the new binary.
    if matches!(node, NodeState::NotReady | NodeState::Deleted) {
        return Decision::Skip("its node is not Ready".to_owned());
    }
    Decision::Upgrade
}

/// Fails if the servers may not go to version `to`, and skips the agents that may not.
pub fn apply_version_skew(machines: &mut [Machine], to: &str) -> Result<()> {
    if machines.iter().any(|machine| machine.is_server && machine.is_pending()) {
        for machine in machines.iter().filter(|machine| !machine.version.is_empty()) {
            check_skew_with_new_server(machine, to).with_context(|| machine.to_string())?;
        }
    }

    let server_limit = describe_limiting_server(machines, to);
    for agent in machines.iter_mut().filter(|machine| !machine.is_server && machine.is_pending()) {
        if let Err(error) = skew::check_upgrade(&agent.version, to) {
            agent.decision = Decision::Skip(format!("{error:#}"));
        } else if let Some(reason) = &server_limit {
            agent.decision = Decision::Skip(reason.clone());
        }
    }
    Ok(())
}

/// Why a server that keeps its version rules out agents of version `to`. An agent may fail over to any server.
fn describe_limiting_server(machines: &[Machine], to: &str) -> Option<String> {
    for server in machines.iter().filter(|machine| machine.is_server) {
        if server.is_pending() || server.version.is_empty() {
            continue;
        }
        if let Err(error) = skew::check_node_upgrade(to, &server.version) {
            return Some(format!("{server} is not upgraded, and {error}"));
        }
    }
    None
}

fn check_skew_with_new_server(machine: &Machine, to: &str) -> Result<()> {
    if machine.is_server && machine.is_pending() {
        return skew::check_upgrade(&machine.version, to);
    }
    check_beside_server(machine, to)
}

/// Allows a machine to keep its version beside a server of version `server`.
pub fn check_beside_server(machine: &Machine, server: &str) -> Result<()> {
    let version = &machine.version;
    let message = if machine.is_server {
        let Err(error) = skew::check_servers(version, server) else { return Ok(()) };
        format!("it would stay at {version}: {error}")
    } else {
        let Skew::Refused(message) = skew::check_node(version, server) else { return Ok(()) };
        message
    };
    bail!("{message}. If the machine is gone, run: kubectl delete node {}", escape(&machine.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies the rules for v1.37.0 to machines such as `server:36`. One that ends in `:skipped` is skipped already.
    fn plan(cluster: &str) -> String {
        let parse = |text: &str| Machine {
            name: "m".to_owned(),
            is_server: text.starts_with("server"),
            version: format!("v1.{}.0", text.split(':').nth(1).expect("a minor version")),
            node: NodeState::Ready,
            decision: if text.ends_with("skipped") {
                Decision::Skip(String::new())
            } else {
                Decision::Upgrade
            },
        };
        let mut machines: Vec<Machine> = cluster.split(' ').map(parse).collect();
        match apply_version_skew(&mut machines, "v1.37.0") {
            Ok(()) => format!("{:?}", machines.last().expect("a machine").decision),
            Err(error) => format!("{error:#}"),
        }
    }

    #[test]
    fn no_step_breaks_the_version_skew_policy() {
        for (cluster, expected) in [
            ("server:36 server:37 agent:36", "Upgrade"),
            ("server:37:skipped agent:36", "Upgrade"),
            ("server:36:skipped server:36", "Upgrade"),
            ("server:36 server:36:skipped agent:36", "Skip(\"server m is not upgraded, and v1.37.0 is newer"),
            ("server:36 agent:35", "Skip(\"from v1.35.0 to v1.37.0: one minor version at a time"),
            ("server:37 agent:38", "Skip(\"v1.37.0 is older"),
            ("server:36 server:35", "server m: from v1.35.0 to v1.37.0"),
            ("server:38", "server m: v1.37.0 is older"),
            ("server:36 server:35:skipped", "server m: it would stay at v1.35.0"),
            ("server:36 agent:33:skipped", "agent m: this node has version v1.33.0"),
        ] {
            assert!(plan(cluster).starts_with(expected), "{cluster}: {}", plan(cluster));
        }
    }

    #[test]
    fn only_a_machine_that_can_pass_the_health_check_is_upgraded() {
        let status = Status { architecture: "amd64".to_owned(), ..Status::default() };
        let target = Target { digest: "new".to_owned(), architecture: Some("amd64") };
        assert_eq!(decide(&status, NodeState::Ready, &target), Decision::Upgrade);
        assert_eq!(decide(&status, NodeState::Disabled, &target), Decision::Upgrade);
        assert!(matches!(decide(&status, NodeState::NotReady, &target), Decision::Skip(_)));
    }
}
