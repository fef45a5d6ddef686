//! The installed service: its files, its command line, and systemctl.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use data_dir::layout::ADMIN_KUBECONFIG;
use host::process::{Command, LinuxRunner, Runner};
use offload::PathExt;
use settings::command_line::{CommandLine, Origin};

use crate::processes::is_own_process;

/// The installed binary, relative to the root directory.
pub const BINARY: &str = "usr/local/bin/skiff";
/// The binary of the .deb and the RPM.
pub const PACKAGED_BINARY: &str = "/usr/bin/skiff";
/// One of these exists while the .deb or the RPM is installed.
const PACKAGE_MARKERS: [&str; 2] = ["/var/lib/dpkg/info/skiff.md5sums", "/usr/share/skiff/installed-by-rpm"];
/// Where root keeps a kubectl that was taken from an image.
pub const CACHE_DIR: &str = "/var/cache/skiff";
/// The directory of systemd units.
pub const UNIT_DIRECTORY: &str = "etc/systemd/system";
/// Exists if systemd is running.
const SYSTEMD_MARKER: &str = "/run/systemd/system";
/// systemd gives a service 90 seconds to stop, and a restart then waits for its start.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(180);
/// The roles that can be installed.
pub const ROLES: [&str; 2] = ["server", "agent"];

/// The settings in a service's command line.
#[derive(Debug, Default)]
pub struct Service {
    /// `server` or `agent`.
    pub role: &'static str,
    /// The name of its node, unless it is a server without an agent.
    pub node: Option<String>,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// The server that an agent joins.
    pub server: Option<String>,
    /// The join token, unless it is in a file.
    pub token: Option<String>,
    /// What a snapshot needs, if it is a server.
    pub installation: Option<backup::Installation>,
    /// The command line with absolute paths.
    pub line: CommandLine,
}

/// Parses a command line without the program's name. The binary provides this, since it defines the flags.
pub type ParseService = fn(&[String], &Origin) -> Result<Service>;

/// The process of a running service.
pub(crate) struct ServiceProcess {
    pub pid: i32,
    arguments: Vec<String>,
}

impl ServiceProcess {
    /// The process that runs `binary` in this role.
    pub fn find(binary: &Path, role: &str) -> Result<Option<ServiceProcess>> {
        for process in host::process::all().context("cannot list processes")? {
            let arguments = process.arguments();
            // Any user and any container can choose its arguments.
            if let [program, command, ..] = arguments.as_slice()
                && Path::new(program) == binary
                && command == role
                && is_own_process(&process)
            {
                return Ok(Some(ServiceProcess { pid: process.pid, arguments }));
            }
        }
        Ok(None)
    }

    pub fn read_flags(&self, parse: ParseService) -> Result<Service> {
        let origin = Origin::of_process(self.pid).context("cannot read its environment")?;
        parse(&origin.reveal(&self.arguments[1..])?, &origin).context("cannot parse its command line")
    }
}

/// A client with the credentials of a service: those of an agent that has joined `server`, or else the administrator's.
pub(crate) fn connect(server: Option<&str>, data_dir: &Path) -> Result<kube::Client> {
    match server {
        Some(server) => join::agent::node_client(server, data_dir),
        None => Ok(api_client::connect::from_kubeconfig(&data_dir.join(ADMIN_KUBECONFIG))?),
    }
}

/// The unit that runs `role`.
pub fn unit_name(role: &str) -> String {
    format!("skiff-{role}.service")
}

/// The path of a unit on this machine.
pub(crate) fn installed_path(name: &str) -> PathBuf {
    Path::new("/").join(UNIT_DIRECTORY).join(name)
}

/// Whether this machine has the unit of `role`.
pub fn has_unit(role: &str) -> bool {
    installed_path(&unit_name(role)).is_present()
}

/// Whether this process was started by the path that `skiff install` writes into a unit.
pub fn is_installed_binary() -> bool {
    std::env::args_os().next().is_some_and(|program| program == Path::new("/").join(BINARY))
}

/// Whether a package owns this binary. A copy of it would miss the package's upgrades.
pub fn is_packaged(binary: &Path) -> bool {
    binary == Path::new(PACKAGED_BINARY)
        && PACKAGE_MARKERS.iter().any(|marker| Path::new(marker).is_present())
}

/// Whether the unit of `role` runs the package's binary.
pub fn runs_packaged_binary(role: &str) -> Result<bool> {
    let path = installed_path(&unit_name(role));
    let unit =
        offload::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(unit.lines().any(|line| line.starts_with(&format!("ExecStart=\"{PACKAGED_BINARY}\""))))
}

/// Copies a binary atomically. The old one may be running.
pub fn install_binary(from: &Path, to: &Path) -> Result<()> {
    let directory = to.parent().context("the binary's path has no parent directory")?;
    offload::fs::create_dir_all(directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;

    let bytes = offload::fs::read(from).with_context(|| format!("cannot read {}", from.display()))?;
    host::files::write_atomic(to, &bytes, 0o755).with_context(|| format!("cannot write {}", to.display()))
}

/// Whether systemd is running.
pub fn is_systemd_running() -> bool {
    Path::new(SYSTEMD_MARKER).is_present()
}

/// Runs systemctl.
pub async fn systemctl(arguments: &[&str]) -> Result<()> {
    let command = Command::new("systemctl").args(arguments).timeout(SYSTEMCTL_TIMEOUT);
    LinuxRunner.run(&command).await.with_context(|| format!("systemctl {}", arguments.join(" ")))?;
    Ok(())
}
