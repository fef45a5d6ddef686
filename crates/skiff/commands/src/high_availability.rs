//! Passes a server's flags to `managed_etcd`, and completes them with the settings of the cluster that it joined.

use std::sync::Arc;

use addons::options::OptionalAddon;
use anyhow::Result;
use apiserver::join::JoinHandler;
use managed_etcd::{HighAvailability, LocalServer};
use settings::cluster::ClusterSettings;

use crate::flags::ServerFlags;

/// Returns the API server's handler for joins.
pub fn configure(ha: &mut HighAvailability, flags: &mut ServerFlags) -> Result<Arc<dyn JoinHandler>> {
    let data_dir = flags.node.data_dir.clone();
    flags.node = ClusterSettings::adopt(&flags.node, ha.cluster_settings().clone())?;
    flags.node.data_dir = data_dir;
    let mut settings = ClusterSettings::of(&flags.node, &flags.node.addressing).all();
    let disabled = settings::packaged::COMPONENTS.into_iter().filter(|name| flags.packaged.is_disabled(name));
    let ports = &flags.serving.service_node_port_range;
    let is_encrypted = flags
        .components
        .kube_apiserver_arg
        .iter()
        .any(|argument| argument.contains("encryption-provider-config"));
    let server_settings = [
        (
            "control-plane-endpoint",
            flags.control_plane_endpoint.iter().map(|endpoint| &*endpoint.url).collect(),
        ),
        ("control-plane-vip", flags.serving.vip_endpoint().map(|vip| vip.to_string()).unwrap_or_default()),
        ("disable", disabled.collect::<Vec<_>>().join(",")),
        ("disable-network-policy", flags.node.network_policy.disable_network_policy.to_string()),
        ("egress-selector-mode", format!("{:?}", flags.egress_selector_mode).to_lowercase()),
        (
            "enable",
            if flags.addons.enable.contains(&OptionalAddon::Traefik) { "traefik" } else { "" }.to_owned(),
        ),
        ("kube-apiserver-arg=encryption-provider-config", if is_encrypted { "set" } else { "" }.to_owned()),
        ("load-balancer-pool", flags.load_balancer_pool.join(",")),
        ("service-node-port-range", format!("{}-{}", ports.start(), ports.end())),
    ];
    // Unlike the settings above, these are not adopted from the cluster. They are only compared when a server joins.
    settings.extend(server_settings.map(|(name, value)| (name.to_owned(), value)));
    let name = flags.node.name()?;
    let address = flags.node.address();
    Ok(ha.configure(
        LocalServer { name, address, has_node: !flags.disable_agent, settings },
        &mut flags.datastore,
    ))
}
