//! Gives `skiff import` a client, the server's flags and the simulation of `what-if`.

use anyhow::{Context as _, Result, bail};
use api_client::session::KubeconfigFlags;
use clap::{CommandFactory as _, Parser as _};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use import::command::{Dependencies, ImportFlags};
use import::server_start::{Settings, Verdict};
use settings::command_line::{CommandLine, Origin};

use crate::cli::{Command, Flags, PROGRAMS};
use crate::cli::{checks, validation};
use crate::process::captured_warnings;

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

fn check_settings(settings: Settings) -> LocalBoxFuture<'static, Verdict> {
    // The warnings belong into the report.
    captured_warnings::during(validate(settings))
        .map(|(outcome, warnings)| Verdict { outcome, warnings })
        .boxed_local()
}

async fn validate(settings: Settings) -> Result<()> {
    let words = |flags: &[String]| [&["server".to_owned()], flags].concat();
    match settings {
        Settings::OfOtherMachine(flags) => validation::check_node_command(&words(&flags)),
        Settings::Flags(flags) => validate_server(validation::parse_node_command(&words(&flags))?).await,
        Settings::WithConfigFile(flags) => {
            // The service will not have this shell's environment.
            let origin = Origin { environment: Default::default(), directory: "/".into(), root: "/".into() };
            let words = std::iter::once("skiff".into()).chain(words(&flags).into_iter().map(Into::into));
            let line = CommandLine::complete(Flags::command(), PROGRAMS, words.collect(), &origin)?;
            for warning in &line.warnings {
                tracing::warn!("{warning}");
            }

            let command = Flags::try_parse_from(line.words())?.command;
            validate_server(command).await.map_err(|error| line.locate(error))
        }
    }
}

async fn validate_server(command: Command) -> Result<()> {
    let Command::Server(flags) = command else { bail!("these are not the flags of a server") };
    checks::validate_server(&flags).await
}
