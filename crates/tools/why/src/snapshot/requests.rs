//! Single requests to the API server, and their errors.

use api_machinery::terminal::escape;
use futures::AsyncReadExt as _;
use kube::Client;
use serde_json::Value;

use crate::snapshot::metering::{TooLarge, decoded_size};
use crate::text::{Piece, Quoted, Text};

/// The forms in which a response is accepted.
pub const JSON: &str = "application/json";
pub const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// A failure to explain an object.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An API request failed.
    #[error("{}", one_line(&api_message(.0)))]
    Api(kube::Error),
    /// The responses go over a limit.
    #[error(transparent)]
    TooLarge(TooLarge),
    /// The resource type is unknown.
    #[error("the server doesn't have a resource type {0:?}")]
    NoSuchKind(String),
    /// The object name is invalid.
    #[error("invalid object name {0:?}: {1}")]
    Name(String, String),
    /// The argument is not of the form `KIND/NAME`.
    #[error("{0:?} is not of the form KIND/NAME")]
    Malformed(String),
    /// The target of a connection is invalid.
    #[error("--to: {0:?} is not HOST[:PORT], a URL, or KIND/[NAMESPACE/]NAME[:PORT]")]
    Target(String),
    /// An end of a connection is of a kind without pods.
    #[error("a {} has no pods; name a pod, a workload, a Service or an Ingress", one_line(.0))]
    NoPods(String),
}

/// Not derived: as a `source`, kube's error would print the whole Status as a Rust structure.
impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        if let kube::Error::Service(cause) = &error
            && let Some(too_large) = cause.downcast_ref()
        {
            return Self::TooLarge(*too_large);
        }
        Self::Api(error)
    }
}

/// The message of an API error may be a webhook's or a kubelet's.
impl Piece for Error {
    fn add_to(&self, text: &mut Text) {
        match self {
            Error::Api(error) => Quoted::new(&api_message(error)).add_to(text),
            Error::TooLarge(too_large) => too_large.to_text().add_to(text),
            other => Quoted::new(&other.to_string()).add_to(text),
        }
    }
}

/// Cuts and escapes the message of an error, which is printed after words that say so.
fn one_line(message: &str) -> String {
    escape(&Text::from(Quoted::new(message)).verbatim())
}

impl Error {
    /// Whether the server responded with 404.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Api(kube::Error::Api(status)) if status.code == 404)
    }

    pub(crate) fn is_bad_request(&self) -> bool {
        matches!(self, Self::Api(kube::Error::Api(status)) if status.code == 400)
    }

    pub(crate) fn is_forbidden(&self) -> bool {
        matches!(self, Self::Api(kube::Error::Api(status)) if status.code == 403)
    }
}

fn api_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        kube::Error::Service(cause) => {
            let causes =
                std::iter::successors(Some(&**cause as &dyn std::error::Error), |cause| cause.source());
            causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
        }
        other => other.to_string(),
    }
}

/// Gets a JSON document.
pub async fn read(client: &Client, path: &str) -> Result<Value, Error> {
    read_as(client, path, JSON).await
}

/// Reads no more of an object than shows that it exists: it may be a Secret.
pub async fn read_metadata(client: &Client, path: &str) -> Result<Value, Error> {
    read_as(client, path, "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json")
        .await
}

async fn read_as(client: &Client, path: &str, accept: &str) -> Result<Value, Error> {
    Ok(read_with_size(client, path, accept).await?.0)
}

/// A JSON document, and the memory that it takes.
pub async fn read_with_size(client: &Client, path: &str, accept: &str) -> Result<(Value, u64), Error> {
    let request = http::Request::get(path).header(http::header::ACCEPT, accept).body(Vec::new());
    let text = client.request_text(request.map_err(kube::Error::HttpError)?).await?;
    let document = api_machinery::encode::parse_nested(text.as_bytes()).map_err(kube::Error::SerdeError)?;
    Ok((document, decoded_size(text.as_bytes())))
}

/// Like [`read_metadata`], for a collection.
pub async fn list_metadata(client: &Client, path: &str) -> Result<Value, Error> {
    read_as(client, path, METADATA_LIST).await
}

/// Gets a log, which need not be UTF-8. A kubelet that ignores `limitBytes` is cut off.
pub async fn read_text(client: &Client, path: &str) -> Result<String, Error> {
    const MAX_BYTES: u64 = 256 << 10;

    let request = http::Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;
    let mut body = Box::pin(client.request_stream(request).await?.take(MAX_BYTES));
    let mut bytes = Vec::new();
    body.read_to_end(&mut bytes).await.map_err(kube::Error::ReadEvents)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
