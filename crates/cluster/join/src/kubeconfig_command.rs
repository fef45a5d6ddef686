//! `skiff kubeconfig`: prints a kubeconfig for a user, so that nobody copies files from the data directory.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use api_machinery::clock::{Clock, rfc3339};
use api_machinery::duration::parse_setting;
use api_machinery::entropy::Entropy;
use api_machinery::names::{is_dns1123_label, is_dns1123_subdomain};
use api_machinery::terminal;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use data_dir::layout::{ADMIN_KUBECONFIG, CA, SERVER_TLS};
use pki::users::ClusterAuthority;
use pki::{Credential, KeyFile, Stage};

use crate::token_command::read_cluster_info;

/// Together, these keep a certificate well within the 64 KiB of a TLS handshake message.
const MAX_NAME_BYTES: usize = 256;
const MAX_GROUPS: usize = 128;
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `skiff kubeconfig`.
#[derive(Args, Clone, Debug)]
pub struct KubeconfigFlags {
    /// Name of the user, as in role bindings
    #[arg(long, short = 'u', value_parser = parse_name)]
    user: String,
    /// Groups of the user; repeat the flag, or separate them with commas
    #[arg(long, short = 'g', alias = "groups", value_delimiter = ',', value_parser = parse_name)]
    group: Vec<String>,
    /// Lifetime of the certificate, such as 8h or 90d; it cannot be revoked
    #[arg(long, alias = "ttl", default_value = "30d", value_parser = parse_lifetime)]
    lifetime: Duration,
    /// URL at which the user reaches the API server; by default the one that nodes join with
    #[arg(long, short = 's', value_name = "URL")]
    server: Option<String>,
    /// Default namespace of the context
    #[arg(long, short = 'n', value_parser = parse_namespace)]
    namespace: Option<String>,
    /// Name of the cluster in the kubeconfig
    #[arg(long, default_value = "skiff", value_parser = parse_name)]
    cluster_name: String,
    /// Print only the server and its CA, for a user who authenticates with OIDC or a token
    #[arg(long, conflicts_with_all = ["group", "lifetime"])]
    no_credentials: bool,
    /// Data directory of the server
    #[arg(long, short = 'd', env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    data_dir: PathBuf,
}

fn parse_name(text: &str) -> Result<String> {
    ensure!((1..=MAX_NAME_BYTES).contains(&text.len()), "must have 1 to {MAX_NAME_BYTES} bytes");
    ensure!(terminal::escape(text) == text, "must not contain control characters");
    ensure!(text.trim() == text, "must not begin or end with a space");
    Ok(text.to_owned())
}

fn parse_namespace(text: &str) -> Result<String> {
    let problems = is_dns1123_label(text);
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(text.to_owned())
}

fn parse_lifetime(text: &str) -> Result<Duration> {
    let lifetime = match text.strip_suffix('d').map(str::parse::<u32>) {
        Some(Ok(days)) => Duration::from_hours(24 * u64::from(days)),
        _ => parse_setting(text).map_err(|_| anyhow!("must be a duration such as 8h or 90d"))?,
    };
    ensure!(lifetime.as_secs() > 0, "must be at least 1s");
    Ok(lifetime)
}

/// Prints the kubeconfig. Notes and warnings go to standard error.
pub async fn run(flags: KubeconfigFlags) -> Result<()> {
    ensure!(flags.group.len() <= MAX_GROUPS, "--group: at most {MAX_GROUPS} groups are allowed");
    let authority = ClusterAuthority::read(&flags.data_dir.join(SERVER_TLS))
        .context("cannot read the cluster's CA; run this as root on a server, and check --data-dir")?;

    let server = match &flags.server {
        Some(server) => server.clone(),
        None => read_advertised_url(&flags.data_dir)
            .await
            .context("cannot get the server's address; start the server, or pass --server")?,
    };
    // The URL is not repeated, since it may hold a password.
    let host = parse_host(&server).context("--server must be of the form https://HOST[:PORT]")?;
    if !is_certified(&host, &authority.server_names()?) {
        eprintln!(
            "warning: this server's certificate is not valid for {host}, so kubectl will refuse it; \
             restart the servers with --tls-san {host}"
        );
    }

    let credential = if flags.no_credentials { None } else { Some(issue_certificate(&flags, &authority)?) };
    let text = render(&flags, &server, authority.bundle(), credential.as_ref());
    std::io::stdout().write_all(text.as_bytes()).context("cannot print the kubeconfig")
}

async fn read_advertised_url(data_dir: &Path) -> Result<String> {
    let client = api_client::connect::from_kubeconfig(&data_dir.join(ADMIN_KUBECONFIG))?;
    let deadline = tokio::time::Instant::now() + SERVER_TIMEOUT;
    let mut backoff = transport::retry::Backoff::from_millis(50, 1000);

    loop {
        let response = tokio::time::timeout_at(deadline, read_cluster_info(&client)).await;
        match response.context("timed out waiting for cluster-info")? {
            Ok((url, _)) => return Ok(url),
            // A new server is ready a moment before its controllers publish the ConfigMap.
            Err(error) if is_not_found(&error) => backoff.wait().await,
            Err(error) => return Err(error),
        }
    }
}

fn is_not_found(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 404)
}

/// The host of `https://HOST[:PORT]`, as a certificate would name it.
fn parse_host(url: &str) -> Option<String> {
    let address = url.strip_prefix("https://")?.trim_end_matches('/');
    let parsed: http::uri::Authority = address.parse().ok()?;
    let rest = address.strip_prefix(parsed.host())?;
    if !rest.is_empty() {
        rest.strip_prefix(':')?.parse::<std::num::NonZeroU16>().ok()?;
    }

    if let Ok(ip) = parsed.host().trim_matches(['[', ']']).parse::<IpAddr>() {
        return Some(ip.to_string());
    }
    let name = parsed.host().trim_end_matches('.').to_ascii_lowercase();
    is_dns1123_subdomain(&name).is_empty().then_some(name)
}

fn is_certified(host: &str, names: &BTreeSet<String>) -> bool {
    names.contains(host)
        || host.split_once('.').is_some_and(|(_, domain)| names.contains(&format!("*.{domain}")))
}

fn issue_certificate(flags: &KubeconfigFlags, authority: &ClusterAuthority) -> Result<Credential> {
    let now = Clock::system().now();
    let issued = authority.issue(&flags.user, &flags.group, flags.lifetime, now, &Entropy::from_os())?;

    if issued.expires.as_second().abs_diff(now.as_second()) < flags.lifetime.as_secs() {
        eprintln!("warning: --lifetime is shortened, because a certificate cannot outlast the cluster's CA");
    }
    if KeyFile::read(&flags.data_dir.join(CA))?.is_some_and(|file| file.stage == Stage::Prepared) {
        eprintln!(
            "warning: the certificate stops working when the CA's rotation finishes; \
             issue another after `skiff certificate rotate-ca --stage switch`"
        );
    }
    if flags.group.iter().any(|group| group == "system:masters") {
        eprintln!("warning: system:masters has full access, which no change of role bindings takes away");
    }

    eprintln!("The certificate of {:?} expires at {}.", flags.user, rfc3339(issued.expires));
    Ok(issued.credential)
}

fn render(flags: &KubeconfigFlags, server: &str, ca: &str, credential: Option<&Credential>) -> String {
    // A JSON string is a YAML string, whatever it contains.
    let quote = |text: &str| terminal::json(&text.into());
    let server = quote(server);
    let ca = STANDARD.encode(ca);
    let cluster = quote(&flags.cluster_name);
    let namespace = quote(flags.namespace.as_deref().unwrap_or("default"));
    // Unique, so that kubectl can merge the files of several users and clusters.
    let entry = quote(&format!("{}@{}", flags.user, flags.cluster_name));
    let user = match credential {
        Some(credential) => format!(
            "\n    client-certificate-data: {}\n    client-key-data: {}",
            STANDARD.encode(credential.certificate_pem()),
            STANDARD.encode(credential.key_pem())
        ),
        None => " {}".to_owned(),
    };

    format!(
        "apiVersion: v1
kind: Config
clusters:
- name: {cluster}
  cluster:
    server: {server}
    certificate-authority-data: {ca}
contexts:
- name: {entry}
  context:
    cluster: {cluster}
    user: {entry}
    namespace: {namespace}
current-context: {entry}
users:
- name: {entry}
  user:{user}
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_validated_and_compared_with_the_certificate() {
        let names = ["::1", "*.example.com"].map(str::to_owned).into();
        for (url, expected) in [
            ("https://[0::1]:6443/", Some(true)),
            ("https://API.example.com", Some(true)),
            ("https://a.b.example.com", Some(false)),
            ("http://a.example.com", None),
            ("https://a:secret@a", None),
            ("https://a:65536", None),
            ("https://a/path", None),
            ("https://a;b", None),
            ("https://", None),
        ] {
            assert_eq!(parse_host(url).map(|host| is_certified(&host, &names)), expected, "{url}");
        }
    }
}
