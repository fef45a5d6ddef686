//! `kubectl get why`, which reads the cluster with the caller's own permissions.

use api_machinery::status::{ApiError, Reason};
use apiserver::Explain;
use futures::future::BoxFuture;
use kube::Client;
use serde_json::Value;
use why::{Error, ObjectQuery, explain_object, explain_unhealthy};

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
        Box::pin(async move { explain_by_name(&client, namespace, name).await.map_err(to_api_error) })
    }
}

async fn explain_by_name(client: &Client, namespace: &str, name: &str) -> Result<Vec<Value>, Error> {
    if let Some((kind, object)) = name.split_once('.') {
        let query = ObjectQuery { kind: kind.to_owned(), name: object.to_owned() };
        return Ok(vec![explain_object(client, namespace, &query).await?.to_object(namespace)]);
    }
    if !name.is_empty() {
        return Err(Error::Malformed(name.to_owned()));
    }

    let found = explain_unhealthy(client, Some(namespace).filter(|namespace| !namespace.is_empty())).await?;
    Ok(found.iter().map(|(namespace, explanation)| explanation.to_object(namespace)).collect())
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
