//! A container's mounts: the standard file systems, the files of its sandbox, and its volumes.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cri::messages::{LinuxContainerSecurityContext, Mount as Volume, MountPropagation, NamespaceMode};
use oci_spec::runtime::{Mount, Spec};
use small_code::StableSort;

use super::inputs::Inputs;
use super::{container_path, id_mappings, linux_mut, path_text};
use crate::records::SHARED_MEMORY;

pub fn new(kind: &str, source: impl Into<PathBuf>, destination: &str, options: &str) -> Mount {
    let mut mount = Mount::default();
    mount
        .set_typ(Some(kind.to_owned()))
        .set_source(Some(source.into()))
        .set_destination(container_path(destination));
    mount.set_options(Some(options.split(',').map(str::to_owned).collect()));
    mount
}

pub fn of_sandbox() -> Vec<Mount> {
    vec![
        new("proc", "proc", "/proc", "nosuid,noexec,nodev"),
        new("tmpfs", "tmpfs", "/dev", "nosuid,strictatime,mode=755,size=65536k"),
    ]
}

fn standard(inputs: &Inputs<'_>, is_privileged: bool) -> Vec<Mount> {
    let access = if is_privileged { "rw" } else { "ro" };
    let tty_group = if inputs.node.has_single_id { "" } else { ",gid=5" };
    let mut mounts = of_sandbox();
    let pts_options = format!("nosuid,noexec,newinstance,ptmxmode=0666,mode=0620{tty_group}");
    mounts.push(new("devpts", "devpts", "/dev/pts", &pts_options));
    mounts.push(new("mqueue", "mqueue", "/dev/mqueue", "nosuid,noexec,nodev"));

    // Only the owner of a network namespace may mount its sysfs.
    if inputs.sandbox.user_namespace().is_some() && !inputs.sandbox.has_own_network() {
        mounts.push(new("bind", "/sys", "/sys", "rbind,rro,nosuid,noexec,nodev"));
    } else {
        mounts.push(new("sysfs", "sysfs", "/sys", &format!("nosuid,noexec,nodev,{access}")));
    }
    if inputs.node.hierarchy.is_some() {
        let options = format!("nosuid,noexec,nodev,relatime,{access}");
        mounts.push(new("cgroup", "cgroup", "/sys/fs/cgroup", &options));
    }
    mounts
}

fn shared_by_pod(inputs: &Inputs<'_>, is_root_read_only: bool) -> Result<Vec<Volume>> {
    let users = inputs.sandbox.user_namespace().unwrap_or_default();
    let mut volumes = Vec::new();
    for name in ["hostname", "hosts", "resolv.conf"] {
        volumes.push(Volume {
            container_path: format!("/etc/{name}"),
            host_path: path_text(&inputs.sandbox_directory.join(name))?,
            readonly: is_root_read_only,
            uid_mappings: users.uids.clone(),
            gid_mappings: users.gids.clone(),
            ..Volume::default()
        });
    }

    let host_path = match inputs.sandbox.namespaces().ipc() {
        NamespaceMode::Node => "/dev/shm".to_owned(),
        _ => path_text(&inputs.sandbox_directory.join(SHARED_MEMORY))?,
    };
    volumes.push(Volume { container_path: "/dev/shm".to_owned(), host_path, ..Volume::default() });
    Ok(volumes)
}

pub fn add_all(spec: &mut Spec, inputs: &Inputs<'_>, context: &LinuxContainerSecurityContext) -> Result<()> {
    let is_replaced =
        |path: &Path| inputs.mounts.iter().any(|volume| container_path(&volume.container_path) == path);
    let mut volumes = inputs.mounts.to_vec();
    let shared = shared_by_pod(inputs, context.readonly_rootfs)?;
    volumes.extend(shared.into_iter().filter(|volume| !is_replaced(Path::new(&volume.container_path))));
    // A volume must not cover one that belongs inside it.
    volumes.stable_sort_by_cached_key(|volume| container_path(&volume.container_path).components().count());

    let mut mounts = standard(inputs, context.privileged);
    mounts.retain(|mount| !is_replaced(mount.destination()));
    if is_replaced(Path::new("/dev")) {
        mounts.retain(|mount| !mount.destination().starts_with("/dev"));
    }

    let users = inputs.sandbox.user_namespace().unwrap_or_default();
    for volume in &volumes {
        let is_unmapped = volume.uid_mappings.is_empty() && volume.gid_mappings.is_empty();
        let is_mapped_like_pod = volume.uid_mappings == users.uids && volume.gid_mappings == users.gids;
        ensure!(
            is_unmapped || is_mapped_like_pod,
            "the ID mappings of {:?} are not the pod's",
            volume.container_path
        );
        mounts.push(bind(volume).with_context(|| format!("failed to mount {:?}", volume.host_path))?);
    }
    spec.set_mounts(Some(mounts));

    let has_propagation = |wanted| volumes.iter().any(|volume| volume.propagation() == wanted);
    if has_propagation(MountPropagation::PropagationBidirectional) {
        linux_mut(spec).set_rootfs_propagation(Some("rshared".to_owned()));
    } else if has_propagation(MountPropagation::PropagationHostToContainer) {
        linux_mut(spec).set_rootfs_propagation(Some("rslave".to_owned()));
    }
    Ok(())
}

fn bind(volume: &Volume) -> Result<Mount> {
    // A hostPath without a type relies on this.
    if !offload::fs::exists(&volume.host_path)? {
        host::files::create_dir_if_missing(Path::new(&volume.host_path), 0o755)?;
    }
    let mut source = offload::fs::canonicalize(&volume.host_path)?;
    if source.to_str().is_none() {
        // The spec is JSON, so the OCI runtime has to follow the links to such a name itself.
        source = std::path::absolute(&volume.host_path)?;
    }

    let propagation = match MountPropagation::try_from(volume.propagation)? {
        MountPropagation::PropagationPrivate => "rprivate",
        MountPropagation::PropagationHostToContainer => {
            let mount = host::mount::mount_containing(&source)?;
            ensure!(
                mount.is_shared || mount.is_slave,
                "it is mounted on {:?} but it is not a shared or slave mount",
                mount.at
            );
            "rslave"
        }
        MountPropagation::PropagationBidirectional => {
            let mount = host::mount::mount_containing(&source)?;
            ensure!(mount.is_shared, "it is mounted on {:?} but it is not a shared mount", mount.at);
            "rshared"
        }
    };

    let mut access = if volume.readonly { "ro" } else { "rw" };
    if volume.recursive_read_only {
        ensure!(volume.readonly, "recursive read-only mount conflicts with RW mount");
        ensure!(propagation == "rprivate", "recursive read-only mount needs private propagation");
        access = "rro";
    }

    let mut mount = new("bind", source, &volume.container_path, &format!("rbind,{propagation},{access}"));
    mount
        .set_uid_mappings(id_mappings(&volume.uid_mappings)?)
        .set_gid_mappings(id_mappings(&volume.gid_mappings)?);
    Ok(mount)
}
