//! The namespaces and the shared memory that the containers of a pod join. They are mounted in the sandbox's directory, so they
//! need no process, and outlive the runtime.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};
use host::process::Identity;
use host::process::namespaces::on_own_thread;
use offload::PathExt;
use offload::fs::File;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags};
use rustix::thread::UnshareFlags;

use crate::records::{
    IPC_NAMESPACE, NETWORK_NAMESPACE, SHARED_MEMORY, SandboxRecord, USER_NAMESPACE, UTS_NAMESPACE,
};
use crate::{named_netns, rootfs};

/// A kind of namespace that is mounted in a sandbox's directory.
#[derive(Clone, Copy)]
pub struct Kind {
    /// In `/proc/PID/ns`.
    name: &'static str,
    file: &'static str,
    flag: UnshareFlags,
}

pub const NETWORK: Kind = Kind { name: "net", file: NETWORK_NAMESPACE, flag: UnshareFlags::NEWNET };
pub const IPC: Kind = Kind { name: "ipc", file: IPC_NAMESPACE, flag: UnshareFlags::NEWIPC };
pub const UTS: Kind = Kind { name: "uts", file: UTS_NAMESPACE, flag: UnshareFlags::NEWUTS };

impl Kind {
    pub fn path(self, sandbox_directory: &Path, pause_pid: Option<i32>) -> PathBuf {
        match pause_pid {
            Some(pid) => format!("/proc/{pid}/ns/{}", self.name).into(),
            None => sandbox_directory.join(self.file),
        }
    }
}

/// The namespaces that the runtime creates for a sandbox. A pause process gets the others from its OCI runtime.
fn created_kinds(record: &SandboxRecord) -> Vec<Kind> {
    let mut kinds = Vec::new();
    // A user namespace must own the pod's network namespace, so `create-namespaces` creates those two together.
    if record.has_own_network() && record.user_namespace().is_none() {
        kinds.push(NETWORK);
    }
    if !record.needs_pause() {
        kinds.extend(record.has_own_network().then_some(UTS));
        kinds.extend(record.has_own_ipc().then_some(IPC));
    }
    kinds
}

/// Even the node's UTS namespace is mounted, so that every held sandbox has a mount that tells whether it was stopped.
fn mounted_kinds(record: &SandboxRecord) -> Vec<Kind> {
    let mut kinds = created_kinds(record);
    if !record.needs_pause() && !record.has_own_network() {
        kinds.push(UTS);
    }
    kinds
}

pub fn create(record: &SandboxRecord, hostname: &str, directory: &Path) -> Result<()> {
    if record.has_own_ipc() {
        let path = directory.join(SHARED_MEMORY);
        offload::fs::create_dir(&path)?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        offload::in_place(|| rustix::mount::mount("shm", &path, "tmpfs", flags, c"mode=1777,size=64m"))
            .context("failed to mount /dev/shm")?;
    }

    let created: UnshareFlags = created_kinds(record).iter().map(|kind| kind.flag).collect();
    on_own_thread(|thread| {
        thread.unshare(created).context("failed to create the sandbox's namespaces")?;
        if created.contains(UTS.flag) {
            rustix::system::sethostname(hostname.as_bytes()).context("failed to set the hostname")?;
        }

        mount_namespaces(&mounted_kinds(record), Path::new("/proc/thread-self/ns"), directory)
    })?
}

/// Mounts again what a held sandbox has lost of its namespaces, from the first process of one of its containers.
pub fn restore_namespaces(record: &SandboxRecord, directory: &Path, process: Identity) -> Result<()> {
    let of_process = PathBuf::from(format!("/proc/{}/ns", process.pid));
    // In a user namespace of its own, any container could have moved into other namespaces.
    ensure!(
        offload::fs::read_link(of_process.join("user"))? == offload::fs::read_link("/proc/self/ns/user")?,
        "the container has left the pod's namespaces"
    );

    let mut lost = mounted_kinds(record);
    lost.retain(|kind| !named_netns::is_mounted(&directory.join(kind.file)));
    mount_namespaces(&lost, &of_process, directory)
}

/// `source` is the `ns` directory of a process or thread.
fn mount_namespaces(kinds: &[Kind], source: &Path, directory: &Path) -> Result<()> {
    for Kind { name, file, .. } in kinds {
        named_netns::bind(&source.join(name), &directory.join(file))
            .with_context(|| format!("failed to mount the sandbox's {name} namespace"))?;
    }
    Ok(())
}

/// Writes files below /proc for a held sandbox. A sysctl is that of the writer's namespaces, whichever /proc it uses.
pub fn set_sysctls(record: &SandboxRecord, directory: &Path, sysctls: &[(PathBuf, String)]) -> Result<()> {
    if sysctls.is_empty() {
        return Ok(());
    }

    let proc = writable_proc().context("failed to mount /proc")?;
    on_own_thread(|thread| {
        for kind in created_kinds(record) {
            thread.enter(&File::open(directory.join(kind.file))?)?;
        }
        for (file, value) in sysctls {
            write_below(proc, file, value)
                .with_context(|| format!("failed to set the sysctl /proc/{}", file.display()))?;
        }
        Ok(())
    })?
}

fn write_below(proc: &OwnedFd, file: &Path, value: &str) -> io::Result<()> {
    let rules = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    offload::in_place(|| {
        let file = rustix::fs::openat2(proc, file, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty(), rules)?;
        std::fs::File::from(file).write_all(value.as_bytes())
    })
}

/// A /proc that is attached nowhere, because the host's may be read-only.
fn writable_proc() -> io::Result<&'static OwnedFd> {
    static PROC: OnceLock<OwnedFd> = OnceLock::new();
    if let Some(proc) = PROC.get() {
        return Ok(proc);
    }

    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let proc = offload::in_place(|| {
        let context = rustix::mount::fsopen("proc", FsOpenFlags::FSOPEN_CLOEXEC)?;
        rustix::mount::fsconfig_create(&context)?;
        rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
    })?;
    Ok(PROC.get_or_init(|| proc))
}

/// Whether all namespaces of a held sandbox are still mounted.
pub fn is_intact(record: &SandboxRecord, directory: &Path) -> bool {
    mounted_kinds(record).iter().all(|kind| named_netns::is_mounted(&directory.join(kind.file)))
}

/// Whether a further container would share all that the earlier ones do.
pub fn can_be_joined(record: &SandboxRecord, directory: &Path) -> bool {
    let device = |path: &Path| path.stat().map(|found| found.dev()).ok();
    let memory = device(&directory.join(SHARED_MEMORY));
    let has_lost_memory = record.has_own_ipc() && (memory.is_none() || memory == device(directory));

    !has_lost_memory && (!record.is_held || is_intact(record, directory))
}

/// Unmounts the namespaces that a pause process holds by itself. After this, no restart of the runtime takes a held sandbox for ready.
pub fn release_uts_and_ipc(directory: &Path) -> Result<()> {
    [UTS_NAMESPACE, IPC_NAMESPACE].iter().try_for_each(|name| release(&directory.join(name)))
}

/// Unmounts what detaching the network may still need, and the shared memory.
pub fn release_rest(directory: &Path) -> Result<()> {
    [NETWORK_NAMESPACE, USER_NAMESPACE, SHARED_MEMORY]
        .iter()
        .try_for_each(|name| release(&directory.join(name)))
}

/// Removing the mount point also releases the copies of the mount in other pods' hostPath volumes, which would keep its memory in use.
fn release(mount_point: &Path) -> Result<()> {
    rootfs::unmount(mount_point)?;
    // A pod must stop on a read-only disk too. The removal of its sandbox tries again.
    if let Err(error) = host::files::remove::remove_tree(mount_point) {
        tracing::warn!(%error, "failed to remove a mount point of a sandbox");
    }
    Ok(())
}
