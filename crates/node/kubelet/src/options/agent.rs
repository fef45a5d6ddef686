//! `--kubelet-arg`: flags and configuration files for the kubelet inside `skiff agent`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_client::clients::ClientAuthenticator;
use api_client::options::read_text;
use api_machinery::quantity::Quantity;
use clap::Args;

use super::config_file::KubeletConfiguration;
use super::shared::{PROGRAM, SharedFlags};
use super::values::parse_socket;

/// Where k3s and kubeadm keep their cluster's CA and the kubelet's certificate. Such a path stands for the agent's own file: what
/// is left there after a move belongs to the old cluster, whose users must not keep their access.
const CLUSTER_FILES: [&str; 6] = [
    "agent/client-ca.crt",
    "server/tls/client-ca.crt",
    "agent/serving-kubelet.crt",
    "agent/serving-kubelet.key",
    "kubernetes/pki/ca.crt",
    "kubernetes/ssl/ca.crt",
];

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
    #[arg(long)]
    client_ca_file: Option<PathBuf>,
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
        let x509 = &mut file.authentication.x509;
        x509.client_ca_file = flags.client_ca_file.or(x509.client_ca_file.take());

        file.apply_to_agent(config)?;
        flags.shared.apply(&file, config)
    }
}

/// The path of a field, unless it stands for a file that the agent has from its server.
fn users_own_file<'a>(field: &str, path: Option<&'a Path>) -> Option<&'a Path> {
    let path = path?;
    if CLUSTER_FILES.iter().any(|known| path.ends_with(known)) {
        tracing::warn!("--kubelet-arg: {field}: using this cluster's file in place of {}", path.display());
        return None;
    }
    Some(path)
}

impl KubeletConfiguration {
    fn further_client_ca(&self) -> Result<Option<PathBuf>> {
        const FIELD: &str = "authentication.x509.clientCAFile";
        let Some(path) = users_own_file(FIELD, self.authentication.x509.client_ca_file.as_deref()) else {
            return Ok(None);
        };

        let bundle = read_text(FIELD, path)?;
        ClientAuthenticator::new(Some(bundle.as_bytes()), None)
            .with_context(|| format!("{FIELD}: {}", path.display()))?;
        Ok(Some(path.to_owned()))
    }

    /// Applies the file to an agent's kubelet. A field that the agent sets itself is refused unless it has the agent's value.
    fn apply_to_agent(&self, config: &mut crate::Config) -> Result<()> {
        fn differs<T: PartialEq>(field: &Option<T>, own: &T) -> bool {
            field.as_ref().is_some_and(|value| value != own)
        }
        const CERTIFICATES: &str = "the agent obtains its certificates from the server, and renews them";

        let endpoint = self.container_runtime_endpoint.as_deref().map(parse_socket).transpose()?;
        let address = self.address.filter(|address| !address.is_unspecified());
        let certificate = users_own_file("tlsCertFile", self.tls_cert_file.as_deref());
        let key = users_own_file("tlsPrivateKeyFile", self.tls_private_key_file.as_deref());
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
            ("tlsCertFile", certificate.is_some(), CERTIFICATES),
            ("tlsPrivateKeyFile", key.is_some(), CERTIFICATES),
        ];
        let mut conflicts = Vec::new();
        for (field, _, remedy) in owned.into_iter().filter(|(_, conflicts, _)| *conflicts) {
            conflicts.push(format!("{field}: only supported by a standalone kubelet: {remedy}"));
        }
        ensure!(conflicts.is_empty(), "{}", conflicts.join("\n"));

        if self.rotate_certificates == Some(false) {
            tracing::warn!("--kubelet-arg: rotateCertificates has no effect: {CERTIFICATES}");
        }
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
        config.further_client_ca = self.further_client_ca()?;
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
    fn a_client_ca_is_added_unless_it_is_that_of_another_distributions_cluster() {
        let further_ca = |path: &str| {
            let mut config = crate::Config::new("n", "/d");
            let args =
                KubeletArgs { kubelet_arg: vec![format!("client-ca-file={path}")], ..Default::default() };
            args.apply(&mut config).map(|()| config.further_client_ca)
        };

        assert_eq!(further_ca("/var/lib/rancher/k3s/agent/client-ca.crt").expect("the cluster's"), None);
        assert_eq!(further_ca("/etc/kubernetes/pki/ca.crt").expect("the cluster's"), None);
        further_ca("/no/such/ca.crt").expect_err("missing");
        further_ca("/dev/null").expect_err("no certificate");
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
