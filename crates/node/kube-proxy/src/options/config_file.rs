//! The honoured fields of upstream's KubeProxyConfiguration. The table in `field_support` classes all the others.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use api_client::options::{ClientConnection, ConfigFile, Logging, optional_duration};
use ipnet::IpNet;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::ProxyMode;
use crate::plan::Network;
use crate::status::{HEALTHZ_PORT, STATUS_PORT};

/// The honoured fields of KubeProxyConfiguration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KubeProxyConfiguration {
    pub(super) client_connection: ClientConnection,
    pub(super) hostname_override: String,
    #[serde(deserialize_with = "optional_healthz_address")]
    pub(super) healthz_bind_address: Option<SocketAddr>,
    #[serde(deserialize_with = "optional_metrics_address")]
    pub(super) metrics_bind_address: Option<SocketAddr>,
    pub(super) bind_address_hard_fail: Option<bool>,
    #[serde(deserialize_with = "optional_mode")]
    pub(super) mode: Option<ProxyMode>,
    #[serde(rename = "clusterCIDR")]
    pub(super) cluster_cidr: String,
    pub(super) node_port_addresses: Option<Vec<NodePortAddress>>,
    pub(super) oom_score_adj: Option<i32>,
    pub(super) iptables: Masquerade,
    pub(super) nftables: Masquerade,
    pub(super) ipvs: Ipvs,
    pub(super) conntrack: Conntrack,
    pub(super) logging: Logging,
}

impl ConfigFile for KubeProxyConfiguration {
    const TYPE_META: (&'static str, &'static str) =
        ("kubeproxy.config.k8s.io/v1alpha1", "KubeProxyConfiguration");
}

/// The sections `iptables` and `nftables`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Masquerade {
    pub masquerade_all: Option<bool>,
}

/// The section `ipvs`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Ipvs {
    pub scheduler: Option<String>,
    #[serde(rename = "strictARP")]
    pub strict_arp: Option<bool>,
    #[serde(deserialize_with = "optional_duration")]
    pub sync_period: Option<Duration>,
    #[serde(rename = "excludeCIDRs", deserialize_with = "optional_networks")]
    pub exclude_cidrs: Option<Vec<Network>>,
}

/// The section `conntrack`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Conntrack {
    pub max_per_core: Option<u32>,
    pub min: Option<u32>,
    pub tcp_be_liberal: Option<bool>,
    #[serde(deserialize_with = "optional_duration")]
    pub tcp_established_timeout: Option<Duration>,
    #[serde(deserialize_with = "optional_duration")]
    pub tcp_close_wait_timeout: Option<Duration>,
    #[serde(deserialize_with = "optional_duration")]
    pub udp_timeout: Option<Duration>,
    #[serde(deserialize_with = "optional_duration")]
    pub udp_stream_timeout: Option<Duration>,
}

/// An entry of `nodePortAddresses`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) enum NodePortAddress {
    /// The node's primary address of each family.
    Primary,
    Cidr(IpNet),
}

impl TryFrom<String> for NodePortAddress {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        match text.trim() {
            "primary" => Ok(Self::Primary),
            cidr => host::network::parse_cidr(cidr)
                .map(|network| Self::Cidr(network.trunc()))
                .with_context(|| format!("{text:?} is neither a CIDR nor \"primary\"")),
        }
    }
}

pub(super) fn parse_network(text: &str) -> Result<Network> {
    Network::parse(text).with_context(|| format!("{text:?} is not an IPv4 network in CIDR notation"))
}

/// `ADDRESS:PORT`, or an address that gets the default port.
pub(super) fn parse_socket_address(text: &str, default_port: u16) -> Result<SocketAddr> {
    let without_port = || text.parse::<IpAddr>().map(|address| SocketAddr::new(address, default_port));
    text.parse().or_else(|_| without_port()).map_err(|_| anyhow!("{text:?} is not of the form ADDRESS:PORT"))
}

/// Parses a text field in which the empty string is unset.
fn unless_empty<'de, D: Deserializer<'de>, T>(
    input: D,
    parse: impl Fn(&str) -> Result<T>,
) -> Result<Option<T>, D::Error> {
    let text = String::deserialize(input)?;
    if text.is_empty() {
        return Ok(None);
    }
    parse(&text).map(Some).map_err(D::Error::custom)
}

fn optional_healthz_address<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SocketAddr>, D::Error> {
    unless_empty(input, |text| parse_socket_address(text, HEALTHZ_PORT))
}

fn optional_metrics_address<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SocketAddr>, D::Error> {
    unless_empty(input, |text| parse_socket_address(text, STATUS_PORT))
}

fn optional_mode<'de, D: Deserializer<'de>>(input: D) -> Result<Option<ProxyMode>, D::Error> {
    unless_empty(input, str::parse::<ProxyMode>)
}

fn optional_networks<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<Network>>, D::Error> {
    let texts = Vec::<String>::deserialize(input)?;
    texts.iter().map(|text| parse_network(text).map_err(D::Error::custom)).collect::<Result<_, _>>().map(Some)
}
