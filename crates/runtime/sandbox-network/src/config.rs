//! Finds and reads the CNI configuration, and recognises Skiff's own.

use std::io::Read;
use std::path::{Path, PathBuf};

use api_machinery::value_ext::ValueExt;
use host::network::ip_family::IpFamily;
use ipnet::IpNet;
use offload::fs::File;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::{Error, if_present};

pub(crate) const MAX_CONFIG_BYTES: u64 = 1 << 20;
const OWN_NETWORK: &str = "skiff";
/// bridge and portmap.
const OWN_PLUGIN_COUNT: usize = 2;
const ETHERNET_MTU: u32 = 1500;

/// A network configuration list of the CNI specification.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConfigList {
    pub name: String,
    #[serde(default)]
    pub cni_version: String,
    #[serde(default)]
    pub plugins: Vec<Value>,
}

/// What varies in Skiff's own configuration.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct BridgeConfig {
    pub bridge: String,
    pub mtu: u32,
    /// At most one of each family; never empty.
    pub subnets: Vec<IpNet>,
    /// The directory of allocated addresses.
    pub allocations: PathBuf,
}

impl ConfigList {
    /// Reads the file that sorts first. If that is invalid, no later one takes its place.
    pub fn load(directory: &Path) -> Result<Self, Error> {
        offload::in_place(|| Self::read(directory))
    }

    fn read(directory: &Path) -> Result<Self, Error> {
        let paths = list_files(directory, &["conf", "conflist", "json"])?;
        let path = paths.first().ok_or_else(|| Error::NoConfig(directory.to_owned()))?;
        let invalid = |reason| Error::InvalidConfig(path.clone(), reason);

        let document = read_json(path)?;
        let mut list = Self::deserialize(&document).map_err(Error::malformed(path))?;
        if !is_valid_name(&list.name) {
            return Err(invalid("the name must consist of letters, digits, '_', '.' and '-'"));
        }
        list.select_version(document.array_field("cniVersions"));

        if path.extension().is_some_and(|extension| extension != "conflist") {
            list.plugins = vec![document];
        } else if document["loadOnlyInlinedPlugins"] != true {
            // Since CNI 1.1, a directory with the network's name may add plugins to the chain.
            for path in list_files(&directory.join(&list.name), &["conf"])? {
                list.plugins.push(read_json(&path)?);
            }
        }

        if list.plugins.is_empty() {
            return Err(invalid("it has no plugins"));
        }
        if !list.plugins.iter().all(|plugin| is_valid_name(plugin.str_field("type"))) {
            return Err(invalid("every plugin needs a type, which is the file name of a program"));
        }
        Ok(list)
    }

    /// Takes the latest known version among those that the configuration supports.
    fn select_version(&mut self, also_supported: &[Value]) {
        let mut known = ["1.1.0", "1.0.0", "0.4.0", "0.3.1", "0.3.0", "0.2.0", "0.1.0"].into_iter();
        let is_supported = |version: &&str| {
            self.cni_version == *version || also_supported.iter().any(|other| other == version)
        };
        if let Some(version) = known.find(is_supported) {
            self.cni_version = version.to_owned();
        }
    }

    /// The plugins that an add-on, such as a service mesh, has appended to Skiff's own configuration.
    pub fn appended_plugins(&self) -> Self {
        Self { plugins: self.plugins.iter().skip(OWN_PLUGIN_COUNT).cloned().collect(), ..self.clone() }
    }

    /// `None` unless this begins with exactly what the kubelet writes, so that no setting is ever ignored.
    pub fn as_own_network(&self) -> Option<BridgeConfig> {
        if self.name != OWN_NETWORK {
            return None;
        }
        let plugin = self.plugins.first()?;
        let bridge = plugin["bridge"].as_str().filter(|name| is_valid_name(name))?;
        let data_dir = plugin["ipam"]["dataDir"].as_str()?;

        let mut subnets: Vec<IpNet> = Vec::new();
        let mut ranges = Vec::new();
        let mut routes = Vec::new();
        for range in plugin.array_at("/ipam/ranges") {
            let cidr = range.str_at("/0/subnet");
            let subnet = host::network::parse_cidr(cidr)?.trunc();
            let family = IpFamily::of(subnet.addr());
            if subnets.iter().any(|earlier| IpFamily::of(earlier.addr()) == family) {
                return None;
            }
            subnets.push(subnet);
            ranges.push(json!([{"subnet": cidr}]));
            routes.push(json!({"dst": family.select("0.0.0.0/0", "::/0")}));
        }

        let mut expected = json!({
            "type": "bridge",
            "bridge": bridge,
            "isGateway": true,
            "ipMasq": false,
            "hairpinMode": true,
            "forceAddress": true,
            "ipam": {"type": "host-local", "dataDir": data_dir, "ranges": ranges, "routes": routes},
        });
        let mtu = plugin["mtu"].as_u64().and_then(|mtu| u32::try_from(mtu).ok());
        if let Some(mtu) = mtu {
            expected["mtu"] = mtu.into();
        }

        if subnets.is_empty() || !self.plugins.starts_with(&[expected, own_portmap()]) {
            return None;
        }
        Some(BridgeConfig {
            bridge: bridge.to_owned(),
            mtu: mtu.unwrap_or(ETHERNET_MTU),
            subnets,
            allocations: Path::new(data_dir).join(OWN_NETWORK),
        })
    }
}

impl BridgeConfig {
    /// Reads what a caller sends to the bridge plugin. `None` unless it is Skiff's own configuration.
    pub fn from_request(request: &Value) -> Option<Self> {
        let mut plugin = request.as_object()?.clone();
        plugin.retain(|key, _| !["args", "cniVersion", "name", "runtimeConfig"].contains(&key.as_str()));

        let name = request.str_field("name").to_owned();
        ConfigList { name, cni_version: String::new(), plugins: vec![plugin.into(), own_portmap()] }
            .as_own_network()
    }
}

fn own_portmap() -> Value {
    json!({"type": "portmap", "capabilities": {"portMappings": true}, "snat": true})
}

pub(crate) fn is_valid_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// The files with one of these extensions, sorted.
fn list_files(directory: &Path, extensions: &[&str]) -> Result<Vec<PathBuf>, Error> {
    let failed = Error::file(directory);
    let Some(opened) = if_present(File::open(directory)).map_err(failed)? else { return Ok(Vec::new()) };
    let mut names = host::files::list_names(&opened).map_err(failed)?;
    names.retain(|name| name.rsplit_once('.').is_some_and(|(_, extension)| extensions.contains(&extension)));
    Ok(names.iter().map(|name| directory.join(name)).collect())
}

fn read_json(path: &Path) -> Result<Value, Error> {
    let file = File::open(path).map_err(Error::file(path))?;
    let mut text = Vec::new();
    file.take(MAX_CONFIG_BYTES + 1).read_to_end(&mut text).map_err(Error::file(path))?;
    if text.len() as u64 > MAX_CONFIG_BYTES {
        return Err(Error::InvalidConfig(path.to_owned(), "it is larger than 1 MiB"));
    }
    serde_json::from_slice(&text).map_err(Error::malformed(path))
}
