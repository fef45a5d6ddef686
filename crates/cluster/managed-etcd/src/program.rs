//! Which etcd a server runs: the installed one, or its own copy from an image. A member keeps the one that it has for as long as
//! that fits its data.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use host::process::{Command, LinuxRunner, Runner as _};
use host::system::distribution::install_command;
use offload::PathExt;

use crate::files::{self, MemberFiles};
use crate::membership::Membership;
use crate::protocol::client_url;
use crate::sources::Sources;
use crate::version::{Requirement, V3_4, V3_5, V3_6, Version};
use crate::{database, exit, readiness};

/// The program from an image, below the data directory. The file with the extension `image` has that image's name.
const OWN_COPY: &str = "server/programs/etcd";
/// etcd 3.4 refuses to run on arm64 unless this variable says `arm64`.
pub const ARCHITECTURE_VARIABLE: &str = "ETCD_UNSUPPORTED_ARCH";
/// A key that Skiff writes to the configuration of versions before 3.6 only.
pub const SETTING_BEFORE_3_6: &str = "experimental-snapshot-catch-up-entries";

/// An etcd binary.
#[derive(Clone, Debug)]
pub struct Program {
    pub path: PathBuf,
    pub version: Version,
}

/// A program that is there, but must not run.
#[derive(Debug, thiserror::Error)]
#[error("{} has version {}, but {requirement}", .program.path.display(), .program.version)]
pub struct Unfit {
    program: Program,
    requirement: Requirement,
}

impl Program {
    /// The `etcd` in `PATH`.
    pub async fn installed() -> Result<Program> {
        Self::from_path(&host::system::access::find_program("etcd").context("etcd is not in PATH")?).await
    }

    async fn from_path(path: &Path) -> Result<Program> {
        let mut command = Command::new(path).args(["--version"]);
        command.env.insert(ARCHITECTURE_VARIABLE.into(), "arm64".into());
        let output = LinuxRunner.run(&command).await.context("cannot run etcd")?;

        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.lines().find_map(|line| Version::parse(line.strip_prefix("etcd Version: ")?));
        let version = version.with_context(|| format!("{} does not print etcd's version", path.display()))?;
        Ok(Program { path: std::path::absolute(path)?, version })
    }

    pub fn check(self, requirement: Requirement) -> Result<Program, Unfit> {
        if requirement.allows(self.version.minor) {
            return Ok(self);
        }

        // Any other version would not fit a cluster that is ready either.
        let is_beside_the_point = requirement == Requirement::NotReadyFor3_6 && self.version.minor != V3_6;
        let requirement = if is_beside_the_point { Requirement::Cluster(V3_5) } else { requirement };
        Err(Unfit { program: self, requirement })
    }

    pub fn is_own_copy(&self) -> bool {
        self.path.ends_with(OWN_COPY)
    }

    /// Whether an etcd that was started from `running` is outdated. An installed program may be a wrapper, with another path.
    pub fn replaces(&self, running: &Path) -> bool {
        !running.is_present()
            || (self.is_own_copy() && !host::mount::bind_mounts::is_same_file(&self.path, running))
    }
}

/// Refuses the installed etcd if it must not run on this data directory of etcd, which another program supervises. Otherwise
/// records its version beside the directory, for the next check.
pub async fn check_installed_etcd(data: &Path) -> Result<()> {
    let requirement = match read_database(data).version {
        Some(V3_5) => readiness::requirement_of_stopped_3_5(data),
        Some(version) => Requirement::Cluster(version),
        None => Requirement::Any,
    };

    let program = Program::installed().await?.check(requirement)?;
    readiness::record_last_version(data, program.version)
}

/// A database that cannot be read does not keep etcd from starting, which may still recover from its WAL.
pub fn read_database(data: &Path) -> database::StoredCluster {
    database::read(data).unwrap_or_else(|error| {
        tracing::warn!(%error, data = %data.display(), "failed to read the version of etcd's data");
        database::StoredCluster::default()
    })
}

/// The versions that may run on a member's data.
pub fn requirement_of_data(files: &MemberFiles) -> Result<Requirement> {
    let stored = read_database(&files.member_path("data"));
    if stored.version.is_none_or(|version| version == V3_4) && exit::met_unknown_entry(files) {
        return Ok(Requirement::UnknownEntry);
    }

    // 3.6 does not start with two learners. With one it does, so a member that has it already keeps it.
    let config = files::read_if_exists(&files.config_path())?.unwrap_or_default();
    let tolerated_learners = usize::from(!config.contains(SETTING_BEFORE_3_6));
    Ok(match stored.version {
        Some(V3_5) if stored.learners > tolerated_learners => Requirement::StaleLearner,
        Some(version) => Requirement::Cluster(version),
        None => Requirement::Any,
    })
}

/// Finds or fetches the etcd of one data directory.
#[derive(Clone)]
pub struct Programs {
    pub files: MemberFiles,
    /// `None` for commands, which change no member's program.
    pub sources: Option<Sources>,
}

impl Programs {
    pub fn own_copy(&self) -> PathBuf {
        self.files.data_dir.join(OWN_COPY)
    }

    /// The image that the own copy is from.
    pub fn own_image(&self) -> Result<Option<String>> {
        let own = self.own_copy();
        if own.is_present() { files::read_if_exists(&own.with_extension("image")) } else { Ok(None) }
    }

    fn pinned_image(&self) -> Option<&str> {
        self.sources.as_ref()?.etcd_image.as_deref()
    }

    /// The etcd for a member that has no data yet.
    pub async fn for_new_member(&self, requirement: Requirement) -> Result<Program> {
        if let Some(image) = self.pinned_image() {
            return self.take_pinned(image, requirement).await;
        }

        let own = self.own_copy();
        let reason = match async { anyhow::Ok(Program::installed().await?.check(requirement)?) }.await {
            Ok(installed) => {
                // An earlier member's copy would take over at the next start.
                host::files::remove::remove_tree(&own)
                    .with_context(|| format!("cannot remove {}", own.display()))?;
                return Ok(installed);
            }
            Err(reason) => reason,
        };

        // After a restore, the registry may be out of reach.
        if own.is_present()
            && let Ok(copy) = Program::from_path(&own).await?.check(requirement)
        {
            return Ok(copy);
        }
        tracing::info!(reason = format!("{reason:#}"), "no suitable etcd is installed");
        self.fetch(requirement, reason).await
    }

    /// What limits a program that the member has not had. A cluster of 3.5 must be ready before it gets 3.6.
    async fn requirement_of_change(&self, of_data: Requirement) -> Result<Requirement> {
        let config = files::read_if_exists(&self.files.config_path())?;
        let has_run_3_6 =
            config.is_some_and(|config| !config.is_empty() && !config.contains(SETTING_BEFORE_3_6));
        if of_data != Requirement::Cluster(V3_5) || has_run_3_6 {
            return Ok(of_data);
        }

        let address = self.files.read_record()?.context("the member's record is gone")?.address;
        let cluster = Membership::new(&client_url(address), self.files.client_tls(address)?)?;
        // After a reboot, no member runs until it has a program.
        if cluster.admin.without_quorum().status().await.is_err() {
            return Ok(readiness::requirement_of_stopped_3_5(&self.files.member_path("data")));
        }
        Ok(readiness::requirement_of_3_5(&cluster).await)
    }

    /// The etcd for the member's data. If the one that it had no longer fits, as after an upgrade of the distribution, another is taken.
    pub async fn for_member(&self) -> Result<Program> {
        let mut requirement = requirement_of_data(&self.files)?;
        if let Some(image) = self.pinned_image() {
            if self.own_image()?.as_deref() != Some(image) {
                requirement = self.requirement_of_change(requirement).await?;
            }
            return self.take_pinned(image, requirement).await;
        }

        let own = self.own_copy();
        let usual = if own.is_present() {
            match Program::from_path(&own).await {
                Err(damaged) => {
                    return self.fetch(self.requirement_of_change(requirement).await?, damaged).await;
                }
                program => program,
            }
        } else {
            Program::installed().await
        };
        let usual = usual.with_context(|| {
            format!(
                "this member's etcd is missing; install it again ({}), or pass --etcd-image: {requirement}",
                install_command("etcd-server")
            )
        })?;

        // The cluster was ready for the own copy when that was taken. The installed program changes unasked.
        let usual = match usual.check(requirement) {
            Ok(program) if program.is_own_copy() || program.version.minor < V3_6 => return Ok(program),
            other => other,
        };
        let requirement = self.requirement_of_change(requirement).await?;
        let unfit = match usual.and_then(|program| program.check(requirement)) {
            Ok(program) => return Ok(program),
            Err(unfit) => unfit,
        };

        tracing::warn!("{unfit}; looking for another etcd");
        if let Ok(installed) = Program::installed().await
            && let Ok(installed) = installed.check(requirement)
        {
            return Ok(installed);
        }
        self.fetch(requirement, unfit.into()).await
    }

    async fn take_pinned(&self, image: &str, requirement: Requirement) -> Result<Program> {
        let taken = if self.own_image()?.as_deref() == Some(image) {
            Program::from_path(&self.own_copy()).await?.check(requirement).map_err(Into::into)
        } else {
            self.take(image, requirement).await
        };

        taken.map_err(|error| match error.downcast_ref::<Unfit>() {
            Some(unfit) => anyhow!(
                "--etcd-image: {image} has version {}, but {}; pass another image, or remove the flag",
                unfit.program.version,
                unfit.requirement
            ),
            None => error.context(format!("cannot take etcd from {image}; {}", self.describe_air_gap())),
        })
    }

    /// Takes the first image that fits and can be had. `reason` says why no program on the machine will do.
    async fn fetch(&self, requirement: Requirement, reason: anyhow::Error) -> Result<Program> {
        if self.sources.is_none() {
            bail!("{reason:#}. Start the server, which fetches such an etcd, or put one first in PATH");
        }

        let mut failures = Vec::new();
        for image in requirement.images() {
            match self.take(image.name, requirement).await {
                Ok(program) => return Ok(program),
                Err(error) => failures.push(format!("cannot take etcd from {}: {error:#}", image.name)),
            }
        }

        let reason =
            if reason.is::<Unfit>() { reason.to_string() } else { format!("{requirement}, and {reason:#}") };
        ensure!(!failures.is_empty(), "{reason}; install such an etcd, or pass --etcd-image");
        bail!(
            "{reason}. To get one, install it, pass --etcd-image, or {}: {}",
            self.describe_air_gap(),
            failures.join("; ")
        )
    }

    pub fn describe_air_gap(&self) -> String {
        format!("put an archive of the image into {}", self.files.data_dir.join("agent/images").display())
    }

    async fn take(&self, image: &str, requirement: Requirement) -> Result<Program> {
        let staged = self.stage(image).await?.check(requirement)?;
        self.install(&staged, Some(image))
    }

    /// Extracts an image's etcd beside the own copy, and checks that it runs.
    pub async fn stage(&self, image: &str) -> Result<Program> {
        let sources = self.sources.as_ref().context("this command fetches no etcd")?;
        let staged = self.own_copy().with_extension("new");

        tracing::info!(image, path = %self.own_copy().display(), "taking etcd from an image");
        sources.images.extract_program(image, "etcd", &staged).await?;
        Program::from_path(&staged).await
    }

    /// Replaces the own copy. The image's name is absent in between, so that it never describes another program.
    pub fn install(&self, staged: &Program, image: Option<&str>) -> Result<Program> {
        let own = self.own_copy();
        let name_file = own.with_extension("image");

        pki::write_if_changed(&name_file, "")?;
        offload::fs::rename(&staged.path, &own)
            .with_context(|| format!("cannot replace {}", own.display()))?;
        pki::write_if_changed(&name_file, image.unwrap_or_default())?;
        Ok(Program { path: std::path::absolute(own)?, version: staged.version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_own_copy_of_format_1_is_found_with_its_image() {
        let data_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/own-copy-1");
        let programs = Programs { files: MemberFiles::new(&data_dir), sources: None };

        assert_eq!(programs.own_image().expect("read").as_deref(), Some("registry.k8s.io/etcd:3.6.8-0"));
    }
}
