//! Refuses a new server whose passphrase is not the cluster's, and finds out whether the running ones have the same.
//!
//! Each of them prints the command that creates one, and a user may well run it on each and keep one copy. Any server may come to
//! write the repository's snapshots, and its retention then removes the last that this copy opens.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::Context;
use api_client::events::{EventType, Recorder, node_reference};
use api_client::problem::{PASSPHRASES_DIFFER, ProblemReporter};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use data_dir::layout::{ADMIN_KUBECONFIG, SNAPSHOT_SETTINGS};
use datastore::{Datastore, Origin};
use managed_etcd::SharedPassphrase;
use offload::PathExt;
use store::{ListOptions, Store, Txn};

use crate::save::Installation;
use crate::support::run_on_blocking_thread;
use crate::{archive, identity};

/// Followed by a server's name. No release copies these keys into a snapshot.
const PREFIX: &str = "/skiff/cluster/passphrases/";
/// A value is this number, the Unix time and the fingerprint, with spaces between them.
const FORMAT: u32 = 1;
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const RENEWAL_SECONDS: u64 = 10 * 60;
/// An older value is that of a server that is gone.
const MAX_AGE_SECONDS: u64 = 3 * RENEWAL_SECONDS;

/// How the other servers' passphrases compare with this one's.
#[derive(Debug, Default, PartialEq, Eq)]
struct Comparison {
    /// The servers that have another one.
    differing: Vec<String>,
    /// Whether this server had another one before.
    has_changed: bool,
}

/// The time and the fingerprint. Later formats keep them as their second and third words.
fn parse(value: &[u8]) -> Option<(i64, &str)> {
    let mut words = str::from_utf8(value).ok()?.split(' ').skip(1);
    Some((words.next()?.parse().ok()?, words.next()?))
}

/// Publishes a server's fingerprint, and compares it with the others.
async fn compare(store: &dyn Store, server: &str, own: &str, now: i64) -> Result<Comparison> {
    let listing = store.list(PREFIX, ListOptions::default()).await.context("cannot read the fingerprints")?;

    let mut comparison = Comparison::default();
    let mut is_published = false;
    for item in &listing.items {
        let Some((time, fingerprint)) = parse(&item.value) else { continue };
        let name = item.key.strip_prefix(PREFIX).unwrap_or_default();
        let age = now.abs_diff(time);
        if name == server {
            comparison.has_changed = fingerprint != own;
            is_published = fingerprint == own && age < RENEWAL_SECONDS;
        } else if fingerprint != own && age < MAX_AGE_SECONDS {
            comparison.differing.push(name.to_owned());
        }
    }

    if !is_published {
        let publication = Txn::new().put(format!("{PREFIX}{server}"), format!("{FORMAT} {now} {own}"));
        store.commit(publication).await.context("cannot store the fingerprint")?;
    }
    Ok(comparison)
}

impl Installation {
    /// Whether sealed snapshots leave this server.
    fn seals_for_destination(&self) -> bool {
        let has_destination = self.uses_s3() || self.storage.repository_address().is_some();
        has_destination && self.storage.has_passphrase()
    }

    /// Refuses a passphrase that has none of these fingerprints. Blocks.
    fn require_passphrase_among(&self, fingerprints: &[String], salt: &str) -> Result<()> {
        let problem = match self.storage.passphrase()? {
            Some(own) if fingerprints.contains(&archive::fingerprint(&own, salt)?) => return Ok(()),
            Some(_) => "another one",
            None => "none",
        };
        bail!(
            "the cluster seals its backups with a passphrase, and this server has {problem}, so one passphrase would not restore \
             them all. Copy the --etcd-snapshot-passphrase-file of a running server here, and name it in that setting"
        )
    }

    /// Compares the passphrase at a server's first start on an external etcd. One with a managed etcd does so before it joins.
    pub async fn check_new_server(&self, datastore: &Datastore) -> Result<()> {
        let has_started =
            [SNAPSHOT_SETTINGS, ADMIN_KUBECONFIG].iter().any(|file| self.data_dir.join(file).is_present());
        if has_started || !datastore.is_shared() || self.datastore.origin == Origin::Managed {
            return Ok(());
        }
        self.check_against_store(&*datastore.store(), Clock::system().now().as_second()).await
    }

    /// While the passphrase is being changed, that of any running server will do.
    async fn check_against_store(&self, store: &dyn Store, now: i64) -> Result<()> {
        let listing =
            store.list(PREFIX, ListOptions::default()).await.context("cannot read the fingerprints")?;
        let published = listing.items.iter().filter_map(|item| parse(&item.value));
        let current = published.filter(|(time, _)| now.abs_diff(*time) < MAX_AGE_SECONDS);
        let fingerprints = Vec::from_iter(current.map(|(_, fingerprint)| fingerprint.to_owned()));
        if fingerprints.is_empty() {
            return Ok(());
        }

        let (installation, cluster) = (self.clone(), identity::cluster_id(store).await?);
        run_on_blocking_thread(Box::new(move || {
            installation.require_passphrase_among(&fingerprints, &cluster)
        }))
        .await
    }
}

/// A description is the salt and the fingerprint, with a space between them.
impl SharedPassphrase for Installation {
    fn describe(&self) -> Result<Option<String>> {
        if !self.seals_for_destination() {
            return Ok(None);
        }

        let passphrase = self.storage.passphrase()?.context("the server has no passphrase")?;
        let salt = Entropy::from_os().uuid();
        Ok(Some(format!("{salt} {}", archive::fingerprint(&passphrase, &salt)?)))
    }

    fn check(&self, description: &str) -> Result<()> {
        let (salt, fingerprint) =
            description.split_once(' ').context("the passphrase's fingerprint is invalid")?;
        self.require_passphrase_among(&[fingerprint.to_owned()], salt)
    }
}

/// One server's part in the comparison.
struct Checker {
    installation: Installation,
    store: Arc<dyn Store>,
    /// The passphrase as last read, and its fingerprint, which is slow to compute.
    known: Option<(Vec<u8>, String)>,
}

impl Checker {
    async fn check(&mut self, now: i64) -> Result<Comparison> {
        // Snapshots read the file anew too.
        let storage = self.installation.storage.clone();
        let passphrase = small_code::spawn_blocking(move || storage.passphrase()).await??;
        let passphrase = passphrase.context("the server has no passphrase")?;

        let fingerprint = match &self.known {
            Some((known, fingerprint)) if *known == passphrase => fingerprint.clone(),
            _ => {
                let cluster = identity::cluster_id(&*self.store).await?;
                let secret = passphrase.clone();
                small_code::spawn_blocking(move || archive::fingerprint(&secret, &cluster)).await??
            }
        };
        self.known = Some((passphrase, fingerprint.clone()));

        compare(&*self.store, &self.installation.node, &fingerprint, now).await
    }
}

/// Reports a problem of this server for as long as another has a different passphrase. Returns if none of its snapshots leave it sealed.
pub(crate) async fn report_differences(
    installation: &Installation,
    store: Arc<dyn Store>,
    context: &Context,
    events: &Recorder,
) {
    if !installation.seals_for_destination() {
        return;
    }

    let node = &installation.node;
    let problem = ProblemReporter::new(context, events.clone(), node, PASSPHRASES_DIFFER);
    let mut checker = Checker { installation: installation.clone(), store, known: None };
    loop {
        match checker.check(context.clock.now().as_second()).await {
            Ok(Comparison { differing, .. }) if !differing.is_empty() => {
                problem.set(Some(differing.join(", ")))
            }
            Ok(Comparison { has_changed, .. }) => {
                problem.set(None);
                // The problem may have been reported before a restart.
                if has_changed {
                    let note = "No server has another passphrase".to_owned();
                    events.event(
                        &node_reference(node),
                        EventType::Normal,
                        PASSPHRASES_DIFFER.resolved_reason,
                        note,
                    );
                }
            }
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to compare the passphrase with the other servers'"
                );
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use settings::recorded::Recorded;

    use super::*;

    #[tokio::test]
    async fn a_new_server_needs_the_passphrase_of_a_running_one() {
        let directory = tempfile::tempdir().expect("a directory");
        let server = |passphrase: Option<&str>| {
            let mut flags = vec!["--volume-backup-repository=/mnt/backup".into()];
            if let Some(passphrase) = passphrase {
                let file = directory.path().join(passphrase);
                pki::write_private(&file, passphrase.as_bytes()).expect("written");
                flags.extend(["--etcd-snapshot-passphrase-file".into(), file.into_os_string()]);
            }
            let storage = Recorded::parse(flags).expect("valid flags");
            Installation {
                data_dir: "/missing".into(),
                node: "n".to_owned(),
                datastore: Default::default(),
                storage,
                settings: None,
            }
        };

        // With a managed etcd.
        let description = server(Some("old")).describe().expect("described").expect("it has a passphrase");
        server(Some("old")).check(&description).expect("the same");
        server(Some("new")).check(&description).expect_err("another");
        server(None).check(&description).expect_err("none");
        assert_eq!(server(None).describe().expect("described"), None);

        // With an external one, in the middle of a change.
        let datastore =
            datastore::DatastoreFlags::default().open(Some(directory.path()), "").await.expect("a store");
        let store = datastore.store();
        let is_admitted =
            async |passphrase, now| server(passphrase).check_against_store(&*store, now).await.is_ok();
        assert!(is_admitted(None, 1000).await);

        let cluster = identity::cluster_id(&*store).await.expect("an ID");
        for name in ["old", "new"] {
            let fingerprint = archive::fingerprint(name.as_bytes(), &cluster).expect("a fingerprint");
            compare(&*store, name, &fingerprint, 1000).await.expect("published");
        }
        for (passphrase, expected) in
            [(Some("old"), true), (Some("new"), true), (Some("third"), false), (None, false)]
        {
            assert_eq!(is_admitted(passphrase, 1030).await, expected, "{passphrase:?}");
        }
        assert!(is_admitted(Some("third"), 4600).await, "the other servers are gone");
    }

    #[tokio::test]
    async fn a_server_with_another_passphrase_counts_until_it_is_corrected_or_gone() {
        let directory = tempfile::tempdir().expect("a directory");
        let datastore =
            datastore::DatastoreFlags::default().open(Some(directory.path()), "").await.expect("a store");
        let store = datastore.store();
        let check = async |server, own, now| compare(&*store, server, own, now).await.expect("compared");

        // Format 1.
        let key = "/skiff/cluster/passphrases/a";
        store.commit(Txn::new().put(key, "1 1000 0000aaaa")).await.expect("written");
        assert!(!store::scan::is_cluster_key(key));
        assert_eq!(check("b", "0000bbbb", 1000).await.differing, ["a"]);
        assert_eq!(check("a", "0000aaaa", 1030).await.differing, ["b"]);

        assert_eq!(
            check("b", "0000aaaa", 1060).await,
            Comparison { differing: Vec::new(), has_changed: true }
        );
        assert_eq!(check("a", "0000aaaa", 1090).await, Comparison::default());

        // An hour later, only one of them still runs.
        check("a", "0000aaaa", 4600).await;
        assert_eq!(check("c", "0000cccc", 4600).await.differing, ["a"]);
    }
}
