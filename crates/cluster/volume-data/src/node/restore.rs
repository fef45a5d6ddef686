//! Has restic fill the directory of a new copy.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use offload::fs::File;

use super::{Session, Volume};
use crate::protocol::Reply;
use crate::restic;

impl Session {
    /// `incoming` may have what an interrupted attempt has left. restic compares that with the backup, and fetches the rest.
    pub(super) async fn restore(
        &self,
        volume: &Volume,
        incoming: PathBuf,
        password: String,
        snapshot: &str,
        has_holes: bool,
    ) -> Result<Reply> {
        let restic = self.start_restic(volume, password, Arc::default()).await?;
        if !restic.can_resume_restore() {
            let incoming = incoming.clone();
            self.blocking(move || empty(&incoming)).await?;
        }

        let mut args = vec!["restore", "--no-lock", "--quiet", "--verify", "--target=."];
        if has_holes && restic.has_sparse_restore() {
            args.push("--sparse");
        }
        args.extend(["--", snapshot]);
        restic::run(&restic.command_on(&incoming, true, &args)).await?;

        let needs_holes = has_holes && !restic.has_sparse_restore();
        self.blocking(move || {
            if needs_holes {
                file_tree::punch_holes(&incoming)?;
            }
            let restored = File::open(&incoming)?;
            offload::in_place(|| rustix::fs::syncfs(&restored)).context("cannot sync the restored files")?;
            Ok(Reply::default())
        })
        .await
    }
}

/// The directory itself stays, since it has the volume's quota.
fn empty(directory: &Path) -> Result<()> {
    let remove_entries = || {
        for entry in offload::fs::read_dir(directory)? {
            host::files::remove::remove_tree(&entry?.path())?;
        }
        std::io::Result::Ok(())
    };
    remove_entries().with_context(|| format!("cannot empty {}", directory.display()))
}
