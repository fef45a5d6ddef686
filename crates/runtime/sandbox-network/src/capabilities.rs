//! What CNI plugins learn about a pod: `CNI_ARGS`, and the values for `runtimeConfig` by capability.

use api_machinery::quantity::Quantity;
use serde_json::{Map, Value, json};

use crate::attachment::Attachment;
use crate::error::Error;
use crate::port_rules::HostPort;

/// The value of `CNI_ARGS`.
pub(crate) fn pod_arguments(attachment: &Attachment<'_>) -> Result<String, Error> {
    let metadata = attachment.config.metadata.clone().unwrap_or_default();
    let mut arguments = "IgnoreUnknown=1".to_owned();
    for (field, value) in [
        ("K8S_POD_NAMESPACE", metadata.namespace),
        ("K8S_POD_NAME", metadata.name),
        ("K8S_POD_INFRA_CONTAINER_ID", attachment.id.to_owned()),
        ("K8S_POD_UID", metadata.uid),
    ] {
        // The format has no escaping.
        if value.contains([';', '=', '\0']) {
            return Err(Error::InvalidSandbox { field, value, expected: "free of ';', '=' and NUL" });
        }
        arguments += &format!(";{field}={value}");
    }
    Ok(arguments)
}

/// The value for each capability that applies to the pod, spelled as in the CNI conventions.
pub(crate) fn capability_values(attachment: &Attachment<'_>) -> Result<Map<String, Value>, Error> {
    let config = attachment.config;
    let mut values = Map::new();
    values.insert("io.kubernetes.cri.pod-annotations".to_owned(), json!(config.annotations));

    let ports = HostPort::all_of(config)?;
    if !ports.is_empty() {
        values.insert("portMappings".to_owned(), ports.iter().map(port_mapping).collect());
    }

    let bandwidth = bandwidth_limits(attachment)?;
    if !bandwidth.is_empty() {
        values.insert("bandwidth".to_owned(), bandwidth.into());
    }

    if let Some(dns) = &config.dns_config {
        let dns = json!({"servers": dns.servers, "searches": dns.searches, "options": dns.options});
        values.insert("dns".to_owned(), dns);
    }
    if let Some(linux) = &config.linux
        && !linux.cgroup_parent.is_empty()
    {
        values.insert("cgroupPath".to_owned(), linux.cgroup_parent.as_str().into());
    }
    Ok(values)
}

fn port_mapping(port: &HostPort) -> Value {
    json!({
        "hostPort": port.host_port,
        "containerPort": port.container_port,
        "protocol": port.protocol_name(),
        "hostIP": port.host_ip.map(|address| address.to_string()).unwrap_or_default(),
    })
}

fn bandwidth_limits(attachment: &Attachment<'_>) -> Result<Map<String, Value>, Error> {
    let mut limits = Map::new();
    for (direction, field) in
        [("ingress", "kubernetes.io/ingress-bandwidth"), ("egress", "kubernetes.io/egress-bandwidth")]
    {
        let Some(text) = attachment.config.annotations.get(field) else { continue };
        let Ok(rate @ 1000..=1_000_000_000_000_000) = Quantity::parse(text).map(Quantity::units) else {
            let expected = "a quantity between 1k and 1P";
            return Err(Error::InvalidSandbox { field, value: text.clone(), expected });
        };

        limits.insert(format!("{direction}Rate"), rate.into());
        // The plugin requires a burst and pods cannot state one. This is containerd's.
        limits.insert(format!("{direction}Burst"), u32::MAX.into());
    }
    Ok(limits)
}
