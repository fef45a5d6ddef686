//! Starts kube-apiserver, with certificates that are reloaded when their files change.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_client::identity::Identity;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use apiserver::catalog::Catalog;
use apiserver::gate::{self, GateConfig};
use apiserver::options::KubeApiserverFlags;
use apiserver::proxy::kubelets::TlsKubelets;
use apiserver::{ApiServer, Dependencies, ProxyClient};
use clap::Args;
use datastore::DatastoreFlags;
use envtest::api_server::Environment;
use envtest::components::Components;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::server::local_storage;
use crate::tools::why::Explainer;

/// Flags of `skiff kube-apiserver`.
#[derive(Args)]
pub struct Flags {
    #[command(flatten)]
    pub server: KubeApiserverFlags,
    /// Run for a test suite; set by the script of `skiff envtest`
    #[arg(long, hide = true)]
    envtest: bool,
    #[command(flatten)]
    components: Components,
}

/// Runs until shutdown.
pub async fn run(mut flags: Flags, shutdown: CancellationToken) -> Result<()> {
    if !flags.envtest {
        return serve(flags.server, None, shutdown).await;
    }
    let environment = Environment::prepare(&mut flags.server).await?;
    environment.run(serve(flags.server, Some(flags.components), shutdown.clone()), &shutdown).await
}

async fn serve(
    flags: KubeApiserverFlags,
    components: Option<Components>,
    shutdown: CancellationToken,
) -> Result<()> {
    let clock = Clock::system();
    let entropy = Entropy::from_os();
    let [(_, serving_chain), _] = flags.serving_files();
    let (tls, authentication_updates) = flags.reloading_tls()?;

    let mut config = flags.config(host::network::primary_address())?;
    if let (Some(chain), Some(key)) = (&flags.proxy_client_cert_file, &flags.proxy_client_key_file) {
        let identity =
            Identity::from_files(chain, key).context("--proxy-client-cert-file, --proxy-client-key-file")?;
        config.proxy_client = Some(ProxyClient::from_resolver(identity));
    }
    config.authentication_updates = Some(authentication_updates);
    config.explain = Some(Arc::new(Explainer));
    config.memory_limit = host::memory::limit();
    let kubelets = Arc::new(kubelets(&flags)?);
    let Some(tokens) = shutdown.run_until_cancelled(flags.tokens(&entropy)).await else { return Ok(()) };
    let tokens = Arc::new(tokens?);
    let admission = flags.settings.admission(settings::time_zone::other_than_utc())?;
    let methods = flags.methods()?;

    let address = SocketAddr::new(flags.bind_address, flags.secure_port);
    let listener =
        transport::reservation::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;

    let ca = config.authentication.client_ca.clone();
    let store_flags = datastore_flags(&flags);
    let datastore = store_flags.open(flags.data_dir.as_deref(), &ca).await?;
    crate::server::stored_version::check(&*datastore.store()).await?;
    let store = backup::quota::LimitedStore::new(
        &datastore,
        datastore.api_store(&store_flags, &config, flags.data_dir.is_some()).await?,
    );

    let dependencies = Dependencies {
        store: store.store(),
        catalog: Catalog::built_in(),
        clock: clock.clone(),
        entropy: entropy.clone(),
        kubelets,
    };
    let gate = GateConfig { clock, entropy, tokens: tokens.clone(), limits: flags.settings.limits() };
    let gate = gate::gate_with(gate, methods, admission);
    let server = ApiServer::start(config, dependencies, gate).await?;
    crate::server::stored_version::record(&*datastore.store()).await;
    store
        .enforce(backup::quota::from_environment()?, host::memory::limit(), flags.data_dir.as_deref())
        .await?;

    let tasks = TaskTracker::new();
    if let Some(components) = components {
        if components.nodes > 0 {
            local_storage::ensure_class(&server.client(apiserver::loopback::identity())).await?;
        }
        components.start(&server, &serving_chain, &tasks, &shutdown).await?;
    }

    tracing::info!(%address, "the API server is ready");
    tokio::select! {
        () = apiserver::serve::listen_reloading(server.clone(), listener, move || tls.get(), shutdown) => {}
        () = tokens.follow_signer() => {}
        () = datastore.follow_authorities(flags.client_ca_file.as_deref(), &ca) => {}
    }

    tasks.close();
    tasks.wait().await;
    server.stop().await;
    datastore.close().await
}

fn kubelets(flags: &KubeApiserverFlags) -> Result<TlsKubelets> {
    let kubelets = flags.kubelets(api_client::connect::any_certificate()?)?;
    let (Some(chain), Some(key)) = (&flags.kubelet_client_certificate, &flags.kubelet_client_key) else {
        return Ok(kubelets);
    };
    let identity = Identity::from_files(chain, key).context("--kubelet-client-certificate")?;
    Ok(kubelets.with_certificate_resolver(identity))
}

fn datastore_flags(flags: &KubeApiserverFlags) -> DatastoreFlags {
    DatastoreFlags {
        datastore_endpoint: flags.etcd_servers.clone(),
        datastore_cafile: flags.etcd_cafile.clone(),
        datastore_certfile: flags.etcd_certfile.clone(),
        datastore_keyfile: flags.etcd_keyfile.clone(),
        datastore_username: flags.etcd_username.clone(),
        datastore_password_file: flags.etcd_password_file.clone(),
        datastore_prefix: flags.settings.etcd_prefix.clone(),
        adopt: flags.adopt_etcd,
        origin: datastore::Origin::KubeApiserver,
        stale_reads_without_quorum: flags.stale_reads_without_quorum,
    }
}
