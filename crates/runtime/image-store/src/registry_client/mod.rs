//! The pulling half of the OCI distribution API, with Docker's token authentication.

mod challenge;
mod credentials;
mod endpoints;
mod gzip;
mod transport;

use std::time::Duration;

use api_machinery::untrusted_json;
use bytes::Bytes;
use cri::messages::AuthConfig;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, RANGE, WWW_AUTHENTICATE};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use http_client::retry::Repeatable;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::sync::Mutex;

use self::challenge::{Challenge, parse_challenges};
use self::credentials::Credentials;
pub use self::endpoints::{Location, locations_of};
pub use self::transport::Response;
use self::transport::{Transport, host_of, is_https, parse_url};
use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::manifest::{Document, MANIFEST_TYPES, MAX_DOCUMENT_BYTES};
use crate::registries::{Host, Registries};

const MAX_TOKEN_RESPONSE_BYTES: u64 = 256 << 10;
const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// One repository on one server. It lives for one pull, so no pod gets another's token.
pub struct Repository<'a> {
    location: &'a Location,
    /// The registry in the image's name.
    registry: &'a Host,
    credentials: Credentials,
    /// The sources of credentials, for the target of a redirect.
    auth: Option<&'a AuthConfig>,
    registries: &'a Registries,
    transport: Transport<'a>,
    authorization: Mutex<Option<HeaderValue>>,
}

impl<'a> Repository<'a> {
    pub fn new(
        location: &'a Location,
        registry: &'a Host,
        auth: Option<&'a AuthConfig>,
        registries: &'a Registries,
        stall_timeout: Duration,
    ) -> Result<Self> {
        Ok(Repository {
            location,
            registry,
            credentials: Credentials::for_host(&location.endpoint.host, registry, auth, registries)?,
            auth,
            registries,
            transport: Transport::new(registries, location, stall_timeout),
            authorization: Mutex::default(),
        })
    }

    /// The digest of a manifest, if the server tells it without a download. Docker Hub does not count this as a pull.
    /// After a refusal the caller asks for the manifest itself, and gets the reason.
    pub async fn peek_manifest_digest(&self, tag_or_digest: &str) -> Result<Option<Digest>> {
        let mut request = self.new_request("manifests", tag_or_digest, MANIFEST_TYPES)?;
        *request.method_mut() = Method::HEAD;
        let response = self.send_authorized(request).await?;
        Ok(if response.status.is_success() { announced_digest(&response) } else { None })
    }

    /// Verified against the requested digest or, for a tag, the one that the server announces.
    pub async fn read_manifest(&self, tag_or_digest: &str) -> Result<Vec<u8>> {
        let request = self.new_request("manifests", tag_or_digest, MANIFEST_TYPES)?;
        let response = self.send_authorized(request).await?.require_success().await?;
        let announced = announced_digest(&response);
        let bytes = response.read_body(MAX_DOCUMENT_BYTES).await?;

        // The digest of a schema 1 manifest is not that of its bytes, so a mismatch would mislead.
        if let Err(Error::Schema1) = Document::parse(&bytes) {
            return Err(Error::Schema1);
        }
        if let Some(expected) = Digest::parse(tag_or_digest).ok().or(announced) {
            expected.verify(&Digest::of(&bytes))?;
        }
        Ok(bytes)
    }

    /// Requests a blob from `offset` on. The server may send all of it instead.
    pub async fn open_blob(&self, digest: &Digest, offset: u64) -> Result<Response> {
        let whole = self.new_request("blobs", &digest.to_string(), "*/*")?;
        if offset > 0 {
            let mut request = whole.clone();
            let range =
                HeaderValue::try_from(format!("bytes={offset}-")).expect("digits are valid in a header");
            request.headers_mut().insert(RANGE, range);
            let response = self.send_authorized(request).await?;

            let content_range = response.header("content-range").unwrap_or_default();
            let is_other_range = response.status == StatusCode::PARTIAL_CONTENT
                && !content_range.starts_with(&format!("bytes {offset}-"));
            if !is_other_range && response.status != StatusCode::RANGE_NOT_SATISFIABLE {
                return response.require_success().await;
            }
        }

        let mut response = self.send_authorized(whole).await?.require_success().await?;
        // Callers take 206 to mean that the body starts at `offset`.
        response.status = StatusCode::OK;
        Ok(response)
    }

    fn new_request(&self, collection: &str, name: &str, accept: &'static str) -> Result<Request<Bytes>> {
        let mut url = format!("{}/{collection}/{name}", self.location.base_url());
        // This tells a mirror of several registries which one is meant.
        if self.location.endpoint.host != *self.registry {
            url = format!("{url}?{}", query_pair("ns", &self.registry.0));
        }

        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = parse_url(&url)?;
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static(accept));
        Ok(request)
    }

    /// Authenticates when the server asks for it, which it does again when a token has expired.
    async fn send_authorized(&self, mut request: Request<Bytes>) -> Result<Response> {
        let sent = self.authorization.lock().await.clone();
        if let Some(value) = &sent {
            request.headers_mut().insert(AUTHORIZATION, value.clone());
        }
        let mut response = self.transport.send(request.clone()).await?;

        if response.status == StatusCode::UNAUTHORIZED && !response.is_from_other_origin {
            let mut current = self.authorization.lock().await;
            // Otherwise a parallel download has just renewed it.
            if *current == sent {
                let challenges = challenges_in(&response);
                *current = self.respond_to_challenges(&challenges, &response.url, &self.credentials).await?;
            }
            let Some(authorization) = current.clone() else { return Ok(response) };
            drop(current);
            response.discard().await;

            request.headers_mut().insert(AUTHORIZATION, authorization);
            response = self.transport.send(request.clone()).await?;
        }

        if response.status == StatusCode::UNAUTHORIZED && response.is_from_other_origin {
            let challenges = challenges_in(&response);
            let credentials = self.credentials_after_redirect(&response.url)?;
            if let Some(authorization) =
                self.respond_to_challenges(&challenges, &response.url, &credentials).await?
            {
                *request.uri_mut() = response.url.clone();
                response.discard().await;
                request.headers_mut().insert(AUTHORIZATION, authorization);
                return self.transport.send(request).await;
            }
        }
        Ok(response)
    }

    /// The target of a redirect could name any token server, so it gets only the credentials that are meant for its own host,
    /// and those only for a request that a pull from it could send too.
    fn credentials_after_redirect(&self, target: &Uri) -> Result<Credentials> {
        let path = target.path();
        let is_pull = path.starts_with("/v2/")
            && !path.contains("..")
            && !path.contains('%')
            && matches!(path.rsplit('/').nth(1), Some("manifests" | "blobs"));

        match host_of(target) {
            Some(host) if is_pull && (is_https(target) || host.is_loopback()) => {
                Credentials::for_host(&host, self.registry, self.auth, self.registries)
            }
            _ => Ok(Credentials::Anonymous),
        }
    }

    async fn respond_to_challenges(
        &self,
        challenges: &[Challenge],
        challenger: &Uri,
        credentials: &Credentials,
    ) -> Result<Option<HeaderValue>> {
        let offered = |scheme: &str| challenges.iter().find(|challenge| challenge.scheme == scheme);
        let header = match (credentials, offered("bearer")) {
            (Credentials::RegistryToken(token), _) => authorization_header("Bearer", token),
            (_, Some(challenge)) => {
                authorization_header("Bearer", &self.fetch_token(challenge, challenger, credentials).await?)
            }
            (Credentials::Basic(login), None) if offered("basic").is_some() => {
                authorization_header("Basic", &login.encode())
            }
            _ => return Ok(None),
        };
        header.map(Some)
    }

    async fn fetch_token(
        &self,
        challenge: &Challenge,
        challenger: &Uri,
        credentials: &Credentials,
    ) -> Result<String> {
        let grant: &[(&str, &str)] = match credentials {
            Credentials::IdentityToken(token) => &[("grant_type", "refresh_token"), ("refresh_token", token)],
            _ => &[],
        };
        let mut request = self.new_token_request(challenge, grant)?;
        if let Credentials::Basic(login) = credentials {
            request.headers_mut().insert(AUTHORIZATION, authorization_header("Basic", &login.encode())?);
        }

        let is_downgrade = is_https(challenger) && !is_https(request.uri());
        if is_downgrade && !matches!(credentials, Credentials::Anonymous) {
            return Err(Error::InvalidResponse(
                "it uses HTTPS, but its token server would get the credentials unencrypted",
            ));
        }

        let mut response = self.transport.send(request).await?;
        // Some token servers have only OAuth's POST. containerd tries both forms too, and changes on these statuses.
        if let Credentials::Basic(login) = credentials
            && matches!(response.status.as_u16(), 400 | 401 | 404 | 405)
        {
            let grant =
                [("grant_type", "password"), ("username", &login.username), ("password", &login.password)];
            let posted = self.transport.send(self.new_token_request(challenge, &grant)?).await?;
            if posted.status.is_success() || response.status != StatusCode::UNAUTHORIZED {
                response = posted;
            }
        }

        let body = response.require_success().await?.read_body(MAX_TOKEN_RESPONSE_BYTES).await?;
        // A decoding error could quote the token.
        let body: serde_json::Value = untrusted_json::from_slice(&body).unwrap_or_default();
        let token = ["access_token", "token"]
            .iter()
            .filter_map(|key| body[*key].as_str())
            .find(|token| !token.is_empty());
        token.map(str::to_owned).ok_or(Error::InvalidResponse("the token server sent no token"))
    }

    /// A POST with the fields of an OAuth `grant`, or a GET if there are none.
    fn new_token_request(&self, challenge: &Challenge, grant: &[(&str, &str)]) -> Result<Request<Bytes>> {
        let parameter = |name: &str| challenge.parameters.get(name).filter(|value| !value.is_empty());
        let realm = parameter("realm").ok_or(Error::InvalidResponse("a bearer challenge has no realm"))?;

        // Behind a path prefix, only the server knows the repository's full name. Some servers send a placeholder.
        let own_scope = format!("repository:{}:pull", self.location.repository_path);
        let mut scopes: Vec<&str> =
            parameter("scope").into_iter().flat_map(|scope| scope.split_whitespace()).collect();
        if !scopes.contains(&own_scope.as_str()) {
            scopes.push(&own_scope);
        }
        let mut pairs = Vec::new();
        if let Some(service) = parameter("service") {
            pairs.push(query_pair("service", service));
        }

        let mut request = Request::new(Bytes::new());
        if !grant.is_empty() {
            pairs.push(query_pair("scope", &scopes.join(" ")));
            pairs.push(query_pair("client_id", "skiff"));
            pairs.extend(grant.iter().map(|(name, value)| query_pair(name, value)));

            request.extensions_mut().insert(Repeatable);
            *request.method_mut() = Method::POST;
            *request.uri_mut() = parse_url(realm)?;
            *request.body_mut() = pairs.join("&").into();
            request
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
            return Ok(request);
        }

        pairs.extend(scopes.iter().map(|scope| query_pair("scope", scope)));
        let separator = if realm.contains('?') { '&' } else { '?' };
        *request.uri_mut() = parse_url(&format!("{realm}{separator}{}", pairs.join("&")))?;
        Ok(request)
    }
}

fn announced_digest(response: &Response) -> Option<Digest> {
    Digest::parse(response.header("docker-content-digest")?).ok()
}

fn challenges_in(response: &Response) -> Vec<Challenge> {
    let headers = response.headers.get_all(WWW_AUTHENTICATE).iter();
    headers.filter_map(|header| header.to_str().ok()).flat_map(parse_challenges).collect()
}

fn query_pair(name: &str, value: &str) -> String {
    format!("{name}={}", utf8_percent_encode(value, ESCAPED_IN_QUERY))
}

fn authorization_header(scheme: &str, secret: &str) -> Result<HeaderValue> {
    let header = HeaderValue::try_from(format!("{scheme} {secret}").into_bytes());
    let mut header = header.map_err(|_| Error::InvalidCredentials("a token contains a control character"))?;
    header.set_sensitive(true);
    Ok(header)
}
