//! The command line, and what each command reads.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use host::process::Identity;
use libcontainer::container::{ContainerStatus, State};
use libcontainer::validator::Validator;
use oci_spec::runtime::{LinuxSeccomp, Spec};

use crate::hooks::Stage;
use crate::launch::{Launch, Purpose};
use crate::seccomp::{self, Filter};
use crate::{INIT_FILE, SECCOMP_FILE, SPEC_FILE, cgroup, executable, namespaces};

/// The first argument with which Skiff's binary is the OCI runtime.
pub const SUBCOMMAND: &str = "oci-runtime";

#[derive(Parser)]
struct Flags {
    #[arg(long)]
    bundle: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Starts the container.
    Run(StartFlags),
    /// Starts a further process in it.
    Exec {
        #[arg(long)]
        process: PathBuf,
        #[command(flatten)]
        start: StartFlags,
    },
    /// Changes its limits.
    Update {
        #[arg(long)]
        resources: PathBuf,
        id: String,
    },
    /// Runs its poststop hooks.
    Delete { id: String },
    /// Creates the user and network namespaces that the spec names by path.
    CreateNamespaces { id: String },
    /// Adds the program of its seccomp profile to the bundle.
    CompileSeccomp { id: String },
}

#[derive(clap::Args)]
struct StartFlags {
    #[arg(long)]
    pid_file: PathBuf,
    #[arg(long)]
    console_socket: Option<PathBuf>,
    id: String,
}

/// Runs the OCI runtime if the command line asks for it. It forks, so this must come before any thread starts.
#[must_use]
pub fn run_if_launcher() -> Option<ExitCode> {
    if std::env::args_os().nth(1)? != SUBCOMMAND {
        return None;
    }

    match run(Flags::parse_from(std::env::args_os().skip(1))) {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(error) => {
            eprintln!("{error:#}");
            Some(ExitCode::FAILURE)
        }
    }
}

fn run(flags: Flags) -> Result<()> {
    let bundle = flags.bundle.as_path();
    let mut spec: Spec = serde_json::from_slice(&read(&bundle.join(SPEC_FILE))?)?;

    match flags.command {
        Command::Run(flags) => {
            let _namespaces = namespaces::open_joined(&mut spec)?;
            start(spec, bundle, &flags, Purpose::Container)
        }
        Command::Exec { process, start: flags } => {
            let init = Identity::read(&bundle.join(INIT_FILE)).context("the container is not running")?;
            spec.set_process(Some(serde_json::from_slice(&read(&process)?)?));
            spec.set_hooks(None);
            let _namespaces = open_namespaces_of(init, &mut spec)?;
            start(spec, bundle, &flags, Purpose::Exec { init })
        }
        Command::Update { resources, id } => {
            let resources = serde_json::from_slice(&read(&resources)?)?;
            cgroup::update(&spec, &resources).with_context(|| format!("failed to update container {id}"))
        }
        Command::Delete { id } => {
            let state = State::new(&id, ContainerStatus::Stopped, None, flags.bundle);
            let hooks = spec.hooks().as_ref().and_then(|hooks| hooks.poststop().as_deref());
            Stage { name: "poststop", ..Stage::default() }.run(hooks, &state)
        }
        Command::CreateNamespaces { id } => namespaces::create_user_and_network(&spec)
            .with_context(|| format!("failed to create the user namespace of sandbox {id}")),
        Command::CompileSeccomp { id } => {
            let profile = seccomp_profile(&spec).with_context(|| format!("{id} has no seccomp profile"))?;
            std::fs::write(bundle.join(SECCOMP_FILE), seccomp::compile(profile)?)
                .context("failed to write the seccomp program")
        }
    }
}

fn open_namespaces_of(init: Identity, spec: &mut Spec) -> Result<Vec<File>> {
    namespaces::join_all_of(init.pid, spec);
    let opened = namespaces::open_joined(spec);
    // Checked afterwards, so that they cannot be those of a later process with the same PID.
    ensure!(init.is_alive(), "the container is not running");
    opened
}

fn start(mut spec: Spec, bundle: &Path, flags: &StartFlags, purpose: Purpose) -> Result<()> {
    executable::hide_from_containers()?;
    // libcontainer rejects ID-mapped mounts, which `mounts` provides.
    let mounts = spec.mounts_mut().take();
    Validator::validate_spec(&spec, false)?;
    spec.set_mounts(mounts);

    let seccomp = seccomp_profile(&spec).map(|profile| Filter::of_bundle(profile, bundle)).transpose()?;

    let launch =
        Launch { id: &flags.id, bundle, console_socket: flags.console_socket.as_deref(), purpose, seccomp };
    launch.run(&spec, |process| {
        std::fs::write(&flags.pid_file, process.pid.to_string())?;
        match purpose {
            Purpose::Container => std::fs::write(bundle.join(INIT_FILE), process.to_string()),
            Purpose::Exec { .. } => Ok(()),
        }
    })
}

fn seccomp_profile(spec: &Spec) -> Option<&LinuxSeccomp> {
    spec.linux().as_ref()?.seccomp().as_ref()
}

fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("failed to read {}", path.display()))
}
