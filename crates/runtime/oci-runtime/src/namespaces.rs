//! The namespaces that exist before a process starts: creating them, and their paths.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::sched::CloneFlags;
use oci_spec::runtime::{LinuxIdMapping, LinuxNamespace, LinuxNamespaceType, Spec};
use rustix::process::WaitOptions;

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
