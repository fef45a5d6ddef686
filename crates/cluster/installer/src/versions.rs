//! Whether a binary may take the place of the installed one. The rules are those of `join::skew`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::terminal::escape;
use api_machinery::{VERSION, release};
use host::mount::bind_mounts::is_same_file;
use host::process::ProcessError;
use join::skew::{self, Skew};
use offload::PathExt;

use crate::installed::Installed;
use crate::machines::client::Client;
use crate::machines::plan::{self, Machine};
use crate::machines::survey;
use crate::openrc;
use crate::service::{
    BINARY, PACKAGED_BINARY, ParseService, ROLES, ServiceProcess, connect, has_unit, runs_packaged_binary,
};
use crate::trial::Trial;

/// Enough for a slow machine to list the nodes of a large cluster.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn version_of(program: &Path) -> Result<String> {
    let name = program.display();
    let path = program.to_str().with_context(|| format!("the path {name} is not valid UTF-8"))?;
    let output = host::process::run(path, &["--version"]).await.map_err(|error| match error {
        ProcessError::Io { source, .. } if source.kind() == std::io::ErrorKind::PermissionDenied => {
            anyhow::anyhow!("{name} is not executable (chmod +x)")
        }
        other => anyhow::Error::new(other).context(format!("{name} cannot be run on this machine")),
    })?;

    let printed = String::from_utf8_lossy(&output.stdout);
    match printed.trim().strip_prefix("skiff ") {
        Some(version) if version.starts_with('v') => Ok(version.to_owned()),
        _ => bail!("{name} is not Skiff: --version printed {:?}", printed.trim()),
    }
}

/// The machines whose versions limit that of this one.
pub(crate) enum Peers {
    /// The version of an agent's server.
    Server(String),
    /// Every machine of a server's cluster.
    Cluster(Vec<Machine>),
}

impl Peers {
    pub async fn read(role: &str, client: kube::Client) -> Result<Peers> {
        let client = Client(client);
        let reading = async {
            if role == "agent" {
                let version = client.get("/version").await?;
                return Ok(Peers::Server(escape(api_client::version::real_version(&version))));
            }
            survey::read_versions(&client).await.map(Peers::Cluster)
        };

        let outcome = tokio::time::timeout(SURVEY_TIMEOUT, reading).await;
        outcome.with_context(|| format!("no response within {SURVEY_TIMEOUT:?}"))?
    }

    /// Allows `skiff upgrade`, which takes the servers first.
    pub fn check_upgrade(&self, to: &str) -> Result<()> {
        match self {
            Peers::Server(server) => skew::check_node_upgrade(to, server),
            Peers::Cluster(_) => self.check_beside(to),
        }
    }

    /// Allows this machine to run `version` while the others keep theirs.
    fn check_beside(&self, version: &str) -> Result<()> {
        match self {
            Peers::Server(server) => {
                if let Skew::Refused(message) = skew::check_node(version, server) {
                    bail!(message);
                }
            }
            Peers::Cluster(machines) => {
                for machine in machines.iter().filter(|machine| !machine.version.is_empty()) {
                    plan::check_beside_server(machine, version).with_context(|| machine.to_string())?;
                }
            }
        }
        Ok(())
    }
}

/// What becomes of the flags of a service whose binary is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServiceFlags {
    Kept,
    Replaced,
}

/// Allows this binary to take over the installed service without `skiff upgrade`: by `skiff install`, install.sh or a package.
pub(crate) async fn check_replacement(parse: ParseService, flags: ServiceFlags) -> Result<()> {
    for role in ROLES {
        let Some(binary) = installed_binary(role)? else { continue };
        let Some(installed) = version_if_it_runs(&binary).await else { continue };
        release::check_adjacent(&installed, VERSION)
            .with_context(|| format!("this is {VERSION}, and the installed {role} has {installed}"))?;

        // A package has replaced the file by now, but not the process.
        let Some(process) = ServiceProcess::find(&binary, role)? else {
            if flags == ServiceFlags::Kept {
                Installed::read(Path::new("/"), role)?.parse(parse).with_context(|| {
                    format!("{VERSION} would not start with the settings of the stopped {role}")
                })?;
            }
            continue;
        };
        if installed == VERSION && is_same_file(Path::new(&format!("/proc/{}/exe", process.pid)), &binary) {
            continue;
        }

        let service = process.read_flags(parse);
        if flags == ServiceFlags::Kept
            && let Err(error) = service
        {
            return Err(
                error.context(format!("{VERSION} would not start with the settings of the running {role}"))
            );
        }

        let reading = async {
            let service = service?;
            Peers::read(role, connect(service.server.as_deref(), &service.data_dir)?).await
        };
        match reading.await {
            Ok(peers) => peers.check_beside(VERSION)?,
            // The new binary may be the remedy for a service that does not work.
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "cannot check the versions of the other machines; `skiff why` reports one that is too old"
            ),
        }
    }
    Ok(())
}

/// Whether an upgrade has installed this binary, and goes back to the old one if it does not start.
pub fn is_on_trial(role: &str) -> bool {
    crate::service::is_installed_binary() && Trial::of(role).is_open()
}

/// Refuses the trial in which `skiff upgrade --binary` of a much older release has put this binary. That then goes back by itself.
pub async fn check_trial(role: &str) -> Result<()> {
    if !is_on_trial(role) {
        return Ok(());
    }

    let Some(old) = version_if_it_runs(&Trial::of(role).fallback).await else { return Ok(()) };
    release::check_adjacent(&old, VERSION).with_context(|| format!("cannot upgrade from {old} to {VERSION}"))
}

/// The binary that the service of `role` runs, if there is one.
fn installed_binary(role: &str) -> Result<Option<PathBuf>> {
    if !has_unit(role) && !openrc::has_script(Path::new("/"), role) {
        return Ok(None);
    }

    let is_packaged = has_unit(role) && runs_packaged_binary(role)?;
    let binary = if is_packaged { PACKAGED_BINARY.into() } else { Path::new("/").join(BINARY) };
    Ok(Some(binary).filter(|binary| binary.is_present()))
}

/// A damaged binary must not keep a good one from replacing it.
async fn version_if_it_runs(program: &Path) -> Option<String> {
    let version = version_of(program).await;
    version.inspect_err(|error| tracing::warn!("cannot compare with the installed version: {error:#}")).ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn other_binaries_are_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("program");
        let cases = [
            ("#!/bin/sh\necho skiff v1.2.3+skiff-4.5.6", 0o755, "v1.2.3+skiff-4.5.6"),
            ("#!/bin/sh\necho other 1.0", 0o755, "is not Skiff: --version printed \"other 1.0\""),
            ("#!/bin/sh\nexit 3", 0o755, "cannot be run on this machine"),
            ("#!/bin/sh\necho skiff v1", 0o644, "is not executable"),
        ];
        for (text, mode, wanted) in cases {
            host::files::write_atomic(&file, text.as_bytes(), mode).expect("a file");
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).expect("permissions");
            let printed = version_of(&file).await.unwrap_or_else(|error| format!("{error:#}"));
            assert!(printed.contains(wanted), "{text:?}: {printed}");
        }
        let gone = version_of(&directory.path().join("gone")).await.expect_err("no file");
        assert!(format!("{gone:#}").contains("No such file"), "{gone:#}");
    }
}
