//! The server's history of objects, reduced to what the timeline shows.

use std::sync::Arc;

use api_machinery::clock;
use api_machinery::value_ext::ValueExt;
use tokio::time::Instant;
use why::hazards::Hazard;
use why::history::{self, Entry};

use super::Cluster;
use super::discovery::{ObjectRef, Resource};
use super::entry::shorten;
use super::lookups::{Freshness, Loaded};
use crate::api::Unavailable;
use crate::difference::{COMPARISON_TIMEOUT, Difference};

const MAX_FIELDS: usize = 20;
const MAX_LINES: usize = 200;
const MAX_LINE_CHARACTERS: usize = 1000;
/// For the fields of one history. Those of older changes are only counted.
const MAX_FIELD_BYTES: usize = 512 << 10;

pub struct Change {
    pub target: ObjectRef,
    pub revision: u64,
    pub time: i64,
    pub user: String,
    pub manager: String,
    /// Such as `created`, `updated` or `deleted`.
    pub verb: &'static str,
    pub fields: Vec<Difference>,
    pub omitted_fields: usize,
    /// Why undoing it is not offered.
    pub hazard: Option<Hazard>,
}

impl Change {
    /// Whether a lowercase word occurs in what the timeline shows of it.
    pub fn mentions(&self, word: &str) -> bool {
        let ObjectRef { resource, namespace, name } = &self.target;
        let heading = [&self.user, &self.manager, &resource.kind, namespace, name].map(String::as_str);
        let mut texts =
            heading.into_iter().chain([self.verb]).chain(self.fields.iter().flat_map(Difference::texts));
        word == self.revision.to_string() || texts.any(|text| text.to_lowercase().contains(word))
    }

    /// Whether a field or a changed line was left out.
    pub fn is_abridged(&self) -> bool {
        self.omitted_fields > 0 || self.fields.iter().any(|field| field.omitted_lines > 0)
    }
}

pub struct Changes {
    /// Newest first.
    pub changes: Vec<Change>,
    /// Whether the server has older ones.
    pub has_more: bool,
    /// Whether a damaged file may hold further changes.
    pub is_damaged: bool,
    /// The servers whose changes are missing, each with the reason.
    pub missing_servers: Vec<String>,
    /// Whether changes from before the user's access were left out.
    pub hides_changes: bool,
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
        let Some(page) = page else { return Ok(None) };

        let mut remaining_bytes = MAX_FIELD_BYTES;
        let deadline = Instant::now() + COMPARISON_TIMEOUT;
        let changes = page
            .entries
            .iter()
            .filter_map(|entry| {
                summarize_entry(&resource, entry, page.is_confidential, &mut remaining_bytes, deadline)
            })
            .collect();
        Ok(Some(Changes {
            changes,
            has_more: page.next.is_some(),
            is_damaged: !page.is_complete,
            missing_servers: page.missing.into_iter().map(|server| server.description).collect(),
            hides_changes: page.hides_changes,
        }))
    })
}

fn classify(error: anyhow::Error) -> Unavailable {
    match error.downcast::<why::Error>() {
        Ok(error) => error.into(),
        Err(other) => Unavailable::Invalid(other.to_string()),
    }
}

fn summarize_entry(
    resource: &Arc<Resource>,
    entry: &Entry,
    is_confidential: bool,
    remaining_bytes: &mut usize,
    deadline: Instant,
) -> Option<Change> {
    let state = entry.after.as_ref().or(entry.before.as_ref())?;
    let target =
        ObjectRef::new(resource, state.str_at("/metadata/namespace"), state.str_at("/metadata/name"));
    let is_hidden = is_confidential || target.is_secret();
    let (verb, fields) = history::transition(entry.before.as_ref(), entry.after.as_ref(), is_hidden)?;

    let mut kept = Vec::new();
    for field in fields.iter().take(MAX_FIELDS) {
        if *remaining_bytes == 0 {
            break;
        }
        let difference = Difference::of(field, deadline).abridged(MAX_LINES, MAX_LINE_CHARACTERS);
        let size = difference.texts().map(|text| text.len() + size_of::<String>()).sum();
        *remaining_bytes = remaining_bytes.saturating_sub(size);
        kept.push(difference);
    }

    let hazard = match (&entry.before, &entry.after) {
        (Some(before), Some(after)) => Hazard::of_revert(after, before, Some(&entry.user)),
        (Some(before), None) => Hazard::of_recreation(before),
        (None, _) => None,
    };
    Some(Change {
        hazard,
        target,
        revision: entry.revision,
        time: clock::parse(&entry.time)?.as_second(),
        user: entry.user.clone(),
        manager: shorten(&entry.manager, MAX_LINE_CHARACTERS),
        verb,
        omitted_fields: fields.len() - kept.len(),
        fields: kept,
    })
}
