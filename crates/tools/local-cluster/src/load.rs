//! Loads images into nodes. An archive is stored in the kubelet's image directory, so that the node imports it again if
//! its runtime's data is lost, and retries the pods that wait for it. All nodes have hard links to one copy.

use std::fs::File;
use std::io::{IsTerminal, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api_machinery::terminal::escape;
use host::process::{Command, LinuxRunner, Runner};
use sha2::{Digest, Sha256};

use crate::layout::{DATA_DIR, Layout, PROGRAM};
use crate::{nodes, process, progress};

const IMPORT_TIMEOUT: Duration = Duration::from_secs(600);
const IMAGES_DIR: &str = "agent/images";
/// The kubelet ignores a file with this name.
const INCOMING: &str = "incoming.new";
/// Stored archives are `PREFIX-NUMBER-KEY.tar`. The kubelet imports them in order, so a tag ends up on its newest image.
const STORED_PREFIX: &str = "zz-loaded-";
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
        let file = if path.is_file() {
            File::open(path).with_context(|| format!("cannot read {source}"))?
        } else {
            let mut copy =
                tempfile::tempfile_in(scratch_directory).context("cannot create a temporary file")?;
            receive(source, &mut copy)?;
            copy.rewind()?;
            copy
        };
        let source = if source == "-" { "standard input" } else { source }.to_owned();
        let mut start = [0; 262];
        let length = file.read_at(&mut start, 0)?;
        let is_compressed =
            matches!(start, [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [_, 0x2a, 0x4d, 0x18, ..]);
        ensure!(
            is_compressed || start[..length].ends_with(b"ustar"),
            "{source} is not an image archive; use the output of `docker save`, plain or compressed with gzip or zstd"
        );
        Ok(Self { source, file })
    }
}

/// Whether it could name an image in Docker or Podman, as opposed to a file.
pub fn is_image_name(source: &str) -> bool {
    source.starts_with(|first: char| first.is_ascii_alphanumeric())
        && !ARCHIVE_SUFFIXES.iter().any(|suffix| source.ends_with(suffix))
}

fn receive(source: &str, copy: &mut File) -> Result<()> {
    if source == "-" {
        ensure!(
            !std::io::stdin().is_terminal(),
            "pipe an archive into this command, as from `docker save IMAGE`"
        );
        progress::note("reading standard input ...");
        return std::io::copy(&mut std::io::stdin(), copy).map(drop).context("cannot store standard input");
    }
    // A pipe. A directory is not meant: projects often have one with their image's name.
    if Path::new(source)
        .metadata()
        .is_ok_and(|found| std::os::unix::fs::FileTypeExt::is_fifo(&found.file_type()))
    {
        return std::io::copy(&mut File::open(source)?, copy)
            .map(drop)
            .with_context(|| format!("cannot store {source}"));
    }
    ensure!(is_image_name(source), "{source} is not an image archive: there is no such file");
    // Without a tag, Docker would export every tag of the repository.
    let has_tag = source.rsplit('/').next().is_some_and(|last| last.contains(':'));
    let image = if has_tag { source.to_owned() } else { format!("{source}:latest") };
    let engine = process::new_runtime()?.block_on(find_engine(&image))?;
    progress::note(&format!("exporting {image} from {engine} ..."));
    let save = Command::new(engine).args(["save", &image]);
    let is_saved = process::run_in_child(copy, || Err(host::machines::become_command(&save).into()))?;
    ensure!(is_saved, "`{engine} save {image}` failed");
    Ok(())
}

async fn find_engine(image: &str) -> Result<&'static str> {
    let mut reasons = Vec::new();
    for engine in ["docker", "podman"] {
        if host::access::find_program(engine).is_none() {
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
    let activity =
        format!("loading {} ({} MB)", archive.source, archive.file.metadata()?.len().div_ceil(1_000_000));
    let outcome = progress::step(&activity, import_and_store(layout, &nodes, archive)).await;
    remove_incoming(layout, &nodes)?;
    outcome
}

fn images_directory(layout: &Layout, node: &str) -> PathBuf {
    layout.data_dir(node).join(IMAGES_DIR)
}

fn remove_incoming(layout: &Layout, nodes: &[String]) -> Result<()> {
    let remove = |node: &String| host::remove::remove_tree(&images_directory(layout, node).join(INCOMING));
    nodes.iter().try_for_each(remove).context("cannot remove a temporary archive")
}

async fn import_and_store(layout: &Layout, nodes: &[String], archive: Archive) -> Result<()> {
    let Archive { source, mut file } = archive;
    remove_incoming(layout, nodes)?;
    let directories: Vec<PathBuf> = nodes.iter().map(|node| images_directory(layout, node)).collect();
    directories.iter().try_for_each(std::fs::create_dir_all)?;
    let (first, others) = directories.split_first().context("the cluster has no nodes")?;
    let mut copy = File::create_new(first.join(INCOMING))?;
    let copied = small_code::spawn_blocking(move || std::io::copy(&mut file, &mut copy)).await?;
    copied.with_context(|| format!("cannot copy {source} to {}", first.display()))?;
    for directory in others {
        std::fs::hard_link(first.join(INCOMING), directory.join(INCOMING))?;
    }
    let imports = futures::future::try_join_all(nodes.iter().map(|node| import(layout, node))).await;
    let names = imports.with_context(|| format!("cannot load {source}"))?.into_iter().flatten().next();
    // Without the images' names, two archives from pipes cannot be told to be versions of each other.
    let key = names.as_ref().or(Path::new(&source).is_file().then_some(&source));
    for directory in &directories {
        store(directory, key.map(String::as_str))
            .with_context(|| format!("cannot write to {}", directory.display()))?;
    }
    let Some(names) = names else { return Ok(()) };
    println!("loaded {}", escape(&names));
    if names.split(", ").any(|name| name.ends_with(":latest")) {
        progress::note(
            "note: pods pull a :latest image again unless they have imagePullPolicy: IfNotPresent",
        );
    }
    Ok(())
}

/// Returns the names of the images, if the node runs and its runtime reports them.
async fn import(layout: &Layout, node: &str) -> Result<Option<String>> {
    let Some(init) = nodes::init_process(layout, node)? else { return Ok(None) };
    let inside = format!("{DATA_DIR}/{IMAGES_DIR}/{INCOMING}");
    let socket = format!("{DATA_DIR}/agent/containerd/containerd.sock");
    // A node without this record may still run a version of Skiff that has no `skiff images`.
    let words = if layout.data_dir(node).join("agent/container-runtime.json").exists() {
        vec![PROGRAM, "images", "--data-dir", DATA_DIR, "import", &inside]
    } else {
        vec!["ctr", "--address", &socket, "--namespace", "k8s.io", "images", "import", &inside]
    };
    let output =
        LinuxRunner.output(&host::machines::command_inside(init, words).timeout(IMPORT_TIMEOUT)).await?;
    if !output.success() {
        let message = process::failure_message(&String::from_utf8_lossy(&output.stderr));
        bail!("{node}: {}", message.replace(&inside, "the archive"));
    }
    let printed = String::from_utf8_lossy(&output.stdout);
    Ok(printed.trim().strip_prefix("imported ").filter(|names| *names != inside).map(str::to_owned))
}

fn list_files(directory: &Path) -> std::io::Result<Vec<String>> {
    std::fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Keeps the incoming archive in place of earlier ones with the same `key`.
fn store(directory: &Path, key: Option<&str>) -> std::io::Result<()> {
    let earlier = list_files(directory)?;
    let number_of =
        |name: &String| name.strip_prefix(STORED_PREFIX)?.split(['-', '.']).next()?.parse::<u32>().ok();
    let number = earlier.iter().filter_map(number_of).max().unwrap_or(0).saturating_add(1);
    let ending = key.map_or_else(|| ".tar".to_owned(), |key| format!("-{:.16x}.tar", Sha256::digest(key)));
    std::fs::rename(directory.join(INCOMING), directory.join(format!("{STORED_PREFIX}{number:06}{ending}")))?;
    let mut replaced = earlier.iter().filter(|name| key.is_some() && name.ends_with(&ending));
    replaced.try_for_each(|name| std::fs::remove_file(directory.join(name)))
}

/// Gives a new node the archives that another one has.
pub fn share_archives(layout: &Layout, from: &str, to: &str) -> Result<()> {
    let source = images_directory(layout, from);
    let target = images_directory(layout, to);
    std::fs::create_dir_all(&source)?;
    std::fs::create_dir_all(&target)?;
    for name in list_files(&source)? {
        std::fs::hard_link(source.join(&name), target.join(&name))
            .with_context(|| format!("cannot give {name} to {to}"))?;
    }
    Ok(())
}
