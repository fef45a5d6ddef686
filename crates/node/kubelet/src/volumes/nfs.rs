//! `nfs` volumes, mounted with the node's `mount.nfs`.
//!
//! Any access to a mount blocks while its server is down. So the mount point is only looked up in the mount table, and
//! whatever must go into it runs on a blocking thread.

use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use host::process::{Command, LinuxRunner, ProcessError, Runner};
use k8s_openapi::api::core::v1::{NFSVolumeSource, PersistentVolume};
use pod_rules::volumes::annotation;

use super::VolumeManager;

pub(super) const PLUGIN: &str = "kubernetes.io/nfs";
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// Where mount helpers are installed. A service's `PATH` may lack them.
const HELPER_DIRS: &str = "/usr/local/sbin:/usr/sbin:/sbin";
const OPTIONS_ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";

/// The mount point of a pod's volume, inline or of a PVC.
pub(super) fn mount_point(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join("volumes/kubernetes.io~nfs").join(volume)
}

/// A PersistentVolume's mount options. As upstream, the deprecated annotation takes precedence.
pub(super) fn mount_options(volume: &PersistentVolume) -> Vec<String> {
    match annotation(&volume.metadata, OPTIONS_ANNOTATION) {
        Some(options) => options.split(',').map(|option| option.trim().to_owned()).collect(),
        None => volume.spec.as_ref().and_then(|spec| spec.mount_options.clone()).unwrap_or_default(),
    }
}

fn mount_command(
    source: &NFSVolumeSource,
    options: &[String],
    read_only: bool,
    at: &Path,
) -> anyhow::Result<Command> {
    let NFSVolumeSource { server, path, .. } = source;
    // A pod's author must not be able to pass options to the program.
    if server.starts_with('-') || server.contains(|letter: char| letter.is_whitespace() || letter == ',') {
        bail!("nfs server {server:?} is not a host name or an IP address");
    }

    let export = if server.parse::<Ipv6Addr>().is_ok() {
        format!("[{server}]:{path}")
    } else {
        format!("{server}:{path}")
    };

    let mut options: Vec<&str> =
        options.iter().map(String::as_str).filter(|option| !option.is_empty()).collect();
    // The last option wins. With `bg`, the program would report success and mount later.
    options.push("fg");
    if read_only || source.read_only == Some(true) {
        options.push("ro");
    }

    let mut command = Command::new("mount.nfs")
        .args([export])
        .args([at])
        .args(["-o", &options.join(",")])
        .timeout(MOUNT_TIMEOUT);
    let inherited = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin:/bin".to_owned());
    command.env.insert("PATH".into(), format!("{HELPER_DIRS}:{inherited}").into());
    Ok(command)
}

impl VolumeManager {
    /// Mounts an export at `at`, unless something is mounted there.
    pub(super) async fn mount_nfs(
        &self,
        source: &NFSVolumeSource,
        options: &[String],
        read_only: bool,
        at: &Path,
    ) -> anyhow::Result<()> {
        if self.is_mount_point(at)? {
            return Ok(());
        }

        let command = mount_command(source, options, read_only, at)?;
        host::files::create_dir_if_missing(at, 0o750)?;
        match LinuxRunner.run(&command).await {
            Err(ProcessError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                Err(anyhow!("mount.nfs is not installed on the node: install nfs-common or nfs-utils"))
            }
            Err(error) => Err(anyhow!("mount failed: {error}")),
            // Otherwise the pod would write to the node's disk, and lose that when it is deleted.
            Ok(_) if !self.is_mount_point(at)? => Err(anyhow!("mount.nfs succeeded but mounted nothing")),
            Ok(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_and_options_become_arguments_and_never_flags() {
        let arguments = |server: &str, options: &[String], read_only| {
            let source =
                NFSVolumeSource { server: server.to_owned(), path: "/a b".to_owned(), read_only: None };
            let command = mount_command(&source, options, read_only, Path::new("/at"))?;
            anyhow::Ok(command.args.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join("|"))
        };
        assert_eq!(arguments("nas", &[], false).unwrap(), "nas:/a b|/at|-o|fg");
        let options = ["vers=4.1".to_owned(), "rw,bg".to_owned()];
        assert_eq!(
            arguments("fd00::1", &options, true).unwrap(),
            "[fd00::1]:/a b|/at|-o|vers=4.1,rw,bg,fg,ro"
        );
        for server in ["-oremount", "a,b", "a b"] {
            assert!(
                arguments(server, &[], false).unwrap_err().to_string().contains("is not a host name"),
                "{server}"
            );
        }
    }
}
