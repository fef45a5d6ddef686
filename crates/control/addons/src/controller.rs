//! The loop over all manifest files: when the directory changes, after failures, and periodically.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::Context;
use api_client::events::{EventType, Recorder};
use host::notify::Watch;
use small_code::StableSort;
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::addon::{Addon, Problem, delete_objects};
use crate::api::{Location, ObjectClient};
use crate::directory::{Listing, selects};
use crate::manifest::Document;
use crate::object::ObjectRef;
use crate::record::{self, REPORT_INTERVAL, Record};
use crate::traefik::image::TraefikImage;
use crate::traefik::{self, TRAEFIK, Traefik};
use crate::{acme, helm};

/// The delay between passes while a file is not applied.
const RETRY: Backoff = Backoff::from_millis(250, 10_000);
/// How long the kinds of new CRDs may take to be served before that is an error.
const CRD_TIMEOUT: Duration = Duration::from_secs(5);
const CRD_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most problems that are reported for one file.
const MAX_REPORTED: usize = 8;

/// The add-on settings of one server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The manifests directory.
    pub directory: PathBuf,
    /// This server's name, which is unique in the cluster.
    pub server_name: String,
    /// Add-ons and subdirectories that are not applied, and whose objects are deleted.
    pub disabled: Vec<String>,
    /// The image of the packaged Traefik, if it is enabled.
    pub traefik_image: Option<TraefikImage>,
    /// Its ACME settings, if it gets certificates.
    pub acme: Option<acme::Config>,
    /// The settings of the Helm controller, unless it is disabled.
    pub helm: Option<helm::Config>,
    /// How often objects and subdirectories are checked for changes.
    pub resync_interval: Duration,
}

/// Keeps the directory applied until shutdown. Fails only if it cannot be prepared.
pub async fn run(context: Context, mut config: Config) -> Result<()> {
    let directory = config.directory.clone();
    let failed = || format!("cannot write to {}", directory.display());
    host::files::create_dir_if_missing(&directory, 0o700).with_context(failed)?;
    if config.traefik_image.is_none() && traefik::has_manifest(&directory) {
        config.disabled.push(TRAEFIK.to_owned());
    }

    if config.helm.is_some()
        && let Some(Err(error)) = context.shutdown.run_until_cancelled(helm::prepare(&context)).await
    {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to prepare for HelmCharts; the Helm controller will retry"
        );
    }

    let client = ObjectClient::new(context.client.clone());
    let controller = Controller {
        client: context.client.clone(),
        events: Recorder::new(&context, "addon-controller", Some(config.server_name.clone())),
        has_disabled_objects: !config.disabled.is_empty(),
        traefik: config
            .traefik_image
            .clone()
            .map(|image| Traefik::new(client, &directory, image, config.acme.clone())),
        config,
        addons: BTreeMap::new(),
        reported: BTreeMap::new(),
        directory_errors: (Vec::new(), Instant::now()),
    };
    context.shutdown.run_until_cancelled(controller.run()).await;
    Ok(())
}

/// A document to apply in this pass.
struct PendingDocument {
    /// The name of its add-on.
    name: String,
    /// Its position in the file.
    index: usize,
    document: Document,
}

struct Controller {
    client: kube::Client,
    events: Recorder,
    config: Config,
    traefik: Option<Traefik>,
    addons: BTreeMap<String, Addon>,
    /// The objects of disabled add-ons have not been deleted yet. This is done once, so that it never fights another server.
    has_disabled_objects: bool,
    /// The last outcome that was reported for each file, and when.
    reported: BTreeMap<String, (Vec<Problem>, Instant)>,
    /// The same for the directory.
    directory_errors: (Vec<String>, Instant),
}

impl Controller {
    async fn run(mut self) {
        let mut backoff = RETRY;
        loop {
            // A new watch for each pass also follows a directory that was replaced.
            let watch = Watch::of_directory(&self.config.directory);
            if let Some(traefik) = &mut self.traefik
                && let Err(error) = traefik.refresh().await
            {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to update the packaged Traefik; retrying"
                );
            }
            if self.scan_directory().await {
                backoff.reset();
            }

            let synced = match self.sync().await {
                Ok(()) => self.report_on_traefik().await,
                failed => failed,
            };
            if let Err(error) = synced {
                tracing::warn!(error = format!("{error:#}"), "failed to sync add-ons; retrying");
            }
            self.report_outcomes();

            let mut delay = self.config.resync_interval;
            if self.has_disabled_objects || self.addons.values().any(|addon| !addon.is_settled) {
                delay = delay.min(backoff.next_delay());
            } else {
                backoff.reset();
            }
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = wait_for_change(watch) => {}
            }
        }
    }

    /// Of several servers, only those whose manifest counts report.
    async fn report_on_traefik(&mut self) -> Result<()> {
        let problem = self.addons.get(TRAEFIK).and_then(|addon| addon.problems.first());
        let Some(traefik) = &mut self.traefik else { return Ok(()) };
        if problem.is_some_and(|problem| problem.reason == "ManifestSuperseded") {
            return Ok(());
        }

        traefik.report_image(&self.events);
        traefik.report(problem.map(|problem| problem.message.as_str()), &self.events).await
    }

    fn is_disabled(&self, name: &str) -> bool {
        self.config.disabled.iter().any(|selector| selects(selector, name))
    }

    /// Follows the directory. Returns whether a file is new or has changed.
    async fn scan_directory(&mut self) -> bool {
        // A poll meets every stall of the disk, and each would move the worker to a new thread and heap.
        let directory = self.config.directory.clone();
        let listing = small_code::spawn_blocking(move || Listing::read(&directory)).await;
        let Listing { mut files, errors, .. } = listing.expect("listing a directory does not panic");

        self.report_directory_errors(errors);

        files.retain(|name, _| !self.is_disabled(name));
        self.addons.retain(|name, _| files.contains_key(name));
        files.retain(|name, file| self.addons.get(name).is_none_or(|addon| addon.file != *file));
        self.reported.retain(|name, _| self.addons.contains_key(name) && !files.contains_key(name));

        let has_changed = !files.is_empty();
        for (name, file) in files {
            let declared = self.addons.remove(&name).map(|addon| addon.declared).unwrap_or_default();
            self.addons.insert(name.clone(), Addon::new(name, file, declared));
        }
        has_changed
    }

    /// Applies what has changed in all files, then deletes what they have dropped.
    async fn sync(&mut self) -> Result<()> {
        let mut client = ObjectClient::new(self.client.clone());
        let mut records = BTreeMap::new();
        let mut documents = Vec::new();
        for (name, addon) in &mut self.addons {
            addon.detect_drift(&client).await?;
            if addon.is_settled {
                continue;
            }

            addon.problems.clear();
            match addon.prepare(&client, &self.config.server_name).await {
                Ok(Some((record, own))) => {
                    records.insert(name.clone(), record);
                    for (index, document) in own.into_iter().enumerate() {
                        documents.push(PendingDocument { name: name.clone(), index, document });
                    }
                }
                Ok(None) => {}
                Err(error) => addon.record_failure("ApplyManifestFailed", error),
            }
        }

        documents.stable_sort_by_key(|pending| pending.document.reference.apply_order());
        let mut crd_deadline = Instant::now();
        for PendingDocument { name, index, mut document } in documents {
            let located = self.locate(&mut client, (&name, index), &document, crd_deadline).await;
            let Some(addon) = self.addons.get_mut(&name) else { continue };
            let Some(record) = records.get_mut(&name) else { continue };
            let applied = match located {
                Ok(location) => addon.apply(&client, record, &mut document, location).await,
                Err(error) => Err(error),
            };
            if let Err(error) = applied {
                addon.record_failure(
                    "ApplyManifestFailed",
                    format!("line {}: {}: {error:#}{}", document.line, document.reference, document.remark),
                );
            } else if document.reference.is_crd() && !self.reported.contains_key(&name) {
                crd_deadline = Instant::now() + CRD_TIMEOUT;
            }
        }

        if records.is_empty() && !self.has_disabled_objects {
            return Ok(());
        }
        let declared: Vec<ObjectRef> =
            self.addons.values().flat_map(|addon| &addon.declared).cloned().collect();
        for (name, record) in records {
            if let Some(addon) = self.addons.get_mut(&name).filter(|addon| addon.problems.is_empty())
                && let Err(error) = addon.prune_objects(&mut client, record, &declared).await
            {
                addon.record_failure("ApplyManifestFailed", error);
            }
        }

        if self.has_disabled_objects {
            self.delete_disabled(&mut client, &declared).await?;
            self.has_disabled_objects = false;
        }
        Ok(())
    }

    /// Where to apply the object at `position`: a file and an index. An object that is declared twice is applied from the
    /// first position, because the two would undo each other.
    async fn locate(
        &self,
        client: &mut ObjectClient,
        position: (&str, usize),
        document: &Document,
        crd_deadline: Instant,
    ) -> Result<Location> {
        let object = &document.reference;
        let location = loop {
            match client.locate(object).await? {
                Some(location) => break location,
                None if Instant::now() < crd_deadline => tokio::time::sleep(CRD_POLL_INTERVAL).await,
                None if object.api_version == helm::chart::API_VERSION && self.config.helm.is_none() => {
                    bail!("the kind is not served, because of --disable-helm-controller")
                }
                None => bail!("the kind is not served in {:?}; is its CRD installed?", object.api_version),
            }
        };

        for (name, addon) in &self.addons {
            let first = addon.declared.iter().position(|other| other.is_same(object, location.namespaced));
            if first.is_some_and(|index| (name.as_str(), index) < position) {
                bail!("already declared in {}", addon.file.path.display());
            }
        }
        Ok(location)
    }

    async fn delete_disabled(&self, client: &mut ObjectClient, declared: &[ObjectRef]) -> Result<()> {
        for record in Record::list(client).await? {
            match record {
                Ok(record) if self.is_disabled(&record.name) => {
                    let context = || format!("cannot remove the disabled add-on {:?}", record.name);
                    delete_objects(client, &record, declared).await.with_context(context)?;
                    record.delete(client).await.with_context(context)?;
                    tracing::info!(addon = record.name, "removed a disabled add-on");
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(error = format!("{error:#}"), "skipping an unreadable add-on record")
                }
            }
        }

        // The file is removed last, because it marks that there are objects to delete.
        let directory = &self.config.directory;
        if self.config.traefik_image.is_none() && traefik::has_manifest(directory) {
            offload::fs::remove_file(traefik::manifest_path(directory))
                .context("cannot remove traefik.yaml")?;
        }
        Ok(())
    }

    /// Repeats the errors for as long as they last, since events expire, and marks their end.
    fn report_directory_errors(&mut self, errors: Vec<String>) {
        let (known, reported_at) = &self.directory_errors;
        if *known == errors && (errors.is_empty() || reported_at.elapsed() < REPORT_INTERVAL) {
            return;
        }

        let subject = record::event_subject("manifests");
        for error in &errors {
            tracing::error!(error, "cannot read a manifest");
            self.events.event(&subject, EventType::Warning, "ReadManifestFailed", error);
        }
        if errors.is_empty() {
            self.events.event(
                &subject,
                EventType::Normal,
                "ReadManifests",
                "All manifests can be read again",
            );
        }
        self.directory_errors = (errors, Instant::now());
    }

    /// Logs each file's outcome and records it as events, when it has changed.
    fn report_outcomes(&mut self) {
        for (name, addon) in &mut self.addons {
            for Problem { reason, message } in std::mem::take(&mut addon.notices) {
                tracing::info!(reason, detail = message, "synced a manifest");
                self.events.event(&record::event_subject(name), EventType::Normal, reason, message);
            }

            let problems = &addon.problems[..addon.problems.len().min(MAX_REPORTED)];
            let is_known = |(known, reported_at): &(Vec<Problem>, Instant)| {
                known == problems && (problems.is_empty() || reported_at.elapsed() < REPORT_INTERVAL)
            };
            if (problems.is_empty() && !addon.is_settled) || self.reported.get(name).is_some_and(is_known) {
                continue;
            }

            let subject = record::event_subject(name);
            for Problem { reason, message } in problems {
                tracing::error!(error = message, "failed to apply a manifest");
                self.events.event(&subject, EventType::Warning, reason, message);
            }
            if problems.is_empty() {
                tracing::info!(file = ?addon.file.path, objects = addon.declared.len(), "applied a manifest");
                let note = format!("Applied {}", addon.file.path.display());
                self.events.event(&subject, EventType::Normal, "AppliedManifest", note);
            }
            self.reported.insert(name.clone(), (problems.to_vec(), Instant::now()));
        }
    }
}

/// Waits for a change. Without a working watch, the periodic pass finds it.
async fn wait_for_change(watch: std::io::Result<Watch>) {
    if let Err(error) = async { watch?.changed().await }.await {
        tracing::debug!(%error, "cannot watch the manifests directory");
        std::future::pending::<()>().await;
    }
}
