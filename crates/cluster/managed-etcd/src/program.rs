//! Which etcd a server runs: the installed one, or one from an image. A member keeps the one that it has until it is told otherwise.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use host::distribution::install_command;
use host::process::{Command, LinuxRunner, Runner as _};
use image_store::program::ImageSources;
use offload::PathExt;

use crate::files::{self, MemberFiles};
use crate::tuning::Tuning;

/// The image of kubeadm 1.36.
const DEFAULT_IMAGE: &str = "registry.k8s.io/etcd:3.6.8-0";
/// The program from an image, below the data directory. The file with the extension `image` has that image's name.
const OWN_COPY: &str = "server/programs/etcd";
/// Learners were added in this version.
const MIN_VERSION: Version = Version::new(3, 4);
/// etcd 3.4 refuses to run on arm64 unless this variable says `arm64`.
pub const ARCHITECTURE_VARIABLE: &str = "ETCD_UNSUPPORTED_ARCH";

/// A version of etcd, without its patch level.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
pub struct Version {
    major: u32,
    minor: u32,
}

impl Version {
    pub const fn new(major: u32, minor: u32) -> Version {
        Version { major, minor }
    }

    fn parse(text: &str) -> Option<Version> {
        let mut numbers = text.split('.');
        Some(Version { major: numbers.next()?.parse().ok()?, minor: numbers.next()?.parse().ok()? })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.major, self.minor)
    }
}

/// The etcd binary, and the settings that it is started with.
#[derive(Clone, Default)]
pub struct Program {
    pub path: PathBuf,
    pub version: Version,
    pub tuning: Tuning,
}

impl Program {
    /// The etcd that an existing member runs.
    pub async fn of_member(files: &MemberFiles, tuning: Tuning) -> Result<Program> {
        let own = files.data_dir.join(OWN_COPY);
        if own.is_present() {
            return Self::from_path(&own, tuning).await;
        }

        Self::installed(tuning).await.with_context(|| {
            format!(
                "this member's etcd is missing; install it again ({}), or pass --etcd-image with the same minor version",
                install_command("etcd-server")
            )
        })
    }

    /// The etcd for a server's start. `image` is `--etcd-image`.
    pub async fn obtain(
        files: &MemberFiles,
        image: Option<&str>,
        sources: &ImageSources,
        tuning: Tuning,
    ) -> Result<Program> {
        let own = files.data_dir.join(OWN_COPY);
        if image.is_none() {
            if files.has_data() {
                return Self::of_member(files, tuning).await;
            }

            match Self::installed(tuning.clone()).await {
                Ok(installed) => {
                    // An earlier member's copy would take over at the next start.
                    host::remove::remove_tree(&own)
                        .with_context(|| format!("cannot remove {}", own.display()))?;
                    return Ok(installed);
                }
                // After a restore, the registry may be out of reach.
                Err(_) if own.is_present() => return Self::from_path(&own, tuning).await,
                Err(error) => tracing::info!(reason = format!("{error:#}"), "no suitable etcd is installed"),
            }
        }

        let image = image.unwrap_or(DEFAULT_IMAGE);
        if !own.is_present() || files::read_if_exists(&own.with_extension("image"))?.as_deref() != Some(image)
        {
            extract_from_image(files, image, sources).await.with_context(|| {
                format!(
                    "cannot take etcd from {image}; put an archive of that image into {}, or install etcd 3.4 or newer ({})",
                    sources.archives_dir.display(),
                    install_command("etcd-server")
                )
            })?;
        }
        Self::from_path(&own, tuning).await
    }

    /// Whether an etcd that was started from `running` is outdated. An installed program may be a wrapper, with another path.
    pub fn replaces(&self, running: &Path) -> bool {
        !running.is_present()
            || (self.path.ends_with(OWN_COPY) && !host::bind_mounts::is_same_file(&self.path, running))
    }

    async fn installed(tuning: Tuning) -> Result<Program> {
        Self::from_path(&host::access::find_program("etcd").context("etcd is not in PATH")?, tuning).await
    }

    async fn from_path(path: &Path, tuning: Tuning) -> Result<Program> {
        let mut command = Command::new(path).args(["--version"]);
        command.env.insert(ARCHITECTURE_VARIABLE.into(), "arm64".into());
        let output = LinuxRunner.run(&command).await.context("cannot run etcd")?;

        let text = String::from_utf8_lossy(&output.stdout);
        let reported = text.lines().find_map(|line| line.strip_prefix("etcd Version: ")).unwrap_or("unknown");
        let version = Version::parse(reported).unwrap_or_default();
        ensure!(version >= MIN_VERSION, "{} has version {reported}; 3.4 or newer is needed", path.display());
        Ok(Program { path: std::path::absolute(path)?, version, tuning })
    }
}

/// Replaces the server's own copy, once the new program has shown that it runs and can open the member's data.
async fn extract_from_image(files: &MemberFiles, image: &str, sources: &ImageSources) -> Result<()> {
    let own = files.data_dir.join(OWN_COPY);
    let staged = own.with_extension("new");
    tracing::info!(image, path = %own.display(), "taking etcd from an image");
    sources.extract_program(image, "etcd", &staged).await?;

    let new = Program::from_path(&staged, Tuning::default()).await?.version;
    if files.has_data()
        && let Ok(Program { version: old, .. }) = Program::of_member(files, Tuning::default()).await
    {
        ensure!(
            new == old || new == Version::new(old.major, old.minor + 1),
            "it has version {new}, and this member runs {old}; etcd upgrades by one minor version at a time"
        );
    }

    offload::fs::rename(&staged, &own)?;
    Ok(pki::write_if_changed(&own.with_extension("image"), image)?)
}
