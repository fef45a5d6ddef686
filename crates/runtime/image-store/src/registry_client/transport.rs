//! HTTP for one attempt of a pull: TLS settings, retries, redirects, timeouts and bounded bodies.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api_machinery::untrusted_json;
use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode, Uri};
use http_body_util::BodyExt;
use http_client::exchange::Body;
use http_client::redirect::{Redirects, origin_of};
use http_client::retry::{Failure, Retries, is_repeatable};
use http_client::{CallError, Client, ClientOptions, Proxies};
use offload::Mutex;
use rustls::ClientConfig;
use trust::Roots;

use super::endpoints::Location;
use super::gzip::GzipDecoder;
use crate::error::{Error, Result, check_limit};
use crate::registries::{Host, Registries, Tls, read_text};

const MAX_ERROR_BYTES: u64 = 16 << 10;
/// An unwanted body is read up to this size and time. Beyond them, a new connection is cheaper.
const MAX_DISCARDED_BYTES: u64 = 64 << 10;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The TLS settings of a client.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Security {
    PlainHttp,
    Unverified,
    SettingsOf(Host),
}

pub struct Transport<'a> {
    registries: &'a Registries,
    location: &'a Location,
    stall_timeout: Duration,
    /// Not kept between pulls, so that renewed certificates apply and an idle node holds no CAs.
    clients: Mutex<BTreeMap<Security, Arc<Client>>>,
}

impl<'a> Transport<'a> {
    pub fn new(registries: &'a Registries, location: &'a Location, stall_timeout: Duration) -> Self {
        Transport { registries, location, stall_timeout, clients: Mutex::default() }
    }

    /// Follows redirects. Credentials stay with the scheme, host and port of the first URL.
    pub async fn send(&self, mut request: Request<Bytes>) -> Result<Response> {
        let mut redirects = Redirects::default();
        loop {
            let mut response = self.send_with_retries(&request).await?;
            response.is_from_other_origin = redirects.has_left_origin();
            if !redirects.follow(&mut request, response.status, &response.headers).map_err(Error::Redirect)? {
                return Ok(response);
            }
            response.discard().await;
        }
    }

    /// A server that is unreachable or silent is not retried, so that the next mirror gets its turn.
    async fn send_with_retries(&self, request: &Request<Bytes>) -> Result<Response> {
        let client = self.client_for(request.uri())?;
        let mut retries = Retries::new(is_repeatable(request));
        loop {
            let result = client.open(request, self.stall_timeout).await;
            let failure = match &result {
                Ok(response) => Failure::of_response(response.status(), response.headers()),
                Err(CallError::ConnectionLost { .. }) => Some(Failure::Transient),
                Err(_) => None,
            };
            if let Some(delay) = failure.and_then(|failure| retries.next_delay(failure)) {
                drop(result);
                tokio::time::sleep(delay).await;
                continue;
            }

            let (head, body) = result.map_err(Error::Request)?.into_parts();
            return Ok(Response {
                status: head.status,
                headers: head.headers,
                is_from_other_origin: false,
                url: request.uri().clone(),
                body,
                decoder: None,
                stall_timeout: self.stall_timeout,
            });
        }
    }

    fn client_for(&self, url: &Uri) -> Result<Arc<Client>> {
        let security = self.security_for(url);
        if let Some(client) = self.clients.lock().get(&security) {
            return Ok(client.clone());
        }

        let tls = match &security {
            Security::PlainHttp => None,
            Security::Unverified => Some(trust::unverified_client_config().map_err(anyhow::Error::from)),
            Security::SettingsOf(host) => {
                let config = load_tls_config(self.registries.tls_of(host).unwrap_or(&Tls::default()));
                Some(config.with_context(|| format!("failed to set up TLS for {}", host.0)))
            }
        };
        let tls = tls.transpose().map_err(Error::Configuration)?.map(Arc::new);

        let options =
            ClientOptions { tls, proxies: Proxies::from_env_with_http(), ..ClientOptions::default() };
        let client = Arc::new(Client::with_options(options));
        Ok(self.clients.lock().entry(security).or_insert(client).clone())
    }

    /// As in containerd, an endpoint's settings also apply to its token server and storage, unless those have their own.
    fn security_for(&self, url: &Uri) -> Security {
        if !is_https(url) {
            return Security::PlainHttp;
        }

        match host_of(url) {
            Some(host) if self.location.is_loopback_fallback && host.is_loopback() => Security::Unverified,
            Some(host) if self.registries.configs.get(&host).is_some_and(|config| config.tls.is_some()) => {
                Security::SettingsOf(host)
            }
            _ => Security::SettingsOf(self.location.endpoint.host.clone()),
        }
    }
}

/// The system's CAs and, on a machine without a bundle, Mozilla's. A missing `SSL_CERT_FILE` widens no trust.
fn public_roots() -> Result<Roots, rustls::Error> {
    let mut roots = http_client::system_roots();
    if !http_client::has_system_bundle() {
        for certificate in webpki_root_certs::TLS_SERVER_ROOT_CERTS {
            roots.add(certificate)?;
        }
    }
    Ok(roots)
}

fn load_tls_config(tls: &Tls) -> anyhow::Result<ClientConfig> {
    let read_pem = |path: &Path| read_text(path).map(String::into_bytes).with_context(|| format!("{path:?}"));
    let mut config = if tls.insecure_skip_verify {
        trust::unverified_client_config()?
    } else {
        let mut roots = public_roots()?;
        if tls.has_ca() {
            http_client::add_pem_roots(&mut roots, &read_pem(&tls.ca_file)?);
        }
        trust::client_config(roots)?
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];

    if tls.has_client_certificate() {
        let chain = trust::pem::certificates(&read_pem(&tls.cert_file)?);
        let key = trust::pem::private_key(&read_pem(&tls.key_file)?).context("key_file")?;
        config.client_auth_cert_resolver =
            trust::single_certificate(chain, key).context("cert_file and key_file")?;
    }
    Ok(config)
}

pub fn host_of(url: &Uri) -> Option<Host> {
    Host::try_from(url.authority()?.to_string()).ok()
}

pub fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

pub fn parse_url(text: &str) -> Result<Uri> {
    let url = text.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    url.ok_or(Error::InvalidResponse("the token server is not an HTTP URL"))
}

pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub is_from_other_origin: bool,
    pub url: Uri,
    body: Body,
    decoder: Option<Box<GzipDecoder>>,
    stall_timeout: Duration,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub fn content_length(&self) -> Option<u64> {
        self.header("content-length")?.parse().ok()
    }

    /// Skiff asks for no encoding, but some proxies and object stores apply one anyway.
    pub fn is_gzip_encoded(&self) -> bool {
        self.header("content-encoding").is_some_and(|encoding| encoding.eq_ignore_ascii_case("gzip"))
    }

    /// Makes [`Response::next_chunk`] decompress the body.
    pub fn decode_gzip(&mut self) {
        self.decoder = Some(Box::new(GzipDecoder::new()));
    }

    /// Reads a short body to its end, which frees the connection for the next request.
    pub async fn discard(self) {
        if self.content_length().is_some_and(|length| length > MAX_DISCARDED_BYTES) {
            return;
        }
        let read = tokio::time::timeout(DISCARD_TIMEOUT, self.read_body(MAX_DISCARDED_BYTES)).await;
        if !matches!(read, Ok(Ok(_))) {
            tracing::debug!("closing a connection with an unread response");
        }
    }

    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(decoder) = &mut self.decoder
                && let Some(chunk) = decoder.next_output()?
            {
                return Ok(Some(chunk));
            }
            match (self.next_raw_chunk().await?, &mut self.decoder) {
                (Some(chunk), Some(decoder)) => decoder.set_input(chunk),
                (chunk, _) => return Ok(chunk),
            }
        }
    }

    async fn next_raw_chunk(&mut self) -> Result<Option<Bytes>> {
        match tokio::time::timeout(self.stall_timeout, self.body.frame()).await {
            Ok(Some(frame)) => Ok(frame.map_err(Error::Interrupted)?.into_data().ok()),
            Ok(None) => Ok(None),
            Err(_) => Err(Error::Interrupted(format!("no progress in {:?}", self.stall_timeout).into())),
        }
    }

    pub async fn read_body(mut self, limit: u64) -> Result<Vec<u8>> {
        if self.is_gzip_encoded() {
            self.decode_gzip();
        }

        let mut bytes = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            check_limit("the size of the response in bytes", (bytes.len() + chunk.len()) as u64, limit)?;
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }

    pub async fn require_success(self) -> Result<Response> {
        let status = self.status;
        if status.is_success() {
            return Ok(self);
        }

        // The query may hold a signature.
        let url = origin_of(&self.url) + self.url.path();
        // The status is the error; the body can only add to it.
        let body = self.read_body(MAX_ERROR_BYTES).await.unwrap_or_default();
        let detail = registry_message(&body).map(|message| format!(": {message:?}")).unwrap_or_default();

        Err(match status {
            StatusCode::NOT_FOUND => Error::NotInRegistry { url },
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Error::AccessDenied { url, status, detail },
            _ => Error::UnexpectedStatus { url, status, detail },
        })
    }
}

/// Only a registry's error format is quoted, so that a pod's events cannot show what other servers tell the node.
fn registry_message(body: &[u8]) -> Option<String> {
    let body: serde_json::Value = untrusted_json::from_slice(body).ok()?;
    Some(format!("{:.300}", body.pointer("/errors/0/message")?.as_str()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_built_in_authorities_are_a_usable_bundle() {
        assert!(Roots::new(webpki_root_certs::TLS_SERVER_ROOT_CERTS).is_ok());
    }
}
