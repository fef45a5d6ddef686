//! Reads the kubeconfig of a webhook: its cluster is the remote service, and its user is the API server.
//!
//! This is not `api_client::kubeconfig`, because the same file means something else for a webhook. Here the server may be
//! plain HTTP or unverified, the CA and the user are optional, a certificate is sent together with a token or a password,
//! `tokenFile` overrides `token`, and `exec` is an error. A context without a cluster name selects the first cluster.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail};
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use serde_json::Value;

use crate::dial::is_https;

const UNSUPPORTED: [&str; 6] = ["exec", "auth-provider", "as", "as-uid", "as-groups", "as-user-extra"];

/// The selected cluster and user, with the contents of the files that they name.
#[derive(PartialEq)]
pub struct Kubeconfig {
    pub url: Uri,
    pub authorities: Vec<u8>,
    pub insecure: bool,
    pub server_name: Option<String>,
    pub proxy: Option<String>,
    /// The client certificate and its key, in PEM; both empty if there is none.
    pub client_certificate: Vec<u8>,
    pub client_key: Vec<u8>,
    pub authorization: Option<HeaderValue>,
}

impl Kubeconfig {
    /// Selects the current context, or the first cluster and user if there is none.
    pub fn read(path: &Path) -> Result<Kubeconfig> {
        let bytes = offload::fs::read(path).context("cannot read the file")?;
        let file = api_machinery::decode::yaml(&bytes, None)?.value;
        let (cluster, user) = select_entries(&file)?;
        for field in UNSUPPORTED {
            if !user[field].is_null() && user[field] != "" {
                bail!("user.{field} is not supported for webhooks: use a client certificate or a token");
            }
        }

        let config = Kubeconfig {
            url: parse_server_url(cluster)?,
            authorities: data_or_file(path, cluster, "certificate-authority")?,
            insecure: cluster["insecure-skip-tls-verify"] == true,
            server_name: non_empty_field(cluster, "tls-server-name").map(str::to_owned),
            proxy: non_empty_field(cluster, "proxy-url").map(str::to_owned),
            client_certificate: data_or_file(path, user, "client-certificate")?,
            client_key: data_or_file(path, user, "client-key")?,
            authorization: authorization_header(path, user)?,
        };

        if config.insecure && !config.authorities.is_empty() && is_https(&config.url) {
            bail!("specifying a root certificates file with the insecure flag is not allowed");
        }
        if config.proxy.is_some() && !is_https(&config.url) {
            bail!("cluster.proxy-url needs an https:// server");
        }
        Ok(config)
    }
}

/// The cluster and the user. A missing user is `null`.
fn select_entries(file: &Value) -> Result<(&Value, &Value)> {
    let Some(context_name) = non_empty_field(file, "current-context") else {
        let cluster = find_entry(file, "cluster", None)?;
        return Ok((cluster, find_entry(file, "user", None).unwrap_or(&Value::Null)));
    };

    let context = find_entry(file, "context", Some(context_name))?;
    let cluster = find_entry(file, "cluster", non_empty_field(context, "cluster"))?;
    let user = match non_empty_field(context, "user") {
        // As in client-go, a context may name a user that does not exist.
        Some(name) => find_entry(file, "user", Some(name)).unwrap_or(&Value::Null),
        None => &Value::Null,
    };
    Ok((cluster, user))
}

pub fn non_empty_field<'a>(object: &'a Value, field: &str) -> Option<&'a str> {
    object[field].as_str().filter(|text| !text.is_empty())
}

/// The cluster, user or context of this name, or the first one.
pub fn find_entry<'a>(file: &'a Value, kind: &str, name: Option<&str>) -> Result<&'a Value> {
    let mut entries = file[format!("{kind}s")].array_or_empty().iter();
    let found = entries.find(|entry| name.is_none() || non_empty_field(entry, "name") == name);
    match (found, name) {
        (Some(entry), _) => Ok(&entry[kind]),
        (None, Some(name)) => bail!("{kind} {name:?} not found"),
        (None, None) => bail!("no {kind} found"),
    }
}

fn parse_server_url(cluster: &Value) -> Result<Uri> {
    let server = non_empty_field(cluster, "server").context("the cluster has no server")?;
    let url = match server.parse::<Uri>() {
        Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) => url,
        _ => bail!("cluster.server must be an https:// or http:// URL"),
    };

    if url.authority().is_some_and(|authority| authority.as_str().contains('@')) {
        bail!("cluster.server must not contain a password: set user.username and user.password");
    }
    Ok(url)
}

/// The decoded `FIELD-data`, or the file that `FIELD` names, relative to the kubeconfig.
pub fn data_or_file(path: &Path, object: &Value, field: &str) -> Result<Vec<u8>> {
    if let Some(data) = non_empty_field(object, &format!("{field}-data")) {
        let data: String = data.split_whitespace().collect();
        return STANDARD.decode(data).map_err(|_| anyhow!("{field}-data is not valid base64"));
    }

    let Some(name) = non_empty_field(object, field) else { return Ok(Vec::new()) };
    let file = path.with_file_name("").join(name);
    offload::fs::read(&file).with_context(|| format!("{field}: cannot read {}", file.display()))
}

pub fn authorization_header(path: &Path, user: &Value) -> Result<Option<HeaderValue>> {
    for field in ["token", "password"] {
        if !user[field].is_null() && !user[field].is_string() {
            bail!("user.{field} must be a string: put it in quotes");
        }
    }

    let from_file = String::from_utf8_lossy(&data_or_file(path, user, "tokenFile")?).trim().to_owned();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_and_errors() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("kubeconfig");
        std::fs::write(directory.path().join("token"), "secret\n").expect("written");
        let read = |text: &str| {
            std::fs::write(&path, text).expect("written");
            Kubeconfig::read(&path)
                .map(|config| (config.url.to_string(), config.authorization))
                .map_err(|error| format!("{error:#}"))
        };
        let two = "clusters: [{name: a, cluster: {server: 'http://a/x'}}, {name: b, cluster: {server: 'https://b/y'}}]\n\
                   users: [{name: u, user: {tokenFile: token}}]\ncontexts: [{name: c, context: {cluster: b}}]\n";
        assert_eq!(read(two), Ok(("http://a/x".to_owned(), Some(HeaderValue::from_static("Bearer secret")))));
        assert_eq!(read(&format!("{two}current-context: c")), Ok(("https://b/y".to_owned(), None)));
        for (text, message) in [
            (format!("{two}current-context: d"), "context \"d\" not found"),
            (two.replace("tokenFile: token", "exec: {command: a}"), "user.exec is not supported"),
            (two.replace("tokenFile: token", "client-key: absent"), "client-key: cannot read"),
            (two.replace("http://a/x", "a:80"), "must be an https://"),
            (String::new(), "no cluster found"),
        ] {
            let error = read(&text).expect_err(message);
            assert!(error.contains(message), "{error}");
        }
    }
}
