//! `--kubelet-arg`: flags and configuration files for the kubelet inside `skiff agent`.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use api_machinery::quantity::Quantity;
use clap::Args;

use super::config_file::KubeletConfiguration;
use super::shared::{PROGRAM, SharedFlags};
use super::values::parse_socket;

/// The kubelet's arguments in `skiff server` and `skiff agent`.
#[derive(Args, Clone, Debug, Default)]
pub struct KubeletArgs {
    /// Pass a flag to the kubelet, such as max-pods=200 or config=FILE; may be repeated
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    pub kubelet_arg: Vec<String>,
    /// Disk space on this node for the last day's exits, log lines and usage; 0 keeps none, and deletes them
    #[arg(long, default_value = "32Mi", value_parser = parse_last_day_size, value_name = "SIZE")]
    pub last_day_max_size: u64,
}

fn parse_last_day_size(text: &str) -> Result<u64> {
    let bytes = Quantity::parse(text).ok().and_then(|size| u64::try_from(size.units()).ok());
    bytes
        .filter(|bytes| *bytes == 0 || (1 << 20..=1 << 28).contains(bytes))
        .context("must be 0, or a size from 1Mi to 256Mi")
}

/// The flags that an agent's kubelet takes.
#[derive(Args)]
struct AgentKubeletFlags {
    #[command(flatten)]
    shared: SharedFlags,
    #[arg(long)]
    address: Option<IpAddr>,
    /// Only what pods are told, such as the address of NodeLocal DNSCache. The agent still serves its own `--cluster-dns`.
    #[arg(long, value_delimiter = ',')]
    cluster_dns: Option<Vec<IpAddr>>,
}

impl KubeletArgs {
    /// Applies the arguments over the agent's own settings.
    pub fn apply(&self, config: &mut crate::Config) -> Result<()> {
        config.logs.last_day_max_size = self.last_day_max_size;
        self.parse_and_apply(config).context("--kubelet-arg")
    }

    fn parse_and_apply(&self, config: &mut crate::Config) -> Result<()> {
        let (flags, warnings) =
            PROGRAM.parse_args::<AgentKubeletFlags>(&self.kubelet_arg).map_err(anyhow::Error::msg)?;
        for warning in &warnings {
            tracing::warn!("--kubelet-arg: {warning}");
        }
        api_client::options::extend_log_filter(&PROGRAM.log_directives(&self.kubelet_arg));

        let mut file = flags.shared.configuration()?;
        file.is_in_agent = true;
        file.address = flags.address.or(file.address);
        file.cluster_dns = flags.cluster_dns.or(file.cluster_dns);

        file.apply_to_agent(config)?;
        flags.shared.apply(&file, config)
    }
}

impl KubeletConfiguration {
    /// Applies the file to an agent's kubelet. A field that the agent sets itself is refused unless it has the agent's value.
    fn apply_to_agent(&self, config: &mut crate::Config) -> Result<()> {
        fn differs<T: PartialEq>(field: &Option<T>, own: &T) -> bool {
            field.as_ref().is_some_and(|value| value != own)
        }
        const CERTIFICATES: &str = "the agent obtains its certificates from the server, and renews them";

        let endpoint = self.container_runtime_endpoint.as_deref().map(parse_socket).transpose()?;
        let address = self.address.filter(|address| !address.is_unspecified());
        // Each field, whether it conflicts, and the remedy.
        let owned = [
            ("address", address.is_some_and(|ip| config.node_ips.first() != Some(&ip)), "use --node-ip"),
            ("port", differs(&self.port, &10250), "the agent's kubelet listens on port 10250"),
            ("clusterDomain", differs(&self.cluster_domain, &config.cluster_domain), "use --cluster-domain"),
            (
                "containerRuntimeEndpoint",
                endpoint.is_some() && endpoint != config.runtime_endpoint,
                "use --container-runtime-endpoint",
            ),
            ("cgroupRoot", differs(&self.cgroup_root, &config.cgroup_root), "use --cgroup-root"),
            ("tlsCertFile", self.tls_cert_file.is_some(), CERTIFICATES),
            ("tlsPrivateKeyFile", self.tls_private_key_file.is_some(), CERTIFICATES),
            ("rotateCertificates", differs(&self.rotate_certificates, &true), CERTIFICATES),
            (
                "authentication.x509.clientCAFile",
                self.authentication.x509.client_ca_file.is_some(),
                CERTIFICATES,
            ),
        ];
        let mut conflicts = Vec::new();
        for (field, _, remedy) in owned.into_iter().filter(|(_, conflicts, _)| *conflicts) {
            conflicts.push(format!("{field}: only supported by a standalone kubelet: {remedy}"));
        }
        ensure!(conflicts.is_empty(), "{}", conflicts.join("\n"));

        if self.pod_cidr.is_some() {
            tracing::warn!(
                "--kubelet-arg: podCIDR has no effect: the node gets its range from --cluster-cidr"
            );
        }
        if address != self.address {
            tracing::warn!(
                "--kubelet-arg: address has no effect: the kubelet listens on the node's address and on loopback"
            );
        }

        // Upstream listens on all addresses, unless it is given one.
        config.local_listeners.server = address.is_none();
        config.provider_id = self.provider_id.clone();
        self.apply(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_refuses_standalone_fields() {
        let head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
        let report = |text: &str| {
            let mut config = crate::Config::new("n", "/d");
            let file = KubeletConfiguration::parse(&format!("{head}{text}")).expect("sound");
            file.apply_to_agent(&mut config)
                .and_then(|()| SharedFlags::default().apply(&file, &mut config))
                .map(|()| config)
        };
        let usual = crate::Config::new("n", "/d");
        let config =
            report("maxPods: 7\nserializeImagePulls: true\nshutdownGracePeriod: 30s\nevictionHard: {pid.available: 5%}").expect("told");
        assert_eq!((config.max_pods, config.cluster_dns), (7, usual.cluster_dns));
        assert_eq!((config.parallel_pulls, usual.parallel_pulls), (1, usize::MAX));
        assert!(!config.shutdown.is_empty() && config.pressure != usual.pressure);
        let error = report("clusterDomain: x.y").expect_err("the server's to say");
        assert_eq!(
            error.to_string(),
            "clusterDomain: only supported by a standalone kubelet: use --cluster-domain"
        );
    }

    #[test]
    fn false_and_zero_reach_the_kubelet() {
        let text = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nenableServer: false\n\
                enableDebuggingHandlers: false\nenableSystemLogHandler: false\ncpuCFSQuota: false\n\
                resolvConf: ''\nmaxPods: 0\ncontainerRuntimeEndpoint: ''";
        let mut config = crate::Config::new("n", "/d");
        KubeletConfiguration::parse(text).expect("valid").apply_to_agent(&mut config).expect("applied");
        let enabled = config.endpoints;
        assert_eq!(
            [enabled.server, enabled.debugging, enabled.system_logs, config.cpu_cfs_quota],
            [false; 4]
        );
        assert_eq!((config.resolv_conf.to_str(), config.max_pods), (Some(""), 110));
    }
}
