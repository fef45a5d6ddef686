//! Compares k3s's arguments, environment and files with Skiff's.

use std::collections::BTreeMap;

use super::Concern;
use crate::configuration::Configuration;
use crate::machine::{K3S_DATA_DIR, Machine, Settings, UncopiedFiles};
use crate::networks::WIREGUARD;

const ENCRYPTION_CONFIG: &str = "encryption-provider-config";

/// The losses of encryption, which are printed before anything else.
pub fn lost_encryption(first_server: &Configuration, machine: &Machine) -> Vec<Concern> {
    let lacks = describe_lack(machine);
    let is_dropped = |key, text| {
        mentions(&first_server.settings, key, text) && !mentions(&machine.skiff_settings, key, text)
    };
    let mut concerns = Vec::new();

    if is_dropped("flannel-backend", WIREGUARD) {
        concerns.push(Concern::new(
            format!("Pod traffic would lose its encryption: {lacks} `flannel-backend: {WIREGUARD}`."),
            "Add it. The server does not start until you name a backend.",
        ));
    }
    let has_vpn = first_server
        .unsupported
        .iter()
        .any(|(flag, _)| matches!(flag.as_str(), "vpn-auth" | "vpn-auth-file"));
    if has_vpn
        && !machine.skiff_settings.contains_key("flannel-iface")
        && !mentions(&machine.skiff_settings, "flannel-backend", WIREGUARD)
    {
        concerns.push(Concern::new(
            "Pod traffic would lose its encryption: k3s sends it through a VPN, which Skiff does not set up."
                .to_owned(),
            "Start the VPN yourself, and set flannel-iface to its interface on every machine.",
        ));
    }
    if is_dropped("kube-apiserver-arg", ENCRYPTION_CONFIG) {
        concerns.push(Concern::new(
            format!(
                "Stored objects would lose their encryption with your keys: {lacks} {ENCRYPTION_CONFIG}."
            ),
            "Add it to kube-apiserver-arg.",
        ));
    }
    concerns
}

fn describe_lack(machine: &Machine) -> String {
    let file = machine.skiff_config.display();
    if machine.is_skiff_config_unreadable {
        format!("{file} cannot be read, so this assumes that it lacks")
    } else {
        format!("{file} lacks")
    }
}

fn mentions(settings: &Settings, key: &str, text: &str) -> bool {
    settings.get(key).is_some_and(|values| values.iter().any(|value| value.contains(text)))
}

/// The first configuration is that of this machine.
pub fn check_settings(configurations: &[Configuration], machine: &Machine) -> Vec<Concern> {
    let first_server = &configurations[0];
    let mut concerns = Vec::from_iter(Concern::about(
        &first_server.keys_missing_from(&machine.skiff_settings),
        &format!("{} settings, or has other values", describe_lack(machine)),
        "Use the configuration below.",
    ));

    let mut secrets = first_server.secrets.clone();
    secrets.retain(|key| !machine.skiff_settings.contains_key(key));
    concerns.extend(Concern::about(
        &secrets,
        "These settings are secret, and are not copied",
        "Add them on every server.",
    ));

    concerns.extend(check_passphrase(configurations, &machine.skiff_settings));

    if mentions(&first_server.settings, "kube-apiserver-arg", ENCRYPTION_CONFIG) {
        concerns.push(Concern::new(
            "The imported objects are not yet encrypted with your EncryptionConfiguration.".to_owned(),
            "Keep `identity` as its last provider, and after the move rewrite them with kubectl replace.",
        ));
    }

    let mut nodes_by_flag = BTreeMap::<&(String, String), Vec<String>>::new();
    for configuration in configurations {
        for flag in &configuration.unsupported {
            nodes_by_flag.entry(flag).or_default().push(configuration.node.clone());
        }
    }
    for ((flag, reason), nodes) in nodes_by_flag {
        concerns.extend(Concern::about(
            &nodes,
            &format!("k3s's flag --{flag} is left out on"),
            &format!("In Skiff: {reason}."),
        ));
    }

    concerns.extend(check_paths(first_server, machine));
    concerns
}

/// k3s uploads snapshots without a passphrase, and Skiff does not.
fn check_passphrase(configurations: &[Configuration], present: &Settings) -> Option<Concern> {
    let is_on = |settings: &Settings, key: &str| {
        let value = settings.get(key).and_then(|values| values.last());
        value.is_some_and(|value| {
            !matches!(value.to_lowercase().as_str(), "" | "false" | "f" | "no" | "off" | "0")
        })
    };
    if is_on(present, "etcd-snapshot-passphrase-file") || is_on(present, "etcd-snapshot-allow-plaintext") {
        return None;
    }

    let uploading = configurations.iter().filter(|configuration| is_on(&configuration.settings, "etcd-s3"));
    Concern::about(
        &Vec::from_iter(uploading.map(|configuration| configuration.node.clone())),
        "With etcd-s3, a server needs a passphrase for its snapshots, and would not start on",
        "Write a random one into a file, name that in etcd-snapshot-passphrase-file on every server, and keep a copy elsewhere.",
    )
}

/// k3s's hardening guide puts the audit policy and the admission configuration into its data directory.
fn check_paths(first_server: &Configuration, machine: &Machine) -> Option<Concern> {
    let mut paths = Vec::new();
    for values in first_server.settings.values().chain(machine.skiff_settings.values()) {
        for value in values {
            let path = value.rsplit('=').next().unwrap_or(value);
            if [K3S_DATA_DIR, "/etc/rancher/k3s", "/run/k3s"]
                .iter()
                .any(|directory| path.starts_with(directory))
            {
                paths.push(path.to_owned());
            }
        }
    }
    Concern::about(
        &paths,
        "Skiff would need files in k3s's directories",
        "Keep them when you remove k3s, or copy them to /etc/skiff and change the settings.",
    )
}

pub fn check_files(machine: &Machine) -> Vec<Concern> {
    let mut concerns = Vec::from_iter(Concern::about(
        &machine.missing_variables,
        "Skiff's service would lack variables of k3s's environment",
        "Export the proxy's before you run skiff install, which saves them. S3's go into the etcd-s3 settings.",
    ));

    concerns.extend(Concern::about(
        &machine.unreadable,
        "The settings in these files are unknown, and could be lost or refused",
        "Correct the files, or run the import as root.",
    ));

    if machine.lacks_registries && !machine.skiff_settings.contains_key("private-registry") {
        concerns.push(Concern::new(
            "Images would be pulled without the mirrors and credentials of /etc/rancher/k3s/registries.yaml."
                .to_owned(),
            "Copy it to /etc/skiff on every machine, as skiff import --files does.",
        ));
    }

    for UncopiedFiles { directory, paths } in &machine.uncopied {
        let remedy = match *directory {
            "agent/etc/containerd" => {
                "Set container-runtime: containerd, and write the changes as drop-ins.".to_owned()
            }
            "agent/etc/kubelet.conf.d" => {
                "Copy them to a directory that you name in kubelet-arg: config-dir.".to_owned()
            }
            _ => format!("Copy them to {directory} in Skiff's data directory, as skiff import --files does."),
        };
        concerns.extend(Concern::about(paths, "Skiff would not read these files", &remedy));
    }
    concerns
}
