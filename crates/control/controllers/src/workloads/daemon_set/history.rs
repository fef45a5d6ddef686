//! Which ControllerRevisions of a DaemonSet are deleted. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use pod_rules::partial::PartialPod;
use small_code::CollectBTree;

use super::pod;
use crate::workloads::revisions::{self, History, REVISION_LABEL};

const DUPLICATE_GRACE: Duration = Duration::from_secs(60);

/// The hash with which the pods of a revision are labelled. The name stands in for a missing label.
pub(super) fn hash_of(revision: &ControllerRevision) -> &str {
    let label = revision.metadata.labels.as_ref().and_then(|labels| labels.get(REVISION_LABEL));
    label.map_or_else(|| revisions::name(revision), String::as_str)
}

/// Other revisions with the template of the newest, as a restore from a backup may leave them.
pub(super) fn duplicates(history: &History) -> Vec<Arc<ControllerRevision>> {
    let newest = &history.newest;
    let others = history.all.iter().filter(|revision| revision.metadata.name != newest.metadata.name);
    others.filter(|revision| revision.data == newest.data).cloned().collect()
}

/// How much longer the duplicates of the newest revision are kept, if at all. Upstream does not reconcile when a client adds
/// a revision, so the client can still work with the older one. A conformance test does.
pub(super) fn grace_of_duplicates(history: &History, now: Timestamp) -> Option<Duration> {
    let created = history.newest.metadata.creation_timestamp.as_ref()?.0;
    let age = Duration::try_from(now.duration_since(created)).ok()?;
    DUPLICATE_GRACE.checked_sub(age).filter(|left| !left.is_zero())
}

/// The oldest revisions beyond `limit`. Old revisions that still have pods are kept, but count against it.
pub(super) fn beyond_limit(
    history: &History,
    pods: &[Arc<PartialPod>],
    limit: i32,
) -> Vec<Arc<ControllerRevision>> {
    let live_hashes: BTreeSet<&str> = pods.iter().map(|one| pod::revision_hash(one)).collect_btree();
    let live = history.all.iter().filter(|revision| live_hashes.contains(hash_of(revision)));
    let used: BTreeSet<String> =
        live.chain([&history.newest]).map(|revision| revisions::name(revision).to_owned()).collect_btree();
    let old_but_used = i32::try_from(used.len() - 1).unwrap_or(i32::MAX);
    revisions::beyond_history_limit(&history.all, &used, limit.saturating_sub(old_but_used).max(0))
}
