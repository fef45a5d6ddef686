//! The flags that a standalone kubelet and `--kubelet-arg` have in common.

use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow, bail};
use api_machinery::names;
use clap::Args;
use field_support::flags::Program;
use k8s_openapi::api::core::v1::Taint;

use super::config_file::KubeletConfiguration;
use super::eviction::{EvictionFlags, flag_or_file, parse_assignment};
use super::field_flags::FieldFlags;
use super::values::{non_empty, override_with, parse_size, parse_socket};
use crate::config::LocalListeners;

/// Upstream's kubelet, and its flags that have no effect here.
pub static PROGRAM: Program = Program {
    name: "kubelet",
    table: include_str!("flags.txt"),
    log_targets: &[
        "kubelet",
        "host_setup",
        "local_volumes",
        "managed_runtime",
        "node_files",
        "cri",
        "component",
    ],
};

/// The flags that do not concern the node's identity, addresses or credentials.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct SharedFlags {
    /// KubeletConfiguration file; flags override it
    #[arg(long)]
    config: Option<PathBuf>,
    /// Directory of KubeletConfiguration drop-ins (*.conf), merged over --config in lexical order
    #[arg(long)]
    config_dir: Option<PathBuf>,
    /// Taints to register the node with, such as key=value:NoSchedule
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_parser = parse_taint)]
    pub register_with_taints: Option<Vec<Taint>>,
    /// Labels to register the node with, such as key=value
    #[arg(long, value_delimiter = ',', value_parser = parse_label)]
    node_labels: Vec<(String, String)>,
    /// Maximum number of pods on the node
    #[arg(long)]
    max_pods: Option<u32>,
    /// Directory of static pod manifests, or one manifest
    #[arg(long)]
    pod_manifest_path: Option<PathBuf>,
    /// Size at which a container's log is rotated, such as 10Mi
    #[arg(long, value_parser = parse_size)]
    container_log_max_size: Option<u64>,
    /// Maximum number of log files of a container; at least 2
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..))]
    container_log_max_files: Option<u16>,
    /// Unsafe sysctls or patterns that pods may set, such as `kernel.msg*`
    #[arg(long, value_delimiter = ',', num_args = 0..=1)]
    allowed_unsafe_sysctls: Option<Vec<String>>,
    /// Options of the static CPU manager policy, such as full-pcpus-only=true
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_parser = parse_assignment)]
    cpu_manager_policy_options: Option<Vec<(String, String)>>,
    /// Options of the topology manager, such as prefer-closest-numa-nodes=true
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_parser = parse_assignment)]
    topology_manager_policy_options: Option<Vec<(String, String)>>,
    #[command(flatten)]
    eviction: EvictionFlags,
    #[command(flatten)]
    fields: FieldFlags,
}

impl SharedFlags {
    /// Reads the files and merges the flags that stand for a field. Also applies `logging.verbosity`.
    pub fn configuration(&self) -> Result<KubeletConfiguration> {
        let file =
            super::layers::load(self.config.as_deref(), self.config_dir.as_deref(), self.fields.overrides())?;
        let verbosity = format!("v={}", file.logging.verbosity);
        api_client::options::extend_log_filter(&PROGRAM.log_directives(&[verbosity]));
        Ok(file)
    }

    /// Applies the other flags over a configuration that `file` was applied to.
    pub fn apply(&self, file: &KubeletConfiguration, config: &mut crate::Config) -> Result<()> {
        config.local_listeners.healthz =
            LocalListeners::healthz_address(file.healthz_bind_address, file.healthz_port);

        override_with(&mut config.max_pods, &self.max_pods);
        if file.pods_per_core > 0 {
            let cpus = crate::shared::online_cpus::machine_with_online_cpus()
                .context("podsPerCore: cannot count the CPUs")?
                .cpus;
            let limit = file.pods_per_core.saturating_mul(u32::try_from(cpus).unwrap_or(u32::MAX));
            config.max_pods = config.max_pods.min(limit);
        }

        override_with(&mut config.logs.max_size, &self.container_log_max_size);
        override_with(&mut config.logs.max_files, &self.container_log_max_files.map(usize::from));
        override_with(&mut config.allowed_unsafe_sysctls, &self.allowed_unsafe_sysctls);
        override_with(&mut config.taints, &self.register_with_taints);
        config.static_pod_path = self.pod_manifest_path.clone().or(config.static_pod_path.take());
        config.labels.extend(self.node_labels.iter().cloned());

        if let Some(endpoint) = non_empty(&file.image_service_endpoint)
            && Some(parse_socket(&endpoint).context("imageServiceEndpoint")?) != config.runtime_endpoint
        {
            bail!("imageServiceEndpoint: not supported unless it equals containerRuntimeEndpoint");
        }

        self.eviction.apply(file, config)?;
        let topology_options =
            flag_or_file(&self.topology_manager_policy_options, &file.topology_manager_policy_options);
        config.topology_manager = super::topology_manager::parse(file, &topology_options)?;
        let cpu_options = flag_or_file(&self.cpu_manager_policy_options, &file.cpu_manager_policy_options);
        super::cpu_manager::apply(file, &cpu_options, config)
    }
}

/// `key=value`
fn parse_label(text: &str) -> Result<(String, String)> {
    let (key, value) =
        text.split_once('=').ok_or_else(|| anyhow!("{text:?} is not of the form key=value"))?;
    let key = key.trim();
    let value = value.trim();

    let problems = [names::is_qualified_name(key), names::is_valid_label_value(value)].concat();
    if !problems.is_empty() {
        bail!(problems.join("; "));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// `key=value:Effect` or `key:Effect`
fn parse_taint(text: &str) -> Result<Taint> {
    let malformed = || anyhow!("{text:?} is not of the form key=value:NoSchedule");
    let (key_and_value, effect) = text.rsplit_once(':').ok_or_else(malformed)?;
    let (key, value) = key_and_value.split_once('=').unwrap_or((key_and_value, ""));
    if key.is_empty() || !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        return Err(malformed());
    }

    Ok(Taint { key: key.to_owned(), value: non_empty(value), effect: effect.to_owned(), time_added: None })
}
