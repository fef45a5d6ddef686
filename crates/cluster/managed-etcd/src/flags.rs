//! The flags with which a server creates or joins a cluster of several servers.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use api_client::options::refuse_url_credentials;
use clap::Args;
use data_dir::checks::has_embedded_store;
use data_dir::layout::STORE_KIND_MARKER;
use join::server_token::ServerToken;
use offload::PathExt;

use crate::files::MemberFiles;
use crate::tuning::Tuning;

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
    /// Secret with which servers and agents join, of at least 16 characters; generated with --cluster-init, and kept in DATA_DIR/server/token
    #[arg(long, short = 't', env = "SKIFF_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// File that contains the token
    #[arg(long, env = "SKIFF_TOKEN_FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// Setting of the managed etcd, such as quota-backend-bytes=4294967296; can be repeated
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    pub etcd_arg: Vec<String>,
    /// Image to take the managed etcd from; without it, a new member uses the installed etcd, or else an image that fits the cluster
    #[arg(long, value_name = "IMAGE")]
    pub etcd_image: Option<String>,
    /// Serve the managed etcd's metrics over HTTP on port 2381 of the node's address, without authentication
    #[arg(long)]
    pub etcd_expose_metrics: bool,
}

impl HaFlags {
    /// Whether a server with these flags and this data directory runs an etcd member.
    pub fn runs_etcd(&self, data_dir: &Path) -> bool {
        let has_store =
            has_embedded_store(data_dir).unwrap_or(false) || data_dir.join(STORE_KIND_MARKER).is_present();
        self.cluster_init
            || (self.server_url().is_some() && !has_store)
            || MemberFiles::new(data_dir).has_data()
    }

    /// The server to join. As in k3s, an empty variable is not set.
    pub fn server_url(&self) -> Option<&str> {
        self.server.as_deref().filter(|url| !url.is_empty())
    }

    /// Validates what needs no file and no server.
    pub fn check(&self) -> Result<()> {
        refuse_url_credentials(self.server_url()).context("--server")?;
        self.tuning()?;
        HaFlags { token_file: None, ..self.clone() }.server_token().map(drop)
    }

    pub(crate) fn tuning(&self) -> Result<Tuning> {
        Tuning::parse(&self.etcd_arg, self.etcd_expose_metrics).context("--etcd-arg")
    }

    /// The token of `--token` or `--token-file`.
    pub(crate) fn server_token(&self) -> Result<Option<ServerToken>> {
        let (flag, text) = match (self.token.as_deref().filter(|token| !token.is_empty()), &self.token_file) {
            (Some(token), _) => ("--token", token.to_owned()),
            (None, Some(path)) => {
                let mut text = String::new();
                offload::fs::File::open(path)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_of_an_agent_are_refused_unless_they_are_empty() {
        let flags = |server: &str, token: &str| HaFlags {
            server: Some(server.to_owned()),
            token: Some(token.to_owned()),
            ..HaFlags::default()
        };

        let empty = flags("", "");
        assert_eq!(empty.server_url(), None);
        assert!(empty.server_token().expect("valid").is_none());

        let refusal = flags("", "abcdef.0123456789abcdef").check().expect_err("an agent's token");
        assert!(refusal.to_string().contains("only joins agents"), "{refusal}");
    }
}
