//! Flags of `skiff kube-apiserver`, their validation, and the files that they name.

pub mod runtime_config;
mod settings;

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use api_client::options::parse_port_range;
use api_client::reload::Reloading;
use api_machinery::entropy::Entropy;
use api_machinery::range::Range;
use clap::{ArgAction, Args};
use field_support::flags::Program;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;

pub use self::settings::ApiserverSettings;
use crate::RequestHeader;
use crate::admission::gate::Methods;
use crate::auth::tls::Tls;
use crate::auth::tokens::Tokens;
use crate::proxy::kubelets::TlsKubelets;
use crate::server::config::{Authentication, AuthenticationUpdate};

/// The program, and its upstream flags that are not honoured.
pub static PROGRAM: Program = Program {
    name: "kube-apiserver",
    table: include_str!("flags.txt"),
    log_targets: &["apiserver", "datastore", "store"],
};

/// Flags of `skiff kube-apiserver`.
#[derive(Args, Clone, Debug)]
#[command(after_help = PROGRAM.help())]
pub struct KubeApiserverFlags {
    /// Directory of the embedded store, for one server at a time. With --etcd-servers it holds only the Secret
    /// encryption keys, which all servers must share; without it Secrets in etcd are not encrypted
    #[arg(long, required_unless_present = "etcd_servers")]
    pub data_dir: Option<PathBuf>,
    /// Comma-separated etcd endpoints
    #[arg(long, value_delimiter = ',')]
    pub etcd_servers: Vec<String>,
    /// CA file for verifying etcd's certificates
    #[arg(long)]
    pub etcd_cafile: Option<PathBuf>,
    /// Client certificate file for etcd
    #[arg(long, requires = "etcd_keyfile")]
    pub etcd_certfile: Option<PathBuf>,
    /// Private key file for --etcd-certfile
    #[arg(long, requires = "etcd_certfile")]
    pub etcd_keyfile: Option<PathBuf>,
    /// User name for etcd's password authentication
    #[arg(long, requires = "etcd_password_file")]
    pub etcd_username: Option<String>,
    /// File with the password of --etcd-username
    #[arg(long, requires = "etcd_username")]
    pub etcd_password_file: Option<PathBuf>,
    /// Adopt an etcd that this cluster's upstream API server has written to; both can keep using it
    #[arg(long, requires = "etcd_servers", conflicts_with = "data_dir")]
    pub adopt_etcd: bool,
    /// While etcd has no quorum, let administrators ask for the last known state
    #[arg(long, default_value_t = false, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub stale_reads_without_quorum: bool,
    /// IP address that the API server listens on
    #[arg(long, default_value_t = IpAddr::V4(Ipv4Addr::UNSPECIFIED))]
    pub bind_address: IpAddr,
    /// Port that the API server listens on
    #[arg(long, default_value_t = 6443)]
    pub secure_port: u16,
    /// IP address to advertise to the cluster; defaults to the source address of the default route
    #[arg(long)]
    pub advertise_address: Option<IpAddr>,
    /// Serving certificate file
    #[arg(long, requires = "tls_private_key_file", required_unless_present = "cert_dir")]
    pub tls_cert_file: Option<PathBuf>,
    /// Private key file for --tls-cert-file
    #[arg(long, requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
    /// CA bundle for verifying client certificates; without it none is accepted. Required with etcd, whose cluster it identifies
    #[arg(long)]
    pub client_ca_file: Option<PathBuf>,
    /// CIDR of Service cluster IPs; for dual-stack, one for each IP family, the primary first
    #[arg(long, default_value = "10.0.0.0/24", value_delimiter = ',')]
    pub service_cluster_ip_range: Vec<Range>,
    /// Port range of NodePort Services
    #[arg(long, default_value = "30000-32767", value_parser = parse_port_range)]
    pub service_node_port_range: RangeInclusive<u16>,
    /// Private key file for signing service account tokens: RSA of at least 2048 bits, or ECDSA P-256 or P-384
    #[arg(long)]
    pub service_account_signing_key_file: Option<PathBuf>,
    /// Unix socket of an external signer of service account tokens, in place of the key files; @NAME is an abstract one
    #[arg(long, required_unless_present = "service_account_signing_key_file")]
    pub service_account_signing_endpoint: Option<String>,
    /// Allow authentication with bootstrap tokens
    #[arg(long, default_value_t = false, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub enable_bootstrap_token_auth: bool,
    /// Client certificate file for connections to kubelets; without it they are anonymous
    #[arg(long, requires = "kubelet_client_key")]
    pub kubelet_client_certificate: Option<PathBuf>,
    /// Private key file for --kubelet-client-certificate
    #[arg(long, requires = "kubelet_client_certificate")]
    pub kubelet_client_key: Option<PathBuf>,
    /// CA file for verifying kubelet serving certificates; without it they are not verified
    #[arg(long)]
    pub kubelet_certificate_authority: Option<PathBuf>,
    /// CA bundle for verifying front proxies; without it request header authentication is disabled
    #[arg(long)]
    pub requestheader_client_ca_file: Option<PathBuf>,
    /// Allowed common names of front proxy certificates; any by default
    #[arg(long, value_delimiter = ',', requires = "requestheader_client_ca_file")]
    pub requestheader_allowed_names: Vec<String>,
    /// Request headers that hold the user name
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-User")]
    pub requestheader_username_headers: Vec<String>,
    /// Request headers that hold the user's UID, such as X-Remote-Uid
    #[arg(long, value_delimiter = ',')]
    pub requestheader_uid_headers: Vec<String>,
    /// Request headers that hold the user's groups
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-Group")]
    pub requestheader_group_headers: Vec<String>,
    /// Prefixes of request headers that hold the user's extra attributes
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-Extra-")]
    pub requestheader_extra_headers_prefix: Vec<String>,
    /// Client certificate file for requests to aggregated API servers
    #[arg(long, requires = "proxy_client_key_file")]
    pub proxy_client_cert_file: Option<PathBuf>,
    /// Private key file for --proxy-client-cert-file
    #[arg(long, requires = "proxy_client_cert_file")]
    pub proxy_client_key_file: Option<PathBuf>,
    /// The flags that `skiff server` takes too.
    #[command(flatten)]
    pub settings: ApiserverSettings,
}

/// One range, or one of each family.
fn service_ranges(ranges: &[Range]) -> Result<(Range, Option<Range>)> {
    let flag = "--service-cluster-ip-range";
    if let Some(long) = ranges.iter().find(|range| !range.is_v4() && range.prefix() < 64) {
        bail!("{flag}: shortest allowed prefix length for service CIDR is 64, got {}", long.prefix());
    }

    match ranges {
        [] => bail!("{flag} must contain at least one valid cidr"),
        [only] => Ok((*only, None)),
        [first, second] if first.is_v4() == second.is_v4() => {
            bail!("{flag}[0] and {flag}[1] must be of different IP family")
        }
        [first, second] => Ok((*first, Some(*second))),
        _ => bail!("{flag} must not contain more than two entries"),
    }
}

/// All certificates in a file, of which there must be one.
fn read_certificates(flag: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let found = api_client::identity::read_bundle(flag, &read_file(flag, path)?);
    if found.is_empty() {
        bail!("{flag}: {} holds no certificate", path.display());
    }
    Ok(found)
}

fn read_private_key(flag: &str, path: &Path) -> Result<PrivateKeyDer<'static>> {
    trust::pem::private_key(&read_file(flag, path)?).with_context(|| format!("{flag}: {}", path.display()))
}

impl KubeApiserverFlags {
    /// The server's configuration. `default_address` is advertised unless a flag overrides it.
    pub fn config(&self, default_address: IpAddr) -> Result<crate::Config> {
        if self.settings.cert_dir.is_some() && self.tls_cert_file.is_some() {
            tracing::warn!("--cert-dir has no effect beside --tls-cert-file");
        }

        let (service_cidr, secondary_service_cidr) = service_ranges(&self.service_cluster_ip_range)?;
        self.settings.apply(crate::Config {
            service_cidr,
            secondary_service_cidr,
            node_ports: self.service_node_port_range.clone(),
            advertise_address: self.advertise_address.unwrap_or(default_address),
            port: self.secure_port,
            // As upstream, the DNS add-on creates its own Service.
            dns_addresses: Vec::new(),
            shared_store: !self.etcd_servers.is_empty(),
            stale_reads_without_quorum: self.stale_reads_without_quorum,
            authentication: self.authentication()?,
            ..crate::Config::default()
        })
    }

    fn authentication(&self) -> Result<Authentication> {
        Ok(Authentication { client_ca: self.client_ca()?, request_header: self.request_header()? })
    }

    /// Like [`Self::tls`], but follows the files. The receiver gets the CAs of each valid state, for aggregated API servers.
    pub fn reloading_tls(&self) -> Result<(Reloading<Tls>, watch::Receiver<AuthenticationUpdate>)> {
        let serving = self.serving_files().map(|(_, path)| path);
        let files = serving.iter().chain(&self.client_ca_file).chain(&self.requestheader_client_ca_file);

        let (sender, updates) = watch::channel(AuthenticationUpdate::default());
        let flags = self.clone();
        let load = move || -> Result<Tls> {
            let tls = flags.tls()?;
            sender.send_replace(AuthenticationUpdate {
                settings: flags.authentication()?,
                retired: String::new(),
            });
            Ok(tls)
        };
        Ok((Reloading::from_files(files.cloned(), load)?, updates))
    }

    fn client_ca(&self) -> Result<String> {
        match &self.client_ca_file {
            Some(path) => read_text("--client-ca-file", path),
            None if self.etcd_servers.is_empty() => Ok(String::new()),
            None => bail!(
                "--etcd-servers requires --client-ca-file, by which the server recognizes its cluster's etcd"
            ),
        }
    }

    /// The files of the serving certificate and of its key, each with the flag that selects it.
    pub fn serving_files(&self) -> [(&'static str, PathBuf); 2] {
        if let (Some(chain), Some(key)) = (&self.tls_cert_file, &self.tls_private_key_file) {
            return [("--tls-cert-file", chain.clone()), ("--tls-private-key-file", key.clone())];
        }
        let directory = self.settings.cert_dir.clone().unwrap_or_default();
        ["apiserver.crt", "apiserver.key"].map(|name| ("--cert-dir", directory.join(name)))
    }

    /// Loads the serving certificate and the client CAs.
    pub fn tls(&self) -> Result<Tls> {
        let [(chain_flag, chain), (key_flag, key)] = self.serving_files();
        let chain = read_certificates(chain_flag, &chain)?;
        let key = read_private_key(key_flag, &key)?;
        let clients = match &self.client_ca_file {
            Some(path) => read_certificates("--client-ca-file", path)?,
            None => Vec::new(),
        };

        let flags = "--tls-cert-file, --tls-private-key-file, --client-ca-file";
        let tls = Tls::new(chain, key, &clients).context(flags)?;
        match self.request_header()? {
            Some(rules) => tls
                .with_front_proxies(Arc::new(rules))
                .context("--requestheader-client-ca-file, --requestheader-allowed-names"),
            None => Ok(tls),
        }
    }

    fn request_header(&self) -> Result<Option<RequestHeader>> {
        let Some(authorities) = &self.requestheader_client_ca_file else { return Ok(None) };
        read_certificates("--requestheader-client-ca-file", authorities)?;
        Ok(Some(RequestHeader {
            authorities: read_text("--requestheader-client-ca-file", authorities)?,
            allowed_names: self.requestheader_allowed_names.clone(),
            username_headers: self.requestheader_username_headers.clone(),
            uid_headers: self.requestheader_uid_headers.clone(),
            group_headers: self.requestheader_group_headers.clone(),
            extra_prefixes: self.requestheader_extra_headers_prefix.clone(),
        }))
    }

    /// The client of kubelets. `pods` is the TLS configuration for proxying to pods.
    pub fn kubelets(&self, pods: rustls::ClientConfig) -> Result<TlsKubelets> {
        let authorities = match &self.kubelet_certificate_authority {
            Some(path) => Some(read_certificates("--kubelet-certificate-authority", path)?),
            None => None,
        };
        let (Some(chain), Some(key)) = (&self.kubelet_client_certificate, &self.kubelet_client_key) else {
            return TlsKubelets::anonymous(authorities.as_deref(), pods)
                .context("--kubelet-certificate-authority");
        };

        let chain = read_certificates("--kubelet-client-certificate", chain)?;
        let key = read_private_key("--kubelet-client-key", key)?;
        TlsKubelets::new(authorities.as_deref(), chain, key, pods)
            .context("invalid TLS configuration for kubelets")
    }

    /// Loads the keys of service account tokens, from files or from the external signer.
    pub async fn tokens(&self, entropy: &Entropy) -> Result<Tokens> {
        let flag = "--service-account-signing-key-file";
        let key_file = self.service_account_signing_key_file.as_deref();
        let options = self.settings.token_options()?;

        if let Some(endpoint) =
            self.service_account_signing_endpoint.as_deref().filter(|text| !text.is_empty())
        {
            anyhow::ensure!(
                key_file.is_none() && options.keys.is_empty(),
                "--service-account-signing-endpoint cannot be combined with {flag} or --service-account-key-file"
            );
            let tokens = Tokens::with_signer(endpoint, &options, entropy.clone()).await;
            return tokens.context("--service-account-signing-endpoint");
        }

        let pem = read_text(flag, key_file.with_context(|| format!("{flag} is required"))?)?;
        let tokens = Tokens::from_pem(&pem, &options.issuers[0], entropy.clone());
        tokens.and_then(|tokens| tokens.with_options(&options)).context(flag)
    }

    /// Loads the methods of authentication and authorization.
    pub fn methods(&self) -> Result<Methods> {
        self.settings.methods(self.enable_bootstrap_token_auth)
    }
}

fn read_file(flag: &str, path: &Path) -> Result<Vec<u8>> {
    offload::fs::read(path).with_context(|| format!("{flag}: cannot read {}", path.display()))
}

fn read_text(flag: &str, path: &Path) -> Result<String> {
    String::from_utf8(read_file(flag, path)?)
        .with_context(|| format!("{flag}: cannot read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser;

    use super::settings::UNLIMITED_REQUESTS;
    use super::*;

    #[derive(Parser)]
    struct Only {
        #[command(flatten)]
        flags: KubeApiserverFlags,
    }

    const REQUIRED: &str = "kube-apiserver --tls-cert-file /a --tls-private-key-file /b --client-ca-file /c \
                         --service-account-issuer https://a --service-account-signing-key-file /d \
                         --kubelet-client-certificate /e --kubelet-client-key /f";

    #[test]
    fn no_header_is_trusted_for_the_uid_by_default() {
        let only =
            Only::try_parse_from(format!("{REQUIRED} --data-dir /g").split_whitespace()).expect("flags");
        assert_eq!(only.flags.requestheader_uid_headers, [""; 0]);
    }

    #[test]
    fn fixed_settings_accept_only_their_value() {
        let parse = |more: &str| {
            let only = Only::try_parse_from(format!("{REQUIRED} {more}").split_whitespace());
            only.map(|only| only.flags).map_err(|error| error.to_string())
        };
        let flags = parse("--etcd-servers https://a:2379").expect("no directory is needed");
        assert!(flags.methods().is_ok_and(|methods| methods.anonymous && !methods.bootstrap_tokens));
        let usual = "--data-dir /g --enable-bootstrap-token-auth --allow-privileged --enable-admission-plugins \
                     NodeRestriction,PodSecurity --kubelet-preferred-address-types=InternalIP";
        let flags = parse(usual).expect("flags");
        assert!(flags.methods().is_ok_and(|methods| methods.bootstrap_tokens));
        assert_eq!(flags.settings.kubelet_preferred_address_types, ["InternalIP"]);
        for (more, words) in [
            ("", "--data-dir"),
            ("--data-dir /g --allow-privileged=false", "[possible values: true]"),
            (
                "--data-dir /g --enable-admission-plugins ImagePolicyWebhook",
                "[possible values: CertificateApproval",
            ),
            ("--data-dir /g --kubelet-preferred-address-types Name", "[possible values: Hostname"),
        ] {
            let message = parse(more).expect_err(more);
            assert!(message.contains(words), "{more}: {message}");
        }
    }

    #[test]
    fn ranges_of_addresses() {
        let ranges = |text: &str| {
            let ranges: Vec<Range> = text.split(',').map(|range| range.parse().expect("a range")).collect();
            service_ranges(&ranges)
                .map(|(first, second)| (first.to_string(), second.map(|range| range.to_string())))
        };
        assert_eq!(ranges("10.0.0.0/24").ok(), Some(("10.0.0.0/24".to_owned(), None)));
        assert_eq!(
            ranges("fd00::/112,10.0.0.0/24").ok(),
            Some(("fd00::/112".to_owned(), Some("10.0.0.0/24".to_owned())))
        );
        for bad in ["10.0.0.0/24,10.1.0.0/24", "10.0.0.0/24,fd00::/48", "10.0.0.0/24,fd00::/112,10.1.0.0/24"]
        {
            assert!(ranges(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn zero_turns_a_limit_off() {
        let line = format!("{REQUIRED} --data-dir /g --max-requests-inflight 0 --event-ttl 0s");
        let mut flags = Only::parse_from(line.split_whitespace()).flags;
        assert_eq!(
            (flags.settings.limits().readonly, flags.settings.limits().mutating),
            (UNLIMITED_REQUESTS, 200)
        );
        flags.client_ca_file = Some("/dev/null".into());

        assert_eq!(flags.config(Ipv4Addr::LOCALHOST.into()).expect("valid").event_ttl, Duration::MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn both_cas_are_named_in_the_handshake_and_published_when_they_change() {
        let directory = tempfile::tempdir().expect("a directory");
        let issue = |name: &str| {
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
            let pem = rcgen::CertificateParams::default().self_signed(&key).expect("a certificate").pem();
            let path = directory.path().join(name);
            std::fs::write(&path, format!("{pem}{}", key.serialize_pem())).expect("written");
            (Some(path), pem)
        };
        let mut flags = Only::parse_from(format!("{REQUIRED} --data-dir /g").split_whitespace()).flags;
        (flags.tls_cert_file, _) = issue("server");
        flags.tls_private_key_file = flags.tls_cert_file.clone();
        (flags.client_ca_file, _) = issue("clients");
        (flags.requestheader_client_ca_file, _) = issue("proxies");
        let (tls, updates) = flags.reloading_tls().expect("valid files");

        let (_, new_ca) = issue("clients");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(tls.get().verifier().root_hint_subjects().len(), 2);
        assert!(updates.borrow().settings.client_ca.contains(&new_ca));
    }
}
