//! `skiff kubeconfig`: prints a kubeconfig for a user, so that nobody copies files from the data directory.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_machinery::clock::{Clock, rfc3339};
use api_machinery::entropy::Entropy;
use clap::Args;
use data_dir::layout::{ADMIN_KUBECONFIG, CA, SERVER_TLS};
use pki::users::ClusterAuthority;
use pki::{KeyFile, Stage};

use crate::certificates::CertificatePair;
use crate::user_command::server::record_certificate;
use crate::user_kubeconfig::{
    UserKubeconfig, parse_host, parse_lifetime, parse_name, parse_namespace, wait_for_cluster_info,
};

/// How long a server has to record the certificate. One without a quorum would hold the command up.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
/// Keeps a certificate well within the 64 KiB of a TLS handshake message.
const MAX_GROUPS: usize = 128;

/// Flags of `skiff kubeconfig`.
#[derive(Args, Clone, Debug)]
pub struct KubeconfigFlags {
    /// Name of the user, as in role bindings
    #[arg(long, short = 'u', value_parser = parse_name)]
    user: String,
    /// Groups of the user; repeat the flag, or separate them with commas
    #[arg(long, short = 'g', alias = "groups", value_delimiter = ',', value_parser = parse_name)]
    group: Vec<String>,
    /// Lifetime of the certificate, such as 8h or 90d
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
    if let Some(credential) = &credential
        && let Err(error) = record(&flags.data_dir, credential).await
    {
        eprintln!(
            "warning: the server has not recorded the certificate ({error:#}). `skiff user list` shows it once it is used, \
             but it is refused if this user was removed or the cluster restored within the last hour"
        );
    }

    let kubeconfig = UserKubeconfig {
        user: &flags.user,
        cluster_name: &flags.cluster_name,
        server: &server,
        authority: authority.bundle(),
        namespace: flags.namespace.as_deref(),
        credential: credential.as_ref(),
    };
    std::io::stdout().write_all(kubeconfig.render().as_bytes()).context("cannot print the kubeconfig")
}

fn connect(data_dir: &Path) -> Result<kube::Client> {
    Ok(api_client::connect::from_kubeconfig(&data_dir.join(ADMIN_KUBECONFIG))?)
}

async fn read_advertised_url(data_dir: &Path) -> Result<String> {
    let (url, _) = wait_for_cluster_info(&connect(data_dir)?).await?;
    Ok(url)
}

async fn record(data_dir: &Path, credential: &CertificatePair) -> Result<()> {
    let client = connect(data_dir)?;
    tokio::time::timeout(RECORD_TIMEOUT, record_certificate(&client, &credential.certificate)).await?
}

fn is_certified(host: &str, names: &BTreeSet<String>) -> bool {
    names.contains(host)
        || host.split_once('.').is_some_and(|(_, domain)| names.contains(&format!("*.{domain}")))
}

fn issue_certificate(flags: &KubeconfigFlags, authority: &ClusterAuthority) -> Result<CertificatePair> {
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
        eprintln!("warning: system:masters has full access, which only `skiff user remove` takes away");
    }

    eprintln!("The certificate of {:?} expires at {}.", flags.user, rfc3339(issued.expires));
    Ok(CertificatePair {
        certificate: issued.credential.certificate_pem().to_owned(),
        key: issued.credential.key_pem(),
    })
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
