//! The programs that load an image archive into a container runtime. The CRI has no call for that.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use host::process::Command;
use managed_runtime::ManagedRuntime;
use managed_runtime::containerd::ctr::ctr_import;

use crate::config::RuntimeKind;
use crate::shared::runtime::{Runtime, snapshotter};

/// How archives reach a runtime's image store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ImageLoader {
    /// The built-in runtime, which reads archives itself.
    Builtin { socket: PathBuf },
    /// `ctr`, with containerd's socket and the snapshotter that its CRI plugin uses.
    Ctr { socket: PathBuf, snapshotter: Option<String> },
    /// A program with a `load` command: `docker`, or `podman`, which shares CRI-O's store.
    Load(&'static str),
    /// The name of a runtime for which no program is known.
    Unknown(String),
}

impl ImageLoader {
    /// The loader for a runtime, by the name that the runtime reports.
    pub async fn detect(runtime: &dyn Runtime, runtime_name: &str, socket: &Path) -> Self {
        // Docker measures its whole directory for this call.
        let filesystems = match runtime_name {
            "containerd" => runtime.filesystems().await.ok(),
            _ => None,
        };
        Self::of(runtime_name, socket, filesystems.and_then(snapshotter))
    }

    /// The loader for a runtime that Skiff runs.
    pub fn of_managed(runtime: &ManagedRuntime) -> Self {
        let socket = runtime.daemon().socket;
        match runtime {
            ManagedRuntime::Builtin(_) => Self::Builtin { socket },
            ManagedRuntime::Containerd(containerd) => {
                Self::Ctr { socket, snapshotter: Some(containerd.snapshotter().to_owned()) }
            }
        }
    }

    fn of(runtime_name: &str, socket: &Path, snapshotter: Option<String>) -> Self {
        match runtime_name {
            "containerd" => Self::Ctr { socket: socket.to_owned(), snapshotter },
            name if name == RuntimeKind::Builtin.cri_name() => Self::Builtin { socket: socket.to_owned() },
            "docker" => Self::Load("docker"),
            "cri-o" => Self::Load("podman"),
            other => Self::Unknown(other.to_owned()),
        }
    }

    /// The command that loads an uncompressed archive from `file`, or else from its standard input.
    pub fn command(&self, file: Option<&Path>) -> Result<Command> {
        match self {
            Self::Ctr { socket, snapshotter } => Ok(ctr_import(socket, snapshotter.as_deref(), file)),
            Self::Load(program) => {
                let input = file.into_iter().flat_map(|file| [Path::new("--input"), file]);
                Ok(Command::new(*program).args(["load", "--quiet"]).args(input))
            }
            Self::Builtin { .. } => bail!("the built-in runtime imports only files"),
            Self::Unknown(name) => {
                bail!("archives cannot be imported into the container runtime {name:?}; use its own tools")
            }
        }
    }
}

/// The image names in the output of `docker load` or `podman load`.
pub(super) fn loaded_names(output: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(output);
    let mut names = Vec::new();
    for line in text.lines() {
        if line.starts_with("Loaded image")
            && let Some((_, list)) = line.split_once(": ")
        {
            names.extend(list.split(',').map(|name| name.trim().to_owned()));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_runtime_has_its_program() {
        let line = |runtime: &str, file: Option<&str>| {
            let loader = ImageLoader::of(runtime, Path::new("/r.sock"), Some("native".to_owned()));
            let command = loader.command(file.map(Path::new)).map_err(|error| error.to_string())?;
            let arguments = command.args.join(std::ffi::OsStr::new(" "));
            Ok::<_, String>(format!("{} {}", command.program.display(), arguments.display()))
        };
        let ctr = "ctr --address /r.sock --namespace k8s.io images import --snapshotter native -";
        assert_eq!(line("containerd", None).as_deref(), Ok(ctr));
        assert_eq!(line("docker", Some("/a.tar")).as_deref(), Ok("docker load --quiet --input /a.tar"));
        assert_eq!(line("cri-o", None).as_deref(), Ok("podman load --quiet"));
        assert!(line("other", None).is_err_and(|error| error.contains("runtime \"other\"")));
    }

    #[test]
    fn loaded_images_are_named() {
        let output = b"Copying blob: done\nLoaded image: a.io/a:1\nLoaded image(s): b:1,c:1\nLoaded image ID: sha256:1f\n";
        assert_eq!(loaded_names(output), ["a.io/a:1", "b:1", "c:1", "sha256:1f"]);
    }
}
