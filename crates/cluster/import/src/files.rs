//! `skiff import --files`: copies a user's files from k3s's directories on this machine, without k3s's own.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use host::process::{Command, LinuxRunner, Runner as _};
use offload::{PathExt, fs};

use crate::machine::{K3S_REGISTRIES, Locations, Machine, SKIFF_REGISTRIES, UncopiedFiles};

/// Image archives may have gigabytes.
const COPY_TIMEOUT: std::time::Duration = std::time::Duration::from_hours(1);

/// Copies what Skiff lacks. It replaces nothing, so it can be repeated.
pub async fn copy(locations: &Locations<'_>) -> Result<()> {
    ensure!(
        locations.k3s_data_dir.is_directory(),
        "{} does not exist; pass k3s's data directory as --files=DIRECTORY",
        locations.k3s_data_dir.display()
    );
    data_dir::ownership::refuse_foreign(locations.skiff_data_dir)?;
    let machine = Machine::read(locations);
    if !machine.unreadable.is_empty() {
        bail!("nothing was copied: {}", machine.unreadable.join("; "));
    }

    if machine.lacks_registries {
        copy_entry(&locations.root.join(K3S_REGISTRIES), &locations.root.join(SKIFF_REGISTRIES)).await?;
    }
    for UncopiedFiles { directory, paths } in &machine.uncopied {
        for path in paths.iter().map(Path::new) {
            // These configure k3s's programs. The dry run says what to do with them.
            if directory.starts_with("agent/etc/") {
                println!("Skipped {}, which Skiff would not read.", escape(&path.to_string_lossy()));
                continue;
            }
            let name = path.file_name().context("a directory's entry has no name")?;
            copy_entry(path, &locations.skiff_data_dir.join(directory).join(name)).await?;
        }
    }
    Ok(())
}

/// Copies a file, link or directory with its owner and mode. An interrupted copy has a hidden name, which nothing reads.
async fn copy_entry(from: &Path, to: &Path) -> Result<()> {
    let failed = || format!("cannot copy {} to {}", from.display(), to.display());
    let directory = to.parent().with_context(failed)?;
    fs::create_dir_all(directory).with_context(failed)?;

    let partial = directory.join(".importing");
    if partial.lstat().is_ok() {
        host::files::remove::remove_tree(&partial).with_context(failed)?;
    }
    let command = Command::new("cp").args(["-a", "--"]).args([from, &partial]).timeout(COPY_TIMEOUT);
    LinuxRunner.run(&command).await.with_context(failed)?;
    fs::rename(&partial, to).with_context(failed)?;

    println!("Copied {}.", escape(&from.to_string_lossy()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_users_files_are_copied_and_none_is_replaced() {
        let root = tempfile::tempdir().expect("a directory");
        let root = root.path();
        let write = |path: &str, text: &str| {
            fs::create_dir_all(root.join(path).parent().expect("a parent")).expect("created");
            fs::write(root.join(path), text).expect("written");
        };
        for path in [
            "manifests/shop/web.yaml",
            "manifests/coredns.yaml",
            "manifests/both.yaml",
            "static/charts/own.tgz",
        ] {
            write(&format!("k3s/server/{path}"), "k3s");
        }
        write(K3S_REGISTRIES, "k3s");
        write("skiff/server/manifests/both.yaml", "skiff");

        let locations = Locations {
            root,
            k3s_data_dir: &root.join("k3s"),
            skiff_data_dir: &root.join("skiff"),
            skiff_config: &root.join("config.yaml"),
        };
        copy(&locations).await.expect("copied");

        let read = |path: &str| fs::read_to_string(root.join(path)).ok();
        for path in
            ["skiff/server/manifests/shop/web.yaml", "skiff/server/static/charts/own.tgz", SKIFF_REGISTRIES]
        {
            assert_eq!(read(path).as_deref(), Some("k3s"), "{path}");
        }
        assert_eq!(read("skiff/server/manifests/both.yaml").as_deref(), Some("skiff"));
        assert_eq!(read("skiff/server/manifests/coredns.yaml"), None);
    }
}
