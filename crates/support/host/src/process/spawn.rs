//! Starting a program whose file may have just been written.

use std::io;
use std::time::Duration;

use tokio::process::{Child, Command};

/// Five seconds in all, which is also how long upstream's libcni waits for a busy plugin.
const BUSY_RETRIES: u32 = 100;
const BUSY_INTERVAL: Duration = Duration::from_millis(50);

/// Starts `command`, and returns once its program has been read from the disk.
///
/// Linux refuses to run a file that is open for writing ("Text file busy"). Closing the file does not rule that out: a child
/// that another thread has forked in the meantime keeps it open until it executes its own program. An installer may also be
/// copying the file into place. No event tells when they are done, so this polls.
#[expect(clippy::disallowed_methods, reason = "there is no event to wait for")]
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    offload::in_place(|| {
        for _ in 0..BUSY_RETRIES {
            match command.spawn() {
                Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                    std::thread::sleep(BUSY_INTERVAL);
                }
                outcome => return outcome,
            }
        }
        command.spawn()
    })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::path::{Path, PathBuf};
    use std::time::Duration;

    use crate::process::{Command, Daemon, LinuxRunner, Runner};

    /// Another process has `file` open for writing for a moment, like a child that has not executed its program yet.
    fn keep_busy(file: &Path) -> std::process::Child {
        let writable = File::options().create(true).append(true).open(file).expect("the file");
        #[expect(clippy::disallowed_methods, reason = "the child must inherit the file")]
        std::process::Command::new("sleep").arg("0.5").stdout(writable).spawn().expect("sleep starts")
    }

    fn write_script(directory: &tempfile::TempDir) -> PathBuf {
        let script = directory.path().join("script");
        crate::files::write_atomic(&script, b"#!/bin/sh\necho started\n", 0o755).expect("a script");
        script
    }

    #[tokio::test]
    async fn a_command_waits_for_its_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let script = write_script(&directory);
        let mut writer = keep_busy(&script);

        let output = LinuxRunner.run(&Command::new(script)).await;
        writer.wait().expect("sleep exits");
        assert_eq!(output.expect("it runs").stdout, b"started\n");
    }

    #[tokio::test]
    async fn a_daemon_waits_for_its_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let script = write_script(&directory);
        let log = directory.path().join("log");
        let mut writer = keep_busy(&script);

        let daemon = Daemon::new(script, &log).spawn();
        writer.wait().expect("sleep exits");
        daemon.expect("it starts").exited().await.expect("its exit is seen");
        assert_eq!(std::fs::read_to_string(log).expect("the log"), "started\n");
    }

    #[tokio::test]
    async fn a_monitor_waits_for_its_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let script = write_script(&directory);
        let mut writer = keep_busy(&script);

        let connection = crate::containers::spawn_monitor(&script, &[], directory.path(), &[]);
        writer.wait().expect("sleep exits");
        connection.expect("it starts");
    }

    #[tokio::test]
    async fn the_pause_program_waits_for_its_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("pause");
        crate::files::write_atomic(&file, crate::process::pause::PAUSE, 0o700).expect("the program");
        let mut writer = keep_busy(&file);

        let running = crate::process::pause::run_written(&file, "marker", "--ignored");
        let has_started = async {
            while !is_running(&file) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let early_exit = tokio::select! {
            outcome = running => Some(outcome),
            () = has_started => None,
        };
        writer.wait().expect("sleep exits");
        assert!(early_exit.is_none(), "{early_exit:?}");
    }

    fn is_running(program: &Path) -> bool {
        let processes = crate::process::all().expect("the processes");
        processes.iter().any(|process| {
            std::fs::read_link(format!("/proc/{}/exe", process.pid)).is_ok_and(|file| file == program)
        })
    }

    #[tokio::test]
    async fn a_file_that_stays_open_is_an_error() {
        let directory = tempfile::tempdir().expect("a directory");
        let script = write_script(&directory);
        let _writable = File::options().append(true).open(&script).expect("the file");

        let error = LinuxRunner.run(&Command::new(script)).await.expect_err("it cannot start");
        assert!(error.to_string().contains("Text file busy"), "{error}");
    }
}
