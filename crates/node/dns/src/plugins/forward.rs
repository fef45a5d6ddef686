//! The `forward` plugin: which name servers get the names of a zone. Pure.

use std::net::{IpAddr, SocketAddr};

use super::{PluginError, is_in_zone, normalize};
use crate::corefile::Directive;

const MAX_SERVERS: usize = 15;
/// These tune the choice of a server and the connections to it, and change no response.
const TUNING_OPTIONS: [&str; 7] =
    ["expire", "health_check", "max_concurrent", "max_fails", "max_idle_conns", "policy", "prefer_udp"];

/// Where a query goes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// `None` for the node's name servers. Empty if nothing is forwarded.
    pub servers: Option<Vec<SocketAddr>>,
    /// Whether a query that came over UDP goes on over TCP.
    pub is_tcp_only: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Forward {
    zone: String,
    except: Vec<String>,
    pub route: Route,
}

impl Forward {
    /// For all names. `own_addresses` are those of the cluster DNS, which would send queries to itself.
    pub fn to(servers: &[&str], own_addresses: &[IpAddr]) -> Result<Self, PluginError> {
        if !(1..=MAX_SERVERS).contains(&servers.len()) {
            return Err(PluginError::Invalid("a domain must have between 1 and 15 name servers"));
        }

        let servers = servers.iter().map(|server| parse_name_server(server, own_addresses));
        let route = Route { servers: Some(servers.collect::<Result<_, _>>()?), is_tcp_only: false };
        Ok(Self { route, ..Self::default() })
    }

    pub fn parse(directive: &Directive<'_>, own_addresses: &[IpAddr]) -> Result<Self, PluginError> {
        let [_, zone, servers @ ..] = directive.words.as_slice() else {
            return Err(PluginError::Invalid("expected `forward ZONE ADDRESS...`"));
        };
        let mut forward = match servers {
            [host::network::resolv_conf::DEFAULT_PATH] => Self::default(),
            addresses => Self::to(addresses, own_addresses)?,
        };
        if zone.contains('/') {
            return Err(PluginError::Invalid("forward: write a reverse zone by its name, not as a network"));
        }
        forward.zone = normalize(zone);

        for option in &directive.body {
            match option.words.as_slice() {
                ["except", zones @ ..] => forward.except.extend(zones.iter().map(|zone| normalize(zone))),
                ["force_tcp"] => forward.route.is_tcp_only = true,
                [name, ..] if TUNING_OPTIONS.contains(name) => {}
                other => return Err(PluginError::ForwardOption(other[0].to_owned())),
            }
        }
        Ok(forward)
    }

    pub fn has_loopback_server(&self) -> bool {
        self.route.servers.iter().flatten().any(|server| server.ip().is_loopback())
    }

    pub fn covers(&self, name: &str) -> bool {
        is_in_zone(name, &self.zone) && !self.except.iter().any(|zone| is_in_zone(name, zone))
    }
}

fn parse_name_server(text: &str, own_addresses: &[IpAddr]) -> Result<SocketAddr, PluginError> {
    let plain = text.trim_start_matches("dns://");
    let server = plain.parse().or_else(|_| plain.parse().map(|address| SocketAddr::new(address, 53)));
    match server {
        Ok(server) if own_addresses.contains(&server.ip()) => Err(PluginError::OwnAddress(text.to_owned())),
        Ok(server) if server.port() != 0 => Ok(server),
        _ => Err(PluginError::NameServer(text.to_owned())),
    }
}
