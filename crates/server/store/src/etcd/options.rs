//! Options of the etcd store: endpoints, TLS and the cluster's identity.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::auth::EtcdUser;
use super::keyspace::REGISTRY;
use crate::cipher::{Encryption, Random, system_random};
use crate::error::StoreError;

/// Converts a value in etcd, which upstream's API server may have written, to our format; or says why it is unreadable.
pub type Translate = Arc<dyn Fn(&str, Bytes) -> Result<Bytes, String> + Send + Sync>;

/// The group and the plural name of built-in resources, by the prefix of their keys.
pub type ResourceNames = BTreeMap<String, (String, String)>;

/// The options of [`EtcdStore::open`](crate::EtcdStore::open).
#[derive(Clone)]
pub struct EtcdOptions {
    /// Member URLs, such as `https://10.0.0.1:2379`. Unresponsive ones are skipped.
    pub endpoints: Vec<String>,
    /// The CA and client certificate. Required for `https`.
    pub tls: Option<EtcdTls>,
    /// The user, if etcd requires a password.
    pub user: Option<EtcdUser>,
    /// The prefix of the cluster's keys, as in upstream's `--etcd-prefix`. The store's callers do not see it.
    pub prefix: String,
    /// What is encrypted before etcd sees it.
    pub encryption: Encryption,
    /// The cluster's identity: any text that only its servers share. The first server stores it, and an etcd with
    /// another one is refused.
    pub identity: String,
    /// Whether to adopt an etcd that has objects and no identity.
    pub adopt: bool,
    /// Converts values that upstream's API server wrote.
    pub translate: Option<Translate>,
    /// The labels of keys in metrics.
    pub resource_names: ResourceNames,
    /// The source of nonces and transaction IDs.
    pub random: Random,
    /// How long to wait for etcd at start.
    pub timeout: Duration,
    /// The timeout of a call while etcd is fast. It should be longer than an election.
    pub call_timeout: Duration,
}

impl EtcdOptions {
    /// Options with the system's randomness and nothing encrypted.
    pub fn new(endpoints: Vec<String>, identity: impl Into<String>) -> EtcdOptions {
        EtcdOptions {
            endpoints,
            tls: None,
            user: None,
            prefix: REGISTRY.to_owned(),
            encryption: Encryption::default(),
            identity: identity.into(),
            adopt: false,
            translate: None,
            resource_names: ResourceNames::new(),
            random: system_random(),
            timeout: Duration::from_secs(10),
            // Two elections with etcd's defaults.
            call_timeout: Duration::from_secs(6),
        }
    }
}

impl fmt::Debug for EtcdOptions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("EtcdOptions")
            .field("endpoints", &self.endpoints)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// The certificates of a connection to etcd.
#[derive(Clone)]
pub struct EtcdTls {
    pub(crate) config: Arc<rustls::ClientConfig>,
}

impl EtcdTls {
    /// From PEM: the CA that signed the members' certificates, and our own certificate and key if etcd asks for one.
    ///
    /// # Errors
    /// Something is not PEM, or certificate and key do not belong together.
    pub fn from_pem(ca: &[u8], own: Option<(&[u8], &[u8])>) -> Result<EtcdTls, StoreError> {
        let invalid = |what: &str, error: &dyn fmt::Display| {
            StoreError::InvalidOptions(format!("etcd's {what}: {error}"))
        };
        let authorities = trust::pem::certificates(ca);
        if authorities.is_empty() {
            return Err(invalid("CA file", &"it holds no certificate"));
        }
        let roots = trust::Roots::new(&authorities).map_err(|error| invalid("CA file", &error))?;
        let mut config = trust::client_config(roots).map_err(|error| invalid("TLS versions", &error))?;

        if let Some((certificate, key)) = own {
            let chain = trust::pem::certificates(certificate);
            let key = trust::pem::private_key(key).map_err(|error| invalid("client key file", &error))?;
            config.client_auth_cert_resolver = trust::single_certificate(chain, key)
                .map_err(|error| invalid("client certificate", &error))?;
        }

        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(EtcdTls { config: Arc::new(config) })
    }

    /// Takes the client certificate from `resolver` for every connection.
    #[must_use]
    pub fn with_certificate_resolver(
        mut self,
        resolver: Arc<dyn rustls::client::ResolvesClientCert>,
    ) -> EtcdTls {
        let config = Arc::make_mut(&mut self.config);
        config.client_auth_cert_resolver = resolver;
        // A resumed session keeps the certificates of its first handshake.
        config.resumption = rustls::client::Resumption::disabled();
        self
    }
}

impl fmt::Debug for EtcdTls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("EtcdTls")
    }
}
