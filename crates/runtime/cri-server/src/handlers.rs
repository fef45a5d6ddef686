//! The OCI runtimes that RuntimeClasses can name, and their command lines.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use cri::messages::{RuntimeHandler, RuntimeHandlerFeatures};
use host::containers::installed;
use host::containers::protocol::{PID_FILE, Status};
use host::process::{Command, LinuxRunner, Runner};
use oci_runtime::executable::{OWN_BINARY, ProtectedExecutable};

use crate::monitor::Connection;
use crate::oci_log;
use crate::records::{Instance, Layout};

const START_TIMEOUT: Duration = Duration::from_secs(230);
/// The process of an exec, in its directory.
pub const PROCESS_FILE: &str = "process.json";

pub struct Handler {
    /// None for the built-in OCI runtime.
    pub program: Option<String>,
    pub features: RuntimeHandlerFeatures,
}

pub struct Handlers {
    by_name: BTreeMap<String, Handler>,
    own_binary: PathBuf,
    monitor: PathBuf,
    external_state: PathBuf,
}

/// A process for a monitor to start.
pub enum Start<'a> {
    Sandbox,
    Container { log: &'a str, oom_events: Option<PathBuf>, stdin: bool, terminal: bool },
    Exec { directory: &'a Path, stdin: bool, terminal: bool },
    ExecSync { directory: &'a Path },
}

impl Handlers {
    pub async fn new(layout: &Layout, configured: Vec<(String, PathBuf)>) -> Result<Self> {
        let features = RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: true };
        let mut by_name = BTreeMap::from([(String::new(), Handler { program: None, features })]);
        for runtime in installed::all_runtimes() {
            by_name.insert(runtime.handler.to_owned(), external_handler(&runtime.program).await?);
        }

        for (name, program) in configured {
            let found = host::access::find_program(&program)
                .with_context(|| format!("the OCI runtime {} is not installed", program.display()))?;
            by_name.insert(name, external_handler(&found).await?);
        }

        let own_binary = mountable_binary(layout)?;
        Ok(Self { by_name, own_binary, monitor: layout.monitor(), external_state: layout.oci_state() })
    }

    pub fn get(&self, name: &str) -> Result<&Handler> {
        self.by_name
            .get(name)
            .with_context(|| format!("no runtime for {name:?} is configured; see --runtime-handler"))
    }

    pub fn describe(&self) -> Vec<RuntimeHandler> {
        let all = self.by_name.iter();
        all.map(|(name, handler)| RuntimeHandler { name: name.clone(), features: Some(handler.features) })
            .collect()
    }

    /// The program with its global flags. The built-in one is valid for as long as the executable is kept.
    fn command(&self, instance: &Instance, bundle: &Path) -> Result<(Command, Option<ProtectedExecutable>)> {
        let Some(program) = &instance.program else {
            let executable = ProtectedExecutable::new(&self.own_binary)?;
            let command =
                Command::new(executable.path()).args([oci_runtime::SUBCOMMAND, "--bundle"]).args([bundle]);
            return Ok((command, Some(executable)));
        };

        let state = self.external_state.join(Path::new(program).file_name().unwrap_or_default());
        let mut command = Command::new(program).args(["--root"]).args([state]);
        if instance.is_systemd_scope() {
            command = command.args(["--systemd-cgroup"]);
        }
        Ok((command, None))
    }

    /// Runs a subcommand that starts no process, with the ID and then `after_id`.
    pub async fn run(
        &self,
        instance: &Instance,
        bundle: &Path,
        args: &[&OsStr],
        after_id: &[&str],
    ) -> Result<()> {
        let (command, _executable) = self.command(instance, bundle)?;
        let output = LinuxRunner.output(&command.args(args).args([&instance.id]).args(after_id)).await?;
        anyhow::ensure!(output.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    /// Lets the OCI runtime clean up after an exit.
    pub async fn delete(&self, instance: &Instance, bundle: &Path) -> Result<()> {
        match instance.program {
            Some(_) => self.run(instance, bundle, &["delete".as_ref(), "--force".as_ref()], &[]).await,
            None if instance.has_poststop_hooks => {
                self.run(instance, bundle, &["delete".as_ref()], &[]).await
            }
            None => Ok(()),
        }
    }

    /// Starts a process under a new monitor. The status says whether that succeeded.
    pub async fn start(
        &self,
        instance: &Instance,
        bundle: &Path,
        start: Start<'_>,
    ) -> Result<(Status, Connection)> {
        let (mut command, executable) = self.command(instance, bundle)?;
        let is_external = instance.program.is_some();
        let exec_directory = match start {
            Start::Exec { directory, .. } | Start::ExecSync { directory } => Some(directory),
            Start::Sandbox | Start::Container { .. } => None,
        };
        let directory = exec_directory.unwrap_or(bundle);
        if is_external {
            command = command.args(oci_log::flags(directory));
        }

        let mut starts_separately = false;
        if exec_directory.is_some() {
            command = command.args(["exec", "--process"]).args([directory.join(PROCESS_FILE)]);
        } else if is_external && !hides_processes(instance) {
            // The calls of containerd. Wrappers such as NVIDIA's change the bundle only for `create`.
            starts_separately = true;
            command = command.args(["create", "--bundle"]).args([bundle]);
        } else {
            // Without `--bundle`, gVisor takes the working directory.
            command = command.args(["run"]);
        }

        let in_foreground = hides_processes(instance) && !matches!(start, Start::Sandbox);
        if is_external && !in_foreground && !starts_separately {
            command = command.args(["--detach"]);
        }
        command = command.args(["--pid-file"]).args([directory.join(PID_FILE)]).args([&instance.id]);

        let mut args = monitor_flags(start);
        if in_foreground {
            args.push("--foreground".into());
        }
        if starts_separately {
            args.push("--start-separately".into());
        }
        args.extend(["--".into(), command.program.into()]);
        args.extend(command.args);
        let socket = host::containers::spawn_monitor(
            &self.monitor,
            &args,
            directory,
            executable.as_ref().map(AsFd::as_fd),
        )
        .context("failed to start a monitor")?;

        let mut connection = Connection::new(socket);
        let reported = tokio::time::timeout(START_TIMEOUT, connection.reader.next_status()).await;
        let status = reported.context("the OCI runtime did not finish")??;
        let mut status = status.context("the monitor exited; see the runtime's log")?;
        if is_external
            && !status.error.is_empty()
            && let Some(logged) = oci_log::last_error(directory)
        {
            status.error = logged;
        }
        Ok((status, connection))
    }
}

/// gVisor's processes are not the host's, so only `runsc` itself can wait for them or signal them.
pub fn hides_processes(instance: &Instance) -> bool {
    let name = instance.program.as_ref().and_then(|program| program.rsplit('/').next());
    name.is_some_and(|name| name.starts_with("runsc"))
}

fn monitor_flags(start: Start<'_>) -> Vec<OsString> {
    let mut flags: Vec<OsString> = vec![match start {
        Start::Sandbox => "sandbox".into(),
        Start::Container { .. } => "container".into(),
        Start::Exec { .. } => "exec".into(),
        Start::ExecSync { .. } => "exec-sync".into(),
    }];

    if let Start::Container { stdin, terminal, .. } | Start::Exec { stdin, terminal, .. } = start {
        if stdin {
            flags.push("--stdin".into());
        }
        if terminal {
            flags.push("--terminal".into());
        }
    }
    if let Start::Container { log, oom_events, .. } = start {
        if !log.is_empty() {
            flags.extend(["--log".into(), log.into()]);
        }
        if let Some(file) = oom_events {
            flags.extend(["--oom-events".into(), file.into()]);
        }
    }
    flags
}

async fn external_handler(program: &Path) -> Result<Handler> {
    // A runtime that cannot list its features is too old for recursive read-only mounts, and would ignore the option.
    let listed = LinuxRunner.run(&Command::new(program).args(["features"])).await;
    let recursive_read_only_mounts =
        listed.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("\"rro\""));

    let program =
        std::path::absolute(program)?.to_str().context("an OCI runtime's path is not UTF-8")?.to_owned();
    let features = RuntimeHandlerFeatures { recursive_read_only_mounts, user_namespaces: false };
    Ok(Handler { program: Some(program), features })
}

/// The running binary, or a copy of it if it was started from another mount namespace.
fn mountable_binary(layout: &Layout) -> Result<PathBuf> {
    let Err(error) = ProtectedExecutable::new(Path::new(OWN_BINARY)) else { return Ok(OWN_BINARY.into()) };
    tracing::info!(error = format!("{error:#}"), "copying the binary, which cannot be mounted where it is");

    let copy = layout.programs().join("skiff");
    let unfinished = copy.with_extension("new");
    offload::fs::copy(OWN_BINARY, &unfinished)?;
    offload::fs::rename(&unfinished, &copy)?;
    ProtectedExecutable::new(&copy)?;
    Ok(copy)
}
