//! The command `skiff why`.

use std::io::{ErrorKind, Write};
use std::path::PathBuf;

use anyhow::{Result, bail};
use api_machinery::terminal;
use clap::{Args, ValueEnum};
use kube::Client;
use serde_json::{Value, json};

use crate::explanation::Explanation;
use crate::kubeconfig::{KubeconfigFlags, Session};
use crate::query::{ObjectQuery, explain_object, explain_problems};
use crate::reader::{self, Error};

const UNREACHABLE_REMEDY: &str = "Check that the server runs, and read its log: journalctl -u skiff-server\n\
    One of several servers serves nothing after its start until etcd has a quorum. Start the other servers; if a majority is \
    lost for good, run `skiff snapshot save` and `skiff etcd reset`.";

/// Flags of `skiff why`.
#[derive(Args, Clone, Debug)]
pub struct WhyFlags {
    /// Object to explain, as KIND/NAME or KIND NAME; by default all unhealthy objects in the namespace
    #[arg(num_args = 0..=2)]
    object: Vec<String>,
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
}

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
pub async fn run(flags: WhyFlags, data_dir: fn() -> Result<PathBuf>) -> Result<()> {
    let Session { client, namespace, address, .. } = flags.kubeconfig.connect(flags.namespace, data_dir)?;
    let output = match flags.object.as_slice() {
        [] => {
            report_problems(&client, (!flags.all_namespaces).then_some(namespace.as_str()), flags.output)
                .await
        }
        words => report_object(&client, &namespace, &words.join("/"), flags.output).await,
    };
    let output = match output {
        Err(error @ Error::Api(kube::Error::Service(_))) => {
            bail!("cannot reach {address}: {error}\n{UNREACHABLE_REMEDY}")
        }
        output => output?,
    };
    print(&output)
}

/// Writes to standard output, which the reader may have closed.
pub fn print(output: &str) -> Result<()> {
    match std::io::stdout().write_all(output.as_bytes()) {
        // The reader, such as `head`, has seen enough.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

async fn report_object(
    client: &Client,
    namespace: &str,
    object: &str,
    output: Output,
) -> Result<String, Error> {
    let explanation = match explain_object(client, namespace, &ObjectQuery::parse(object)?).await {
        Err(error) if error.is_not_found() => {
            require_namespace(client, namespace).await?;
            return Err(error);
        }
        outcome => outcome?,
    };
    Ok(match output {
        Output::Json => terminal::json(&explanation.to_object(namespace)) + "\n",
        Output::Text => explanation.to_string(),
    })
}

async fn report_problems(client: &Client, namespace: Option<&str>, output: Output) -> Result<String, Error> {
    let (found, unseen) = explain_problems(client, namespace).await?;
    if found.is_empty()
        && let Some(namespace) = namespace
    {
        require_namespace(client, namespace).await?;
    }
    for unseen in unseen.iter().filter(|unseen| !found.iter().any(|one| one.unseen.contains(unseen))) {
        eprintln!("Could not list {}.", terminal::escape(unseen));
    }
    Ok(match (output, namespace) {
        (Output::Json, _) => {
            let items: Vec<Value> = found.iter().map(|one| one.to_object(&one.namespace)).collect();
            terminal::json(&json!({"apiVersion": "v1", "kind": "List", "items": items})) + "\n"
        }
        _ if !found.is_empty() => found.iter().map(Explanation::to_string).collect(),
        (_, Some(namespace)) => format!("No problems found in namespace {namespace}.\n"),
        (_, None) => "No problems found.\n".to_owned(),
    })
}

/// Fails if the namespace is known not to exist. The user need not be allowed to read it.
async fn require_namespace(client: &Client, namespace: &str) -> Result<(), Error> {
    match reader::read(client, &format!("/api/v1/namespaces/{namespace}")).await {
        Err(error) if error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
