//! The sysctls that a pod may set: those of a namespace that is its own, by runc's rules.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use oci_spec::runtime::{LinuxNamespaceType, Spec};

use crate::namespaces;

const OF_IPC: [&str; 8] =
    ["msgmax", "msgmnb", "msgmni", "sem", "shmall", "shmmax", "shmmni", "shm_rmid_forced"];

/// The files below /proc that the spec's sysctls name, with their values, in the order of their names.
pub fn files_of(spec: &Spec) -> Result<Vec<(PathBuf, String)>> {
    let mut files: Vec<(PathBuf, String)> = Vec::new();
    for (name, value) in spec.linux().iter().flat_map(|linux| linux.sysctl()).flatten() {
        let kind = namespace_of(&name.replace('/', "."))
            .with_context(|| format!("sysctl {name:?} is not in a separate kernel namespace"))?;
        ensure!(
            namespaces::find(spec, kind).is_some(),
            "sysctl {name:?} is not allowed in the host's {kind} namespace"
        );

        // No dot is left, so the path cannot lead upwards.
        let file = PathBuf::from(format!("sys/{}", name.replace('.', "/")));
        let position = files.partition_point(|(other, _)| *other < file);
        files.insert(position, (file, value.clone()));
    }
    Ok(files)
}

/// `kernel.hostname` has none here, since it would contradict the spec's hostname.
fn namespace_of(name: &str) -> Option<LinuxNamespaceType> {
    match name.split_once('.')? {
        ("net", _) => Some(LinuxNamespaceType::Network),
        ("user", _) => Some(LinuxNamespaceType::User),
        ("kernel", "domainname") => Some(LinuxNamespaceType::Uts),
        ("kernel", rest) if OF_IPC.contains(&rest) => Some(LinuxNamespaceType::Ipc),
        ("fs", rest) if rest.starts_with("mqueue.") => Some(LinuxNamespaceType::Ipc),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn file_of(name: &str, namespace: &str) -> Option<PathBuf> {
        let spec = json!({"linux": {"sysctl": {name: "1"}, "namespaces": [{"type": namespace}]}});
        Some(files_of(&serde_json::from_value(spec).unwrap()).ok()?.remove(0).0)
    }

    #[test]
    fn a_sysctl_needs_its_namespace() {
        let owned = [
            ("net.core.somaxconn", "network"),
            ("kernel/sem", "ipc"),
            ("fs.mqueue.msg_max", "ipc"),
            ("kernel.domainname", "uts"),
            ("user.max_user_namespaces", "user"),
        ];
        for (name, namespace) in owned {
            assert_eq!(file_of(name, namespace), Some(format!("sys/{}", name.replace('.', "/")).into()));
            assert_eq!(file_of(name, "pid"), None, "{name}");
        }

        for name in
            ["vm.swappiness", "kernel.core_pattern", "kernel.hostname", "kernel.sem.x", "network.x", "net"]
        {
            assert_eq!(owned.map(|(_, namespace)| file_of(name, namespace)), [const { None }; 5], "{name}");
        }
        assert_eq!(file_of("net/../vm/swappiness", "network"), Some("sys/net/vm/swappiness".into()));
    }
}
