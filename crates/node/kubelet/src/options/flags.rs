//! Flags of `skiff kubelet`. They override the configuration file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use api_client::identity::Identity;
use api_client::options::read;
use clap::Args;
use clap::builder::PossibleValue;

use super::config_file::KubeletConfiguration;
use super::credential_providers::CredentialFlags;
use super::runtime::RuntimeFlags;
use super::self_signed;
use super::shared::SharedFlags;
use super::values::{node_name, override_with, parse_socket};

/// Flags of `skiff kubelet`.
#[derive(Args, Clone, Debug)]
#[command(after_help = super::shared::PROGRAM.help())]
pub struct KubeletFlags {
    /// Kubeconfig for the API server
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Kubeconfig for requesting a client certificate and writing --kubeconfig, if the kubelet has no valid certificate
    #[arg(long)]
    pub bootstrap_kubeconfig: Option<PathBuf>,
    /// Directory of the kubelet's certificates
    #[arg(long, default_value = "/var/lib/kubelet/pki")]
    pub cert_dir: PathBuf,
    /// CRI socket, such as unix:///run/containerd/containerd.sock; by default the kubelet runs a runtime itself
    #[arg(long)]
    pub container_runtime_endpoint: Option<String>,
    #[command(flatten)]
    runtime: RuntimeFlags,
    /// Node name; defaults to the hostname
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// IP addresses of the node; defaults to the source address of the default route
    #[arg(long, value_delimiter = ',')]
    pub node_ip: Vec<IpAddr>,
    /// Directory for the kubelet's state
    #[arg(long, default_value = "/var/lib/kubelet")]
    pub root_dir: PathBuf,
    /// IP addresses of the cluster DNS
    #[arg(long, value_delimiter = ',', num_args = 0..=1)]
    pub cluster_dns: Option<Vec<IpAddr>>,
    /// Cluster DNS domain
    #[arg(long)]
    pub cluster_domain: Option<String>,
    /// IP address that the kubelet's API listens on
    #[arg(long)]
    pub address: Option<IpAddr>,
    /// Port that the kubelet's API listens on
    #[arg(long)]
    pub port: Option<u16>,
    /// Serving certificate file; by default it is self-signed, or without --client-ca-file the kubelet's API is
    /// disabled
    #[arg(long)]
    pub tls_cert_file: Option<PathBuf>,
    /// Private key file for --tls-cert-file
    #[arg(long)]
    pub tls_private_key_file: Option<PathBuf>,
    /// CA bundle for verifying clients of the kubelet's API
    #[arg(long)]
    pub client_ca_file: Option<PathBuf>,
    /// CIDR of this node's pod IPs, if no controller allocates one
    #[arg(long)]
    pub pod_cidr: Option<String>,
    /// Parent cgroup of the pods' cgroups
    #[arg(long)]
    pub cgroup_root: Option<String>,
    /// MTU of pod interfaces, which must fit the pod network; defaults to the system's
    #[arg(long)]
    pub network_plugin_mtu: Option<u32>,
    #[command(flatten)]
    shared: SharedFlags,
    #[command(flatten)]
    cloud: CloudNodeFlags,
    #[command(flatten)]
    credentials: CredentialFlags,
}

/// The cloud provider flags of a node.
#[derive(Args, Clone, Debug, Default)]
pub struct CloudNodeFlags {
    /// Wait for a cloud controller manager to initialize the node; there are no in-tree providers
    #[arg(long, value_parser = clap::builder::PossibleValuesParser::new(["external".into(), PossibleValue::new("").hide(true)]))]
    pub cloud_provider: Option<String>,
    /// The node's ID at the cloud provider; by default the provider determines it
    #[arg(long)]
    pub provider_id: Option<String>,
}

impl CloudNodeFlags {
    /// Applies the flags.
    pub fn apply(&self, config: &mut crate::Config) {
        config.external_cloud = self.cloud_provider.as_deref() == Some("external");
        config.provider_id =
            self.provider_id.clone().filter(|id| !id.is_empty()).or(config.provider_id.take());
    }
}

impl KubeletFlags {
    /// The KubeletConfiguration of `--config`, `--config-dir` and the flags that stand for a field.
    pub fn configuration(&self) -> Result<KubeletConfiguration> {
        self.shared.configuration()
    }

    /// The configuration, from the flags and the file.
    pub fn to_config(
        &self,
        file: &KubeletConfiguration,
        serving: Option<Arc<Identity>>,
    ) -> Result<crate::Config> {
        let mut config = crate::Config::new(node_name(self.hostname_override.as_deref())?, &self.root_dir);
        // As upstream, pods use the node's resolver if no cluster DNS is set.
        config.cluster_dns = Vec::new();
        file.apply(&mut config)?;

        config.node_ips = self.node_ips();
        if let Some(endpoint) = &self.container_runtime_endpoint {
            config.runtime_endpoint = Some(parse_socket(endpoint)?);
        }
        override_with(&mut config.cluster_dns, &self.cluster_dns);
        override_with(&mut config.cluster_domain, &self.cluster_domain);
        override_with(&mut config.cgroup_root, &self.cgroup_root);
        config.pod_cidr = self.pod_cidr.clone().or(config.pod_cidr).filter(|cidr| !cidr.is_empty());
        config.pod_mtu = self.network_plugin_mtu;

        self.shared.apply(file, &mut config)?;
        self.cloud.apply(&mut config);
        config.provider_id = config.provider_id.or_else(|| file.provider_id.clone());
        config.credential_providers = self.credentials.providers()?;
        self.runtime.apply(&mut config)?;
        config.server = self.server(file, serving)?;
        Ok(config)
    }

    /// The address and TLS settings of the kubelet's API, if it is enabled. `serving` is a bootstrapped certificate.
    fn server(
        &self,
        file: &KubeletConfiguration,
        serving: Option<Arc<Identity>>,
    ) -> Result<Option<(SocketAddr, crate::config::ServerTls)>> {
        let certificate = self.tls_cert_file.as_ref().or(file.tls_cert_file.as_ref());
        let key = self.tls_private_key_file.as_ref().or(file.tls_private_key_file.as_ref());
        let client_ca_file =
            self.client_ca_file.as_ref().or(file.authentication.x509.client_ca_file.as_ref());
        let client_ca = client_ca_file.map(|path| read("--client-ca-file", path)).transpose()?;

        let (identity, client_ca) = match (serving, certificate, key, client_ca) {
            (Some(identity), None, None, Some(client_ca)) => (identity, client_ca),
            (None, None, None, None) => {
                tracing::warn!(
                    "no serving certificate: the kubelet's API (logs, exec) is disabled; pass --client-ca-file to enable it"
                );
                return Ok(None);
            }
            (None, Some(certificate), Some(key), Some(client_ca)) => (
                Identity::from_files(certificate, key).context("--tls-cert-file, --tls-private-key-file")?,
                client_ca,
            ),
            (None, None, None, Some(client_ca)) => {
                let node = node_name(self.hostname_override.as_deref())?;
                (self_signed::load_or_create(&self.cert_dir, &node, &self.addresses())?, client_ca)
            }
            (None, ..) => {
                bail!("--tls-cert-file, --tls-private-key-file and --client-ca-file must be set together")
            }
            (Some(_), ..) => {
                bail!(
                    "serverTLSBootstrap requires --client-ca-file, and excludes --tls-cert-file and --tls-private-key-file"
                )
            }
        };

        let tls = crate::config::ServerTls {
            identity,
            client_ca,
            client_ca_file: client_ca_file.cloned(),
            clients: vec![pki::KUBELET_CLIENT.to_owned()],
        };
        let address = self.address.or(file.address).unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        Ok(Some((SocketAddr::new(address, self.port.or(file.port).unwrap_or(10250)), tls)))
    }

    /// `--node-ip`, in which `0.0.0.0` and `::` stand for the host's address of that family.
    fn node_ips(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for address in &self.node_ip {
            if !address.is_unspecified() {
                addresses.push(*address);
                continue;
            }
            match host::network::links::primary_address(host::network::ip_family::IpFamily::of(*address)) {
                Ok(primary) => addresses.extend(primary),
                Err(error) => tracing::warn!(%error, "failed to list the host's addresses"),
            }
        }
        addresses
    }

    /// The node's addresses.
    pub fn addresses(&self) -> Vec<IpAddr> {
        match self.node_ips().as_slice() {
            [] => vec![host::network::primary_address()],
            reported => reported.to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Only {
        #[command(flatten)]
        flags: KubeletFlags,
    }

    fn flags(message: &str) -> Result<KubeletFlags, clap::Error> {
        Only::try_parse_from(format!("kubelet --kubeconfig /k {message}").split_whitespace())
            .map(|only| only.flags)
    }

    const FILE: &str = "
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDNS: [10.0.0.10]
clusterDomain: from.file
maxPods: 7
providerID: aws:///z/i-1
staticPodPath: /manifests
containerLogMaxSize: 5Mi
shutdownGracePeriod: 30s
shutdownGracePeriodCriticalPods: 10s
registerWithTaints: [{key: a, value: b, effect: NoSchedule}]
authentication: {anonymous: {enabled: false}, x509: {clientCAFile: /ca}}
";

    #[test]
    fn flags_override_the_file() {
        let file = KubeletConfiguration::parse(FILE).expect("a configuration");
        let given = flags(
            "--max-pods 9 --hostname-override Me --node-labels=a=b,c=d --root-dir /r --node-ip 192.0.2.1 \
             --container-runtime-endpoint unix:///c.sock --pod-cidr 10.1.0.0/24 --cloud-provider=external \
             --container-log-max-files 3",
        );
        let mut given = given.expect("flags");
        given.tls_cert_file = None;
        let mut without_ca = file.clone();
        without_ca.authentication.x509.client_ca_file = None;
        let config = given.to_config(&without_ca, None).expect("merged");
        assert_eq!(
            (config.max_pods, config.node_name.as_str(), config.cluster_domain.as_str()),
            (9, "me", "from.file")
        );
        assert_eq!(config.cluster_dns, [IpAddr::from([10, 0, 0, 10])]);
        assert_eq!(config.labels.get("c").map(String::as_str), Some("d"));
        assert_eq!(config.runtime_endpoint.as_deref(), Some(std::path::Path::new("/c.sock")));
        assert_eq!((config.taints[0].key.as_str(), config.taints[0].effect.as_str()), ("a", "NoSchedule"));
        assert_eq!(config.pod_cidr.as_deref(), Some("10.1.0.0/24"));
        assert_eq!((config.external_cloud, config.provider_id.as_deref()), (true, Some("aws:///z/i-1")));
        assert_eq!(config.static_pod_path.as_deref(), Some(std::path::Path::new("/manifests")));

        assert!(!config.shutdown.is_empty());
        assert_eq!((config.logs.max_size, config.logs.max_files), (5 << 20, 3));
        given.tls_cert_file = Some("/cert".into());
        let half = given.to_config(&without_ca, None).expect_err("a certificate without a key");
        assert!(half.to_string().contains("must be set together"), "{half}");
    }

    #[test]
    fn invalid_flags_are_refused_by_name() {
        let unknown = flags("--manifest-url").expect_err("not supported").to_string();
        assert!(unknown.contains("--manifest-url"), "{unknown}");
        for bad in [
            "--register-with-taints a=b:Sometimes",
            "--register-with-taints x",
            "--node-labels a",
            "--cloud-provider aws",
            "--container-log-max-files 1",
            "--container-log-max-size big",
        ] {
            assert!(flags(bad).is_err(), "{bad}");
        }
        let taints = flags("--register-with-taints a=b:NoExecute,c:NoSchedule")
            .expect("taints")
            .shared
            .register_with_taints;
        let taints = taints.expect("taints");
        assert_eq!((taints[0].value.as_deref(), taints[1].value.as_deref()), (Some("b"), None));
    }
}
