//! Starts `skiff runtime`, the built-in container runtime, and tells whether a running one is current.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use host::cgroup::Driver;
use host::containers::installed;
use host::files::damage::{self, FileError, Format};
use host::process::Daemon;
use host_setup::cni_config::{STANDARD_CONFIG_DIR, STANDARD_PLUGINS_DIR};
use node_files::paths::{builtin_runtime_dir_in, cni_config_dir_in};
use offload::PathExt;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::config::RuntimeConfig;
use crate::daemon::{DaemonError, RuntimeDaemon, environment, socket_path, write_private};

/// The directories of the runtime that hold the mounts of pods.
pub(crate) const POD_STATE_DIRS: [&str; 2] = ["containers", "sandboxes"];
const INVOCATION_FILE: &str = "arguments.json";
const INVOCATION_FORMAT: u32 = 1;

/// How the runtime was last started. `skiff stop` and `skiff uninstall` repeat that without knowing the node's flags.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Invocation {
    format: u32,
    /// Without the registry flags: their file may be gone by the time that the arguments are reused.
    arguments: Vec<String>,
    /// A digest of everything else that it reads only at its start.
    fingerprint: String,
}

/// The built-in runtime of one data directory.
#[derive(Debug, Clone)]
pub struct BuiltinRuntime {
    pub(crate) daemon: RuntimeDaemon,
    program: PathBuf,
    arguments: Vec<String>,
    registries_file: Option<PathBuf>,
    mirrors_only: bool,
    /// Whatever runs is adopted, even if it is outdated.
    adopts_any: bool,
}

pub(crate) fn daemon_under(data_dir: &Path) -> RuntimeDaemon {
    let directory = builtin_runtime_dir_in(data_dir);
    RuntimeDaemon {
        name: "the built-in runtime",
        socket: socket_path(data_dir, &directory, "runtime.sock"),
        pid_file: directory.join("runtime.pid"),
        log_file: directory.join("runtime.log"),
        identifying_argument: directory.clone(),
        leading_arguments: &["runtime", "--root"],
        directory,
    }
}

impl BuiltinRuntime {
    pub(crate) fn new(config: &RuntimeConfig) -> Result<Self, DaemonError> {
        let daemon = daemon_under(&config.configured_data_dir);
        daemon.create_directories()?;
        // Installers of pod networks expect it, because containerd creates it.
        if config.external_cni {
            let directory = Path::new(STANDARD_CONFIG_DIR);
            offload::fs::create_dir_all(directory).map_err(DaemonError::file(directory))?;
        }

        Ok(Self {
            arguments: render_arguments(config, &daemon),
            program: config.builtin.program.clone(),
            registries_file: config.builtin.registries_file.clone(),
            mirrors_only: config.builtin.mirrors_only,
            adopts_any: false,
            daemon,
        })
    }

    /// The runtime as it was last started, but from this executable; `None` if it never was.
    pub(crate) fn as_last_started(data_dir: &Path) -> Result<Option<Self>, DaemonError> {
        let daemon = daemon_under(data_dir);
        let file = daemon.directory.join(INVOCATION_FILE);
        let arguments = match read_invocation(&file) {
            Ok(Some(invocation)) => invocation.arguments,
            Ok(None) => return Ok(None),
            // Containers can be stopped and removed with the defaults too.
            Err(error @ FileError::Damaged { .. }) => {
                tracing::warn!(%error, "using the default settings of the built-in runtime");
                render_arguments(&RuntimeConfig::under(data_dir), &daemon)
            }
            Err(error) => return Err(DaemonError::File { path: file, cause: error.into() }),
        };

        daemon.create_directories()?;
        Ok(Some(Self {
            daemon,
            program: std::env::current_exe().map_err(DaemonError::file(Path::new("/proc/self/exe")))?,
            arguments,
            registries_file: None,
            mirrors_only: false,
            adopts_any: true,
        }))
    }

    pub(crate) fn cgroup_driver(&self) -> Driver {
        if self.has_flag("--cgroup-driver", "systemd") { Driver::Systemd } else { Driver::Cgroupfs }
    }

    pub(crate) fn has_external_cni(&self) -> bool {
        self.has_flag("--cni-conf-dir", STANDARD_CONFIG_DIR)
    }

    pub(crate) fn cni_config_dir(&self) -> Option<&Path> {
        self.arguments.iter().skip_while(|argument| *argument != "--cni-conf-dir").nth(1).map(Path::new)
    }

    fn has_flag(&self, flag: &str, value: &str) -> bool {
        self.arguments.windows(2).any(|pair| pair == [flag, value])
    }

    fn invocation(&self) -> Invocation {
        Invocation {
            format: INVOCATION_FORMAT,
            arguments: self.arguments.clone(),
            fingerprint: self.fingerprint(),
        }
    }

    /// Whether the running daemon was started as a new one would be. An unreadable record only costs a restart, which replaces it.
    pub(crate) fn is_current(&self) -> bool {
        let last = read_invocation(&self.daemon.directory.join(INVOCATION_FILE));
        self.adopts_any || last.is_ok_and(|last| last == Some(self.invocation()))
    }

    /// Records how the daemon is started, and returns that.
    pub(crate) fn prepare_command(&self) -> Result<Daemon, DaemonError> {
        let file = self.daemon.directory.join(INVOCATION_FILE);
        let text = serde_json::to_vec(&self.invocation()).map_err(io::Error::other);
        write_private(&file, &text.map_err(DaemonError::file(&file))?)?;

        let mut command = Daemon::new(&self.program, &self.daemon.log_file).args(&self.arguments);
        if let Some(registries) = &self.registries_file {
            command = command.args([Path::new("--private-registry"), registries]);
        }
        if self.mirrors_only {
            command = command.args(["--disable-default-registry-endpoint"]);
        }
        Ok(command)
    }

    /// A file that cannot be read counts as missing here. The start then reports it.
    fn fingerprint(&self) -> String {
        let binary = self.program.stat().ok();
        let binary = binary.map(|file| (file.ino(), file.size(), file.mtime(), file.mtime_nsec()));
        let registries = self.registries_file.as_ref().map(|path| (path, offload::fs::read(path).ok()));
        let variables = environment::desired_variables();
        let handlers = installed::all_runtimes();

        let inputs = format!("{binary:?} {registries:?} {} {variables:?} {handlers:?}", self.mirrors_only);
        hex::encode(Sha256::digest(inputs))
    }
}

fn read_invocation(path: &Path) -> Result<Option<Invocation>, FileError> {
    damage::read_json(path, Some(Format("format", INVOCATION_FORMAT)))
}

fn render_arguments(config: &RuntimeConfig, daemon: &RuntimeDaemon) -> Vec<String> {
    let mut arguments = vec!["runtime".to_owned()];
    let mut add = |flag: &str, value: &str| arguments.extend([flag.to_owned(), value.to_owned()]);
    add("--root", &daemon.directory.to_string_lossy());
    add("--socket", &daemon.socket.to_string_lossy());

    if config.external_cni {
        add("--cni-conf-dir", STANDARD_CONFIG_DIR);
    } else {
        add("--cni-conf-dir", &cni_config_dir_in(&config.configured_data_dir).to_string_lossy());
        add("--cni-bin-dir", &config.cni_plugins.to_string_lossy());
    }
    add("--cni-bin-dir", STANDARD_PLUGINS_DIR);

    match config.cgroup_driver {
        Driver::Cgroupfs => add("--cgroup-driver", "cgroupfs"),
        Driver::Systemd => add("--cgroup-driver", "systemd"),
    }
    if let Some(program) = &config.builtin.oci_runtime {
        add("--oci-runtime", program);
    }
    for handler in &config.builtin.handlers {
        add("--runtime-handler", &format!("{}={}", handler.name, handler.program));
    }
    if config.managed.nonroot_devices {
        arguments.push("--nonroot-devices".to_owned());
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_of_the_arguments_is_read() {
        let data = tempfile::tempdir().expect("a directory");
        assert!(BuiltinRuntime::as_last_started(data.path()).expect("nothing to read").is_none());
        let daemon = daemon_under(data.path());
        daemon.create_directories().expect("directories");
        let fixture = include_str!("../../../testing/e2e/fixtures/node-state/runtime-arguments.json");
        std::fs::write(daemon.directory.join(INVOCATION_FILE), fixture).expect("a file");
        let runtime = BuiltinRuntime::as_last_started(data.path()).expect("readable").expect("recorded");
        assert_eq!(runtime.cgroup_driver(), Driver::Systemd);
        assert!(runtime.has_external_cni());
    }

    #[test]
    fn the_fingerprint_changes_with_the_binary_and_the_registries() {
        let data = tempfile::tempdir().expect("a directory");
        let mut config = RuntimeConfig::under(data.path());
        config.builtin.program = data.path().join("skiff");
        config.builtin.registries_file = Some(data.path().join("registries.yaml"));
        let runtime = BuiltinRuntime::new(&config).expect("directories");
        for file in ["skiff", "registries.yaml"] {
            std::fs::write(data.path().join(file), "old").expect("a file");
            let before = runtime.fingerprint();
            assert_eq!(runtime.fingerprint(), before);
            std::fs::write(data.path().join(file), "newer").expect("a file");
            assert_ne!(runtime.fingerprint(), before, "{file}");
        }
    }
}
