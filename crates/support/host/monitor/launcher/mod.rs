//! The built-in OCI runtime: a short run of this program that starts one process from a [`Plan`], with the results of runc.
//! ADR 40 lists what is easy to get wrong.
//!
//! Modules by layer, with imports pointing down:
//!
//! - the processes of a start: `start`
//! - their steps: `cgroups`, `namespaces`, `rootfs`, `terminal`, `process`
//! - means: `sources`, `devices`, `copy_up`, `mount_points`, `command`, `hooks`, `error`

mod cgroups;
mod command;
mod copy_up;
mod devices;
mod error;
mod hooks;
mod mount_points;
mod namespaces;
mod process;
mod rootfs;
mod sources;
mod start;
mod terminal;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::OwnedFd;
use std::process::ExitCode;

use self::error::Context;
use self::hooks::Stage;
use self::namespaces::Namespaces;
use self::start::Start;
use crate::plan::{self, Encoding, Hooks, Plan};
use crate::system::{mounts, privileges, processes};

/// `None` if the command line is a monitor's.
pub fn run_if_requested() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    let outcome = match arguments.next()?.to_str()? {
        plan::LAUNCH => launch(arguments),
        plan::POSTSTOP => {
            decode::<Hooks>(&mut io::stdin()).and_then(|hooks| Stage::Poststop.run(&hooks, None))
        }
        plan::HOLD_SCOPE => io::stdin().read(&mut [0]).map(drop),
        _ => return None,
    };

    if let Err(error) = outcome {
        eprintln!("{error}");
        return Some(ExitCode::FAILURE);
    }
    Some(ExitCode::SUCCESS)
}

/// The arguments are `--descriptor NUMBER` for each that the plan describes, and perhaps `--console-socket PATH`.
#[expect(unsafe_code, reason = "only the command line says which descriptors are inherited")]
fn launch(mut arguments: impl Iterator<Item = OsString>) -> io::Result<()> {
    let mut descriptors = Vec::new();
    let mut console_socket = None;
    // The last argument is the container's ID, which is for the process list.
    while let (Some(flag), Some(value)) = (arguments.next(), arguments.next()) {
        match (flag.to_str(), value.to_str().map(str::parse)) {
            // SAFETY: the monitor names each of them once, and nothing has been opened yet.
            (Some("--descriptor"), Some(Ok(number))) => {
                descriptors.push(unsafe { processes::take_inherited(number) }?)
            }
            (Some("--console-socket"), _) => console_socket = Some(value.into()),
            _ => return Err(io::Error::other(format!("unknown argument {flag:?}"))),
        }
    }
    hide_from_containers()?;

    let mut descriptors = descriptors.into_iter();
    let mut next_descriptor =
        || descriptors.next().ok_or_else(|| io::Error::other("a descriptor is missing"));
    let mut plan_file = next_descriptor()?;
    plan_file.rewind()?;
    let plan: Plan = decode(&mut plan_file)?;
    let empty_namespace = plan.has_empty_namespace.then(&mut next_descriptor).transpose()?;
    let scope_holder = plan.has_scope_holder.then(next_descriptor).transpose()?;

    let namespaces = Namespaces::open(&plan)?;
    let scope_holder = scope_holder.map(|socket| OwnedFd::from(socket).into());
    Start { plan: &plan, namespaces, empty_namespace, scope_holder, console_socket }.run()
}

fn decode<T: Encoding>(input: &mut dyn Read) -> io::Result<T> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    T::decode(&mut bytes.as_slice()).ok_or_else(|| io::Error::other("the plan is incomplete"))
}

/// Until it executes its command, a container's process is a copy of this one. So an image could name `/proc/self/exe` as its
/// command or interpreter, and later write to it (CVE-2019-5736). Each run therefore starts from a read-only mount of its own,
/// which becomes `noexec` here. Unlike a sealed copy, this costs no memory.
fn hide_from_containers() -> io::Result<()> {
    privileges::set_not_dumpable()?;
    let program = File::open("/proc/self/exe")?;
    // The kernel refuses this unless the file is the root of a mount.
    mounts::restrict(&program, mounts::ATTR_RDONLY | mounts::ATTR_NOEXEC)
        .context("failed to protect the launcher's program")
}
