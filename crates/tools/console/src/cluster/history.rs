//! The server's history of objects, reduced to what the timeline shows.

use std::sync::Arc;

use api_machinery::clock;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use why::history::{self, Entry, FieldChange};

use super::Cluster;
use super::discovery::{ObjectRef, Resource};
use super::entry::abbreviate;
use super::lookups::{Freshness, Loaded};
use crate::api::Unavailable;

const MAX_FIELDS: usize = 20;
const MAX_VALUE_CHARACTERS: usize = 1000;

pub struct Change {
    pub target: ObjectRef,
    pub revision: u64,
    pub time: i64,
    pub user: String,
    pub manager: String,
    /// Such as `created`, `updated` or `deleted`.
    pub verb: &'static str,
    pub fields: Vec<FieldChange>,
    pub omitted_fields: usize,
}

pub struct Changes {
    /// Newest first.
    pub changes: Vec<Change>,
    /// Whether other servers or a damaged file may hold further changes.
    pub may_have_gaps: bool,
}

/// The latest changes of the object at `path`, or the deletions in the collection there. `None` if the server has no history.
pub fn read(
    cluster: &Cluster,
    resource: &Arc<Resource>,
    path: String,
    version: u64,
) -> Loaded<Option<Changes>> {
    let client = cluster.session.client.clone();
    let resource = resource.clone();
    let freshness = Freshness::seconds(60).or_change_of(version);
    cluster.lookups.get(&format!("history {path}"), freshness, async move {
        let page = match history::read_page(&client, &path, 0, u64::MAX).await {
            Ok(page) => page,
            Err(error) => match classify(error) {
                // Another kind of server takes the request for a list with an invalid `continue` token.
                problem if problem.has_code(400) => None,
                problem => return Err(problem),
            },
        };
        Ok(page.map(|page| Changes {
            changes: page
                .entries
                .iter()
                .filter_map(|entry| reduce(&resource, entry, page.is_confidential))
                .collect(),
            may_have_gaps: page.is_shared || !page.is_complete,
        }))
    })
}

fn classify(error: anyhow::Error) -> Unavailable {
    error
        .downcast::<why::Error>()
        .map_or_else(|other| Unavailable::Invalid(other.to_string()), Unavailable::from)
}

fn reduce(resource: &Arc<Resource>, entry: &Entry, is_confidential: bool) -> Option<Change> {
    let state = entry.after.as_ref().or(entry.before.as_ref())?;
    let target =
        ObjectRef::new(resource, state.str_at("/metadata/namespace"), state.str_at("/metadata/name"));
    let is_hidden = is_confidential || target.is_secret();
    let (verb, fields) = history::transition(entry.before.as_ref(), entry.after.as_ref(), is_hidden)?;
    let shorten = |value: &Value| Value::from(abbreviate(value, MAX_VALUE_CHARACTERS));
    let shortened = fields.iter().take(MAX_FIELDS).map(|field| FieldChange {
        path: field.path.clone(),
        before: field.before.as_ref().map(shorten),
        after: field.after.as_ref().map(shorten),
        is_hidden: field.is_hidden,
    });
    Some(Change {
        target,
        revision: entry.revision,
        time: clock::parse(&entry.time)?.as_second(),
        user: entry.user.clone(),
        manager: entry.manager.clone(),
        verb,
        fields: shortened.collect(),
        omitted_fields: fields.len().saturating_sub(MAX_FIELDS),
    })
}
