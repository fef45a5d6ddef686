//! The archive that is pushed. It is read once, and verified once for each architecture among the nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_machinery::entropy::Entropy;
use kubelet::image_push::{SourceArchive, SourceError, SourceImages};
use offload::fs::File;
use small_code::spawn_blocking;
use tokio::sync::Mutex;

type Selected = Result<Arc<SourceImages>, Arc<SourceError>>;

struct Contents {
    archive: SourceArchive,
    /// A failure is kept too, or each node would have the archive verified again.
    by_architecture: BTreeMap<String, Selected>,
}

pub struct Source(Arc<Mutex<Contents>>);

impl Source {
    /// `-` is standard input.
    pub async fn read(path: PathBuf) -> Result<Source> {
        let failed = format!("cannot read {}", path.display());
        let reading = spawn_blocking(move || -> Result<SourceArchive> {
            let spool = std::env::temp_dir().join(format!("skiff-push-{}", Entropy::from_os().uuid()));
            if path.as_os_str() == "-" {
                return Ok(SourceArchive::read(&mut std::io::stdin(), &spool)?);
            }
            Ok(SourceArchive::read(&mut File::open(&path)?, &spool)?)
        });

        let archive = reading.await?.context(failed)?;
        Ok(Source(Arc::new(Mutex::new(Contents { archive, by_architecture: BTreeMap::new() }))))
    }

    pub async fn images_for(&self, architecture: String) -> Result<Arc<SourceImages>> {
        let mut contents = self.0.clone().lock_owned().await;
        let selecting = spawn_blocking(move || -> Selected {
            if let Some(selected) = contents.by_architecture.get(&architecture) {
                return selected.clone();
            }

            let selected = contents.archive.select(&architecture).map(Arc::new).map_err(Arc::new);
            if let Ok(images) = &selected
                && contents.by_architecture.values().all(Result::is_err)
            {
                warn_of_latest(images);
            }
            contents.by_architecture.insert(architecture, selected.clone());
            selected
        });
        selecting.await?.context("cannot use the archive")
    }
}

fn warn_of_latest(images: &SourceImages) {
    for name in
        images.images.iter().flat_map(|image| &image.parts.names).filter(|name| name.ends_with(":latest"))
    {
        eprintln!(
            "note: pods pull {name} from its registry, unless they have `imagePullPolicy: IfNotPresent`"
        );
    }
}
