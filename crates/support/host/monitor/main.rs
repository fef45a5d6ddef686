//! `skiff-monitor`: the parent of one container or exec process. It writes the log, relays attached clients and records
//! the exit code, whether or not any other Skiff process is running.
//!
//! One stays behind for every container, so it is a program of its own, with one thread and no library but `std`.
//! `build.rs` compiles it. It works in the directory of its process, and its standard input is a socket to the runtime.
//!
//! The built-in OCI runtime is a second run of this program, as the `launcher`. That way the binary carries one C library for both.

mod clients;
mod launch;
mod launcher;
mod log;
mod oom;
mod options;
#[path = "../src/containers/plan.rs"]
#[cfg_attr(not(test), expect(dead_code, reason = "only the runtime encodes a plan"))]
mod plan;
#[path = "../src/containers/protocol.rs"]
#[cfg_attr(not(test), expect(dead_code, reason = "only the runtime decodes a status"))]
mod protocol;
mod relay;
mod system;

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::ExitCode;

use clients::Clients;
use options::{Options, Role};
use protocol::Status;

fn main() -> ExitCode {
    if let Some(code) = launcher::run_if_requested() {
        return code;
    }
    match Options::parse(std::env::args_os().skip(1)).and_then(|options| run(&options)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            system::report("failed", &error);
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> io::Result<()> {
    std::env::set_current_dir(&options.directory)?;
    system::become_session_leader()?;
    system::become_subreaper()?;
    let runtime = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let descriptors =
        (0..options.descriptors).map(|_| system::receive_descriptor(&runtime)).collect::<Result<_, _>>()?;
    // The last user of an overlay syncs the whole file system below it. In the container's process, that would delay the exit.
    let _root = options.root.as_ref().map(File::open).transpose()?;

    let is_container = options.role == Role::Container;
    // Binding fails if the socket exists, so a container cannot be started twice.
    let listener = is_container.then(|| UnixListener::bind(protocol::SOCKET_FILE)).transpose()?;
    let status_file = is_container.then(|| File::create(protocol::STATUS_FILE)).transpose()?;
    let mut clients = Clients::new(runtime, listener, options.role)?;
    let oom_counter = options.oom_events.as_deref().map(oom::Counter::new);

    let mut status = Status::default();
    let started_at = system::now();
    match launch::start(options, descriptors) {
        Ok(process) => {
            status.pid = process.pid;
            status.started_at = started_at;
            save(status_file.as_ref(), &status);
            clients.publish(&status);
            if options.role == Role::Sandbox {
                return clients.finish();
            }

            let mut relay = relay::Relay::new(process, options, &mut clients)?;
            status.exit_code = relay.run_until_exit()?;
            status.finished_at = system::now();
            status.oom_killed = oom_counter.is_some_and(|counter| counter.has_kills(status.exit_code));

            // A terminal closes with its command, so that a shell with background jobs can be left.
            if options.role.is_exec() && !options.terminal {
                relay.follow_children(&status)?;
            } else {
                relay.drain()?;
            }
        }
        Err(error) => {
            status.exit_code = Status::START_ERROR_CODE;
            status.finished_at = system::now();
            status.error = error.to_string();
        }
    }

    save(status_file.as_ref(), &status);
    clients.publish(&status);
    clients.finish()
}

/// Writes in place, so that the exit code needs no new block of a full disk. A later status is never shorter.
fn save(file: Option<&File>, status: &Status) {
    let Some(file) = file else { return };
    let mut saved = file.write_all_at(status.encode().as_bytes(), 0);
    if status.has_finished() {
        saved = saved.and_then(|()| file.sync_all());
    }
    if let Err(error) = saved {
        system::report("failed to save the status", &error);
    }
}
