//! Which admission plugins run, and their configuration from `--admission-control-config-file`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_machinery::decode::yaml;
use http_client::CredentialsFile;
use pod_rules::quota::LimitedResource;
use serde::Deserialize;
use serde::de::IgnoredAny;
use small_code::CollectBTree;

use super::PLUGINS;
use super::event_rate_limit::EventLimit;
use super::pod_node_selector::{self, NodeSelectors};
use super::pod_security::configuration::{Defaults, Exemptions, PodSecuritySettings};
use crate::types::webhook_stand_in::WebhookStandIn;

/// The plugins that run only if they are enabled.
pub const OPTIONAL_PLUGINS: [&str; 6] = [
    "AlwaysPullImages",
    "DenyServiceExternalIPs",
    "EventRateLimit",
    "ExtendedResourceToleration",
    "OwnerReferencesPermissionEnforcement",
    "PodNodeSelector",
];

/// Upstream's other plugins, which can only be disabled.
pub const ABSENT_PLUGINS: [&str; 8] = [
    "AlwaysAdmit",
    "AlwaysDeny",
    "ImagePolicyWebhook",
    "LimitPodHardAntiAffinityTopology",
    "NamespaceAutoProvision",
    "NamespaceExists",
    "NodeDeclaredFeatureValidator",
    "PodTolerationRestriction",
];

/// The plugins that share one check. It protects the cluster's CA, so they cannot be disabled.
const MANDATORY_PLUGINS: [&str; 4] = [
    "CertificateApproval",
    "CertificateSigning",
    "CertificateSubjectRestriction",
    "ClusterTrustBundleAttest",
];

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The settings of the admission plugins. The default runs those that are not optional.
#[derive(Debug)]
pub struct AdmissionSettings {
    /// The plugins that are switched from their default: optional ones that run, and others that do not.
    switched: BTreeSet<String>,
    /// `tolerationSeconds` for not-ready and for unreachable nodes.
    pub toleration_seconds: [i64; 2],
    /// What the ResourceQuota plugin admits only under a quota.
    pub limited_resources: Vec<LimitedResource>,
    /// The credentials of the two webhook plugins, by their names.
    pub webhook_credentials: BTreeMap<String, CredentialsFile>,
    /// Set only in a copy of a cluster. No flag or file sets it.
    pub webhook_stand_in: Option<Arc<dyn WebhookStandIn>>,
    /// The server's time zone, unless it is UTC.
    pub host_time_zone: Option<String>,
    pub(super) pod_security: PodSecuritySettings,
    pub(super) event_limits: Vec<EventLimit>,
    pub(super) node_selectors: NodeSelectors,
}

impl Default for AdmissionSettings {
    fn default() -> Self {
        Self {
            switched: BTreeSet::new(),
            toleration_seconds: [300; 2],
            limited_resources: Vec::new(),
            webhook_credentials: BTreeMap::new(),
            webhook_stand_in: None,
            host_time_zone: None,
            pod_security: PodSecuritySettings::default(),
            event_limits: Vec::new(),
            node_selectors: NodeSelectors::new(),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AdmissionConfiguration {
    api_version: String,
    kind: String,
    plugins: Option<Vec<PluginEntry>>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
enum ConfigurablePlugin {
    PodSecurity,
    EventRateLimit,
    PodNodeSelector,
    ResourceQuota,
    MutatingAdmissionWebhook,
    ValidatingAdmissionWebhook,
    /// It cannot be enabled, and upstream does not read the entry of a plugin that is off.
    ImagePolicyWebhook,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginEntry {
    name: ConfigurablePlugin,
    path: Option<PathBuf>,
    configuration: Option<PluginConfiguration>,
}

/// The fields of all plugins, so that one pass over the text reports errors with their lines.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct PluginConfiguration {
    api_version: String,
    kind: String,
    defaults: Option<Defaults>,
    exemptions: Option<Exemptions>,
    kube_config_file: Option<PathBuf>,
    limits: Option<Vec<EventLimit>>,
    limited_resources: Option<Vec<LimitedResource>>,
    pod_node_selector_plugin_config: Option<BTreeMap<String, Option<String>>>,
    image_policy: Option<IgnoredAny>,
}

impl PluginConfiguration {
    fn require_kind(&self, group: &str, kind: &str) -> Result<()> {
        let has_group = self.api_version.split_once('/').is_some_and(|(found, _)| found == group);
        ensure!(has_group && self.kind == kind, "expected kind {kind} of the API group {group}");
        Ok(())
    }
}

impl AdmissionSettings {
    /// Applies the lists of plugins to enable and disable, and reads the configuration file.
    pub fn new(enable: &[String], disable: &[String], file: Option<&Path>) -> Result<Self> {
        for name in disable {
            let flag = "--disable-admission-plugins";
            let is_known =
                PLUGINS.iter().chain(&OPTIONAL_PLUGINS).chain(&ABSENT_PLUGINS).any(|known| known == name);
            ensure!(is_known, "{flag}: unknown admission plugin {name:?}");
            ensure!(!enable.contains(name), "{flag}: {name} is also in --enable-admission-plugins");
            ensure!(
                !MANDATORY_PLUGINS.contains(&name.as_str()),
                "{flag}: {name} protects the signers and always runs"
            );
        }

        let enabled = enable.iter().filter(|name| OPTIONAL_PLUGINS.contains(&name.as_str()));
        let disabled = disable.iter().filter(|name| PLUGINS.contains(&name.as_str()));
        let mut settings =
            Self { switched: enabled.chain(disabled).cloned().collect_btree(), ..Self::default() };
        if let Some(path) = file {
            settings
                .read(path)
                .with_context(|| format!("--admission-control-config-file: {}", path.display()))?;
        }

        if settings.runs("EventRateLimit") && settings.event_limits.is_empty() {
            bail!("the EventRateLimit admission plugin needs limits in --admission-control-config-file");
        }
        Ok(settings)
    }

    /// Whether a plugin runs.
    pub fn runs(&self, plugin: &str) -> bool {
        self.switched.contains(plugin) == OPTIONAL_PLUGINS.contains(&plugin)
    }

    /// What Pod Security does in a namespace without a level of its own.
    pub(crate) fn pod_security_defaults(&self) -> pki::access::PodSecurityDefaults {
        self.pod_security.describe(self.runs("PodSecurity"))
    }

    fn read(&mut self, path: &Path) -> Result<()> {
        let text = read_text(path)?;
        let file: AdmissionConfiguration = yaml::from_str(&text)?;
        let versions = ["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"];
        ensure!(
            versions.contains(&file.api_version.as_str()) && file.kind == "AdmissionConfiguration",
            "expected apiVersion {} and kind AdmissionConfiguration",
            versions[0]
        );

        let mut seen = BTreeSet::new();
        for (index, entry) in file.plugins.into_iter().flatten().enumerate() {
            let PluginEntry { name: plugin, path: plugin_file, configuration } = entry;
            let name = format!("{plugin:?}");
            ensure!(seen.insert(name.clone()), "plugins[{index}].name: {name} is configured twice");
            if !self.runs(&name) || ABSENT_PLUGINS.contains(&name.as_str()) {
                tracing::warn!(
                    "the configuration of the {name} admission plugin has no effect: it is not enabled"
                );
            }
            if ABSENT_PLUGINS.contains(&name.as_str()) {
                continue;
            }

            let plugin_file = plugin_file.filter(|plugin_file| !plugin_file.as_os_str().is_empty());
            let configured = match (configuration, plugin_file) {
                (Some(_), Some(_)) => Err(anyhow!("set either path or configuration")),
                (Some(configuration), None) => self.configure(plugin, configuration),
                (None, Some(plugin_file)) => {
                    let plugin_file = path.with_file_name("").join(plugin_file);
                    self.configure_from(plugin, &plugin_file)
                        .with_context(|| plugin_file.display().to_string())
                }
                (None, None) => Ok(()),
            };
            configured.with_context(|| format!("plugins[{index}] ({name})"))?;
        }
        Ok(())
    }

    fn configure_from(&mut self, plugin: ConfigurablePlugin, path: &Path) -> Result<()> {
        let text = read_text(path)?;
        // kubespray writes a file with only a comment for a plugin that keeps its defaults.
        if text.lines().map(str::trim).all(|line| line.is_empty() || line == "---" || line.starts_with('#')) {
            return Ok(());
        }
        self.configure(plugin, yaml::from_str(&text)?)
    }

    fn configure(&mut self, plugin: ConfigurablePlugin, mut file: PluginConfiguration) -> Result<()> {
        match plugin {
            ConfigurablePlugin::PodSecurity => {
                file.require_kind("pod-security.admission.config.k8s.io", "PodSecurityConfiguration")?;
                let defaults = file.defaults.take();
                let exemptions = file.exemptions.take();
                self.pod_security =
                    PodSecuritySettings::new(&defaults.unwrap_or_default(), exemptions.unwrap_or_default());
            }
            ConfigurablePlugin::EventRateLimit => {
                file.require_kind("eventratelimit.admission.k8s.io", "Configuration")?;
                self.event_limits = file.limits.take().unwrap_or_default();
            }
            ConfigurablePlugin::ResourceQuota => {
                file.require_kind("resourcequota.admission.k8s.io", "Configuration").or_else(|_| {
                    file.require_kind("apiserver.config.k8s.io", "ResourceQuotaConfiguration")
                })?;
                self.limited_resources = file.limited_resources.take().unwrap_or_default();
            }
            ConfigurablePlugin::MutatingAdmissionWebhook | ConfigurablePlugin::ValidatingAdmissionWebhook => {
                file.require_kind("apiserver.config.k8s.io", "WebhookAdmission").or_else(|_| {
                    file.require_kind("apiserver.config.k8s.io", "WebhookAdmissionConfiguration")
                })?;
                let path = file.kube_config_file.take().unwrap_or_default();
                ensure!(path.is_absolute(), "kubeConfigFile: must be an absolute file path");
                let credentials = CredentialsFile::read(&path).context("kubeConfigFile")?;
                self.webhook_credentials.insert(format!("{plugin:?}"), credentials);
            }
            ConfigurablePlugin::PodNodeSelector => {
                for (key, selector) in file.pod_node_selector_plugin_config.take().into_iter().flatten() {
                    let parsed = pod_node_selector::parse(&selector.unwrap_or_default());
                    let parsed = parsed.map_err(|why| anyhow!("podNodeSelectorPluginConfig.{key}: {why}"))?;
                    self.node_selectors.insert(key, parsed);
                }
            }
            ConfigurablePlugin::ImagePolicyWebhook => {}
        }

        // The plugin has taken its own fields, so any that remain belong to another.
        let leftovers = [
            ("defaults", file.defaults.is_some()),
            ("imagePolicy", file.image_policy.is_some()),
            ("exemptions", file.exemptions.is_some()),
            ("kubeConfigFile", file.kube_config_file.is_some()),
            ("limitedResources", file.limited_resources.is_some()),
            ("limits", file.limits.is_some()),
            ("podNodeSelectorPluginConfig", file.pod_node_selector_plugin_config.is_some()),
        ];
        if let Some((field, _)) = leftovers.iter().find(|(_, is_set)| *is_set) {
            bail!("{field}: not a field of this plugin");
        }
        Ok(())
    }
}

fn read_text(path: &Path) -> Result<String> {
    use std::io::Read as _;

    let mut bytes = Vec::new();
    let length = offload::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .context("cannot read the file")?;
    ensure!(length as u64 <= MAX_FILE_BYTES, "the file is larger than 1 MiB");
    Ok(yaml::text(&bytes)?.into_owned())
}
