//! Runs a test again in namespaces of its own, on a tmpfs. Its mounts and daemons go with it, and it has no route out.

use std::path::Path;

use host::process::{Command, LinuxRunner, Runner as _};
use image_store::Store;

const DIRECTORY_VARIABLE: &str = "SKIFF_IMAGE_TEST_DIRECTORY";

pub fn isolated(test: impl Future<Output = ()>) {
    isolated_with(&[], test);
}

/// `wrapper` follows the options of `unshare`.
pub fn isolated_with<F: Future<Output = ()>>(wrapper: &[&str], test: F) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    if let Ok(directory) = std::env::var(DIRECTORY_VARIABLE) {
        runtime.block_on(shell(&format!("ip link set lo up; mount -t tmpfs test '{directory}'")));
        std::env::set_current_dir(directory).unwrap();
        return runtime.block_on(test);
    }
    let name = std::any::type_name::<F>().trim_start_matches("it::").trim_end_matches("::{{closure}}");
    let directory = tempfile::tempdir().unwrap();
    let command = Command::new("env")
        .args(["-i", &format!("PATH={}", std::env::var("PATH").unwrap())])
        .args([format!("{DIRECTORY_VARIABLE}={}", directory.path().display())])
        .args(["unshare", "--mount-proc", "--net", "--pid", "--kill-child"])
        .args(wrapper)
        .args([std::env::current_exe().unwrap()])
        .args(["--exact", name])
        .timeout(test_support::TIMEOUT);
    let output = runtime.block_on(LinuxRunner.output(&command)).unwrap();
    let report = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.success() && report.contains(" 1 passed"), "{report}");
}

/// The trimmed output of a script that must succeed.
pub async fn shell(script: &str) -> String {
    let output = host::process::run("bash", &["-ec", &format!("umask 022; {script}")]).await;
    String::from_utf8(output.unwrap_or_else(|error| panic!("{script}: {error}")).stdout)
        .unwrap()
        .trim()
        .to_owned()
}

pub fn open_store() -> Store {
    Store::open(Path::new("store"), None).unwrap()
}

pub fn open_store_with(registries: &str) -> Store {
    std::fs::write("registries.yaml", registries).unwrap();
    Store::open(Path::new("store"), Some(Path::new("registries.yaml"))).unwrap()
}

/// The names of all layers, images and downloads.
pub async fn stored_files() -> String {
    shell("find store -mindepth 2 -maxdepth 2").await
}

/// Runs a script in an overlay mount of an image.
pub async fn in_image(store: &Store, name: &str, script: &str) -> String {
    let image = store.acquire(name).unwrap();
    let lower = std::env::join_paths(image.layers.directories()).unwrap();
    let xattrs = if Store::uses_user_xattrs() { ",userxattr" } else { "" };
    let mount = format!("mount -t overlay image -o lowerdir={}:empty{xattrs} merged", lower.display());
    shell(&format!("mkdir -p empty merged; {mount}; (cd merged; {script}); umount merged")).await
}

#[track_caller]
pub fn assert_fails<T: std::fmt::Debug>(result: Result<T, impl std::fmt::Display>, phrase: &str) {
    let message = result.expect_err(phrase).to_string();
    assert!(message.contains(phrase), "expected {phrase:?} in: {message}");
}
