//! The commands of the binary: flags and wiring only. Each component is in a crate of its own.

#[macro_use]
extern crate printing;

mod agent;
mod bench;
mod cli;
mod components;
mod flags;
mod import;
mod process;
mod server;
mod tools;
mod workers;

use std::pin::Pin;
use std::process::ExitCode;

use anyhow::{Context, Result};
use cli::Command;
use small_code::SpawnBoxedInSet;
use tokio_util::sync::CancellationToken;

/// A shell's usual soft limit of 1,024 does not last for a full node. Go's runtime raises it for every program.
const MIN_OPEN_FILES: u64 = 65_536;

/// Runs the command that this process was started with.
pub fn main() -> ExitCode {
    host::process::keep_exit_statuses();

    // The runtime's helpers must have no threads and no log of their own.
    if let Some(exit_code) = cri_server::run_if_helper().or_else(cri_server::run_if_cni_plugin) {
        return exit_code;
    }

    let words = match process::secret_arguments::hide() {
        Ok(words) => words,
        Err(error) => {
            process::logging::print_error(&error);
            return ExitCode::FAILURE;
        }
    };

    let (line, sources) = cli::validation::stock_command_line(words.into_iter());
    if matches!(&line.words[..], [_, flag] if flag == "--version")
        && let Err(error) = installer::upgrade::check_if_offered(cli::validation::parse_kept_service)
    {
        process::logging::print_error(&error);
        return ExitCode::FAILURE;
    }

    let mut flags = cli::parse(&line.words).unwrap_or_else(|error| error.exit());
    if let Command::Snapshot(snapshot) = &mut flags.command {
        snapshot.note_sources(&sources);
    }
    if let Command::Server(server) = &mut flags.command {
        server.given = cli::server_settings::given_flags(&line.words).unwrap_or_else(|error| error.exit());
    }
    crate::process::logging::init(&flags.logging, &line);
    host::memory::configure_allocator();
    host::process::nss::disable_plugins();

    let _flush_log = if is_daemon(&flags.command) { prepare_daemon() } else { None };
    for warning in &line.warnings {
        tracing::warn!("{warning}");
    }

    if let Command::WhatIf(flags) = &flags.command {
        return what_if::command::run(flags, settings::config_file::data_dir).unwrap_or_else(|error| {
            crate::process::logging::print_error(&local_cluster::selection::explain_if_stopped(error));
            ExitCode::from(what_if::command::CANNOT_TELL)
        });
    }

    let is_interactive = matches!(
        flags.command,
        Command::Cluster(_)
            | Command::Envtest(_)
            | Command::History(_)
            | Command::Import(_)
            | Command::Kubeconfig(_)
            | Command::Notify(_)
            | Command::Service(_)
            | Command::Tool(_)
            | Command::Upgrade(_)
            | Command::User(_)
            | Command::Volume(_)
            | Command::Why(_)
    );
    // There, 1 means that the cluster has a problem.
    let has_verdict = matches!(&flags.command, Command::Why(flags) if flags.exit_code);
    match run(flags.command).and_then(|()| check_output()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if let Some(&verdict) = error.downcast_ref::<::why::command::Verdict>() => {
            ExitCode::from(verdict as u8)
        }
        Err(error) if is_interactive => {
            crate::process::logging::print_error(&local_cluster::selection::explain_if_stopped(error));
            ExitCode::from(if has_verdict { 2 } else { 1 })
        }
        Err(error) => {
            crate::process::logging::fatal(&sources.locate(error));
            ExitCode::FAILURE
        }
    }
}

/// Whether the command runs unattended, and so must outlast a blocked log and a lack of threads.
fn is_daemon(command: &Command) -> bool {
    matches!(
        command,
        Command::Server(_)
            | Command::Agent(_)
            | Command::Runtime(_)
            | Command::DnsDaemon(_)
            | Command::Dns(_)
            | Command::KubeApiserver(_)
            | Command::KubeScheduler(_)
            | Command::KubeControllerManager(_)
            | Command::CloudControllerManager(_)
            | Command::Kubelet(_)
            | Command::KubeProxy(_)
            | Command::PodNetwork(_)
            | Command::Announcer(_)
    )
}

fn prepare_daemon() -> Option<process::logging::FlushOnDrop> {
    // The log's thread and that of `run_off_main_thread` come first.
    process::thread_floor::wait_until_available(2 + worker_count_limit());
    process::logging::write_in_background()
        .inspect_err(|error| tracing::warn!(%error, "failed to start the log's thread; a blocked log will stall this process"))
        .ok()
}

fn worker_count_limit() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| cores.get().min(8))
}

/// A script must not take a truncated token or kubeconfig for a whole one.
fn check_output() -> Result<()> {
    match printing::lost_output() {
        Some(error) => anyhow::bail!("cannot write to standard output: {error}"),
        None => Ok(()),
    }
}

fn build_runtime(command: &Command) -> std::io::Result<tokio::runtime::Runtime> {
    let mut runtime = match command {
        // More threads would take CPU time from the server under test.
        Command::Bench(flags) if flags.is_client() => tokio::runtime::Builder::new_current_thread(),
        Command::Envtest(_) => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let workers = match command {
        // They mostly wait, and the runtime's heavy work is on the blocking pool.
        Command::Runtime(_) | Command::DnsDaemon(_) => 1,
        _ => worker_count_limit(),
    };

    workers::configure(&mut runtime);
    runtime.worker_threads(workers).enable_all();
    if is_daemon(command) { process::thread_floor::build_runtime(&mut runtime) } else { runtime.build() }
}

fn run(command: Command) -> Result<()> {
    if let Command::Tool(tool) = command {
        return tool.run(cli::help_command, settings::config_file::data_dir);
    }
    // These change namespaces, which must happen before any thread starts.
    if let Command::Cluster(flags) = command {
        return local_cluster::commands::run(flags, cli::validation::check_node_command);
    }
    if let Command::Bench(flags) = &command {
        bench::isolate(flags)?;
    }

    transport::fair::raise_open_file_limit(MIN_OPEN_FILES);
    let service = cli::service::prepare(&command)?;
    host::memory::run_off_main_thread(|| run_in_runtime(command, service)).context("cannot start a thread")?
}

fn run_in_runtime(command: Command, service: Option<cli::service::Service>) -> Result<()> {
    let runtime = build_runtime(&command).context("cannot start the async runtime")?;
    // Boxed, or `block_on` would hold a copy of all commands for each kind of runtime.
    let work: Pin<Box<dyn Future<Output = Result<()>>>> = Box::pin(async {
        let shutdown = CancellationToken::new();
        let signals = shut_down_on_signal(shutdown.clone())?;
        let outcome = run_async_command(command, shutdown).await;
        signals.abort();
        outcome
    });

    let outcome = runtime.block_on(async {
        cli::service::check_start(service.as_ref()).await?;
        tokio::select! {
            outcome = work => outcome,
            () = small_code::fatal_panic() => Err(anyhow::anyhow!("exiting because a task has panicked; see above")),
            never = cli::service::accompany(service) => match never {},
            never = host::memory::release_memory_periodically() => match never {},
        }
    });

    // Do not wait for the floor of threads.
    runtime.shutdown_background();
    outcome
}

async fn run_async_command(command: Command, shutdown: CancellationToken) -> Result<()> {
    match command {
        Command::Runtime(flags) => cri_server::run(*flags, shutdown).await,
        Command::Images(flags) => {
            shutdown.run_until_cancelled(tools::images::run(flags)).await.context("interrupted")?
        }
        Command::Server(flags) => agent::host_changes::run(flags, shutdown, server::run).await,
        Command::Agent(flags) => agent::host_changes::run(flags, shutdown, agent::run).await,
        Command::Etcd(flags) => managed_etcd::command::run(flags).await,
        Command::Certificate(flags) => rotation::command::certificate(flags).await,
        Command::SecretsEncrypt(flags) => rotation::command::secrets_encrypt(flags).await,
        Command::Snapshot(flags) => {
            backup::command::run(*flags, cli::server_settings::SERVICE, shutdown).await
        }
        Command::Volume(flags) => tools::volumes::run(*flags, shutdown).await,
        Command::Import(flags) => shutdown
            .run_until_cancelled(import::run(flags))
            .await
            .context("interrupted; nothing was written")?,
        Command::Store(flags) => backup::repair::run(flags, shutdown).await,
        Command::User(flags) => tools::users::run(*flags).await,
        Command::Notify(flags) => tools::notifications::run(*flags).await,
        Command::Kubeconfig(flags) => join::kubeconfig_command::run(flags).await,
        Command::Token(flags) => join::token_command::run(flags).await,
        Command::Envtest(flags) => envtest::command::run(flags, shutdown).await,
        Command::KubeApiserver(flags) => components::kube_apiserver::run(*flags, shutdown).await,
        Command::KubeScheduler(flags) => components::control_plane::kube_scheduler(*flags, shutdown).await,
        Command::CloudControllerManager(flags) => {
            components::control_plane::cloud_controller_manager(*flags, shutdown).await
        }
        Command::KubeControllerManager(flags) => {
            components::control_plane::kube_controller_manager(*flags, shutdown).await
        }
        Command::Kubelet(flags) => components::kubelet::run(*flags, shutdown).await,
        Command::KubeProxy(flags) => components::kube_proxy::run(*flags, shutdown).await,
        Command::PodNetwork(flags) => components::pod_network::run(flags, shutdown).await,
        Command::Announcer(flags) => components::announcer::run(flags, shutdown).await,
        Command::Dns(flags) => components::dns::run(*flags, shutdown).await,
        Command::DnsDaemon(flags) => dns::daemon::run(flags, shutdown).await,
        Command::Bench(flags) => bench::run(flags, shutdown).await,
        Command::Why(flags) => ::why::command::run(flags, settings::config_file::data_dir).await,
        Command::History(flags) => ::why::history::command::run(flags, settings::config_file::data_dir).await,
        Command::Console(flags) => {
            console::command::run(flags, settings::config_file::data_dir, shutdown).await
        }
        Command::CheckPanics => process::panic_check::run().await,
        Command::CheckConfig(flags) => cli::checks::run(flags).await,
        Command::Install(flags) => cli::validation::install(flags).await,
        Command::Upgrade(flags) => {
            tools::upgrade::run(*flags, cli::validation::parse_kept_service, shutdown).await
        }
        Command::Service(command) => {
            installer::service_command::run(
                command,
                cli::validation::parse_kept_service,
                shutdown.cancelled(),
            )
            .await
        }
        Command::Stop(flags) => installer::uninstall::stop::run(flags).await,
        Command::Uninstall(flags) => installer::uninstall::run(flags, cli::parse_service).await,
        Command::Cluster(_) | Command::Tool(_) | Command::WhatIf(_) => unreachable!("run above"),
    }
}

/// The first SIGTERM or SIGINT starts a graceful shutdown.
fn shut_down_on_signal(shutdown: CancellationToken) -> Result<tokio::task::AbortHandle> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;

    let mut tasks = tokio::task::JoinSet::new();
    let handle = tasks.spawn_boxed(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("shutting down");
        shutdown.cancel();
    });
    tasks.detach_all();
    Ok(handle)
}
