//! Whether and where a pod listens.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::Cause;
use crate::explanation::advice::Name;
use crate::explanation::similar;
use crate::general::subject::PodSubject;
use crate::snapshot::MAX_PARTS;
use crate::snapshot::evidence::Request;
use crate::text::{Piece, Text};

/// A port with its protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    pub number: u16,
    pub protocol: String,
}

impl Port {
    pub fn tcp(number: u16) -> Port {
        Port { number, protocol: "TCP".to_owned() }
    }

    /// The port in a field of an object that also has a `protocol`.
    pub fn of(object: &Value, field: &str) -> Option<Port> {
        let number = u16::try_from(object[field].as_u64()?).ok()?;
        Some(Port { number, protocol: object["protocol"].as_str().unwrap_or("TCP").to_owned() })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.protocol == "TCP" {
            write!(out, "{}", self.number)
        } else {
            write!(out, "{}/{}", self.number, self.protocol)
        }
    }
}

impl Piece for Port {
    fn add_to(&self, text: &mut Text) {
        self.to_string().add_to(text);
    }
}

impl From<&Port> for Name {
    fn from(port: &Port) -> Name {
        Name::new(&port.to_string())
    }
}

/// The listening sockets of a pod; `None` if they are not known. Only Skiff's kubelet reports them: any other ignores the
/// parameter, and responds with no line of the log.
pub fn listening(pod: &PodSubject<'_>) -> Option<Vec<(IpAddr, Port)>> {
    let container = pod.spec().str_at("/containers/0/name");
    let request =
        Request::log(pod.namespace(), pod.name(), container)?.with("sockets", "true").with("tailLines", "0");
    let list: Value = untrusted_json::from_str(pod.snapshot.evidence.get(request)?.as_str()?).ok()?;
    if list["kind"] != "ListeningSockets" {
        return None;
    }

    list.array_field("items")
        .iter()
        .map(|item| Some((item["address"].as_str()?.parse().ok()?, Port::of(item, "port")?)))
        .collect()
}

/// The ports that a pod's containers declare, with their names.
pub fn declared<'a>(pod: &'a PodSubject<'_>) -> Vec<(&'a str, Port)> {
    let ports = pod.containers().into_iter().flat_map(|container| container.spec.array_field("ports"));
    ports
        .take(MAX_PARTS)
        .filter_map(|port| Some((port.str_field("name"), Port::of(port, "containerPort")?)))
        .collect()
}

/// Whether the pod declares both ports, so that the `open` one is no substitute for the `closed` one.
pub fn has_other_purpose(pod: &PodSubject<'_>, closed: &Port, open: &Port) -> bool {
    let declared = declared(pod);
    [closed, open].iter().all(|wanted| declared.iter().any(|(_, port)| port == *wanted))
}

/// A port at which a pod accepts no connections from outside.
pub struct Closed {
    pub cause: Cause,
    /// The ports that could have been meant instead.
    pub alternatives: Vec<Port>,
    /// Whether the pod does not listen at all, as while it starts.
    pub is_silent: bool,
}

/// Returns `None` if the port is open, or nothing suggests otherwise.
pub fn check(pod: &PodSubject<'_>, port: &Port) -> Option<Closed> {
    // The kubelet does not report SCTP sockets.
    if port.protocol == "SCTP" {
        return None;
    }
    let Some(sockets) = listening(pod) else { return check_declared(pod, port) };

    let mut open: Vec<Port> = Vec::new();
    for (address, listened) in &sockets {
        // A client's UDP socket looks like a server's.
        let is_relevant = listened.protocol == port.protocol || listened.number == port.number;
        if is_relevant
            && !address.is_loopback()
            && (open.len() < MAX_PARTS || listened == port)
            && !open.contains(listened)
        {
            open.push(listened.clone());
        }
    }
    if open.contains(port) {
        return None;
    }

    if let Some((address, _)) = sockets.iter().find(|(_, listened)| listened == port) {
        let address = SocketAddr::new(*address, port.number).to_string();
        let cause = Cause::new(text!(
            "the pod listens only on {} (localhost), which cannot be reached from outside the pod",
            address
        ));
        let cause = cause.fix("Configure the application to listen on 0.0.0.0.");
        return Some(Closed { cause, alternatives: Vec::new(), is_silent: false });
    }

    let others: Vec<String> =
        open.iter().map(|other| format!("{}/{}", other.number, other.protocol)).collect();
    let cause = if open.is_empty() {
        Cause::new(text!("nothing in the pod listens on port {}, or on any other that can be reached", port))
    } else {
        Cause::new(text!("nothing in the pod listens on port {}", port))
            .listing(text!("it listens on {}", similar::list(&others)))
    };
    Some(Closed { cause, is_silent: open.is_empty(), alternatives: open })
}

/// Like [`check`], by `containerPort` alone. That is only documentation, so the result is a guess.
pub fn check_declared(pod: &PodSubject<'_>, port: &Port) -> Option<Closed> {
    let alternatives: Vec<Port> = declared(pod).into_iter().map(|(_, port)| port).collect();
    if alternatives.is_empty() || alternatives.contains(port) {
        return None;
    }

    let names: Vec<String> = alternatives.iter().map(Port::to_string).collect();
    let cause = Cause::new(text!(
        "nothing listens on port {}: the pod declares containerPort {}",
        port,
        similar::list(&names)
    ));
    Some(Closed { cause: cause.guess(), alternatives, is_silent: false })
}
