//! What the nodes have recorded of an object in the last day: exits with their last log lines, and CPU and memory.
//!
//! It is shown beside an [`Explanation`](crate::Explanation), and is never a part of one. So no list of problems and no
//! notification asks every node, or carries these lines. `records` says what happened, `growth` what led to it, and `terminal`
//! prints both.

mod growth;
mod records;
mod sample;
mod terminal;
#[cfg(test)]
mod tests;

use kube::Client;
use serde::Deserialize;

pub use self::records::{Exit, LastDay, Pod, PodDay, Usage, clock_time};
pub use self::sample::Sample;
pub(crate) use self::terminal::{Detail, format};
use crate::explanation::object_label;
use crate::query::ObjectQuery;
use crate::snapshot::requests::{self, Error};

/// The API groups and resources whose objects have records.
const RESOURCES: [(&str, &[&str]); 3] = [
    ("/api/v1/", &["pods", "nodes", "namespaces", "replicationcontrollers"]),
    ("/apis/apps/v1/", &["deployments", "replicasets", "statefulsets", "daemonsets"]),
    ("/apis/batch/v1/", &["jobs", "cronjobs"]),
];

/// Whether the object at this path is of a kind that has records.
pub fn has_records(path: &str) -> bool {
    let plural = path.rsplit('/').nth(1).unwrap_or_default();
    RESOURCES.iter().any(|(prefix, plurals)| path.starts_with(prefix) && plurals.contains(&plural))
}

/// Reads the records of the object at this path, which need not exist. `None` if its kind or the server has none.
///
/// # Errors
/// The request has failed.
pub async fn read(client: &Client, path: &str) -> Result<Option<LastDay>, Error> {
    if !has_records(path) {
        return Ok(None);
    }

    // Another kind of server ignores the parameter, and responds with the object.
    let document = match requests::read(client, &format!("{path}?lastDay=true")).await {
        Ok(document) if document["kind"] == "LastDay" => document,
        Err(error) if !error.is_not_found() => return Err(error),
        _ => return Ok(None),
    };
    let mut day = LastDay::deserialize(&document).map_err(kube::Error::SerdeError)?;
    day.document = document;
    Ok(Some(day))
}

/// The records of an object that `skiff why` was asked about.
pub(crate) struct Supplement {
    label: String,
    day: LastDay,
}

impl Supplement {
    /// A failure is reported, and leaves the explanation as it is.
    pub async fn read(client: &Client, namespace: &str, query: &ObjectQuery) -> Option<Supplement> {
        let reading = async {
            let resource = crate::query::reader::discover(client, &query.kind).await?;
            let own_namespace = if resource.is_namespaced { namespace } else { "" };
            let label = object_label(&resource.kind, own_namespace, &query.name).line();
            let day = read(client, &resource.object(namespace, &query.name)).await?;
            Ok(day.map(|day| Supplement { label, day }))
        };
        reading.await.unwrap_or_else(|error: Error| {
            warn_of_failure(&error);
            None
        })
    }

    /// What follows the text of an explanation.
    pub fn to_text(&self) -> String {
        format(&self.day, Detail::Failures)
    }

    /// Adds the field `lastDay` to the JSON of an explanation.
    pub fn add_to(supplement: Option<Supplement>, mut explanation: serde_json::Value) -> serde_json::Value {
        if let Some(supplement) = supplement {
            explanation["lastDay"] = supplement.day.document;
        }
        explanation
    }

    /// What takes the place of the explanation of a deleted object. Without records, it warns of those that may be missing.
    pub fn of_deleted(&self, is_json: bool) -> Option<String> {
        if self.day.is_empty() {
            self.day.caveats().iter().for_each(|caveat| eprintln!("Note: {}", caveat.line()));
            return None;
        }

        Some(if is_json {
            let document = serde_json::json!({"state": "no longer exists", "lastDay": self.day.document});
            api_machinery::terminal::json(&document) + "\n"
        } else {
            format!("{} no longer exists.\n{}", self.label, format(&self.day, Detail::LastExits))
        })
    }
}

pub(crate) fn warn_of_failure(error: &Error) {
    eprintln!("Warning: could not read the records of the last day: {error}");
}
