//! A DNS daemon outlives its agent, so the next release must recognise it by its arguments.

use std::io::Read as _;
use std::process::Stdio;

use dns::daemon::is_daemon;
use host::process::Identity;

const ARGUMENTS: &str = include_str!("../../../../testing/e2e/fixtures/node-state/dns-daemon-arguments.txt");

#[test]
fn a_daemon_with_arguments_of_format_1_is_recognised() {
    let directory = tempfile::tempdir().expect("a directory");
    let arguments = ARGUMENTS.replace("/mnt/data", &directory.path().to_string_lossy());
    let arguments: Vec<&str> = arguments.lines().skip(1).collect();

    // The shell takes the command's name for that of a script, which waits for the end of its input.
    std::fs::write(directory.path().join(arguments[0]), "echo; read line").expect("a script");
    #[expect(clippy::disallowed_methods, reason = "the test needs a process with these arguments")]
    let mut shell = std::process::Command::new("sh");
    shell.args(&arguments).current_dir(&directory).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut daemon = shell.spawn().expect("started");
    daemon.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("it runs");

    let process = Identity::of(daemon.id() as i32).expect("it runs");
    assert!(is_daemon(&process, directory.path()));
    assert!(!is_daemon(&process, "/".as_ref()), "that of another data directory");
    daemon.wait().expect("it ends");
}
