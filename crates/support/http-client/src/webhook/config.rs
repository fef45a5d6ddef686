//! What a kubeconfig means for a webhook: its cluster is the remote service, and its user is the API server.
//!
//! Unlike for an API client, the server may be plain HTTP or unverified, the CA and the user are optional, a certificate is
//! sent together with a token or a password, `tokenFile` overrides `token`, and `exec` is an error. A context without a cluster
//! name selects the first cluster.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use http::{HeaderValue, Uri};
use serde_json::Value;

use crate::credentials::authorization_header;
use crate::dial::is_https;
use crate::kubeconfig::{self, current_context, data_or_file, find_entry, non_empty_field};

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
        let file = kubeconfig::read(path)?;
        let (cluster, user) = select_entries(&file)?;
        for field in UNSUPPORTED {
            if !user[field].is_null() && user[field] != "" {
                bail!("user.{field} is not supported for webhooks: use a client certificate or a token");
            }
        }

        let config = Kubeconfig {
            url: parse_server_url(cluster)?,
            authorities: data_or_file(cluster, "certificate-authority")?.unwrap_or_default(),
            insecure: cluster["insecure-skip-tls-verify"] == true,
            server_name: non_empty_field(cluster, "tls-server-name").map(str::to_owned),
            proxy: non_empty_field(cluster, "proxy-url").map(str::to_owned),
            client_certificate: data_or_file(user, "client-certificate")?.unwrap_or_default(),
            client_key: data_or_file(user, "client-key")?.unwrap_or_default(),
            authorization: authorization_header(user)?,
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

/// The cluster and the user. A missing user is `null`: as in client-go, a context may name one that does not exist.
fn select_entries(file: &Value) -> Result<(&Value, &Value)> {
    let context = current_context(file)?;
    let name_of = |kind| context.and_then(|context| non_empty_field(context, kind));
    let cluster = match (find_entry(file, "cluster", name_of("cluster")), name_of("cluster")) {
        (Some(cluster), _) => cluster,
        (None, Some(name)) => bail!("cluster {name:?} not found"),
        (None, None) => bail!("no cluster found"),
    };

    let is_anonymous = context.is_some() && name_of("user").is_none();
    let user = if is_anonymous { None } else { find_entry(file, "user", name_of("user")) };
    Ok((cluster, user.unwrap_or(&Value::Null)))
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
        let unnamed_user = format!("{}current-context: c", two.replace("name: u, ", ""));
        assert_eq!(read(&unnamed_user), Ok(("https://b/y".to_owned(), None)));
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
