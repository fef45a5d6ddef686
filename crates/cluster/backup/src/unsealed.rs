//! Finds the plain-text snapshots that a cluster has left in its bucket before it had a passphrase.
//!
//! Those of 0.5 have no cluster ID, and a name may be that of another cluster's server. But a plain-text snapshot shows its keys, so
//! it counts as this cluster's if it has them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use api_client::events::{EventType, Recorder, node_reference};
use api_client::problem::{ProblemReporter, UNSEALED_SNAPSHOTS};

use crate::archive::{self, Reader};
use crate::key_files::{self, KeyFiles, SERVICE_ACCOUNT_KEY, STORE_KEYS};
use crate::s3::{Bucket, MAX_HEADERS, Object};
use crate::save::Installation;
use crate::support::{print_line, read_limited};

/// Each is rotated on its own, so one is enough. The CA is not among them, since a user may give one to several clusters.
const IDENTIFYING_KEYS: [&str; 2] = [STORE_KEYS, SERVICE_ACCOUNT_KEY];
/// While there is a problem, one request at this interval shows whether the user has dealt with it.
const WATCH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_mins(5);
/// Another server may still upload plain text.
const LIST_INTERVAL: Duration = Duration::from_hours(1);

/// What an object in the bucket is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Finding {
    /// Plain text with this cluster's keys.
    OwnPlain,
    /// Plain text with other keys, or with keys that cannot be read.
    OtherPlain,
    /// Sealed, and with this cluster's ID.
    OwnSealed,
    Other,
}

fn shares_key(own: &KeyFiles, other: &KeyFiles) -> bool {
    own.iter().any(|(name, key)| other.get(name) == Some(key))
}

/// Looks into the objects of one bucket. All of this blocks.
struct Inspector {
    bucket: Bucket,
    cluster: Option<String>,
    keys: KeyFiles,
}

impl Inspector {
    fn new(installation: &Installation) -> Result<Inspector> {
        let bucket = Bucket::new(&installation.storage.s3)?.context("no bucket is set; see --etcd-s3")?;

        let mut keys = KeyFiles::new();
        for name in IDENTIFYING_KEYS {
            let path = installation.data_dir.join("server").join(name);
            keys.insert(name.to_owned(), read_limited(&path, key_files::MAX_BYTES)?);
        }
        Ok(Inspector { bucket, cluster: installation.cluster_id(), keys })
    }

    fn list(&self) -> Result<Vec<Object>> {
        let mut objects = self.bucket.list()?;
        objects.retain(|object| object.size > 0);
        Ok(objects)
    }

    /// Reads the header, and of a plain-text snapshot the files that follow it.
    fn inspect(&self, object: &Object) -> Result<Finding> {
        let Some(header) = self.bucket.read_header(&object.name)? else { return Ok(Finding::Other) };
        if header.is_encrypted() {
            let is_own = header.cluster.is_some() && header.cluster == self.cluster;
            return Ok(if is_own { Finding::OwnSealed } else { Finding::Other });
        }

        match Reader::open(Box::new(self.bucket.stream(object)), None) {
            Ok(reader) if shares_key(&self.keys, &reader.files) => Ok(Finding::OwnPlain),
            Ok(_) => Ok(Finding::OtherPlain),
            Err(error) if error.is::<std::io::Error>() => Err(error),
            Err(error) => {
                let location = self.bucket.location(&object.name);
                tracing::warn!(
                    location,
                    error = format!("{error:#}"),
                    "cannot tell whose snapshot an object is"
                );
                Ok(Finding::OtherPlain)
            }
        }
    }
}

/// `skiff snapshot delete --unsealed`.
pub(crate) fn delete(installation: &Installation) -> Result<()> {
    let inspector = Inspector::new(installation)?;
    let bucket = &inspector.bucket;

    let mut own = Vec::new();
    let mut sealed = Vec::new();
    for object in inspector.list()? {
        match inspector.inspect(&object)? {
            Finding::OwnPlain => own.push(object.name),
            Finding::OwnSealed => sealed.push(object),
            Finding::OtherPlain => print_line(&format!(
                "kept {}, which is plain text, but does not have this cluster's keys",
                bucket.location(&object.name)
            )),
            Finding::Other => {}
        }
    }

    if own.is_empty() {
        print_line(&format!("{} has no plain-text snapshot of this cluster", bucket.location("")));
        return Ok(());
    }
    let newest = sealed.first().with_context(|| {
        format!(
            "nothing was deleted, since {} has no sealed snapshot of this cluster; set a passphrase, and run `skiff snapshot save`",
            bucket.location("")
        )
    })?;
    check_can_be_restored(installation, bucket, newest).with_context(|| {
        format!(
            "nothing was deleted, since {} would not restore the cluster; run `skiff snapshot save`",
            bucket.location(&newest.name)
        )
    })?;

    for name in own {
        bucket.delete(&name)?;
        print_line(&format!("deleted {}", bucket.location(&name)));
    }
    Ok(())
}

/// A sealed snapshot may be all that is left, so its header is not enough.
fn check_can_be_restored(installation: &Installation, bucket: &Bucket, object: &Object) -> Result<()> {
    let passphrase = installation.storage.passphrase()?.context("no passphrase is set")?;
    archive::verify(&mut bucket.stream(object), Some(&passphrase)).map(drop)
}

/// What a server knows of its bucket. It reads each object once.
#[derive(Clone, Default)]
struct Survey {
    /// By name and time of upload.
    findings: BTreeMap<(String, String), Finding>,
    /// Whether objects are left for the next round.
    is_partial: bool,
}

impl Survey {
    fn own_plain(&self) -> impl Iterator<Item = &str> {
        let own = self.findings.iter().filter(|(_, finding)| **finding == Finding::OwnPlain);
        own.map(|((name, _), _)| name.as_str())
    }

    /// Looks into at most [`MAX_HEADERS`] further objects. Returns the problem, if there is one.
    fn advance(&mut self, installation: &Installation) -> Result<Option<String>> {
        let inspector = Inspector::new(installation)?;

        let is_unchanged = match self.own_plain().next() {
            Some(name) if !self.is_partial => inspector.bucket.size(name)?.is_some(),
            _ => false,
        };
        if !is_unchanged {
            self.update(inspector.list()?, &|object| inspector.inspect(object))?;
        }

        let count = self.own_plain().count();
        let first = self.own_plain().next().map(|name| inspector.bucket.location(name));
        Ok(first.map(|first| if count > 1 { format!("{first} and {} more", count - 1) } else { first }))
    }

    fn update(&mut self, objects: Vec<Object>, inspect: &dyn Fn(&Object) -> Result<Finding>) -> Result<()> {
        let mut earlier = std::mem::take(&mut self.findings);
        let mut unknown = Vec::new();
        for object in objects {
            match earlier.remove_entry(&(object.name.clone(), object.modified.clone())) {
                Some(known) => self.findings.extend([known]),
                None => unknown.push(object),
            }
        }

        // It stays so after a failure.
        self.is_partial = true;
        for object in unknown.iter().take(MAX_HEADERS) {
            self.findings.insert((object.name.clone(), object.modified.clone()), inspect(object)?);
        }
        self.is_partial = unknown.len() > MAX_HEADERS;
        Ok(())
    }
}

/// Reports a problem of this server for as long as its bucket has plain-text snapshots of the cluster. Returns if it has no bucket,
/// if the user has chosen plain text, or if it has no passphrase, which is a problem of its own.
pub(crate) async fn report(installation: &Installation, context: &Context, events: &Recorder) {
    if !installation.uses_s3() || !installation.may_leave_machine() {
        return;
    }

    // The problem may have been reported before a restart.
    let node = &installation.node;
    let end_earlier_report = |note: &str| {
        events.event(
            &node_reference(node),
            EventType::Normal,
            UNSEALED_SNAPSHOTS.resolved_reason,
            note.to_owned(),
        );
    };
    if installation.storage.etcd_snapshot_allow_plaintext {
        return end_earlier_report("Snapshots in S3 may be plain text");
    }

    let problem = ProblemReporter::new(context, events.clone(), node, UNSEALED_SNAPSHOTS);
    let mut has_reported = false;
    let mut survey = Survey::default();
    loop {
        let (installation, mut next) = (installation.clone(), survey.clone());
        let round = small_code::spawn_blocking(move || (next.advance(&installation), next)).await;
        let outcome = round.context("the search panicked").and_then(|(outcome, next)| {
            survey = next;
            outcome
        });

        let delay = match outcome {
            Ok(Some(snapshots)) => {
                problem.set(Some(snapshots));
                has_reported = true;
                WATCH_INTERVAL
            }
            Ok(None) if survey.is_partial => WATCH_INTERVAL,
            Ok(None) => {
                problem.set(None);
                if !std::mem::replace(&mut has_reported, true) {
                    end_earlier_report("The bucket has no plain-text snapshot of this cluster");
                }
                LIST_INTERVAL
            }
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "failed to search S3 for plain-text snapshots");
                RETRY_DELAY
            }
        };
        tokio::time::sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_large_bucket_is_read_in_rounds_and_each_object_once() {
        let object =
            |number: usize| Object { name: number.to_string(), size: 1, modified: "then".to_owned() };
        let requests = Cell::new(0);
        let inspect = |object: &Object| {
            requests.update(|count| count + 1);
            Ok(if object.name == "149" { Finding::OwnPlain } else { Finding::Other })
        };
        let mut survey = Survey::default();
        let mut round = |objects: usize| {
            survey.update((0..objects).map(object).collect(), &inspect).expect("no request fails");
            (requests.take(), survey.is_partial, survey.own_plain().count())
        };

        assert_eq!(round(150), (100, true, 0));
        assert_eq!(round(150), (50, false, 1));
        assert_eq!(round(150), (0, false, 1));
        assert_eq!(round(149), (0, false, 0));
    }
}
