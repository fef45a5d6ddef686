//! Derives the `config.yaml` of a machine from the flags with which k3s runs there. Pure.

use api_machinery::meta;
use clap::Command;
use serde_json::Value;
use settings::command_line::from_k3s::{Translation, translate};

use crate::arguments::{self, Argument, REDACTED};
use crate::machine::Settings;

/// Flags that tie a machine to the old cluster or to its files, or that `node-name` replaces.
const DROPPED: &str = "agent-token agent-token-file c cluster-init cluster-secret config d data-dir datastore-cafile \
    datastore-certfile datastore-endpoint datastore-keyfile s server t token token-file with-node-id";

/// These are never printed, also if they come from a file.
const SECRET: [&str; 3] = ["etcd-s3-access-key", "etcd-s3-secret-key", "etcd-s3-session-token"];

/// What one machine needs.
#[derive(Default)]
pub struct Configuration {
    /// Empty if the cluster shows no server.
    pub node: String,
    /// `server` or `agent`.
    pub role: String,
    pub settings: Settings,
    /// Each flag that Skiff refuses or ignores, with the reason.
    pub unsupported: Vec<(String, String)>,
    /// The keys whose secret values the user must copy.
    pub secrets: Vec<String>,
}

impl Configuration {
    /// `from_files` count where the Node records no such flag. `required` are those that the imported objects need.
    pub fn derive(
        role: &Command,
        node: &Value,
        from_files: &[Argument],
        required: &[Argument],
    ) -> Configuration {
        let mut configuration = Configuration {
            node: meta::name(node).to_owned(),
            role: role.get_name().to_owned(),
            ..Configuration::default()
        };
        let recorded = arguments::of_node(node);
        for argument in from_files {
            if arguments::value(&recorded, &argument.name).is_none() {
                configuration.add(role, argument);
            }
        }
        for argument in &recorded {
            // The plan has the name that Skiff uses for the backend.
            if argument.name != "flannel-backend" {
                configuration.add(role, argument);
            }
        }

        for argument in required {
            // The plan only infers the others from what is in use.
            let is_decided = matches!(argument.name.as_str(), "disable" | "enable" | "flannel-backend");
            if is_decided || !configuration.settings.contains_key(&argument.name) {
                configuration.add(role, argument);
            }
        }

        // Pods and volumes are tied to the name, which need not be the hostname.
        configuration.add(role, &Argument::new("node-name", meta::name(node)));
        configuration
    }

    fn add(&mut self, role: &Command, Argument { name, value }: &Argument) {
        if value.is_empty() || DROPPED.split_whitespace().any(|dropped| dropped == name) {
            return;
        }
        // Skiff would overwrite k3s's kubeconfig, which the way back needs.
        if matches!(name.as_str(), "write-kubeconfig" | "o") && value.starts_with("/etc/rancher/") {
            return;
        }

        match translate(role, name, value) {
            Translation::Implied => {}
            Translation::Unsupported { name, reason } => self.unsupported.push((name, reason)),
            Translation::Key { name, .. } if value == REDACTED || SECRET.contains(&name.as_str()) => {
                self.secrets.push(name)
            }
            Translation::Key { name, is_list } => {
                let values = self.settings.entry(name).or_default();
                if !is_list {
                    values.clear();
                }
                if !values.contains(value) {
                    values.push(value.clone());
                }
            }
        }
    }

    pub fn to_yaml(&self) -> String {
        let mut text = String::new();
        for (key, values) in &self.settings {
            if let [only] = values.as_slice() {
                text += &format!("{key}: {}\n", yaml_scalar(only));
                continue;
            }

            text += &format!("{key}:\n");
            for value in values {
                text += &format!("  - {}\n", yaml_scalar(value));
            }
        }
        text
    }

    /// The keys of which `present` lacks a value.
    pub fn keys_missing_from(&self, present: &Settings) -> Vec<String> {
        let mut missing = Vec::new();
        for (key, wanted) in &self.settings {
            // A list may also be written with commas.
            let present = present.get(key).map(|values| values.join(",")).unwrap_or_default();
            if !wanted.join(",").split(',').all(|part| present.split(',').any(|own| own == part)) {
                missing.push(key.clone());
            }
        }
        missing
    }
}

/// Quotes all that is more than a word, a path or an IPv4 address. A JSON string is valid YAML.
fn yaml_scalar(text: &str) -> String {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./-_=".contains(&byte));
    if is_plain && !text.starts_with('-') && !text.eq_ignore_ascii_case("null") {
        text.to_owned()
    } else {
        api_machinery::yaml_writer::to_line(&Value::from(text))
    }
}
