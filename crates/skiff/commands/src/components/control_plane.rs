//! Starts kube-scheduler, kube-controller-manager and cloud-controller-manager.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};
use api_client::Context;
use api_client::health::HealthError;
use api_client::kubeconfig::Kubeconfig;
use api_client::options::{BaseContext, LeaderElection, SecureServing, run_as_leader};
use api_client::service_account::ServiceAccountClients;
use cloud::options::CloudControllerManagerFlags;
use controllers::options::KubeControllerManagerFlags;
use instrumentation::Component;
use scheduler::options::KubeSchedulerFlags;
use tokio_util::sync::CancellationToken;

use crate::process::tasks::holder_identity;

/// Runs until shutdown, or until the Lease is lost.
pub async fn kube_scheduler(flags: KubeSchedulerFlags, shutdown: CancellationToken) -> Result<()> {
    let file = flags.settings.read_config_file()?;
    let kubeconfig = file.client_connection.kubeconfig.as_ref().or(flags.kubeconfig.as_ref());
    let kubeconfig =
        kubeconfig.context("--config: clientConnection.kubeconfig: required without --kubeconfig")?;
    let context = BaseContext::new(&shutdown).connect_as(Component::Scheduler, kubeconfig)?;

    let election = file.election(flags.election)?;
    let settings = flags.settings.apply(file.settings().context("--config")?);
    let run = |context| scheduler::run(context, settings);
    serve_and_lead(&context, scheduler::options::NAME, &flags.serving, flags.secure_port, &election, run)
        .await
}

/// Runs until shutdown, or until the Lease is lost.
pub async fn kube_controller_manager(
    flags: KubeControllerManagerFlags,
    shutdown: CancellationToken,
) -> Result<()> {
    let context = BaseContext::new(&shutdown).connect_as(Component::ControllerManager, &flags.kubeconfig)?;
    let mut config = flags.config()?;

    let kubeconfig = Kubeconfig::read(&flags.kubeconfig).context("--kubeconfig")?.endpoint;
    let server: http::Uri = kubeconfig.server.parse().context("--kubeconfig")?;
    config.api_servers.names.extend(server.host().map(str::to_owned));
    config.api_servers.url = Some(kubeconfig.server);
    config.api_servers.ca = Some(kubeconfig.authority);

    if flags.settings.use_service_account_credentials {
        let accounts =
            ServiceAccountClients::new(context.client.clone(), &flags.kubeconfig).context("--kubeconfig")?;
        config.accounts = Some(accounts);
    }

    let run = |context| controllers::run(context, config);
    serve_and_lead(
        &context,
        controllers::options::NAME,
        &flags.serving,
        flags.secure_port,
        &flags.election,
        run,
    )
    .await
}

/// Runs until shutdown, or until the Lease is lost.
pub async fn cloud_controller_manager(
    flags: CloudControllerManagerFlags,
    shutdown: CancellationToken,
) -> Result<()> {
    let context =
        BaseContext::new(&shutdown).connect_as(Component::CloudControllerManager, &flags.kubeconfig)?;
    let config = flags.config(&context).await?;
    let run = |context| cloud::run(context, config);
    serve_and_lead(&context, cloud::options::NAME, &flags.serving, flags.secure_port, &flags.election, run)
        .await
}

/// Serves health and metrics, and runs the component once it is the leader.
async fn serve_and_lead<F: Future<Output = ()>>(
    context: &Context,
    name: &'static str,
    serving: &SecureServing,
    port: u16,
    election: &LeaderElection,
    component: impl FnOnce(Context) -> F,
) -> Result<()> {
    let leading = Arc::new(AtomicBool::new(false));
    match serving.start(port, context, name, leading.clone()).await {
        Err(error) if is_held_by_server(&error) => tracing::warn!(
            port,
            "health checks and metrics are not served: the port is in use on 127.0.0.1, probably by `skiff server`; \
             set another --secure-port"
        ),
        outcome => outcome?,
    }

    run_as_leader(election, context, name, holder_identity(context)?, |context| {
        leading.store(true, Ordering::Relaxed);
        component(context)
    })
    .await
}

/// Whether listening on all addresses failed because the port is taken on 127.0.0.1 alone, as `skiff server` takes it. That must
/// not keep a further scheduler or manager from running.
fn is_held_by_server(error: &anyhow::Error) -> bool {
    let Some(HealthError::Listen { address, .. }) = error.downcast_ref() else { return false };
    let is_free = |ip: Ipv4Addr| transport::reservation::check_free((ip, address.port()).into()).is_ok();
    address.ip().is_unspecified() && !is_free(Ipv4Addr::LOCALHOST) && is_free(Ipv4Addr::new(127, 0, 0, 2))
}
