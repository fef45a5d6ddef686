//! The flags of `skiff kube-proxy` and of `--kube-proxy-arg`, and how a configuration file overrides them.

use std::net::SocketAddr;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::options::{ConfigFile, extend_log_filter};
use api_machinery::duration::parse_setting;
use clap::Args;
use field_support::flags::Program;

use super::config_file::{
    Conntrack, KubeProxyConfiguration, NodePortAddress, parse_network, parse_socket_address,
};
use super::settings::{Listen, ProxySettings};
use crate::plan::Network;
use crate::status::{HEALTHZ_PORT, STATUS_PORT};
use crate::{ProxyMode, ipvs, tuning};

/// Upstream's kube-proxy, and its flags that have no effect here.
pub static PROGRAM: Program =
    Program { name: "kube-proxy", table: include_str!("flags.txt"), log_targets: &["kube_proxy"] };

/// Flags of `skiff kube-proxy`.
#[derive(Args, Clone, Debug)]
#[command(after_help = PROGRAM.help())]
pub struct KubeProxyFlags {
    /// Kubeconfig for the API server
    #[arg(long, required_unless_present_any = ["config", "cleanup"])]
    pub kubeconfig: Option<PathBuf>,
    /// Node name; defaults to the hostname
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// CIDR of pod IPs; for dual-stack one of each family, separated by a comma
    #[arg(long)]
    pub cluster_cidr: Option<String>,
    /// CIDR of Service cluster IPs, whose untranslated packets are kept from leaving the node; by default it is read
    /// from the API and routes are not changed
    #[arg(long, requires = "cluster_dns")]
    pub service_cluster_ip_range: Option<String>,
    /// IP addresses of the cluster DNS, one per family, which each node serves locally
    #[arg(long, value_delimiter = ',', requires = "service_cluster_ip_range")]
    pub cluster_dns: Vec<IpAddr>,
    /// OOM score adjustment of the process, from -1000 to 1000
    #[arg(long)]
    oom_score_adj: Option<i32>,
    /// Remove the rules of all proxy modes, and exit
    #[arg(long)]
    pub cleanup: bool,
    #[command(flatten)]
    shared: SharedFlags,
}

impl KubeProxyFlags {
    /// Overrides the flags with the file of `--config`, and returns the settings.
    pub fn merge(&mut self) -> Result<ProxySettings> {
        let file = self.shared.read_file()?;
        let kubeconfig =
            file.client_connection.kubeconfig.clone().filter(|path| !path.as_os_str().is_empty());
        self.kubeconfig = file_or_flag("kubeconfig", &self.kubeconfig, &kubeconfig);
        // As in upstream's `processHostnameOverrideFlag`, this flag wins: a DaemonSet's pods share the file, and differ in it.
        self.hostname_override =
            self.hostname_override.as_deref().and_then(non_empty).or(non_empty(&file.hostname_override));
        self.cluster_cidr = file_or_flag("cluster-cidr", &self.cluster_cidr, &non_empty(&file.cluster_cidr));

        let oom_score_adj = file_or_flag("oom-score-adj", &self.oom_score_adj, &file.oom_score_adj);
        if oom_score_adj.is_some_and(|score| !(-1000..=1000).contains(&score)) {
            bail!("--oom-score-adj, oomScoreAdj: must be between -1000 and 1000");
        }

        let mut settings = ProxySettings { oom_score_adj, ..self.shared.settings(&file)? };
        settings.expose_health_check();
        Ok(settings)
    }
}

/// kube-proxy's arguments in `skiff server` and `skiff agent`.
#[derive(Args, Clone, Debug, Default)]
pub struct KubeProxyArgs {
    /// Pass a flag to kube-proxy, such as proxy-mode=ipvs or config=FILE; may be repeated
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    pub kube_proxy_arg: Vec<String>,
}

impl KubeProxyArgs {
    /// The settings of the agent's kube-proxy. Fields that the agent sets itself are warned about.
    pub fn settings(&self) -> Result<ProxySettings> {
        self.parse_settings().context("--kube-proxy-arg")
    }

    fn parse_settings(&self) -> Result<ProxySettings> {
        let (flags, warnings) =
            PROGRAM.parse_args::<SharedFlags>(&self.kube_proxy_arg).map_err(anyhow::Error::msg)?;
        for warning in &warnings {
            tracing::warn!("--kube-proxy-arg: {warning}");
        }
        extend_log_filter(&PROGRAM.log_directives(&self.kube_proxy_arg));

        let file = flags.read_file()?;
        let has_kubeconfig =
            file.client_connection.kubeconfig.as_ref().is_some_and(|path| !path.as_os_str().is_empty());
        for (field, is_set, remedy) in [
            ("clientConnection.kubeconfig", has_kubeconfig, "--server and --token"),
            ("hostnameOverride", !file.hostname_override.is_empty(), "--node-name"),
            ("clusterCIDR", !file.cluster_cidr.is_empty(), "--cluster-cidr"),
            ("oomScoreAdj", file.oom_score_adj.is_some(), "--kubelet-arg oom-score-adj=SCORE"),
        ] {
            if is_set {
                tracing::warn!("--kube-proxy-arg: {field} has no effect: the agent uses {remedy}");
            }
        }

        let mut settings = flags.settings(&file)?;
        // As in k3s. A file keeps the meaning that it has upstream, where nftables mode leaves loopback out.
        if flags.iptables_localhost_nodeports.is_none() && flags.config.is_none() {
            let addresses = &settings.node_port_addresses;
            let has_loopback = addresses.iter().any(
                |entry| matches!(entry, NodePortAddress::Cidr(network) if network.contains(&IpAddr::from(Ipv4Addr::LOCALHOST))),
            );
            if has_loopback && settings.mode != ProxyMode::Nftables {
                tracing::warn!(
                    "--kube-proxy-arg: nodeport-addresses: only proxy-mode=nftables serves node ports on localhost"
                );
            }
            settings.serves_localhost =
                settings.mode == ProxyMode::Nftables && (addresses.is_empty() || has_loopback);
        }
        Ok(settings)
    }
}

/// The flags that do not concern the node's identity, addresses or credentials.
#[derive(Args, Clone, Debug)]
struct SharedFlags {
    /// KubeProxyConfiguration file; it overrides flags, except --hostname-override
    #[arg(long)]
    config: Option<PathBuf>,
    /// Proxy mode: nftables (the default), iptables or ipvs
    #[arg(long)]
    proxy_mode: Option<ProxyMode>,
    /// Address and port of the HTTP health check server, or empty for none; defaults to 0.0.0.0:10256
    #[arg(long, value_parser = |text: &str| parse_listen_address(text, HEALTHZ_PORT))]
    healthz_bind_address: Option<Listen>,
    /// Address and port of the HTTP metrics server, or empty for none; defaults to 127.0.0.1:10249
    #[arg(long, value_parser = |text: &str| parse_listen_address(text, STATUS_PORT))]
    metrics_bind_address: Option<Listen>,
    /// Exit if --metrics-bind-address is in use, instead of retrying
    #[arg(long)]
    bind_address_hard_fail: Option<bool>,
    /// Masquerade traffic to cluster IPs even if it comes from a pod
    #[arg(long)]
    masquerade_all: Option<bool>,
    /// CIDRs of the node's addresses that serve node ports, or `primary`; by default all but loopback
    #[arg(long, value_delimiter = ',', value_parser = |text: &str| NodePortAddress::try_from(text.to_owned()))]
    nodeport_addresses: Option<Vec<NodePortAddress>>,
    /// Serve node ports and servicelb's ports on 127.0.0.1, in nftables mode only; the default of `skiff server` and
    /// `skiff agent`, unless --nodeport-addresses leaves it out or --config is set
    #[arg(long)]
    iptables_localhost_nodeports: Option<bool>,
    /// IPVS scheduler (rr, lc, sh, ...); defaults to rr
    #[arg(long)]
    ipvs_scheduler: Option<String>,
    /// In IPVS mode, answer ARP only on the interface that has the address
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    ipvs_strict_arp: Option<bool>,
    /// Interval between full resyncs of the IPVS virtual servers; defaults to 30s
    #[arg(long, value_parser = parse_setting)]
    ipvs_sync_period: Option<Duration>,
    /// CIDRs whose IPVS virtual servers are not cleaned up
    #[arg(long, value_delimiter = ',', value_parser = parse_network)]
    ipvs_exclude_cidrs: Option<Vec<Network>>,
    /// Tracked connections per CPU, or 0 to keep the kernel's limit; defaults to 32768
    #[arg(long)]
    conntrack_max_per_core: Option<u32>,
    /// Lower bound of the limit on tracked connections; defaults to 131072
    #[arg(long)]
    conntrack_min: Option<u32>,
    /// Do not treat TCP packets outside the window as invalid
    #[arg(long)]
    conntrack_tcp_be_liberal: Option<bool>,
    /// Idle timeout of established TCP connections, or 0 for the kernel's; defaults to 24h
    #[arg(long, value_parser = parse_setting)]
    conntrack_tcp_timeout_established: Option<Duration>,
    /// Timeout of TCP connections in CLOSE_WAIT, or 0 for the kernel's; defaults to 1h
    #[arg(long, value_parser = parse_setting)]
    conntrack_tcp_timeout_close_wait: Option<Duration>,
    /// Idle timeout of UDP flows without a reply; by default the kernel's
    #[arg(long, value_parser = parse_setting)]
    conntrack_udp_timeout: Option<Duration>,
    /// Idle timeout of UDP flows with traffic in both directions; by default the kernel's
    #[arg(long, value_parser = parse_setting)]
    conntrack_udp_timeout_stream: Option<Duration>,
}

impl SharedFlags {
    /// Reads the file of `--config`, and applies its `logging.verbosity`.
    fn read_file(&self) -> Result<KubeProxyConfiguration> {
        let file = self.config.as_deref().map(KubeProxyConfiguration::read).transpose()?.unwrap_or_default();
        extend_log_filter(&PROGRAM.log_directives(&[format!("v={}", file.logging.verbosity)]));
        Ok(file)
    }

    fn settings(&self, file: &KubeProxyConfiguration) -> Result<ProxySettings> {
        let mode = file_or_flag("proxy-mode", &self.proxy_mode, &file.mode).unwrap_or_default();
        // An empty mode is iptables upstream, so such a file has its setting in that section.
        let masquerade_all = match file.mode {
            Some(ProxyMode::Nftables) => file.nftables.masquerade_all,
            Some(_) => file.iptables.masquerade_all,
            None => file.iptables.masquerade_all.max(file.nftables.masquerade_all),
        };

        let node_port_addresses =
            file_or_flag("nodeport-addresses", &self.nodeport_addresses, &file.node_port_addresses)
                .unwrap_or_default();
        if node_port_addresses.len() > 1 && node_port_addresses.contains(&NodePortAddress::Primary) {
            bail!("--nodeport-addresses, nodePortAddresses: \"primary\" cannot be combined with CIDRs");
        }

        let serves_localhost = self.iptables_localhost_nodeports.unwrap_or_default();
        if serves_localhost && mode != ProxyMode::Nftables {
            bail!(
                "--iptables-localhost-nodeports: only --proxy-mode nftables serves node ports on localhost"
            );
        }

        let listen = |name, flag, field: Option<SocketAddr>| {
            file_or_flag(name, flag, &field.map(Listen::On)).unwrap_or(Listen::Loopback)
        };
        Ok(ProxySettings {
            mode,
            healthz: listen("healthz-bind-address", &self.healthz_bind_address, file.healthz_bind_address),
            metrics: listen("metrics-bind-address", &self.metrics_bind_address, file.metrics_bind_address),
            hard_fail: file_or_flag(
                "bind-address-hard-fail",
                &self.bind_address_hard_fail,
                &file.bind_address_hard_fail,
            )
            .unwrap_or_default(),
            masquerade_all: file_or_flag("masquerade-all", &self.masquerade_all, &masquerade_all)
                .unwrap_or_default(),
            serves_localhost,
            node_port_addresses,
            ipvs: self.ipvs(file),
            conntrack: self.conntrack(&file.conntrack),
            oom_score_adj: None,
        })
    }

    /// As upstream, an empty scheduler and a period of zero select the defaults (see `SetDefaults_KubeProxyConfiguration` for the period).
    fn ipvs(&self, KubeProxyConfiguration { ipvs: file, .. }: &KubeProxyConfiguration) -> ipvs::Settings {
        let default = ipvs::Settings::default();
        let scheduler = file_or_flag("ipvs-scheduler", &self.ipvs_scheduler, &file.scheduler);
        let period = file_or_flag("ipvs-sync-period", &self.ipvs_sync_period, &file.sync_period);

        ipvs::Settings {
            scheduler: scheduler.filter(|name| !name.is_empty()).unwrap_or(default.scheduler),
            sync_period: period.filter(|period| !period.is_zero()).unwrap_or(default.sync_period),
            strict_arp: file_or_flag("ipvs-strict-arp", &self.ipvs_strict_arp, &file.strict_arp)
                .unwrap_or_default(),
            exclude: file_or_flag("ipvs-exclude-cidrs", &self.ipvs_exclude_cidrs, &file.exclude_cidrs)
                .unwrap_or_default(),
        }
    }

    fn conntrack(&self, file: &Conntrack) -> tuning::ConntrackSettings {
        let close_wait = file_or_flag(
            "conntrack-tcp-timeout-close-wait",
            &self.conntrack_tcp_timeout_close_wait,
            &file.tcp_close_wait_timeout,
        );
        let max_per_core =
            file_or_flag("conntrack-max-per-core", &self.conntrack_max_per_core, &file.max_per_core);
        let min = file_or_flag("conntrack-min", &self.conntrack_min, &file.min);
        let be_liberal =
            file_or_flag("conntrack-tcp-be-liberal", &self.conntrack_tcp_be_liberal, &file.tcp_be_liberal);
        let established = file_or_flag(
            "conntrack-tcp-timeout-established",
            &self.conntrack_tcp_timeout_established,
            &file.tcp_established_timeout,
        );
        let udp = file_or_flag("conntrack-udp-timeout", &self.conntrack_udp_timeout, &file.udp_timeout);
        let udp_stream = file_or_flag(
            "conntrack-udp-timeout-stream",
            &self.conntrack_udp_timeout_stream,
            &file.udp_stream_timeout,
        );

        let default = tuning::ConntrackSettings::default();
        tuning::ConntrackSettings {
            max_per_core,
            min,
            tcp_be_liberal: be_liberal.unwrap_or(default.tcp_be_liberal),
            tcp_established: established.unwrap_or(default.tcp_established),
            tcp_close_wait: close_wait.unwrap_or(default.tcp_close_wait),
            udp: udp.unwrap_or(default.udp),
            udp_stream: udp_stream.unwrap_or(default.udp_stream),
        }
    }
}

/// The file's value, or else the flag's. Warns if that overrides the flag.
fn file_or_flag<T: Clone + PartialEq>(name: &str, flag: &Option<T>, field: &Option<T>) -> Option<T> {
    if flag.is_some() && field.is_some() && flag != field {
        tracing::warn!("--{name} has no effect: the file of --config overrides it");
    }
    field.as_ref().or(flag.as_ref()).cloned()
}

fn non_empty(text: &str) -> Option<String> {
    if text.is_empty() { None } else { Some(text.to_owned()) }
}

fn parse_listen_address(text: &str, default_port: u16) -> Result<Listen> {
    if text.is_empty() {
        Ok(Listen::Disabled)
    } else {
        parse_socket_address(text, default_port).map(Listen::On)
    }
}
