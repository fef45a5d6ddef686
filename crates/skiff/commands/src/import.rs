//! Gives `skiff import` a client, the server's flags and the simulation of `what-if`.

use anyhow::{Context as _, Result};
use clap::CommandFactory as _;
use import::command::{Dependencies, ImportFlags, ServerMachine};
use why::KubeconfigFlags;

use crate::cli::{Command, Flags};
use crate::validation;

pub async fn run(flags: ImportFlags) -> Result<()> {
    let Some(kubeconfig) = &flags.kubeconfig else { return import::command::copy_files(&flags).await };
    let kubeconfig = KubeconfigFlags::of_file(kubeconfig);
    let session = kubeconfig.connect(None, settings::config_file::data_dir).context("--kubeconfig")?;

    let dependencies = Dependencies {
        client: session.client,
        program: Flags::command(),
        check_settings,
        rehearse: what_if::rehearse_import,
    };
    import::command::run(flags, dependencies).await
}

/// Validates a server's flags as its start would. Some can only be validated on its own machine.
fn check_settings(arguments: &[String], machine: ServerMachine) -> Result<()> {
    let command = validation::parse_node_command(&[&["server".to_owned()], arguments].concat())?;

    match (&command, machine) {
        (Command::Server(flags), ServerMachine::This) => {
            // The warnings would come before the report. The server logs them at its start.
            let _silence = tracing::dispatcher::set_default(&tracing::Dispatch::none());
            crate::server::validate(flags)
        }
        _ => validation::check_components(&command),
    }
}
