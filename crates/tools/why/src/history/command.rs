//! The command `skiff history`.

use std::path::PathBuf;

use anyhow::{Result, bail};
use api_client::session::{KubeconfigFlags, Session};
use api_machinery::{names, terminal};
use clap::{Args, ValueEnum};
use serde_json::json;

use super::target::{Target, Version};
use super::timeline::{self, Row};
use super::{contents, forget, revert, text};
use crate::explanation::diff;
use crate::last_day::{self, Detail, LastDay};
use crate::query::ObjectQuery;
use crate::snapshot::metering::{MAX_COMMAND_BYTES, metered};
use crate::snapshot::requests::Error;

/// What the versions of one object may take once they are decoded. Its author decides how many there are, and how large.
const MAX_HISTORY_BYTES: u64 = 1 << 30;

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
    /// Put back the version of this revision, recreating a deleted object; without a revision, undo the last change that no controller made
    #[arg(long, value_name = "REVISION")]
    revert: Option<Option<u64>>,
    /// With --revert, undo the change that has this revision instead of the last one; later changes stay
    #[arg(long, value_name = "REVISION", requires = "revert", conflicts_with = "contents")]
    change: Option<u64>,
    /// Revert even what a program keeps for itself, such as Helm's record of a release, or what can cost a volume's data; recreate a PVC whose files are gone, or contents that may be outdated
    #[arg(long, requires = "revert")]
    force: bool,
    /// List the objects that were deleted with a namespace; with --revert, recreate the namespace and them
    #[arg(long, conflicts_with_all = ["revision", "limit", "output"])]
    contents: bool,
    /// Send the revert through admission and show its changes, but store nothing
    #[arg(long, requires = "revert")]
    dry_run: bool,
    /// Erase all recorded changes of the object from the servers' disks, and its last day from the nodes'; for administrators
    #[arg(long, conflicts_with_all = ["revision", "revert", "limit", "output", "contents", "show_secrets", "dry_run", "force", "change"])]
    forget: bool,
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

/// Runs the command. `data_dir` gives the data directory of a server on this machine.
pub async fn run(flags: HistoryCommand, data_dir: fn() -> Result<PathBuf>) -> Result<()> {
    let ObjectQuery { kind, name } = ObjectQuery::parse(&flags.object.join("/"))?;
    if let Some(problem) = names::is_path_segment(&name).into_iter().next() {
        return Err(Error::Name(name, problem).into());
    }

    let Session { client, namespace, address, cluster_flags, .. } =
        flags.kubeconfig.connect(flags.namespace.clone(), data_dir)?;
    let resource = match crate::query::reader::discover(&client, &kind).await {
        Err(error @ Error::Api(kube::Error::Service(_))) => bail!("cannot reach {address}: {error}"),
        resource => resource?,
    };
    let client = metered(&client, if flags.contents { MAX_COMMAND_BYTES } else { MAX_HISTORY_BYTES });
    let target = Target { client, resource, namespace, name, cluster_flags };

    if flags.forget {
        return forget::run(&target).await;
    }

    let options = revert::Options {
        is_dry_run: flags.dry_run,
        is_forced: flags.force,
        show_secrets: flags.show_secrets,
    };
    match (flags.revert, flags.revision) {
        (Some(Some(_)), _) if flags.contents => {
            bail!("--contents undoes the last deletion, so --revert takes no revision")
        }
        (Some(None), _) if flags.contents => contents::restore(&target, options).await,
        (None, _) if flags.contents => contents::list(&target).await,
        (Some(Some(_)), _) if flags.change.is_some() => {
            bail!("--change undoes one change, so --revert takes no revision")
        }
        (Some(Some(revision)), _) => revert::restore(&target, revision, options).await,
        (Some(None), _) => revert::undo_change(&target, flags.change, options).await,
        (None, Some(revision)) => {
            let Version { object, is_confidential } = target.version(revision).await?;
            let shown = if is_confidential && !flags.show_secrets { diff::redact(&object) } else { object };
            crate::command::print(&(terminal::json(&shown) + "\n"))
        }
        (None, None) => crate::command::print(&list(&target, &flags).await?),
    }
}

async fn list(target: &Target, flags: &HistoryCommand) -> Result<String> {
    let limit = if flags.limit == 0 { usize::MAX } else { flags.limit };
    let current = target.current(&target.path()).await?;
    let changes = target.changes(&|entries| entries.len() >= limit).await?;
    let day = read_last_day(target).await;
    let state = if changes.hides_changes { "visible to you" } else { "recorded" };
    if current.is_none() && changes.entries.is_empty() && day.as_ref().is_none_or(LastDay::is_empty) {
        day.iter().flat_map(LastDay::caveats).for_each(|caveat| eprintln!("Note: {}", caveat.line()));
        bail!("{} not found, and no change of it is {state}", target.label());
    }

    let (older, entries) = changes.entries.split_at(changes.entries.len().saturating_sub(limit));
    let rows = timeline::rows(entries, current.as_ref(), changes.is_confidential && !flags.show_secrets);
    if changes.has_more || !older.is_empty() {
        eprintln!("Note: there are older changes; --limit=0 shows all.");
    }

    if let Output::Json = flags.output {
        let items: Vec<_> = rows.iter().map(Row::to_value).collect();
        let mut document = json!({"items": items});
        if let Some(day) = day {
            document["lastDay"] = day.document;
        }
        return Ok(terminal::json(&document) + "\n");
    }

    let detail = if target.resource.kind == "Pod" { Detail::Everything } else { Detail::Exits };
    let records = day.map_or_default(|day| last_day::format(&day, detail));
    let Some(first) = entries.first() else {
        return Ok(format!("No change of {} is {state}.\n{records}", target.label()));
    };

    let mut output = format!("{:9} {:20}  CHANGE OF {}\n", "REVISION", "TIME", target.label());
    if let Some(revision) = first.before_revision {
        output += &format!("{revision:<9} {:20}  earlier version\n", "-");
    }
    output.extend(rows.iter().map(text::format_row));
    if rows.iter().any(|row| row.fields.iter().any(|field| field.is_hidden)) {
        output.push_str("Values are hidden; --show-secrets shows them.\n");
    }
    Ok(output + &records)
}

/// The changes are shown even if this fails.
async fn read_last_day(target: &Target) -> Option<LastDay> {
    let path = target.path();
    let day = last_day::read(&target.client, &path).await.inspect_err(last_day::warn_of_failure).ok()?;
    if day.is_none() && last_day::has_records(&path) {
        eprintln!("Note: the exits and the usage of the last day need a server of Skiff 0.6 or later.");
    }
    day
}
