//! The requests that read an object's history and write the object.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail};
use api_machinery::names;
use api_machinery::value_ext::ValueExt;
use http::header::CONTENT_TYPE;
use kube::Client;
use serde_json::Value;
use small_code::StableSort;

use super::timeline::Entry;
use crate::explanation::object_label;
use crate::query::reader::ResourcePath;
use crate::snapshot::requests::Error;

const FIELD_MANAGER: &str = "skiff-history";
/// What a user is told who may not see all changes.
pub const HIDDEN_CHANGES: &str = "Earlier changes are hidden, because you are not known to have had access when they were made. \
    An administrator can show them, or grant you the verb \"history\" in the API group \"history.skiff.dev\".";

/// An object, which need not exist.
pub struct Target {
    /// Acts as the user.
    pub client: Client,
    /// The object's resource.
    pub resource: ResourcePath,
    /// Ignored for a cluster-scoped resource.
    pub namespace: String,
    /// The object's name.
    pub name: String,
    /// kubectl's flags that select the cluster, for the commands that warnings suggest.
    pub cluster_flags: Vec<String>,
}

/// Entries as far as they were read.
#[derive(Default)]
pub struct Changes {
    /// Oldest first.
    pub entries: Vec<Entry>,
    pub has_more: bool,
    pub is_confidential: bool,
    pub hides_changes: bool,
    missing: BTreeSet<MissingServer>,
}

/// A server whose changes are missing from a response.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MissingServer {
    /// Which one it is, and why.
    pub description: String,
    /// A time after which it has served no change, in RFC 3339.
    pub until: Option<String>,
}

impl MissingServer {
    /// A clause that says what may be absent from this time on, unless the server had stopped before.
    pub(super) fn doubt_since(&self, time: &str) -> Option<String> {
        // Times of one format in UTC are ordered as text.
        let has_stopped = self.until.as_deref().is_some_and(|until| until < time);
        (!has_stopped).then(|| format!("the changes that were made through {} are missing", self.description))
    }
}

/// An object at one revision.
pub(super) struct Version {
    pub object: Value,
    /// Whether its values should be hidden.
    pub is_confidential: bool,
}

/// One response of the server.
pub struct Page {
    /// Newest first.
    pub entries: Vec<Entry>,
    /// The revision below which the next page starts.
    pub next: Option<u64>,
    /// Whether the server's history is undamaged.
    pub is_complete: bool,
    /// Whether the resource is encrypted, so that its values should be hidden.
    pub is_confidential: bool,
    /// The servers whose changes are missing.
    pub missing: Vec<MissingServer>,
    /// Whether changes from before the user's access were left out.
    pub hides_changes: bool,
}

/// Reads the changes of an object or the deletions in a collection between two revisions, which are both excluded.
/// `None` if the path has no history.
pub async fn read_page(client: &Client, path: &str, above: u64, below: u64) -> Result<Option<Page>> {
    let page =
        read_optional(client, &format!("{path}?history=true&sinceRevision={above}&continue={below}")).await?;
    // Another kind of server ignores the parameter, and responds with the object or the list.
    let Some(mut page) = page.filter(|page| page["kind"] == "History" && page["metadata"].is_null()) else {
        return Ok(None);
    };

    let Value::Array(items) = page["items"].take() else { bail!("the server sent an invalid history") };
    let entries: Option<Vec<Entry>> = items.into_iter().map(Entry::parse).collect();
    let next = page["continue"].as_str().and_then(|token| token.parse::<u64>().ok());
    Ok(Some(Page {
        entries: entries.context("the server sent an invalid history")?,
        next: next.filter(|next| *next < below),
        is_complete: page["complete"] == true,
        is_confidential: page["confidential"] != false,
        missing: missing_servers(&page),
        hides_changes: page["hidden"] == true,
    }))
}

fn missing_servers(page: &Value) -> Vec<MissingServer> {
    let parse = |server: &Value| {
        let (name, reason) = (server.str_field("server"), server.str_field("reason"));
        let description = match name {
            "*" => text!("the other servers ({})", reason),
            _ => text!("server {} ({})", name, reason),
        };
        MissingServer { description: description.line(), until: server["until"].as_str().map(str::to_owned) }
    };

    // For 0.5: such a server asks no other.
    if page["shared"] == true && page["missing"].is_null() {
        let description = "the other servers (this one runs a release before 0.6)".to_owned();
        return vec![MissingServer { description, until: None }];
    }
    page.array_field("missing").iter().map(parse).collect()
}

pub fn warn_of_damage() {
    eprintln!(
        "Warning: a part of the server's history is damaged or could not be written, so changes may be missing."
    );
}

/// Reads an object; `None` if there is none.
pub async fn read_optional(client: &Client, path: &str) -> Result<Option<Value>, Error> {
    match crate::snapshot::requests::read(client, path).await {
        Err(error) if error.is_not_found() => Ok(None),
        read => read.map(Some),
    }
}

/// The HTTP status with which the server refused a request.
pub fn status_code(error: &Error) -> Option<u16> {
    match error {
        Error::Api(kube::Error::Api(status)) => Some(status.code),
        _ => None,
    }
}

/// The error of a write as a quotation: a webhook or a policy may have worded it.
pub fn quote_refusal(error: Error) -> anyhow::Error {
    anyhow::Error::msg(text!("{}", error).line())
}

impl Target {
    /// `Deployment shop/web`.
    pub(super) fn label(&self) -> String {
        let namespace = if self.resource.is_namespaced { self.namespace.as_str() } else { "" };
        object_label(&self.resource.kind, namespace, &self.name).line()
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.resource.collection("") == "/api/v1/namespaces"
    }

    pub(super) fn path(&self) -> String {
        self.resource.object(&self.namespace, &self.name)
    }

    /// The path of the object in the API version of `state`, which is the one that it was stored in.
    pub(super) fn path_for(&self, state: &Value) -> String {
        let path = self.path();
        let version = state["apiVersion"].str_or_empty();
        let number = version.rsplit('/').next().filter(|number| names::is_dns1123_label(number).is_empty());

        let mut segments: Vec<&str> = path.split('/').collect();
        let at = if path.starts_with("/apis/") { 3 } else { 2 };
        segments[at] = number.unwrap_or(segments[at]);
        segments.join("/")
    }

    pub(super) async fn current(&self, path: &str) -> Result<Option<Value>> {
        Ok(read_optional(&self.client, path).await?)
    }

    /// Reads pages, from the newest change on, until `is_enough` or the end.
    pub(super) async fn changes(&self, is_enough: &(dyn Fn(&[Entry]) -> bool + Sync)) -> Result<Changes> {
        let mut changes = Changes::default();
        let mut below = u64::MAX;
        let mut is_complete = true;
        loop {
            let page = read_page(&self.client, &self.path(), 0, below).await?.with_context(|| {
                format!(
                    "the server has no history of {}: only `skiff server` keeps one, of the objects that it stores",
                    self.label()
                )
            })?;

            changes.entries.extend(page.entries);
            changes.is_confidential = page.is_confidential;
            changes.missing.extend(page.missing);
            changes.hides_changes |= page.hides_changes;
            changes.has_more = page.next.is_some();
            is_complete &= page.is_complete;

            match page.next {
                Some(next) if !is_enough(&changes.entries) => below = next,
                _ => break,
            }
        }

        if !is_complete {
            warn_of_damage();
        }
        for MissingServer { description, .. } in &changes.missing {
            eprintln!("Warning: changes that were made through {description} are missing.");
        }
        if changes.hides_changes {
            eprintln!("Note: {HIDDEN_CHANGES}");
        }
        changes.entries.stable_sort_by_key(|entry| entry.revision);
        Ok(changes)
    }

    /// A clause that says why `changes` may lack some after this entry. `None` if they have all that were recorded.
    pub(super) async fn doubt_after(&self, changes: &Changes, entry: &Entry) -> Result<Option<String>> {
        if let Some(doubt) = changes.missing.iter().find_map(|server| server.doubt_since(&entry.time)) {
            return Ok(Some(doubt));
        }
        if !changes.hides_changes {
            return Ok(None);
        }

        // Each server evaluates the user's access by its own records, so one may hide what is newer than another shows.
        let mut next = Some(u64::MAX);
        while let Some(below) = next
            && let Some(page) = read_page(&self.client, &self.path(), entry.revision, below).await?
        {
            if page.hides_changes {
                return Ok(Some("later changes are hidden from you".to_owned()));
            }
            next = page.next;
        }
        Ok(None)
    }

    pub(super) async fn version(&self, revision: u64) -> Result<Version> {
        let find = |entries: &[Entry]| entries.iter().find_map(|entry| entry.state_at(revision)).cloned();
        let changes = self.changes(&|entries| find(entries).is_some()).await?;

        let object = find(&changes.entries)
            .with_context(|| format!("the history of {} has no revision {revision}", self.label()))?;
        Ok(Version { object, is_confidential: changes.is_confidential })
    }

    /// Creates or updates an object.
    pub(super) async fn write(
        &self,
        method: http::Method,
        path: &str,
        object: &Value,
        is_dry_run: bool,
    ) -> Result<(), Error> {
        let dry_run = if is_dry_run { "&dryRun=All" } else { "" };
        let request = http::Request::builder()
            .method(method)
            .uri(format!("{path}?fieldManager={FIELD_MANAGER}{dry_run}"))
            .header(CONTENT_TYPE, "application/json")
            .body(object.to_string().into_bytes());
        self.client.request_text(request.map_err(kube::Error::HttpError)?).await?;
        Ok(())
    }
}
