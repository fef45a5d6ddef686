//! What kind's and k3d's files have in common. A translation takes each field that it uses out of the document, so
//! whatever is left is reported as having no effect, including fields that those tools add later.

use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::{ConfigFile, extend_ports, merge_arguments};
use crate::layout::NodeArgument;
use crate::layout::mappings::{PublishedPort, Volume};
use crate::owner::{sudo, user_namespace};

/// Added to a port that only root may listen on, which turns 80 into 8080 and 443 into 8443.
const UNPRIVILEGED_OFFSET: u16 = 8000;
/// What every node has of this machine without a volume.
const INHERITED: [&str; 2] = ["/dev", "/sys"];
const REGISTRY_HINT: &str = "use --registry, or a registries.yaml for mirrors";
/// Advice for a field without effect, by the end of its path.
const HINTS: [(&str, &str); 8] = [
    ("image", "nodes run this version of Skiff"),
    ("containerdConfigPatches", REGISTRY_HINT),
    ("use", REGISTRY_HINT),
    ("ipFamily", "local clusters have only IPv4"),
    ("env", "nodes get the environment of `skiff cluster create` and `start`"),
    ("files", "use --volume, or `kubectl apply` for manifests"),
    ("network", "nodes are in no Docker network"),
    ("updateDefaultKubeconfig", "use --no-context"),
];

/// A part of a document. An absent one is null.
pub struct Field {
    pub path: String,
    pub value: Value,
}

impl Field {
    fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Takes out the field at a path with dots.
    pub fn take(&mut self, path: &str) -> Field {
        let found = path.split('.').try_fold(&mut self.value, |value, key| value.get_mut(key));
        let value = found.map(Value::take).unwrap_or_default();
        Field { path: self.path_of(path), value }
    }

    /// Takes out a field if it asks for what Skiff does anyway.
    pub fn accept(&mut self, path: &str, expected: impl Into<Value>) {
        if path.split('.').fold(&self.value, |value, key| &value[key]) == &expected.into() {
            self.take(path);
        }
    }

    /// Any scalar; `None` if it is empty.
    pub fn text(&self) -> Result<Option<String>> {
        match &self.value {
            Value::Null => Ok(None),
            Value::String(text) if text.trim().is_empty() => Ok(None),
            Value::String(text) => Ok(Some(text.trim().to_owned())),
            Value::Array(_) | Value::Object(_) => bail!("{} must be a single value", self.path),
            scalar => Ok(Some(scalar.to_string())),
        }
    }

    pub fn required_text(&self) -> Result<String> {
        self.text()?.with_context(|| format!("{} is missing", self.path))
    }

    pub fn parse<T: FromStr>(&self) -> Result<Option<T>> {
        let Some(text) = self.text()? else { return Ok(None) };
        let Ok(parsed) = text.parse() else { bail!("{} cannot be {text:?}", self.path) };
        Ok(Some(parsed))
    }

    pub fn items(self) -> Result<Vec<Field>> {
        let items = match self.value {
            Value::Null => Vec::new(),
            Value::Array(items) => items,
            _ => bail!("{} must be a list", self.path),
        };
        Ok(items
            .into_iter()
            .enumerate()
            .map(|(index, value)| Field { path: format!("{}[{index}]", self.path), value })
            .collect())
    }

    /// `NAME=VALUE` for each entry of a map, or of a list of names and values as in kubeadm's v1beta4.
    pub fn assignments(self) -> Result<Vec<String>> {
        let mut all = Vec::new();
        if let Value::Object(map) = &self.value {
            for (name, value) in map {
                let value = Field { path: self.path_of(name), value: value.clone() };
                all.push(format!("{name}={}", value.text()?.unwrap_or_default()));
            }
            return Ok(all);
        }

        let message = format!("{} must be a map", self.path);
        for mut item in self.items().ok().context(message)? {
            let name = item.take("name").required_text()?;
            all.push(format!("{name}={}", item.take("value").text()?.unwrap_or_default()));
        }
        Ok(all)
    }
}

impl ConfigFile {
    /// Warns of each field that is left. It never shows values, which may be passwords.
    pub(super) fn report_unused(&mut self, field: Field) {
        match &field.value {
            Value::Null => {}
            Value::Array(items) if items.is_empty() => {}
            Value::Object(map) => {
                for (key, value) in map {
                    self.report_unused(Field { path: field.path_of(key), value: value.clone() });
                }
            }
            _ => {
                let hint =
                    HINTS.iter().find(|(name, _)| format!(".{}", field.path).ends_with(&format!(".{name}")));
                let hint = hint.map(|(_, hint)| format!(": {hint}")).unwrap_or_default();
                self.warnings.push(format!("{} has no effect{hint}", field.path));
            }
        }
    }

    pub(super) fn set_size(&mut self, nodes: usize, mut servers: usize) {
        if servers > 0 && servers.is_multiple_of(2) {
            self.warnings
                .push(format!("node-{servers} runs no control plane: the number of servers must be odd"));
            servers -= 1;
        }
        self.settings.nodes = Some(nodes);
        self.settings.servers = Some(servers);
    }

    pub(super) fn add_port(&mut self, path: &str, text: &str, node: Option<usize>) -> Result<()> {
        let mut ports = PublishedPort::parse(text).context(path.to_owned())?;
        for port in &mut ports {
            port.node = node;
        }
        extend_ports(&mut self.ports, ports)
    }

    /// Moves the ports below `lowest` to ones that the file leaves free. Docker's daemon is root, so such files commonly have port 80.
    pub(super) fn replace_privileged_ports(&mut self, lowest: i64) {
        for index in 0..self.ports.len() {
            let port = &self.ports[index];
            let wanted = port.listen.port();
            if i64::from(wanted) >= lowest {
                continue;
            }

            let is_free = |number: &u16| {
                !self
                    .ports
                    .iter()
                    .any(|other| other.listen.port() == *number && other.shares_address_with(port))
            };
            let Some(substitute) = (wanted.saturating_add(UNPRIVILEGED_OFFSET)..=u16::MAX).find(is_free)
            else {
                continue;
            };

            self.ports[index].listen.set_port(substitute);
            self.warnings.push(format!(
                "using port {substitute}, since only root may listen on {wanted}; \
                 `sudo sysctl net.ipv4.ip_unprivileged_port_start={wanted}` would allow it"
            ));
        }
    }

    /// As in both tools, a relative path starts at the working directory.
    pub(super) fn add_volume(&mut self, path: &str, text: &str, node: Option<usize>) -> Result<()> {
        // Docker hides these from a node, and Skiff does not.
        let mut parts = text.split(':').map(Path::new);
        if let (Some(source), Some(target)) = (parts.next(), parts.next())
            && source == target
            && INHERITED.iter().any(|inherited| source == Path::new(inherited))
        {
            return Ok(());
        }

        let volume = Volume::parse_allowing_missing(text, Path::new("")).context(path.to_owned())?;
        if !volume.source.exists() {
            self.warnings.push(format!(
                "{path}: {} does not exist, and becomes an empty directory",
                volume.source.display()
            ));
        }

        let of_other_tools =
            ["/var/lib/rancher", "/etc/rancher", "/etc/containerd", "/var/local-path-provisioner"];
        if of_other_tools.iter().any(|directory| volume.target.starts_with(directory)) {
            self.warnings.push(format!(
                "{path} is mounted, but Skiff itself does not use {}",
                volume.target.display()
            ));
        }

        self.volumes.push(Volume { node, ..volume });
        Ok(())
    }

    pub(super) fn add_node_flag(&mut self, node: usize, flag: String) -> Result<()> {
        for flag in merge_arguments(&[flag], &[])? {
            self.node_args.push(NodeArgument { node, flag });
        }
        Ok(())
    }

    pub(super) fn set_api_address(&mut self, address: &Field, port: &Field) -> Result<()> {
        // All of these ask for a free port.
        let port = port.text()?.filter(|port| !matches!(port.as_str(), "0" | "-1" | "random"));
        match (address.text()?.as_deref(), port) {
            (None | Some("127.0.0.1"), port) => self.settings.api_port = port,
            (Some("0.0.0.0"), Some(port)) => self.settings.api_port = Some(format!("0.0.0.0:{port}")),
            (_, port) => {
                self.settings.api_port = port;
                self.warnings.push(format!("{} has no effect: use --api-port 0.0.0.0:PORT", address.path));
            }
        }
        Ok(())
    }
}

pub(super) fn find_lowest_allowed_port() -> i64 {
    // Under sudo, root runs the cluster if the user cannot.
    if user_namespace::is_privileged() || sudo::has_dropped_root() {
        return 0;
    }
    host::system::tunables::sysctl("net/ipv4/ip_unprivileged_port_start").unwrap_or(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_substitute_for_a_privileged_port_is_one_that_the_file_leaves_free() {
        let mut file = ConfigFile::default();
        for text in ["80:80", "80:80/udp", "8080:8080", "81:81"] {
            file.add_port("ports", text, None).expect("valid");
        }

        file.replace_privileged_ports(1024);
        assert_eq!(
            Vec::from_iter(file.ports.iter().map(|port| port.listen.port())),
            [8081, 8080, 8080, 8082]
        );
    }
}
