//! Queues a HelmChart when it, its HelmChartConfig or its Job changes, and watches what the controller needs in order to run.

use std::sync::Arc;

use api_client::informer::{Change, Informer, Selection};
use api_client::metadata_api::MetadataApi;
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use api_machinery::names;
use kube::core::{ApiResource, DynamicObject, ObjectMeta, PartialObjectMeta};
use pod_rules::helm::{CHART_KEY, CRD_LABEL, SYSTEM_NAMESPACE};
use pod_rules::volumes::annotation;
use small_code::SpawnBoxed;
use tokio::sync::Notify;

use super::chart::{API_VERSION, CHARTS, CONFIGS, id_of};
use super::kinds::{ADMISSION_ANNOTATION, API_SERVER_SELECTOR};

type Watched = PartialObjectMeta<DynamicObject>;

pub(super) fn start(context: &Context, queue: &WorkQueue<ObjectKey>) {
    let charts = watch(context, API_VERSION, CHARTS, None);
    let configs = watch(context, API_VERSION, CONFIGS, None);
    for informer in [&charts, &configs] {
        let queue = queue.clone();
        informer.on_change(move |change| {
            if !changes_only_status(&change) {
                queue.add(ObjectKey::of(&**change.latest()));
            }
        });
    }

    // Anyone can annotate a Job of their own, again and again. So a Job's change queues only a chart that exists.
    let jobs = watch(context, "batch/v1", "jobs", Some(CHART_KEY));
    let job_queue = queue.clone();
    jobs.on_change(move |change| {
        if let Some(key) = chart_of_job(&change.latest().metadata)
            && charts.get(&key).is_some()
        {
            job_queue.add(key);
        }
    });

    // A chart may have gone while no controller ran, and left its Job and credentials behind.
    let queue = queue.clone();
    let shutdown = context.shutdown.clone();
    context.tasks.spawn_boxed(async move {
        if shutdown.run_until_cancelled(jobs.synced()).await.is_some() {
            jobs.list().iter().filter_map(|job| chart_of_job(&job.metadata)).for_each(|key| queue.add(key));
        }
    });
}

/// Notifies when one of Skiff's CRDs changes, or an API server without the admission check shows itself.
pub(super) fn prerequisites(context: &Context) -> Arc<Notify> {
    let changed = Arc::new(Notify::new());

    let crds = watch(context, "apiextensions.k8s.io/v1", "customresourcedefinitions", Some(CRD_LABEL));
    let crd_changed = changed.clone();
    crds.on_change(move |_| crd_changed.notify_one());

    let servers = watch(context, "coordination.k8s.io/v1", "leases", Some(API_SERVER_SELECTOR));
    let server_found = changed.clone();
    servers.on_change(move |change| {
        let lease = &change.latest().metadata;
        if lease.namespace.as_deref() == Some(SYSTEM_NAMESPACE)
            && annotation(lease, ADMISSION_ANNOTATION).is_none()
        {
            server_found.notify_one();
        }
    });
    changed
}

/// The controller's own reports must not wake it: an error whose text differs each time would become a busy loop.
fn changes_only_status(change: &Change<'_, Watched>) -> bool {
    let (Some(old), Some(new)) = (change.old, change.new) else { return false };
    let (old, new) = (&old.metadata, &new.metadata);

    old.uid == new.uid
        && old.generation == new.generation
        && old.annotations == new.annotations
        && old.finalizers == new.finalizers
        && old.deletion_timestamp == new.deletion_timestamp
}

/// The chart that a Job names, if the controller could have created that Job for it.
fn chart_of_job(job: &ObjectMeta) -> Option<ObjectKey> {
    let (namespace, name) = job.annotations.as_ref()?.get(CHART_KEY)?.split_once('/')?;
    if !names::is_dns1123_label(namespace).is_empty() || !names::is_dns1123_subdomain(name).is_empty() {
        return None;
    }

    let key = ObjectKey::new(namespace, name);
    let job_namespace = job.namespace.as_deref()?;
    let is_in_workspace = job_namespace == SYSTEM_NAMESPACE || job_namespace == namespace;
    let has_label = *job.labels.as_ref()?.get(CHART_KEY)? == id_of(&key);
    (is_in_workspace && has_label).then_some(key)
}

pub(crate) fn watch(
    context: &Context,
    api_version: &str,
    plural: &str,
    label: Option<&str>,
) -> Informer<Watched> {
    let (group, version) = api_version.split_once('/').unwrap_or_default();
    let resource = ApiResource {
        group: group.to_owned(),
        version: version.to_owned(),
        api_version: api_version.to_owned(),
        kind: String::new(),
        plural: plural.to_owned(),
    };

    let api = MetadataApi::new(context.client.clone(), None, &resource);
    let selection = Selection { labels: label.map(str::to_owned), fields: None };
    Informer::start_metadata(&context.tasks, context.shutdown.clone(), api, selection)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(namespace: &str, chart: &str, label: &str) -> ObjectMeta {
        ObjectMeta {
            namespace: Some(namespace.to_owned()),
            annotations: Some([(CHART_KEY.to_owned(), chart.to_owned())].into()),
            labels: Some([(CHART_KEY.to_owned(), label.to_owned())].into()),
            ..ObjectMeta::default()
        }
    }

    #[test]
    fn a_job_names_only_a_chart_that_could_have_created_it() {
        let key = ObjectKey::new("team", "web");
        let id = id_of(&key);
        for namespace in ["team", "kube-system"] {
            assert_eq!(chart_of_job(&job(namespace, "team/web", &id)), Some(key.clone()));
        }

        assert_eq!(chart_of_job(&job("other", "team/web", &id)), None);
        assert_eq!(chart_of_job(&job("team", "team/web", "yes")), None);
        let invalid = id_of(&ObjectKey::new("team", "b/c"));
        assert_eq!(chart_of_job(&job("team", "team/b/c", &invalid)), None);
    }
}
