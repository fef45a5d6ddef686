//! Renews the certificates of `skiff server` while it runs, and distributes them to the API server, the kubeconfigs and
//! the agent, which reloads its files.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use apiserver::tls::Tls;
use component::identity::Identity;
use data_dir::admin_kubeconfig;
use data_dir::layout::AgentFiles;
use pki::{Client, Pki, write_if_changed};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::flags::ServerFlags;

/// Expiry is polled because clocks are set and machines are suspended.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A daily warning starts this many days before a CA expires.
const CA_WARNING_DAYS: i64 = 365;

/// The server's certificates and everything that uses them.
pub struct ServerCertificates {
    pub pki: Pki,
    /// The listener's TLS configuration.
    pub serving: watch::Sender<Tls>,
    /// Presented to kubelets.
    pub kubelet_client: Arc<Identity>,
    /// Presented to aggregated API servers.
    pub front_proxy: Arc<Identity>,
    url: String,
    user_kubeconfig: Option<PathBuf>,
    kubeconfig_mode: Option<u32>,
    data_dir: PathBuf,
    /// The files of the server's own node, and the URL that it connects to.
    agent: Option<(AgentFiles, String)>,
    interval: Duration,
    /// Whether a renewal has yet to reach the disk.
    unsaved: bool,
}

impl ServerCertificates {
    /// Validates the certificates and their destinations. Writes nothing.
    pub fn new(pki: Pki, flags: &ServerFlags) -> Result<Self> {
        let url = flags.serving.local_url();
        let data_dir = flags.node.data_dir.clone();
        let user_kubeconfig =
            flags.write_kubeconfig.clone().or_else(|| flags.serving.default_kubeconfig(&data_dir));
        if let Some(path) = &user_kubeconfig {
            admin_kubeconfig::check_writable(path, &pki.kubeconfig(Client::Admin, &url))
                .context("--write-kubeconfig")?;
        }
        // Through the control plane endpoint, the agent survives the loss of this server.
        let agent_url = flags.control_plane_endpoint.as_ref().map_or(&url, |endpoint| &endpoint.url).clone();
        let certificates = Self {
            serving: watch::Sender::new(Tls::from_pki(&pki).context("invalid API server certificate")?),
            pki,
            kubelet_client: Arc::default(),
            front_proxy: Arc::default(),
            url,
            user_kubeconfig,
            kubeconfig_mode: flags.serving.write_kubeconfig_mode,
            data_dir,
            agent: (!flags.disable_agent).then(|| (AgentFiles::below(&flags.node.data_dir), agent_url)),
            interval: CHECK_INTERVAL.min(flags.certificate_lifetime / 20),
            unsaved: false,
        };
        certificates.update_clients()?;
        Ok(certificates)
    }

    /// Writes all certificates and kubeconfigs, once the start can no longer be refused.
    pub fn write_files(&mut self) -> Result<()> {
        self.write_data_dir()?;
        if let Some(path) = &self.user_kubeconfig {
            if let Some(directory) = path.parent().filter(|_| self.kubeconfig_mode.is_some()) {
                host::files::make_dir_if_missing(directory, 0o755).context("--write-kubeconfig")?;
            }
            write_if_changed(path, &self.pki.kubeconfig(Client::Admin, &self.url))?;
        } else if self.kubeconfig_mode.is_some() {
            tracing::warn!(
                "--write-kubeconfig-mode: only root can enter the data directory; add --write-kubeconfig"
            );
        }
        let path = self.user_kubeconfig.clone().unwrap_or_else(|| self.pki.kubeconfig_path(Client::Admin));
        admin_kubeconfig::set_mode(&self.data_dir, &path, self.kubeconfig_mode)
    }

    /// What the agent reads from its kubeconfigs only when it starts.
    pub fn agent_connection(&self) -> String {
        self.agent.iter().map(|(_, url)| format!("{url} {}", self.pki.ca_certificate())).collect()
    }

    /// Renews certificates when they are due, until shutdown. What fails is repeated at the next check.
    pub async fn run(mut self, clock: Clock, entropy: Entropy, shutdown: CancellationToken) -> Result<()> {
        let mut warned_at = CA_WARNING_DAYS;
        while shutdown.run_until_cancelled(tokio::time::sleep(self.interval)).await.is_some() {
            if let Some(days) = self.pki.ca_days_left(&clock).filter(|days| *days < warned_at) {
                tracing::warn!(
                    days,
                    "a CA in server/tls is about to expire and is not renewed automatically"
                );
                warned_at = days;
            }
            if let Err(error) = self.renew(&clock, &entropy) {
                tracing::error!(error = format!("{error:#}"), "failed to renew certificates");
            }
        }
        Ok(())
    }

    /// New certificates are used before they are saved, so that a full disk does not let the serving certificate expire.
    fn renew(&mut self, clock: &Clock, entropy: &Entropy) -> Result<()> {
        self.unsaved |= self.pki.renew(clock, entropy)?;
        if !self.unsaved {
            return Ok(());
        }
        self.serving.send_replace(Tls::from_pki(&self.pki)?);
        self.update_clients()?;
        self.write_data_dir()?;
        if let Some(path) = &self.user_kubeconfig
            && !admin_kubeconfig::refresh(path, &self.pki.kubeconfig(Client::Admin, &self.url))?
        {
            tracing::warn!(path = %path.display(), "kubeconfig not renewed: it no longer has this cluster's user");
        }
        self.unsaved = false;
        tracing::info!("renewed certificates");
        Ok(())
    }

    fn update_clients(&self) -> Result<()> {
        for (identity, credential) in [
            (&self.kubelet_client, self.pki.kubelet_client()),
            (&self.front_proxy, self.pki.front_proxy_client()),
        ] {
            identity.replace(credential.certificate_pem().as_bytes(), credential.key_pem().as_bytes())?;
        }
        Ok(())
    }

    fn write_data_dir(&mut self) -> Result<()> {
        self.pki.save()?;
        let pki = &self.pki;
        pki.write_kubeconfigs(&self.url)?;
        if let Some((files, url)) = &self.agent {
            write_if_changed(&files.kubelet_kubeconfig, &pki.kubeconfig(Client::Node, url))?;
            write_if_changed(&files.proxy_kubeconfig, &pki.kubeconfig(Client::KubeProxy, url))?;
            write_if_changed(&files.serving_certificate, pki.kubelet_serving().certificate_pem())?;
            write_if_changed(&files.serving_key, &pki.kubelet_serving().key_pem())?;
            write_if_changed(&files.client_ca, pki.ca_certificate())?;
        }
        Ok(())
    }
}
