//! Small commands that need no async runtime: `version`, `completion`, `man`, `kubectl`, `ctr` and `crictl`.

mod fetched_kubectl;
mod stock;
mod version;

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::{Command, Subcommand};
use clap_complete::Shell;

/// The commands of this crate.
#[derive(Subcommand)]
pub enum Tool {
    /// Run kubectl against this machine's cluster; if none is installed, take it from Kubernetes' image
    Kubectl(stock::StockFlags),
    /// Run the installed ctr against this node's containerd
    Ctr(stock::StockFlags),
    /// Run the installed crictl against this node's container runtime
    Crictl(stock::StockFlags),
    /// Print the versions of Skiff and of the Kubernetes API that it serves
    Version(version::VersionFlags),
    /// Print a shell completion script
    Completion {
        /// Shell to complete for
        shell: Shell,
    },
    /// Write a man page for every command
    Man {
        /// Directory for the pages
        directory: PathBuf,
    },
}

impl Tool {
    /// Runs the command. `root` describes the whole command line, and `data_dir` finds this machine's data directory.
    pub fn run(self, root: fn() -> Command, data_dir: fn() -> Result<PathBuf>) -> Result<()> {
        match self {
            Tool::Kubectl(flags) => stock::kubectl(flags, data_dir),
            Tool::Ctr(flags) => stock::ctr(flags, data_dir),
            Tool::Crictl(flags) => stock::crictl(flags, data_dir),
            Tool::Version(flags) => print(version::text(&flags)?.as_bytes()),
            Tool::Completion { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut root(), "skiff", &mut script);
                print(&script)
            }
            Tool::Man { directory } => write_man_pages(root(), &directory)
                .with_context(|| format!("cannot write man pages to {}", directory.display())),
        }
    }
}

fn write_man_pages(root: Command, directory: &Path) -> std::io::Result<()> {
    offload::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(root, directory)
}

/// A reader that stops early, such as `head`, is not an error.
fn print(bytes: &[u8]) -> Result<()> {
    match std::io::stdout().write_all(bytes) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}
