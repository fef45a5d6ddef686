//! Gives `skiff import` a client, the server's flags and the simulation of `what-if`.

use anyhow::{Context as _, Result, bail};
use clap::{CommandFactory as _, Parser as _};
use import::command::{Dependencies, ImportFlags};
use why::KubeconfigFlags;

use crate::cli::{Command, Flags};

pub async fn run(flags: ImportFlags) -> Result<()> {
    let kubeconfig = KubeconfigFlags::of_file(&flags.kubeconfig);
    let session = kubeconfig.connect(None, settings::config_file::data_dir).context("--kubeconfig")?;

    let dependencies = Dependencies {
        client: session.client,
        program: Flags::command(),
        check_component_args,
        rehearse: what_if::rehearse_import,
    };
    import::command::run(flags, dependencies).await
}

fn check_component_args(arguments: &[String]) -> Result<()> {
    let mut words: Vec<std::ffi::OsString> = vec!["skiff".into(), "server".into()];
    words.extend(arguments.iter().map(Into::into));
    let Command::Server(flags) = Flags::try_parse_from(words)?.command else { bail!("not a server's flags") };

    // Their warnings would come before the report. The server logs them at its start.
    let _silence = tracing::dispatcher::set_default(&tracing::Dispatch::none());
    let cluster_cidrs = flags.node.addressing.cluster_cidrs();
    flags.components.parse(&mut apiserver::Config::default(), &cluster_cidrs, false)?;
    crate::agent::check_component_args(&flags.node)
}
