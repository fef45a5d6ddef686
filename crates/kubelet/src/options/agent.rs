//! The configuration file of the kubelet inside `skiff agent`, given by `--kubelet-arg`.

use std::path::Path;

use anyhow::{Context as _, Result, bail};

use super::config_file::KubeletConfiguration;
use super::eviction::EvictionFlags;

impl KubeletConfiguration {
    /// Checks the file of `--kubelet-arg`, so that a server reports errors and warnings before it starts its agent.
    pub fn check_for_agent(path: &Path) -> Result<()> {
        let file = Self::of_file("--kubelet-arg", path)?;
        file.apply_inside(&mut crate::Config::new("", ""))
            .with_context(|| format!("--kubelet-arg: {}", path.display()))
    }

    /// Applies the file to an agent's kubelet, and refuses the fields that the agent sets itself.
    pub fn apply_inside(&self, config: &mut crate::Config) -> Result<()> {
        let alone = [
            ("address", self.address.is_some()),
            ("port", self.port.is_some()),
            ("healthzBindAddress", self.healthz_bind_address.is_some()),
            ("healthzPort", self.healthz_port.is_some()),
            ("clusterDNS", self.cluster_dns.is_some()),
            ("clusterDomain", self.cluster_domain.is_some()),
            ("containerRuntimeEndpoint", self.container_runtime_endpoint.is_some()),
            ("podCIDR", self.pod_cidr.is_some()),
            ("providerID", self.provider_id.is_some()),
            ("cgroupRoot", self.cgroup_root.is_some()),
            ("tlsCertFile", self.tls_cert_file.is_some()),
            ("tlsPrivateKeyFile", self.tls_private_key_file.is_some()),
            ("rotateCertificates", self.rotate_certificates.is_some()),
            ("serverTLSBootstrap", self.server_tls_bootstrap),
            ("authentication.x509.clientCAFile", self.authentication.x509.client_ca_file.is_some()),
        ];
        if let Some((field, _)) = alone.iter().find(|(_, is_said)| *is_said) {
            bail!("{field}: only supported by a standalone kubelet");
        }
        self.apply(config)?;
        EvictionFlags::default().apply(self, config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_refuses_standalone_fields() {
        let head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
        let tell = |text: &str| {
            let mut config = crate::Config::new("n", "/d");
            let file = KubeletConfiguration::parse(&format!("{head}{text}")).expect("sound");
            file.apply_inside(&mut config).map(|()| config)
        };
        let usual = crate::Config::new("n", "/d");
        let config =
            tell("maxPods: 7\nserializeImagePulls: true\nshutdownGracePeriod: 30s\nevictionHard: {pid.available: 5%}").expect("told");
        assert_eq!((config.max_pods, config.cluster_dns), (7, usual.cluster_dns));
        assert_eq!((config.parallel_pulls, usual.parallel_pulls), (1, usize::MAX));
        assert!(!config.shutdown.is_empty() && config.pressure != usual.pressure);
        let error = tell("clusterDomain: x.y").expect_err("the server's to say");
        assert_eq!(error.to_string(), "clusterDomain: only supported by a standalone kubelet");
    }

    #[test]
    fn false_and_zero_reach_the_kubelet() {
        let text = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nenableServer: false\n\
                enableDebuggingHandlers: false\nenableSystemLogHandler: false\ncpuCFSQuota: false\n\
                resolvConf: ''\nmaxPods: 0\ncontainerRuntimeEndpoint: ''";
        let mut config = crate::Config::new("n", "/d");
        KubeletConfiguration::parse(text).expect("valid").apply_inside(&mut config).expect("applied");
        let enabled = config.endpoints;
        assert_eq!(
            [enabled.server, enabled.debugging, enabled.system_logs, config.cpu_cfs_quota],
            [false; 4]
        );
        assert_eq!((config.resolv_conf.to_str(), config.max_pods), (Some(""), 110));
    }
}
