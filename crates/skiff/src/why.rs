//! `skiff why` and `kubectl get why`. Both read the cluster with the caller's own permissions.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use api_machinery::status::{ApiError, Reason};
use api_machinery::terminal;
use apiserver::Explain;
use clap::{Args, ValueEnum};
use futures::future::BoxFuture;
use kube::Client;
use serde_json::{Value, json};
use why::{Error, ObjectQuery, ask, troubled};

/// Flags of `skiff why`.
#[derive(Args, Clone, Debug)]
pub struct WhyFlags {
    /// Object to explain, as KIND/NAME; by default all unhealthy objects in the namespace
    object: Option<String>,
    /// Namespace of the object
    #[arg(long, short = 'n', default_value = "default")]
    namespace: String,
    /// Kubeconfig to use; the default is the admin kubeconfig of a server on this machine
    #[arg(long, env = "KUBECONFIG", default_value = "/var/lib/skiff/server/cred/admin.kubeconfig")]
    kubeconfig: PathBuf,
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

pub async fn run(flags: WhyFlags) -> Result<()> {
    let client = component::connect::from_kubeconfig(&flags.kubeconfig).context("--kubeconfig")?;
    let found = match &flags.object {
        Some(object) => vec![ask(&client, &flags.namespace, &ObjectQuery::parse(object)?).await?],
        None => {
            let found = troubled(&client, Some(&flags.namespace)).await?;
            found.into_iter().map(|(_, explanation)| explanation).collect()
        }
    };
    match flags.output {
        Output::Json if flags.object.is_some() => {
            found.iter().for_each(|one| println!("{}", terminal::json(&one.to_object(&flags.namespace))));
        }
        Output::Json => {
            let items: Vec<Value> = found.iter().map(|one| one.to_object(&flags.namespace)).collect();
            println!("{}", terminal::json(&json!({"apiVersion": "v1", "kind": "List", "items": items})));
        }
        Output::Text if found.is_empty() => {
            println!("No problems found in namespace {}.", flags.namespace)
        }
        Output::Text => found.iter().for_each(|explanation| print!("{explanation}")),
    }
    Ok(())
}

/// Serves `kubectl get why`.
#[derive(Debug)]
pub struct Explainer;

impl Explain for Explainer {
    fn explain<'a>(
        &'a self,
        client: Client,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Value>, ApiError>> {
        Box::pin(async move { answer(&client, namespace, name).await.map_err(refusal) })
    }
}

async fn answer(client: &Client, namespace: &str, name: &str) -> Result<Vec<Value>, Error> {
    if let Some((kind, object)) = name.split_once('.') {
        let question = ObjectQuery { kind: kind.to_owned(), name: object.to_owned() };
        return Ok(vec![ask(client, namespace, &question).await?.to_object(namespace)]);
    }
    if !name.is_empty() {
        return Err(Error::Malformed(name.to_owned()));
    }
    let found = troubled(client, Some(namespace).filter(|namespace| !namespace.is_empty())).await?;
    Ok(found.iter().map(|(namespace, explanation)| explanation.to_object(namespace)).collect())
}

/// Passes on the API errors of the requests that were made for the caller.
fn refusal(error: Error) -> ApiError {
    match error {
        Error::Api(kube::Error::Api(status)) => {
            let reason = Reason::of(&status.reason).unwrap_or(Reason::InternalError);
            ApiError::new(reason, status.message.clone()).with_code(status.code)
        }
        Error::Api(error) => ApiError::internal(error),
        Error::Malformed(name) => ApiError::bad_request(format!("{name:?} is not of the form KIND.NAME")),
        error @ (Error::NoSuchKind(_) | Error::Name(..)) => ApiError::bad_request(error.to_string()),
    }
}
