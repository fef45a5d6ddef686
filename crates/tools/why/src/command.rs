//! The command `skiff why`.

use std::io::{ErrorKind, Write};
use std::path::PathBuf;

use anyhow::{Result, bail};
use api_client::session::{KubeconfigFlags, Session};
use api_machinery::clock::Clock;
use api_machinery::terminal;
use clap::{Args, ValueEnum};
use futures::future::LocalBoxFuture;
use kube::Client;
use serde_json::{Value, json};

use crate::explanation::Explanation;
use crate::explanation::tree::{brief_note, print_list};
use crate::general::certificate::{self, Notice};
use crate::last_day::Supplement;
use crate::query::reach::explain_connection;
use crate::query::{MAX_OTHER_BYTES_IN_COMMAND, ObjectQuery, explain_object, explain_problems_and_notes};
use crate::snapshot::requests::{self, Error};
use crate::snapshot::unseen::{Unseen, summarize_unseen};

const UNREACHABLE_REMEDY: &str = "Check that the server runs, and read its log: `journalctl -u skiff-server` on its machine, or \
    `skiff cluster export-logs` for a local cluster.\n\
    One of several servers serves nothing after its start until etcd has a quorum. Start the other servers; if a majority is \
    lost for good, run `skiff snapshot save` and `skiff etcd reset`, which may lose the newest writes.";

/// The most notes that are listed beside "No problems found".
const MAX_NOTES: usize = 10;

/// Flags of `skiff why`.
#[derive(Args, Clone, Debug)]
pub struct WhyFlags {
    /// Object to explain, as KIND/NAME or KIND NAME; by default all unhealthy objects in the namespace
    #[arg(num_args = 0..=2)]
    object: Vec<String>,
    /// Explain whether the object can connect to this: a name as it would use it, a URL, or KIND/NAME, also as KIND/NAMESPACE/NAME
    #[arg(long, value_name = "TARGET[:PORT]", requires = "object")]
    to: Option<String>,
    /// Namespace of the object; defaults to that of the kubeconfig's context
    #[arg(long, short = 'n')]
    namespace: Option<String>,
    /// List the unhealthy objects of all namespaces, and unhealthy nodes, namespaces and PersistentVolumes
    #[arg(long, short = 'A', conflicts_with = "object")]
    all_namespaces: bool,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
    /// Output format
    #[arg(long, short = 'o', value_enum, default_value_t)]
    output: Output,
    /// Exit with 1 if there is a problem, with 2 after an error, and with 3 if there is none but not everything could be read
    #[arg(long)]
    pub exit_code: bool,
}

/// What the command has printed, if that is not "all is well". With `--exit-code`, it is returned as an error.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Verdict {
    /// Its exit status is 1.
    #[error("there are problems")]
    Problems = 1,
    /// Its exit status is 3.
    #[error("not everything could be read")]
    Incomplete = 3,
}

impl Verdict {
    fn of(has_problem: bool, unseen: &[Unseen]) -> Option<Verdict> {
        if has_problem {
            Some(Verdict::Problems)
        } else {
            (!unseen.is_empty()).then_some(Verdict::Incomplete)
        }
    }
}

/// The output, and what it says.
type Report = (String, Option<Verdict>);

/// Output formats.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Output {
    /// Human-readable text
    #[default]
    Text,
    /// JSON, as from `kubectl get why -o json`
    Json,
}

/// Runs the command. `data_dir` gives the data directory of a server on this machine.
pub fn run(flags: WhyFlags, data_dir: fn() -> Result<PathBuf>) -> LocalBoxFuture<'static, Result<()>> {
    // Boxed, or the caller's crate would compile all of the reading again.
    Box::pin(explain_and_print(flags, data_dir))
}

async fn explain_and_print(flags: WhyFlags, data_dir: fn() -> Result<PathBuf>) -> Result<()> {
    let session = flags.kubeconfig.connect(flags.namespace.clone(), data_dir)?;
    let output = if flags.object.is_empty() {
        warn_of_own_certificate(&session);
        report_problems(&session, &flags).await
    } else {
        report_object(&session, &flags).await
    };

    match output {
        Ok((output, Some(verdict))) if flags.exit_code => print(&output).and(Err(verdict.into())),
        Ok((output, _)) => print(&output),
        Err(error @ Error::Api(kube::Error::Service(_))) => {
            bail!("cannot reach {}: {error}\n{UNREACHABLE_REMEDY}", session.address)
        }
        Err(error) => Err(error.into()),
    }
}

/// Nothing renews a kubeconfig that has been copied from the server.
fn warn_of_own_certificate(session: &Session) {
    // A user with a token or a plugin has none.
    let Ok((pem, _)) = session.config.certificate() else { return };
    let label = "the certificate in your kubeconfig".into();
    let notice = Notice { days: 15, is_renewed: true };

    let chain = certificate::parse(&pem);
    if let Some(cause) = chain.first().and_then(|own| own.expiry_cause(Clock::system().now(), &label, notice))
    {
        eprintln!("Note: {}. Get a new kubeconfig.", cause.what.line());
    }
}

/// Writes to standard output, which the reader may have closed.
pub fn print(output: &str) -> Result<()> {
    match std::io::stdout().write_all(output.as_bytes()) {
        // The reader, such as `head`, has seen enough.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

async fn report_object(session: &Session, flags: &WhyFlags) -> Result<Report, Error> {
    let Session { client, namespace, .. } = session;
    let query = ObjectQuery::parse(&flags.object.join("/"))?;
    let outcome = match &flags.to {
        Some(target) => explain_connection(client, namespace, &query, target).await,
        None => explain_object(client, namespace, &query).await,
    };
    let has_last_day = flags.to.is_none() && outcome.as_ref().err().is_none_or(Error::is_not_found);
    let last_day = if has_last_day { Supplement::read(client, namespace, &query).await } else { None };
    let mut explanation = match outcome {
        Err(error) if error.is_not_found() => {
            if let Some(output) =
                last_day.and_then(|day| day.of_deleted(matches!(flags.output, Output::Json)))
            {
                return Ok((output, Some(Verdict::Problems)));
            }
            require_namespace(client, namespace).await?;
            return Err(error);
        }
        outcome => outcome?,
    };

    explanation.select_cluster(&session.cluster_flags);
    let output = match flags.output {
        Output::Json => {
            terminal::json(&Supplement::add_to(last_day, explanation.to_object(namespace))) + "\n"
        }
        Output::Text => explanation.to_string() + &last_day.map_or_default(|day| day.to_text()),
    };
    Ok((output, Verdict::of(explanation.has_problem(), &explanation.unseen)))
}

async fn report_problems(session: &Session, flags: &WhyFlags) -> Result<Report, Error> {
    let client = &session.client;
    let namespace = if flags.all_namespaces { None } else { Some(session.namespace.as_str()) };
    let (all, mut unseen) = explain_problems_and_notes(client, namespace, MAX_OTHER_BYTES_IN_COMMAND).await?;
    let (mut found, notes): (Vec<_>, Vec<_>) = all.into_iter().partition(Explanation::has_problem);
    for explanation in &mut found {
        explanation.select_cluster(&session.cluster_flags);
    }

    if found.is_empty()
        && let Some(namespace) = namespace
    {
        require_namespace(client, namespace).await?;
    }

    unseen.retain(|unseen| !found.iter().any(|one| one.unseen.contains(unseen)));
    for unseen in &summarize_unseen(&unseen) {
        eprintln!("Could not list {}.", unseen.line());
    }
    if found.is_empty() && matches!(flags.output, Output::Text) {
        for note in notes.iter().filter_map(brief_note).take(MAX_NOTES) {
            eprintln!("{note}");
        }
        if notes.len() > MAX_NOTES {
            eprintln!("Note: {} more objects have notes.", notes.len() - MAX_NOTES);
        }
    }

    let extent = if unseen.is_empty() { "" } else { ", among what could be read" };
    let verdict = Verdict::of(!found.is_empty(), &unseen);
    let output = match (flags.output, namespace) {
        (Output::Json, _) => {
            let items: Vec<Value> = found.iter().map(|one| one.to_object(&one.namespace)).collect();
            let unseen = Vec::from_iter(unseen.iter().map(|unseen| unseen.to_text().verbatim()));
            terminal::json(&json!({"apiVersion": "v1", "kind": "List", "items": items, "unseen": unseen}))
                + "\n"
        }
        _ if !found.is_empty() => print_list(found),
        (_, Some(namespace)) => format!("No problems found in namespace {namespace}{extent}.\n"),
        (_, None) => format!("No problems found{extent}.\n"),
    };
    Ok((output, verdict))
}

/// Fails if the namespace is known not to exist. The user need not be allowed to read it.
async fn require_namespace(client: &Client, namespace: &str) -> Result<(), Error> {
    match requests::read(client, &format!("/api/v1/namespaces/{namespace}")).await {
        Err(error) if error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
