//! One manifest file: its state between passes, and the steps that sync it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use tokio::time::Instant;

use crate::api::{ADDON_KEY, Location, ObjectClient};
use crate::directory::ManifestFile;
use crate::manifest::{self, Document};
use crate::object::ObjectRef;
use crate::record::{self, Record, Source};

/// How long a file must be unchanged before the objects that it lacks are deleted: it may be half written.
const PRUNE_DELAY: Duration = Duration::from_secs(2);

/// A problem with a file, which is reported as a warning event.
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
}

impl Addon {
    pub fn new(name: String, file: ManifestFile, declared: Vec<ObjectRef>) -> Self {
        let (seen_at, applied) = (Instant::now(), BTreeMap::new());
        Self {
            name,
            file,
            seen_at,
            declared,
            applied,
            record_version: None,
            is_settled: false,
            problems: Vec::new(),
        }
    }

    pub fn fail(&mut self, reason: &'static str, message: impl std::fmt::Display) {
        self.problems.push(Problem { reason, message: format!("{}: {message:#}", self.file.path.display()) });
    }

    /// Forgets the objects that have changed since they were applied.
    pub async fn detect_drift(&mut self, client: &ObjectClient) -> Result<()> {
        if let Some(version) = &self.record_version {
            let found = client.metadata(&record::path(&self.name)).await?;
            self.is_settled &= found.is_some_and(|found| found.resource_version == *version);
        }
        for (path, version) in self.applied.clone() {
            // If it cannot be read, applying it reports why.
            if !matches!(client.metadata(&path).await, Ok(Some(found)) if found.resource_version == version) {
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
        let documents = match documents {
            Ok(documents) => documents,
            Err(error) => {
                self.fail("ParseManifestFailed", error);
                self.is_settled = true;
                return Ok(None);
            }
        };
        self.declared = documents.iter().map(|document| document.reference.clone()).collect();
        let own = Source { checksum, server: server.to_owned(), modified: self.file.modified };
        let stored = Record::get(client, &self.name).await?;
        let mut record = stored.clone().unwrap_or_else(|| Record::new(&self.name, own.clone()));
        let Some(source) = record.source.after(&own) else {
            let newer = &record.source.server;
            self.fail(
                "ManifestSuperseded",
                format!("not applied, because server {newer:?} has a newer version; copy that file here, or touch this one"),
            );
            (self.declared, self.applied) = (Vec::new(), BTreeMap::new());
            (self.record_version, self.is_settled) = (Some(record.resource_version), true);
            return Ok(None);
        };
        record.source = source;
        record.objects.retain(|object| !self.declared.contains(object));
        record.objects.extend(self.declared.iter().cloned());
        if stored.as_ref() != Some(&record) && !record.save(client).await? {
            return Ok(None);
        }
        Ok(Some((record, documents)))
    }

    /// Applies an object, unless it is unchanged since the last time.
    pub async fn apply(
        &mut self,
        client: &ObjectClient,
        document: &mut Document,
        at: Location,
    ) -> Result<()> {
        if self.applied.contains_key(&at.path) {
            return Ok(());
        }
        let metadata = &mut document.body["metadata"];
        metadata["annotations"][ADDON_KEY] = self.name.as_str().into();
        if at.namespaced {
            metadata["namespace"] = document.reference.namespace.as_str().into();
        } else if let Some(metadata) = metadata.as_object_mut() {
            metadata.remove("namespace");
        }
        let applied = client.apply(&at.path, &document.body).await.map_err(|error| {
            // A type error quotes the value, which must not reach logs and events.
            match error.to_string().split_once(", got ") {
                Some((problem, _)) if document.reference.kind == "Secret" => anyhow!("{problem}"),
                _ => error,
            }
        });
        self.applied.insert(at.path, applied?.resource_version);
        Ok(())
    }

    /// After all objects were applied, deletes those that no file declares any more.
    pub async fn finish(
        &mut self,
        client: &mut ObjectClient,
        mut record: Record,
        all: &[ObjectRef],
    ) -> Result<()> {
        if record.objects != self.declared {
            if self.seen_at.elapsed() < PRUNE_DELAY || !self.file.is_unchanged() {
                return Ok(());
            }
            // Another server may have applied a newer version in the meantime.
            let current = client.metadata(&record::path(&self.name)).await?;
            if current.is_none_or(|current| current.resource_version != record.resource_version) {
                return Ok(());
            }
            record.objects.retain(|object| !self.declared.contains(object));
            delete_objects(client, &record, all).await?;
            record.objects = self.declared.clone();
            if !record.save(client).await? {
                return Ok(());
            }
        }
        (self.record_version, self.is_settled) = (Some(record.resource_version), true);
        Ok(())
    }
}

/// Deletes a record's objects, except those in `declared` and those that no longer have the add-on's annotation.
pub(crate) async fn delete_objects(
    client: &mut ObjectClient,
    record: &Record,
    declared: &[ObjectRef],
) -> Result<()> {
    for object in record.objects.iter().rev() {
        let context = || format!("cannot delete {object}");
        let Some(at) = client.locate(object).await.with_context(context)? else { continue };
        if declared.iter().any(|other| other.is_same(object, at.namespaced)) {
            continue;
        }
        let found = client.metadata(&at.path).await.with_context(context)?;
        let Some(found) = found.filter(|found| found.annotations.get(ADDON_KEY) == Some(&record.name)) else {
            continue;
        };
        if object.holds_others() {
            tracing::warn!(addon = record.name, %object, "not deleting an object that holds others; use kubectl delete");
        } else {
            client.delete(&at.path, &found.uid).await.with_context(context)?;
            tracing::info!(addon = record.name, %object, "deleted an object of an add-on");
        }
    }
    Ok(())
}
