//! Imports the images of an archive in a file or a FIFO, and an image from the files of some of its layers.

use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use offload::PathExt;
use offload::fs::File;
use small_code::spawn_blocking;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::archive::read_images;
use crate::catalog::{Catalog, Layers};
use crate::downloads::open_for_update;
use crate::error::{AtPath, Error, Result, invalid_data};
use crate::layer_builder::LayerBuilder;
use crate::manifest::ImageConfig;
use crate::reference::Reference;

/// `docker save` is silent while it prepares a large image.
const PIPE_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the images' names, and the IDs of those that have none. With `only`, all other images are left out.
pub async fn import_archive(
    path: &Path,
    only: Option<&Reference>,
    catalog: &Catalog,
    builder: &LayerBuilder,
) -> Result<Vec<String>> {
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();
    let mut input = open_input(path, &cancel).at_path(path)?;

    let spool_path = catalog.layout.downloads.join(catalog.allocate_number().to_string());
    let spool = open_for_update(&spool_path)?;
    // Without a name, its space is released however the import ends.
    host::files::remove::remove_tree(&spool_path).at_path(&spool_path)?;

    let default_repository = format!("import-{}", Clock::system().now().strftime("%Y-%m-%d"));
    let images =
        spawn_blocking(move || read_images(&mut input, spool, &default_repository, &cancel)).await??;

    let mut names = Vec::new();
    for image in images {
        if only.is_some_and(|wanted| image.names.iter().all(|name| name.to_string() != wanted.to_string())) {
            continue;
        }

        let mut layers = Layers::default();
        for (id, content) in image.config.layers.iter().zip(image.layers) {
            builder.push_layer(&mut layers, id, Box::new(content), None).await?;
        }

        if image.names.is_empty() {
            names.push(image.config.id.to_string());
        }
        names.extend(image.names.iter().map(ToString::to_string));
        builder.commit_image(image.config, layers, image.names).await?;
    }
    Ok(names)
}

/// A layer without a file must be in the store. The caller does not have to prove that it has the content of that one, so this
/// is only for administrators.
pub async fn import_layers(
    config: ImageConfig,
    files: Vec<Option<PathBuf>>,
    names: Vec<Reference>,
    catalog: &Arc<Catalog>,
    builder: &LayerBuilder,
) -> Result<()> {
    config.check_layer_count(files.len())?;

    let mut layers = Layers::default();
    for (id, file) in config.layers.iter().zip(files) {
        if let Some(path) = file {
            let blob = File::open(&path).at_path(&path)?;
            builder.push_layer(&mut layers, id, Box::new(blob), None).await?;
        } else {
            let held = catalog.hold_layer(&id.chain_id);
            layers.bottom_up.push(held.ok_or_else(|| Error::MissingLayer(id.diff_id.to_string()))?);
        }
    }
    builder.commit_image(config, layers, names).await.map(drop)
}

fn open_input(path: &Path, cancel: &CancellationToken) -> io::Result<Box<dyn Read + Send>> {
    if !path.is_absolute() {
        return Err(invalid_data("the path must be absolute"));
    }

    let file_type = path.stat()?.file_type();
    if file_type.is_file() {
        return Ok(Box::new(File::open(path)?));
    }
    if !file_type.is_fifo() {
        return Err(invalid_data("not a regular file or a FIFO"));
    }
    let pipe = pipe::OpenOptions::new().open_receiver(path)?;
    Ok(Box::new(PipeReader { pipe, runtime: Handle::current(), cancel: cancel.clone() }))
}

/// Reads a FIFO on a blocking thread, which a writer that never comes cannot hold forever.
struct PipeReader {
    pipe: pipe::Receiver,
    runtime: Handle,
    cancel: CancellationToken,
}

impl Read for PipeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = self.cancel.cancelled() => Err(io::Error::other("cancelled")),
                count = tokio::time::timeout(PIPE_TIMEOUT, self.pipe.read(buffer)) => count?,
            }
        })
    }
}
