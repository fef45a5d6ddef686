//! `skiff images`: lists, pulls, imports, removes and prunes the images of this machine's node, on any container runtime.

use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::image_name::with_tag;
use api_machinery::terminal::escape;
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use cri::messages::{AuthConfig, Image, ImageSpec, PullImageRequest};
use managed_runtime::archive::PAUSE_IMAGE;
use managed_runtime::choice::RuntimeChoice;
use node_files::paths::UPSTREAM_ROOT;
use offload::PathExt;
use small_code::StableSort;

use crate::images::archives::{ImageLoader, import_archive};
use crate::images::{gc, invalid_reference_reason, is_valid_reference};
use crate::shared::runtime::Runtime;

const MAX_PASSWORD_BYTES: u64 = 64 << 10;
const SHORT_ID_LENGTH: usize = 12;

/// The flags of `skiff images` that select this machine's runtime.
#[derive(Args, Clone, Debug)]
pub struct RuntimeFlags {
    /// The node's data directory; defaults to the configured one
    #[arg(long, short = 'd', global = true, env = "SKIFF_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Path of a CRI socket; defaults to the one that the node uses
    #[arg(long, global = true, value_name = "PATH")]
    pub socket: Option<PathBuf>,
}

/// The subcommands of `skiff images` that act on this machine.
#[derive(Subcommand, Clone, Debug)]
pub enum ImagesCommand {
    /// List the images; this is the default
    #[command(visible_alias = "ls")]
    List,
    /// Pull images, which every pod on the node may then use
    Pull {
        /// Image names
        #[arg(required = true)]
        images: Vec<String>,
        /// User name for the registry; the password is read from standard input
        #[arg(long)]
        username: Option<String>,
    },
    /// Import the images in archives
    Import {
        /// Docker or OCI tar archives, which may be compressed with gzip or zstd
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Remove images, each with all of its names
    #[command(visible_alias = "rm")]
    Remove {
        /// Image names or IDs
        #[arg(required = true)]
        images: Vec<String>,
    },
    /// Remove the pulled images that no container uses
    Prune {
        /// Also remove imported images, which cannot be pulled again
        #[arg(long)]
        all: bool,
    },
}

/// Runs the command. `configured_data_dir` finds this machine's data directory.
pub async fn run(
    flags: RuntimeFlags,
    command: ImagesCommand,
    configured_data_dir: fn() -> Result<PathBuf>,
) -> Result<()> {
    let socket = match (flags.socket, flags.data_dir) {
        (Some(socket), _) => socket,
        (None, Some(data_dir)) => find_socket(&[data_dir])?,
        // The second is the default of `skiff kubelet`.
        (None, None) => find_socket(&[configured_data_dir()?, UPSTREAM_ROOT.into()])?,
    };

    let runtime: &dyn Runtime = &cri::Client::new(&socket);
    let version = runtime.version().await.with_context(|| {
        format!(
            "cannot reach the container runtime at {}; run this as root on a running node",
            socket.display()
        )
    })?;

    match command {
        ImagesCommand::List => {
            let images = runtime.images().await.context("cannot list images")?;
            for line in render_table(&images).lines() {
                print_line(line)?;
            }
        }
        ImagesCommand::Pull { images, username } => {
            let auth = small_code::spawn_blocking(|| username.map(read_credentials).transpose()).await??;
            for name in images {
                pull_image(runtime, &name, auth.clone())
                    .await
                    .with_context(|| format!("cannot pull {name}"))?;
            }
        }
        ImagesCommand::Import { files } => {
            let loader = ImageLoader::detect(runtime, &version.runtime_name, &socket).await;
            for file in files {
                import_file(&loader, &file)
                    .await
                    .with_context(|| format!("cannot import {}", file.display()))?;
            }
        }
        ImagesCommand::Remove { images } => {
            for name in images {
                remove_image(runtime, &name).await.with_context(|| format!("cannot remove {name}"))?;
            }
        }
        ImagesCommand::Prune { all } => prune(runtime, all).await?,
    }
    Ok(())
}

/// The socket of the first of these data directories that has a node.
fn find_socket(data_dirs: &[PathBuf]) -> Result<PathBuf> {
    for data_dir in data_dirs {
        let data_dir = std::path::absolute(data_dir).context("--data-dir")?;
        if let Some(socket) = RuntimeChoice::read(&data_dir)?.socket(&data_dir) {
            return Ok(socket);
        }
    }
    bail!("no node has run in {}; pass its --data-dir, or the --socket of a runtime", data_dirs[0].display())
}

fn read_credentials(username: String) -> Result<AuthConfig> {
    let mut input = io::stdin().take(MAX_PASSWORD_BYTES + 1);
    let text = io::read_to_string(&mut input).context("cannot read the password from standard input")?;
    ensure!(input.limit() > 0, "the password is longer than {MAX_PASSWORD_BYTES} bytes");

    let password = text.trim_end_matches(['\r', '\n']).to_owned();
    ensure!(!password.is_empty(), "--username needs a password on standard input");
    Ok(AuthConfig { username, password, ..AuthConfig::default() })
}

async fn pull_image(runtime: &dyn Runtime, name: &str, auth: Option<AuthConfig>) -> Result<()> {
    ensure!(is_valid_reference(name), invalid_reference_reason(name));
    let name = with_tag(name);
    let image = ImageSpec { image: name.clone(), ..ImageSpec::default() };
    runtime.pull(PullImageRequest { image: Some(image), auth, sandbox_config: None }).await?;
    print_line(&format!("pulled {name}"))
}

async fn import_file(loader: &ImageLoader, file: &Path) -> Result<()> {
    let names = import_archive(loader, &file.real_path()?).await?;
    // ctr's output names images differently in each version.
    let imported = if names.is_empty() { file.display().to_string() } else { names.join(", ") };
    print_line(&format!("imported {imported}"))
}

async fn remove_image(runtime: &dyn Runtime, name: &str) -> Result<()> {
    let image = match runtime.image(name).await? {
        Some(image) => image,
        // Not every runtime resolves the shortened IDs of the list.
        None => {
            let mut images = runtime.images().await?.into_iter();
            images.find(|image| short_id(image) == name).context("the node has no such image")?
        }
    };
    ensure!(
        !image.repo_tags.iter().any(|tag| tag == PAUSE_IMAGE),
        "no pod can start without the sandbox image"
    );

    runtime.remove_image(&image.id).await?;
    print_line(&format!("removed {}", display_names(&image).join(", ")))
}

/// An image that cannot be removed does not keep the others, and fails the command at its end.
async fn prune(runtime: &dyn Runtime, includes_imported: bool) -> Result<()> {
    // Images first, so that one which is pulled for a new container meanwhile is not among them.
    let images = runtime.images().await.context("cannot list images")?;
    let used = gc::used_images(runtime).await.context("cannot list containers")?;
    let unused = images.iter().filter(|image| !gc::is_used(image, &used) && !gc::is_needed_by_node(image));

    let mut removed = 0;
    let mut kept = 0;
    let mut failures = Vec::new();
    for image in unused {
        if gc::is_imported(image) && !includes_imported {
            kept += 1;
            continue;
        }

        let names = display_names(image).join(", ");
        match runtime.remove_image(&image.id).await {
            Ok(()) => {
                removed += 1;
                print_line(&format!("removed {names}"))?;
            }
            Err(error) => failures.push(format!("cannot remove {names}: {error}")),
        }
    }

    ensure!(failures.is_empty(), failures.join("; "));
    if removed == 0 {
        print_line("no image was removed")?;
    }
    if kept > 0 {
        print_line(&format!("unused imported images that were kept: {kept}; --all removes them too"))?;
    }
    Ok(())
}

fn short_id(image: &Image) -> String {
    image.id.trim_start_matches("sha256:").chars().take(SHORT_ID_LENGTH).collect()
}

/// An image's tags, or else its digests, or else its ID.
fn display_names(image: &Image) -> &[String] {
    if !image.repo_tags.is_empty() {
        &image.repo_tags
    } else if !image.repo_digests.is_empty() {
        &image.repo_digests
    } else {
        std::slice::from_ref(&image.id)
    }
}

fn render_table(images: &[Image]) -> String {
    let mut rows = Vec::new();
    for image in images {
        let size = ByteSize(image.size).to_string();
        rows.extend(display_names(image).iter().map(|name| [name.clone(), short_id(image), size.clone()]));
    }

    rows.stable_sort();
    api_machinery::terminal::table(["NAME", "ID", "SIZE"], &rows)
}

/// A reader that stops early, such as `head`, is not an error.
fn print_line(line: &str) -> Result<()> {
    match writeln!(io::stdout(), "{}", escape(line)) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}
