//! Static pods: those defined by a directory of manifests, which run with or without a control plane. Each has a
//! read-only mirror pod in the API, which is written here.
//!
//! `plan` decides; pod workers run static pods like any others.

mod manifest;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use host::notify::Watch;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Client;
use kube::api::PostParams;
use offload::PathExt;
use small_code::{SpawnBoxed, SpawnBoxedInSet};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::config::Config;
use crate::rules::pod::{is_mirror, namespace, uid};
use crate::shared::api::{RequestError, delete_pod, with_request_timeout};

pub(crate) use manifest::DesiredPods;

const WRITE_BACKOFF: Backoff = Backoff::from_millis(1_000, 60_000);
/// The informer may lag behind a write, so the same mirror pod is not written again for this long.
const REWRITE_DELAY: Duration = Duration::from_millis(300);
/// How often the manifests are checked for changes that the watch does not report.
const POLL_INTERVAL: Duration = Duration::from_secs(20);

/// Reads the directory now and whenever it changes, until the receiver is dropped.
pub(crate) fn watch_manifests(context: &Context, config: &Config) -> watch::Receiver<DesiredPods> {
    let Some(directory) = config.static_pod_path.clone() else { return watch::channel(DesiredPods::new()).1 };
    let files = read_manifests(&context.clock, config, &directory, &BTreeMap::new()).unwrap_or_default();
    let (sender, receiver) = watch::channel(manifest::by_name(&files));

    let reading = reread_on_change(context.clock.clone(), config.clone(), directory, files, sender);
    context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(reading));
    receiver
}

fn read_manifests(
    clock: &Clock,
    config: &Config,
    dir: &Path,
    before: &BTreeMap<String, Pod>,
) -> Option<BTreeMap<String, Pod>> {
    match manifest::read(dir, config, clock.now(), before) {
        Ok(pods) => Some(pods),
        Err(error) => {
            tracing::warn!(directory = %dir.display(), %error, "failed to read the static pod directory");
            None
        }
    }
}

async fn reread_on_change(
    clock: Clock,
    config: Config,
    path: PathBuf,
    mut files: BTreeMap<String, Pod>,
    sender: watch::Sender<DesiredPods>,
) {
    let mut read_versions = None;
    let mut was_notified = true;
    while !sender.is_closed() {
        // Created anew each time, because the directory may have been replaced. A single file is replaced in its parent.
        let directory = match path.parent() {
            Some(parent) if !path.is_directory() => parent,
            _ => &path,
        };
        let watch = Watch::of_directory(directory);

        let versions = file_versions(&path);
        if (was_notified || versions != read_versions)
            && let Some(current_files) = read_manifests(&clock, &config, &path, &files)
        {
            read_versions = versions;
            files = current_files;
            let desired = manifest::by_name(&files);
            sender.send_if_modified(|known| {
                let same = known.values().map(uid).eq(desired.values().map(uid));
                if !same {
                    *known = desired;
                }
                !same
            });
        }

        // The watch misses new links, and changes to the files that links lead to.
        let notified = async {
            if let Err(error) = async { watch?.changed().await }.await {
                tracing::debug!(directory = %directory.display(), %error, "failed to watch the static pod directory; polling it");
                std::future::pending::<()>().await;
            }
        };
        was_notified = tokio::time::timeout(POLL_INTERVAL, notified).await.is_ok();
    }
}

/// What changes when a manifest does, so that a poll parses and reports nothing twice.
#[derive(PartialEq)]
struct FileVersion {
    path: PathBuf,
    inode: u64,
    ctime: i64,
    ctime_nanos: i64,
}

fn file_versions(path: &Path) -> Option<Vec<FileVersion>> {
    let files = manifest::list(path).ok()?.into_iter();
    let versions = files.map(|(path, metadata)| FileVersion {
        path,
        inode: metadata.ino(),
        ctime: metadata.ctime(),
        ctime_nanos: metadata.ctime_nsec(),
    });
    Some(versions.collect())
}

/// The static pod with the API metadata and status of its mirror pod.
pub(crate) fn with_mirror(static_pod: &Pod, mirror: &Pod) -> Pod {
    let from_api = mirror.metadata.clone();
    let metadata = ObjectMeta {
        uid: from_api.uid,
        resource_version: from_api.resource_version,
        creation_timestamp: from_api.creation_timestamp,
        generation: from_api.generation,
        ..static_pod.metadata.clone()
    };
    Pod { metadata, spec: static_pod.spec.clone(), status: mirror.status.clone() }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    Start(Arc<Pod>),
    Terminate(Arc<Pod>),
    CreateMirror(Arc<Pod>),
    DeleteMirror(Arc<Pod>),
}

type Pods = BTreeMap<ObjectKey, Arc<Pod>>;

/// Reconciles pods with manifests, and mirror pods with pods. A changed manifest is a new pod, which starts after the
/// old one has terminated. `api_pods` has all mirror pods and the API's pods of these names; `None` until the informer has
/// synced.
pub(crate) fn plan(desired: &DesiredPods, running: &Pods, api_pods: Option<&Pods>) -> Vec<Step> {
    let is_desired =
        |key: &ObjectKey, pod: &Pod| desired.get(key).is_some_and(|desired| uid(desired) == uid(pod));
    let mut steps = Vec::new();
    for (key, pod) in running.iter().filter(|(key, pod)| !is_desired(key, pod)) {
        tracing::debug!(pod = %key, "static pod manifest was removed or changed");
        steps.push(Step::Terminate(pod.clone()));
    }
    for (key, pod) in desired {
        if !running.contains_key(key) {
            steps.push(Step::Start(Arc::new(pod.clone())));
        }
    }

    let Some(api_pods) = api_pods else { return steps };
    for (key, pod) in running {
        match api_pods.get(key) {
            None if is_desired(key, pod) => steps.push(Step::CreateMirror(pod.clone())),
            Some(mirror) if is_mirror(mirror) => {
                let deleted = mirror.metadata.deletion_timestamp.is_some();
                if uid(mirror) != uid(pod) || deleted {
                    steps.push(Step::DeleteMirror(mirror.clone()));
                }
            }
            // No mirror pod is needed, or a regular pod has the name.
            _ => {}
        }
    }

    let orphaned = api_pods.iter().filter(|(key, pod)| is_mirror(pod) && !running.contains_key(key));
    steps.extend(orphaned.map(|(_, mirror)| Step::DeleteMirror(mirror.clone())));

    // Any user can create such mirror pods, and deleting them again and again would only load the API server.
    steps.retain(|step| !matches!(step, Step::DeleteMirror(mirror) if is_kept_by_finalizers(mirror)));
    steps
}

fn is_kept_by_finalizers(pod: &Pod) -> bool {
    let has_finalizers = pod.metadata.finalizers.as_ref().is_some_and(|finalizers| !finalizers.is_empty());
    has_finalizers && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Creates and deletes mirror pods, one write per name at a time.
pub(crate) struct MirrorPodWriter {
    client: Client,
    node_name: String,
    tasks: JoinSet<(ObjectKey, Result<(), RequestError>)>,
    in_flight: BTreeSet<ObjectKey>,
    backoffs: BTreeMap<ObjectKey, WriteBackoff>,
}

struct WriteBackoff {
    consecutive_failures: u32,
    /// The earliest next write.
    until: Instant,
}

impl MirrorPodWriter {
    pub fn new(client: Client, node_name: &str) -> Self {
        let node_name = node_name.to_owned();
        Self {
            client,
            node_name,
            tasks: JoinSet::new(),
            in_flight: BTreeSet::new(),
            backoffs: BTreeMap::new(),
        }
    }

    /// Starts a write, unless one for this name is in progress or backing off.
    pub fn start_write(&mut self, step: Step) {
        let (Step::CreateMirror(pod) | Step::DeleteMirror(pod)) = &step else { return };
        let key = ObjectKey::of(pod.as_ref());
        let is_backing_off = self.backoffs.get(&key).is_some_and(|backoff| backoff.until > Instant::now());
        if is_backing_off || !self.in_flight.insert(key.clone()) {
            return;
        }

        let client = self.client.clone();
        let node_name = self.node_name.clone();
        self.tasks.spawn_boxed(async move {
            let result = match &step {
                Step::CreateMirror(pod) => {
                    with_request_timeout(create_mirror_pod(&client, &node_name, pod)).await
                }
                Step::DeleteMirror(mirror) => delete_pod(&client, mirror, mirror.metadata.uid.clone()).await,
                Step::Start(_) | Step::Terminate(_) => Ok(()),
            };
            (key, result)
        });
    }

    /// Returns when a write completes or a backoff expires.
    pub async fn next(&mut self) {
        let now = Instant::now();
        self.backoffs.retain(|_, backoff| backoff.consecutive_failures > 0 || backoff.until > now);
        let due = self.backoffs.values().map(|backoff| backoff.until).filter(|until| *until > now).min();
        let backoff_over = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            Some(done) = self.tasks.join_next(), if !self.tasks.is_empty() => match done {
                Ok((key, response)) => self.handle_write_result(key, response),
                Err(error) => {
                    tracing::error!(%error, "mirror pod task crashed");
                    self.in_flight.clear();
                }
            },
            () = backoff_over => {}
        }
    }

    fn handle_write_result(&mut self, key: ObjectKey, response: Result<(), RequestError>) {
        self.in_flight.remove(&key);

        let (consecutive_failures, delay) = match response {
            Ok(()) => (0, REWRITE_DELAY),
            Err(error) => {
                tracing::warn!(pod = %key, error = error.to_string(), "failed to write the mirror pod; retrying");
                let failures = self.backoffs.get(&key).map_or(0, |backoff| backoff.consecutive_failures);
                (failures + 1, WRITE_BACKOFF.delay(failures))
            }
        };
        self.backoffs.insert(key, WriteBackoff { consecutive_failures, until: Instant::now() + delay });
    }
}

async fn create_mirror_pod(client: &Client, node_name: &str, pod: &Pod) -> kube::Result<()> {
    let node = Api::<Node>::all(client.clone()).get(node_name).await?;
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node_name.to_owned(),
        uid: node.metadata.uid.unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: None,
    };

    let metadata = ObjectMeta {
        name: pod.metadata.name.clone(),
        namespace: pod.metadata.namespace.clone(),
        labels: pod.metadata.labels.clone(),
        annotations: pod.metadata.annotations.clone(),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    let mirror = Pod { metadata, spec: pod.spec.clone(), status: None };

    let api = Api::<Pod>::namespaced(client.clone(), namespace(pod));
    match api.create(&PostParams::default(), &mirror).await {
        // The informer lags behind our last write.
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(()),
        result => result.map(drop),
    }
}

#[cfg(test)]
mod tests;
