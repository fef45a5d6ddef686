//! Namespaces for a test: it runs itself again inside them.

use std::path::{Path, PathBuf};
use std::process::Command;

use kubelet::config::RuntimeKind;
use offload::PathExt;

const INSIDE: &str = "SKIFF_TEST_INSIDE";
/// Set by `make test-full`, which runs each test on containerd too.
const FULL: &str = "SKIFF_TEST_FULL";
/// `builtin` or `containerd`: the only runtime to test.
const RUNTIME: &str = "SKIFF_TEST_RUNTIME";
/// The CRI socket of the runtime to test, in place of Skiff's own containerd.
const ENDPOINT: &str = "SKIFF_RUNTIME_ENDPOINT";
/// A shell command that runs that runtime inside each test's namespaces, with its state in `$DATA`.
const COMMAND: &str = "SKIFF_RUNTIME_COMMAND";
/// Parts of the names of tests that run once: they are about containerd itself, or start no runtime.
const ONLY_CONTAINERD: [&str; 4] =
    ["containerd", "a_hundred_layers", "removal_stops_at", "sub_path_mounts_resist"];
/// Parts of the names of further tests that never run on an external runtime.
const ONLY_MANAGED: [&str; 5] =
    ["dra::", "a_runtime_restart", "image_volumes_are_read_only", "pod_settings_take_effect", "are_isolated"];

/// Runs `body` inside fresh namespaces, on each selected runtime. `name` is the test's full name, as the test binary knows it.
pub fn isolated(name: &str, body: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        prepare();
        body();
        return;
    }
    require_root_and_runtime();
    let is_among = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
    let is_external =
        std::env::var_os(ENDPOINT).is_some() && !is_among(&ONLY_CONTAINERD) && !is_among(&ONLY_MANAGED);
    if is_external && std::env::var_os(COMMAND).is_none() {
        // A runtime that is already running must see the kubelet's mounts and network.
        return body();
    }
    let runtimes = match selected_runtime() {
        _ if is_external || is_among(&ONLY_CONTAINERD) => vec![RuntimeKind::Containerd],
        Some(runtime) => vec![runtime],
        None if std::env::var_os(FULL).is_some() => vec![RuntimeKind::Builtin, RuntimeKind::Containerd],
        None => vec![RuntimeKind::Builtin],
    };
    // Side by side, because the tests mostly wait.
    std::thread::scope(|scope| {
        for runtime in runtimes {
            scope.spawn(move || run_in_namespaces(name, runtime, is_external));
        }
    });
}

fn run_in_namespaces(name: &str, runtime: RuntimeKind, is_external: bool) {
    let mut unshare = command("unshare");
    if !is_external {
        unshare.env_remove(ENDPOINT);
    }
    let output = unshare
        .args(["--net", "--mount", "--pid", "--ipc", "--fork", "--mount-proc", "--kill-child"])
        .arg(std::env::current_exe().expect("a test binary knows itself"))
        .args(["--exact", name, "--nocapture", "--test-threads=1"])
        .env(INSIDE, "1")
        .env(RUNTIME, runtime.to_string())
        .output()
        .expect("unshare starts");
    let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        output.status.success() && log.contains("1 passed"),
        "{log}\nthe test failed on {runtime}: {}",
        output.status
    );
}

/// The runtime of `SKIFF_TEST_RUNTIME`, which is always set inside a test's namespaces.
pub fn selected_runtime() -> Option<RuntimeKind> {
    Some(clap::ValueEnum::from_str(&std::env::var(RUNTIME).ok()?, false).expect(RUNTIME))
}

/// The binary with the built-in runtime: `SKIFF_BINARY`, or the one that `make build` writes.
pub fn skiff_binary() -> PathBuf {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../out/bin/skiff");
    let binary = std::env::var_os("SKIFF_BINARY").map_or(built, PathBuf::from);
    binary.canonicalize().expect("this test needs out/bin/skiff; run `make build`")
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
    std::env::split_paths(&path).any(|directory| directory.join(program).is_regular_file())
}

/// Brings loopback up, and keeps the test's files out of the machine's `/run` and CNI directory.
fn prepare() {
    run("mount", &["--make-rprivate", "/"]);
    run("mount", &["-t", "tmpfs", "tmpfs", "/run"]);
    let cni_directory = host_setup::cni_config::STANDARD_CONFIG_DIR;
    std::fs::create_dir_all(cni_directory).expect("a mount point");
    run("mount", &["-t", "tmpfs", "tmpfs", cni_directory]);
    run("ip", &["link", "set", "lo", "up"]);
    let routes = command("ip").args(["route", "show", "default"]).output().expect("ip runs");
    assert!(routes.stdout.is_empty(), "a test must have no way out");
}

/// Starts the runtime of `SKIFF_RUNTIME_COMMAND`, if there is one, and returns the socket of `SKIFF_RUNTIME_ENDPOINT`.
pub fn external_runtime(data: &Path) -> Option<PathBuf> {
    let socket = kubelet::options::parse_socket(&std::env::var(ENDPOINT).ok()?).expect(ENDPOINT);
    if let Ok(line) = std::env::var(COMMAND) {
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
