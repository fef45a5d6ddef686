//! The providers of each resource. The first one encrypts, and a value's prefix selects those that may decrypt it.

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use store::{PROVIDER_PREFIX, Random};
use tokio::sync::Notify;

use crate::ciphers::{Algorithm, Decrypted};
use crate::config::{Configuration, KmsConfig, ProviderConfig};
use crate::kms::{self, Plugin};

/// A configuration, ready for use.
#[derive(Default)]
pub struct Providers {
    pub configuration: Configuration,
    rules: Vec<Rule>,
    pub plugins: Vec<Arc<Plugin>>,
}

/// The group and the resource may each be `*`.
struct Rule {
    group: String,
    resource: String,
    chain: Chain,
}

/// The providers of one resource.
pub struct Chain {
    /// Never empty.
    providers: Vec<Provider>,
}

struct Provider {
    /// The first bytes of its values. Empty for `identity`.
    prefix: String,
    method: Method,
}

enum Method {
    Identity,
    Key { algorithm: Algorithm, key: Vec<u8> },
    Kms(Arc<Plugin>),
}

impl Providers {
    /// Unchanged plugins of `previous` are kept with their seeds. `failed` is notified when a plugin becomes unreachable.
    pub fn new(configuration: Configuration, previous: &Providers, failed: &Arc<Notify>) -> Providers {
        let mut new = Providers::default();
        for ((group, resource), configs) in &configuration.rules {
            let providers =
                configs.iter().map(|config| new.build_provider(config, previous, failed)).collect();
            new.rules.push(Rule {
                group: group.clone(),
                resource: resource.clone(),
                chain: Chain { providers },
            });
        }
        Providers { configuration, ..new }
    }

    fn build_provider(
        &mut self,
        config: &ProviderConfig,
        previous: &Providers,
        failed: &Arc<Notify>,
    ) -> Provider {
        match config {
            ProviderConfig::Identity => Provider { prefix: String::new(), method: Method::Identity },
            ProviderConfig::Key { algorithm, name, secret } => Provider {
                prefix: format!("{}{name}:", algorithm.prefix()),
                method: Method::Key { algorithm: *algorithm, key: secret.clone() },
            },
            ProviderConfig::Kms(config) => Provider {
                prefix: format!("{}{}:", kms::PREFIX, config.name),
                method: Method::Kms(self.ensure_plugin(config, previous, failed)),
            },
        }
    }

    fn ensure_plugin(
        &mut self,
        config: &KmsConfig,
        previous: &Providers,
        failed: &Arc<Notify>,
    ) -> Arc<Plugin> {
        if let Some(plugin) = self.find_plugin(config) {
            return plugin;
        }

        let plugin = match previous.find_plugin(config) {
            Some(unchanged) => unchanged,
            None => Arc::new(Plugin::new(config.clone(), failed.clone())),
        };
        self.plugins.push(plugin.clone());
        plugin
    }

    fn find_plugin(&self, config: &KmsConfig) -> Option<Arc<Plugin>> {
        self.plugins.iter().find(|plugin| plugin.config == *config).cloned()
    }

    pub fn healthy_plugin_count(&self) -> usize {
        self.plugins.iter().filter(|plugin| plugin.failure().is_none()).count()
    }

    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// The providers of the most specific rule for a resource, in the order of upstream's `transformerFromOverrides`.
    pub fn chain_for(&self, group: &str, resource: &str) -> Option<&Chain> {
        for (group, resource) in [(group, resource), (group, "*"), ("*", "*")] {
            if let Some(rule) =
                self.rules.iter().find(|rule| rule.group == group && rule.resource == resource)
            {
                return Some(&rule.chain);
            }
        }
        None
    }

    /// The key that each plugin encrypts with.
    pub fn key_ids(&self) -> Vec<Option<String>> {
        self.plugins.iter().map(|plugin| plugin.key_id()).collect()
    }

    /// Why plugins are unhealthy, if any are.
    pub fn failure_message(&self) -> Option<String> {
        let failure = |plugin: &Arc<Plugin>| Some(format!("{:?}: {}", plugin.config.name, plugin.failure()?));
        let failures: Vec<String> = self.plugins.iter().filter_map(failure).collect();
        if failures.is_empty() { None } else { Some(failures.join("; ")) }
    }
}

impl Provider {
    /// Upstream's `transformer_prefix` label.
    fn label(&self) -> &str {
        match &self.method {
            Method::Identity => "identity",
            Method::Key { algorithm, .. } => algorithm.prefix(),
            Method::Kms(_) => &self.prefix,
        }
    }
}

impl Chain {
    fn writer(&self) -> &Provider {
        &self.providers[0]
    }

    /// Whether new values are encrypted.
    pub fn encrypts(&self) -> bool {
        !self.writer().prefix.is_empty()
    }

    /// Whether values that no provider has encrypted may be read.
    pub fn has_identity(&self) -> bool {
        self.providers.iter().any(|provider| provider.prefix.is_empty())
    }

    /// The metric label of the provider that a stored value names.
    pub fn label(&self, stored: &[u8]) -> &str {
        self.candidates(stored).next().map_or("unknown", |(_, provider)| provider.label())
    }

    /// The metric label of the provider that encrypts.
    pub fn write_label(&self) -> &str {
        self.writer().label()
    }

    /// The stored form of a value. `context` is its key in etcd.
    pub fn encrypt(&self, context: &str, value: &Bytes, random: &Random) -> Result<Bytes> {
        let Provider { prefix, method } = self.writer();
        let encrypted = match method {
            Method::Identity => return Ok(value.clone()),
            Method::Key { algorithm, key } => algorithm.encrypt(key, context, value, random)?,
            Method::Kms(plugin) => plugin.encrypt(context, value, random)?,
        };
        Ok([prefix.as_bytes(), &encrypted].concat().into())
    }

    fn candidates<'a>(&'a self, stored: &[u8]) -> impl Iterator<Item = (usize, &'a Provider)> {
        let matches = move |(_, provider): &(usize, &Provider)| {
            !provider.prefix.is_empty() && stored.starts_with(provider.prefix.as_bytes())
        };
        self.providers.iter().enumerate().filter(matches).collect::<Vec<_>>().into_iter()
    }

    /// Decrypts a value that begins with [`PROVIDER_PREFIX`]. Several keys may have its name; all are tried.
    pub async fn decrypt(&self, context: &str, stored: &Bytes) -> Result<Decrypted> {
        let mut failure = None;
        for (position, Provider { prefix, method }) in self.candidates(stored) {
            let encrypted = stored.slice(prefix.len()..);
            let outcome = match method {
                Method::Identity => continue,
                Method::Key { algorithm, key } => algorithm
                    .decrypt(key, context, &encrypted)
                    .map(|value| Decrypted { value: value.into(), is_stale: false })
                    .context("it does not decrypt with the key of its name"),
                Method::Kms(plugin) => plugin.decrypt(context, encrypted).await,
            };

            match outcome {
                Ok(Decrypted { value, is_stale }) => {
                    return Ok(Decrypted { value, is_stale: is_stale || position > 0 });
                }
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| unknown_provider_error(stored)))
    }
}

/// Why a value has no provider. Only its prefix is quoted: the provider, its version and the key's name.
pub fn unknown_provider_error(stored: &[u8]) -> anyhow::Error {
    let header = &stored[PROVIDER_PREFIX.len().min(stored.len())..stored.len().min(100)];
    let parts: Vec<String> =
        header.split(|byte| *byte == b':').take(3).map(|part| part.escape_ascii().to_string()).collect();
    let name = parts.join(":");

    if name.starts_with("kms:v1:") {
        return anyhow!("it is encrypted at rest with {name}, and KMS v1 is not supported");
    }
    anyhow!(
        "it is encrypted at rest with {name}, which --encryption-provider-config does not have for its resource"
    )
}
