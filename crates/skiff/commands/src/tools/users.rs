//! Wires `skiff user` to a kubeconfig, and the removals of users and nodes into the server.

use std::sync::Arc;

use anyhow::Result;
use api_client::session::KubeconfigFlags;
use apiserver::access::{AccessConfig, OwnNode};
use clap::Args;
use join::user_command::{Administrator, UserCommand};

use crate::flags::ServerFlags;

/// Flags of `skiff user`.
#[derive(Args)]
#[group(skip)]
#[command(mut_arg("kubeconfig", |flag| flag.global(true)))]
#[command(mut_arg("context", |flag| flag.global(true)))]
pub struct UserFlags {
    #[command(subcommand)]
    command: UserCommand,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

pub async fn run(flags: UserFlags) -> Result<()> {
    let session = flags.kubeconfig.connect(None, settings::config_file::data_dir)?;
    let administrator = Administrator { client: session.client, endpoint: session.config.endpoint };
    join::user_command::run(flags.command, &administrator).await
}

pub fn access_config(flags: &ServerFlags, pki: &pki::Pki) -> Result<AccessConfig> {
    let data_dir = &flags.node.data_dir;
    let mut own_node = None;
    if !flags.disable_agent {
        let certificate = data_dir.join(data_dir::layout::SERVER_TLS).join(pki::Client::Node.file());
        own_node = Some(OwnNode { name: flags.node.name()?, certificate: certificate.with_extension("pem") });
    }

    Ok(AccessConfig { journal: Arc::new(backup::RemovalsFile::new(data_dir, pki.original_ca())), own_node })
}
