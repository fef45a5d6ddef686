//! Ownership of volume files: `fsGroup`, `fsGroupChangePolicy` and `runAsUser`.

use std::io;
use std::path::Path;

use api_client::events::EventType;
use k8s_openapi::api::core::v1::Pod;

use crate::rules::pod::{all_containers, spec};
use crate::shared::events::EventRecorder;

pub(crate) fn fs_group(pod: &Pod) -> Option<u32> {
    let group = spec(pod).security_context.as_ref()?.fs_group?;
    u32::try_from(group).ok().filter(|group| *group != u32::MAX)
}

/// The `runAsUser` that all containers of the pod have in common. Ephemeral ones do not count: `kubectl debug` must not
/// change who can read the token.
pub(crate) fn fs_user(pod: &Pod) -> Option<i64> {
    let default = spec(pod).security_context.as_ref().and_then(|context| context.run_as_user);
    let contexts = all_containers(pod).map(|container| &container.security_context);
    let mut users =
        contexts.map(|context| context.as_ref().and_then(|context| context.run_as_user).or(default));

    let first = users.next().flatten()?;
    users.all(|user| user == Some(first)).then_some(first)
}

/// Sets the mode and group of a volume's root directory. Files that are created in it inherit the group.
pub(crate) fn set_root(pod: &Pod, path: &Path, mode: u32) -> io::Result<()> {
    let Some(group) = fs_group(pod) else { return host::files::set_mode(path, mode) };
    offload::fs::chown(path, None, Some(group))?;
    host::files::set_mode(path, mode | 0o2770)
}

/// A pod's `fsGroupChangePolicy`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangePolicy {
    Always,
    OnRootMismatch,
}

fn change_policy(pod: &Pod) -> Option<ChangePolicy> {
    match spec(pod).security_context.as_ref()?.fs_group_change_policy.as_deref()? {
        "OnRootMismatch" => Some(ChangePolicy::OnRootMismatch),
        _ => Some(ChangePolicy::Always),
    }
}

/// Applies `fsGroup` to a local or CSI volume. As upstream, files that cannot be changed (on NFS with root squashing, for
/// example) do not keep the pod from starting.
pub(crate) async fn apply_fs_group(
    events: &EventRecorder,
    pod: &Pod,
    volume: &str,
    path: &Path,
    default_policy: ChangePolicy,
) {
    let Some(group) = fs_group(pod) else { return };
    let policy = change_policy(pod).unwrap_or(default_policy);

    let path = path.to_owned();
    // Not a tracked task: the shutdown must not wait for a share that hangs.
    let walk = small_code::spawn_blocking(move || {
        if policy == ChangePolicy::OnRootMismatch && host::files::fs_group::root_matches(&path, group) {
            return Ok(());
        }
        host::files::fs_group::apply(&path, group)
    });

    if let Err(error) = walk.await.unwrap_or_else(|error| Err(error.into())) {
        let note = format!("fsGroup was not applied to all files of volume {volume:?}: {error}");
        events.pod_event(pod, EventType::Warning, "VolumePermissionChangeFailed", note);
    }
}
