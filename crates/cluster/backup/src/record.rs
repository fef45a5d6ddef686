//! What a server leaves in its data directory for `skiff snapshot` and for its next start: its settings of snapshots, wherever
//! they came from, and its cluster's ID.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context as _, Result};
use clap::{Args as _, Command};
use data_dir::layout::{ADMIN_KUBECONFIG, SNAPSHOT_SETTINGS};
use host::files::damage::{self, Format};
use host::process::Identity;
use offload::PathExt;
use serde::{Deserialize, Serialize};
use settings::recorded::Recorded;

use crate::flags::{CREDENTIALS, StorageFlags};
use crate::server_settings::RunningSettings;

const FORMAT: u32 = 1;

/// The record of the server that last started on a data directory. It is private, and only its `settings` are in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServerRecord {
    /// `None` between a restore and the next start.
    pub(crate) cluster: Option<String>,
    pub(crate) node: Option<String>,
    /// The PID and start time of the server.
    pub(crate) process: Option<(i32, u64)>,
    /// Its [`StorageFlags`].
    pub(crate) arguments: Vec<String>,
    /// The variables of AWS's credential chain.
    pub(crate) variables: BTreeMap<String, String>,
    /// The destinations that it took over from a release that needed no passphrase, and that still have none.
    pub(crate) unsealed: Vec<String>,
    /// Whether the machine has had no passphrase since such a release. Its scripts may upload to further buckets.
    pub(crate) is_upgraded_without_passphrase: bool,
    /// All of its settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) settings: Option<RunningSettings>,
}

#[derive(Serialize)]
struct Stored<'a> {
    format: u32,
    #[serde(flatten)]
    record: &'a ServerRecord,
}

impl ServerRecord {
    /// A damaged record counts as missing, since that is when a snapshot or a restore is needed most.
    pub(crate) fn read(data_dir: &Path) -> Option<ServerRecord> {
        // An ordinary user, who may verify a file, does not even see it.
        let path = data_dir.join(SNAPSHOT_SETTINGS);
        if !path.is_present() {
            return None;
        }

        damage::read_json(&path, Some(Format("format", FORMAT))).unwrap_or_else(|error| {
            tracing::warn!(%error, "going on without the server's settings of snapshots");
            None
        })
    }

    pub(crate) fn write(&self, data_dir: &Path) -> Result<()> {
        let path = data_dir.join(SNAPSHOT_SETTINGS);
        let bytes = damage::with_checksum(serde_json::to_vec(&Stored { format: FORMAT, record: self })?);
        if offload::fs::read(&path).is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }
        host::files::write_atomic(&path, &bytes, 0o600)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some_and(|(pid, started)| Identity { pid, started }.is_alive())
    }

    /// Completes a command's flags with the server's. Those for which `has_precedence` holds keep their own value.
    pub(crate) fn complete(
        &self,
        own: &Recorded<StorageFlags>,
        has_precedence: &dyn Fn(&str) -> bool,
    ) -> Result<Recorded<StorageFlags>> {
        let server = Recorded::<StorageFlags>::parse(self.arguments.iter().map(OsString::from))
            .with_context(|| format!("the server's settings in {SNAPSHOT_SETTINGS} are invalid"))?;

        let definitions = StorageFlags::augment_args(Command::new("flags"));
        let mut kept = Vec::new();
        let mut replaced = Vec::new();
        for name in definitions.get_arguments().filter_map(|flag| flag.get_long()) {
            let group =
                if CREDENTIALS.contains(&name) { &CREDENTIALS[..] } else { std::slice::from_ref(&name) };
            if group.iter().any(|name| own.is_given(name) && has_precedence(name)) {
                kept.push(name);
            } else if group.iter().any(|name| server.is_given(name)) {
                replaced.push(name);
            }
        }

        let arguments = [server.arguments_except(&kept), own.arguments_except(&replaced)].concat();
        let mut complete = Recorded::<StorageFlags>::parse(arguments)?;
        complete.s3.server_variables.clone_from(&self.variables);
        Ok(complete)
    }
}

/// Whether a release that wrote no record was the last to run a server on the directory.
///
/// Stored data: such a server needed no passphrase. A start and a restore write the record before the kubeconfig.
pub(crate) fn is_from_earlier_release(data_dir: &Path) -> bool {
    data_dir.join(ADMIN_KUBECONFIG).is_present() && !data_dir.join(SNAPSHOT_SETTINGS).is_present()
}

/// Whether the machine has had no passphrase since such a release.
pub(crate) fn is_upgraded_without_passphrase(data_dir: &Path) -> bool {
    is_from_earlier_release(data_dir)
        || ServerRecord::read(data_dir).is_some_and(|record| record.is_upgraded_without_passphrase)
}

/// Ends the cluster of a directory whose store is being replaced. The machine's settings stay.
pub(crate) fn forget_cluster(data_dir: &Path) -> Result<()> {
    if is_from_earlier_release(data_dir) {
        return Ok(());
    }

    let path = data_dir.join(SNAPSHOT_SETTINGS);
    let read = damage::read_json(&path, Some(Format("format", FORMAT)));
    let record: Option<ServerRecord> = damage::or_set_aside(read, &data_dir.join("server"))?;
    ServerRecord { cluster: None, ..record.unwrap_or_default() }.write(data_dir)
}

/// The long names of the flags that a command line or its environment sets, as opposed to config.yaml.
#[derive(Clone, Debug, Default)]
pub(crate) struct GivenFlags(pub(crate) BTreeSet<String>);

impl GivenFlags {
    /// Whether the command's value of a flag counts, and not the server's. config.yaml may have changed since the server
    /// started, and counts once that has stopped, or if the command names it.
    pub(crate) fn has_precedence(&self, name: &str, is_server_running: bool) -> bool {
        !is_server_running || self.overrides_server(name)
    }

    pub(crate) fn overrides_server(&self, name: &str) -> bool {
        self.0.contains(name) || self.0.contains("config")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixture() -> ServerRecord {
        let directory = tempfile::tempdir().expect("a directory");
        let stored = include_bytes!("../../../testing/e2e/fixtures/snapshots/snapshot-settings.json");
        pki::write_private(&directory.path().join(SNAPSHOT_SETTINGS), stored).expect("written");
        ServerRecord::read(directory.path()).expect("format 1")
    }

    #[test]
    fn a_record_of_format_1_is_read_and_a_restore_keeps_all_but_the_cluster() {
        let record = fixture();
        assert_eq!(record.cluster.as_deref(), Some("00112233aabbccdd"));
        assert_eq!(record.unsealed, ["/mnt/backup"]);

        let directory = tempfile::tempdir().expect("a directory");
        pki::write_private(&directory.path().join(ADMIN_KUBECONFIG), b"").expect("written");
        forget_cluster(directory.path()).expect("nothing to forget");
        assert!(is_from_earlier_release(directory.path()));

        record.write(directory.path()).expect("written");
        forget_cluster(directory.path()).expect("forgotten");
        assert_eq!(ServerRecord::read(directory.path()), Some(ServerRecord { cluster: None, ..record }));
    }

    #[test]
    fn the_running_server_goes_before_the_file_and_after_the_command_line() {
        let words = "--etcd-s3-bucket=typed --etcd-s3-folder=file --etcd-s3-region=file --etcd-s3-credentials-file=/file";
        let own = Recorded::parse(words.split(' ').map(OsString::from)).expect("valid flags");
        let given = GivenFlags(["etcd-s3-bucket".to_owned()].into());
        let complete = |is_running| {
            fixture().complete(&own, &|name| given.has_precedence(name, is_running)).expect("completed")
        };

        let running = complete(true);
        let values = ["etcd-s3", "etcd-s3-bucket", "etcd-s3-folder", "etcd-s3-region", "etcd-s3-access-key"];
        assert_eq!(
            values.map(|name| running.value(name)),
            ["true", "typed", "server", "file", "key"].map(Some)
        );
        assert_eq!(running.value("etcd-s3-credentials-file"), None, "credentials are not mixed");
        assert_eq!(running.s3.server_variables["AWS_PROFILE"], "backup");

        let stopped = complete(false);
        let values = ["etcd-s3", "etcd-s3-folder", "etcd-s3-credentials-file"];
        assert_eq!(values.map(|name| stopped.value(name)), ["true", "file", "/file"].map(Some));
    }
}
