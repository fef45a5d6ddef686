//! The command `skiff history`.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::{encode, names, terminal};
use clap::{Args, ValueEnum};
use http::header::CONTENT_TYPE;
use kube::Client;
use serde_json::{Value, json};
use small_code::StableSort;
use why::{Error, KubeconfigFlags, ObjectQuery, ResourcePath, Session};

use crate::timeline::{self, Entry, Row};
use crate::{diff, revert, text};

const FIELD_MANAGER: &str = "skiff-history";

/// Flags of `skiff history`.
#[derive(Args, Clone, Debug)]
pub struct HistoryCommand {
    /// Object whose changes to show, as KIND/NAME or KIND NAME; it may have been deleted
    #[arg(num_args = 1..=2, required = true)]
    object: Vec<String>,
    /// Namespace of the object; defaults to that of the kubeconfig's context
    #[arg(long, short = 'n')]
    namespace: Option<String>,
    /// Number of the latest changes to show; 0 shows all
    #[arg(long, default_value_t = 50, conflicts_with_all = ["revision", "revert"])]
    limit: usize,
    /// Print the object as it was at this revision, as JSON
    #[arg(long, conflicts_with = "revert")]
    revision: Option<u64>,
    /// Put back the version of this revision, recreating a deleted object; without a revision, undo the last change
    #[arg(long, value_name = "REVISION")]
    revert: Option<Option<u64>>,
    /// Send the revert through admission and show its changes, but store nothing
    #[arg(long, requires = "revert")]
    dry_run: bool,
    /// Show the values of Secrets and other encrypted resources
    #[arg(long)]
    show_secrets: bool,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
    /// Output format
    #[arg(long, short = 'o', value_enum, default_value_t, conflicts_with_all = ["revision", "revert"])]
    output: Output,
}

/// Output formats.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Output {
    /// Human-readable text
    #[default]
    Text,
    /// JSON, with complete values
    Json,
}

/// The object that the command is about.
struct Target {
    client: Client,
    resource: ResourcePath,
    namespace: String,
    name: String,
}

/// Entries as far as they were read.
#[derive(Default)]
struct Changes {
    /// Oldest first.
    entries: Vec<Entry>,
    has_more: bool,
    hide: bool,
    is_shared: bool,
}

/// Runs the command. `data_dir` gives the data directory of a server on this machine.
pub async fn run(flags: HistoryCommand, data_dir: fn() -> Result<PathBuf>) -> Result<()> {
    let ObjectQuery { kind, name } = ObjectQuery::parse(&flags.object.join("/"))?;
    if let Some(problem) = names::is_path_segment(&name).into_iter().next() {
        return Err(Error::Name(name, problem).into());
    }
    let Session { client, namespace, address } =
        flags.kubeconfig.connect(flags.namespace.clone(), data_dir)?;
    let resource = match why::discover(&client, &kind).await {
        Err(error @ Error::Api(kube::Error::Service(_))) => bail!("cannot reach {address}: {error}"),
        resource => resource?,
    };
    let target = Target { client, resource, namespace, name };
    let output = match (flags.revert, flags.revision) {
        (Some(revision), _) => target.revert(&flags, revision).await?,
        (None, Some(revision)) => {
            let (version, hide) = target.version(&flags, revision).await?;
            terminal::json(&if hide { diff::hidden(&version) } else { version }) + "\n"
        }
        (None, None) => target.list(&flags).await?,
    };
    why::command::print(&output)
}

impl Target {
    /// `Deployment shop/web`.
    fn label(&self) -> String {
        let namespace =
            if self.resource.is_namespaced { format!("{}/", self.namespace) } else { String::new() };
        terminal::escape(&format!("{} {namespace}{}", self.resource.kind, self.name))
    }

    fn path(&self) -> String {
        self.resource.object(&self.namespace, &self.name)
    }

    /// The path of the object in the API version of `state`, which is the one that it was stored in.
    fn path_for(&self, state: &Value) -> String {
        let (path, version) = (self.path(), state["apiVersion"].as_str().unwrap_or_default());
        let number = version.rsplit('/').next().filter(|number| names::is_dns1123_label(number).is_empty());
        let mut segments: Vec<&str> = path.split('/').collect();
        let at = if path.starts_with("/apis/") { 3 } else { 2 };
        segments[at] = number.unwrap_or(segments[at]);
        segments.join("/")
    }

    async fn current(&self, path: &str) -> Result<Option<Value>> {
        match why::read(&self.client, path).await {
            Err(error) if error.is_not_found() => Ok(None),
            read => Ok(Some(read?)),
        }
    }

    /// Reads pages, from the newest change on, until `is_enough` or the end.
    async fn changes(&self, flags: &HistoryCommand, is_enough: &dyn Fn(&[Entry]) -> bool) -> Result<Changes> {
        let (mut changes, mut below, mut is_complete) = (Changes::default(), u64::MAX, true);
        loop {
            // Another kind of server ignores the parameter, and looks for the object.
            let page = self.current(&format!("{}?history=true&continue={below}", self.path())).await?;
            let mut page = page.filter(|page| page["kind"] == "History" && page["metadata"].is_null()).with_context(|| {
                format!("the server has no history of {}: only `skiff server` keeps one, of the objects that it stores", self.label())
            })?;
            let Value::Array(items) = page["items"].take() else {
                bail!("the server sent an invalid history")
            };
            for item in items {
                changes.entries.push(Entry::parse(item).context("the server sent an invalid history")?);
            }
            changes.hide = page["confidential"] != false && !flags.show_secrets;
            changes.is_shared = page["shared"] == true;
            is_complete &= page["complete"] == true;
            let next = page["continue"]
                .as_str()
                .and_then(|token| token.parse::<u64>().ok())
                .filter(|next| *next < below);
            changes.has_more = next.is_some();
            match next {
                Some(next) if !is_enough(&changes.entries) => below = next,
                _ => break,
            }
        }
        if !is_complete {
            eprintln!(
                "Warning: a part of the server's history is damaged or could not be written, so changes may be missing."
            );
        }
        changes.entries.stable_sort_by_key(|entry| entry.revision);
        Ok(changes)
    }

    async fn list(&self, flags: &HistoryCommand) -> Result<String> {
        let limit = if flags.limit == 0 { usize::MAX } else { flags.limit };
        let current = self.current(&self.path()).await?;
        let changes = self.changes(flags, &|entries| entries.len() >= limit).await?;
        ensure!(
            current.is_some() || !changes.entries.is_empty(),
            "{} not found, and no change of it is recorded",
            self.label()
        );
        let (older, entries) = changes.entries.split_at(changes.entries.len().saturating_sub(limit));
        let rows = timeline::rows(entries, current.as_ref(), changes.hide);
        if changes.is_shared {
            eprintln!(
                "Note: this cluster uses etcd, and each server records only the writes that it served."
            );
        }
        if changes.has_more || !older.is_empty() {
            eprintln!("Note: there are older changes; --limit=0 shows all.");
        }
        if let Output::Json = flags.output {
            return Ok(
                terminal::json(&json!({"items": rows.iter().map(Row::to_value).collect::<Vec<_>>()})) + "\n"
            );
        }
        let Some(first) = entries.first() else {
            return Ok(format!("No change of {} is recorded.\n", self.label()));
        };
        let start =
            first.before_revision.map(|revision| format!("{revision:<9} {:20}  earlier version\n", "-"));
        let mut output = format!(
            "{:9} {:20}  CHANGE OF {}\n{}",
            "REVISION",
            "TIME",
            self.label(),
            start.unwrap_or_default()
        );
        output.extend(rows.iter().map(text::row));
        if rows.iter().any(|row| row.fields.iter().any(|field| field.is_hidden)) {
            output.push_str("Values are hidden; --show-secrets shows them.\n");
        }
        Ok(output)
    }

    /// The object at a revision, and whether its values must be hidden.
    async fn version(&self, flags: &HistoryCommand, revision: u64) -> Result<(Value, bool)> {
        let find = |entries: &[Entry]| entries.iter().find_map(|entry| entry.state_at(revision)).cloned();
        let changes = self.changes(flags, &|entries| find(entries).is_some()).await?;
        let missing = || format!("the history of {} has no revision {revision}", self.label());
        Ok((find(&changes.entries).with_context(missing)?, changes.hide))
    }

    /// The revision before the last change, provided that nothing has changed since.
    async fn previous_revision(&self, flags: &HistoryCommand, current: Option<&Value>) -> Result<u64> {
        let (changes, label) = (self.changes(flags, &|entries| !entries.is_empty()).await?, self.label());
        let last = changes.entries.last().with_context(|| format!("no change of {label} is recorded"))?;
        let is_outdated = timeline::may_have_changed(last, current)
            && timeline::transition(last.after.as_ref(), current, true).is_some();
        ensure!(
            !is_outdated,
            "the last change of {label} was not recorded by this server; give --revert a revision"
        );
        last.before_revision
            .with_context(|| format!("the last change of {label} is its creation; give --revert a revision"))
    }

    async fn revert(&self, flags: &HistoryCommand, revision: Option<u64>) -> Result<String> {
        let (mut current, label) = (self.current(&self.path()).await?, self.label());
        let revision = match revision {
            Some(revision) => revision,
            None => self.previous_revision(flags, current.as_ref()).await?,
        };
        let (version, hide) = self.version(flags, revision).await?;
        let path = self.path_for(&version);
        if current.is_some() && path != self.path() {
            let unserved =
                || format!("revision {revision} of {label} has an API version that is no longer served");
            current = Some(self.current(&path).await?.with_context(unserved)?);
        }
        let is_deleting =
            current.as_ref().is_some_and(|object| object["metadata"]["deletionTimestamp"].is_string());
        ensure!(!is_deleting, "{label} is being deleted, which cannot be undone; revert it once it is gone");
        let (method, path) = match &current {
            Some(_) => (http::Method::PUT, path.as_str()),
            None => (http::Method::POST, path.rsplit_once('/').map_or("", |(collection, _)| collection)),
        };
        let (parameter, suffix) = if flags.dry_run { ("&dryRun=All", " (dry run)") } else { ("", "") };
        let request = http::Request::builder()
            .method(method)
            .uri(format!("{path}?fieldManager={FIELD_MANAGER}{parameter}"))
            .header(CONTENT_TYPE, "application/json")
            .body(revert::desired(&version, current.as_ref()).to_string().into_bytes())?;
        let written = self.client.request_text(request).await.map_err(Error::from);
        let written =
            encode::parse_nested(written.with_context(|| format!("cannot revert {label}"))?.as_bytes())?;
        Ok(match current.map(|current| diff::changes(&current, &written, hide)) {
            None => format!("{label} recreated from revision {revision}{suffix}.\n"),
            Some(fields) if fields.is_empty() => format!("{label} already is as at revision {revision}.\n"),
            Some(fields) => {
                format!("{label} reverted to revision {revision}{suffix}.\n{}", text::fields(&fields))
            }
        })
    }
}
