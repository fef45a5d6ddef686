//! Passes a server's flags to `managed_etcd`.

use std::sync::Arc;

use addons::options::OptionalAddon;
use anyhow::Result;
use apiserver::join::JoinHandler;
use managed_etcd::{HighAvailability, LocalServer};
use settings::cluster::ClusterSettings;

use crate::flags::ServerFlags;

/// Returns the API server's handler for joins.
pub fn configure(ha: &mut HighAvailability, flags: &mut ServerFlags) -> Result<Arc<dyn JoinHandler>> {
    let mut settings = ClusterSettings::of(&flags.node, &flags.node.addressing).all();
    for (name, value) in compared_settings(flags) {
        settings.insert(name.to_owned(), value);
    }

    let server = LocalServer {
        name: flags.node.name()?,
        address: flags.node.address(),
        has_node: !flags.disable_agent,
        settings,
        passphrase: Some(Arc::new(flags.installation()?)),
    };
    Ok(ha.configure(server, &mut flags.datastore))
}

/// The settings that are not adopted from the cluster, but must be the same on a server that joins.
fn compared_settings(flags: &ServerFlags) -> [(&'static str, String); 9] {
    let endpoint = flags.control_plane_endpoint.as_ref().map(|endpoint| endpoint.url.clone());
    let vip = flags.serving.vip_endpoint().map(|vip| vip.to_string());
    let ports = &flags.serving.service_node_port_range;

    let mut disabled = settings::packaged::COMPONENTS.to_vec();
    disabled.retain(|name| flags.packaged.is_disabled(name));
    let enabled = if flags.addons.enable.contains(&OptionalAddon::Traefik) { "traefik" } else { "" };

    let arguments = &flags.components.kube_apiserver_arg;
    let is_encrypted = arguments.iter().any(|argument| argument.contains("encryption-provider-config"));
    [
        ("control-plane-endpoint", endpoint.unwrap_or_default()),
        ("control-plane-vip", vip.unwrap_or_default()),
        ("disable", disabled.join(",")),
        ("disable-network-policy", flags.node.network_policy.disable_network_policy.to_string()),
        ("egress-selector-mode", format!("{:?}", flags.egress_selector_mode).to_lowercase()),
        ("enable", enabled.to_owned()),
        ("kube-apiserver-arg=encryption-provider-config", if is_encrypted { "set" } else { "" }.to_owned()),
        ("load-balancer-pool", flags.load_balancer_pool.join(",")),
        ("service-node-port-range", format!("{}-{}", ports.start(), ports.end())),
    ]
}
