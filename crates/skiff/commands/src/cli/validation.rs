//! Completes command lines, and validates those of servers and agents before anything starts.

use std::ffi::OsString;
use std::path::Path;

use anyhow::Result;
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};
use field_support::flags::CommandLine;
use installer::service::Service;
use settings::command_line::{self, Origin};
use settings::problems::Problems;

use crate::cli::{Command, Flags, PROGRAMS, insert_component_subcommand, parse_service};
use crate::flags::ServerFlags;

/// Rewrites a component's stock flags for clap, and adds those of config.yaml. Exits if one is refused, and after `--version`.
pub fn stock_command_line(words: impl Iterator<Item = OsString>) -> (CommandLine, command_line::CommandLine) {
    let mut words = insert_component_subcommand(words);
    let absent_features = envtest::api_server::remove_absent_features(&mut words);
    let line = field_support::flags::translate(PROGRAMS, Flags::command, words);
    let line = line.unwrap_or_else(|error| clap::Error::raw(ErrorKind::InvalidValue, error + "\n").exit());
    if line.version {
        println!("Kubernetes {}", api_machinery::VERSION);
        std::process::exit(0);
    }

    let complete = command_line::CommandLine::complete(
        Flags::command(),
        PROGRAMS,
        line.words,
        &Origin::of_this_process(),
    );
    let complete = complete.unwrap_or_else(|error| exit_with_invalid_settings(error));
    let warnings = [absent_features, line.warnings, complete.warnings.clone()].concat();
    (CommandLine { words: complete.words(), warnings, ..line }, complete)
}

/// Prints every problem as a usage error. The log is not installed yet, since its flags are among the settings.
fn exit_with_invalid_settings(error: anyhow::Error) -> ! {
    let problems = match error.downcast::<command_line::InvalidSettings>() {
        Ok(invalid) => {
            for warning in &invalid.warnings {
                eprintln!("warning: {}", api_machinery::terminal::escape(warning));
            }
            [invalid.problems, further_problems(&invalid.remaining)].concat()
        }
        Err(error) => vec![format!("{error:#}")],
    };

    let lines: Vec<_> = problems.iter().map(|problem| api_machinery::terminal::escape(problem)).collect();
    let message = lines.join("\nerror: ");
    clap::Error::raw(ErrorKind::InvalidValue, message + "\n").exit()
}

/// Runs `skiff install`.
pub async fn install(flags: installer::install::InstallFlags) -> Result<()> {
    installer::install::run(flags, Flags::command(), parse_new_service).await
}

/// Parses the command line of a service that `install` is about to start, and refuses one that would not start.
fn parse_new_service(command: &[String], origin: &Origin) -> Result<Service> {
    let service = parse_service(command, origin)?;
    let command = Flags::try_parse_from(service.line.words())?.command;

    if origin.root == Path::new("/")
        && let Command::Server(flags) = &command
        && let Err(error) = managed_etcd::HighAvailability::validate(&flags.ha, &flags.datastore, &flags.node.data_dir)
        // Other errors may be due to files that do not exist yet, and are left to the start.
        && error.is::<managed_etcd::ShortToken>()
    {
        return Err(error);
    }

    if origin.root == Path::new("/") && installer::install::is_service_manager_running() {
        check_service(&service, &command)?;
        warn_of_host_changes(&command);
    } else if let Command::Server(flags) = &command {
        // While an image is built, the files that the flags name may still be missing.
        check_without_files(flags).map_err(|error| service.line.locate(error))?;
    }
    Ok(service)
}

/// Refuses half a configuration of S3 or of auditing.
fn check_without_files(flags: &ServerFlags) -> Result<()> {
    // The server logs the warnings.
    let _silence = tracing::dispatcher::set_default(&tracing::Dispatch::none());
    let mut problems = Problems::default();
    problems.check(flags.snapshots.check_s3_is_complete());
    problems.check(flags.components.check_audit_is_complete());
    problems.into_result()
}

/// Parses the command line of a running service, and refuses one with which this release would not start.
pub fn parse_kept_service(command: &[String], origin: &Origin) -> Result<Service> {
    let service = parse_service(command, origin)?;
    let command = Flags::try_parse_from(service.line.words())?.command;
    check_service(&service, &command)?;

    if let Command::Server(flags) = &command {
        managed_etcd::HighAvailability::validate(&flags.ha, &flags.datastore, &flags.node.data_dir)?;
    }
    Ok(service)
}

/// Validates the settings as a start does, so that a working service is not restarted into a refusal.
fn check_service(service: &Service, command: &Command) -> Result<()> {
    check_components(command).map_err(|error| service.line.locate(error))?;

    if let Command::Server(flags) = command {
        flags.installation()?.check_destinations()?;
        // The server logs the warnings.
        let _silence = tracing::dispatcher::set_default(&tracing::Dispatch::none());
        crate::server::validate(flags).map_err(|error| service.line.locate(error))?;
    }
    Ok(())
}

fn warn_of_host_changes(command: &Command) {
    let setup = match command {
        Command::Server(flags) => flags.setup(),
        Command::Agent(flags) => flags.setup(false),
        _ => return,
    };
    match setup {
        Ok(setup) => preflight::before_install(&setup),
        Err(error) => tracing::warn!("cannot check the machine: {error:#}"),
    }
}

/// Parses `server` or `agent` and its flags, without this machine's config.yaml and this process's directory.
pub fn parse_node_command(words: &[String]) -> Result<Command> {
    // The words take the place of the files, as those of a server's agent do.
    let environment = [(settings::supervised::VARIABLE.into(), "1".into())].into();
    let origin = Origin { environment, directory: "/".into(), root: "/".into() };

    let words = std::iter::once("skiff").chain(words.iter().map(String::as_str)).map(OsString::from);
    let line = command_line::CommandLine::complete(Flags::command(), PROGRAMS, words.collect(), &origin)?;
    Ok(Flags::try_parse_from(line.words())?.command)
}

/// Parses `server` or `agent` and its flags, and validates its components.
pub fn check_node_command(words: &[String]) -> Result<()> {
    check_components(&parse_node_command(words)?)
}

/// Validates the arguments of the components, and the files that they and the node's flags name. It depends on neither the data
/// directory's contents nor the cluster. Warnings are left to the start.
pub fn check_components(command: &Command) -> Result<()> {
    let _silence = tracing::dispatcher::set_default(&tracing::Dispatch::none());
    match command {
        Command::Server(flags) => check_server_components(flags),
        Command::Agent(flags) => crate::agent::check_component_args(&flags.node),
        _ => Ok(()),
    }
}

fn check_server_components(flags: &ServerFlags) -> Result<()> {
    let mut problems = Problems::default();
    let cluster_cidrs = flags.node.addressing.cluster_cidrs();
    let has_pool = !flags.load_balancer_pool.is_empty();
    problems.check(flags.components.parse(&mut apiserver::Config::default(), &cluster_cidrs, has_pool));
    problems.check(flags.snapshots.check_s3_is_complete());
    if !flags.disable_agent {
        problems.check(crate::agent::check_component_args(&flags.node));
    }
    problems.into_result()
}

/// What else is wrong with a command line from which its invalid settings were removed.
fn further_problems(words: &[OsString]) -> Vec<String> {
    let error = match Flags::try_parse_from(words) {
        Ok(flags) => check_components(&flags.command).err(),
        // Another kind may only be due to a removed setting.
        Err(error) if !is_about_one_word(&error) => None,
        Err(error) => {
            let message = error.to_string();
            return message
                .lines()
                .take(1)
                .map(|line| line.trim_start_matches("error: ").to_owned())
                .collect();
        }
    };
    error.map(|error| format!("{error:#}").lines().map(str::to_owned).collect()).unwrap_or_default()
}

fn is_about_one_word(error: &clap::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidValue | ErrorKind::ValueValidation | ErrorKind::UnknownArgument)
}
