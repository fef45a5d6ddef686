//! Flags and configuration file of `skiff kube-proxy`. As upstream, the file overrides the flags.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::duration::parse_setting;
use clap::Args;
use component::options::ClientConnection;
use component::options::ConfigFile;
use serde::{Deserialize, Deserializer};

use super::*;
use crate::ProxyMode;
use crate::ipvs::Settings;
use crate::plan::Network;

/// What the service proxy is told.
#[derive(Args, Clone, Debug)]
pub struct KubeProxyFlags {
    /// How the API server is reached, and as whom
    #[arg(long, required_unless_present = "config")]
    pub kubeconfig: Option<PathBuf>,
    /// A file with a KubeProxyConfiguration, which goes before flags
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// How packets are translated
    #[arg(long, default_value = "nftables")]
    pub proxy_mode: ProxyMode,
    /// Name of the node; the host's name by default
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// Where health is served, without TLS
    #[arg(long, default_value = "0.0.0.0:10256")]
    pub healthz_bind_address: SocketAddr,
    #[command(flatten)]
    pub ipvs: IpvsFlags,
    /// Range of the pods' addresses
    #[arg(long)]
    pub cluster_cidr: Option<String>,
    /// Range of the Services' addresses, of which no packet leaves this node untranslated; without it the API says which it
    /// is, and routes are left alone
    #[arg(long, requires = "cluster_dns")]
    pub service_cluster_ip_range: Option<String>,
    /// Address of a DNS that every node answers itself
    #[arg(long, requires = "service_cluster_ip_range")]
    pub cluster_dns: Option<Ipv4Addr>,
}

impl KubeProxyFlags {
    /// What the file of `--config` says goes before flags.
    pub fn merged(mut self) -> Result<Self> {
        let Some(path) = &self.config else { return Ok(self) };
        let file = KubeProxyConfiguration::read(path)?;
        let said = |text: Option<String>| text.filter(|text| !text.is_empty());
        self.kubeconfig = file.client_connection.kubeconfig.or(self.kubeconfig);
        self.hostname_override = said(file.hostname_override).or(self.hostname_override);
        if let Some(address) = file.healthz_bind_address {
            self.healthz_bind_address = address;
        }
        // Upstream's empty mode is the usual one.
        if let Some(mode) = said(file.mode) {
            self.proxy_mode = mode.parse().map_err(anyhow::Error::msg).context("--config: mode")?;
        }
        self.cluster_cidr = said(file.cluster_cidr).or(self.cluster_cidr);
        let ipvs = &mut self.ipvs;
        ipvs.ipvs_scheduler = file.ipvs.scheduler.unwrap_or_else(|| ipvs.ipvs_scheduler.clone());
        ipvs.ipvs_strict_arp = file.ipvs.strict_arp.unwrap_or(ipvs.ipvs_strict_arp);
        ipvs.ipvs_sync_period = file.ipvs.sync_period.unwrap_or(ipvs.ipvs_sync_period);
        if let Some(ranges) = file.ipvs.exclude_cidrs {
            let ranges = ranges.iter().map(|range| network(range).map_err(anyhow::Error::msg));
            ipvs.ipvs_exclude_cidrs = ranges.collect::<Result<_>>().context("--config: ipvs.excludeCIDRs")?;
        }
        Ok(self)
    }
}

/// What the mode `ipvs` is told.
#[derive(Args, Clone, Debug)]
pub struct IpvsFlags {
    /// How a backend is chosen (rr, lc, sh, ...), with --proxy-mode ipvs; rr by default
    #[arg(long, default_value = "")]
    pub ipvs_scheduler: String,
    /// Let only the link that has an address answer ARP for it, with --proxy-mode ipvs
    #[arg(long)]
    pub ipvs_strict_arp: bool,
    /// How often the kernel's virtual services are compared with what they should be, with --proxy-mode ipvs
    #[arg(long, default_value = "30s", value_parser = parse_setting)]
    pub ipvs_sync_period: Duration,
    /// Networks whose virtual services are left alone, with --proxy-mode ipvs
    #[arg(long, value_delimiter = ',', value_parser = network)]
    pub ipvs_exclude_cidrs: Vec<Network>,
}

fn network(text: &str) -> Result<Network, String> {
    Network::parse(text).ok_or_else(|| "not an IPv4 network in CIDR notation".to_owned())
}

impl IpvsFlags {
    /// The settings, with defaults for empty values.
    pub fn settings(self) -> Settings {
        let usual = Settings::default();
        let scheduler = if self.ipvs_scheduler.is_empty() { usual.scheduler } else { self.ipvs_scheduler };
        // Upstream's zero means its default, too.
        let sync_period =
            if self.ipvs_sync_period.is_zero() { usual.sync_period } else { self.ipvs_sync_period };
        Settings {
            scheduler,
            sync_period,
            strict_arp: self.ipvs_strict_arp,
            exclude: self.ipvs_exclude_cidrs,
        }
    }
}

fn address<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SocketAddr>, D::Error> {
    let text = String::deserialize(input)?;
    let told = Some(text).filter(|text| !text.is_empty());
    told.map(|text| {
        text.parse().map_err(|_| serde::de::Error::custom(format!("{text:?} is no ADDRESS:PORT")))
    })
    .transpose()
}

/// The part of KubeProxyConfiguration that is done.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KubeProxyConfiguration {
    client_connection: ClientConnection,
    hostname_override: Option<String>,
    #[serde(deserialize_with = "address")]
    healthz_bind_address: Option<SocketAddr>,
    mode: Option<String>,
    #[serde(rename = "clusterCIDR")]
    cluster_cidr: Option<String>,
    ipvs: Ipvs,
}

/// The section `ipvs`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Ipvs {
    scheduler: Option<String>,
    #[serde(rename = "strictARP")]
    strict_arp: Option<bool>,
    #[serde(deserialize_with = "optional_duration")]
    sync_period: Option<Duration>,
    #[serde(rename = "excludeCIDRs")]
    exclude_cidrs: Option<Vec<String>>,
}

impl ConfigFile for KubeProxyConfiguration {
    const IS: (&'static str, &'static str) = ("kubeproxy.config.k8s.io/v1alpha1", "KubeProxyConfiguration");
}

#[cfg(test)]
mod tests {

    const SCHEDULER: &str = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";
    const PROXY: &str = "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration\n";

    #[test]
    fn unsupported_fields_are_errors_that_name_them() {
        for (text, words) in [
            ("iptables: {masqueradeAll: true}", "iptables"),
            ("conntrack: {maxPerCore: 1}", "conntrack"),
            ("healthzBindAddress: here", "\"here\" is no ADDRESS:PORT"),
            ("ipvs: {tcpTimeout: 1s}", "tcpTimeout"),
            ("bindAddress: 192.0.2.1", "bindAddress: not supported"),
        ] {
            let error = KubeProxyConfiguration::parse(&format!("{PROXY}{text}")).expect_err(text);
            assert!(format!("{error:#}").contains(words), "{text}: {error:#}");
        }
        KubeProxyConfiguration::parse(&format!("{PROXY}bindAddress: 0.0.0.0")).expect("as kubeadm writes it");
        let error = KubeProxyConfiguration::parse(SCHEDULER).expect_err("another kind");
        assert!(error.to_string().contains("and not kubeproxy.config.k8s.io/v1alpha1"), "{error}");
    }
}
