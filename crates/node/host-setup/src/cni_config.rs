//! The CNI configuration of Skiff's pod network: a bridge, IP addresses from the Node's pod CIDR, and host ports.
//! kube-proxy masquerades, because it knows all cluster CIDRs; `pod-network` routes to other nodes.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use api_machinery::value_ext::ValueExt;
use node_files::files;
use offload::PathExt;
use serde_json::{Value, json};

/// The pods' bridge.
pub const BRIDGE: &str = "skiff-pods";
/// Where another pod network installs its CNI configuration.
pub const STANDARD_CONFIG_DIR: &str = "/etc/cni/net.d";
/// Where another pod network installs its CNI plugins.
pub const STANDARD_PLUGINS_DIR: &str = "/opt/cni/bin";
/// The network's name, which plugins put into their rules and paths.
pub const NAME: &str = "skiff";
/// The version of the CNI specification that the configuration follows.
pub const CNI_VERSION: &str = "0.4.0";
/// The file name. Runtimes use the file that sorts first.
pub(crate) const FILE: &str = "10-skiff.conflist";
/// Parts of the names of files that come with container tools, and are not meant for a cluster.
const PACKAGED: [&str; 4] = ["crio", "podman", "nerdctl", "loopback"];

/// The CNI configuration. `pod_cidrs` has one CIDR per family; `addresses` is the IPAM data
/// directory; without `mtu` the kernel's default applies.
#[must_use]
pub fn render_cni_config(pod_cidrs: &[String], mtu: Option<u32>, addresses: &Path) -> String {
    let mut ranges = Vec::new();
    let mut routes = Vec::new();
    for cidr in pod_cidrs {
        let default_route = if cidr.contains(':') { "::/0" } else { "0.0.0.0/0" };
        ranges.push(json!([{"subnet": cidr.trim()}]));
        routes.push(json!({"dst": default_route}));
    }

    let mut config = json!({
        "cniVersion": CNI_VERSION,
        "name": NAME,
        "plugins": [
            {
                "type": "bridge",
                "bridge": BRIDGE,
                "isGateway": true,
                "ipMasq": false,
                "hairpinMode": true,
                "forceAddress": true,
                "ipam": {
                    "type": "host-local",
                    "dataDir": addresses,
                    "ranges": ranges,
                    "routes": routes,
                },
            },
            {"type": "portmap", "capabilities": {"portMappings": true}, "snat": true},
        ],
    });

    if let Some(mtu) = mtu {
        config["plugins"][0]["mtu"] = mtu.into();
    }
    format!("{config:#}\n")
}

/// Writes the configuration into the runtime's directory, unless it is unchanged. Plugins that were appended to it stay: without
/// a service mesh's plugin, new pods would bypass the mesh.
pub fn write(directory: &Path, pod_cidrs: &[String], mtu: Option<u32>, addresses: &Path) -> io::Result<()> {
    let path = directory.join(FILE);
    let present = read(directory);

    let mut config: Value = serde_json::from_str(&render_cni_config(pod_cidrs, mtu, addresses))?;
    let mut plugins = config.array_field("plugins").to_vec();
    plugins.extend(appended_plugins(&present).cloned());
    config["plugins"] = plugins.into();
    if config == present {
        return Ok(());
    }

    let text = format!("{config:#}\n");
    offload::fs::create_dir_all(directory)?;
    host::files::write_atomic(&path, text.as_bytes(), 0o600)
}

/// Skiff's configuration in a directory; null if it is missing or damaged.
fn read(directory: &Path) -> Value {
    let Ok(text) = offload::fs::read(directory.join(FILE)) else { return Value::Null };
    serde_json::from_slice(&text).unwrap_or_default()
}

fn appended_plugins(config: &Value) -> impl Iterator<Item = &Value> {
    const OWN_TYPES: [&str; 2] = ["bridge", "portmap"];
    let plugins = config.array_field("plugins");

    let mut appended = Vec::new();
    for (position, plugin) in plugins.iter().enumerate() {
        // What stands in the place of a missing plugin of Skiff's is that plugin, with a damaged type.
        let is_damaged =
            OWN_TYPES.get(position).is_some_and(|own| plugins.iter().all(|other| other["type"] != *own));
        if !is_damaged && !OWN_TYPES.contains(&plugin.str_field("type")) {
            appended.push(plugin);
        }
    }
    appended.into_iter()
}

/// Whether a directory is missing or configures no network. An add-on may have replaced Skiff's file with its own on purpose.
pub fn has_no_config(directory: &Path) -> bool {
    let is_config = |file: &PathBuf| {
        file.extension().is_some_and(|end| end == "conf" || end == "conflist" || end == "json")
    };
    files::list(directory).is_ok_and(|files| !files.iter().any(is_config))
}

/// Whether an add-on has put its own configuration beside Skiff's, or appended plugins to it.
pub fn is_extended(directory: &Path) -> bool {
    files::list(directory).is_ok_and(|files| files.len() > 1)
        || appended_plugins(&read(directory)).next().is_some()
}

/// The node's pod CIDRs in Skiff's CNI configuration in `directory`.
pub fn configured_subnets(directory: &Path) -> Vec<ipnet::IpNet> {
    let config = read(directory);
    let ranges = config["plugins"][0]["ipam"]["ranges"].array_or_empty().iter();
    ranges.filter_map(|range| range[0]["subnet"].as_str()?.parse().ok()).collect()
}

/// The path of the namespace that has a sandbox's end of its veth pair, from the JSON of its verbose status.
pub fn namespace_of_sandbox(details: &Value) -> anyhow::Result<String> {
    // A sandbox may have no process. That of a runtime with its own kernel, such as gVisor or Kata, need not be in that namespace.
    let namespaces = details["runtimeSpec"]["linux"]["namespaces"].array_or_empty();
    let named = namespaces.iter().find(|namespace| namespace["type"] == "network");
    if let Some(path) = named.and_then(|namespace| namespace["path"].as_str())
        && Path::new(path).is_present()
    {
        return Ok(path.to_owned());
    }

    let pid = details["pid"].as_u64().filter(|pid| *pid > 0);
    Ok(format!(
        "/proc/{}/ns/net",
        pid.context("the runtime names neither the sandbox's network namespace nor its process")?
    ))
}

/// Whether Skiff's network has given this address to a sandbox. `addresses` is the IPAM data directory.
pub fn is_allocated(ip: &str, addresses: &Path) -> bool {
    addresses.join(NAME).join(ip).is_present()
}

/// Whether Skiff's network gave a sandbox one of `ips` from a pod CIDR that the node no longer has. No other node routes to it.
/// `directory` has Skiff's CNI configuration, and `addresses` is the IPAM data directory.
pub fn has_outdated_address(ips: &[String], directory: &Path, addresses: &Path) -> bool {
    let cidrs = configured_subnets(directory);
    // Without a configuration there are no ranges: another pod network is in use.
    if cidrs.is_empty() {
        return false;
    }

    let is_outside = |ip: IpAddr| !cidrs.iter().any(|cidr| cidr.contains(&ip));
    ips.iter().any(|ip| ip.parse().is_ok_and(is_outside) && is_allocated(ip, addresses))
}

/// A file in a runtime's directory that would take precedence over Skiff's, or a user's file that Skiff's would displace.
pub fn conflicting_config(directory: &Path) -> io::Result<Option<PathBuf>> {
    let own = directory.join(FILE);
    let all = files::list(directory)?;
    let is_installed = all.contains(&own);

    Ok(all.into_iter().find(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_config = [".conf", ".conflist", ".json"].iter().any(|ending| name.ends_with(ending));
        let is_displaced = !is_installed && !PACKAGED.iter().any(|part| name.contains(part));
        is_config && (*path < own || is_displaced)
    }))
}

/// Removes the configuration from a runtime's directory, if it is a copy of the one in `own`.
pub fn uninstall(own: &Path, directory: &Path) -> io::Result<()> {
    if host::mount::bind_mounts::is_same_file(own, directory) {
        return Ok(());
    }

    match [own, directory].map(|directory| offload::fs::read(directory.join(FILE))) {
        [Ok(own), Ok(installed)] if own == installed => files::remove_file(&directory.join(FILE)),
        [Err(error), _] | [Ok(_), Err(error)] if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_own_plugin_with_a_damaged_type_is_not_kept_as_an_add_ons() {
        let config = json!({"plugins": [{"type": "bridge"}, {"type": "pnrtmap"}, {"type": "istio-cni"}]});
        assert_eq!(Vec::from_iter(appended_plugins(&config)), [&json!({"type": "istio-cni"})]);
    }

    #[test]
    fn a_dual_stack_pod_gets_an_address_and_a_default_route_in_each_family() {
        let text =
            render_cni_config(&["fd42::/64".into(), "10.42.7.0/24".into()], None, Path::new("/addresses"));
        let ipam = &serde_json::from_str::<serde_json::Value>(&text).expect("JSON")["plugins"][0]["ipam"];
        assert_eq!(ipam["ranges"], json!([[{"subnet": "fd42::/64"}], [{"subnet": "10.42.7.0/24"}]]));
        assert_eq!(ipam["routes"], json!([{"dst": "::/0"}, {"dst": "0.0.0.0/0"}]));
    }

    #[test]
    fn only_an_address_from_an_earlier_cidr_of_this_network_is_outdated() {
        let root = tempfile::tempdir().expect("a directory");
        let root = root.path();
        std::fs::create_dir(root.join(NAME)).expect("a directory");
        std::fs::write(root.join(NAME).join("10.42.1.2"), "sandbox").expect("an allocation");
        let is_outdated = |ip: &str| has_outdated_address(&[ip.to_owned()], root, root);
        assert!(!is_outdated("10.42.1.2"), "there is no configuration");
        write(root, &["fd42::/64".into(), "10.42.1.0/24".into()], None, root).expect("written");
        assert!(!is_outdated("10.42.1.2"));
        write(root, &["10.42.2.0/24".into()], None, root).expect("written");
        assert!(is_outdated("10.42.1.2") && !is_outdated("192.168.0.2"));
    }

    #[test]
    fn the_bridge_has_the_mtu_of_the_pod_network() {
        for (mtu, expected) in [(Some(1450), json!(1450)), (None, json!(null))] {
            let text = render_cni_config(&["10.42.7.0/24".into()], mtu, Path::new("/addresses"));
            let read: serde_json::Value = serde_json::from_str(&text).expect("JSON");
            assert_eq!(read["plugins"][0]["mtu"], expected);
            assert_eq!(read["plugins"][0]["ipam"]["ranges"][0][0]["subnet"], "10.42.7.0/24");
        }
    }
}
