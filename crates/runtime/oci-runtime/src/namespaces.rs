//! The namespaces that exist before a process starts: creating them, and joining them by path.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use nix::sched::CloneFlags;
use oci_spec::runtime::{LinuxIdMapping, LinuxNamespace, LinuxNamespaceType, Spec};
use rustix::process::WaitOptions;

/// Creates a network namespace that lives for as long as `path` is mounted.
pub fn create_network(path: &Path) -> Result<()> {
    // The thread is left in the new namespace, so it must not be one of a pool.
    let created = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            nix::sched::unshare(CloneFlags::CLONE_NEWNET)?;
            pin(Path::new("/proc/thread-self/ns/net"), path)
        });
        thread.context("cannot start a thread")?.join().map_err(|_| anyhow!("the thread panicked"))?
    });
    created.context("failed to create a network namespace")
}

/// The file of one of a process's namespaces.
#[must_use]
pub fn path_of_process(pid: i32, kind: LinuxNamespaceType) -> PathBuf {
    format!("/proc/{pid}/ns/{kind}").into()
}

/// Creates the spec's user namespace, and its network namespace as one that the former owns.
pub(crate) fn create_user_and_network(spec: &Spec) -> Result<()> {
    let linux = spec.linux().as_ref().context("the spec has no Linux section")?;
    let (mut to_child, mut to_parent) = UnixStream::pair()?;
    let child = host::containers::setup::fork(move || match hold_new_namespaces(&mut to_parent) {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("{error}");
            1
        }
    })?;
    to_child
        .read_exact(&mut [0])
        .context("the kernel refused it; see the sysctl user.max_user_namespaces")?;

    let pid = child.as_raw_nonzero().get();
    for (file, mappings) in [("uid_map", linux.uid_mappings()), ("gid_map", linux.gid_mappings())] {
        let text: String = mappings.iter().flatten().map(id_map_line).collect();
        std::fs::write(format!("/proc/{pid}/{file}"), text)
            .with_context(|| format!("failed to write {file}"))?;
    }

    for kind in [LinuxNamespaceType::User, LinuxNamespaceType::Network] {
        if let Some(path) = find(spec, kind).and_then(|namespace| namespace.path().as_ref()) {
            pin(&path_of_process(pid, kind), path)?;
        }
    }

    to_child.write_all(&[0])?;
    rustix::process::waitpid(Some(child), WaitOptions::empty())?;
    Ok(())
}

/// Runs in a child, which keeps the namespaces alive until its parent has mounted them.
fn hold_new_namespaces(to_parent: &mut UnixStream) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    nix::sched::unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET)?;
    to_parent.write_all(&[0])?;
    to_parent.read_exact(&mut [0])
}

fn id_map_line(range: &LinuxIdMapping) -> String {
    format!("{} {} {}\n", range.container_id(), range.host_id(), range.size())
}

fn pin(namespace: &Path, path: &Path) -> Result<()> {
    File::create(path)?;
    Ok(rustix::mount::mount_bind(namespace, path)?)
}

pub(crate) fn find(spec: &Spec, kind: LinuxNamespaceType) -> Option<&LinuxNamespace> {
    spec.linux().as_ref()?.namespaces().as_ref()?.iter().find(|namespace| namespace.typ() == kind)
}

fn all_mut(spec: &mut Spec) -> impl Iterator<Item = &mut LinuxNamespace> {
    spec.linux_mut().iter_mut().flat_map(|linux| linux.namespaces_mut()).flatten()
}

/// Changes the spec to join a running container's namespaces. libcontainer's own exec leaves out the user namespace.
pub(crate) fn join_all_of(pid: i32, spec: &mut Spec) {
    for namespace in all_mut(spec) {
        namespace.set_path(Some(path_of_process(pid, namespace.typ())));
    }
}

/// Opens the namespaces to be joined, and names them by descriptor: their paths cannot be opened from a user namespace.
pub(crate) fn open_joined(spec: &mut Spec) -> Result<Vec<File>> {
    let mut files = Vec::new();
    for namespace in all_mut(spec) {
        let Some(path) = namespace.path() else { continue };
        let file = File::open(path).with_context(|| format!("failed to open the namespace {path:?}"))?;
        namespace.set_path(Some(format!("/proc/self/fd/{}", file.as_raw_fd()).into()));
        files.push(file);
    }
    Ok(files)
}
