//! Flags of `skiff kubelet`. They override the configuration file.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use component::identity::Identity;
use component::options::read;
use k8s_openapi::api::core::v1::Taint;

use super::config_file::KubeletConfiguration;
use super::credential_providers::CredentialFlags;
use super::eviction::RoomFlags;
use super::self_signed;
use super::values::{node_name, set, size, socket};

/// What the kubelet is told. Each flag goes before what the file of `--config` says.
#[derive(Args, Clone, Debug)]
pub struct KubeletFlags {
    /// How the API server is reached, and as whom
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// By what the kubelet gets a certificate as its node, and with it --kubeconfig, if it has none yet
    #[arg(long)]
    pub bootstrap_kubeconfig: Option<PathBuf>,
    /// Where the certificates are that it got
    #[arg(long, default_value = "/var/lib/kubelet/pki")]
    pub cert_dir: PathBuf,
    /// A file with a KubeletConfiguration
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// The runtime's socket, such as unix:///run/containerd/containerd.sock; without it the kubelet runs a containerd of
    /// its own
    #[arg(long)]
    pub container_runtime_endpoint: Option<String>,
    /// Name of the node; the host's name by default
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// Addresses of the node; that of the default route by default
    #[arg(long, value_delimiter = ',')]
    pub node_ip: Vec<IpAddr>,
    /// Everything the kubelet keeps lies below this folder
    #[arg(long, default_value = "/var/lib/kubelet")]
    pub root_dir: PathBuf,
    /// Addresses of the cluster's DNS
    #[arg(long, value_delimiter = ',')]
    pub cluster_dns: Option<Vec<IpAddr>>,
    /// Domain of the cluster
    #[arg(long)]
    pub cluster_domain: Option<String>,
    /// Address that the kubelet's server listens on
    #[arg(long)]
    pub address: Option<IpAddr>,
    /// Port that it listens on
    #[arg(long)]
    pub port: Option<u16>,
    /// Port that health is served on, without TLS; 0 for none
    #[arg(long)]
    pub healthz_port: Option<u16>,
    /// Address that health is served on
    #[arg(long)]
    pub healthz_bind_address: Option<IpAddr>,
    /// Certificate of the kubelet's server; without one it makes one itself if it knows its clients' CA, and does not serve
    /// otherwise
    #[arg(long)]
    pub tls_cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long)]
    pub tls_private_key_file: Option<PathBuf>,
    /// Who signs the certificates of the server's clients
    #[arg(long)]
    pub client_ca_file: Option<PathBuf>,
    /// Taints that the node registers with, such as key=value:NoSchedule
    #[arg(long, value_delimiter = ',', value_parser = taint)]
    pub register_with_taints: Option<Vec<Taint>>,
    /// Labels that the node registers with, such as key=value
    #[arg(long, value_delimiter = ',', value_parser = label)]
    pub node_labels: Vec<(String, String)>,
    /// The most pods
    #[arg(long)]
    pub max_pods: Option<u32>,
    /// Range of the node's pods, when it is not for a controller to say
    #[arg(long)]
    pub pod_cidr: Option<String>,
    /// Folder of manifests of pods that the node runs by itself
    #[arg(long)]
    pub pod_manifest_path: Option<PathBuf>,
    /// Size from which on a container's log goes on in a new file, such as 10Mi
    #[arg(long, value_parser = size)]
    pub container_log_max_size: Option<u64>,
    /// How many files of one container's log are kept; at least 2
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..))]
    pub container_log_max_files: Option<u16>,
    /// Kernel settings that pods may have although they may harm others, such as kernel.msg*
    #[arg(long, value_delimiter = ',')]
    pub allowed_unsafe_sysctls: Option<Vec<String>>,
    /// Cgroup below which the pods' cgroups are made
    #[arg(long)]
    pub cgroup_root: Option<String>,
    /// The most bytes of a pod's packet, as the way to other nodes allows; by default what the system thinks right
    #[arg(long)]
    pub network_plugin_mtu: Option<u32>,
    #[command(flatten)]
    room: RoomFlags,
    #[command(flatten)]
    pub cloud: CloudNode,
    #[command(flatten)]
    pub credentials: CredentialFlags,
}

/// What a node knows of the cloud that it is in.
#[derive(Args, Clone, Debug, Default)]
pub struct CloudNode {
    /// Wait until a cloud controller manager has said what the node is; there is no cloud in this program
    #[arg(long, value_parser = ["external"])]
    pub cloud_provider: Option<String>,
    /// What the cloud calls this machine, when it is not for the cloud to find out
    #[arg(long)]
    pub provider_id: Option<String>,
}

impl CloudNode {
    /// Tells the kubelet.
    pub fn apply(&self, config: &mut crate::Config) {
        config.external_cloud = self.cloud_provider.is_some();
        config.provider_id.clone_from(&self.provider_id);
    }
}

impl KubeletFlags {
    /// The configuration, from the flags and the file.
    pub fn merged(
        &self,
        file: &KubeletConfiguration,
        serving: Option<Arc<Identity>>,
    ) -> Result<crate::Config> {
        let mut config = crate::Config::new(node_name(self.hostname_override.as_deref())?, &self.root_dir);
        // Pods of a kubelet that is told no DNS get the node's, as upstream has it.
        config.cluster_dns = Vec::new();
        file.apply(&mut config)?;
        config.node_ips.clone_from(&self.node_ip);
        if let Some(endpoint) = &self.container_runtime_endpoint {
            config.runtime_endpoint = Some(socket(endpoint)?);
        }
        set(&mut config.cluster_dns, &self.cluster_dns);
        set(&mut config.cluster_domain, &self.cluster_domain);
        set(&mut config.cgroup_root, &self.cgroup_root);
        set(&mut config.max_pods, &self.max_pods);
        set(&mut config.container_log_max_size, &self.container_log_max_size);
        set(&mut config.container_log_max_files, &self.container_log_max_files.map(usize::from));
        set(&mut config.allowed_unsafe_sysctls, &self.allowed_unsafe_sysctls);
        set(&mut config.taints, &self.register_with_taints);
        config.static_pod_path = self.pod_manifest_path.clone().or(config.static_pod_path);
        config.pod_cidr = self.pod_cidr.clone().or(config.pod_cidr);

        config.pod_mtu = self.network_plugin_mtu;

        config.labels = self.node_labels.iter().cloned().collect::<BTreeMap<_, _>>();
        self.room.apply(file, &mut config)?;
        self.cloud.apply(&mut config);
        config.provider_id = config.provider_id.or_else(|| file.provider_id.clone());
        config.credential_providers = self.credentials.providers()?;
        config.server = self.server(file, serving)?;
        Ok(config)
    }

    /// The kubelet's own server: all three files, or none; with a certificate that it was given, the CA alone.
    fn server(
        &self,
        file: &KubeletConfiguration,
        serving: Option<Arc<Identity>>,
    ) -> Result<Option<(SocketAddr, crate::config::ServerTls)>> {
        let certificate = self.tls_cert_file.as_ref().or(file.tls_cert_file.as_ref());
        let key = self.tls_private_key_file.as_ref().or(file.tls_private_key_file.as_ref());
        let client_ca = self.client_ca_file.as_ref().or(file.authentication.x509.client_ca_file.as_ref());
        let client_ca_file = client_ca.cloned();
        let client_ca = client_ca.map(|path| read("--client-ca-file", path)).transpose()?;
        let (identity, client_ca) = match (serving, certificate, key, client_ca) {
            (Some(identity), None, None, Some(client_ca)) => (identity, client_ca),
            (None, None, None, None) => {
                tracing::warn!(
                    "no certificate to serve with: logs of this node cannot be read through the API"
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
                bail!("--tls-cert-file, --tls-private-key-file and --client-ca-file are needed together")
            }
            (Some(_), ..) => {
                bail!("serverTLSBootstrap needs --client-ca-file, and no certificate of its own")
            }
        };
        let tls = crate::config::ServerTls {
            identity,
            client_ca,
            client_ca_file,
            clients: vec![pki::KUBELET_CLIENT.to_owned()],
        };
        let address = self.address.or(file.address).unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        Ok(Some((SocketAddr::new(address, self.port.or(file.port).unwrap_or(10250)), tls)))
    }

    /// The node's addresses.
    pub fn addresses(&self) -> Vec<IpAddr> {
        match self.node_ip.as_slice() {
            [] => vec![host::system::primary_address()],
            told => told.to_vec(),
        }
    }

    /// The address of the health endpoint, unless it is disabled.
    pub fn health(&self, file: &KubeletConfiguration) -> Option<SocketAddr> {
        let port = self.healthz_port.or(file.healthz_port).unwrap_or(10248);
        let address = self.healthz_bind_address.or(file.healthz_bind_address);
        (port != 0).then(|| SocketAddr::new(address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), port))
    }
}

/// `key=value`
fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) =
        text.split_once('=').ok_or_else(|| format!("{text:?} is not of the form key=value"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// `key=value:Effect` or `key:Effect`
fn taint(text: &str) -> Result<Taint, String> {
    let bad = || format!("{text:?} is not of the form key=value:NoSchedule");
    let (what, effect) = text.rsplit_once(':').ok_or_else(bad)?;
    let (key, value) = what.split_once('=').map_or((what, None), |(key, value)| (key, Some(value)));
    if key.is_empty() || !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        return Err(bad());
    }
    Ok(Taint {
        key: key.to_owned(),
        value: value.filter(|value| !value.is_empty()).map(str::to_owned),
        effect: effect.to_owned(),
        time_added: None,
    })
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

    fn flags(words: &str) -> Result<KubeletFlags, clap::Error> {
        Only::try_parse_from(format!("kubelet --kubeconfig /k {words}").split_whitespace())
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
    fn flags_go_before_the_file() {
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
        let config = given.merged(&without_ca, None).expect("merged");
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
        assert_eq!((config.container_log_max_size, config.container_log_max_files), (5 << 20, 3));
        given.tls_cert_file = Some("/cert".into());
        let half = given.merged(&without_ca, None).expect_err("a certificate without a key");
        assert!(half.to_string().contains("needed together"), "{half}");
    }

    #[test]
    fn what_is_not_understood_is_refused_by_name() {
        let unknown = flags("--seccomp-default").expect_err("not supported").to_string();
        assert!(unknown.contains("--seccomp-default"), "{unknown}");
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
        let taints =
            flags("--register-with-taints a=b:NoExecute,c:NoSchedule").expect("taints").register_with_taints;
        let taints = taints.expect("taints");
        assert_eq!((taints[0].value.as_deref(), taints[1].value.as_deref()), (Some("b"), None));
    }
}
