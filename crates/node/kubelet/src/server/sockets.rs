//! The sockets on which a pod listens, for `skiff why`: `pods/NAME/log?sockets=true`.
//!
//! They are read from outside, so this needs no program in the image, and no permission to run one.

use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use cri::messages::PodSandboxState;
use offload::fs::File;
use serde_json::{Value, json};

use super::ServerState;

/// About 7,000 sockets. The kernel lists TCP's listening ones first.
const MAX_TABLE_BYTES: u64 = 1 << 20;

/// Each table in `/proc/PID/net`, with its protocol and the state of a socket that waits for any peer.
const TABLES: [(&str, &str, &str); 4] =
    [("tcp", "TCP", "0A"), ("tcp6", "TCP", "0A"), ("udp", "UDP", "07"), ("udp6", "UDP", "07")];

pub(super) async fn list(server: &ServerState, namespace: &str, name: &str) -> Result<Value> {
    let pods = server.all_pods();
    let pod = pods.iter().find(|pod| {
        pod.metadata.namespace.as_deref() == Some(namespace) && pod.metadata.name.as_deref() == Some(name)
    });
    let pod = pod.context("the pod is not on this node")?;
    let spec = pod.spec.as_ref().context("the pod has no spec")?;
    ensure!(spec.host_network != Some(true), "the sockets of the host's network are not shown");
    ensure!(
        spec.runtime_class_name.is_none(),
        "a pod with a RuntimeClass may have a network stack of its own"
    );

    let sandboxes = server.runtime.sandboxes(Some(crate::rules::pod::uid(pod))).await?;
    let sandbox = sandboxes.iter().find(|sandbox| sandbox.state() == PodSandboxState::SandboxReady);
    let details = server.runtime.sandbox_info(&sandbox.context("the pod is not running")?.id).await?;
    let details: Value = serde_json::from_str(details.get("info").map_or("{}", String::as_str))?;
    let network = File::open(host_setup::cni_config::namespace_of_sandbox(&details)?)?;

    let items =
        tokio::task::spawn_blocking(move || host::network::links::in_namespace(&network, read_tables))
            .await???;
    Ok(json!({"kind": "ListeningSockets", "items": items}))
}

/// Those of this thread's network namespace.
fn read_tables() -> io::Result<Vec<Value>> {
    let mut items = Vec::new();
    for (table, protocol, state) in TABLES {
        let file = match File::open(format!("/proc/thread-self/net/{table}")) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && table.ends_with('6') => continue,
            opened => opened?,
        };
        let text = io::read_to_string(file.take(MAX_TABLE_BYTES))?;

        // With SO_REUSEPORT, each worker has a socket on the same address.
        let mut seen = BTreeSet::new();
        for (address, port) in text.lines().filter_map(|line| parse_line(line, state)) {
            if seen.insert((address, port)) {
                items.push(json!({"protocol": protocol, "address": address, "port": port}));
            }
        }
    }
    Ok(items)
}

/// The local address of a socket in this state. The kernel prints it as 32-bit words in the machine's byte order.
fn parse_line(line: &str, state: &str) -> Option<(IpAddr, u16)> {
    let mut fields = line.split_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':')?;
    if fields.nth(1)? != state {
        return None;
    }

    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?),
    };
    Some((address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_addresses_are_ipv4_and_connections_are_left_out() {
        let line = "0: 0000000000000000FFFF00000100007F:1F90 00000000000000000000000000000000:0000";
        assert_eq!(parse_line(&format!("{line} 0A"), "0A"), Some(([127, 0, 0, 1].into(), 8080)));
        assert_eq!(parse_line(&format!("{line} 01"), "0A"), None);
    }
}
