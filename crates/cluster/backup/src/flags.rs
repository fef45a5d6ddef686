//! The flags of snapshots, with k3s's names. `skiff server` and `skiff snapshot` share most, so both read them from
//! config.yaml.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::cron::Schedule;
use api_machinery::duration::parse_setting;
use clap::{ArgAction, Args, ValueEnum};
use settings::recorded::Recorded;

use crate::support::read_limited;

const DEFAULT_DIRECTORY: &str = "server/snapshots";
const MAX_PASSPHRASE_BYTES: u64 = 4 << 10;
/// The flags that are of use only together, and so come from one source.
pub(crate) const CREDENTIALS: [&str; 4] =
    ["etcd-s3-access-key", "etcd-s3-secret-key", "etcd-s3-session-token", "etcd-s3-credentials-file"];
/// The flags that concern only the bucket of snapshots.
pub(crate) const BUCKET_FLAGS: [&str; 3] = ["etcd-s3-bucket", "etcd-s3-folder", "etcd-s3-retention"];
/// The flags that a volume repository in S3 uses too. The keys are not among them: their variables may be meant for a cloud provider.
pub(crate) const CONNECTION_FLAGS: [&str; 8] = [
    "etcd-s3-endpoint",
    "etcd-s3-endpoint-ca",
    "etcd-s3-skip-ssl-verify",
    "etcd-s3-insecure",
    "etcd-s3-region",
    "etcd-s3-bucket-lookup-type",
    "etcd-s3-credentials-file",
    "etcd-s3-timeout",
];

/// The flags of scheduled snapshots.
#[derive(Args, Clone, Debug)]
pub struct ScheduleFlags {
    /// Do not take scheduled snapshots
    #[arg(long)]
    pub etcd_disable_snapshots: bool,
    /// When to take snapshots: a cron schedule in UTC, or such as "@every 6h"
    #[arg(long, default_value = "0 */12 * * *", value_parser = parse_schedule, value_name = "SCHEDULE")]
    etcd_snapshot_schedule_cron: Schedule,
    /// First part of the names of scheduled snapshots
    #[arg(long, default_value = "etcd-snapshot", value_parser = parse_name, value_name = "NAME")]
    pub(crate) etcd_snapshot_name: String,
    #[command(flatten)]
    pub(crate) storage: Recorded<StorageFlags>,
}

impl ScheduleFlags {
    /// `None` if scheduled snapshots are disabled.
    pub(crate) fn schedule(&self) -> Option<&Schedule> {
        if self.etcd_disable_snapshots { None } else { Some(&self.etcd_snapshot_schedule_cron) }
    }

    /// Refuses half a configuration of S3. Reads no file.
    pub fn check_s3_is_complete(&self) -> Result<()> {
        check_s3_is_complete(&self.storage)
    }
}

/// Refuses settings of S3 with which nothing would be uploaded. `--etcd-s3=false` says that this is meant.
pub(crate) fn check_s3_is_complete(flags: &Recorded<StorageFlags>) -> Result<()> {
    if flags.is_given("etcd-s3") {
        ensure!(
            !flags.s3.etcd_s3 || flags.s3.etcd_s3_bucket.is_some(),
            "--etcd-s3 requires --etcd-s3-bucket"
        );
        return Ok(());
    }

    let mut unused = BUCKET_FLAGS.to_vec();
    if !flags.uses_s3() {
        unused.extend(CONNECTION_FLAGS);
    }
    match unused.into_iter().find(|name| flags.is_given(name)) {
        Some(name) => bail!(
            "--{name} has no effect without --etcd-s3; set etcd-s3 to true to keep snapshots in S3, or to false if they are \
             not meant to go there"
        ),
        None => Ok(()),
    }
}

/// Where and how snapshots are kept.
#[derive(Args, Clone, Debug)]
pub(crate) struct StorageFlags {
    /// Directory of snapshots; defaults to DATA_DIR/server/snapshots
    #[arg(long, value_name = "DIRECTORY")]
    etcd_snapshot_dir: Option<PathBuf>,
    /// Number of snapshots to keep for each name and node; 0 keeps all
    #[arg(long, default_value_t = 5, value_name = "COUNT")]
    pub(crate) etcd_snapshot_retention: usize,
    /// File with the passphrase that encrypts snapshots; S3 and a volume repository need it
    #[arg(long, env = "SKIFF_SNAPSHOT_PASSPHRASE_FILE", value_name = "FILE")]
    etcd_snapshot_passphrase_file: Option<PathBuf>,
    /// Without a passphrase, store snapshots in S3 and the volume repository as plain text; whoever can read them then has all
    /// Secrets and controls the cluster
    #[arg(long)]
    pub(crate) etcd_snapshot_allow_plaintext: bool,
    /// Back up local-path volumes, with snapshots of the cluster, to this directory, s3://BUCKET/FOLDER or
    /// s3:https://HOST/BUCKET/FOLDER; S3 uses the credentials and settings of --etcd-s3-*
    #[arg(long, value_name = "REPOSITORY")]
    volume_backup_repository: Option<String>,
    /// Snapshots are always compressed
    #[arg(long, hide = true)]
    etcd_snapshot_compress: bool,
    #[command(flatten)]
    pub(crate) s3: S3Flags,
}

/// The S3 bucket of snapshots.
#[derive(Args, Clone, Debug)]
pub(crate) struct S3Flags {
    /// Also keep snapshots in S3
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_name = "BOOL")]
    pub(crate) etcd_s3: bool,
    /// S3 bucket, which must exist
    #[arg(long, value_name = "BUCKET")]
    pub(crate) etcd_s3_bucket: Option<String>,
    /// Key prefix in the S3 bucket
    #[arg(long, value_name = "PREFIX")]
    pub(crate) etcd_s3_folder: Option<String>,
    /// S3 server, as HOST[:PORT] or a URL
    #[arg(long, default_value = "s3.amazonaws.com", value_name = "ENDPOINT")]
    pub(crate) etcd_s3_endpoint: String,
    /// CA file for verifying the S3 server; defaults to the system's CAs
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd_s3_endpoint_ca: Option<PathBuf>,
    /// Do not verify the S3 server's certificate
    #[arg(long)]
    pub(crate) etcd_s3_skip_ssl_verify: bool,
    /// Connect to S3 without TLS
    #[arg(long)]
    pub(crate) etcd_s3_insecure: bool,
    /// S3 region; if the bucket is in another, that is used
    #[arg(long, default_value = "us-east-1", value_name = "REGION")]
    pub(crate) etcd_s3_region: String,
    /// Whether the bucket is part of the host name or of the path; auto chooses dns only for AWS
    #[arg(long, value_enum, default_value = "auto", value_name = "TYPE")]
    pub(crate) etcd_s3_bucket_lookup_type: BucketLookup,
    /// S3 access key ID; without one, credentials come from an AWS profile, web identity or the instance's role
    #[arg(long, env = "AWS_ACCESS_KEY_ID", hide_env_values = true, value_name = "KEY")]
    pub(crate) etcd_s3_access_key: Option<String>,
    /// S3 secret access key
    #[arg(long, env = "AWS_SECRET_ACCESS_KEY", hide_env_values = true, value_name = "SECRET")]
    pub(crate) etcd_s3_secret_key: Option<String>,
    /// S3 session token of temporary credentials
    #[arg(long, env = "AWS_SESSION_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub(crate) etcd_s3_session_token: Option<String>,
    /// AWS credentials file, whose default profile is read for each snapshot; takes precedence over the keys
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd_s3_credentials_file: Option<PathBuf>,
    /// Number of snapshots to keep in S3; defaults to --etcd-snapshot-retention
    #[arg(long, value_name = "COUNT")]
    pub(crate) etcd_s3_retention: Option<usize>,
    /// Timeout of one S3 request, which carries at most 8 MiB
    #[arg(long, default_value = "5m", value_parser = parse_setting, value_name = "DURATION")]
    pub(crate) etcd_s3_timeout: Duration,
    /// The server's variables of AWS's credential chain, for a command whose own environment lacks them.
    #[arg(skip)]
    pub(crate) server_variables: BTreeMap<String, String>,
}

/// Where the bucket's name goes in a URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BucketLookup {
    Auto,
    Dns,
    Path,
}

/// Parses a cron schedule that fires at some time.
pub fn parse_schedule(text: &str) -> Result<Schedule> {
    let schedule = Schedule::parse(text).map_err(anyhow::Error::msg)?;
    let start = jiff::Timestamp::UNIX_EPOCH.to_zoned(jiff::tz::TimeZone::UTC);
    ensure!(schedule.next(&start).is_some(), "this schedule never fires");
    Ok(schedule)
}

/// Parses the name of a snapshot, or its first part.
pub(crate) fn parse_name(text: &str) -> Result<String> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    if text.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && text.len() <= 240
        && text.chars().all(is_allowed)
    {
        return Ok(text.to_owned());
    }
    bail!("must start with a letter or digit, and have at most 240 letters, digits, '-', '_' and '.'")
}

impl StorageFlags {
    pub(crate) fn make_directory_absolute(&mut self) -> Result<()> {
        let directory = self.etcd_snapshot_dir.as_deref().map(std::path::absolute).transpose();
        self.etcd_snapshot_dir = directory.context("--etcd-snapshot-dir")?;
        Ok(())
    }

    pub(crate) fn repository_address(&self) -> Option<&str> {
        self.volume_backup_repository.as_deref().filter(|address| !address.is_empty())
    }

    /// Whether snapshots or the volumes' backups go to S3.
    pub(crate) fn uses_s3(&self) -> bool {
        self.s3.etcd_s3 || self.repository_address().is_some_and(|address| address.starts_with("s3:"))
    }

    pub(crate) fn has_passphrase(&self) -> bool {
        self.etcd_snapshot_passphrase_file.is_some()
    }

    /// The directory of snapshots.
    pub(crate) fn directory(&self, data_dir: &Path) -> PathBuf {
        self.etcd_snapshot_dir.clone().unwrap_or_else(|| data_dir.join(DEFAULT_DIRECTORY))
    }

    pub(crate) fn passphrase(&self) -> Result<Option<Vec<u8>>> {
        self.etcd_snapshot_passphrase_file.as_deref().map(read_passphrase).transpose()
    }
}

/// The passphrase of snapshots, without the line break at the end of its file.
pub fn read_passphrase(path: &Path) -> Result<Vec<u8>> {
    let mut passphrase =
        read_limited(path, MAX_PASSPHRASE_BYTES).context("--etcd-snapshot-passphrase-file")?;
    while passphrase.pop_if(|last| matches!(last, b'\n' | b'\r')).is_some() {}
    ensure!(!passphrase.is_empty(), "--etcd-snapshot-passphrase-file: {} is empty", path.display());
    Ok(passphrase)
}
