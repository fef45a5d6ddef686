//! The spec of a sandbox. A pause process is started from it only if the sandbox needs one.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use cri::messages::{LinuxContainerResources, NamespaceMode, UserNamespace};
use oci_spec::runtime::{LinuxNamespaceType, Spec};

use super::{add_namespace, devices, linux_mut, mounts, process_mut, resources, seccomp, users};
use crate::node::Node;
use crate::records::{IPC_NAMESPACE, NETWORK_NAMESPACE, SandboxRecord, UTS_NAMESPACE};

/// The user of upstream's pause image.
const PAUSE_USER: u32 = 65535;
const OOM_SCORE: i32 = -998;
const MIN_CPU_SHARES: i64 = 2;

pub fn build(node: &Node, record: &SandboxRecord, directory: &Path, root: PathBuf) -> Result<Spec> {
    let context = record.security_context().cloned().unwrap_or_default();
    let namespaces = record.namespaces();
    super::refuse_selinux_labels(node, context.selinux_options.as_ref())?;
    if let Some(options) = &namespaces.userns_options {
        validate_user_namespace(options)?;
    }

    let mut spec = super::base(&record.instance, record, directory)?;
    super::set_root(&mut spec, root, true);
    spec.set_mounts(Some(mounts::of_sandbox()));

    let default_id = i64::from(default_pause_user(node, record));
    let uid = users::id(context.run_as_user.map_or(default_id, |user| user.value))?;
    let gid = users::id(context.run_as_group.map_or(default_id, |group| group.value))?;
    let process = process_mut(&mut spec);
    process
        .set_args(Some(vec!["/pause".to_owned()]))
        .set_oom_score_adj(Some(OOM_SCORE.max(node.lowest_oom_score)));
    process.user_mut().set_uid(uid).set_gid(gid);

    // For 0.5: a sandbox that is handed over has its namespaces already, with their hostname and sysctls.
    let existing = |name: &str| record.is_held.then(|| directory.join(name));
    if record.has_own_network() {
        add_namespace(&mut spec, LinuxNamespaceType::Network, Some(directory.join(NETWORK_NAMESPACE)));
        add_namespace(&mut spec, LinuxNamespaceType::Uts, existing(UTS_NAMESPACE));
        spec.set_hostname((!record.is_held).then(|| super::hostname(record)));
    }
    if record.has_own_ipc() {
        add_namespace(&mut spec, LinuxNamespaceType::Ipc, existing(IPC_NAMESPACE));
    }
    if namespaces.pid() != NamespaceMode::Node {
        add_namespace(&mut spec, LinuxNamespaceType::Pid, None);
    }

    let limits = LinuxContainerResources { cpu_shares: MIN_CPU_SHARES, ..LinuxContainerResources::default() };
    let linux = linux_mut(&mut spec);
    linux.set_sysctl((!record.is_held).then(|| sysctls(node, record)));
    linux.set_resources(Some(resources::build(node, &limits)?));
    devices::deny_all(linux);

    // A filter is costly, and matters only if the pod's containers can trace this process.
    if namespaces.pid() != NamespaceMode::Container {
        linux.set_seccomp(Some(seccomp::default_profile(&Default::default())?));
    }
    Ok(spec)
}

/// [`PAUSE_USER`], or the highest mapped ID if the user namespace does not reach that far.
fn default_pause_user(node: &Node, record: &SandboxRecord) -> u32 {
    if node.has_single_id {
        return 0;
    }
    let Some(users) = record.user_namespace() else { return PAUSE_USER };

    let mapped_ids = users.uids[0].length.min(users.gids[0].length);
    PAUSE_USER.min(mapped_ids - 1)
}

fn validate_user_namespace(options: &UserNamespace) -> Result<()> {
    match NamespaceMode::try_from(options.mode)? {
        NamespaceMode::Node => {
            ensure!(
                options.uids.is_empty() && options.gids.is_empty(),
                "the node's user namespace takes no ID mappings"
            );
        }
        NamespaceMode::Pod => {
            for ranges in [&options.uids, &options.gids] {
                let maps_root =
                    matches!(ranges.as_slice(), [range] if range.container_id == 0 && range.length > 0);
                ensure!(
                    maps_root,
                    "a user namespace needs one range of user IDs and one of group IDs, each from 0"
                );
            }
        }
        mode => bail!("unsupported user namespace mode {mode:?}"),
    }
    Ok(())
}

fn sysctls(node: &Node, record: &SandboxRecord) -> HashMap<String, String> {
    let mut sysctls = HashMap::new();
    // As from containerd 2 on, low ports and ping need no capability in a pod's own network.
    if record.has_own_network() {
        sysctls.insert("net.ipv4.ip_unprivileged_port_start".to_owned(), "0".to_owned());
        // The kernel refuses groups that a user namespace does not map.
        if !node.is_in_user_namespace && record.user_namespace().is_none() {
            sysctls.insert("net.ipv4.ping_group_range".to_owned(), "0 2147483647".to_owned());
        }
    }
    sysctls.extend(record.config.linux.iter().flat_map(|linux| linux.sysctls.clone()));
    sysctls
}
