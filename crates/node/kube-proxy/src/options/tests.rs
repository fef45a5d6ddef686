//! Tests of kube-proxy's flags and file together.

use std::time::Duration;

use api_client::options::ConfigFile;
use clap::Parser;

use super::config_file::NodePortAddress;
use super::settings::Listen;
use super::*;
use crate::ProxyMode;

const SCHEDULER: &str = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";
const PROXY: &str = "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration\n";

#[derive(Parser)]
struct Only {
    #[command(flatten)]
    flags: KubeProxyFlags,
}

fn in_agent(args: &str) -> Result<ProxySettings, String> {
    let args = KubeProxyArgs { kube_proxy_arg: args.split_whitespace().map(str::to_owned).collect() };
    args.settings().map_err(|error| format!("{error:#}"))
}

#[test]
fn unsupported_fields_are_errors_that_name_them() {
    for (text, words) in [
        ("iptables: {localhostNodePorts: true}", "iptables"),
        ("conntrack: {maxPerCore: -1}", "maxPerCore"),
        ("healthzBindAddress: here", "\"here\" is not of the form ADDRESS:PORT"),
        ("ipvs: {tcpTimeout: 1s}", "tcpTimeout"),
        ("bindAddress: 192.0.2.1", "bindAddress: not supported"),
        ("nodePortAddresses: [eth0]", "\"eth0\" is neither a CIDR"),
    ] {
        let error = KubeProxyConfiguration::parse(&format!("{PROXY}{text}")).expect_err(text);
        assert!(format!("{error:#}").contains(words), "{text}: {error:#}");
    }
    KubeProxyConfiguration::parse(&format!("{PROXY}bindAddress: 0.0.0.0")).expect("as kubeadm writes it");
    let error = KubeProxyConfiguration::parse(SCHEDULER).expect_err("another kind");
    assert!(error.to_string().contains("expected kubeproxy.config.k8s.io/v1alpha1"), "{error}");
}

#[test]
fn the_file_overrides_flags_except_the_hostname() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/options/example.yaml");
    let words = [
        "kube-proxy",
        "--config",
        path,
        "--hostname-override=own",
        "--proxy-mode=iptables",
        "--ipvs-strict-arp",
    ];
    let mut flags = Only::parse_from(words).flags;
    let settings = flags.merge().expect("valid");
    assert_eq!(
        (flags.hostname_override.as_deref(), flags.cluster_cidr.as_deref()),
        (Some("own"), Some("10.1.0.0/16"))
    );
    assert_eq!(
        (settings.mode, settings.masquerade_all, settings.ipvs.strict_arp),
        (ProxyMode::Ipvs, true, true)
    );
    assert_eq!(settings.node_port_addresses, [NodePortAddress::Primary]);
    let on = |port| Listen::On(([0, 0, 0, 0], port).into());
    assert_eq!(
        (settings.healthz, settings.metrics, settings.oom_score_adj),
        (on(10256), on(10249), Some(-999))
    );
    assert_eq!(settings.conntrack.tcp_established, Duration::from_hours(24));
    let args = KubeProxyArgs { kube_proxy_arg: vec![format!("config={path}")] };
    let in_agent = args.settings().expect("the agent's own fields are only warned about");
    assert_eq!((in_agent.mode, in_agent.oom_score_adj), (ProxyMode::Ipvs, None));
}

#[test]
fn an_agent_takes_the_same_flags() {
    let default = in_agent("").expect("valid");
    assert_eq!(
        (default.mode, default.healthz, default.metrics),
        (ProxyMode::Nftables, Listen::Loopback, Listen::Loopback)
    );
    let settings = in_agent("proxy-mode=ipvs ipvs-strict-arp masquerade-all=true metrics-bind-address= v=2")
        .expect("valid");
    assert_eq!((settings.mode, settings.metrics), (ProxyMode::Ipvs, Listen::Disabled));
    assert!(settings.ipvs.strict_arp && settings.masquerade_all);
    for (args, expected) in [
        ("kubeconfig=/k", "use --server and --token"),
        ("proxy-mode=userspace", "unknown proxy mode"),
        ("nodeport-addresses=primary,10.0.0.0/8", "cannot be combined"),
        ("detect-local-mode=NodeCIDR", "--detect-local-mode is not supported"),
    ] {
        let error = in_agent(args).expect_err(args);
        assert!(error.starts_with("--kube-proxy-arg: ") && error.contains(expected), "{args}: {error}");
    }
}

#[test]
fn an_agent_serves_localhost_unless_its_flags_say_otherwise() {
    for (args, expected) in [
        ("", Some(true)),
        ("iptables-localhost-nodeports=false", Some(false)),
        ("nodeport-addresses=192.0.2.0/24", Some(false)),
        ("nodeport-addresses=127.0.0.0/8", Some(true)),
        ("nodeport-addresses=primary iptables-localhost-nodeports", Some(true)),
        ("proxy-mode=iptables", Some(false)),
        ("proxy-mode=ipvs iptables-localhost-nodeports=true", None),
    ] {
        assert_eq!(in_agent(args).ok().map(|settings| settings.serves_localhost), expected, "{args}");
    }
}
