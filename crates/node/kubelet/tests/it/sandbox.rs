//! Namespaces for a test: it runs itself again inside them.

use std::path::{Path, PathBuf};
use std::process::Command;

const INSIDE: &str = "SKIFF_TEST_INSIDE";
/// The CRI socket of the runtime to test, in place of Skiff's own containerd.
const ENDPOINT: &str = "SKIFF_RUNTIME_ENDPOINT";
/// A shell command that runs that runtime inside each test's namespaces, with its state in `$DATA`.
const COMMAND: &str = "SKIFF_RUNTIME_COMMAND";
/// Parts of the names of tests that are about containerd itself. They always run Skiff's own.
const ABOUT_CONTAINERD: [&str; 5] = [
    "containerd",
    "dra::",
    "a_runtime_that_goes_away",
    "image_volumes_are_read_only",
    "pod_settings_take_effect",
];

/// Runs `body` inside fresh namespaces. `name` is the test's full name, as the test binary knows it.
pub fn isolated(name: &str, body: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        prepare();
        body();
        return;
    }
    require_root_and_runtime();
    let mut unshare = command("unshare");
    if ABOUT_CONTAINERD.iter().any(|part| name.contains(part)) {
        unshare.env_remove(ENDPOINT);
    } else if std::env::var_os(ENDPOINT).is_some() && std::env::var_os(COMMAND).is_none() {
        // A runtime that is already running must see the kubelet's mounts and network.
        return body();
    }
    let program = std::env::current_exe().expect("a test binary knows itself");
    let status = unshare
        .args(["--net", "--mount", "--pid", "--ipc", "--fork", "--mount-proc", "--kill-child"])
        .arg(program)
        .args(["--exact", name, "--nocapture", "--test-threads=1"])
        .env(INSIDE, "1")
        .status()
        .expect("unshare starts");
    assert!(status.success(), "inside its namespaces the test failed: {status}");
}

fn require_root_and_runtime() {
    let root = command("id").arg("-u").output().is_ok_and(|output| output.stdout == b"0\n");
    let missing: Vec<_> =
        ["containerd", "runc", "ctr", "unshare"].into_iter().filter(|name| !found(name)).collect();
    assert!(root, "this test needs root");
    assert!(missing.is_empty(), "this test needs {}; run `make setup`", missing.join(", "));
}

fn found(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

/// Brings loopback up, and keeps the test's files out of the machine's `/run`.
fn prepare() {
    run("mount", &["--make-rprivate", "/"]);
    run("mount", &["-t", "tmpfs", "tmpfs", "/run"]);
    run("ip", &["link", "set", "lo", "up"]);
    let routes = command("ip").args(["route", "show", "default"]).output().expect("ip runs");
    assert!(routes.stdout.is_empty(), "a test must have no way out");
}

/// Starts the runtime of `SKIFF_RUNTIME_COMMAND`, if there is one, and returns the socket of `SKIFF_RUNTIME_ENDPOINT`.
pub fn external_runtime(data: &Path) -> Option<PathBuf> {
    let socket = kubelet::options::parse_socket(&std::env::var(ENDPOINT).ok()?).expect(ENDPOINT);
    if let Ok(line) = std::env::var(COMMAND) {
        let directory = kubelet::network::STANDARD_CONFIG_DIR;
        std::fs::create_dir_all(directory).expect("a mount point");
        run("mount", &["-t", "tmpfs", "tmpfs", directory]);
        let started = command("setsid").args(["--fork", "sh", "-c", &line]).env("DATA", data).status();
        assert!(started.expect("setsid runs").success(), "{COMMAND}");
    }
    Some(socket)
}

/// Runs a program that must succeed.
pub fn run(program: &str, args: &[&str]) {
    let output = command(program).args(args).output().expect("the program starts");
    assert!(output.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[expect(clippy::disallowed_methods, reason = "the test's own scaffolding, not the product")]
pub fn command(program: &str) -> Command {
    Command::new(program)
}

/// A CNI configuration for a bridge that leads nowhere.
pub fn write_cni_config(directory: &Path, addresses: &Path) {
    let config = serde_json::json!({
        "cniVersion": "1.0.0",
        "name": "skiff",
        "plugins": [{
            "type": "bridge",
            "bridge": "skifftest0",
            "isGateway": true,
            "ipMasq": false,
            "ipam": {
                "type": "host-local",
                "dataDir": addresses,
                "ranges": [[{"subnet": "10.42.0.0/24"}]],
            },
        }],
    });
    std::fs::create_dir_all(directory).expect("a directory of ours");
    std::fs::write(directory.join("10-skiff.conflist"), config.to_string()).expect("a file of ours");
}

/// A data directory on a real disk, short enough for sockets.
pub fn data_dir() -> (tempfile::TempDir, PathBuf) {
    let dir =
        tempfile::Builder::new().prefix("skiff-k").tempdir_in("/var/tmp").expect("a temporary directory");
    let path = dir.path().to_owned();
    (dir, path)
}

/// A runtime with the features that the kubelet needs.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(future)
}
