//! The `registries.yaml` of the nodes of a cluster that has a named registry, or such a file of its own.

use std::path::Path;

use anyhow::{Context, Result};
use image_store::registries::{Registries, read_text};
use serde_json::{Value, json};

use super::BRIDGE_PORT;
use crate::layout::Description;

/// The file of this machine, which nodes use unless they have their own.
pub const MACHINE_FILE: &str = "/etc/skiff/registries.yaml";
/// The file inside a node.
pub const NODE_FILE: &str = "/run/skiff/registries.yaml";

/// Whether the nodes have [`NODE_FILE`].
pub fn has_own_file(description: &Description) -> bool {
    !description.is_first_format()
        && (description.registries.is_some() || description.named_registry().is_some())
}

/// The text of [`NODE_FILE`]: the entries of the [`MACHINE_FILE`] that this node sees, and over them the cluster's.
pub fn render(description: &Description) -> Result<Option<String>> {
    if !has_own_file(description) {
        return Ok(None);
    }

    // As without a file of their own, nodes do without one that the user may not read.
    let of_machine = match std::fs::File::open(MACHINE_FILE) {
        Ok(_) => read_portable(Path::new(MACHINE_FILE)).context(MACHINE_FILE)?,
        Err(_) => json!({}),
    };
    Ok(Some(format!("{:#}\n", merge(&of_machine, description))))
}

fn read_portable(path: &Path) -> Result<Value> {
    Registries::read(path)?.to_portable(&read_text(path)?)
}

fn merge(of_machine: &Value, description: &Description) -> Value {
    let mut merged = json!({"mirrors": {}, "configs": {}});
    for document in [of_machine].into_iter().chain(&description.registries) {
        for section in ["mirrors", "configs"] {
            for (host, entry) in document[section].as_object().into_iter().flatten() {
                merged[section][host] = entry.clone();
            }
        }
    }

    // As in k3d, the name works with the port on this machine and with the one inside the cluster.
    if let Some((name, port)) = description.named_registry() {
        let endpoint = format!("http://{}:{BRIDGE_PORT}", description.subnet.switch());
        for port in [port, BRIDGE_PORT] {
            merged["mirrors"][format!("{name}:{port}")] = json!({"endpoint": [endpoint]});
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_the_entries_of_the_machine_the_file_and_the_registry() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("registries.yaml");
        let of_machine =
            "mirrors: {a: {endpoint: [old]}}\nconfigs: {b: {auth: {username: u, password: 007}}}";
        std::fs::write(&path, of_machine).expect("written");
        let description = json!({
            "nodes": [], "pod_network": "vxlan", "registry_name": "dev.localhost", "registry_port": 5001,
            "registries": {"mirrors": {"a": {"endpoint": ["new"]}}},
        });

        let description = serde_json::from_value(description).expect("a description");
        let merged = merge(&read_portable(&path).expect("valid"), &description);

        std::fs::write(&path, merged.to_string()).expect("written");
        let registries = Registries::read(&path).expect("valid on a node");
        let mirrors = registries
            .mirrors
            .iter()
            .map(|(host, mirror)| format!("{} {}", host.0, mirror.endpoint[0].host.0));
        assert_eq!(
            Vec::from_iter(mirrors),
            ["a new", "dev.localhost:5000 172.30.0.1:5000", "dev.localhost:5001 172.30.0.1:5000"]
        );
        assert_eq!(merged["configs"]["b"]["auth"]["password"], "007");
    }
}
