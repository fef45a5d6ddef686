//! The pause program that holds a sandbox's namespaces, built from `pause/pause.rs` together with this crate.
//! Packing it into an image is the kubelet's business.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use rustix::process::{Signal, set_parent_process_death_signal};

use crate::process::spawn::spawn;

/// A static executable for this machine's architecture, without any dependency on files.
pub const PAUSE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));

/// Writes the program to `file` and runs it with this name and argument, which it ignores. It is killed when the future is
/// dropped or this process exits.
pub async fn run_as(file: &Path, name: &str, argument: &str) -> io::Result<ExitStatus> {
    crate::files::write_atomic(file, PAUSE, 0o700)?;
    run_written(file, name, argument).await
}

#[expect(clippy::disallowed_methods, reason = "this is the place that starts programs")]
#[expect(unsafe_code, reason = "std offers no parent-death signal")]
pub(crate) async fn run_written(file: &Path, name: &str, argument: &str) -> io::Result<ExitStatus> {
    let mut command = tokio::process::Command::new(file);
    command.arg0(name).arg(argument).env_clear().current_dir("/").kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // SAFETY: prctl is async-signal-safe and accesses no memory of this process.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };

    // The signal comes when the parent thread exits, as tokio's threads do when they are idle. This one outlasts the child.
    let (started, child) = tokio::sync::oneshot::channel();
    let (_keep_thread, dropped) = std::sync::mpsc::channel::<Infallible>();
    let runtime = tokio::runtime::Handle::current();
    std::thread::Builder::new().spawn(move || {
        let _entered = runtime.enter();
        if started.send(spawn(&mut command)).is_ok() {
            let Err(_) = dropped.recv();
        }
    })?;
    child.await.map_err(io::Error::other)??.wait().await
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use super::*;
    use crate::process::{Daemon, Identity};

    fn written(dir: &tempfile::TempDir) -> std::path::PathBuf {
        let path = dir.path().join("pause");
        std::fs::write(&path, PAUSE).expect("the directory is ours");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("the file is ours");
        path
    }

    #[test]
    fn it_is_small_and_static() {
        assert_eq!(&PAUSE[..4], b"\x7fELF");
        assert!(PAUSE.len() < 16 << 10, "{} bytes", PAUSE.len());
        assert!(!PAUSE.windows(8).any(|window| window == b"ld-linux"), "needs no loader");
    }

    #[tokio::test]
    async fn it_runs_until_signalled() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let daemon = Daemon::new(written(&dir), dir.path().join("log"));
        let process = daemon.spawn().expect("a static program starts anywhere");
        let identity = Identity::of(process.pid).expect("it has just been started");
        let early = tokio::time::timeout(Duration::from_millis(50), identity.exited()).await;
        assert!(early.is_err(), "it must hold the sandbox until it is signalled");
        identity.terminate().expect("it is our own child");
        let exited = tokio::time::timeout(Duration::from_secs(10), identity.exited()).await;
        exited.expect("SIGTERM ends it").expect("it can be waited for");
    }
}
