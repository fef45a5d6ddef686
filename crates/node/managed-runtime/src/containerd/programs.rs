//! The programs that containerd needs to run a pod.

use std::path::{Path, PathBuf};

use host::system::access::{find_program, is_executable};
use offload::PathExt;

/// The shim that runs runc and runtimes like it.
pub const RUNC_SHIM: &str = "containerd-shim-runc-v2";

/// The shim that `containerd` starts. It also looks beside its own file.
pub fn runc_shim(containerd: &Path) -> PathBuf {
    let file = find_program(containerd).and_then(|file| file.real_path().ok());
    let beside = file.map(|file| file.with_file_name(RUNC_SHIM)).filter(|shim| is_executable(shim));
    beside.unwrap_or_else(|| RUNC_SHIM.into())
}
