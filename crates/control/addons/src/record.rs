//! The ConfigMap in which servers record an add-on: which version of its file counts, and which objects it has.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::ObjectReference;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::api::{ADDON_KEY, ObjectClient};
use crate::object::ObjectRef;

/// Lasting problems are reported again, because events expire after an hour.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_mins(30);
const NAMESPACE: &str = "kube-system";
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
/// The key of the ConfigMap. It numbers the format.
const DATA_KEY: &str = "record.v1";

/// A version of a manifest file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Source {
    pub checksum: String,
    /// The server that first applied it.
    pub server: String,
    /// Its modification time, in milliseconds since 1970.
    pub modified: i64,
}

impl Source {
    /// The version that counts once a server has seen `own`; `None` if `own` is outdated.
    pub fn effective_version(&self, own: &Source) -> Option<Source> {
        if own.checksum == self.checksum {
            return Some(self.clone());
        }
        if own.server != self.server && own.modified <= self.modified {
            return None;
        }

        // The time never decreases, or a restored backup would lose to another server's stale copy.
        Some(Source { modified: own.modified.max(self.modified), ..own.clone() })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub name: String,
    pub source: Source,
    /// The objects that may exist, in the order of the file. They are recorded before they are applied.
    pub objects: Vec<ObjectRef>,
    /// The checksums of the Jobs with a TTL that have been created. They are not created again after their removal.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub started_jobs: BTreeSet<String>,
    /// Those of the ConfigMap; empty until it exists.
    #[serde(skip)]
    pub resource_version: String,
    #[serde(skip)]
    uid: String,
}

impl Record {
    pub fn new(name: &str, source: Source) -> Self {
        Self { name: name.to_owned(), source, ..Self::default() }
    }

    fn decode(object: &Value) -> Result<Self> {
        let metadata = &object["metadata"];
        let record: Self = serde_json::from_str(object["data"].str_field(DATA_KEY)).with_context(|| {
            format!("ConfigMap {} in {NAMESPACE} is not an add-on's record", metadata["name"])
        })?;
        Ok(Self {
            resource_version: metadata.str_field("resourceVersion").to_owned(),
            uid: metadata.str_field("uid").to_owned(),
            ..record
        })
    }

    pub async fn get(client: &ObjectClient, name: &str) -> Result<Option<Self>> {
        client.get::<Value>(&path(name), "application/json").await?.as_ref().map(Self::decode).transpose()
    }

    /// The records of all add-ons, each of which may be unreadable.
    pub async fn list(client: &ObjectClient) -> Result<Vec<Result<Self>>> {
        let path = format!("{CONFIG_MAPS}?labelSelector={}", ADDON_KEY.replace('/', "%2F"));
        let list: Value = client.get(&path, "application/json").await?.unwrap_or_default();
        Ok(list.array_field("items").iter().map(Self::decode).collect())
    }

    /// Writes the record. Returns false if another server has changed it since it was read.
    pub async fn save(&mut self, client: &ObjectClient) -> Result<bool> {
        let mut object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": object_name(&self.name), "namespace": NAMESPACE, "labels": {ADDON_KEY: "record"}},
            "data": {DATA_KEY: serde_json::to_string(self)?},
        });

        let written = if self.resource_version.is_empty() {
            client.write("POST", CONFIG_MAPS, &object).await
        } else {
            object["metadata"]["resourceVersion"] = self.resource_version.as_str().into();
            client.write("PUT", &path(&self.name), &object).await
        };

        let Some(written) = written.context("cannot record the add-on")? else { return Ok(false) };
        self.resource_version = written.resource_version;
        self.uid = written.uid;
        Ok(true)
    }

    pub async fn delete(&self, client: &ObjectClient) -> Result<()> {
        ensure!(!self.uid.is_empty(), "the record was never saved");
        client.delete(&path(&self.name), &self.uid).await
    }
}

pub(crate) fn checksum(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// `skiff-addon-NAME`. A name that is not valid there is simplified, and gets a hash.
fn object_name(name: &str) -> String {
    let plain = |letter: char| if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { '-' };
    let simple: String = name.chars().take(200).map(plain).collect();
    if simple == name && !name.ends_with('-') {
        return format!("skiff-addon-{name}");
    }
    format!("skiff-addon-{simple}-{}", &checksum(name.as_bytes())[..10])
}

pub(crate) fn path(name: &str) -> String {
    format!("{CONFIG_MAPS}/{}", object_name(name))
}

/// The subject of an add-on's events.
pub(crate) fn event_subject(name: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("ConfigMap".to_owned()),
        namespace: Some(NAMESPACE.to_owned()),
        name: Some(object_name(name)),
        ..ObjectReference::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(checksum: &str, server: &str, modified: i64) -> Source {
        Source { checksum: checksum.to_owned(), server: server.to_owned(), modified }
    }

    #[test]
    fn the_newest_file_counts_and_its_server_may_go_back() {
        let recorded = source("x", "a", 20);
        assert_eq!(recorded.effective_version(&source("x", "b", 30)), Some(recorded.clone()));
        assert_eq!(recorded.effective_version(&source("y", "b", 30)), Some(source("y", "b", 30)));
        assert_eq!(recorded.effective_version(&source("y", "b", 20)), None);
        assert_eq!(recorded.effective_version(&source("y", "a", 10)), Some(source("y", "a", 20)));
    }

    #[test]
    fn the_first_format_is_read() {
        let stored = r#"{"name":"a","source":{"checksum":"x","server":"s","modified":1},
            "objects":[{"apiVersion":"v1","kind":"Pod","namespace":"n","name":"p"}]}"#;
        let record = Record::decode(&json!({"metadata": {}, "data": {"record.v1": stored}})).expect("valid");
        assert_eq!(
            (record.source, record.objects[0].to_string()),
            (source("x", "s", 1), "Pod \"p\"".to_owned())
        );
    }

    #[test]
    fn every_file_name_gives_a_distinct_valid_name() {
        let names = ["a-b", "a/b", "A_b", "a-", "é", &"a".repeat(300)].map(object_name);
        assert_eq!(names.iter().collect::<std::collections::BTreeSet<_>>().len(), names.len());
        assert!(names.iter().all(|name| api_machinery::names::is_dns1123_subdomain(name).is_empty()));
    }
}
