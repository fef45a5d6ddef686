//! Repository chores that need more than a line of shell: `tidy` holds the parts of the style that a machine can
//! check, `images` builds the container images that the demo and the tests run, `link` and `pack-tables` finish the release binary,
//! `vm` runs tests on another kernel in a virtual machine. Nothing here ships.

mod debian;
mod images;
mod link_order;
mod pack_tables;
mod system;
mod tidy;
mod upstream_tables;
mod vm;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::system::repository;

#[derive(Parser)]
#[command(about = "Development tasks of the Skiff repository")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Check the dependency table, import cycles, module documentation and lengths
    Tidy,
    /// List import cycles, and imports against the order of parts
    Cycles {
        /// Check only this crate
        name: Option<String>,
    },
    /// Build the OCI images of the demo and the tests from Debian packages
    Images {
        /// Directory for the image archives
        #[arg(long, default_value = "out/images")]
        out: PathBuf,
        /// Also build the images of Traefik and Patroni, after `make setup-tests`
        #[arg(long)]
        applications: bool,
    },
    /// Build Skiff's own OCI image from out/bin/skiff, as out/images/skiff/skiff-image.tar
    SkiffImage,
    /// Run the linker so that the functions of a list, and their constants, are side by side
    Link(link_order::Options),
    /// Write that list from a trace of scripts/releasing/record-order
    WriteOrder {
        /// The functions that ran
        trace: PathBuf,
        /// Where to write the list
        list: PathBuf,
    },
    /// Compress the unwinding tables of a static Skiff
    PackTables {
        /// The binary as it was linked
        binary: PathBuf,
        /// Where to write the result
        output: PathBuf,
    },
    /// Compare the tables of protobuf numbers, field presence and feature gates with upstream's source
    UpstreamTables {
        /// A checkout of kubernetes/kubernetes
        checkout: PathBuf,
    },
    /// Run tests that need a kernel on Debian's, in a virtual machine without KVM and without a network
    Vm(vm::Options),
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().task {
        Task::Tidy => tidy::run(&repository()),
        Task::Cycles { name } => tidy::print_cycles(&repository(), name.as_deref()),
        Task::Images { out, applications } => {
            let out = repository().join(out);
            images::build(&out)
                .and_then(|()| if applications { images::build_applications(&out) } else { Ok(()) })
        }
        Task::SkiffImage => images::build_skiff(&repository().join("out/images")),
        Task::Link(options) => link_order::link(&options),
        Task::WriteOrder { trace, list } => link_order::write_list(&trace, &list),
        Task::PackTables { binary, output } => pack_tables::run(&binary, &output),
        Task::UpstreamTables { checkout } => upstream_tables::run(&repository(), &checkout),
        Task::Vm(options) => vm::run(&repository(), &options),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}
