//! Loads images into nodes. An archive is stored in the kubelet's image directory, so that the node imports it again if
//! its runtime's data is lost, and retries the pods that wait for it. All nodes have hard links to one copy.

use std::fs::File;
use std::io::{IsTerminal, Seek};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use api_machinery::image_name::with_tag;
use api_machinery::terminal::escape;
use host::process::{Command, LinuxRunner, Runner};
use image_store::compression::Compression;
use kubelet::node_runtime::read_archive_names;
use offload::PathExt;
use small_code::CollectBTree;

use crate::images::archives::{IMAGES_DIR, Index, images_directory};
use crate::images::{self, IMPORT_TIMEOUT};
use crate::layout::{DATA_DIR, Layout, PROGRAM};
use crate::owner::process;
use crate::{nodes, progress};

/// The kubelet ignores a file with this name.
const INCOMING: &str = "incoming.new";
const ARCHIVE_SUFFIXES: [&str; 5] = [".tar", ".tar.gz", ".tgz", ".tar.zst", ".tzst"];

/// An open image archive.
pub struct Archive {
    /// What the user called it.
    source: String,
    file: File,
}

impl Archive {
    /// Opens a file, reads standard input for `-`, or exports an image from Docker or Podman. Call it outside the
    /// cluster's user namespace, in which Podman would look for root's images.
    pub fn open(source: &str, scratch_directory: &Path) -> Result<Self> {
        let path = Path::new(source);
        let file = if path.is_regular_file() {
            File::open(path).with_context(|| format!("cannot read {source}"))?
        } else {
            let mut copy =
                tempfile::tempfile_in(scratch_directory).context("cannot create a temporary file")?;
            copy_source(source, &mut copy)?;
            copy.rewind()?;
            copy
        };

        let source = if source == "-" { "standard input" } else { source }.to_owned();
        ensure!(
            has_archive_signature(&file)?,
            "{source} is not an image archive; use the output of `docker save`, plain or compressed with gzip or zstd"
        );
        Ok(Self { source, file })
    }
}

/// Whether the file begins like a tar archive, gzip, zstd, or a skippable frame of zstd.
fn has_archive_signature(file: &File) -> std::io::Result<bool> {
    // A tar header has "ustar" at offset 257.
    let mut start = [0; 262];
    let length = file.read_at(&mut start, 0)?;
    Ok(Compression::of(&start).is_some() || start[..length].ends_with(b"ustar"))
}

/// Whether it could name an image in Docker or Podman, as opposed to a file.
pub fn is_image_name(source: &str) -> bool {
    source.starts_with(|first: char| first.is_ascii_alphanumeric())
        && !ARCHIVE_SUFFIXES.iter().any(|suffix| source.ends_with(suffix))
}

fn copy_source(source: &str, copy: &mut File) -> Result<()> {
    if source == "-" {
        ensure!(
            !std::io::stdin().is_terminal(),
            "pipe an archive into this command, as from `docker save IMAGE`"
        );
        progress::note("reading standard input ...");
        return std::io::copy(&mut std::io::stdin(), copy).map(drop).context("cannot store standard input");
    }

    // Only a pipe. A directory is not an error, since projects often have one with their image's name.
    if Path::new(source).stat().is_ok_and(|found| found.file_type().is_fifo()) {
        return std::io::copy(&mut File::open(source)?, copy)
            .map(drop)
            .with_context(|| format!("cannot store {source}"));
    }

    ensure!(is_image_name(source), "{source} is not an image archive: there is no such file");
    export_image(source, copy)
}

fn export_image(source: &str, copy: &mut File) -> Result<()> {
    // Without a tag, Docker would export every tag of the repository.
    let image = with_tag(source);
    let engine = process::new_runtime()?.block_on(find_engine(&image))?;

    progress::note(&format!("exporting {image} from {engine} ..."));
    let save = Command::new(engine).args(["save", &image]);
    let is_saved =
        process::run_in_child(copy, || Err(host::process::machines::become_command(&save).into()))?;
    ensure!(is_saved, "`{engine} save {image}` failed");
    Ok(())
}

async fn find_engine(image: &str) -> Result<&'static str> {
    let mut reasons = Vec::new();
    for engine in ["docker", "podman"] {
        if host::system::access::find_program(engine).is_none() {
            reasons.push(format!("{engine} is not installed"));
            continue;
        }
        match host::process::run(engine, &["image", "inspect", image]).await {
            Ok(_) => return Ok(engine),
            Err(error) => reasons.push(error.to_string()),
        }
    }
    bail!(
        "found no file or image {image}; build or pull it first, or name an archive\n{}",
        reasons.join("\n")
    )
}

/// Imports an archive into every node that runs; a node that does not will when it starts.
pub async fn load(layout: &Layout, archive: Archive) -> Result<()> {
    let nodes = layout.nodes()?;
    let activity = format!(
        "loading {} ({} MB) into {layout}",
        archive.source,
        archive.file.metadata()?.len().div_ceil(1_000_000)
    );

    let outcome = progress::step(&activity, import_and_store(layout, &nodes, archive)).await;
    remove_incoming(layout, &nodes)?;
    outcome
}

fn remove_incoming(layout: &Layout, nodes: &[String]) -> Result<()> {
    for node in nodes {
        host::files::remove::remove_tree(&images_directory(layout, node).join(INCOMING))
            .context("cannot remove a temporary archive")?;
    }
    Ok(())
}

async fn import_and_store(layout: &Layout, nodes: &[String], archive: Archive) -> Result<()> {
    let Archive { source, mut file } = archive;
    remove_incoming(layout, nodes)?;
    let directories: Vec<PathBuf> = nodes.iter().map(|node| images_directory(layout, node)).collect();
    for directory in &directories {
        std::fs::create_dir_all(directory)?;
    }

    let (first, others) = directories.split_first().context("the cluster has no nodes")?;
    let mut copy = File::create_new(first.join(INCOMING))?;
    let copied = small_code::spawn_blocking(move || std::io::copy(&mut file, &mut copy)).await?;
    copied.with_context(|| format!("cannot copy {source} to {}", first.display()))?;
    for directory in others {
        std::fs::hard_link(first.join(INCOMING), directory.join(INCOMING))?;
    }

    // Importing it directly finds a damaged archive before that replaces a good one.
    let imports = futures::future::try_join_all(nodes.iter().map(|node| import(layout, node))).await;
    let failed = || format!("cannot load {source} into {layout}");
    let names = match imports.with_context(failed)?.into_iter().flatten().next() {
        Some(reported) => reported.split(", ").map(str::to_owned).collect_btree(),
        None => {
            let incoming = first.join(INCOMING);
            small_code::spawn_blocking(move || read_archive_names(&incoming)).await?.with_context(failed)?
        }
    };
    let listed = if names.is_empty() { source.clone() } else { Vec::from_iter(names.clone()).join(", ") };

    let mut index = Index::read(layout)?;
    let stored = index.next_file_name();
    for directory in &directories {
        std::fs::rename(directory.join(INCOMING), directory.join(&stored))
            .with_context(|| format!("cannot write to {}", directory.display()))?;
    }
    index.add(stored.clone(), names);
    index.save(layout)?;

    // A kubelet may still be busy with an older archive, which takes the tag back until this one follows.
    let running = nodes::list_running(layout)?;
    for node in &running {
        images::wait_for_import(layout, node, &stored).await.with_context(failed)?;
        images::remove_replaced(layout, node, &index).await?;
    }
    report(layout, &listed, running.len(), nodes.len());
    Ok(())
}

fn report(layout: &Layout, names: &str, running_count: usize, node_count: usize) {
    if running_count == 0 {
        progress::note(&format!(
            "stored {names}; the nodes of {layout} are not running, and import it when they start"
        ));
    } else {
        // Scripts read the names from this line.
        println!("loaded {}", escape(names));
        let rest = if running_count < node_count { "; the others import it when they start" } else { "" };
        progress::note(&format!("{running_count} of {node_count} nodes of {layout} have it{rest}"));
    }

    if names.split(", ").any(|name| name.ends_with(":latest")) {
        progress::note(
            "note: pods pull a :latest image again unless they have imagePullPolicy: IfNotPresent",
        );
    }
}

/// Returns the names of the images, if the node runs and its runtime reports them.
async fn import(layout: &Layout, node: &str) -> Result<Option<String>> {
    let Some(init) = nodes::init_process(layout, node)? else { return Ok(None) };
    let inside = format!("{DATA_DIR}/{IMAGES_DIR}/{INCOMING}");
    let words = [PROGRAM, "images", "--data-dir", DATA_DIR, "import", &inside];

    let output = LinuxRunner
        .output(&host::process::machines::command_inside(init, words).timeout(IMPORT_TIMEOUT))
        .await?;
    if !output.success() {
        let message = process::failure_message(&String::from_utf8_lossy(&output.stderr));
        bail!("{node}: {}", message.replace(&inside, "the archive"));
    }

    let printed = String::from_utf8_lossy(&output.stdout);
    Ok(printed.trim().strip_prefix("imported ").filter(|names| *names != inside).map(str::to_owned))
}
