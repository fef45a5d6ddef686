//! Loads image archives into nodes. An archive is stored in the kubelet's image directory, so that the node imports it
//! again if its runtime's data is lost, and retries the pods that wait for it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use host::process::{LinuxRunner, Runner};

use crate::layout::{DATA_DIR, Layout, PROGRAM};
use crate::nodes;

const IMPORT_TIMEOUT: Duration = Duration::from_secs(600);

/// Imports an archive into every node that runs; a node that does not will when it starts.
pub async fn load(layout: &Layout, all_nodes: &[String], file: &Path) -> Result<()> {
    let name = archive_name(file)?;
    for node in all_nodes {
        let copy_path = copy_archive(layout, node, file, &format!("{name}.new"))?;
        if let Some(init) = nodes::init_process(layout, node)? {
            let inside = format!("{DATA_DIR}/agent/images/{name}.new");
            let socket = format!("{DATA_DIR}/agent/containerd/containerd.sock");
            // A node without this record may still run a version of Skiff that has no `skiff images`.
            let words = if layout.data_dir(node).join("agent/container-runtime.json").exists() {
                vec![PROGRAM, "images", "--data-dir", DATA_DIR, "import", &inside]
            } else {
                vec!["ctr", "--address", &socket, "--namespace", "k8s.io", "images", "import", &inside]
            };
            let command = host::machines::command_inside(init, words).timeout(IMPORT_TIMEOUT);
            if let Err(error) = LinuxRunner.run(&command).await {
                std::fs::remove_file(&copy_path)
                    .with_context(|| format!("cannot remove {}", copy_path.display()))?;
                return Err(error).with_context(|| format!("{node} cannot import {}", file.display()));
            }
        }
        let final_path = copy_path.with_file_name(&name);
        std::fs::rename(&copy_path, &final_path)
            .with_context(|| format!("cannot write {}", final_path.display()))?;
    }
    Ok(())
}

/// Puts an archive where a node that starts will find it.
pub fn stage_archive(layout: &Layout, node: &str, file: &Path) -> Result<()> {
    copy_archive(layout, node, file, &archive_name(file)?).map(drop)
}

fn archive_name(file: &Path) -> Result<String> {
    let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    if !name.ends_with(".tar") || !file.is_file() {
        bail!("{} is not an image archive (a file whose name ends in .tar)", file.display());
    }
    Ok(name.to_owned())
}

fn copy_archive(layout: &Layout, node: &str, file: &Path, name: &str) -> Result<PathBuf> {
    let directory = layout.data_dir(node).join("agent/images");
    std::fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let copy_path = directory.join(name);
    std::fs::copy(file, &copy_path)
        .with_context(|| format!("cannot copy {} to {}", file.display(), copy_path.display()))?;
    Ok(copy_path)
}
