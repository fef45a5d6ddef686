//! The `scale` subresource of any kind, and the discovery of the one kind that a reference names.
//!
//! A lookup reads only that kind's API group, so a broken or slow kind elsewhere does not affect it.

use api_client::api::Decode;
use api_client::path;
use api_machinery::untrusted_json;
use k8s_openapi::api::autoscaling::v1::Scale;
use kube::api::PostParams;
use kube::core::Request;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::framework::api_errors;

/// The most attempts to write a scale that keeps conflicting.
const MAX_WRITE_ATTEMPTS: usize = 5;

/// Why the scale of an object could not be read. The messages appear in conditions and events.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScaleError {
    #[error("no matches for kind {kind:?} in version {api_version:?}")]
    NoKindInVersion { kind: String, api_version: String },
    #[error("no matches for kind {kind:?} in group {group:?}")]
    NoKindInGroup { kind: String, group: String },
    #[error("unexpected GroupVersion string: {0}")]
    InvalidApiVersion(String),
    #[error(transparent)]
    InvalidName(#[from] path::InvalidName),
    #[error("{}", api_errors::message(.0))]
    Api(#[from] kube::Error),
}

/// A resource in one version of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServedResource {
    pub api_version: String,
    pub plural: String,
}

impl ServedResource {
    /// `pods`, or `deployments.apps`.
    pub(crate) fn qualified_name(&self) -> String {
        match group_of(&self.api_version) {
            "" => self.plural.clone(),
            group => format!("{}.{group}", self.plural),
        }
    }
}

/// The result of [`find_in_version`].
pub(crate) struct DiscoveredResource {
    pub resource: ServedResource,
    pub has_scale: bool,
}

/// What is read of an `APIGroup` or an `APIResourceList`.
#[derive(Default, Deserialize)]
struct DiscoveryDocument {
    versions: Option<Vec<GroupVersion>>,
    resources: Option<Vec<ResourceEntry>>,
}

#[derive(Deserialize)]
struct GroupVersion {
    version: String,
}

#[derive(Deserialize)]
struct ResourceEntry {
    name: String,
    #[serde(default)]
    kind: String,
}

/// The group of an `apiVersion`; empty for the core group.
pub(crate) fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

fn version_path(api_version: &str) -> Result<String, ScaleError> {
    path::group_version(api_version).map_err(|_| ScaleError::InvalidApiVersion(api_version.to_owned()))
}

/// Sends a GET request and decodes the JSON response.
pub(crate) async fn get_json<T: DeserializeOwned>(client: &kube::Client, path: String) -> kube::Result<T> {
    let request = http::Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;
    let text = client.request_text(request).await?;
    untrusted_json::from_str(&text).map_err(kube::Error::SerdeError)
}

/// A group or version that is not served has an empty document.
async fn read_discovery(client: &kube::Client, path: String) -> kube::Result<DiscoveryDocument> {
    match get_json(client, path).await {
        Err(error) if api_errors::is_not_found(&error) => Ok(DiscoveryDocument::default()),
        document => document,
    }
}

/// The versions that a named group serves, the preferred one first.
pub(crate) async fn served_versions(client: &kube::Client, group: &str) -> Result<Vec<String>, ScaleError> {
    let group = path::segment(group).map_err(|_| ScaleError::InvalidApiVersion(group.to_owned()))?;
    let document = read_discovery(client, format!("/apis/{group}")).await?;
    Ok(document.versions.into_iter().flatten().map(|served| served.version).collect())
}

/// Finds the resource of a kind in exactly this version.
pub(crate) async fn find_in_version(
    client: &kube::Client,
    api_version: &str,
    kind: &str,
) -> Result<DiscoveredResource, ScaleError> {
    let document = read_discovery(client, version_path(api_version)?).await?;
    let entries = document.resources.unwrap_or_default();
    let Some(entry) = entries.iter().find(|entry| entry.kind == kind && !entry.name.contains('/')) else {
        return Err(ScaleError::NoKindInVersion {
            kind: kind.to_owned(),
            api_version: api_version.to_owned(),
        });
    };

    let scale_name = format!("{}/scale", entry.name);
    Ok(DiscoveredResource {
        resource: ServedResource { api_version: api_version.to_owned(), plural: entry.name.clone() },
        has_scale: entries.iter().any(|entry| entry.name == scale_name),
    })
}

/// Finds the resource of a kind in the most preferred version that has it. A version whose discovery fails is skipped.
pub(crate) async fn find_in_group(
    client: &kube::Client,
    group: &str,
    kind: &str,
) -> Result<ServedResource, ScaleError> {
    let api_versions = if group.is_empty() {
        vec!["v1".to_owned()]
    } else {
        let versions = served_versions(client, group).await?;
        versions.iter().map(|version| format!("{group}/{version}")).collect()
    };

    let mut failure = ScaleError::NoKindInGroup { kind: kind.to_owned(), group: group.to_owned() };
    for api_version in api_versions {
        match find_in_version(client, &api_version, kind).await {
            Ok(found) => return Ok(found.resource),
            Err(ScaleError::NoKindInVersion { .. }) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// The `scale` subresource of one object.
pub(crate) struct ScaleTarget {
    client: kube::Client,
    request: Request,
    name: String,
}

impl ScaleTarget {
    /// The path always has the namespace, so a reference from a namespace never reaches a cluster-scoped object.
    pub(crate) fn new(
        client: &kube::Client,
        resource: &ServedResource,
        namespace: &str,
        name: &str,
    ) -> Result<Self, ScaleError> {
        let name = path::validate(name)?.to_owned();
        let collection = path::collection(&resource.api_version, Some(namespace), &resource.plural)?;
        Ok(Self { client: client.clone(), request: Request::new(collection), name })
    }

    async fn send(&self, request: http::Request<Vec<u8>>) -> kube::Result<Scale> {
        let text = self.client.request_text(request).await?;
        Scale::decode(&text).map_err(kube::Error::SerdeError)
    }

    pub(crate) async fn get(&self) -> kube::Result<Scale> {
        let request = self.request.get_subresource("scale", &self.name);
        self.send(request.map_err(kube::Error::BuildRequest)?).await
    }

    /// Sets the replicas, retrying on conflicts.
    pub(crate) async fn resize(&self, mut scale: Scale, replicas: i32) -> kube::Result<()> {
        for _ in 1..MAX_WRITE_ATTEMPTS {
            match self.replace(&mut scale, replicas).await {
                Err(error) if api_errors::is_conflict(&error) => scale = self.get().await?,
                other => return other,
            }
        }
        self.replace(&mut scale, replicas).await
    }

    async fn replace(&self, scale: &mut Scale, replicas: i32) -> kube::Result<()> {
        scale.spec.get_or_insert_default().replicas = Some(replicas);
        let body = serde_json::to_vec(scale).map_err(kube::Error::SerdeError)?;
        let request = self.request.replace_subresource("scale", &self.name, &PostParams::default(), body);
        self.send(request.map_err(kube::Error::BuildRequest)?).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use http_body_util::Full;
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    /// A group whose preferred version is down, whose second lacks the kind, and whose third has it.
    fn client() -> kube::Client {
        let service = tower::service_fn(async |request: http::Request<Body>| {
            let failure = |code: u16| (code, json!({"kind": "Status", "status": "Failure", "code": code}));
            let (code, body) = match request.uri().path() {
                "/apis/test.example" => {
                    (200, json!({"versions": [{"version": "v3"}, {"version": "v2"}, {"version": "v1"}]}))
                }
                "/apis/test.example/v3" => failure(503),
                "/apis/test.example/v2" => (200, json!({"resources": null})),
                "/apis/test.example/v1" => {
                    let status = json!({"name": "things/status", "kind": "Thing"});
                    (200, json!({"resources": [status, {"name": "things", "kind": "Thing"}]}))
                }
                _ => failure(404),
            };
            let mut response = http::Response::new(Full::new(Bytes::from(body.to_string())));
            *response.status_mut() = http::StatusCode::from_u16(code).expect("a code");
            Ok::<_, Infallible>(response)
        });
        kube::Client::new(service, "n")
    }

    #[tokio::test]
    async fn a_kind_is_found_beside_a_broken_version() {
        let found = find_in_group(&client(), "test.example", "Thing").await.expect("v1 has it");
        assert_eq!(found.api_version, "test.example/v1");
        assert_eq!(found.qualified_name(), "things.test.example");
    }

    #[tokio::test]
    async fn a_failed_discovery_is_not_an_unknown_kind() {
        let undecided = find_in_group(&client(), "test.example", "Other").await;
        assert!(matches!(undecided, Err(ScaleError::Api(_))), "{undecided:?}");
        let unknown = find_in_group(&client(), "none.example", "Thing").await.expect_err("no such group");
        assert_eq!(unknown.to_string(), r#"no matches for kind "Thing" in group "none.example""#);
    }

    #[tokio::test]
    async fn a_reference_cannot_name_another_path() {
        let things =
            ServedResource { api_version: "test.example/v1".to_owned(), plural: "things".to_owned() };
        for name in ["..", "a/b", "a%b", ""] {
            assert!(ScaleTarget::new(&client(), &things, "n", name).is_err(), "{name}");
        }
        let odd = ScaleTarget::new(&client(), &things, "n", "a?b").expect("a possible name");
        let request = odd.request.get_subresource("scale", &odd.name).expect("a request");
        assert!(request.uri().path().ends_with("/a%3Fb/scale"), "{request:?}");
        assert!(version_path("test.example/v1/things").is_err());
    }
}
