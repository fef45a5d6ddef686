//! `kubectl get why`, which reads the cluster with the caller's own permissions.

use api_machinery::status::{ApiError, Reason};
use apiserver::{Computed, Explain};
use futures::future::BoxFuture;
use kube::Client;
use why::{Error, ObjectQuery, Unseen, explain_object, explain_unhealthy, summarize_unseen};

/// Serves `kubectl get why`.
#[derive(Debug)]
pub struct Explainer;

impl Explain for Explainer {
    fn explain<'a>(
        &'a self,
        client: Client,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Computed, ApiError>> {
        Box::pin(async move { explain_by_name(&client, namespace, name).await.map_err(to_api_error) })
    }
}

async fn explain_by_name(client: &Client, namespace: &str, name: &str) -> Result<Computed, Error> {
    if let Some((kind, object)) = name.split_once('.') {
        let query = ObjectQuery { kind: kind.to_owned(), name: object.to_owned() };
        let explanation = explain_object(client, namespace, &query).await?;
        let objects = vec![explanation.to_object(namespace)];
        return Ok(Computed { objects, warnings: describe_unseen(&explanation.unseen) });
    }
    if !name.is_empty() {
        return Err(Error::Malformed(name.to_owned()));
    }

    let scope = if namespace.is_empty() { None } else { Some(namespace) };
    let (found, unseen) = explain_unhealthy(client, scope).await?;
    // A list of one namespace would drop the rows of Nodes, unless they are in it.
    let objects = found.iter().map(|one| one.to_object(scope.unwrap_or(&one.namespace))).collect();
    Ok(Computed { objects, warnings: describe_unseen(&unseen) })
}

/// Without these warnings, an empty list or a row without a cause would say that all is well.
fn describe_unseen(unseen: &[Unseen]) -> Vec<String> {
    let entries = summarize_unseen(unseen);
    entries.iter().map(|entry| format!("this may be incomplete: could not list {}", entry.line())).collect()
}

/// Passes on the API errors of the requests that were made for the caller.
fn to_api_error(error: Error) -> ApiError {
    match error {
        Error::Api(kube::Error::Api(status)) => {
            let reason = Reason::parse(&status.reason).unwrap_or(Reason::InternalError);
            ApiError::new(reason, status.message.clone()).with_code(status.code)
        }
        Error::Api(error) => ApiError::internal(error),
        error @ Error::TooLarge(_) => ApiError::too_large(error),
        Error::Malformed(name) => ApiError::bad_request(format!("{name:?} is not of the form KIND.NAME")),
        error @ (Error::NoSuchKind(_) | Error::Name(..) | Error::Target(_) | Error::NoPods(_)) => {
            ApiError::bad_request(error.to_string())
        }
    }
}
