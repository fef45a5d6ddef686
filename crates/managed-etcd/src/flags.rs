//! The flags with which a server creates or joins a cluster of several servers.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use join::server_token::ServerToken;

use crate::files::Files;

/// More than any token, so that an oversized one is refused and not cut.
const MAX_TOKEN_FILE_BYTES: u64 = 4 << 10;

/// Flags for high availability.
#[derive(Args, Clone, Debug, Default)]
pub struct HaFlags {
    /// Store the cluster in an etcd that Skiff runs, so that more servers can join; converts an existing cluster
    #[arg(long, env = "SKIFF_CLUSTER_INIT")]
    pub cluster_init: bool,
    /// URL of a server to join as another server, such as https://192.0.2.1:6443; takes precedence over --cluster-init
    #[arg(long, short = 's', env = "SKIFF_URL", hide_env_values = true)]
    pub server: Option<String>,
    /// Secret with which servers and agents join; generated with --cluster-init, and kept in DATA_DIR/server/token
    #[arg(long, short = 't', env = "SKIFF_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// File that contains the token
    #[arg(long, env = "SKIFF_TOKEN_FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
}

impl HaFlags {
    /// Whether a server with these flags and this data directory runs an etcd member.
    pub fn runs_etcd(&self, data_dir: &Path) -> bool {
        self.cluster_init || self.server.is_some() || Files::new(data_dir).has_data()
    }

    /// Validates what needs no file and no server.
    pub fn check(&self) -> Result<()> {
        component::options::refuse_url_credentials(&self.server).context("--server")?;
        HaFlags { token_file: None, ..self.clone() }.server_token().map(drop)
    }

    /// The token of `--token` or `--token-file`.
    pub(crate) fn server_token(&self) -> Result<Option<ServerToken>> {
        let (flag, text) = match (&self.token, &self.token_file) {
            (Some(token), _) => ("--token", token.clone()),
            (None, Some(path)) => {
                let mut text = String::new();
                std::fs::File::open(path)
                    .and_then(|file| file.take(MAX_TOKEN_FILE_BYTES).read_to_string(&mut text))
                    .with_context(|| format!("--token-file: {}", path.display()))?;
                ("--token-file", text)
            }
            (None, None) => return Ok(None),
        };
        let token = ServerToken::parse(&text, None).context(flag)?;
        token.map(Some).with_context(|| {
            format!(
                "{flag}: this is a bootstrap token (ID.SECRET), which only joins agents. A server needs the server token: \
                 the first server's --token, or the contents of its DATA_DIR/server/token"
            )
        })
    }
}
