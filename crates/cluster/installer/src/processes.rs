//! Finds and terminates the Skiff processes of a data directory.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use host::process::Identity;
use kubelet::config::RuntimeKind;
use managed_runtime::containerd::Layout;
use managed_runtime::lookup::is_pod_process;
use offload::PathExt;
use settings::command_line::Origin;
use settings::config_file;

/// Time between SIGTERM and SIGKILL.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const DATA_DIR: &str = "/var/lib/skiff";

/// Whether it is a Skiff process of this data directory, in this role if one is named.
pub fn is_skiff(process: &Identity, data_dir: &Path, role: &str) -> bool {
    let arguments = process.arguments();
    // The lock identifies a server or agent whatever its file is called, and wherever its settings come from.
    let own_role = arguments.iter().skip(1).find(|word| ["server", "agent"].contains(&word.as_str()));
    if own_role.is_some_and(|own| own == role) && holds_role_lock(process, data_dir, role) {
        return true;
    }

    let [program, command, rest @ ..] = arguments.as_slice() else { return false };
    if Path::new(program).file_name().is_none_or(|name| name != "skiff") {
        return false;
    }

    // The container runtime is stopped after its pods, and has no --data-dir to be recognized by.
    let in_role = if role.is_empty() {
        !matches!(command.as_str(), "uninstall" | "stop" | "runtime")
    } else {
        command == role
    };
    if !in_role {
        return false;
    }

    let configured = data_dir_of(rest)
        .or_else(|| configured_data_dir(process, command, rest))
        .unwrap_or_else(|| DATA_DIR.into());
    let process_dir = Path::new(&format!("/proc/{}/cwd", process.pid)).join(configured);
    match (process_dir.real_path(), data_dir.real_path()) {
        (Ok(theirs), Ok(ours)) => theirs == ours,
        _ => process_dir == data_dir,
    }
}

/// Whether the process has locked the role's directory, or has the lock that a server passes to its agent at the start.
fn holds_role_lock(process: &Identity, data_dir: &Path, role: &str) -> bool {
    let directory = data_dir.join(role);
    let locks = [file_id(&directory), file_id(&directory.join("agent.lock"))];
    let proc_dir = PathBuf::from(format!("/proc/{}", process.pid));
    // What cannot be read belongs to a process that has exited, or to another user.
    let Ok(descriptors) = offload::fs::read_dir(proc_dir.join("fdinfo")) else { return false };

    for descriptor in descriptors.flatten() {
        let is_locked =
            offload::fs::read_to_string(descriptor.path()).is_ok_and(|info| info.contains("\nlock:"));
        if is_locked
            && let Some(file) = file_id(&proc_dir.join("fd").join(descriptor.file_name()))
            && locks.contains(&Some(file))
        {
            return true;
        }
    }
    false
}

/// Whether it is a container's monitor, or containerd, a shim or runc of this data directory.
pub(crate) fn is_runtime_process(process: &Identity, data_dir: &Path) -> bool {
    if is_pod_process(RuntimeKind::Builtin, data_dir, process) {
        return true;
    }

    // k3s's containerd has other files in the same directory.
    let layout = Layout::under(data_dir);
    let is_own = |path: &Path| {
        path == layout.socket
            || path == layout.config_file()
            || path.starts_with(layout.directory.join("state"))
    };

    let is_runtime =
        program_name(process).is_some_and(|name| name.starts_with("containerd") || name == "runc");
    is_runtime && process.arguments().iter().map(Path::new).any(is_own)
}

/// The program of another distribution that runs a node on this machine.
pub(crate) fn find_other_node() -> Result<Option<String>> {
    let processes = host::process::all().context("cannot list processes")?;
    let mut names =
        processes.iter().filter(|process| shares_namespace(process, "net")).filter_map(program_name);
    Ok(names.find(|name| ["k3s", "kubelet", "kubelite"].contains(&name.as_str())))
}

/// Whether a process belongs to this one's user, and is in no container.
pub(crate) fn is_own_process(process: &Identity) -> bool {
    // In /proc, root also owns the files of a process that may not be dumped, but not its directory.
    let owner = |directory: String| offload::fs::metadata(directory).map(|found| found.uid()).ok();
    owner(format!("/proc/{}", process.pid)) == owner("/proc/self".to_owned())
        && shares_namespace(process, "pid")
        && shares_namespace(process, "user")
}

fn program_name(process: &Identity) -> Option<String> {
    Some(process.program()?.file_name()?.to_string_lossy().into_owned())
}

/// Whether it is in this process's namespace of that kind.
fn shares_namespace(process: &Identity, kind: &str) -> bool {
    file_id(Path::new(&format!("/proc/{}/ns/{kind}", process.pid)))
        == file_id(&Path::new("/proc/self/ns").join(kind))
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

fn file_id(path: &Path) -> Option<FileId> {
    let file = path.stat().ok()?;
    Some(FileId { device: file.dev(), inode: file.ino() })
}

/// The data directory that a server or agent has from its environment or its configuration file.
fn configured_data_dir(process: &Identity, command: &str, arguments: &[String]) -> Option<PathBuf> {
    if !["server", "agent"].contains(&command) {
        return None;
    }

    let origin = Origin::of_process(process.pid).ok()?;
    if let Some(directory) = origin.variable("SKIFF_DATA_DIR") {
        return Some(directory.into());
    }

    let file = path_flag_value(arguments, &["--config", "-c"])
        .or_else(|| origin.variable(config_file::VARIABLE).map(Into::into));
    let file = file.map(|file| origin.directory.join(file));
    match config_file::value(file.as_deref(), "data-dir") {
        Ok(directory) => directory.map(PathBuf::from),
        // Its directory is unknown, so it matches none.
        Err(_) => Some("/proc/unknown".into()),
    }
}

pub(crate) fn data_dir_of(arguments: &[String]) -> Option<PathBuf> {
    path_flag_value(arguments, &["--data-dir", "-d", "--root-dir"])
}

pub(crate) fn path_flag_value(arguments: &[String], flags: &[&str]) -> Option<PathBuf> {
    if let Some(pair) = arguments.windows(2).find(|pair| flags.contains(&pair[0].as_str())) {
        return Some(PathBuf::from(&pair[1]));
    }

    for argument in arguments {
        if let Some((flag, value)) = argument.split_once('=')
            && flags.contains(&flag)
        {
            return Some(value.into());
        }
    }
    None
}

/// Sends SIGTERM to the matching processes, and SIGKILL to those that outlast the timeout.
pub async fn terminate_all(matches: impl Fn(&Identity) -> bool) -> Result<()> {
    let own_pid = i32::try_from(std::process::id()).unwrap_or(0);
    let found: Vec<Identity> = host::process::all()
        .context("cannot list processes")?
        .into_iter()
        .filter(|process| process.pid != own_pid && matches(process))
        .collect();

    for process in &found {
        process.terminate().with_context(|| format!("cannot terminate process {}", process.pid))?;
    }

    for process in &found {
        if tokio::time::timeout(TERMINATION_TIMEOUT, process.exited()).await.is_err() {
            process.kill().with_context(|| format!("cannot kill process {}", process.pid))?;
            process.exited().await.with_context(|| format!("cannot watch process {}", process.pid))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_is_found_in_arguments() {
        let found = |text: &str| data_dir_of(&text.split(' ').map(str::to_owned).collect::<Vec<_>>());
        for text in ["--x --data-dir /d", "-d /d --y", "--data-dir=/d", "--node-ip 1.2.3.4 --root-dir /d"] {
            assert_eq!(found(text).as_deref(), Some(Path::new("/d")), "{text}");
        }
        assert_eq!(found("--node-name --data-dirs=/d"), None);
    }
}
