//! Repository chores that need more than a line of shell: `tidy` holds the parts of the style that a machine can
//! check, `images` builds the container images that the demo and the tests run, `vm` runs tests on another kernel in a
//! virtual machine. Nothing here ships.

mod images;
mod tidy;
mod vm;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about = "Chores of the Skiff repository")]
struct Arguments {
    #[command(subcommand)]
    chore: Chore,
}

#[derive(Subcommand)]
enum Chore {
    /// Check the dependency table, import cycles, module documentation and lengths
    Tidy {
        /// Write today's lengths into the ratchet (it may only shrink)
        #[arg(long)]
        bless: bool,
    },
    /// List the import cycles between top-level modules
    Cycles {
        /// Check only this crate
        name: Option<String>,
    },
    /// Build the OCI images of the demo and the tests from Debian packages
    Images {
        /// Folder for the image archives
        #[arg(long, default_value = "out/images")]
        out: PathBuf,
        /// Also build the images of Traefik and Patroni, after `make setup-tests`
        #[arg(long)]
        applications: bool,
    },
    /// Run tests that need a kernel on Debian's, in a virtual machine without KVM and without a network
    Vm(vm::Options),
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().chore {
        Chore::Tidy { bless } => tidy::run(&repository(), bless),
        Chore::Cycles { name } => tidy::print_cycles(&repository(), name.as_deref()),
        Chore::Images { out, applications } => {
            let out = repository().join(out);
            images::build(&out)
                .and_then(|()| if applications { images::build_applications(&out) } else { Ok(()) })
        }
        Chore::Vm(options) => vm::run(&repository(), &options),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The root of the checkout: the folder above this crate.
fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask lives in the workspace").to_path_buf()
}

/// Runs a program to its end and returns what it printed; a failure carries its own words.
fn run(program: &str, arguments: &[&str], folder: &Path) -> Result<Vec<u8>> {
    #[expect(clippy::disallowed_methods, reason = "a build chore, not a part of the product")]
    let output = Command::new(program)
        .args(arguments)
        .current_dir(folder)
        .output()
        .with_context(|| format!("cannot start {program}"))?;
    if !output.status.success() {
        bail!("{program} {arguments:?}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(output.stdout)
}

/// Removes a directory that a chore created and filled itself.
#[expect(
    clippy::disallowed_methods,
    reason = "nothing is mounted in build output, and xtask does not link `host`"
)]
fn remove_build_output(directory: impl AsRef<Path>) -> std::io::Result<()> {
    std::fs::remove_dir_all(directory)
}
