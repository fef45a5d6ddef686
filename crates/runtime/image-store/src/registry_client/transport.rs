//! HTTP for one attempt of a pull: TLS settings, redirects, timeouts and bounded bodies.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::header::{AUTHORIZATION, LOCATION};
use http::{HeaderMap, Request, StatusCode, Uri};
use http_body_util::BodyExt;
use http_client::exchange::Body;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::endpoints::Location;
use crate::error::{Error, Result, check_limit};
use crate::registries::{Host, Registries, Tls, read_text};
use crate::sharing::lock;

const MAX_REDIRECTS: usize = 10;
const MAX_ERROR_BYTES: u64 = 16 << 10;

pub struct Transport<'a> {
    registries: &'a Registries,
    location: &'a Location,
    stall_timeout: Duration,
    /// Not kept between pulls, so that renewed certificates apply and an idle node holds no CAs.
    tls_configs: Mutex<BTreeMap<Host, Arc<ClientConfig>>>,
}

impl<'a> Transport<'a> {
    pub fn new(registries: &'a Registries, location: &'a Location, stall_timeout: Duration) -> Self {
        Transport { registries, location, stall_timeout, tls_configs: Mutex::default() }
    }

    /// Follows redirects. Credentials stay with the scheme, host and port of the first URL.
    pub async fn send(&self, mut request: Request<Bytes>) -> Result<Response> {
        let mut is_from_other_origin = false;
        for _ in 0..=MAX_REDIRECTS {
            let url = request.uri().clone();
            let tls = is_https(&url).then(|| self.tls_config_for(&url)).transpose()?;
            let response = http_client::start_download(&request, tls, self.stall_timeout).await;
            let (head, body) = response.map_err(Error::Request)?.into_parts();
            let Some(target) = head.headers.get(LOCATION).filter(|_| head.status.is_redirection()) else {
                return Ok(Response {
                    status: head.status,
                    headers: head.headers,
                    is_from_other_origin,
                    url,
                    body,
                    stall_timeout: self.stall_timeout,
                });
            };
            let target = resolve_url(&url, &String::from_utf8_lossy(target.as_bytes()))?;
            if origin_of(&target) != origin_of(&url) {
                // Only a request with a refresh token has a body.
                if !request.body().is_empty() {
                    return Err(Error::InvalidResponse("the token server redirects to another host"));
                }
                request.headers_mut().remove(AUTHORIZATION);
                is_from_other_origin = true;
            }
            *request.uri_mut() = target;
        }
        Err(Error::InvalidResponse("more than 10 redirects"))
    }

    /// As in containerd, an endpoint's settings also apply to its token server and storage, unless those have their own.
    fn tls_config_for(&self, url: &Uri) -> Result<Arc<ClientConfig>> {
        let has_settings =
            |host: &Host| self.registries.configs.get(host).is_some_and(|config| config.tls.is_some());
        let contacted = url.authority().and_then(|authority| Host::try_from(authority.to_string()).ok());
        if self.location.is_loopback_fallback && contacted.as_ref().is_some_and(Host::is_loopback) {
            return http_client::unverified_config()
                .map(Arc::new)
                .map_err(|error| Error::Configuration(error.into()));
        }
        let host = contacted.filter(has_settings).unwrap_or_else(|| self.location.endpoint.host.clone());
        let mut configs = lock(&self.tls_configs);
        if let Some(config) = configs.get(&host) {
            return Ok(config.clone());
        }
        let config = load_tls_config(self.registries.tls_of(&host).unwrap_or(&Tls::default()));
        let config = config.with_context(|| format!("failed to set up TLS for {}", host.0));
        let config = Arc::new(config.map_err(Error::Configuration)?);
        configs.insert(host, config.clone());
        Ok(config)
    }
}

/// The system's CA bundle or, on a machine without one, Mozilla's. A missing `SSL_CERT_FILE` widens no trust.
fn public_authorities() -> anyhow::Result<Vec<u8>> {
    let file = http_client::system_ca_file();
    let is_named = std::env::var("SSL_CERT_FILE").is_ok_and(|named| named == file);
    match std::fs::read(&file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !is_named => Ok(built_in_authorities()),
        result => result.context(file),
    }
}

fn built_in_authorities() -> Vec<u8> {
    let certificates = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter();
    certificates
        .flat_map(|der| pem::encode(&pem::Pem::new("CERTIFICATE", der.as_ref())).into_bytes())
        .collect()
}

fn load_tls_config(tls: &Tls) -> anyhow::Result<ClientConfig> {
    let read_pem = |path: &Path| read_text(path).map(String::into_bytes).with_context(|| format!("{path:?}"));
    let mut config = if tls.insecure_skip_verify {
        http_client::unverified_config()?
    } else if tls.has_ca() {
        http_client::tls_config(&[read_pem(&tls.ca_file)?, public_authorities()?].join(&b'\n'))?
    } else {
        http_client::tls_config(&public_authorities()?)?
    };
    if tls.has_client_certificate() {
        let chain = CertificateDer::pem_slice_iter(&read_pem(&tls.cert_file)?)
            .collect::<Result<_, _>>()
            .context("cert_file")?;
        let key = PrivateKeyDer::from_pem_slice(&read_pem(&tls.key_file)?)
            .ok()
            .context("key_file holds no PEM private key")?;
        let identity =
            CertifiedKey::from_der(chain, key, config.crypto_provider()).context("cert_file and key_file")?;
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
    }
    Ok(config)
}

pub fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// The scheme and host, and the port unless it is the default.
fn origin_of(url: &Uri) -> String {
    let default_port = if is_https(url) { 443 } else { 80 };
    let port = url.port_u16().filter(|port| *port != default_port).map(|port| format!(":{port}"));
    let host = url.host().unwrap_or_default().to_ascii_lowercase();
    format!("{}://{host}{}", url.scheme_str().unwrap_or_default(), port.unwrap_or_default())
}

pub fn parse_url(text: &str) -> Result<Uri> {
    let url = text.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    url.ok_or(Error::InvalidResponse("a redirect or token server is not an HTTP URL"))
}

fn resolve_url(base: &Uri, target: &str) -> Result<Uri> {
    let has_scheme = target.split(['/', '?']).next().is_some_and(|first| first.contains(':'));
    let prefix = if has_scheme {
        String::new()
    } else if target.starts_with("//") {
        format!("{}:", base.scheme_str().unwrap_or_default())
    } else if target.starts_with('/') {
        origin_of(base)
    } else if target.starts_with('?') {
        origin_of(base) + base.path()
    } else {
        origin_of(base) + base.path().trim_end_matches(|letter| letter != '/')
    };
    parse_url(&(prefix + target))
}

pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub is_from_other_origin: bool,
    pub url: Uri,
    body: Body,
    stall_timeout: Duration,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        match tokio::time::timeout(self.stall_timeout, self.body.frame()).await {
            Ok(Some(frame)) => Ok(frame.map_err(Error::Interrupted)?.into_data().ok()),
            Ok(None) => Ok(None),
            Err(_) => Err(Error::Interrupted(format!("no progress in {:?}", self.stall_timeout).into())),
        }
    }

    pub async fn read_body(mut self, limit: u64) -> Result<Vec<u8>> {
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
    let body: serde_json::Value = serde_json::from_slice(body).ok()?;
    Some(format!("{:.300}", body.pointer("/errors/0/message")?.as_str()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_built_in_authorities_are_a_usable_bundle() {
        let bundle = built_in_authorities();
        assert!(CertificateDer::pem_slice_iter(&bundle).flatten().count() > 100);
        assert!(http_client::tls_config(&bundle).is_ok());
    }
}
