//! The programs that containerd needs to run a pod.

use std::path::{Path, PathBuf};

use host::access::{find_program, is_executable};
use offload::PathExt;

use crate::config::Config;

pub(crate) const RUNC_SHIM: &str = "containerd-shim-runc-v2";
const CNI_PLUGINS: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];

/// The shim that `containerd` starts. It also looks beside its own file.
pub(crate) fn runc_shim(containerd: &Path) -> PathBuf {
    let file = find_program(containerd).and_then(|file| file.real_path().ok());
    let beside = file.map(|file| file.with_file_name(RUNC_SHIM)).filter(|shim| is_executable(shim));
    beside.unwrap_or_else(|| RUNC_SHIM.into())
}

/// Whether containerd and its helpers are installed.
pub(crate) fn are_installed(config: &Config) -> bool {
    let mut programs = vec![config.managed.containerd.clone(), "ctr".into()];
    // Drop-ins may name other helpers than these.
    if !config.data_dir.join("agent/etc/containerd").is_present() {
        programs.extend([runc_shim(&config.managed.containerd), "runc".into()]);
        if !config.external_cni {
            programs.extend(CNI_PLUGINS.map(|plugin| config.cni_plugins.join(plugin)));
        }
    }
    programs.iter().all(|program| find_program(program).is_some())
}
