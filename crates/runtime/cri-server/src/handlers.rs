//! The OCI runtimes that RuntimeClasses can name, and their command lines.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use cri::messages::{RuntimeHandler, RuntimeHandlerFeatures};
use host::containers::protocol::{PID_FILE, Status};
use host::containers::{installed, plan};
use host::process::{Command, LinuxRunner, Runner};
use oci_runtime::Launcher;
use oci_spec::runtime::LinuxResources;

use crate::error::blocking;
use crate::monitor::Connection;
use crate::records::{Instance, Layout};
use crate::{oci_log, rootfs, spec};

const START_TIMEOUT: Duration = Duration::from_secs(230);
/// The process of an exec for an external OCI runtime, in its directory.
const PROCESS_FILE: &str = "process.json";

pub struct Handler {
    /// None for the built-in OCI runtime.
    pub program: Option<String>,
    pub features: RuntimeHandlerFeatures,
}

pub struct Handlers {
    by_name: BTreeMap<String, Handler>,
    launcher: Arc<Launcher>,
    monitor: PathBuf,
    external_state: PathBuf,
}

/// A process for a monitor to start.
pub enum Start<'a> {
    Sandbox,
    Container { log: &'a str, oom_events: Option<PathBuf>, stdin: bool, terminal: bool },
    Exec { directory: &'a Path, command: &'a [String], stdin: bool, terminal: bool },
    ExecSync { directory: &'a Path, command: &'a [String] },
}

/// What a monitor runs.
struct MonitorJob {
    /// Further flags of the monitor, `--`, and the OCI runtime's command.
    args: Vec<OsString>,
    descriptors: Vec<OwnedFd>,
}

impl Start<'_> {
    fn exec_directory(&self) -> Option<&Path> {
        match self {
            Self::Exec { directory, .. } | Self::ExecSync { directory, .. } => Some(directory),
            Self::Sandbox | Self::Container { .. } => None,
        }
    }

    /// The command of an exec, and whether it has a terminal.
    fn exec_command(&self) -> Option<(Vec<String>, bool)> {
        match self {
            Self::Exec { command, terminal, .. } => Some((command.to_vec(), *terminal)),
            Self::ExecSync { command, .. } => Some((command.to_vec(), false)),
            Self::Sandbox | Self::Container { .. } => None,
        }
    }
}

impl Handlers {
    pub async fn new(layout: &Layout, configured: Vec<(String, PathBuf)>) -> Result<Self> {
        let features = RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: true };
        let mut by_name = BTreeMap::from([(String::new(), Handler { program: None, features })]);
        for runtime in installed::all_runtimes() {
            by_name.insert(runtime.handler.to_owned(), external_handler(&runtime.program).await?);
        }

        for (name, program) in configured {
            let found = host::system::access::find_program(&program)
                .with_context(|| format!("the OCI runtime {} is not installed", program.display()))?;
            by_name.insert(name, external_handler(&found).await?);
        }

        let monitor = layout.monitor();
        let is_in_user_namespace = image_store::Store::uses_user_xattrs();
        let launcher = Arc::new(offload::in_place(|| Launcher::new(monitor.clone(), is_in_user_namespace))?);
        Ok(Self { by_name, launcher, monitor, external_state: layout.oci_state() })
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

    /// The program with its global flags.
    fn command(&self, instance: &Instance, bundle: &Path) -> Command {
        let Some(program) = &instance.program else { return oci_runtime::helper_command(bundle) };

        let state = self.external_state.join(Path::new(program).file_name().unwrap_or_default());
        let command = Command::new(program).args(["--root"]).args([state]);
        if instance.is_systemd_scope() { command.args(["--systemd-cgroup"]) } else { command }
    }

    /// Runs a subcommand that starts no process, with the ID and then `after_id`.
    pub async fn run(
        &self,
        instance: &Instance,
        bundle: &Path,
        args: &[&OsStr],
        after_id: &[&str],
    ) -> Result<()> {
        run_to_end(&self.command(instance, bundle).args(args).args([&instance.id]).args(after_id)).await
    }

    /// Changes the limits of a running container.
    pub async fn update(&self, instance: &Instance, bundle: &Path, limits: LinuxResources) -> Result<()> {
        let Some(cgroup) = instance.cgroup.clone() else { return Ok(()) };
        if instance.program.is_none() {
            let updated = blocking(move || oci_runtime::cgroup::update(&cgroup, &limits)).await;
            return updated.with_context(|| format!("failed to update container {}", instance.id));
        }

        let file = bundle.join("resources.json");
        tokio::fs::write(&file, serde_json::to_vec(&limits)?).await?;
        self.run(instance, bundle, &["update".as_ref(), "--resources".as_ref(), file.as_os_str()], &[]).await
    }

    /// Lets the OCI runtime clean up after an exit.
    pub async fn delete(&self, instance: &Instance, bundle: &Path) -> Result<()> {
        match instance.program {
            Some(_) => self.run(instance, bundle, &["delete".as_ref(), "--force".as_ref()], &[]).await,
            None if instance.has_poststop_hooks => {
                run_to_end(&self.launcher.poststop_command(&instance.id, bundle, &spec::read(bundle)?)?).await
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
        let is_external = instance.program.is_some();
        let job = if is_external {
            self.external_job(instance, bundle, &start).await?
        } else {
            self.built_in_job(instance, bundle, &start).await?
        };

        let directory = start.exec_directory().unwrap_or(bundle);
        let args = [monitor_flags(&start), job.args].concat();
        let socket = host::containers::spawn_monitor(&self.monitor, &args, directory, &job.descriptors)
            .context("failed to start a monitor")?;
        drop(job.descriptors);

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

    async fn built_in_job(
        &self,
        instance: &Instance,
        bundle: &Path,
        start: &Start<'_>,
    ) -> Result<MonitorJob> {
        let mut args = Vec::new();
        if matches!(start, Start::Container { .. }) {
            args.extend(["--root", rootfs::ROOTFS]);
        }
        args.extend(["--", "the launcher", plan::LAUNCH, &instance.id]);

        let launcher = self.launcher.clone();
        let id = instance.id.clone();
        let bundle = bundle.to_owned();
        let exec = start.exec_command();
        let prepared = blocking(move || {
            let mut spec = spec::read(&bundle)?;
            let Some((command, terminal)) = exec else {
                return launcher.prepare_container(&id, &bundle, &spec);
            };
            spec::container::turn_into_exec(&mut spec, command, terminal);
            launcher.prepare_exec(&bundle, &spec)
        });
        Ok(MonitorJob { descriptors: prepared.await?, args: args.into_iter().map(OsString::from).collect() })
    }

    /// runc's command line.
    async fn external_job(
        &self,
        instance: &Instance,
        bundle: &Path,
        start: &Start<'_>,
    ) -> Result<MonitorJob> {
        let directory = start.exec_directory().unwrap_or(bundle);
        let mut command = self.command(instance, bundle).args(oci_log::flags(directory));

        let mut starts_separately = false;
        if let Some((arguments, terminal)) = start.exec_command() {
            let file = directory.join(PROCESS_FILE);
            command = command.args(["exec", "--process"]).args([&file]);
            let bundle = bundle.to_owned();
            blocking(move || {
                let mut spec = spec::read(&bundle)?;
                spec::container::turn_into_exec(&mut spec, arguments, terminal);
                Ok(offload::fs::write(file, serde_json::to_vec(spec.process())?)?)
            })
            .await?;
        } else if !hides_processes(instance) {
            // The calls of containerd. Wrappers such as NVIDIA's change the bundle only for `create`.
            starts_separately = true;
            command = command.args(["create", "--bundle"]).args([bundle]);
        } else {
            // Without `--bundle`, gVisor takes the working directory.
            command = command.args(["run"]);
        }

        let mut args: Vec<OsString> = Vec::new();
        if hides_processes(instance) && !matches!(start, Start::Sandbox) {
            args.push("--foreground".into());
        } else if starts_separately {
            args.push("--start-separately".into());
        } else {
            command = command.args(["--detach"]);
        }
        command = command.args(["--pid-file"]).args([directory.join(PID_FILE)]).args([&instance.id]);

        args.extend(["--".into(), command.program.into()]);
        args.extend(command.args);
        Ok(MonitorJob { args, descriptors: Vec::new() })
    }
}

async fn run_to_end(command: &Command) -> Result<()> {
    let output = LinuxRunner.output(command).await?;
    anyhow::ensure!(output.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// gVisor's processes are not the host's, so only `runsc` itself can wait for them or signal them.
pub fn hides_processes(instance: &Instance) -> bool {
    let name = instance.program.as_ref().and_then(|program| program.rsplit('/').next());
    name.is_some_and(|name| name.starts_with("runsc"))
}

fn monitor_flags(start: &Start<'_>) -> Vec<OsString> {
    let mut flags: Vec<OsString> = vec![match start {
        Start::Sandbox => "sandbox".into(),
        Start::Container { .. } => "container".into(),
        Start::Exec { .. } => "exec".into(),
        Start::ExecSync { .. } => "exec-sync".into(),
    }];

    if let Start::Container { stdin, terminal, .. } | Start::Exec { stdin, terminal, .. } = start {
        if *stdin {
            flags.push("--stdin".into());
        }
        if *terminal {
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
