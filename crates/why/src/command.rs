//! The command `skiff why`.

use std::path::PathBuf;

use anyhow::{Result, bail};
use api_machinery::{names, terminal};
use clap::{Args, ValueEnum};
use kube::Client;
use serde_json::{Value, json};

use crate::explanation::Explanation;
use crate::kubeconfig::KubeconfigFlags;
use crate::query::{ObjectQuery, ask, survey};
use crate::reader::{self, Error};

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
    let local = || Ok(data_dir()?.join("server/cred/admin.kubeconfig"));
    let (config, of_context) = flags.kubeconfig.load(|name| std::env::var_os(name), local)?;
    let client = component::connect::from_parsed(&config)?;
    let given = flags.namespace.filter(|namespace| !namespace.is_empty());
    let namespace = given.or(of_context).unwrap_or_else(|| "default".to_owned());
    if let Some(problem) = names::is_dns1123_label(&namespace).first() {
        bail!("invalid namespace {namespace:?}: {problem}");
    }
    if flags.object.is_empty() {
        return list(&client, (!flags.all_namespaces).then_some(namespace.as_str()), flags.output).await;
    }
    let explanation = match ask(&client, &namespace, &ObjectQuery::parse(&flags.object.join("/"))?).await {
        Err(error) if error.is_not_found() => {
            require_namespace(&client, &namespace).await?;
            return Err(error.into());
        }
        outcome => outcome?,
    };
    match flags.output {
        Output::Json => println!("{}", terminal::json(&explanation.to_object(&namespace))),
        Output::Text => print!("{explanation}"),
    }
    Ok(())
}

async fn list(client: &Client, namespace: Option<&str>, output: Output) -> Result<()> {
    let (found, unseen) = survey(client, namespace).await?;
    if found.is_empty() {
        if let Some(namespace) = namespace {
            require_namespace(client, namespace).await?;
        }
        unseen.iter().for_each(|unseen| eprintln!("Could not list {}.", terminal::escape(unseen)));
    }
    match (output, namespace) {
        (Output::Json, _) => {
            let items: Vec<Value> =
                found.iter().map(|one: &Explanation| one.to_object(&one.namespace)).collect();
            println!("{}", terminal::json(&json!({"apiVersion": "v1", "kind": "List", "items": items})));
        }
        _ if !found.is_empty() => found.iter().for_each(|explanation| print!("{explanation}")),
        (_, Some(namespace)) => println!("No problems found in namespace {namespace}."),
        (_, None) => println!("No problems found."),
    }
    Ok(())
}

/// Fails if the namespace is known not to exist. The user need not be allowed to read it.
async fn require_namespace(client: &Client, namespace: &str) -> Result<(), Error> {
    match reader::read(client, &format!("/api/v1/namespaces/{namespace}")).await {
        Err(error) if error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
