//! Labels a volume with the mount option `context`, which spares the runtime from relabelling each of its files. A mounted
//! file system has only one label, so pods with different ones take turns.

use std::io;

use anyhow::bail;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::CSIDriverSpec;

use super::CsiManager;
use super::records::{self, PodVolume};
use super::source::CsiVolume;
use crate::rules::pod::{all_containers, spec};
use crate::rules::podspec::selinux_options;

/// The user, role and type of containers' files in every policy that is based on container-selinux.
const FILE_USER: &str = "system_u";
const FILE_ROLE_AND_TYPE: &str = "object_r:container_file_t";

/// The label for one of the pod's volumes; `None` if the runtime is to relabel it.
fn mount_label(pod: &Pod, volume: &str) -> anyhow::Result<Option<String>> {
    let policy =
        spec(pod).security_context.as_ref().and_then(|context| context.se_linux_change_policy.as_deref());
    if policy == Some("Recursive") {
        return Ok(None);
    }

    let mut labels = Vec::new();
    for container in all_containers(pod) {
        let is_mounted = container.volume_mounts.iter().flatten().any(|mount| mount.name == volume);
        let Some(options) = selinux_options(pod, Some(container)) else { continue };
        // Without a level the runtime chooses one, which is not known yet.
        if is_mounted && !options.level.is_empty() {
            let user = if options.user.is_empty() { FILE_USER } else { &options.user };
            labels.push(format!("{user}:{FILE_ROLE_AND_TYPE}:{}", options.level));
        }
    }
    labels.dedup();
    if labels.len() > 1 {
        bail!("volume {volume} is used with multiple SELinux labels: {}", labels.join(" and "));
    }

    let Some(label) = labels.pop() else { return Ok(None) };
    if !is_plain_label(&label) {
        bail!("invalid SELinux label {label:?}");
    }
    Ok(Some(label))
}

/// The API does not validate labels, and a pod's author must not get to add mount options. Some drivers split options at commas
/// even inside quotes, so only a category may follow one.
fn is_plain_label(label: &str) -> bool {
    let is_category = |part: &str| matches!(part.as_bytes(), [b'c', b'0'..=b'9', ..]);
    label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.:,-".contains(&byte))
        && label.split(',').skip(1).all(is_category)
}

impl CsiManager {
    /// The label to mount a volume with for a pod that does not have it yet. The caller holds the volume's lock.
    pub(super) fn choose_selinux_label(
        &self,
        pod: &Pod,
        source: &CsiVolume,
        volume: &PodVolume,
        driver: &CSIDriverSpec,
    ) -> anyhow::Result<Option<String>> {
        if !self.has_selinux || source.record.ephemeral || source.record.block {
            return Ok(None);
        }
        let takes_option = driver.se_linux_mount == Some(true) && !source.has_context_option();
        let wanted = if takes_option { mount_label(pod, &source.name_in_pod)? } else { None };

        let Some(holder) = self.find_holder(volume)? else { return Ok(wanted) };
        match holder.record.selinux_label {
            // Stored data: an earlier release mounted without the option, and a rolling update must not wait for its own old pod.
            None => Ok(None),
            mounted if mounted == wanted => Ok(wanted),
            Some(_) => bail!(
                "waiting for unmount of volume {:?}, because it is already mounted to a different pod with a different SELinux label",
                source.name
            ),
        }
    }

    /// A pod that has the volume, or the last one that had it if it is still staged.
    fn find_holder(&self, volume: &PodVolume) -> io::Result<Option<PodVolume>> {
        let mut holders =
            volume.users(&self.paths)?.into_iter().chain(records::pending_unstage(&self.paths)?);
        Ok(holders.find(|holder| holder.record.unique_name() == volume.record.unique_name()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The label of the volume that two containers mount, of which the second has `own` options.
    fn label(context: &Value, own: &Value) -> Result<Option<String>, String> {
        let mounts = json!([{"name": "data", "mountPath": "/data"}]);
        let pod = json!({"spec": {"securityContext": context, "containers": [
            {"name": "a", "volumeMounts": mounts},
            {"name": "b", "volumeMounts": mounts, "securityContext": {"seLinuxOptions": own}},
            {"name": "c", "securityContext": {"seLinuxOptions": {"level": "s0:c9"}}},
        ]}});
        mount_label(&serde_json::from_value(pod).expect("a pod"), "data").map_err(|error| error.to_string())
    }

    #[test]
    fn the_mount_label_follows_the_pods_options() {
        let none = Value::Null;
        let mut context = json!({"seLinuxOptions": {"level": "s0:c1,c2", "type": "spc_t"}});
        assert_eq!(
            label(&context, &none),
            Ok(Some("system_u:object_r:container_file_t:s0:c1,c2".to_owned()))
        );
        assert!(label(&context, &json!({"level": "s0:c3"})).unwrap_err().contains("multiple"));
        assert_eq!(label(&none, &json!({"type": "spc_t"})), Ok(None));
        for level in ["s0\"", "s0,suid", "s0 c1"] {
            assert!(label(&none, &json!({"level": level})).unwrap_err().contains("invalid"), "{level}");
        }

        context["seLinuxChangePolicy"] = json!("Recursive");
        assert_eq!(label(&context, &json!({"level": "s0:c3"})), Ok(None));
    }
}
