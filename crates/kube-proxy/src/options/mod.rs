//! Flags and configuration file of `skiff kube-proxy`. As upstream, the file overrides the flags.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::duration::parse_setting;
use clap::Args;
use component::options::{ClientConnection, ConfigFile, optional_duration};
use serde::{Deserialize, Deserializer};

use crate::ProxyMode;
use crate::ipvs::Settings;
use crate::plan::Network;

/// Flags of `skiff kube-proxy`.
#[derive(Args, Clone, Debug)]
pub struct KubeProxyFlags {
    /// Kubeconfig for the API server
    #[arg(long, required_unless_present = "config")]
    pub kubeconfig: Option<PathBuf>,
    /// KubeProxyConfiguration file; it overrides flags
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Proxy mode: nftables, iptables or ipvs
    #[arg(long, default_value = "nftables")]
    pub proxy_mode: ProxyMode,
    /// Node name; defaults to the hostname
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// Address and port of the HTTP health check server
    #[arg(long, default_value = "0.0.0.0:10256")]
    pub healthz_bind_address: SocketAddr,
    /// The IPVS mode.
    #[command(flatten)]
    pub ipvs: IpvsFlags,
    /// CIDR of pod IPs
    #[arg(long)]
    pub cluster_cidr: Option<String>,
    /// CIDR of Service cluster IPs, whose untranslated packets are kept from leaving the node; by default it is read
    /// from the API and routes are not changed
    #[arg(long, requires = "cluster_dns")]
    pub service_cluster_ip_range: Option<String>,
    /// IP address of the cluster DNS, which each node serves locally
    #[arg(long, requires = "service_cluster_ip_range")]
    pub cluster_dns: Option<Ipv4Addr>,
}

impl KubeProxyFlags {
    /// Overrides the flags with the file of `--config`.
    pub fn merged(mut self) -> Result<Self> {
        let Some(path) = &self.config else { return Ok(self) };
        let file = KubeProxyConfiguration::read(path)?;
        let said = |text: Option<String>| text.filter(|text| !text.is_empty());
        self.kubeconfig = file.client_connection.kubeconfig.or(self.kubeconfig);
        self.hostname_override = said(file.hostname_override).or(self.hostname_override);
        if let Some(address) = file.healthz_bind_address {
            self.healthz_bind_address = address;
        }
        // As upstream, an empty mode is unset.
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

/// Flags of the IPVS proxy mode.
#[derive(Args, Clone, Debug)]
pub struct IpvsFlags {
    /// IPVS scheduler (rr, lc, sh, ...); defaults to rr
    #[arg(long, default_value = "")]
    pub ipvs_scheduler: String,
    /// In IPVS mode, answer ARP only on the interface that has the address
    #[arg(long)]
    pub ipvs_strict_arp: bool,
    /// Interval between full resyncs of the IPVS virtual servers
    #[arg(long, default_value = "30s", value_parser = parse_setting)]
    pub ipvs_sync_period: Duration,
    /// CIDRs whose IPVS virtual servers are not cleaned up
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
        text.parse()
            .map_err(|_| serde::de::Error::custom(format!("{text:?} is not of the form ADDRESS:PORT")))
    })
    .transpose()
}

/// The honoured fields of KubeProxyConfiguration.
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
    const TYPE_META: (&'static str, &'static str) =
        ("kubeproxy.config.k8s.io/v1alpha1", "KubeProxyConfiguration");
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEDULER: &str = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";
    const PROXY: &str = "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration\n";

    #[test]
    fn unsupported_fields_are_errors_that_name_them() {
        for (text, words) in [
            ("iptables: {masqueradeAll: true}", "iptables"),
            ("conntrack: {maxPerCore: 1}", "conntrack"),
            ("healthzBindAddress: here", "\"here\" is not of the form ADDRESS:PORT"),
            ("ipvs: {tcpTimeout: 1s}", "tcpTimeout"),
            ("bindAddress: 192.0.2.1", "bindAddress: not supported"),
        ] {
            let error = KubeProxyConfiguration::parse(&format!("{PROXY}{text}")).expect_err(text);
            assert!(format!("{error:#}").contains(words), "{text}: {error:#}");
        }
        KubeProxyConfiguration::parse(&format!("{PROXY}bindAddress: 0.0.0.0")).expect("as kubeadm writes it");
        let error = KubeProxyConfiguration::parse(SCHEDULER).expect_err("another kind");
        assert!(error.to_string().contains("expected kubeproxy.config.k8s.io/v1alpha1"), "{error}");
    }
}
