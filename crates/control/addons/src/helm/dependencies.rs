//! Watches what a deployed chart depends on besides its own objects: its values Secrets and the records of its release.
//! Each has a watch of its own, which needs no cache of all Secrets.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::informer::{Informer, Selection};
use api_client::metadata_api::MetadataApi;
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey, selector};
use api_machinery::meta;
use k8s_openapi::api::core::v1::Secret;
use kube::core::{ApiResource, DynamicObject, PartialObjectMeta};
use offload::Mutex;
use serde_json::Value;
use tokio_util::sync::DropGuard;

use super::release::{Location, record_selector};

/// A chart with more dependencies is polled.
const MAX_WATCHES: usize = 10;

#[derive(PartialEq)]
struct Dependency {
    plural: &'static str,
    namespace: String,
    labels: Option<String>,
    name: Option<String>,
}

struct Watches {
    dependencies: Vec<Dependency>,
    informers: Vec<Informer<PartialObjectMeta<DynamicObject>>>,
    _stop: DropGuard,
}

pub(super) struct DependencyWatcher {
    context: Context,
    queue: WorkQueue<ObjectKey>,
    by_chart: Mutex<BTreeMap<ObjectKey, Arc<Watches>>>,
}

impl DependencyWatcher {
    pub fn new(context: Context, queue: WorkQueue<ObjectKey>) -> Self {
        Self { context, queue, by_chart: Mutex::default() }
    }

    /// Starts or keeps the watches of a chart. Returns whether they are established, so that any change will queue the chart.
    pub fn watch(&self, key: &ObjectKey, chart: &Value, config: &Value, release: &Location) -> bool {
        let dependencies = dependencies_of(chart, config, release);
        if dependencies.len() > MAX_WATCHES {
            self.forget(key);
            return false;
        }

        let known = self.by_chart.lock().get(key).cloned();
        if let Some(known) = known.filter(|known| known.dependencies == dependencies) {
            return known.informers.iter().all(Informer::has_synced);
        }
        let started = self.start(key, dependencies);
        self.by_chart.lock().insert(key.clone(), Arc::new(started));
        false
    }

    pub fn forget(&self, key: &ObjectKey) {
        self.by_chart.lock().remove(key);
    }

    fn start(&self, key: &ObjectKey, dependencies: Vec<Dependency>) -> Watches {
        let stop = self.context.shutdown.child_token();
        let mut informers = Vec::new();
        for Dependency { plural, namespace, labels, name } in &dependencies {
            let resource = ApiResource { plural: (*plural).to_owned(), ..ApiResource::erase::<Secret>(&()) };
            let api = MetadataApi::new(self.context.client.clone(), Some(namespace), &resource);
            let selection = match name {
                Some(name) => Selection::from(selector::named(name)),
                None => Selection { labels: labels.clone(), fields: None },
            };
            let informer = Informer::start_metadata(&self.context.tasks, stop.clone(), api, selection);

            let queue = self.queue.clone();
            let key = key.clone();
            informer.on_change(move |_| queue.add(key.clone()));
            informers.push(informer);
        }
        Watches { dependencies, informers, _stop: stop.drop_guard() }
    }
}

fn dependencies_of(chart: &Value, config: &Value, release: &Location) -> Vec<Dependency> {
    let records = Dependency {
        plural: release.plural(),
        namespace: release.namespace.clone(),
        labels: Some(record_selector(chart)),
        name: None,
    };
    let mut dependencies = vec![records];

    for object in [chart, config] {
        for reference in object["spec"]["valuesSecrets"].as_array().into_iter().flatten() {
            let Some(name) = reference["name"].as_str() else { continue };
            dependencies.push(Dependency {
                plural: "secrets",
                namespace: meta::namespace(object).to_owned(),
                labels: None,
                name: Some(name.to_owned()),
            });
        }
    }
    dependencies
}
