//! The state of a Helm release, from the labels of its records. Their content is left to Helm.

use anyhow::Result;
use api_client::path;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use pod_rules::helm::WRITTEN_BY;
use serde_json::{Value, json};
use small_code::StableSort;

use super::chart::{InvalidChart, id_of, key_of, service_account, setting};
use crate::api::ObjectClient;

/// A Job labels the revision that it creates with its number. Later revisions inherit labels, so a plain mark would not do.
pub(super) const REVISION_LABEL: &str = "skiff.dev/revision";
/// The ID of the chart whose Job created a revision. Charts in two namespaces may name the same release.
///
/// Stored data: the Jobs of an earlier release set none.
pub(super) const CHART_LABEL: &str = "skiff.dev/installed-by";
/// Helm's own limit, which it enforces only in upgrades.
const MAX_HISTORY: usize = 10;

/// Where Helm keeps the records of a release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub namespace: String,
    pub driver: String,
}

impl Location {
    pub fn wanted(chart: &Value) -> Result<Self, InvalidChart> {
        let namespace = setting(chart, "targetNamespace").unwrap_or(meta::namespace(chart));
        Self::checked(chart, namespace, setting(chart, "driver").unwrap_or("secret"))
    }

    /// `None` if Helm has never run for this chart.
    pub fn recorded(chart: &Value) -> Result<Option<Self>, InvalidChart> {
        let namespace = chart["status"]["releaseNamespace"].as_str();
        namespace
            .map(|namespace| Self::checked(chart, namespace, chart.str_at("/status/releaseDriver")))
            .transpose()
    }

    /// The controller reads and deletes records with its own rights, so a user must not direct it to another namespace.
    fn checked(chart: &Value, namespace: &str, driver: &str) -> Result<Self, InvalidChart> {
        if service_account(chart).is_some() && namespace != meta::namespace(chart) {
            return Err(InvalidChart::NeedsAdministrator("another targetNamespace"));
        }
        Ok(Self { namespace: namespace.to_owned(), driver: driver.to_owned() })
    }

    pub fn to_status(&self) -> Value {
        json!({"releaseNamespace": self.namespace, "releaseDriver": self.driver})
    }

    pub fn plural(&self) -> &'static str {
        if self.driver == "configmap" { "configmaps" } else { "secrets" }
    }

    fn collection(&self) -> Result<String> {
        Ok(path::collection("v1", Some(&self.namespace), self.plural())?)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Revision {
    pub number: u32,
    pub status: String,
    /// A Job of this chart created it.
    pub is_ours: bool,
    pub record_name: String,
    pub record_uid: String,
}

impl Revision {
    pub fn is_pending(&self) -> bool {
        self.status.starts_with("pending-")
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Release {
    /// The oldest is first.
    pub revisions: Vec<Revision>,
    /// The author of a record that no administrator has written or accepted, as the API server has noted it.
    pub weaker_author: Option<String>,
}

impl Release {
    pub async fn read(client: &ObjectClient, location: &Location, chart: &Value) -> Result<Self> {
        let chart_id = id_of(&key_of(chart));
        let mut release = Self::default();

        for record in client.list_metadata(&location.collection()?, &record_selector(chart)).await? {
            // Before the version is looked at: Helm takes that from the content, so it reads a record without one too.
            if let Some(author) = meta::annotation(&record, WRITTEN_BY) {
                release.weaker_author = Some(author.to_owned());
            }

            let version = meta::label(&record, "version");
            let Some(number) = version.and_then(|version| version.parse().ok()) else { continue };
            release.revisions.push(Revision {
                number,
                status: meta::label(&record, "status").unwrap_or("unknown").to_owned(),
                is_ours: meta::label(&record, REVISION_LABEL) == version
                    && meta::label(&record, CHART_LABEL).is_none_or(|id| id == chart_id),
                record_name: meta::name(&record).to_owned(),
                record_uid: meta::uid(&record).to_owned(),
            });
        }

        release.revisions.stable_sort_by_key(|revision| revision.number);
        Ok(release)
    }

    pub fn latest(&self) -> Option<&Revision> {
        self.revisions.last()
    }

    /// The revisions without one that a Job left unfinished. Only meaningful while no Job runs.
    pub fn finished_revisions(&self) -> &[Revision] {
        match self.revisions.split_last() {
            Some((latest, earlier)) if latest.is_ours && latest.is_pending() => earlier,
            _ => &self.revisions,
        }
    }

    /// Deletes the record of an interrupted attempt, which Helm takes for a lock, and those of old failed attempts.
    /// The release's objects stay, and Helm recognises them by their annotations.
    pub async fn discard_attempts(&self, client: &ObjectClient, location: &Location) -> Result<()> {
        let finished = self.finished_revisions();
        let old = &finished[..finished.len().saturating_sub(MAX_HISTORY)];
        let old_failures = old.iter().filter(|revision| revision.is_ours && revision.status == "failed");

        for revision in old_failures.chain(&self.revisions[finished.len()..]) {
            let path = format!("{}/{}", location.collection()?, path::escape(&revision.record_name));
            client.delete(&path, &revision.record_uid).await?;
        }
        Ok(())
    }
}

/// The labels by which Helm finds the records of a chart's release.
pub(super) fn record_selector(chart: &Value) -> String {
    format!("owner=helm,name={}", meta::name(chart))
}
