//! Starts the kubelet, after TLS bootstrapping if it has `--bootstrap-kubeconfig`.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use api_client::Context;
use api_client::identity::Identity;
use api_client::options::BaseContext;
use instrumentation::Component;
use join::tls_bootstrap::bootstrap;
use kubelet::options::{KubeletConfiguration, KubeletFlags, node_name};
use tokio_util::sync::CancellationToken;

use crate::flags::policy_enforcement::standalone_gate;
use crate::process::tasks::drain;

/// Runs until shutdown. Containers keep running.
pub async fn run(flags: KubeletFlags, shutdown: CancellationToken) -> Result<()> {
    let file = flags.configuration()?;
    let Some((context, serving)) = connect(&flags, &file, &BaseContext::new(&shutdown)).await? else {
        return Ok(());
    };

    let mut config = with_external_hooks(flags.to_config(&file, serving)?);
    config.builtin.program = crate::agent::node_process::program_file()?;
    config.standard_paths = true;
    config.add_on_directories = data_dir::ownership::add_on_directories(&config.data_dir)?;

    installer::notify::set_ready();
    let outcome = kubelet::run(context.clone(), config).await.context("kubelet");
    shutdown.cancel();
    drain(&context).await;
    outcome
}

/// Adds what other crates provide: API defaulting and validation of static pods, and the NetworkPolicy gate.
fn with_external_hooks(mut config: kubelet::Config) -> kubelet::Config {
    config.normalize_pod = apiserver::normalize_pod;
    config.default_pod = apiserver::default_pod;
    config.validate_pod = apiserver::validate_pod;
    config.network_gate = Some(standalone_gate());
    config
}

/// The node's context, and its serving certificate if that is bootstrapped. `None` if shutdown comes first.
async fn connect(
    flags: &KubeletFlags,
    file: &KubeletConfiguration,
    base: &BaseContext,
) -> Result<Option<(Context, Option<Arc<Identity>>)>> {
    let Some(bootstrap_kubeconfig) = &flags.bootstrap_kubeconfig else {
        if file.server_tls_bootstrap || file.rotate_certificates == Some(true) {
            bail!("serverTLSBootstrap and rotateCertificates need --bootstrap-kubeconfig");
        }
        return Ok(Some((base.connect_as(Component::Kubelet, &flags.kubeconfig)?, None)));
    };

    let name = node_name(flags.hostname_override.as_deref())?;
    let Some(node) = bootstrap(bootstrap_kubeconfig, &flags.kubeconfig, &flags.cert_dir, &name, base).await?
    else {
        return Ok(None);
    };

    if file.rotate_certificates.unwrap_or(true) {
        node.start_client_rotation(base);
    }
    let serving = if file.server_tls_bootstrap {
        Some(node.start_serving_rotation(flags.addresses(), base)?)
    } else {
        None
    };
    Ok(Some((base.context(node.client), serving)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn static_pods_get_the_defaults_of_the_api() {
        let mut pod = serde_json::json!({"spec": {"containers": [{"resources": {"limits": {"cpu": "1"}}}]}});
        (super::with_external_hooks(kubelet::Config::new("n", "/d")).default_pod)(&mut pod);
        assert_eq!(pod["spec"]["containers"][0]["resources"]["requests"]["cpu"], "1");
    }
}
