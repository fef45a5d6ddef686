//! Paths below the data directory.

use std::path::{Path, PathBuf};

/// A server's certificates and keys.
pub const SERVER_TLS: &str = "server/tls";
/// The cluster's CA with its private key.
pub const CA: &str = "server/tls/ca.pem";

/// The key that signs service account tokens.
pub const SERVICE_ACCOUNT_KEY: &str = "server/tls/service-account.key";
/// The embedded store.
pub const EMBEDDED_STORE: &str = "server/db";
/// The token that nodes join with.
pub const NODE_TOKEN: &str = "server/node-token";
/// A server's own copy of which users and Nodes were removed.
pub const REMOVALS: &str = "server/removals.json";
/// Exists between a restore that may have lost removals and the next start.
pub const REMOVALS_GAP: &str = "server/removals-incomplete";
/// Records which kind of store the directory was last used with.
pub const STORE_KIND_MARKER: &str = "server/datastore";
/// Exists while a restore from a snapshot or an import is incomplete.
pub const RESTORE_MARKER: &str = "server/restore-incomplete";
/// The settings of snapshots with which the server last started, and its cluster's ID.
pub const SNAPSHOT_SETTINGS: &str = "server/snapshot-settings.json";
/// The keys that encrypt Secrets at rest.
pub const ENCRYPTION_KEYS: &str = "server/cred/encryption.keys";
/// The admin kubeconfig.
pub const ADMIN_KUBECONFIG: &str = "server/cred/admin.kubeconfig";
/// The files that all servers of a cluster share. The first server creates them.
pub const SHARED_SERVER_FILES: [&str; 4] = [CA, SERVICE_ACCOUNT_KEY, ENCRYPTION_KEYS, NODE_TOKEN];

/// The credentials that a server writes for its own agent.
pub struct AgentFiles {
    /// The kubelet's kubeconfig.
    pub kubelet_kubeconfig: PathBuf,
    /// kube-proxy's kubeconfig, which DNS uses too.
    pub proxy_kubeconfig: PathBuf,
    /// The kubelet's serving certificate.
    pub serving_certificate: PathBuf,
    /// The key of the serving certificate.
    pub serving_key: PathBuf,
    /// The CA of the kubelet's clients.
    pub client_ca: PathBuf,
}

impl AgentFiles {
    /// The files below this data directory.
    pub fn below(data_dir: &Path) -> Self {
        let directory = data_dir.join("agent");
        Self {
            kubelet_kubeconfig: directory.join("kubelet.kubeconfig"),
            proxy_kubeconfig: directory.join("kube-proxy.kubeconfig"),
            serving_certificate: directory.join("serving-kubelet.crt"),
            serving_key: directory.join("serving-kubelet.key"),
            client_ca: directory.join("client-ca.crt"),
        }
    }
}
