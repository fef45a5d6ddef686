//! Watches the ConfigMaps with stub domains, passes them on, and reports invalid entries as events.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Informer, Selection};
use api_client::problem::REPEAT_INTERVAL;
use api_client::selector;
use api_client::{Api, Context};
use futures::stream::{FuturesUnordered, StreamExt as _};
use k8s_openapi::api::core::v1::ConfigMap;
use tokio::sync::{Notify, watch};

use crate::role::NAMESPACE;
use crate::saved::SavedFile;
use crate::stub_domains::{COREDNS_CUSTOM, KUBE_DNS, Parser};
use crate::updates::{Desired, Settings};

/// How often a missing permission is checked again. Only Skiff's API server grants it by default.
const PERMISSION_INTERVAL: Duration = Duration::from_secs(60);
/// The most events for one version of a ConfigMap.
const MAX_EVENTS: usize = 10;

pub(crate) const FILE: &str = "dns-settings.json";

/// Keeps the settings in `desired` current. Never returns.
pub(crate) async fn follow(
    context: &Context,
    domain: &str,
    own_addresses: &[IpAddr],
    desired: &watch::Sender<Desired>,
    mut file: SavedFile,
) {
    // The problems of the saved settings were reported when those were new.
    let mut settings: Settings = file.load().unwrap_or_default();
    desired.send_modify(|desired| desired.settings = Some(Arc::new(settings.clone())));

    let api: Api<ConfigMap> = Api::namespaced(context.client.clone(), NAMESPACE);
    wait_for_permission(&api).await;

    let changed = Arc::new(Notify::new());
    let informers = [KUBE_DNS, COREDNS_CUSTOM].map(|name| {
        let selection = Selection::from(selector::named(name));
        let informer = Informer::start(&context.tasks, context.shutdown.clone(), api.clone(), selection);
        let changed = changed.clone();
        informer.on_change(move |_| changed.notify_one());
        (name, informer)
    });

    // A ConfigMap that was deleted while this node was down causes no event, only the end of the first list.
    let mut first_lists: FuturesUnordered<_> =
        informers.iter().map(|(_, informer)| informer.synced()).collect();
    let events = Recorder::new(context, "cluster-dns", None);
    let mut reported_versions: BTreeMap<&str, Option<String>> = BTreeMap::new();
    let mut invalid = BTreeSet::new();
    loop {
        let is_repetition = tokio::select! {
            () = changed.notified() => false,
            Some(()) = first_lists.next() => false,
            // Events expire, and `skiff why` knows of a skipped entry only from them.
            () = tokio::time::sleep(REPEAT_INTERVAL), if !invalid.is_empty() => true,
        };

        let were_invalid = std::mem::take(&mut invalid);
        let mut parser = Parser::new(domain, own_addresses);
        for (name, informer) in &informers {
            let has_synced = informer.has_synced();
            let config_map = informer.list().pop();
            if has_synced || config_map.is_some() {
                let data = config_map.as_ref().and_then(|config_map| config_map.data.clone());
                settings.insert((*name).to_owned(), data.unwrap_or_default());
            }
            let problems = settings.get(*name).map(|data| parser.add(name, data)).unwrap_or_default();

            let Some(config_map) = config_map else { continue };
            let version = config_map.metadata.resource_version.clone();
            if !problems.is_empty() {
                invalid.insert(*name);
            } else if were_invalid.contains(name) {
                let note = "All entries are valid again".to_owned();
                events.event(&reference(&*config_map), EventType::Normal, "ValidDNSConfig", note);
            }
            if reported_versions.insert(*name, version.clone()) == Some(version) && !is_repetition {
                continue;
            }

            for problem in problems.into_iter().take(MAX_EVENTS) {
                tracing::warn!(config_map = *name, ?problem, "skipping an invalid DNS setting");
                events.event(&reference(&*config_map), EventType::Warning, "InvalidDNSConfig", problem);
            }
        }
        if is_repetition {
            continue;
        }
        desired.send_modify(|desired| desired.settings = Some(Arc::new(settings.clone())));

        let current = settings.clone();
        file.save(move || current).await;
    }
}

async fn wait_for_permission(api: &Api<ConfigMap>) {
    let is_forbidden = || async {
        matches!(api.get_opt(KUBE_DNS).await, Err(kube::Error::Api(status)) if status.code == 403)
    };
    if !is_forbidden().await {
        return;
    }

    tracing::warn!("stub domains are off: not allowed to read the ConfigMap {NAMESPACE}/{KUBE_DNS}");
    while is_forbidden().await {
        tokio::time::sleep(PERMISSION_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use api_machinery::clock::Clock;
    use api_machinery::entropy::Entropy;
    use kube::client::Body;
    use serde_json::json;
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn format_1_of_the_saved_settings_opens() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testing/e2e/fixtures/node-state");
        let settings: Settings = SavedFile::new(Some(&fixtures), FILE).load().expect("format 1");
        assert!(settings[KUBE_DNS]["stubDomains"].contains("corp.example"));
    }

    /// An API whose `coredns-custom` never changes and has an invalid entry. It signals each write of an event.
    fn api(events: mpsc::UnboundedSender<()>) -> kube::Client {
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let query = request.uri().query().unwrap_or_default().to_owned();
            if request.uri().path().contains("/events") {
                events.send(()).expect("the test listens");
            }

            let metadata = json!({"name": COREDNS_CUSTOM, "namespace": NAMESPACE, "resourceVersion": "1"});
            let config_map = json!({"metadata": metadata, "data": {"odd.server": "odd.example { whoami }"}});
            let items = Vec::from_iter(query.contains(COREDNS_CUSTOM).then_some(config_map));
            let body = json!({"metadata": {"resourceVersion": "1"}, "items": items}).to_string();
            async move {
                if query.contains("watch=") {
                    std::future::pending::<()>().await;
                }
                http::Response::builder().body(Body::from(body.into_bytes()))
            }
        });
        kube::Client::new(service, NAMESPACE)
    }

    #[tokio::test(start_paused = true)]
    async fn the_warning_about_an_unchanged_config_map_is_repeated() {
        let (sender, mut events) = mpsc::unbounded_channel();
        let context = Context {
            client: api(sender),
            clock: Clock::system(),
            entropy: Entropy::seeded(7),
            tasks: Default::default(),
            shutdown: Default::default(),
        };
        let desired = watch::Sender::default();
        let following = follow(&context, "cluster.local", &[], &desired, SavedFile::new(None, FILE));

        // The first warning and the recorder's retries are over by then.
        let repetition = async {
            tokio::time::sleep(REPEAT_INTERVAL * 3 / 2).await;
            while events.try_recv().is_ok() {}
            tokio::time::timeout(REPEAT_INTERVAL, events.recv()).await
        };
        tokio::select! {
            () = following => panic!("it never returns"),
            repetition = repetition => assert_eq!(repetition, Ok(Some(()))),
        }
    }
}
