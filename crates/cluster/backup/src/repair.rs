//! `skiff store repair`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_machinery::clock::Clock;
use clap::{Args, Subcommand};
use data_dir::checks::{self, StoreKind};
use data_dir::inspection::Inspection;
use data_dir::layout::{EMBEDDED_STORE, ENCRYPTION_KEYS};
use data_dir::lock::RoleLock;
use store::FileDisk;
use store::repair::Repair;
use tokio_util::sync::CancellationToken;

use crate::space;
use crate::support::{
    create_directory, dated_path, print_line, revision_after_recovery, run_interruptibly, sync_directory,
};

/// Flags of `skiff store`.
#[derive(Args, Clone, Debug)]
pub struct StoreFlags {
    /// Data directory of the server
    #[arg(long, short = 'd', global = true, env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    data_dir: PathBuf,
    #[command(subcommand)]
    command: StoreCommand,
}

#[derive(Subcommand, Clone, Debug)]
enum StoreCommand {
    /// Rebuild a damaged embedded store from its intact records, keep the damaged files, and list what is lost
    Repair {
        /// Only list what would be lost
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs the subcommand.
pub async fn run(flags: StoreFlags, shutdown: CancellationToken) -> Result<()> {
    let StoreCommand::Repair { dry_run } = flags.command;
    let data_dir = std::path::absolute(&flags.data_dir).context("--data-dir")?;
    run_interruptibly(shutdown, Box::new(move || repair(&data_dir, dry_run))).await
}

fn repair(data_dir: &Path, dry_run: bool) -> Result<()> {
    let _lock = RoleLock::acquire(data_dir, "server").context("stop the server first")?;
    checks::refuse_interrupted_restore(data_dir)?;
    let directory = data_dir.join(EMBEDDED_STORE);
    let clock = Clock::system();
    ensure!(
        checks::has_embedded_store(data_dir)? && checks::recorded_store(data_dir)? != Some(StoreKind::Etcd),
        "{} uses no embedded store, or its files are gone; `skiff snapshot restore` restores any store",
        data_dir.display()
    );
    checks::require_keys(data_dir, &[ENCRYPTION_KEYS], "the embedded store holds data")?;

    let disk = if dry_run {
        FileDisk::for_reading(&directory)
    } else {
        space::require(data_dir, 0).context("nothing was changed")?;
        Inspection::of_server(data_dir).before_rescue();
        FileDisk::new(&directory)?
    };
    let encryption = datastore::load_encryption_keys(data_dir)?;
    let inspected =
        Repair::inspect(&disk, &encryption).map_err(|error| datastore::blame_keys(error, data_dir));
    let Some(repair) = inspected.context("cannot repair the store")? else {
        print_line(&format!("the store in {} is not damaged; nothing was changed", directory.display()));
        return Ok(());
    };

    let report = describe_losses(&repair);
    for line in &report {
        print_line(line);
    }
    ensure!(
        repair.kept_keys().next().is_some(),
        "no object can be read; nothing was changed. Use `skiff snapshot restore`"
    );
    if dry_run {
        print_line("this was a dry run; nothing was changed");
        return Ok(());
    }

    space::require(data_dir, repair.kept_bytes()).context("nothing was changed")?;
    let kept = dated_path(&directory, "damaged", &clock);
    keep_damaged_files(&repair, &directory, &kept, &report)?;

    let revision = revision_after_recovery(repair.revision, &clock);
    repair
        .apply(&disk, &encryption, revision)
        .context("cannot write the repaired store; run the repair again")?;
    print_line(&format!(
        "repaired; the damaged files and this report are in {}. Start the server",
        kept.display()
    ));
    Ok(())
}

fn keep_damaged_files(repair: &Repair, store_dir: &Path, kept: &Path, report: &[String]) -> Result<()> {
    create_directory(kept)?;
    for name in &repair.files {
        let from = store_dir.join(name);
        link_or_copy(&from, &kept.join(name))
            .with_context(|| format!("cannot keep {} in {}", from.display(), kept.display()))?;
    }

    pki::write_private(&kept.join("REPORT"), (report.join("\n") + "\n").as_bytes())?;
    sync_directory(kept)
}

/// Prefers a hard link, which needs no space and no read of a damaged sector.
fn link_or_copy(from: &Path, to: &Path) -> std::io::Result<()> {
    if offload::fs::hard_link(from, to).is_ok() {
        return Ok(());
    }

    offload::fs::copy(from, to)?;
    offload::fs::File::open(to)?.sync_all()
}

fn describe_losses(repair: &Repair) -> Vec<String> {
    let loss = &repair.loss;
    let mut lines: Vec<String> = loss.damage.iter().map(|damage| format!("damage: {damage}")).collect();
    lines.extend(loss.revisions.iter().map(|range| match (range.start(), range.end()) {
        (first, last) if first == last => format!("lost: the write of revision {first}"),
        (first, last) => format!("lost: the {} writes of revisions {first} to {last}", last - first + 1),
    }));
    lines.extend(loss.keys.iter().map(|(key, kept)| match kept {
        Some(revision) => {
            format!("lost: the last update or deletion of {key}; its version {revision} is kept")
        }
        None => format!("lost: {key}"),
    }));

    if loss.has_unnamed {
        lines.push(
            "lost: records whose keys cannot be read; the objects that they wrote are missing or outdated"
                .to_owned(),
        );
    } else if loss.keys.is_empty() {
        lines.push("no object is known to be lost or outdated".to_owned());
    }

    lines.push(format!("kept: {} keys, up to revision {}", repair.kept_keys().count(), repair.revision));
    lines
}
