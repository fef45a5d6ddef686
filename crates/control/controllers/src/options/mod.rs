//! Flags of `skiff kube-controller-manager`.

mod settings;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::options::{LeaderElection, SecureServing, read_text};
use api_client::reload::Reloading;
use api_machinery::duration::parse_setting;
use api_machinery::entropy::Entropy;
use api_machinery::range::{Range, check_no_overlap};
use clap::{ArgAction, Args};
use field_support::flags::Program;

pub use self::settings::ControllerSettings;
use crate::access::certificates::signer::Authorities;
use crate::access::certificates::{API_CLIENT, Authority, KUBELET_CLIENT, KUBELET_SERVING};
use crate::access::service_account_token::Signer;
use crate::nodes::node_ipam::Allocations;

/// The name of the component and of its Lease.
pub const NAME: &str = "kube-controller-manager";

/// The default port for health checks and metrics.
pub const PORT: u16 = 10257;

/// The program, and the upstream flags that it does not honour.
pub static PROGRAM: Program =
    Program { name: NAME, table: include_str!("flags.txt"), log_targets: &["controllers", "component"] };

/// Flags of `skiff kube-controller-manager`.
#[derive(Args, Clone, Debug)]
#[command(after_help = PROGRAM.help())]
pub struct KubeControllerManagerFlags {
    /// Kubeconfig for the API server
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// CA bundle to publish in each namespace's kube-root-ca.crt; the kubeconfig's CA is not used in its place
    #[arg(long)]
    pub root_ca_file: Option<PathBuf>,
    /// CA certificate file for signing approved CertificateSigningRequests; if empty, they are left to an external
    /// signer
    #[arg(long, requires = "cluster_signing_key_file", value_parser = path_or_nothing)]
    pub cluster_signing_cert_file: Option<PathBuf>,
    /// Private key file for --cluster-signing-cert-file
    #[arg(long, requires = "cluster_signing_cert_file", value_parser = path_or_nothing)]
    pub cluster_signing_key_file: Option<PathBuf>,
    /// CA certificate file for the signer kubernetes.io/kube-apiserver-client, in place of --cluster-signing-cert-file
    #[arg(long, requires = "cluster_signing_kube_apiserver_client_key_file")]
    pub cluster_signing_kube_apiserver_client_cert_file: Option<PathBuf>,
    /// Private key file for --cluster-signing-kube-apiserver-client-cert-file
    #[arg(long, requires = "cluster_signing_kube_apiserver_client_cert_file")]
    pub cluster_signing_kube_apiserver_client_key_file: Option<PathBuf>,
    /// CA certificate file for the signer kubernetes.io/kube-apiserver-client-kubelet, in place of --cluster-signing-cert-file
    #[arg(long, requires = "cluster_signing_kubelet_client_key_file")]
    pub cluster_signing_kubelet_client_cert_file: Option<PathBuf>,
    /// Private key file for --cluster-signing-kubelet-client-cert-file
    #[arg(long, requires = "cluster_signing_kubelet_client_cert_file")]
    pub cluster_signing_kubelet_client_key_file: Option<PathBuf>,
    /// CA certificate file for the signer kubernetes.io/kubelet-serving, in place of --cluster-signing-cert-file
    #[arg(long, requires = "cluster_signing_kubelet_serving_key_file")]
    pub cluster_signing_kubelet_serving_cert_file: Option<PathBuf>,
    /// Private key file for --cluster-signing-kubelet-serving-cert-file
    #[arg(long, requires = "cluster_signing_kubelet_serving_cert_file")]
    pub cluster_signing_kubelet_serving_key_file: Option<PathBuf>,
    /// Maximum lifetime of signed certificates
    #[arg(long, default_value = "8760h", value_parser = parse_setting)]
    pub cluster_signing_duration: Duration,
    /// Private key file for signing the non-expiring tokens in service account Secrets; by default the API server
    /// issues them
    #[arg(long)]
    pub service_account_private_key_file: Option<PathBuf>,
    /// Allocate a pod CIDR from --cluster-cidr to each node
    #[arg(long, default_value_t = false, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub allocate_node_cidrs: bool,
    /// CIDR of pod IPs; for dual-stack, one for each IP family
    #[arg(long, value_delimiter = ',')]
    pub cluster_cidr: Vec<Range>,
    /// CIDRs of Service cluster IPs, which --cluster-cidr must not overlap
    #[arg(long, value_delimiter = ',')]
    pub service_cluster_ip_range: Vec<Range>,
    /// The flags that `skiff server` takes too.
    #[command(flatten)]
    pub settings: ControllerSettings,
    /// HTTPS port for health checks and metrics; 0 disables it
    #[arg(long, default_value_t = PORT)]
    pub secure_port: u16,
    /// Health and metrics serving.
    #[command(flatten)]
    pub serving: SecureServing,
    /// Leader election.
    #[command(flatten)]
    pub election: LeaderElection,
}

fn path_or_nothing(text: &str) -> Result<PathBuf, Infallible> {
    Ok(text.into())
}

/// The root CA is published in every namespace, and a file such as a server's `ca.pem` has the CA's key too.
pub fn without_private_keys(bundle: String) -> String {
    if !bundle.contains("PRIVATE KEY") {
        return bundle;
    }

    tracing::warn!("--root-ca-file contains a private key; only its certificates are published");
    pki::rotation::certificates(&bundle).iter().map(|der| pki::certificate_pem(der)).collect()
}

impl KubeControllerManagerFlags {
    /// Validates the flags and builds the controllers' configuration.
    pub fn config(&self) -> Result<crate::Config> {
        let root_ca = match &self.root_ca_file {
            Some(path) => without_private_keys(read_text("--root-ca-file", path)?),
            None => String::new(),
        };

        let certificate = self.cluster_signing_cert_file.as_ref();
        let key = self.cluster_signing_key_file.as_ref();
        let signer = self.signer("--cluster-signing", certificate, key)?;
        let signers = self.signers()?;
        anyhow::ensure!(
            signer.is_none() || signers.is_empty(),
            "--cluster-signing-cert-file cannot be combined with the flags of single signers"
        );

        // `cluster-info` is not created: these flags do not include the server's public address.
        Ok(crate::Config {
            root_ca,
            node_ranges: self.node_ranges()?,
            signer,
            token_signer: self.token_signer()?,
            signers,
            // With standalone components, the administrator installs a provisioner.
            local_path: false,
            ..self.settings.config()?
        })
    }

    /// The CAs of single signers.
    fn signers(&self) -> Result<Authorities> {
        let all = [
            (
                API_CLIENT,
                "--cluster-signing-kube-apiserver-client",
                &self.cluster_signing_kube_apiserver_client_cert_file,
                &self.cluster_signing_kube_apiserver_client_key_file,
            ),
            (
                KUBELET_CLIENT,
                "--cluster-signing-kubelet-client",
                &self.cluster_signing_kubelet_client_cert_file,
                &self.cluster_signing_kubelet_client_key_file,
            ),
            (
                KUBELET_SERVING,
                "--cluster-signing-kubelet-serving",
                &self.cluster_signing_kubelet_serving_cert_file,
                &self.cluster_signing_kubelet_serving_key_file,
            ),
        ];

        let mut signers = Authorities::new();
        for (name, prefix, certificate, key) in all {
            if let Some(signer) = self.signer(prefix, certificate.as_ref(), key.as_ref())? {
                signers.insert(name, signer);
            }
        }
        Ok(signers)
    }

    /// Loads the CA of the flags `PREFIX-cert-file` and `PREFIX-key-file`.
    fn signer(
        &self,
        prefix: &'static str,
        certificate: Option<&PathBuf>,
        key: Option<&PathBuf>,
    ) -> Result<Option<Reloading<Arc<Authority>>>> {
        let (Some(certificate), Some(key)) = (certificate, key) else { return Ok(None) };
        // kubeadm writes empty values for an external CA.
        if certificate.as_os_str().is_empty() && key.as_os_str().is_empty() {
            return Ok(None);
        }

        let longest = self.cluster_signing_duration.try_into().context("--cluster-signing-duration")?;
        let files = [certificate.clone(), key.clone()];
        let signer = Reloading::from_files(files.clone(), move || {
            let [certificate_file, key_file] = &files;
            let flag = format!("{prefix}-cert-file");
            let certificate = read_text(&flag, certificate_file)?;
            let key = read_text(&format!("{prefix}-key-file"), key_file)?;
            let authority = Authority::from_pem(&certificate, &key, Entropy::from_os());
            anyhow::Ok(Arc::new(authority.context(flag)?.with_max_duration(longest)))
        });
        signer.map(Some)
    }

    fn token_signer(&self) -> Result<Option<Arc<Signer>>> {
        let flag = "--service-account-private-key-file";
        let Some(path) = &self.service_account_private_key_file else { return Ok(None) };

        let signer = Signer::from_pem(&read_text(flag, path)?);
        let signer = signer.with_context(|| format!("{flag}: {}", path.display()))?;
        Ok(Some(Arc::new(signer)))
    }

    /// The allocator of pod CIDRs, with `--allocate-node-cidrs`.
    fn node_ranges(&self) -> Result<Option<Allocations>> {
        for cluster in &self.cluster_cidr {
            for services in &self.service_cluster_ip_range {
                check_no_overlap(cluster, services).context("--cluster-cidr")?;
            }
        }

        if !self.allocate_node_cidrs {
            return Ok(None);
        }
        anyhow::ensure!(!self.cluster_cidr.is_empty(), "--allocate-node-cidrs needs --cluster-cidr");
        self.settings.node_ranges(&self.cluster_cidr).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Only {
        #[command(flatten)]
        flags: KubeControllerManagerFlags,
    }

    fn config(words: &str) -> Result<crate::Config, String> {
        let line = format!("kube-controller-manager --kubeconfig /k {words}");
        let only = Only::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?;
        only.flags.config().map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn the_root_ca_is_published_without_its_key() {
        let entropy = api_machinery::entropy::Entropy::seeded(1);
        let file = pki::rotation::new_authority("ca", jiff::Timestamp::UNIX_EPOCH, &entropy).expect("a CA");
        let (certificate, _) = file.split_once("-----BEGIN PRIVATE KEY").expect("a key");
        assert_eq!(without_private_keys(file.clone()), certificate);
    }

    #[test]
    fn node_and_controller_flags_take_effect() {
        let usual = config("").expect("defaults");
        assert_eq!(usual.node_lifecycle, crate::nodes::node_lifecycle::Policy::default());
        assert_eq!(usual.controllers, crate::Selection::default());
        assert_eq!(usual.tuning, crate::Tuning::default());
        let hasty = config("--legacy-service-account-token-clean-up-period 24h").expect("a period");
        assert_eq!(hasty.tuning.legacy_token_clean_up, Duration::from_secs(24 * 3600));
        assert_eq!(usual.autoscaling, crate::workloads::horizontal_pod_autoscaler::Settings::default());
        let given = config(
            "--controllers=*,-deployment-controller --node-monitor-grace-period 20s --node-eviction-rate 0 \
             --unhealthy-zone-threshold 0.5",
        );
        let given = given.expect("flags");
        assert_eq!(given.node_lifecycle.grace, Duration::from_secs(20));
        assert_eq!((given.node_lifecycle.eviction_rate, given.node_lifecycle.unhealthy_zone), (0.0, 0.5));
        assert_ne!(given.controllers, crate::Selection::default());
        for allocate in ["", "--allocate-node-cidrs"] {
            let words = config(&format!(
                "{allocate} --cluster-cidr 10.42.0.0/16 --service-cluster-ip-range 10.42.9.0/24"
            ));
            let words = words.expect_err("one is within the other");
            assert!(words.contains("10.42.0.0/16 overlaps with service CIDR 10.42.9.0/24"), "{words}");
        }
        let both = config("--allocate-node-cidrs=true --cluster-cidr 10.42.0.0/16,fd00:42::/56");
        assert!(both.expect("a range of each family").node_ranges.is_some());
        let elsewhere = config("--cluster-signing-cert-file= --cluster-signing-key-file= --cluster-name a");
        assert!(elsewhere.expect("as kubeadm writes it").signer.is_none());
        let words = config("--service-account-private-key-file /none").expect_err("there is no key");
        assert!(words.contains("--service-account-private-key-file: cannot read /none"), "{words}");
        for zero in
            ["--concurrent-horizontal-pod-autoscaler-syncs 0", "--horizontal-pod-autoscaler-sync-period 0s"]
        {
            assert!(config(zero).expect_err(zero).contains("must be greater than 0"), "{zero}");
        }
        let tuned = config(
            "--terminated-pod-gc-threshold 0 --max-endpoints-per-slice 7 --enable-garbage-collector=false \
                            --controllers=*,-ttl,-taint-eviction-controller",
        );
        let tuned = tuned.expect("flags");
        assert_eq!((tuned.tuning.terminated_pods, tuned.tuning.endpoints_per_slice), (usize::MAX, 7));
        assert!(
            !tuned.node_lifecycle.evicts && !tuned.controllers.is_enabled("garbage-collector-controller")
        );
        let words =
            config("--allocate-node-cidrs --cluster-cidr 10.42.0.0/16,fd00:42::/56 --node-cidr-mask-size 24");
        assert!(words.expect_err("two families").contains("--node-cidr-mask-size-ipv4"));
        let words = config("--controllers -weather").expect_err("there is none");
        assert!(words.contains("\"weather\" is not in the list of known controllers"), "{words}");
    }
}
