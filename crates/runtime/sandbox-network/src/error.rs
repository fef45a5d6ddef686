//! Why a sandbox's network cannot be set up or torn down.

use std::io;
use std::path::{Path, PathBuf};

use ipnet::IpNet;

/// A failure of the pod network.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No pod network is installed yet. The message begins as containerd's, which users search for.
    #[error("cni plugin not initialized: no network configuration in {0}")]
    NoConfig(PathBuf),
    /// A configuration is not what its format requires.
    #[error("failed to parse {0}: {1}")]
    Malformed(PathBuf, serde_json::Error),
    /// A configuration is well-formed but unusable.
    #[error("invalid CNI configuration {0}: {1}")]
    InvalidConfig(PathBuf, &'static str),
    /// A sandbox's record cannot be used.
    #[error(transparent)]
    Record(#[from] host::files::damage::FileError),
    /// A file cannot be read or written.
    #[error("failed to access {0}: {1}")]
    File(PathBuf, io::Error),
    /// Every address is allocated.
    #[error("no IP addresses available in the pod CIDR {0}")]
    Exhausted(IpNet),
    /// A field of the sandbox's configuration is unusable.
    #[error("invalid {field} {value:?}: must be {expected}")]
    InvalidSandbox {
        /// The field.
        field: &'static str,
        /// Its value.
        value: String,
        /// What is allowed.
        expected: &'static str,
    },
    /// A link was brought up, but passes no packets.
    #[error("timed out waiting for the link {0} to come up")]
    LinkDown(String),
    /// A plugin is not installed.
    #[error("failed to find the CNI plugin {:?} in {}", .0, join_paths(.1))]
    PluginMissing(String, Vec<PathBuf>),
    /// Skiff was called as a CNI plugin for something other than its own network.
    #[error(
        "this program serves only Skiff's pod network; install the reference CNI plugins (containernetworking-plugins), and recreate the pod of the network add-on"
    )]
    NeedsReferencePlugins,
    /// A plugin reported an error.
    #[error("plugin type={plugin:?} failed ({command}): {message:?}")]
    Plugin {
        /// Its type.
        plugin: String,
        /// `ADD` or `DEL`.
        command: &'static str,
        /// What it printed.
        message: String,
    },
    /// A plugin succeeded without printing a result.
    #[error("failed to parse the result of the CNI plugin {0:?}: {1}")]
    PluginResult(String, serde_json::Error),
    /// The plugins' result has no address for the pod.
    #[error("the CNI plugins gave the pod's eth0 no IP address")]
    NoAddress,
    /// A plugin cannot be started, or timed out.
    #[error(transparent)]
    Program(#[from] host::process::ProcessError),
    /// The kernel rejected a link, an address or a route.
    #[error(transparent)]
    Link(#[from] host::network::links::LinkError),
    /// A sysctl cannot be set.
    #[error(transparent)]
    Sysctl(io::Error),
    /// The hostPort rules cannot be loaded.
    #[error(transparent)]
    Rules(#[from] host::network::nft::NftError),
    /// Blocking work panicked, or the process is shutting down.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl Error {
    pub(crate) fn file(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |error| Self::File(path.to_owned(), error)
    }

    pub(crate) fn malformed(path: &Path) -> impl Fn(serde_json::Error) -> Self + Copy {
        move |error| Self::Malformed(path.to_owned(), error)
    }
}

fn join_paths(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}

/// Turns "not found" into `None`.
pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
