//! Puts names and other text into the URLs of API requests.
//!
//! Many names come from references that users write, such as a PVC's `volumeName`, and are not validated. Whatever they
//! contain, they must stay one segment of the path.

use std::borrow::Cow;

use kube::core::Request;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Everything but the punctuation of ordinary names, which has no meaning in a path segment or a query value.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b':').remove(b'_');

/// The longest name that the API server accepts for any kind.
const MAX_NAME_BYTES: usize = 2048;
/// How much of an invalid name its error shows.
const MAX_QUOTED_BYTES: usize = 253;

/// A name that no object can have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid resource name {name:?}: {problem}")]
pub struct InvalidName {
    name: String,
    problem: &'static str,
}

impl From<InvalidName> for kube::Error {
    fn from(error: InvalidName) -> kube::Error {
        kube::Error::BuildRequest(kube::core::request::Error::Validation(error.to_string()))
    }
}

/// Whether a request could not even be built, for an invalid name for example. Repeating it cannot help.
pub(crate) fn is_unbuildable_request(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| cause.is::<kube::core::request::Error>() || cause.is::<InvalidName>())
}

/// Escapes a query value, or the name of an object that exists. Any other name needs [`segment`].
pub fn escape(text: &str) -> Cow<'_, str> {
    utf8_percent_encode(text, ESCAPED).into()
}

/// Escapes a name or a namespace as one segment of a path.
pub fn segment(name: &str) -> Result<Cow<'_, str>, InvalidName> {
    validate(name).map(escape)
}

/// Escaping is not enough for slashes and dots, because upstream's API server decodes a path before it splits it. Like
/// client-go's `IsValidPathSegmentName`, this refuses such names.
pub fn validate(name: &str) -> Result<&str, InvalidName> {
    let Some(problem) = find_problem(name) else {
        return Ok(name);
    };
    let quoted = &name[..name.floor_char_boundary(MAX_QUOTED_BYTES)];
    Err(InvalidName { name: quoted.to_owned(), problem })
}

/// Whether an object of some kind can have this name.
pub fn is_possible_name(name: &str) -> bool {
    find_problem(name).is_none()
}

fn find_problem(name: &str) -> Option<&'static str> {
    match name {
        "" => Some("may not be empty"),
        "." | ".." => Some("may not be '.' or '..'"),
        _ if name.len() > MAX_NAME_BYTES => Some("may not be longer than 2048 bytes"),
        _ if name.contains(['/', '%']) => Some("may not contain '/' or '%'"),
        _ => None,
    }
}

/// The root of a group's version: `/api/v1` or `/apis/apps/v1`.
pub fn group_version(api_version: &str) -> Result<String, InvalidName> {
    Ok(match api_version.split_once('/') {
        Some((group, version)) => format!("/apis/{}/{}", segment(group)?, segment(version)?),
        None => format!("/api/{}", segment(api_version)?),
    })
}

/// The path of a resource's objects in a namespace, or of all its objects.
pub fn collection(api_version: &str, namespace: Option<&str>, plural: &str) -> Result<String, InvalidName> {
    let mut path = group_version(api_version)?;
    if let Some(namespace) = namespace {
        path.extend(["/namespaces/", &segment(namespace)?]);
    }
    path.extend(["/", &segment(plural)?]);
    Ok(path)
}

/// The path of one object.
pub fn object(
    api_version: &str,
    namespace: Option<&str>,
    plural: &str,
    name: &str,
) -> Result<String, InvalidName> {
    Ok(format!("{}/{}", collection(api_version, namespace, plural)?, segment(name)?))
}

/// The collection that a client sends requests for. If its namespace is invalid, each request fails.
#[derive(Clone)]
pub(crate) struct Collection(Result<Request, InvalidName>);

impl Collection {
    pub(crate) fn new(api_version: &str, namespace: Option<&str>, plural: &str) -> Collection {
        Collection(collection(api_version, namespace, plural).map(Request::new))
    }

    /// kube's request builder. It escapes names, so pass each only through [`validate`].
    pub(crate) fn requests(&self) -> Result<&Request, InvalidName> {
        self.0.as_ref().map_err(InvalidName::clone)
    }
}
