//! Ports that both a Service and a program of a node's host want: the annotation that lets the Service have them, and what
//! nodes report.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::{Node, Service};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use small_code::CollectBTree;

use crate::volumes::annotation;

/// The Service annotation with the ports that it takes from the hosts' programs, such as `22/TCP,53/UDP`.
pub const TAKE: &str = "skiff.dev/take-host-ports";
/// A copy of [`TAKE`] that an upgrade or an import has set, before the nodes have reported which ports need it.
pub const UNCHECKED: &str = "skiff.dev/take-host-ports-unchecked";
/// The annotation of the Namespace `kube-system` that says that no Service predates [`TAKE`].
pub const PROTECTED: (&str, &str) = ("skiff.dev/host-ports", "protected");
/// Its annotation until then, with the UIDs of the Services that could not be given [`TAKE`]. No other Service gets it any more.
pub const REFUSED: &str = "skiff.dev/take-host-ports-refused";
/// The Node annotation with a [`Report`].
pub const REPORT: &str = "skiff.dev/host-port-conflicts";

/// The Service condition that is present while a program keeps one of its ports.
pub const CONDITION: &str = "skiff.dev/PortConflict";
/// Its reason if other machines cannot reach the Service on some node.
pub const ON_ADDRESS: &str = "HostProgram";
/// Its reason if only 127.0.0.1 is affected.
pub const ON_LOCALHOST: &str = "HostProgramOnLocalhost";

const FORMAT: u32 = 1;
/// The most entries in each list of a report.
const MAX_REPORTED: usize = 128;

/// A TCP or UDP port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Port {
    /// Its number.
    pub number: u16,
    /// Whether it is for UDP rather than TCP.
    pub is_udp: bool,
}

impl Port {
    /// A port from the fields of a Service. `None` for SCTP, and for a number that is not set.
    pub fn new(protocol: Option<&str>, number: i64) -> Option<Self> {
        let is_udp = match protocol {
            None | Some("TCP") => false,
            Some("UDP") => true,
            Some(_) => return None,
        };
        let number = u16::try_from(number).ok().filter(|number| *number != 0)?;
        Some(Self { number, is_udp })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.number, if self.is_udp { "UDP" } else { "TCP" })
    }
}

/// An entry of [`TAKE`] that is no port.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a port such as 8080/TCP or 53/UDP")]
pub struct InvalidPort(String);

impl FromStr for Port {
    type Err = InvalidPort;

    fn from_str(text: &str) -> Result<Self, InvalidPort> {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "TCP"));
        let protocol = protocol.to_ascii_uppercase();
        let port = number.parse().ok().and_then(|number| Port::new(Some(&protocol), number));
        port.ok_or_else(|| InvalidPort(text.to_owned()))
    }
}

/// The entries of a value of [`TAKE`].
pub fn parse(text: &str) -> impl Iterator<Item = Result<Port, InvalidPort>> {
    text.split(',').map(str::trim).filter(|entry| !entry.is_empty()).map(str::parse)
}

/// A value of [`TAKE`]; `None` without ports.
pub fn format(ports: &BTreeSet<Port>) -> Option<String> {
    let entries: Vec<String> = ports.iter().map(ToString::to_string).collect();
    (!entries.is_empty()).then(|| entries.join(","))
}

/// The ports that a Service takes from the hosts' programs.
pub fn taken_by(service: &Service) -> BTreeSet<Port> {
    parse(annotation(&service.metadata, TAKE).unwrap_or_default()).flatten().collect_btree()
}

/// The value of [`TAKE`] and [`UNCHECKED`] for a Service from a cluster in which Services took all ports: every port on which
/// it may hide a program. `None` if it needs none.
pub fn taken_before(service: &Value) -> Option<String> {
    let has_conflict = service.array_at("/status/conditions").iter().any(|found| found["type"] == CONDITION);
    if has_conflict || meta::annotation(service, TAKE).is_some() {
        return None;
    }

    let has_addresses = !service.array_at("/spec/externalIPs").is_empty()
        || service.array_at("/status/loadBalancer/ingress").iter().any(|entry| entry["ip"].is_string());
    let fields: &[&str] = if has_addresses { &["nodePort", "port"] } else { &["nodePort"] };

    let mut ports = BTreeSet::new();
    for port in service.array_at("/spec/ports") {
        for field in fields {
            ports.extend(Port::new(port["protocol"].as_str(), port[field].as_i64().unwrap_or(0)));
        }
    }
    format(&ports)
}

/// A port of a Service on which a program of the host listens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Conflict {
    /// The Service's UID.
    pub service: String,
    /// The port.
    pub port: Port,
    /// The address that the program has bound.
    pub address: IpAddr,
}

/// The conflicts on one node. A node that has no report has not looked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    format: u32,
    /// Where the program keeps the port.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<Conflict>,
    /// Where the Service has it because of [`TAKE`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub taken: Vec<Conflict>,
}

impl Report {
    /// A report with as many of the conflicts as fit.
    pub fn new(mut kept: Vec<Conflict>, mut taken: Vec<Conflict>) -> Self {
        kept.truncate(MAX_REPORTED);
        taken.truncate(MAX_REPORTED);
        Self { format: FORMAT, kept, taken }
    }

    /// The report of a Node; `None` if it has none that this release can read.
    pub fn of(node: &Node) -> Option<Self> {
        let report: Self = serde_json::from_str(annotation(&node.metadata, REPORT)?).ok()?;
        (report.format == FORMAT).then(|| Self::new(report.kept, report.taken))
    }

    /// Whether conflicts may have been left out.
    pub fn is_full(&self) -> bool {
        self.kept.len().max(self.taken.len()) >= MAX_REPORTED
    }

    /// The value of [`REPORT`].
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("strings and numbers have a JSON form")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_annotation_lists_tcp_and_udp_ports() {
        let ports: BTreeSet<Port> = parse("53/udp, 22,22/TCP,").map(Result::unwrap).collect_btree();
        assert_eq!(format(&ports).unwrap(), "22/TCP,53/UDP");

        for text in ["true", "*", "0", "65536", "22/SCTP", "1-9"] {
            assert!(text.parse::<Port>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_earlier_service_keeps_only_the_ports_that_it_is_served_on() {
        let ports = json!([{"port": 22, "nodePort": 30022}, {"port": 53, "protocol": "UDP"}]);
        let served = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        for (service, expected) in [
            (json!({"spec": {"ports": ports}, "status": served}), Some("22/TCP,53/UDP,30022/TCP")),
            (
                json!({"spec": {"ports": ports, "externalIPs": ["192.0.2.1"]}}),
                Some("22/TCP,53/UDP,30022/TCP"),
            ),
            (json!({"spec": {"ports": ports}}), Some("30022/TCP")),
            (json!({"spec": {"ports": [{"port": 22}]}}), None),
            (json!({"spec": {"ports": ports}, "status": {"conditions": [{"type": CONDITION}]}}), None),
        ] {
            assert_eq!(taken_before(&service).as_deref(), expected, "{service}");
        }
    }

    #[test]
    fn format_1_of_a_report_is_read() {
        let text = include_str!("../../../testing/e2e/fixtures/node-state/host-port-conflicts.json").trim();
        let node = serde_json::from_value(json!({"metadata": {"annotations": {REPORT: text}}})).unwrap();

        let report = Report::of(&node).unwrap();
        assert_eq!(report.kept[0].port, Port { number: 22, is_udp: false });
        assert_eq!(report.encode(), text);
    }
}
