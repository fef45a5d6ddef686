//! Keeps snapshots from leaving the machine without a passphrase. ADR 52 has the reasons.

use anyhow::{Result, bail};

use crate::flags::check_s3_is_complete;
use crate::record::{self, ServerRecord};
use crate::repository::Location;
use crate::s3::{Bucket, MAX_HEADERS};
use crate::save::Installation;

/// `set -C` keeps a second run from replacing a passphrase that is in use.
const REMEDY: &str = "Create one with: mkdir -p /etc/skiff/config.yaml.d && (umask 077; set -C; head -c 32 /dev/urandom | base64 \
    >/etc/skiff/snapshot-passphrase) && echo 'etcd-snapshot-passphrase-file: /etc/skiff/snapshot-passphrase' \
    >/etc/skiff/config.yaml.d/passphrase.yaml # Keep a copy of the passphrase away from this machine, since nothing can be restored \
    without it, and give all servers the same one. To store snapshots as plain text instead, set etcd-snapshot-allow-plaintext";

/// Refuses the destinations, if there are any.
fn refuse(destinations: &[String]) -> Result<()> {
    if destinations.is_empty() {
        return Ok(());
    }
    bail!(
        "backups to {} need a passphrase, since a snapshot has all of the cluster's Secrets and keys. {REMEDY}",
        destinations.join(" and ")
    )
}

impl Installation {
    /// Whether snapshots are sealed, or the user has chosen plain text.
    pub(crate) fn may_leave_machine(&self) -> bool {
        self.storage.has_passphrase() || self.storage.etcd_snapshot_allow_plaintext
    }

    /// The bucket and the volume repository, unless snapshots may leave the machine.
    pub(crate) fn unsealed_destinations(&self) -> Result<Vec<String>> {
        let bucket = Bucket::new(&self.storage.s3)?.map(|bucket| bucket.address());
        let repository = Location::of(&self.storage)?.map(|location| location.name());
        if self.may_leave_machine() {
            return Ok(Vec::new());
        }
        Ok(bucket.into_iter().chain(repository).collect())
    }

    /// Whether this machine's server has used the destination since before a passphrase was needed.
    fn is_inherited(&self, destination: &String) -> bool {
        ServerRecord::read(&self.data_dir).is_some_and(|record| record.unsealed.contains(destination))
    }

    /// Validates the destinations of a server that is about to start. Those that it has had without a passphrase go on.
    pub fn check_destinations(&self) -> Result<()> {
        check_s3_is_complete(&self.storage)?;

        let mut unsealed = self.unsealed_destinations()?;
        if record::is_from_earlier_release(&self.data_dir) {
            unsealed.clear();
        }
        unsealed.retain(|destination| !self.is_inherited(destination));
        refuse(&unsealed)?;

        if self.uses_s3() || self.storage.repository_address().is_some() {
            self.storage.passphrase()?;
        }
        Ok(())
    }

    /// Like [`Self::check_destinations`], but makes no exception.
    pub fn require_sealed_destinations(&self) -> Result<()> {
        self.check_destinations()?;
        refuse(&self.unsealed_destinations()?)
    }

    /// Allows `skiff snapshot save` to upload to the bucket.
    pub(crate) fn check_upload(&self, bucket: &Bucket) -> Result<()> {
        if self.may_leave_machine() {
            return Ok(());
        }

        let address = bucket.address();
        if !self.is_inherited(&address) && !self.has_uploaded_plaintext(bucket)? {
            return refuse(&[address]);
        }
        tracing::warn!(
            "whoever can read {address} controls this cluster, until it has a passphrase. {REMEDY}"
        );
        Ok(())
    }

    /// Whether an upgraded machine already sends plain text to the bucket, as a script does that passes its own flags.
    fn has_uploaded_plaintext(&self, bucket: &Bucket) -> Result<bool> {
        if !record::is_upgraded_without_passphrase(&self.data_dir) {
            return Ok(false);
        }

        for object in bucket.list()?.into_iter().filter(|object| object.size > 0).take(MAX_HEADERS) {
            if let Some(newest) = bucket.read_header(&object.name)?.filter(|header| header.node == self.node)
            {
                return Ok(!newest.is_encrypted());
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use data_dir::layout::ADMIN_KUBECONFIG;
    use settings::recorded::Recorded;

    use super::*;

    const S3: &str = "--etcd-s3 --etcd-s3-endpoint=http://127.0.0.1:1 --etcd-s3-bucket=b \
                      --etcd-s3-access-key=a --etcd-s3-secret-key=s";
    const REPOSITORY: &str = "--volume-backup-repository=/mnt/backup";

    fn installation(data_dir: &Path, flags: &str) -> Installation {
        Installation {
            data_dir: data_dir.to_owned(),
            node: "n".to_owned(),
            datastore: Default::default(),
            storage: Recorded::parse(flags.split_whitespace().map(Into::into)).expect("valid flags"),
            settings: None,
        }
    }

    #[test]
    fn a_new_destination_needs_a_passphrase_or_the_flag_for_plain_text() {
        let directory = tempfile::tempdir().expect("a directory");
        let check = |flags: &str| installation(directory.path(), flags).check_destinations();
        let passphrase = directory.path().join("passphrase");

        for destination in [S3, REPOSITORY] {
            let refusal = check(destination).expect_err("no passphrase").to_string();
            assert!(
                refusal.contains("/dev/urandom") && refusal.contains("away from this machine"),
                "{refusal}"
            );
            check(&format!("{destination} --etcd-snapshot-allow-plaintext")).expect("the user's choice");

            let sealed = format!("{destination} --etcd-snapshot-passphrase-file={}", passphrase.display());
            pki::write_private(&passphrase, b"\n").expect("written");
            check(&sealed).expect_err("an empty passphrase");
            pki::write_private(&passphrase, b"secret\n").expect("written");
            check(&sealed).expect("sealed");
        }
    }

    #[test]
    fn only_the_destinations_of_an_earlier_release_go_on_and_only_at_a_start() {
        let directory = tempfile::tempdir().expect("a directory");
        let server = |flags: &str| installation(directory.path(), flags);
        pki::write_private(&directory.path().join(ADMIN_KUBECONFIG), b"").expect("written");
        server(S3).check_destinations().expect("the first start after an upgrade");

        let unsealed = server(S3).unsealed_destinations().expect("valid flags");
        ServerRecord { unsealed, ..ServerRecord::default() }.write(directory.path()).expect("written");
        server(S3).check_destinations().expect("a later start");
        server(S3).require_sealed_destinations().expect_err("an upgrade");
        server(&format!("{S3} --etcd-s3-folder=other")).check_destinations().expect_err("another folder");
        server(&format!("{S3} {REPOSITORY}")).check_destinations().expect_err("a further destination");
    }

    #[test]
    fn half_a_configuration_of_s3_is_refused() {
        let check = |flags: &str| check_s3_is_complete(&installation(Path::new("/missing"), flags).storage);
        let in_s3 = "--volume-backup-repository=s3://bucket";

        for flags in [
            "--etcd-s3",
            "--etcd-s3-bucket=b",
            "--etcd-s3-endpoint=host",
            "--etcd-s3-credentials-file=/file",
            &format!("{REPOSITORY} --etcd-s3-region=r"),
            &format!("{in_s3} --etcd-s3-folder=f"),
        ] {
            check(flags).expect_err(flags);
        }
        for flags in [
            "",
            "--etcd-s3=false --etcd-s3-bucket=b",
            "--etcd-s3-access-key=a --etcd-s3-secret-key=s",
            &format!("{in_s3} --etcd-s3-region=r"),
        ] {
            check(flags).expect(flags);
        }
    }
}
