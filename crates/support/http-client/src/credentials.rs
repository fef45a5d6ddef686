//! The API server's credentials for admission webhooks: a kubeconfig whose users are named after the webhooks' hosts.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_machinery::go_text::join_host_port;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use rustls::client::ResolvesClientCert;
use serde_json::Value;

use crate::kubeconfig::{self, current_context, data_or_file, non_empty_field};
use crate::reloaded::Reloaded;

/// The minimum time between two checks of a kubeconfig and the files that it names.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// The user for the hosts that no other matches.
const ANY_HOST: &str = "*";

/// What a client presents to one server. The default is anonymous.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The client certificate.
    pub certificate: Option<Arc<dyn ResolvesClientCert>>,
    /// `Authorization`, and the headers of impersonation.
    pub headers: HeaderMap,
}

type Users = BTreeMap<String, Credentials>;

/// A kubeconfig with credentials by host. Changed files are reloaded; while they are invalid the old ones stay in use.
#[derive(Debug)]
pub struct CredentialsFile {
    users: Reloaded<Users>,
}

impl CredentialsFile {
    /// Reads and validates all users. The error starts with the path.
    pub fn read(path: &Path) -> Result<CredentialsFile> {
        let users = read_users(path).with_context(|| path.display().to_string())?;
        Ok(CredentialsFile { users: Reloaded::new(path, RELOAD_INTERVAL, users) })
    }

    /// The credentials for a server. An IPv6 address is given without brackets.
    pub fn select(&self, host: &str, port: u16) -> Credentials {
        let users = &*self.users.get(|path, _| read_users(path).map(Some));

        // The order is that of upstream's `defaultAuthenticationInfoResolver`: with the port, without the default port, then `*`.
        let with_port = join_host_port(host, port);
        let mut found = find_user(users, &with_port);
        if found.is_none() && port == 443 {
            found = find_user(users, host);
        }
        found.or(users.get(ANY_HOST)).cloned().unwrap_or_default()
    }
}

/// For `a.b.c`, the user of that name, or else `*.b.c`, or else `*.c`.
fn find_user<'a>(users: &'a Users, server: &str) -> Option<&'a Credentials> {
    let mut wildcards = server.match_indices('.').map(|(dot, _)| format!("*{}", &server[dot..]));
    users.get(server).or_else(|| wildcards.find_map(|name| users.get(&name)))
}

fn read_users(path: &Path) -> Result<Users> {
    let file = kubeconfig::read(path)?;
    let is_kubeconfig = file.is_object() && (file["users"].is_array() || file["users"].is_null());
    ensure!(is_kubeconfig, "expected a kubeconfig with a list of users");

    let mut users = Users::new();
    for entry in file.array_field("users") {
        let name = entry.str_field("name");
        let credentials = read_user(&entry["user"]).with_context(|| format!("user {name:?}"))?;
        ensure!(users.insert(name.to_owned(), credentials).is_none(), "user {name:?} is listed twice");
    }

    // Upstream's last resort is the user of the current context.
    if let Ok(Some(context)) = current_context(&file)
        && let Some(current) = users.get(context.str_field("user")).cloned()
    {
        users.entry(ANY_HOST.to_owned()).or_insert(current);
    }
    Ok(users)
}

fn read_user(user: &Value) -> Result<Credentials> {
    for field in ["exec", "auth-provider"] {
        ensure!(
            user[field].is_null(),
            "{field} is not supported for webhooks: use a client certificate or a token"
        );
    }

    let mut headers = impersonation_headers(user)?;
    if let Some(authorization) = authorization_header(user)? {
        headers.insert(AUTHORIZATION, authorization);
    }

    let chain = data_or_file(user, "client-certificate")?.unwrap_or_default();
    let key = data_or_file(user, "client-key")?.unwrap_or_default();
    Ok(Credentials { certificate: parse_certificate(&chain, &key)?, headers })
}

pub(crate) fn authorization_header(user: &Value) -> Result<Option<HeaderValue>> {
    for field in ["token", "password"] {
        if !user[field].is_null() && !user[field].is_string() {
            bail!("user.{field} must be a string: put it in quotes");
        }
    }

    let from_file =
        String::from_utf8_lossy(&data_or_file(user, "tokenFile")?.unwrap_or_default()).trim().to_owned();
    let token = if from_file.is_empty() { non_empty_field(user, "token") } else { Some(from_file.as_str()) };
    let header = match (token, non_empty_field(user, "username")) {
        (Some(token), _) => format!("Bearer {}", token.trim()),
        (None, Some(name)) => {
            let password = non_empty_field(user, "password").unwrap_or_default();
            format!("Basic {}", STANDARD.encode(format!("{name}:{password}")))
        }
        (None, None) => return Ok(None),
    };

    let mut header = HeaderValue::from_bytes(header.as_bytes())
        .map_err(|_| anyhow!("the user's token is not a valid header value"))?;
    header.set_sensitive(true);
    Ok(Some(header))
}

/// The headers for `as` and the related fields of a kubeconfig's user.
pub fn impersonation_headers(user: &Value) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (field, suffix) in [("as", "user"), ("as-uid", "uid")] {
        if non_empty_field(user, field).is_some() {
            append_impersonation(&mut headers, suffix, &user[field])?;
        }
    }
    for group in user.array_field("as-groups") {
        append_impersonation(&mut headers, "group", group)?;
    }

    for (key, values) in user["as-user-extra"].as_object().into_iter().flatten() {
        // The keys are paths below a domain, and a header's name cannot have a slash.
        let suffix = format!("extra-{}", key.replace('%', "%25").replace('/', "%2F"));
        for value in values.array_or_empty() {
            append_impersonation(&mut headers, &suffix, value)?;
        }
    }
    Ok(headers)
}

fn append_impersonation(headers: &mut HeaderMap, suffix: &str, value: &Value) -> Result<()> {
    let name: HeaderName = format!("impersonate-{suffix}").parse()?;
    let Some(Ok(value)) = value.as_str().map(|text| HeaderValue::from_bytes(text.as_bytes())) else {
        bail!("the impersonated {suffix} is not a valid header value");
    };
    headers.try_append(name, value)?;
    Ok(())
}

/// A client certificate from PEM; `None` if both parts are empty.
pub(crate) fn parse_certificate(chain: &[u8], key: &[u8]) -> Result<Option<Arc<dyn ResolvesClientCert>>> {
    if chain.is_empty() && key.is_empty() {
        return Ok(None);
    }

    let chain = trust::pem::certificates(chain);
    ensure!(!chain.is_empty(), "client-certificate holds no PEM certificate");
    let key = trust::pem::private_key(key).context("client-key")?;
    Ok(Some(trust::single_certificate(chain, key).context("client-certificate and client-key")?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each user's token is its name.
    fn write_users(path: &Path, names: &[&str]) {
        let users: Vec<Value> =
            names.iter().map(|name| json!({"name": name, "user": {"token": name}})).collect();
        std::fs::write(path, json!({"users": users}).to_string()).expect("written");
    }

    #[tokio::test(start_paused = true)]
    async fn the_most_specific_user_of_the_last_valid_file_is_selected() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        write_users(file.path(), &["a.b.svc", "*.b.svc", "*.svc:8443", "[::1]:1", "*"]);
        let credentials = CredentialsFile::read(file.path()).expect("valid");
        for (host, port, user) in [
            ("a.b.svc", 443, "a.b.svc"),
            ("c.b.svc", 443, "*.b.svc"),
            ("a.b.svc", 8443, "*.svc:8443"),
            ("::1", 1, "[::1]:1"),
            ("a.b.svc", 444, "*"),
        ] {
            assert_eq!(credentials.select(host, port).headers[AUTHORIZATION], format!("Bearer {user}"));
        }

        write_users(file.path(), &["twice", "twice"]);
        tokio::time::advance(RELOAD_INTERVAL).await;
        assert_eq!(credentials.select("other", 443).headers[AUTHORIZATION], "Bearer *");

        write_users(file.path(), &["a.b.svc"]);
        tokio::time::advance(RELOAD_INTERVAL).await;
        assert!(credentials.select("other", 443).headers.is_empty());
    }
}
