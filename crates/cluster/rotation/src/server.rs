//! The server's task: renews certificates, serves the commands' requests, and follows the other servers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use apiserver::ApiServer;
use data_dir::layout::{CA, ENCRYPTION_KEYS};
use pki::{Pki, Stage};
use store::{Store, StoreError};
use tokio::time::Instant;

use crate::certificates::ServerCertificates;
use crate::peers::{Peers, ServerIdentity};
use crate::request::{self, Action, Blocker, Response};
use crate::safety::Cluster;
use crate::steps::{self, KeyFiles, KeyKind, Step};

/// How often the server looks for a request, and for a step that another server has taken.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const AGENT_FILES_INTERVAL: Duration = Duration::from_secs(30);
/// The interval for [`ACTIVE_PERIOD`] after either was found, since the next step usually follows.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(100);
const ACTIVE_PERIOD: Duration = Duration::from_secs(20);
/// The server's agent uses its new certificates within this time. The old CA must not be dropped earlier.
const AGENT_RELOAD_TIME: Duration = Duration::from_secs(1);

/// Called with the server's certificates whenever they were loaded again.
pub type ReloadHook = Box<dyn Fn(&Pki) -> Result<()> + Send + Sync>;

/// What the task needs besides the certificates.
struct Dependencies {
    context: Context,
    store: Arc<dyn Store>,
    server: Arc<ApiServer>,
    on_reload: ReloadHook,
}

struct Rotator {
    certificates: ServerCertificates,
    dependencies: Dependencies,
    data_dir: PathBuf,
    own: ServerIdentity,
    /// The key files that are in effect.
    applied: KeyFiles,
    peers: Option<Peers>,
    active_until: Instant,
    agent_files_checked: Instant,
}

/// Runs until shutdown. What fails is logged and repeated. The client of `context` has all permissions, and `store` is the
/// datastore below any EncryptionConfiguration.
pub async fn run(
    certificates: ServerCertificates,
    context: Context,
    store: Arc<dyn Store>,
    server: Arc<ApiServer>,
    on_reload: ReloadHook,
) -> Result<()> {
    let dependencies = Dependencies { context, store, server: server.clone(), on_reload };
    let settings = &certificates.settings;
    let config = server.config();
    let own = ServerIdentity {
        name: settings.names.node_name.clone(),
        address: (config.advertise_address, config.port).into(),
        has_node: settings.agent_url.is_some(),
    };

    let data_dir = settings.data_dir.clone();
    let shutdown = dependencies.context.shutdown.clone();
    let rotator = Rotator {
        applied: steps::read_key_files(&data_dir)?,
        peers: config.shared_store.then(|| Peers::new(dependencies.store.clone(), own.clone())),
        active_until: Instant::now(),
        agent_files_checked: Instant::now(),
        certificates,
        dependencies,
        data_dir,
        own,
    };

    shutdown.run_until_cancelled(Box::pin(rotator.run())).await;
    Ok(())
}

fn is_store_down(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StoreError::Unavailable(_) | StoreError::OutcomeUnknown(_)))
}

fn describe_files(files: &KeyFiles) -> String {
    let mut descriptions = Vec::new();
    for (name, file) in files {
        let stage = steps::stage_name(file.stage);
        descriptions.push(format!("{name} ({stage}, generation {})", file.generation));
    }
    descriptions.join(", ")
}

impl Rotator {
    async fn run(mut self) {
        let mut last_error = None;
        loop {
            self.certificates.renew_if_due();
            let followed = self.follow_peers().await;
            let served = self.serve_request().await;
            let mended = self.mend_agent_files();

            let error = match followed.and(served).and(mended) {
                // The API server reports an etcd that is down.
                Err(error) if !is_store_down(&error) => Some(format!("{error:#}")),
                _ => None,
            };
            if error.is_some() && error != last_error {
                tracing::error!(error, "failed to follow the rotation of keys; retrying");
            }
            last_error = error;

            let interval = if Instant::now() < self.active_until { ACTIVE_INTERVAL } else { IDLE_INTERVAL };
            tokio::time::sleep(interval.min(self.certificates.check_interval())).await;
        }
    }

    /// An agent that restarts cannot wait for its server's next start.
    fn mend_agent_files(&mut self) -> Result<()> {
        if self.agent_files_checked.elapsed() < AGENT_FILES_INTERVAL {
            return Ok(());
        }
        self.agent_files_checked = Instant::now();
        self.certificates.write_agent_files()
    }

    async fn follow_peers(&mut self) -> Result<()> {
        let Some(peers) = &mut self.peers else { return Ok(()) };
        let newer = peers.exchange(&self.applied).await?;
        if !newer.is_empty() {
            self.install(&newer).await?;
            self.active_until = Instant::now() + ACTIVE_PERIOD;
            tracing::info!(files = describe_files(&newer), "applied another server's step of a rotation");
        }
        self.report().await
    }

    async fn report(&mut self) -> Result<()> {
        match &mut self.peers {
            Some(peers) => peers.report(&self.applied).await,
            None => Ok(()),
        }
    }

    /// A key is durable before it is used.
    async fn install(&mut self, files: &KeyFiles) -> Result<()> {
        steps::write_key_files(&self.data_dir, files)?;
        self.reload().await?;
        if files.get(CA).is_some_and(|file| file.stage == Stage::Switched) {
            tokio::time::sleep(AGENT_RELOAD_TIME).await;
        }
        Ok(())
    }

    /// Puts the files on disk into effect.
    async fn reload(&mut self) -> Result<()> {
        // Fails if a key is missing, which loading would create anew.
        let files = steps::read_key_files(&self.data_dir)?;
        self.dependencies.store.set_keys(&steps::encryption_keys(&files[ENCRYPTION_KEYS])?).await?;
        self.certificates.reload()?;
        (self.dependencies.on_reload)(&self.certificates.pki)?;
        self.applied = files;
        Ok(())
    }

    async fn serve_request(&mut self) -> Result<()> {
        // A frequent poll runs into every stall of the disk. Blocking in place would move the async worker to a new thread
        // and heap each time.
        let data_dir = self.data_dir.clone();
        let clock = self.dependencies.context.clock.clone();
        let request = small_code::spawn_blocking(move || request::take(&data_dir, &clock)).await??;
        let Some(request) = request else { return Ok(()) };

        let outcome = match request.action {
            Action::Status(kind) => {
                self.blockers(kind, Step::after(kind.main_file(&self.applied).stage)).await
            }
            Action::Reload => self.reload().await.map(|()| Vec::new()),
            Action::Advance { kind, step, force } => self.advance(kind, step, force).await,
        };
        self.active_until = Instant::now() + ACTIVE_PERIOD;

        let response = Response {
            id: request.id,
            error: outcome.as_ref().err().map(|error| format!("{error:#}")),
            blockers: outcome.unwrap_or_default(),
            has_providers: self.dependencies.server.config().encryption.is_some(),
        };
        request::respond(&self.data_dir, &response)
    }

    async fn blockers(&self, kind: KeyKind, step: Step) -> Result<Vec<Blocker>> {
        let servers = match &self.peers {
            Some(peers) => peers.list_servers().await?,
            None => Vec::new(),
        };

        let Context { client, clock, .. } = &self.dependencies.context;
        let cluster = Cluster {
            client,
            certificates: &self.certificates,
            files: &self.applied,
            own: &self.own,
            servers,
            now: clock.now(),
        };
        cluster.blockers(kind, step).await
    }

    /// Takes a step if it is safe or forced, and returns the objections.
    async fn advance(&mut self, kind: KeyKind, step: Step, force: bool) -> Result<Vec<Blocker>> {
        // An earlier attempt may have written its files and then failed.
        if steps::read_key_files(&self.data_dir)? != self.applied {
            self.reload().await?;
        }
        self.follow_peers().await?;
        if !step.is_pending(kind, &self.applied)? {
            return Ok(Vec::new());
        }

        let blockers = match self.blockers(kind, step).await {
            Err(error) if force => vec![Blocker { message: format!("{error:#}"), is_transient: false }],
            found => found?,
        };
        if !blockers.is_empty() {
            if !force {
                return Ok(blockers);
            }
            if let Some(peers) = &self.peers {
                peers.forget_lagging(kind, &self.applied).await?;
            }
        }

        if kind == KeyKind::Encryption && step == Step::Finish {
            let rewritten = self.dependencies.store.reencrypt().await;
            rewritten.context("cannot encrypt the stored data again, so the old key is kept")?;
            // That has given the published files new revisions.
            self.follow_peers().await?;
            if !step.is_pending(kind, &self.applied)? {
                return Ok(Vec::new());
            }
        }

        let Context { clock, entropy, .. } = &self.dependencies.context;
        let changed = steps::advance(kind, step, &self.applied, clock.now(), entropy)?;
        if let Some(peers) = &mut self.peers {
            peers.publish(&changed).await?;
        }
        self.install(&changed).await?;

        tracing::info!(key = kind.noun(), step = step.name(), force, "completed a step of a rotation");
        self.report().await?;
        Ok(blockers)
    }
}
