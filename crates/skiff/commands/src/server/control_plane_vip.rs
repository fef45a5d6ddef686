//! Passes `--control-plane-vip` to the announcer.

use anyhow::{Context as _, Result};
use api_client::Context;
use kube_proxy::announcer::vip;
use settings::cluster::ClusterSettings;

use crate::flags::ServerFlags;

/// The validated flag, if it is set.
pub fn config(flags: &ServerFlags) -> Result<Option<vip::Config>> {
    let Some(vip) = flags.serving.control_plane_vip else { return Ok(None) };
    flags.serving.check_vip(&flags.node.addressing)?;

    // Once the address has worked, a link that comes late must not keep the API down. The announcer waits for it.
    let config = vip::Config { vip, node_address: flags.node.address() };
    if ClusterSettings::stored(&flags.node.data_dir).vip() != flags.serving.vip_endpoint() {
        config.check_host()?;
    }
    Ok(Some(config))
}

/// Takes part in the election for the address, if there is one, until shutdown.
pub async fn run(config: Option<vip::Config>, port: u16, context: Context) -> Result<()> {
    let Some(config) = config else {
        context.shutdown.cancelled().await;
        return Ok(());
    };

    // The API server's own reservation covers only the node's addresses.
    let _reserved = transport::reservation::reserve((config.vip, port).into())
        .context("cannot reserve --control-plane-vip")?;
    vip::run(config, context.client, context.shutdown).await;
    Ok(())
}
