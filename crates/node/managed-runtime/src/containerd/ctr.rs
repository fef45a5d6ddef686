//! containerd's own client, `ctr`.

use std::path::Path;

use host::process::Command;

/// `ctr images import`, from `file` or else from standard input.
pub fn ctr_import(socket: &Path, snapshotter: Option<&str>, file: Option<&Path>) -> Command {
    let mut command = Command::new("ctr").args(["--address".as_ref(), socket.as_os_str()]);
    command = command.args(["--namespace", "k8s.io", "images", "import"]);
    if let Some(snapshotter) = snapshotter {
        command = command.args(["--snapshotter", snapshotter]);
    }
    command.args([file.unwrap_or(Path::new("-")).as_os_str()])
}
