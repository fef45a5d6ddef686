//! One manifest file: its state between passes, and the steps that sync it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::Instant;

use crate::api::{ADDON_KEY, Location, ObjectClient};
use crate::directory::ManifestFile;
use crate::handover::take_over_fields;
use crate::manifest::{self, Document, Manifest};
use crate::object::ObjectRef;
use crate::ownership::leave_fields_to_controllers;
use crate::record::{self, Record, Source};
use crate::strategy::replace_rolling_update;

/// How long a file must be unchanged before the objects that it lacks are deleted: it may be half written.
const PRUNE_DELAY: Duration = Duration::from_secs(2);

const BLANK_FILE: &str = "the file has only comments, so its former objects are kept; to delete them, start the server with \
                          --disable, or write `{apiVersion: v1, kind: List, items: []}` into the file";

/// A problem with a file, or a notice about it. Both are reported as events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub reason: &'static str,
    pub message: String,
}

pub(crate) struct Addon {
    name: String,
    pub file: ManifestFile,
    seen_at: Instant,
    /// The objects of the last version that could be parsed.
    pub declared: Vec<ObjectRef>,
    /// The resourceVersion of each applied object, by its path. Documents are not kept in memory.
    applied: BTreeMap<String, String>,
    record_version: Option<String>,
    /// There is nothing to do until the file, the record or an object changes.
    pub is_settled: bool,
    pub problems: Vec<Problem>,
    /// What was done that the file does not spell out. Taken when it is reported.
    pub notices: Vec<Problem>,
    /// The file has new content that is not applied yet. It then wins over all other managers, as with `kubectl apply`.
    is_new_version: bool,
    /// How often a manager's change was undone, by the object's path and the manager.
    restores: BTreeMap<(String, String), u32>,
    /// The paths and managers about which a notice was given.
    yielded: BTreeSet<(String, String)>,
}

impl Addon {
    pub fn new(name: String, file: ManifestFile, declared: Vec<ObjectRef>) -> Self {
        Self {
            name,
            file,
            seen_at: Instant::now(),
            declared,
            applied: BTreeMap::new(),
            record_version: None,
            is_settled: false,
            problems: Vec::new(),
            notices: Vec::new(),
            is_new_version: false,
            restores: BTreeMap::new(),
            yielded: BTreeSet::new(),
        }
    }

    pub fn record_failure(&mut self, reason: &'static str, message: impl std::fmt::Display) {
        self.problems.push(Problem { reason, message: format!("{}: {message:#}", self.file.path.display()) });
    }

    fn record_notice(&mut self, reason: &'static str, message: impl std::fmt::Display) {
        self.notices.push(Problem { reason, message: format!("{}: {message}", self.file.path.display()) });
    }

    /// Forgets the objects that have changed since they were applied.
    pub async fn detect_drift(&mut self, client: &ObjectClient) -> Result<()> {
        if let Some(version) = &self.record_version {
            let live = client.get_metadata(&record::path(&self.name)).await?;
            self.is_settled &= live.is_some_and(|live| live.resource_version == *version);
        }

        for (path, version) in self.applied.clone() {
            // If it cannot be read, applying it reports why.
            if !matches!(client.get_metadata(&path).await, Ok(Some(live)) if live.resource_version == version)
            {
                self.applied.remove(&path);
                self.is_settled = false;
            }
        }
        Ok(())
    }

    /// Reads the file and records its objects. `None` if there is nothing to apply now.
    pub async fn prepare(
        &mut self,
        client: &ObjectClient,
        server: &str,
    ) -> Result<Option<(Record, Vec<Document>)>> {
        let file = self.file.clone();
        let read = move || file.read().map(|bytes| (record::checksum(&bytes), manifest::parse(&bytes)));
        let (checksum, documents) = small_code::spawn_blocking(read).await??;
        if !self.file.is_unchanged() {
            return Ok(None);
        }

        let Manifest { documents, is_blank } = match documents {
            Ok(manifest) => manifest,
            Err(error) => {
                self.record_failure("ParseManifestFailed", error);
                self.is_settled = true;
                return Ok(None);
            }
        };

        let stored = Record::get(client, &self.name).await?;
        // A download that broke off after a header of comments must not delete an application.
        if is_blank && stored.as_ref().is_some_and(|record| !record.objects.is_empty()) {
            self.record_failure("ParseManifestFailed", BLANK_FILE);
            self.is_settled = true;
            return Ok(None);
        }

        self.declared = documents.iter().map(|document| document.reference.clone()).collect();
        self.is_new_version |= stored.as_ref().is_none_or(|record| record.source.checksum != checksum);
        let local_source = Source { checksum, server: server.to_owned(), modified: self.file.modified };
        let mut record = stored.clone().unwrap_or_else(|| Record::new(&self.name, local_source.clone()));
        let Some(source) = record.source.effective_version(&local_source) else {
            let newer = &record.source.server;
            self.record_failure(
                "ManifestSuperseded",
                format!("not applied, because server {newer:?} has a newer version; copy that file here, or touch this one"),
            );
            self.declared = Vec::new();
            self.applied = BTreeMap::new();
            self.record_version = Some(record.resource_version);
            self.is_settled = true;
            return Ok(None);
        };

        record.source = source;
        record.objects.retain(|object| !self.declared.contains(object));
        record.objects.extend(self.declared.iter().cloned());
        let jobs: Vec<String> = documents.iter().filter_map(Document::expiring_job).collect();
        record.started_jobs.retain(|job| jobs.contains(job));

        if stored.as_ref() != Some(&record) && !record.save(client).await? {
            return Ok(None);
        }
        Ok(Some((record, documents)))
    }

    /// Applies an object, unless it is unchanged since the last time.
    pub async fn apply(
        &mut self,
        client: &ObjectClient,
        record: &mut Record,
        document: &mut Document,
        location: Location,
    ) -> Result<()> {
        let job = document.expiring_job();
        if self.applied.contains_key(&location.path)
            || job.as_ref().is_some_and(|job| record.started_jobs.contains(job))
        {
            return Ok(());
        }

        take_over_fields(client, &location.path).await?;
        if !self.is_new_version {
            self.yield_to_controllers(client, &location.path, document).await?;
        }
        replace_rolling_update(client, &location.path, document).await?;

        let metadata = &mut document.body["metadata"];
        metadata["annotations"][ADDON_KEY] = self.name.as_str().into();
        if location.namespaced {
            metadata["namespace"] = document.reference.namespace.as_str().into();
        } else if let Some(metadata) = metadata.as_object_mut() {
            metadata.remove("namespace");
        }

        // The API server leaves a Secret's values out of its errors, so they may reach logs and events.
        let version = client.apply(&location.path, &document.body).await?.resource_version;

        if let Some(job) = job {
            // At once, because the Job may be over and gone before the rest of the file is applied.
            record.started_jobs.insert(job);
            ensure!(record.save(client).await?, "another server has changed the add-on's record");
        } else {
            self.applied.insert(location.path, version);
        }
        Ok(())
    }

    /// Removes the fields from `document` that a controller has taken over in the live object at `path`.
    async fn yield_to_controllers(
        &mut self,
        client: &ObjectClient,
        path: &str,
        document: &mut Document,
    ) -> Result<()> {
        let Some(live) = client.get_metadata(path).await? else { return Ok(()) };
        let count_restore = |manager: &str| {
            let count = self.restores.entry((path.to_owned(), manager.to_owned())).or_default();
            std::mem::replace(count, count.saturating_add(1))
        };

        for manager in leave_fields_to_controllers(&mut document.body, &live.managed_fields, count_restore) {
            let message = format!(
                "line {}: {}: the fields that {manager:?} sets are left to it until the file changes",
                document.line, document.reference
            );
            if self.yielded.insert((path.to_owned(), manager)) {
                self.record_notice("FieldsLeftToController", message);
            }
        }
        Ok(())
    }

    /// After all objects were applied, deletes those that no file declares any more.
    pub async fn prune_objects(
        &mut self,
        client: &mut ObjectClient,
        mut record: Record,
        declared_anywhere: &[ObjectRef],
    ) -> Result<()> {
        self.is_new_version = false;
        if record.objects != self.declared {
            if self.seen_at.elapsed() < PRUNE_DELAY || !self.file.is_unchanged() {
                return Ok(());
            }

            // Another server may have applied a newer version in the meantime.
            let current = client.get_metadata(&record::path(&self.name)).await?;
            if current.is_none_or(|current| current.resource_version != record.resource_version) {
                return Ok(());
            }

            record.objects.retain(|object| !self.declared.contains(object));
            let deleted = delete_objects(client, &record, declared_anywhere).await?;
            if !deleted.is_empty() {
                self.record_notice(
                    "DeletedObjects",
                    format!("deleted what the file no longer has: {}", deleted.join(", ")),
                );
            }

            record.objects = self.declared.clone();
            if !record.save(client).await? {
                return Ok(());
            }
        }

        self.record_version = Some(record.resource_version);
        self.is_settled = true;
        Ok(())
    }
}

/// Deletes a record's objects, except those in `declared` and those that no longer have the add-on's annotation.
/// Returns their kinds and names.
pub(crate) async fn delete_objects(
    client: &mut ObjectClient,
    record: &Record,
    declared: &[ObjectRef],
) -> Result<Vec<String>> {
    let mut deleted = Vec::new();
    for object in record.objects.iter().rev() {
        let context = || format!("cannot delete {object}");
        let Some(location) = client.locate(object).await.with_context(context)? else { continue };
        if declared.iter().any(|other| other.is_same(object, location.namespaced)) {
            continue;
        }

        let live = client.get_metadata(&location.path).await.with_context(context)?;
        let Some(live) = live.filter(|live| live.annotations.get(ADDON_KEY) == Some(&record.name)) else {
            continue;
        };
        if object.holds_others() {
            tracing::warn!(addon = record.name, %object, "not deleting an object that holds others; use kubectl delete");
        } else {
            client.delete(&location.path, &live.uid).await.with_context(context)?;
            tracing::info!(addon = record.name, %object, "deleted an object of an add-on");
            deleted.push(object.to_string());
        }
    }
    Ok(deleted)
}
