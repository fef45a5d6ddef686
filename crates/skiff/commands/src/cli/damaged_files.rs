//! Damaged files in the data directory, as a start and `skiff check-config` see them.

use data_dir::inspection::{DamagedFile, Inspection, Outcome};
use data_dir::kinds::Role;
use preflight::Finding;

use crate::flags::{AgentFlags, NodeFlags, ServerFlags};

impl ServerFlags {
    pub fn inspection(&self) -> Inspection<'_> {
        let has_token = self.ha.token.is_some() || self.ha.token_file.is_some();
        inspection(&self.node, Role::Server, has_token)
    }
}

impl AgentFlags {
    pub fn inspection(&self) -> Inspection<'_> {
        // A server's agent gets its credentials from that server.
        let joins = self.join.server.is_some() && !settings::supervised::is_supervised();
        inspection(
            &self.node,
            Role::Agent,
            !joins || self.join.token.is_some() || self.join.token_file.is_some(),
        )
    }
}

fn inspection(node: &NodeFlags, role: Role, has_token: bool) -> Inspection<'_> {
    let has_external_runtime = node.container_runtime_endpoint.is_some();
    Inspection { data_dir: &node.data_dir, role, has_token, has_external_runtime }
}

/// What a start of this server, and of its agent, would find.
pub fn of_server(flags: &ServerFlags) -> Vec<Finding> {
    let mut damaged = flags.inspection().find();
    let is_refused = damaged.iter().any(DamagedFile::is_refused);
    if !flags.disable_agent {
        damaged.extend(inspection(&flags.node, Role::Agent, true).find());
    }

    let data_dir = &flags.node.data_dir;
    let is_embedded = flags.datastore.datastore_endpoint.is_empty() && !flags.ha.runs_etcd(data_dir);
    let mut findings: Vec<Finding> = damaged.iter().map(to_finding).collect();
    if !is_refused
        && is_readable(&data_dir.join("server"))
        && let Err(error) = datastore::verify_files(data_dir, is_embedded)
            .and_then(|()| managed_etcd::command::check_data(data_dir))
    {
        findings
            .push(Finding::failure(format!("{error:#}"), "The server does not start until that is done."));
    }
    findings
}

/// What a start of this agent would find.
pub fn of_agent(flags: &AgentFlags) -> Vec<Finding> {
    flags.inspection().find().iter().map(to_finding).collect()
}

fn is_readable(directory: &std::path::Path) -> bool {
    offload::fs::read_dir(directory).is_ok()
}

fn to_finding(file: &DamagedFile) -> Finding {
    let message = format!("{} is damaged: {}", file.path.display(), file.damage);
    match &file.outcome {
        Outcome::Rebuilt => Finding::warning(message, "The next start sets it aside and rebuilds it."),
        Outcome::Reported(remedy) | Outcome::Refused(remedy) => {
            Finding::failure(message, format!("{remedy}."))
        }
    }
}
