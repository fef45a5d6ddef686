//! The certificates and keys of `skiff server` while it runs. Renewed and rotated ones reach the API server, the controllers,
//! the kubeconfigs and the agent, which reloads its files.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use api_client::identity::Identity;
use api_client::reload::Reloading;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use apiserver::config::{Authentication, AuthenticationUpdate};
use apiserver::proxy::kubelets::TlsKubelets;
use apiserver::tls::Tls;
use apiserver::tokens::TokenKeys;
use apiserver::{ProxyClient, RequestHeader};
use controllers::certificates::Authority;
use data_dir::admin_kubeconfig;
use data_dir::layout::AgentFiles;
use jiff::SignedDuration;
use pki::{Client, Credential, Names, Pki, write_if_changed};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Expiry is polled because clocks are set and machines are suspended.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A daily warning starts this many days before a CA expires.
const CA_WARNING_DAYS: i64 = 365;

/// What a server's certificates are for, and where they go.
pub struct Settings {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The server's names.
    pub names: Names,
    /// The lifetime of the server's own certificates.
    pub lifetime: Duration,
    /// The longest lifetime of certificates that are issued for CSRs.
    pub signing_duration: SignedDuration,
    /// The server's URL in kubeconfigs.
    pub url: String,
    /// The URL that the server's agent connects to, if it has one.
    pub agent_url: Option<String>,
    /// The user's copy of the admin kubeconfig.
    pub user_kubeconfig: Option<PathBuf>,
    /// `--write-kubeconfig-mode`.
    pub kubeconfig_mode: Option<u32>,
    /// `--write-kubeconfig-group`.
    pub kubeconfig_group: Option<u32>,
    /// The time.
    pub clock: Clock,
    /// For serial numbers.
    pub entropy: Entropy,
}

/// What the controllers need of the cluster's CA.
#[derive(Clone, Debug)]
struct CsrSigner {
    /// All trusted CAs, in PEM.
    bundle: String,
    /// The CA that signs.
    authority: Arc<Authority>,
}

impl Settings {
    fn load(&self) -> Result<Pki> {
        Ok(Pki::load(&self.data_dir, &self.names, self.lifetime, &self.clock, &self.entropy)?)
    }

    fn signer(&self, pki: &Pki) -> Result<CsrSigner> {
        let authority = Authority::from_pem(pki.signing_ca(), &pki.ca_key(), self.entropy.clone());
        let authority =
            authority.context("invalid cluster signing CA")?.with_max_duration(self.signing_duration);
        Ok(CsrSigner {
            bundle: pki.ca_certificate().to_owned(),
            authority: Arc::new(authority.with_intermediates(pki.ca_bridges())),
        })
    }
}

/// The server's certificates and everything that uses them.
pub struct ServerCertificates {
    /// The certificates and keys in effect.
    pub pki: Pki,
    /// The listener's TLS configuration.
    pub serving: watch::Sender<Tls>,
    /// The API server's transport to kubelets.
    pub kubelets: Arc<TlsKubelets>,
    /// The keys of service account tokens.
    pub token_keys: Arc<TokenKeys>,
    pub(crate) settings: Settings,
    /// Presented to kubelets.
    kubelet_client: Arc<Identity>,
    /// Presented to aggregated API servers.
    front_proxy: Arc<Identity>,
    authentication: watch::Sender<AuthenticationUpdate>,
    signer: watch::Sender<CsrSigner>,
    /// Whether a change has yet to reach the disk.
    unsaved: bool,
    last_checked: Instant,
    warned_at_days: i64,
}

/// Never follows a symlink out of the directory, which may be a user's.
fn set_group(path: &std::path::Path, group: u32) -> Result<()> {
    let (directory, name) = path.parent().zip(path.file_name()).context("the kubeconfig has no file name")?;
    host::files::read_regular_beneath(directory, name.as_ref())
        .and_then(|file| offload::in_place(|| std::os::unix::fs::fchown(&file, None, Some(group))))
        .with_context(|| format!("cannot set the group of {}", path.display()))
}

fn replace_identity(identity: &Identity, credential: &Credential, bridges: &str) -> Result<()> {
    let chain = [credential.certificate_pem(), bridges].concat();
    identity.replace(chain.as_bytes(), credential.key_pem().as_bytes())?;
    Ok(())
}

fn authentication(pki: &Pki) -> AuthenticationUpdate {
    let client_ca = pki.ca_certificate().to_owned();
    let request_header = Some(RequestHeader::from_pki(pki));
    AuthenticationUpdate {
        settings: Authentication { client_ca, request_header },
        retired: pki.retired_cas(),
    }
}

impl ServerCertificates {
    /// Loads or issues the certificates, and validates their destinations. Writes nothing.
    pub fn load(settings: Settings) -> Result<Self> {
        data_dir::checks::require_issuers(&settings.data_dir)?;
        let pki = settings.load()?;
        if let Some(path) = &settings.user_kubeconfig {
            admin_kubeconfig::check_writable(path, &pki.kubeconfig(Client::Admin, &settings.url))
                .context("--write-kubeconfig")?;
        }

        let pods =
            api_client::connect::any_certificate().context("cannot configure TLS for proxying to pods")?;
        let kubelets =
            TlsKubelets::from_pki(&pki, pods).context("cannot configure TLS for connections to kubelets")?;
        let kubelet_client = Arc::new(Identity::default());

        let certificates = Self {
            serving: watch::Sender::new(Tls::from_pki(&pki).context("invalid API server certificate")?),
            kubelets: Arc::new(kubelets.with_certificate_resolver(kubelet_client.clone())),
            token_keys: TokenKeys::new(pki.service_account_key(), pki.other_service_account_key())
                .context("invalid service account signing key")?,
            authentication: watch::Sender::new(authentication(&pki)),
            signer: watch::Sender::new(settings.signer(&pki)?),
            pki,
            settings,
            kubelet_client,
            front_proxy: Arc::default(),
            unsaved: false,
            last_checked: Instant::now(),
            warned_at_days: CA_WARNING_DAYS,
        };
        certificates.update_clients()?;
        Ok(certificates)
    }

    /// Gives an API server its front proxy certificate, and the CAs to publish.
    pub fn configure(&self, config: &mut apiserver::Config) {
        config.proxy_client = Some(ProxyClient::from_resolver(self.front_proxy.clone()));
        config.authentication = authentication(&self.pki).settings;
        config.authentication_updates = Some(self.authentication.subscribe());
    }

    /// The controllers' view of the CA.
    pub fn controller_authority(&self) -> ControllerAuthority {
        ControllerAuthority(self.signer.subscribe())
    }

    /// Writes all certificates and kubeconfigs, once the start can no longer be refused.
    pub fn write_files(&mut self) -> Result<()> {
        self.write_data_dir()?;

        let Settings { data_dir, url, user_kubeconfig, kubeconfig_mode, .. } = &self.settings;
        if let Some(path) = user_kubeconfig {
            if kubeconfig_mode.is_some()
                && let Some(directory) = path.parent()
            {
                host::files::create_dir_if_missing(directory, 0o755).context("--write-kubeconfig")?;
            }
            write_if_changed(path, &self.pki.kubeconfig(Client::Admin, url))?;
        } else if kubeconfig_mode.is_some() {
            tracing::warn!(
                "--write-kubeconfig-mode: only root can enter the data directory; add --write-kubeconfig"
            );
        }

        let path = user_kubeconfig.clone().unwrap_or_else(|| self.pki.kubeconfig_path(Client::Admin));
        // The group is set before the mode, which would otherwise open the file to its previous group.
        if let Some(group) = self.settings.kubeconfig_group {
            set_group(&path, group).context("--write-kubeconfig-group")?;
            if kubeconfig_mode.is_none() {
                tracing::warn!(
                    "--write-kubeconfig-group: to let the group read the file, add --write-kubeconfig-mode 0640"
                );
            }
        }
        admin_kubeconfig::set_mode(data_dir, &path, *kubeconfig_mode)
    }

    /// The server and the cluster that the agent was started for. A rotation does not change it.
    pub fn agent_connection(&self) -> String {
        match &self.settings.agent_url {
            Some(url) => format!("{url} {}", self.pki.original_ca()),
            None => String::new(),
        }
    }

    pub(crate) fn check_interval(&self) -> Duration {
        CHECK_INTERVAL.min(self.settings.lifetime / 20)
    }

    /// Renews the certificates that are due. What fails is repeated at the next check.
    pub(crate) fn renew_if_due(&mut self) {
        if self.last_checked.elapsed() < self.check_interval() {
            return;
        }
        self.last_checked = Instant::now();

        let Settings { clock, entropy, .. } = &self.settings;
        if let Some(days) = self.pki.ca_days_left(clock)
            && days < self.warned_at_days
        {
            tracing::warn!(days, "a CA in server/tls is about to expire; run `skiff certificate rotate-ca`");
            self.warned_at_days = days;
        }

        let outcome = match self.pki.renew(clock, entropy) {
            Ok(false) if !self.unsaved => Ok(()),
            Ok(_) => self.distribute().map(|()| tracing::info!("renewed certificates")),
            Err(error) => Err(error.into()),
        };
        if let Err(error) = outcome {
            tracing::error!(error = format!("{error:#}"), "failed to renew certificates");
        }
    }

    /// Loads the files again, and reissues the certificates that the active CA has not signed.
    pub(crate) fn reload(&mut self) -> Result<()> {
        let pki = self.settings.load()?;
        self.token_keys.replace(pki.service_account_key(), pki.other_service_account_key())?;
        self.kubelets.trust(&pki.authorities())?;
        // The bundle differs at every stage.
        if pki.ca_certificate() != self.signer.borrow().bundle {
            self.signer.send_replace(self.settings.signer(&pki)?);
        }
        self.authentication.send_replace(authentication(&pki));

        self.pki = pki;
        self.distribute()
    }

    /// New certificates are used before they are saved, so that a full disk does not let the serving certificate expire.
    fn distribute(&mut self) -> Result<()> {
        self.unsaved = true;
        let previous = self.serving.borrow().clone();
        self.serving.send_replace(Tls::from_pki(&self.pki)?.replacing(&previous));
        self.update_clients()?;

        self.write_data_dir()?;
        if let Some(path) = &self.settings.user_kubeconfig
            && !admin_kubeconfig::refresh(path, &self.pki.kubeconfig(Client::Admin, &self.settings.url))?
        {
            tracing::warn!(path = %path.display(), "kubeconfig not renewed: it no longer has this cluster's user");
        }
        self.unsaved = false;
        Ok(())
    }

    fn update_clients(&self) -> Result<()> {
        let pki = &self.pki;
        replace_identity(&self.kubelet_client, pki.kubelet_client(), pki.ca_bridges())?;
        replace_identity(&self.front_proxy, pki.front_proxy_client(), pki.front_proxy_ca_bridges())
    }

    fn write_data_dir(&mut self) -> Result<()> {
        self.pki.save()?;
        self.pki.write_kubeconfigs(&self.settings.url)?;
        self.write_agent_files()?;

        let Self { pki, settings, .. } = self;
        join::token_command::repin_node_token(&settings.data_dir, pki.signing_ca(), &pki.ca_lineage())
    }

    /// Writes the agent's credentials, unless they are intact.
    pub(crate) fn write_agent_files(&self) -> Result<()> {
        let pki = &self.pki;
        let Settings { data_dir, agent_url, .. } = &self.settings;
        if let Some(url) = agent_url {
            let files = AgentFiles::below(data_dir);
            let serving = pki.kubelet_serving();
            let chain = [serving.certificate_pem(), pki.ca_bridges()].concat();
            write_if_changed(&files.kubelet_kubeconfig, &pki.kubeconfig(Client::Node, url))?;
            write_if_changed(&files.proxy_kubeconfig, &pki.kubeconfig(Client::KubeProxy, url))?;
            write_if_changed(&files.serving_certificate, &chain)?;
            write_if_changed(&files.serving_key, &serving.key_pem())?;
            write_if_changed(&files.client_ca, pki.ca_certificate())?;
        }
        Ok(())
    }
}

/// The CA that the controllers publish and sign with.
#[derive(Clone, Debug)]
pub struct ControllerAuthority(watch::Receiver<CsrSigner>);

impl ControllerAuthority {
    /// Runs the controllers until shutdown, and starts them again at each stage of a CA rotation. With `shares_store`, the
    /// other servers are verified against the CA.
    pub async fn run_controllers(
        mut self,
        context: Context,
        mut config: controllers::Config,
        shares_store: bool,
    ) {
        while !context.shutdown.is_cancelled() {
            let CsrSigner { bundle, authority: signer } = self.0.borrow_and_update().clone();
            config.api_servers.ca = shares_store.then(|| bundle.clone().into_bytes());
            config.root_ca = bundle;
            config.signer = Some(Reloading::fixed(signer));

            let stop = context.shutdown.child_token();
            let tasks = TaskTracker::new();
            let stage_context = Context { shutdown: stop.clone(), tasks: tasks.clone(), ..context.clone() };
            let stopped = stop.clone();
            // In the caller's tracker, so that a leader drains the controllers before it releases its Lease.
            let drained = context.tasks.spawn(async move {
                stopped.cancelled().await;
                tasks.close();
                tasks.wait().await;
            });

            let _stops_on_drop = stop.clone().drop_guard();
            tokio::select! {
                () = controllers::run(stage_context, config.clone()) => return,
                Ok(()) = self.0.changed() => stop.cancel(),
            }
            if let Err(error) = drained.await {
                tracing::error!(%error, "failed to wait for the controllers");
            }
        }
    }
}
