//! Translates kind's `Cluster`.

use std::ops::Range;

use anyhow::{Context, Result, bail};
use api_machinery::decode::yaml;
use apiserver::options::runtime_config::is_absent_preview;
use serde_json::Value;

use super::foreign::Field;
use super::{ConfigFile, check_size};
use crate::layout::NO_POD_NETWORK;

/// kubeadm's name of each component, and the flag of `skiff server` for its flags.
const COMPONENTS: [(&str, &str); 3] = [
    ("apiServer", "kube-apiserver-arg"),
    ("controllerManager", "kube-controller-manager-arg"),
    ("scheduler", "kube-scheduler-arg"),
];

/// The keys that kubeadm creates for service accounts. Files repeat them to set an issuer, and Skiff has its own.
const KUBEADM_KEYS: [&str; 2] = ["/etc/kubernetes/pki/sa.key", "/etc/kubernetes/pki/sa.pub"];

/// The fields of a KubeletConfiguration that work on a local node, and their flags. Most others describe kind's containers.
const KUBELET_FIELDS: [(&str, &str); 10] = [
    ("allowedUnsafeSysctls", "allowed-unsafe-sysctls"),
    ("containerLogMaxFiles", "container-log-max-files"),
    ("containerLogMaxSize", "container-log-max-size"),
    ("evictionHard", "eviction-hard"),
    ("kubeReserved", "kube-reserved"),
    ("maxPods", "max-pods"),
    ("podPidsLimit", "pod-max-pids"),
    ("seccompDefault", "seccomp-default"),
    ("serializeImagePulls", "serialize-image-pulls"),
    ("systemReserved", "system-reserved"),
];

pub fn translate(root: &mut Field, file: &mut ConfigFile) -> Result<()> {
    file.settings.name = root.take("name").text()?;
    translate_networking(root.take("networking"), file)?;

    translate_gates(root.take("featureGates"), file)?;
    translate_apis(root.take("runtimeConfig"), file)?;

    // Skiff's first nodes are its servers.
    let mut servers = Vec::new();
    let mut workers = Vec::new();
    for mut node in root.take("nodes").items()? {
        match node.take("role").text()?.as_deref() {
            None | Some("control-plane") => servers.push(node),
            Some("worker") => workers.push(node),
            Some(other) => bail!("{}.role must be control-plane or worker, not {other:?}", node.path),
        }
    }
    if servers.is_empty() && !workers.is_empty() {
        bail!("nodes has no control-plane");
    }

    let node_count = servers.len().max(1) + workers.len();
    check_size(node_count, 1)?;
    file.set_size(node_count, servers.len().max(1));

    for patch in root.take("kubeadmConfigPatches").items()? {
        translate_patch(patch, 0..node_count, file)?;
    }
    for (index, node) in servers.into_iter().chain(workers).enumerate() {
        translate_node(node, index, file)?;
    }
    Ok(())
}

/// A file is written for the version of its node image, so a gate that Skiff would refuse only gets a warning.
fn translate_gates(gates: Field, file: &mut ConfigFile) -> Result<()> {
    let mut kept = Vec::new();
    for gate in gates.assignments()? {
        let (name, value) = gate.split_once('=').unwrap_or((&gate, ""));
        match value.parse().map(|is_enabled| field_support::flags::gates::check(name, is_enabled)) {
            Ok(Err(error)) => file.warnings.push(format!("featureGates.{name} has no effect: {error}")),
            _ => kept.push(gate),
        }
    }

    if !kept.is_empty() {
        let gates = kept.join(",");
        file.settings.server_args.extend(COMPONENTS.map(|(_, flag)| format!("{flag}=feature-gates={gates}")));
        file.settings.kubelet_args.push(format!("feature-gates={gates}"));
    }
    Ok(())
}

fn translate_apis(apis: Field, file: &mut ConfigFile) -> Result<()> {
    let mut kept = Vec::new();
    for api in apis.assignments()? {
        match api.strip_suffix("=true").filter(|name| is_absent_preview(name)) {
            Some(name) => {
                file.warnings.push(format!("runtimeConfig.{name} has no effect: this version is not served"))
            }
            None => kept.push(api),
        }
    }

    if !kept.is_empty() {
        file.settings.server_args.push(format!("kube-apiserver-arg=runtime-config={}", kept.join(",")));
    }
    Ok(())
}

fn translate_networking(mut networking: Field, file: &mut ConfigFile) -> Result<()> {
    file.set_api_address(&networking.take("apiServerAddress"), &networking.take("apiServerPort"))?;
    for (key, flag) in [("podSubnet", "cluster-cidr"), ("serviceSubnet", "service-cidr")] {
        let field = networking.take(key);
        for network in field.text()?.iter().flat_map(|list| list.split(',')) {
            if network.contains(':') {
                file.warnings.push(format!("the IPv6 network in {} has no effect", field.path));
            } else {
                file.settings.server_args.push(format!("{flag}={}", network.trim()));
            }
        }
    }

    networking.accept("ipFamily", "ipv4");
    if networking.take("disableDefaultCNI").parse()? == Some(true) {
        file.network_args.push(NO_POD_NETWORK.to_owned());
    }
    if networking.value["kubeProxyMode"] == "none" {
        networking.take("kubeProxyMode");
        file.network_args.push("disable-kube-proxy".to_owned());
    }
    networking.accept("kubeProxyMode", "nftables");
    file.report_unused(networking);
    Ok(())
}

fn translate_node(mut node: Field, index: usize, file: &mut ConfigFile) -> Result<()> {
    for label in node.take("labels").assignments()? {
        file.add_node_flag(index, format!("node-label={label}"))?;
    }
    for patch in node.take("kubeadmConfigPatches").items()? {
        translate_patch(patch, index..index + 1, file)?;
    }

    for mut mapping in node.take("extraPortMappings").items()? {
        let target = mapping.take("containerPort").required_text()?;
        let protocol = mapping.take("protocol").text()?.unwrap_or_else(|| "TCP".to_owned());
        let Some(port) = mapping.take("hostPort").parse::<i32>()?.filter(|port| *port > 0) else {
            file.warnings.push(format!("{} has no effect: give it a hostPort", mapping.path));
            continue;
        };
        let address = match mapping.take("listenAddress").text()? {
            Some(ipv6) if ipv6.contains(':') => format!("[{ipv6}]"),
            other => other.unwrap_or_else(|| "127.0.0.1".to_owned()),
        };
        file.add_port(&mapping.path, &format!("{address}:{port}:{target}/{protocol}"), Some(index))?;
        file.report_unused(mapping);
    }

    for mut mount in node.take("extraMounts").items()? {
        let source = mount.take("hostPath").required_text()?;
        let target = mount.take("containerPath").required_text()?;
        let mode = if mount.take("readOnly").parse()? == Some(true) { "ro" } else { "rw" };
        file.add_volume(&mount.path, &format!("{source}:{target}:{mode}"), Some(index))?;
        mount.accept("selinuxRelabel", false);
        mount.accept("propagation", "None");
        file.report_unused(mount);
    }

    file.report_unused(node);
    Ok(())
}

/// Takes the flags out of a patch for kubeadm's configuration on these nodes.
fn translate_patch(text: Field, nodes: Range<usize>, file: &mut ConfigFile) -> Result<()> {
    let value = yaml::from_str(&text.required_text()?).context(text.path.clone())?;
    let mut patch = Field { path: text.path, value };
    patch.take("apiVersion");
    patch.take("metadata");

    // kubeadm initializes the first node, and the others join.
    let kind = patch.take("kind").text()?.unwrap_or_default();
    let registered = match kind.as_str() {
        "InitConfiguration" => nodes.start..1,
        "JoinConfiguration" => nodes.start.max(1)..nodes.end,
        _ => Range::default(),
    };
    if !registered.is_empty() {
        for argument in patch.take("nodeRegistration.kubeletExtraArgs").assignments()? {
            // Files for Ingress often have it, but Skiff's kubelet always asks the API server.
            if argument.starts_with("authorization-mode=") {
                file.warnings
                    .push(format!("the kubelet's authorization-mode in {} has no effect", patch.path));
                continue;
            }
            for flag in translate_kubelet_flag(&argument) {
                for node in registered.clone() {
                    file.add_node_flag(node, flag.clone())?;
                }
            }
        }
    }

    if kind == "ClusterConfiguration" && nodes.start == 0 {
        translate_component_flags(&mut patch, file)?;
    }
    // kubeadm gives the first node's configuration to all kubelets.
    if kind == "KubeletConfiguration" && nodes.start == 0 {
        translate_kubelet_fields(&mut patch, file)?;
    }

    file.report_unused(patch);
    Ok(())
}

/// Takes the control plane's flags out of a `ClusterConfiguration`.
fn translate_component_flags(patch: &mut Field, file: &mut ConfigFile) -> Result<()> {
    for (component, flag) in COMPONENTS {
        for argument in patch.take(&format!("{component}.extraArgs")).assignments()? {
            let (name, value) = argument.split_once('=').unwrap_or((&argument, ""));
            // Monitoring set-ups have the first, but these components share the server's process.
            if name == "bind-address" || KUBEADM_KEYS.contains(&value) {
                file.warnings.push(format!("{}.{component}.extraArgs.{name} has no effect", patch.path));
            } else {
                file.settings.server_args.push(format!("{flag}={argument}"));
            }
        }
    }

    for name in patch.take("apiServer.certSANs").items()? {
        file.settings.server_args.push(format!("tls-san={}", name.required_text()?));
    }
    Ok(())
}

fn translate_kubelet_fields(patch: &mut Field, file: &mut ConfigFile) -> Result<()> {
    for (key, flag) in KUBELET_FIELDS {
        let field = patch.take(key);
        let mut values = match field.value {
            Value::Object(_) => field.assignments()?,
            Value::Array(_) => field.items()?.iter().map(Field::required_text).collect::<Result<_>>()?,
            _ => Vec::from_iter(field.text()?),
        };
        if key == "evictionHard" {
            values = values.iter().map(|threshold| threshold.replacen('=', "<", 1)).collect();
        }

        if !values.is_empty() {
            file.settings.kubelet_args.push(format!("{flag}={}", values.join(",")));
        }
    }
    Ok(())
}

fn translate_kubelet_flag(argument: &str) -> Vec<String> {
    let (flag, list) = match argument.split_once('=') {
        Some(("node-labels", list)) => ("node-label", list),
        Some(("register-with-taints", list)) => ("node-taint", list),
        _ => return vec![format!("kubelet-arg={argument}")],
    };
    list.split_terminator(',').map(|entry| format!("{flag}={}", entry.trim())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
networking: {podSubnet: 10.244.0.0/16, ipFamily: ipv4, apiServerPort: 7443, later: 1}
nodes:
- role: worker
  image: some/node
  extraPortMappings: [{hostPort: 5353, containerPort: 53, protocol: UDP}]
  extraMounts: [{hostPath: /usr, containerPath: /mnt/a, readOnly: true}]
- kubeadmConfigPatches: ["{kind: InitConfiguration, nodeRegistration: {kubeletExtraArgs: {node-labels: edge=true}}}"]
"#;

    #[test]
    fn each_field_takes_effect_on_its_node_or_is_reported() {
        let file = ConfigFile::parse(FILE).expect("valid");

        assert_eq!((file.settings.nodes, file.settings.servers), (Some(2), Some(1)));
        assert_eq!(file.settings.server_args, ["cluster-cidr=10.244.0.0/16"]);
        assert_eq!(file.settings.api_port.as_deref(), Some("7443"));
        assert_eq!(file.ports[0].to_string(), "127.0.0.1:5353:53/udp");
        assert_eq!((file.volumes[0].node, file.volumes[0].read_only), (Some(1), true));
        assert_eq!((file.node_args[0].node, file.node_args[0].flag.as_str()), (0, "node-label=edge=true"));
        assert_eq!(
            file.warnings,
            [
                "networking.later has no effect",
                "nodes[0].image has no effect: nodes run this version of Skiff"
            ]
        );
    }

    #[test]
    fn what_concerns_docker_kubeadm_or_another_version_does_not_stop_the_cluster() {
        let file = ConfigFile::parse(
            r#"
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
featureGates: {EndpointSlice: true}
runtimeConfig: {api/alpha: true, admissionregistration.k8s.io/v1beta1: true, resource.k8s.io/v1beta1: true}
kubeadmConfigPatches:
- "{kind: KubeletConfiguration, maxPods: 200, evictionHard: {nodefs.available: 0%}, cgroupRoot: /kubelet}"
- "{kind: ClusterConfiguration, apiServer: {extraArgs: {service-account-signing-key-file: /etc/kubernetes/pki/sa.key}}}"
nodes: [{extraMounts: [{hostPath: /dev, containerPath: /dev}]}]
"#,
        )
        .expect("valid");

        assert_eq!(
            file.settings.server_args,
            ["kube-apiserver-arg=runtime-config=admissionregistration.k8s.io/v1beta1=true"]
        );
        assert!(file.volumes.is_empty());
        assert_eq!(file.settings.kubelet_args, ["eviction-hard=nodefs.available<0%", "max-pods=200"]);
        assert_eq!(file.warnings.len(), 5, "{:?}", file.warnings);
    }
}
