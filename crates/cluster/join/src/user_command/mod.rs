//! `skiff user`: gives people access, shows it and ends it, with only an administrator's kubeconfig.

mod add;
mod bindings;
mod credential;
mod list;
mod pod_security;
mod remove;
pub(crate) mod server;

use anyhow::Result;
use api_client::kubeconfig::Endpoint;
use clap::Subcommand;

use crate::user_kubeconfig::parse_name;

/// The connection that the commands use.
pub struct Administrator {
    /// Acts as the administrator.
    pub client: kube::Client,
    /// Where it connects to.
    pub endpoint: Endpoint,
}

/// The subcommands of `skiff user`.
#[derive(Subcommand, Clone, Debug)]
pub enum UserCommand {
    /// Give a person a role, and print their kubeconfig
    Add(add::AddFlags),
    /// Print a new kubeconfig for a person; their earlier ones work until they expire
    Renew(add::RenewFlags),
    /// List people with their roles and certificates
    List(list::ListFlags),
    /// Revoke all certificates of a person, close their connections, and delete the bindings that `add` created
    Remove {
        /// Name of the person
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Accept the certificates of people again, which a restore from a snapshot has suspended
    Resume {
        /// Names of the people
        #[arg(required = true, value_parser = parse_name)]
        names: Vec<String>,
    },
}

/// Runs the subcommand.
pub async fn run(command: UserCommand, administrator: &Administrator) -> Result<()> {
    let client = &administrator.client;
    // First, so that nothing changes for someone who is no administrator, or on a server that cannot revoke.
    let report = server::read_report(client).await?;

    match command {
        UserCommand::Add(flags) => add::add(administrator, &report, &flags).await,
        UserCommand::Renew(flags) => add::renew(administrator, &report, &flags).await,
        UserCommand::List(flags) => list::list(client, &report, &flags).await,
        UserCommand::Remove { name } => remove::remove(client, &report, &name).await,
        UserCommand::Resume { names } => remove::resume(client, &report, &names).await,
    }
}
