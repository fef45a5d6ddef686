//! `skiff snapshot`.

use std::collections::BTreeMap;
use std::io::Seek as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::{Arg, Args, Subcommand};
use datastore::DatastoreFlags;
use offload::PathExt;
use offload::fs::File;
use settings::command_line::CommandLine;
use settings::config_file::{self, ConfigFileFlags};
use settings::recorded::Recorded;
use tokio_util::sync::CancellationToken;

use crate::archive::{self, Damaged, FORMAT, Header, Reader, Verified, WrongPassphrase};
use crate::flags::{
    BUCKET_FLAGS, CONNECTION_FLAGS, CREDENTIALS, StorageFlags, check_s3_is_complete, parse_name,
};
use crate::in_repository::{self, LATEST};
use crate::record::{GivenFlags, ServerRecord};
use crate::repository::{Location, Store};
use crate::retention::Pruned;
use crate::s3::Bucket;
use crate::save::Installation;
use crate::server_settings::{Destination, FlagValues, ServerService};
use crate::space::lacks_space;
use crate::support::{format_unix_time, print_line, run_interruptibly};
use crate::{directory, listing, restore, unsealed};

/// How many of the repository's snapshots are tried with a passphrase that does not open the newest.
const MAX_ALTERNATIVES: usize = 20;
const DEFAULT_DATA_DIR: &str = "/var/lib/skiff";

/// The short spellings of the server's flags, as in `k3s etcd-snapshot`.
const ALIASES: [&str; 21] = [
    "allow-plaintext",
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
    /// Data directory of the server; the installed service's takes the place of the default
    #[arg(long, short = 'd', env = "SKIFF_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// Node name in the names of snapshots, or for a restore on a new machine; defaults to the server's
    #[arg(long)]
    node_name: Option<String>,
    #[command(flatten)]
    storage: Recorded<StorageFlags>,
    #[command(flatten)]
    datastore: Recorded<DatastoreFlags>,
    #[command(subcommand)]
    command: SnapshotCommand,
    #[arg(skip)]
    given: GivenFlags,
    /// `--config`, if that was given.
    #[arg(skip)]
    named_config: Option<PathBuf>,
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
    /// List the snapshots in the snapshot directory, in S3 and in the volume repository
    #[command(visible_aliases = ["ls", "l"])]
    List,
    /// Check that a snapshot is complete and undamaged
    Verify {
        /// Path of a snapshot, its name in `skiff snapshot list`, or latest-in-repository
        snapshot: PathBuf,
    },
    /// Restore a snapshot into a stopped server's data directory, and with --datastore-endpoint into an empty etcd; a new machine
    /// also gets the server's settings
    Restore {
        /// Path of a snapshot, its name in `skiff snapshot list`, or latest-in-repository
        snapshot: PathBuf,
        /// Replace the cluster in the data directory; its files are kept in DATA_DIR/server/replaced-TIME
        #[arg(long)]
        force: bool,
        /// The original cluster is gone, and this one takes over its volume repository, its bucket and its addresses; without
        /// this, the restore is a rehearsal that leaves them alone
        #[arg(long, conflicts_with = "only")]
        take_over: bool,
        /// Restore only this file, such as server/tls/ca.pem, and keep the store; can be repeated
        #[arg(long, value_name = "FILE", conflicts_with = "force")]
        only: Vec<PathBuf>,
    },
    /// Delete snapshots from the snapshot directory, from S3 and from the volume repository
    Delete {
        /// Names of snapshots
        #[arg(required_unless_present = "unsealed", value_parser = parse_name)]
        names: Vec<String>,
        /// Delete the plain-text snapshots in S3 that have this cluster's keys, once a sealed one is there
        #[arg(long, conflicts_with = "names")]
        unsealed: bool,
    },
    /// Delete the snapshots of one name that this cluster has taken on this node, beyond the retention
    Prune {
        /// First part of the snapshots' names
        #[arg(long, default_value = "on-demand", value_parser = parse_name)]
        name: String,
    },
}

/// Runs the subcommand.
pub async fn run(
    mut flags: SnapshotFlags,
    service: ServerService,
    shutdown: CancellationToken,
) -> Result<()> {
    if !flags.given.overrides_server("data-dir")
        && let Some(data_dir) = (service.data_dir)()?
    {
        flags.data_dir = data_dir;
    }
    run_interruptibly(shutdown, Box::new(move || run_blocking(flags, service))).await
}

impl SnapshotFlags {
    /// Notes which flags were typed or come from the environment. Only those override the running server's.
    pub fn note_sources(&mut self, line: &CommandLine) {
        let definitions = SnapshotFlags::augment_args(clap::Command::new("flags"));
        for name in definitions.get_arguments().filter_map(Arg::get_long) {
            if line.given(name).is_some() {
                self.given.0.insert(name.to_owned());
            }
        }
        self.named_config = line.given("config").map(PathBuf::from);
    }

    /// Where a restore writes settings, if it is meant to make this machine a server.
    fn destination(
        &self,
        installation: &Installation,
        service: ServerService,
        take_over: bool,
    ) -> Result<Option<Destination>> {
        // For 0.5: its procedures restore a file, and then start the server with flags of their own.
        let is_recovery = take_over || installation.storage.repository_address().is_some();
        if !is_recovery && self.named_config.is_none() {
            return Ok(None);
        }

        // With another data directory the command is about another installation, unless the machine has none.
        if self.given.0.contains("data-dir") && self.named_config.is_none() {
            let configured =
                (service.data_dir)()?.or(config_file::machine_value("data-dir")?.map(PathBuf::from));
            let is_empty_machine =
                configured.is_none() && !data_dir::ownership::is_skiffs(Path::new(DEFAULT_DATA_DIR));
            let is_machines = installation.data_dir == configured.unwrap_or_else(|| DEFAULT_DATA_DIR.into());
            if !(is_machines || take_over && is_empty_machine) {
                return Ok(None);
            }
        }

        let config = self.named_config.clone().unwrap_or_else(|| config_file::DEFAULT_FILE.into());
        Ok(Some(Destination { config, given: self.flags_for_server(installation), service }))
    }

    /// The flags of a restore that the restored server needs too.
    fn flags_for_server(&self, installation: &Installation) -> FlagValues {
        let storage = &installation.storage;
        let mut names = vec!["etcd-snapshot-passphrase-file", "volume-backup-repository"];
        if storage.uses_s3() {
            names.extend(CREDENTIALS.into_iter().chain(CONNECTION_FLAGS));
        }
        // Not those of config.yaml, in which a rehearsal may have turned the bucket off.
        let definitions = StorageFlags::augment_args(clap::Command::new("flags"));
        let typed =
            definitions.get_arguments().filter_map(Arg::get_long).filter(|name| self.given.0.contains(*name));
        names.extend(typed.filter(|name| !name.starts_with("etcd-s3-") || BUCKET_FLAGS.contains(name)));

        let mut values = BTreeMap::new();
        values.extend(
            names.into_iter().filter(|name| storage.is_given(name)).map(|name| (name, storage.value(name))),
        );
        // Also those of config.yaml, which the restore has used and may be about to replace.
        let definitions = DatastoreFlags::augment_args(clap::Command::new("flags"));
        let of_store = definitions.get_arguments().filter_map(Arg::get_long);
        let of_store =
            of_store.filter(|name| name.starts_with("datastore-") && self.datastore.is_given(name));
        values.extend(of_store.map(|name| (name, self.datastore.value(name))));
        if self.given.0.contains("node-name") {
            values.insert("node-name", Some(&installation.node));
        }
        if installation.data_dir != Path::new(DEFAULT_DATA_DIR) {
            values.insert("data-dir", installation.data_dir.to_str());
        }
        values
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), vec![value?.to_owned()])))
            .collect()
    }

    /// The data directory's installation, with the settings of the server that runs on it, or that last did.
    fn installation(&self) -> Result<Installation> {
        let data_dir = std::path::absolute(&self.data_dir).context("--data-dir")?;
        let record = ServerRecord::read(&data_dir).unwrap_or_default();
        let is_running = record.is_running();
        let has_precedence = |name: &str| self.given.has_precedence(name, is_running);

        let mut storage = record.complete(&self.storage, &has_precedence)?;
        storage.make_directory_absolute()?;

        let node = match (self.node_name.clone(), record.node) {
            (Some(own), _) if has_precedence("node-name") => own,
            (_, Some(name)) | (Some(name), None) => name,
            (None, None) => {
                host::system::machine().context("cannot read the hostname")?.hostname.to_lowercase()
            }
        };
        let node = parse_name(&node).map_err(|error| anyhow!("--node-name: {error}"))?;
        Ok(Installation { data_dir, node, datastore: (*self.datastore).clone(), storage, settings: None })
    }
}

/// Refuses settings that the subcommand would ignore.
fn check_settings(flags: &SnapshotFlags, installation: &Installation) -> Result<()> {
    match &flags.command {
        // A file needs none, and on a new machine config.yaml may have only a part of them.
        SnapshotCommand::Restore { snapshot, .. } | SnapshotCommand::Verify { snapshot }
            if snapshot.is_present() =>
        {
            return Ok(());
        }
        SnapshotCommand::Save { .. } | SnapshotCommand::Prune { .. } => ensure!(
            !flags.given.0.contains("volume-backup-repository"),
            "--volume-backup-repository: only the server saves and prunes snapshots there; `skiff volume backup` has it take one"
        ),
        _ => {}
    }
    check_s3_is_complete(&installation.storage)
}

fn run_blocking(flags: SnapshotFlags, service: ServerService) -> Result<()> {
    let installation = flags.installation()?;
    check_settings(&flags, &installation)?;
    if !matches!(flags.command, SnapshotCommand::List | SnapshotCommand::Verify { .. }) {
        data_dir::ownership::refuse_foreign(&installation.data_dir)?;
    }

    match flags.command.clone() {
        SnapshotCommand::Save { file, name } => save(&installation, file, &name),
        SnapshotCommand::List => listing::list(&installation),
        SnapshotCommand::Verify { snapshot } => {
            verify(&installation, &snapshot).map_err(|error| suggest_earlier(&installation, &snapshot, error))
        }
        SnapshotCommand::Restore { snapshot, force, take_over, only } => {
            let mut file = open_snapshot(&installation, &snapshot)?;
            let restored = if only.is_empty() {
                let destination = flags.destination(&installation, service, take_over)?;
                restore::restore(
                    &installation,
                    &mut file,
                    restore::Consent { force, take_over },
                    destination.as_ref(),
                )
            } else {
                restore::restore_files(&installation, &mut file, &only)
            };
            let restored = restored.with_context(|| format!("cannot restore {}", snapshot.display()));
            restored.map_err(|error| suggest_earlier(&installation, &snapshot, error))
        }
        SnapshotCommand::Delete { unsealed: true, .. } => unsealed::delete(&installation),
        SnapshotCommand::Delete { names, .. } => {
            names.iter().try_for_each(|name| delete(&installation, name))
        }
        SnapshotCommand::Prune { name } => prune(&installation, &name),
    }
}

fn save(installation: &Installation, file: Option<PathBuf>, name: &str) -> Result<()> {
    if let Some(bucket) = Bucket::new(&installation.storage.s3)? {
        installation.check_upload(&bucket)?;
    }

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

/// The servers may have had different passphrases, or a new one. Any snapshot has the key of all backups, but going back to an
/// earlier state is the user's decision.
fn suggest_earlier(installation: &Installation, snapshot: &Path, error: anyhow::Error) -> anyhow::Error {
    if snapshot != Path::new(LATEST) || !(error.is::<WrongPassphrase>() || error.is::<Damaged>()) {
        return error;
    }

    match find_newest_that_opens(installation) {
        Ok(Some((name, header))) => anyhow!(
            "{error:#}. This passphrase opens the earlier {name}, taken {} on {}. Name that one to go without the later changes \
             of objects; volumes still get their latest backups",
            format_unix_time(header.created),
            header.node
        ),
        Ok(None) => error,
        Err(failure) => anyhow!("{error:#}. Earlier snapshots could not be tried: {failure:#}"),
    }
}

fn find_newest_that_opens(installation: &Installation) -> Result<Option<(String, Header)>> {
    let Some(location) = Location::of(&installation.storage)? else { return Ok(None) };
    let repository = location.open()?;
    let passphrase = installation.storage.passphrase()?;

    for entry in in_repository::list(&repository)?.into_iter().skip(1).take(MAX_ALTERNATIVES) {
        let file = open_in_repository(installation, &repository, &in_repository::path_of(&entry.name))?;
        match Reader::open(Box::new(file), passphrase.as_deref()) {
            Ok(reader) if reader.header.is_encrypted() => return Ok(Some((entry.name, reader.header))),
            Err(error) if !error.is::<WrongPassphrase>() => {
                tracing::warn!("skipping {}: {error:#}", entry.name)
            }
            _ => {}
        }
    }
    Ok(None)
}

fn open_in_repository(installation: &Installation, repository: &Store, path: &str) -> Result<File> {
    match repository {
        Store::Directory(root) => open_file(&root.join(path)),
        Store::S3(bucket) => download(installation, bucket, path),
    }
}

/// A snapshot in the volume repository.
struct InRepository {
    repository: Store,
    path: String,
    location: String,
    is_newest: bool,
}

fn find_in_repository(installation: &Installation, name: &str) -> Result<Option<InRepository>> {
    if name != LATEST && !in_repository::is_name(name) {
        return Ok(None);
    }
    let Some(location) = Location::of(&installation.storage)? else {
        ensure!(name != LATEST, "{LATEST} requires --volume-backup-repository");
        return Ok(None);
    };

    let repository = location.open()?;
    let entries = in_repository::list(&repository)?;
    let Some(position) = entries.iter().position(|entry| name == LATEST || entry.name == name) else {
        ensure!(
            name != LATEST,
            "{} has no snapshot of a cluster; check the address, and mount its disk",
            location.name()
        );
        return Ok(None);
    };

    let path = in_repository::path_of(&entries[position].name);
    let location = format!("{}/{path}", location.name());
    Ok(Some(InRepository { repository, path, location, is_newest: position == 0 }))
}

fn open_file(path: &Path) -> Result<File> {
    ensure!(!path.is_directory(), "{} is a directory", path.display());
    File::open(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Opens a snapshot by its path, or by its name in the directory, the repository or the bucket.
fn open_snapshot(installation: &Installation, snapshot: &Path) -> Result<File> {
    let text = snapshot.to_string_lossy();
    let is_name = parse_name(&text).is_ok() && !snapshot.is_present();
    let local = if is_name { installation.directory().join(snapshot) } else { snapshot.to_owned() };
    let is_elsewhere = is_name && !local.is_present();

    if is_elsewhere && let Some(found) = find_in_repository(installation, &text)? {
        print_line(&format!("reading {}", found.location));
        return open_in_repository(installation, &found.repository, &found.path);
    }
    let is_in_s3 = text.starts_with("s3://") || (is_elsewhere && installation.uses_s3());
    if !is_in_s3 {
        return open_file(&local);
    }

    let bucket =
        Bucket::new(&installation.storage.s3)?.context("a snapshot in S3 requires --s3 and its flags")?;
    let prefix = bucket.location("");
    let Ok(name) = parse_name(text.strip_prefix(&prefix).unwrap_or(&text)) else {
        bail!("{text} is not in {prefix}; see --s3-bucket and --s3-folder");
    };
    download(installation, &bucket, &name)
}

fn download(installation: &Installation, bucket: &Bucket, name: &str) -> Result<File> {
    let download_to = |near: &Path| {
        let mut file = directory::scratch_file(near)?;
        bucket.download(name, &mut file)?;
        file.rewind()?;
        anyhow::Ok(file)
    };
    match download_to(&installation.directory()) {
        Err(error) if lacks_space(&error) => download_to(&std::env::temp_dir()),
        downloaded => downloaded,
    }
}

fn verify(installation: &Installation, snapshot: &Path) -> Result<()> {
    let passphrase = installation.storage.passphrase()?;
    let verified = archive::inspect(&mut open_snapshot(installation, snapshot)?, passphrase.as_deref());
    let Verified { header, contents, settings, .. } =
        verified.with_context(|| snapshot.display().to_string())?;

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
    match settings {
        Some(Ok(settings)) => print_line(&settings.describe()),
        Some(Err(error)) => tracing::warn!("a restore cannot use its settings: {error:#}"),
        None => {}
    }
    Ok(())
}

fn prune(installation: &Installation, name: &str) -> Result<()> {
    let mut report = |pruned| match pruned {
        Pruned::Removed(location) => print_line(&format!("deleted {location}")),
        Pruned::Spared(location) => {
            print_line(&format!("kept {location}, which does not have this cluster's ID"))
        }
    };
    installation.prune_directory(name, "", &mut report)?;
    installation.prune_bucket(name, "", &mut report)
}

fn delete(installation: &Installation, name: &str) -> Result<()> {
    let path = installation.directory().join(name);
    let bucket = Bucket::new(&installation.storage.s3)?;

    let mut is_found = path.is_regular_file();
    if is_found {
        offload::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        print_line(&format!("deleted {}", path.display()));
    }

    if let Some(bucket) = bucket
        && bucket.list()?.iter().any(|object| object.name == name)
    {
        bucket.delete(name)?;
        print_line(&format!("deleted {}", bucket.location(name)));
        is_found = true;
    }

    if !is_found {
        let found = find_in_repository(installation, name)?;
        let found =
            found.with_context(|| format!("there is no snapshot {name}; see `skiff snapshot list`"))?;
        ensure!(!found.is_newest, "{} is the newest, which a recovery of the volumes needs", found.location);
        found.repository.delete(&found.path)?;
        print_line(&format!("deleted {}", found.location));
    }
    Ok(())
}
