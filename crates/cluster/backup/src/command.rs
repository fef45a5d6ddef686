//! `skiff snapshot`.

use std::io::Seek as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_machinery::clock::{self, rfc3339};
use clap::{Arg, Args, Subcommand};
use datastore::DatastoreFlags;
use offload::PathExt;
use offload::fs::File;
use settings::config_file::ConfigFileFlags;
use small_code::StableSort;
use tokio_util::sync::CancellationToken;

use crate::archive::{self, FORMAT};
use crate::flags::{StorageFlags, parse_name};
use crate::s3::Bucket;
use crate::save::Installation;
use crate::space::lacks_space;
use crate::support::{print_line, run_interruptibly};
use crate::{directory, restore};

/// The short spellings of the server's flags, as in `k3s etcd-snapshot`.
const ALIASES: [&str; 20] = [
    "dir",
    "passphrase-file",
    "s3",
    "s3-access-key",
    "s3-bucket",
    "s3-bucket-lookup-type",
    "s3-credentials-file",
    "s3-endpoint",
    "s3-endpoint-ca",
    "s3-folder",
    "s3-insecure",
    "s3-region",
    "s3-retention",
    "s3-secret-key",
    "s3-session-token",
    "s3-skip-ssl-verify",
    "s3-timeout",
    "snapshot-compress",
    "snapshot-retention",
    "snapshot-passphrase-file",
];

/// Flags of `skiff snapshot`.
#[derive(Args, Clone, Debug)]
#[command(mut_args = share_with_subcommands)]
pub struct SnapshotFlags {
    #[command(flatten)]
    config: ConfigFileFlags,
    /// Data directory of the server
    #[arg(long, short = 'd', env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    data_dir: PathBuf,
    /// Node name in the names of snapshots; defaults to the hostname
    #[arg(long)]
    node_name: Option<String>,
    #[command(flatten)]
    storage: StorageFlags,
    #[command(flatten)]
    datastore: DatastoreFlags,
    #[command(subcommand)]
    command: SnapshotCommand,
}

fn share_with_subcommands(flag: Arg) -> Arg {
    let long = flag.get_long().unwrap_or_default().to_owned();
    let is_alias = |alias: &&str| {
        ["etcd-", "etcd-snapshot-"].iter().any(|prefix| long.strip_prefix(prefix) == Some(alias))
    };
    // `--stale-reads-without-quorum` matters only to a server, but is accepted because config.yaml may set it.
    let is_hidden = flag.is_hide_set() || long.contains("without-quorum");
    flag.global(true).hide(is_hidden).visible_aliases(ALIASES.into_iter().filter(is_alias))
}

#[derive(Subcommand, Clone, Debug)]
enum SnapshotCommand {
    /// Save the cluster's objects, keys and certificates in one file, whether or not the server runs
    Save {
        /// File to create instead of one in the snapshot directory
        #[arg(conflicts_with = "name")]
        file: Option<PathBuf>,
        /// First part of the file's name
        #[arg(long, default_value = "on-demand", value_parser = parse_name)]
        name: String,
    },
    /// List the snapshots in the snapshot directory and in S3
    #[command(visible_aliases = ["ls", "l"])]
    List,
    /// Check that a snapshot is complete and undamaged
    Verify {
        /// Path of a snapshot, or its name in the snapshot directory or in S3
        snapshot: PathBuf,
    },
    /// Restore a snapshot into a stopped server's data directory, and with --datastore-endpoint into an empty etcd
    Restore {
        /// Path of a snapshot, or its name in the snapshot directory or in S3
        snapshot: PathBuf,
        /// Replace the cluster in the data directory; its files are kept in DATA_DIR/server/replaced-TIME
        #[arg(long)]
        force: bool,
        /// Restore only this file, such as server/tls/ca.pem, and keep the store; can be repeated
        #[arg(long, value_name = "FILE", conflicts_with = "force")]
        only: Vec<PathBuf>,
    },
    /// Delete snapshots from the snapshot directory and from S3
    Delete {
        /// Names of snapshots
        #[arg(required = true, value_parser = parse_name)]
        names: Vec<String>,
    },
    /// Delete this node's snapshots of one name beyond the retention
    Prune {
        /// First part of the snapshots' names
        #[arg(long, default_value = "on-demand", value_parser = parse_name)]
        name: String,
    },
}

/// Runs the subcommand.
pub async fn run(flags: SnapshotFlags, shutdown: CancellationToken) -> Result<()> {
    run_interruptibly(shutdown, Box::new(move || run_blocking(flags))).await
}

fn run_blocking(flags: SnapshotFlags) -> Result<()> {
    let node = match flags.node_name {
        Some(name) => name,
        None => host::system::machine().context("cannot read the hostname")?.hostname.to_lowercase(),
    };
    let installation = Installation {
        data_dir: std::path::absolute(&flags.data_dir).context("--data-dir")?,
        node: parse_name(&node).map_err(|error| anyhow!("--node-name: {error}"))?,
        datastore: flags.datastore,
        storage: flags.storage.absolute()?,
    };
    if !matches!(flags.command, SnapshotCommand::List | SnapshotCommand::Verify { .. }) {
        data_dir::ownership::refuse_foreign(&installation.data_dir)?;
    }

    let s3 = &installation.storage.s3;
    if s3.etcd_s3_bucket.is_some() && !s3.etcd_s3 && !matches!(flags.command, SnapshotCommand::Save { .. }) {
        tracing::warn!("--etcd-s3-bucket has no effect without --etcd-s3");
    }

    match flags.command {
        SnapshotCommand::Save { file, name } => save(&installation, file, &name),
        SnapshotCommand::List => list(&installation),
        SnapshotCommand::Verify { snapshot } => verify(&installation, &snapshot),
        SnapshotCommand::Restore { snapshot, force, only } => {
            let mut file = open_snapshot(&installation, &snapshot)?;
            let restored = if only.is_empty() {
                restore::restore(&installation, &mut file, force)
            } else {
                restore::restore_files(&installation, &mut file, &only)
            };
            restored.with_context(|| format!("cannot restore {}", snapshot.display()))
        }
        SnapshotCommand::Delete { names } => names.iter().try_for_each(|name| delete(&installation, name)),
        SnapshotCommand::Prune { name } => {
            let mut removed = |location: String| print_line(&format!("deleted {location}"));
            installation.prune_directory(&name, "", &mut removed)?;
            installation.prune_bucket(&name, "", &mut removed)
        }
    }
}

fn save(installation: &Installation, file: Option<PathBuf>, name: &str) -> Result<()> {
    installation.check()?;
    let path = match file {
        Some(file) => std::path::absolute(file)?,
        None => installation.next_path(name),
    };
    if installation.uses_s3() {
        parse_name(&path.file_name().unwrap_or_default().to_string_lossy())
            .map_err(|error| anyhow!("a name in S3 {error}"))?;
    }

    let saved = installation.save_from_outside(&path).map_err(suggest_another_disk)?;
    print_line(&format!("saved {} ({})", saved.path.display(), saved.summary));
    if let Some(location) = installation.upload(&saved)? {
        print_line(&format!("uploaded {location}"));
    }

    if !archive::read_header(File::open(&path)?)?.is_encrypted() {
        eprintln!(
            "the snapshot is not encrypted, and has the cluster's keys, which reveal its Secrets; see --passphrase-file"
        );
    }
    Ok(())
}

fn suggest_another_disk(error: anyhow::Error) -> anyhow::Error {
    if lacks_space(&error) {
        return anyhow!("{error:#}. To save it on another disk, run `skiff snapshot save FILE`");
    }
    error
}

/// Opens a snapshot by its path, or by its name in the directory or the bucket.
fn open_snapshot(installation: &Installation, snapshot: &Path) -> Result<File> {
    let text = snapshot.to_string_lossy();
    let is_name = parse_name(&text).is_ok() && !snapshot.is_present();
    let local = if is_name { installation.directory().join(snapshot) } else { snapshot.to_owned() };
    let is_remote = text.starts_with("s3://") || (is_name && !local.is_present() && installation.uses_s3());
    if !is_remote {
        ensure!(!local.is_directory(), "{} is a directory", local.display());
        return File::open(&local).with_context(|| format!("cannot read {}", local.display()));
    }

    let bucket =
        Bucket::new(&installation.storage.s3)?.context("a snapshot in S3 requires --s3 and its flags")?;
    let prefix = bucket.location("");
    let Ok(name) = parse_name(text.strip_prefix(&prefix).unwrap_or(&text)) else {
        bail!("{text} is not in {prefix}; see --s3-bucket and --s3-folder");
    };

    let download_to = |near: &Path| {
        let mut file = directory::scratch_file(near)?;
        bucket.download(&name, &mut file)?;
        file.rewind()?;
        anyhow::Ok(file)
    };
    match download_to(&installation.directory()) {
        Err(error) if lacks_space(&error) => download_to(&std::env::temp_dir()),
        downloaded => downloaded,
    }
}

fn format_unix_time(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).map_or_else(|_| "<invalid>".to_owned(), rfc3339)
}

fn verify(installation: &Installation, snapshot: &Path) -> Result<()> {
    let passphrase = installation.storage.passphrase()?;
    let verified = archive::verify(&mut open_snapshot(installation, snapshot)?, passphrase.as_deref());
    let (header, contents) = verified.with_context(|| snapshot.display().to_string())?;

    print_line(&format!(
        "{} is intact: format {FORMAT}, revision {}, taken {} on {} by {}, {}",
        snapshot.display(),
        header.revision,
        format_unix_time(header.created),
        header.node,
        header.version,
        if header.is_encrypted() { "encrypted" } else { "not encrypted" },
    ));

    match contents {
        Some(contents) => {
            print_line(&format!("it has {} keys", contents.entries));
            contents.warn();
        }
        None => print_line("only its checksum was checked; --passphrase-file also checks that it decrypts"),
    }
    Ok(())
}

/// A line of `skiff snapshot list`.
struct Row {
    name: String,
    created: String,
    size: String,
    encrypted: String,
    location: String,
}

fn list(installation: &Installation) -> Result<()> {
    let mut rows = local_rows(&installation.directory())?;
    // The local snapshots are shown even if S3 fails.
    let s3_outcome = add_s3_rows(installation, &mut rows);
    rows.stable_sort_by(|one, other| one.created.cmp(&other.created));

    let titles = Row {
        name: "NAME".to_owned(),
        created: "CREATED".to_owned(),
        size: "SIZE".to_owned(),
        encrypted: "ENCRYPTED".to_owned(),
        location: "LOCATION".to_owned(),
    };
    rows.insert(0, titles);

    let width = rows.iter().map(|row| row.name.len()).max().unwrap_or(0);
    for Row { name, created, size, encrypted, location } in rows {
        print_line(&format!("{name:width$}   {created:20}   {size:11}   {encrypted:9}   {location}"));
    }
    s3_outcome
}

fn local_rows(directory: &Path) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for name in directory::list(directory)? {
        let path = directory.join(&name);
        let read = || {
            let file = File::open(&path)?;
            anyhow::Ok((file.metadata()?.len().to_string(), archive::read_header(file)?))
        };

        match read() {
            Ok((size, header)) => rows.push(Row {
                name,
                created: format_unix_time(header.created),
                size,
                encrypted: header.is_encrypted().to_string(),
                location: path.display().to_string(),
            }),
            Err(error) => tracing::warn!("skipping {}: {error:#}", path.display()),
        }
    }
    Ok(rows)
}

fn add_s3_rows(installation: &Installation, rows: &mut Vec<Row>) -> Result<()> {
    const UNKNOWN: &str = "<unknown>";
    let Some(bucket) = Bucket::new(&installation.storage.s3)? else { return Ok(()) };

    for object in bucket.list()? {
        rows.push(Row {
            created: clock::parse(&object.modified).map_or_else(|| UNKNOWN.to_owned(), rfc3339),
            size: object.size.to_string(),
            encrypted: UNKNOWN.to_owned(),
            location: bucket.location(&object.name),
            name: object.name,
        });
    }
    Ok(())
}

fn delete(installation: &Installation, name: &str) -> Result<()> {
    let path = installation.directory().join(name);
    let bucket = Bucket::new(&installation.storage.s3)?;

    let is_local = path.is_regular_file();
    if is_local {
        offload::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        print_line(&format!("deleted {}", path.display()));
    }

    match bucket {
        Some(bucket) if bucket.list()?.iter().any(|object| object.name == name) => {
            bucket.delete(name)?;
            print_line(&format!("deleted {}", bucket.location(name)));
        }
        _ if !is_local => bail!("there is no snapshot {name}; see `skiff snapshot list`"),
        _ => {}
    }
    Ok(())
}
