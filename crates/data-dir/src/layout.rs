//! Where things are below the data directory: what the server writes for a node, and the node reads.

use std::path::{Path, PathBuf};

/// The cluster's CA, below the data directory.
pub const CA: &str = "server/tls/ca.pem";

/// The key that signs service account tokens.
pub const SERVICE_ACCOUNT_KEY: &str = "server/tls/service-account.key";
/// The embedded store.
pub const EMBEDDED_STORE: &str = "server/db";
/// The token that nodes join with.
pub const NODE_TOKEN: &str = "server/node-token";
/// Records which kind of store the directory was last used with.
pub const MARKER: &str = "server/datastore";
/// The keys that encrypt Secrets at rest.
pub const ENCRYPTION_KEYS: &str = "server/cred/encryption.keys";
/// The admin kubeconfig.
pub const ADMIN_KUBECONFIG: &str = "server/cred/admin.kubeconfig";
/// The files that all servers of a cluster share. The first server creates them.
pub const SHARED: [&str; 4] = [CA, SERVICE_ACCOUNT_KEY, ENCRYPTION_KEYS, NODE_TOKEN];

/// Credentials of the node process.
pub struct AgentFiles {
    /// The kubelet's kubeconfig.
    pub kubelet_kubeconfig: PathBuf,
    /// The service proxy's kubeconfig, which DNS uses too.
    pub proxy_kubeconfig: PathBuf,
    /// The certificate of the kubelet's own server.
    pub serving_certificate: PathBuf,
    /// Its key.
    pub serving_key: PathBuf,
    /// Who signs the certificates of its clients.
    pub client_ca: PathBuf,
}

impl AgentFiles {
    /// Below this data directory.
    pub fn below(data_dir: &Path) -> Self {
        let folder = data_dir.join("agent");
        Self {
            kubelet_kubeconfig: folder.join("kubelet.kubeconfig"),
            proxy_kubeconfig: folder.join("kube-proxy.kubeconfig"),
            serving_certificate: folder.join("serving-kubelet.crt"),
            serving_key: folder.join("serving-kubelet.key"),
            client_ca: folder.join("client-ca.crt"),
        }
    }
}
