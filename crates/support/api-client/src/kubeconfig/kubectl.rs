//! The rules for a person's kubeconfig, which are those of client-go's `clientcmd`.
//!
//! A file that kubectl refuses as contradictory, such as one with both a CA and `insecure-skip-tls-verify`, is read as a
//! component reads it.

use std::path::Path;

use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::{
    Authorization, Credentials, Issuer, Kubeconfig, KubeconfigError, Verification, is_set, select_entries,
};

/// A user's `auth-provider` named `oidc`, the only one that kubectl still has.
#[derive(Clone, PartialEq)]
pub(crate) struct OidcProvider {
    pub(crate) config: Value,
    pub(crate) kubectl_flags: Vec<String>,
}

impl Kubeconfig {
    /// Like [`Kubeconfig::parse`], for a file that has been read, and with all that kubectl supports. With `kubectl_flags`, kubectl
    /// selects the same user.
    pub fn for_tool(file: &Value, path: &Path, kubectl_flags: &[String]) -> Result<Self, KubeconfigError> {
        let (cluster, user) = select_entries(file, path)?;
        let mut config = Self::from_entries(cluster, user, path)?;
        let has_certificate = config.has_certificate();
        let endpoint = &mut config.endpoint;

        let has_authority = !endpoint.authority.is_empty();
        let is_insecure = cluster["insecure-skip-tls-verify"] == true;
        if !endpoint.server.contains("://") {
            // As in client-go's `DefaultServerUrlFor`, any TLS setting implies HTTPS.
            let scheme = if has_authority || has_certificate || is_insecure { "https" } else { "http" };
            endpoint.server = format!("{scheme}://{}", endpoint.server);
        }

        // The error omits the URL, which may hold a password.
        let url: http::Uri = endpoint
            .server
            .parse()
            .map_err(|error| KubeconfigError::new(path, format!("invalid server: {error}")))?;

        endpoint.path_prefix = url.path().trim_end_matches('/').to_owned();
        endpoint.verification = if url.scheme_str() == Some("http") {
            Verification::PlainHttp
        } else if is_insecure && !has_authority {
            Verification::Skipped
        } else {
            Verification::AuthorityOrSystem
        };

        if endpoint.proxy_url.is_none() {
            endpoint.environment_proxy =
                http_client::proxy_from_variables(&url, &|name| std::env::var(name).ok());
        }
        if is_set(&user["as"]) {
            endpoint.headers = http_client::impersonation_headers(user)
                .map_err(|error| KubeconfigError::new(path, error))?;
        }

        config.ignored.retain(|field| has_authority && *field == "insecure-skip-tls-verify");
        config.kubectl_flags = Some(kubectl_flags.to_vec());
        Ok(config)
    }

    pub(super) fn tool_credentials(&self, kubectl_flags: &[String]) -> Result<Credentials, KubeconfigError> {
        // kubectl never sends credentials in the clear: it reads the user only if `IsConfigTransportTLS`.
        if self.endpoint.verification == Verification::PlainHttp {
            return Ok(Credentials::default());
        }

        let authorization = self.tool_authorization(kubectl_flags)?;
        if !self.has_certificate() {
            return Ok(Credentials { certificate: None, authorization });
        }

        let has_token = matches!(authorization, Authorization::Token(_) | Authorization::TokenFile(_));
        let certificate = match self.certificate() {
            Ok(certificate) => Some(certificate),
            Err(error) if has_token => {
                tracing::warn!(%error, "using the token without the client certificate");
                None
            }
            Err(error) => return Err(error),
        };
        Ok(Credentials { certificate, authorization })
    }

    fn tool_authorization(&self, kubectl_flags: &[String]) -> Result<Authorization, KubeconfigError> {
        // The file has the newer token, if it can be read.
        if let Some(file) = &self.user.token_file
            && offload::fs::metadata(file).is_ok_and(|metadata| metadata.len() > 0)
        {
            return Ok(Authorization::TokenFile(file.into()));
        }

        let authorization = self.authorization();
        if authorization != Authorization::None {
            return Ok(authorization);
        }

        let entry = &self.user_entry;
        if is_set(&entry["username"]) {
            let pair = format!("{}:{}", entry.str_field("username"), entry.str_field("password"));
            return Ok(Authorization::Basic(STANDARD.encode(pair)));
        }

        let provider = &entry["auth-provider"];
        if provider.is_null() || self.has_certificate() {
            return Ok(Authorization::None);
        }
        if provider["name"] != "oidc" {
            let problem =
                format!("kubectl no longer has the auth-provider {}; use an exec plugin", provider["name"]);
            return Err(KubeconfigError::new(&self.path, problem));
        }

        let provider =
            OidcProvider { config: provider["config"].clone(), kubectl_flags: kubectl_flags.to_vec() };
        Ok(Authorization::Issued(Issuer::Oidc(provider)))
    }
}
