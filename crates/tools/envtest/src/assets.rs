//! The directory for `KUBEBUILDER_ASSETS`: the scripts `etcd`, `kube-apiserver` and `kubectl`.

use std::fs::{DirBuilder, File};
use std::io::Read as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_machinery::shell::quote;
use offload::PathExt;
use sha2::{Digest as _, Sha256};

const LOCK_TIMEOUT: Duration = Duration::from_mins(1);

/// Only files that begin like this are ever replaced.
const HEADER: &str = "#!/bin/sh\n# Written by `skiff envtest`.\n";

struct Script {
    name: &'static str,
    text: String,
}

/// Writes the scripts, and returns their directory. `arguments` are further flags for the API server.
pub fn install(binary: &Path, arguments: &[String], directory: Option<&Path>) -> Result<PathBuf> {
    let scripts = scripts(binary, arguments)?;
    let directory = match directory {
        Some(directory) => std::path::absolute(directory).context("--directory")?,
        None => cache_directory()?.join(directory_name(&scripts)),
    };

    write_scripts(&directory, &scripts)
        .with_context(|| format!("cannot write the programs to {}", directory.display()))?;
    Ok(directory)
}

fn scripts(binary: &Path, arguments: &[String]) -> Result<[Script; 3]> {
    let skiff = quote_path(binary)?;
    let arguments: String = arguments.iter().map(|argument| format!(" {}", quote(argument))).collect();
    let kubectl = match find_kubectl() {
        Some(kubectl) => format!("exec {} \"$@\"", quote_path(&kubectl)?),
        // Few suites use it.
        None => "echo 'kubectl was not found in PATH; install it, and run skiff envtest again' >&2; exit 127"
            .to_owned(),
    };

    let commands = [
        ("etcd", format!("exec {skiff} envtest etcd \"$@\"")),
        ("kube-apiserver", format!("exec {skiff} kube-apiserver --envtest{arguments} \"$@\"")),
        ("kubectl", kubectl),
    ];
    Ok(commands.map(|(name, command)| Script { name, text: format!("{HEADER}{command}\n") }))
}

fn quote_path(path: &Path) -> Result<String> {
    let text = path.to_str().filter(|text| !text.contains(char::is_control));
    text.map(quote).with_context(|| format!("{path:?} cannot be named in a script; move the program"))
}

/// Skips these scripts themselves, since Makefiles often add `KUBEBUILDER_ASSETS` to `PATH`.
fn find_kubectl() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let directories = std::env::split_paths(&path).filter(|directory| directory.is_absolute());
    directories.map(|directory| directory.join("kubectl")).find(|file| {
        let is_program = file.stat().is_ok_and(|found| found.is_file() && found.mode() & 0o111 != 0);
        is_program && !is_own_script(file)
    })
}

fn is_own_script(path: &Path) -> bool {
    let mut start = [0; HEADER.len()];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    read.is_ok() && start == HEADER.as_bytes()
}

/// Other options give another directory. So suites with different options can run at once, and `go test`, which caches
/// results by the value of `KUBEBUILDER_ASSETS`, runs the tests again.
fn directory_name(scripts: &[Script]) -> String {
    let mut digest = Sha256::new();
    for script in scripts {
        digest.update(&script.text);
    }
    format!("{}-{}", env!("CARGO_PKG_VERSION"), &hex::encode(digest.finalize())[..12])
}

/// The user's cache directory, or else a temporary one: users in CI containers often have no home.
fn cache_directory() -> Result<PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let user = rustix::process::geteuid().as_raw();

    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    if let Some(cache) = cache {
        let directory = cache.join("skiff/envtest");
        // Under sudo, HOME may be that of another user, who could not remove root's files.
        let nearest = directory.ancestors().find_map(|ancestor| ancestor.stat().ok());
        if nearest.is_some_and(|found| found.uid() == user) {
            match create_private(&directory, user) {
                Ok(()) => return Ok(directory),
                Err(error) => tracing::warn!("{error:#}; using a temporary directory"),
            }
        }
    }

    let directory = std::path::absolute(std::env::temp_dir())?.join(format!("skiff-envtest-{user}"));
    create_private(&directory, user).context("pass a --directory")?;
    Ok(directory)
}

/// The scripts are executed, so no other user may be able to replace them.
fn create_private(directory: &Path, user: u32) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    let found = created.and_then(|()| directory.symlink_metadata());
    let found = found.with_context(|| format!("cannot create {}", directory.display()))?;
    ensure!(
        found.is_dir() && found.uid() == user && found.mode() & 0o022 == 0,
        "{} is not a directory that only you can write to",
        directory.display()
    );
    Ok(())
}

fn write_scripts(directory: &Path, scripts: &[Script]) -> Result<()> {
    host::files::create_dir_if_missing(directory, 0o755)?;
    // Parallel jobs run this command at once, and a script cannot be executed while another job has it open for writing.
    let _lock = host::files::lock::acquire_within(File::open(directory)?.into(), LOCK_TIMEOUT)?;

    for Script { name, .. } in scripts {
        let path = directory.join(name);
        ensure!(
            path.symlink_metadata().is_err() || is_own_script(&path),
            "it already has a {name} that is not Skiff's; remove that, or pass another --directory"
        );
    }

    for Script { name, text } in scripts {
        let path = directory.join(name);
        if !std::fs::read_to_string(&path).is_ok_and(|found| found == *text) {
            host::files::write_atomic(&path, text.as_bytes(), 0o755)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_skiffs_own_scripts_are_replaced() {
        let directory = tempfile::tempdir().expect("a directory");
        let install_from = |binary: &str| install(Path::new(binary), &[], Some(directory.path()));
        let read = |name| std::fs::read_to_string(directory.path().join(name)).expect(name);

        install_from("/old/skiff").expect("an empty directory");
        install_from("/new $dir/skiff").expect("the scripts are replaced");
        assert!(read("etcd").contains("exec '/new $dir/skiff' envtest etcd"));

        std::fs::write(directory.path().join("kube-apiserver"), "stock").expect("a file");
        let error = install_from("/third/skiff").expect_err("a foreign program");
        assert!(format!("{error:#}").contains("a kube-apiserver that is not Skiff's"), "{error:#}");
        assert_eq!(read("kube-apiserver"), "stock");
        assert!(!read("etcd").contains("third"));
    }

    #[test]
    fn a_directory_that_others_control_is_refused() {
        let parent = tempfile::tempdir().expect("a directory");
        let user = rustix::process::geteuid().as_raw();
        let directory = parent.path().join("own");
        create_private(&directory, user).expect("a new directory");
        assert!(create_private(&directory, user + 1).is_err());

        let link = parent.path().join("link");
        std::os::unix::fs::symlink(&directory, &link).expect("a link");
        assert!(create_private(&link, user).is_err());

        host::files::set_mode(&directory, 0o777).expect("a mode");
        assert!(create_private(&directory, user).is_err());
    }
}
