//! Accepts the server token. Its key is derived from the CA, so it is derived again at each stage of a CA rotation.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use api_machinery::entropy::Entropy;
use join::server_token::ServerToken;
use pki::rotation::certificates;
use pki::{Pki, certificate_pem};

use crate::service::{JoinService, Trust};
use crate::{files, token_length};

/// Tells the join endpoint the server's token and CAs.
#[derive(Clone)]
pub struct TokenAcceptor {
    pub(crate) service: Arc<JoinService>,
    /// `--token`.
    pub(crate) token: Option<ServerToken>,
    /// Generates a token if there is none; only a server with an etcd member needs one.
    pub(crate) entropy: Option<Entropy>,
}

impl TokenAcceptor {
    /// Accepts the token with the CAs of `pki` from now on, and writes it to `server/token`.
    pub fn accept(&self, pki: &Pki) -> Result<()> {
        let bundle = pki.ca_certificate().to_owned();
        let mut keys = Vec::new();
        if let Some((token, source)) = self.token()? {
            // The token in a unit file keeps the hash of the CA that it was created with.
            if token.pin.as_ref().is_some_and(|pin| pin.find_pinned_ca(&pki.ca_lineage()).is_err()) {
                bail!("{source} belongs to another cluster than {}", self.service.files.data_dir.display());
            }

            token_length::warn_if_short(&token);
            let line = format!("{}\n", token.with_ca_hash(pki.signing_ca()));
            pki::write_if_changed(&self.service.files.token_path(), &line)?;

            // A client uses the CA that its token pins, or else the whole bundle.
            for der in certificates(&bundle) {
                let single = certificate_pem(&der);
                if single != bundle {
                    keys.push(token.derive_key(&single));
                }
            }
            keys.push(token.derive_key(&bundle));
        }

        *self.service.trust.write() = Arc::new(Trust { bundle, keys });
        Ok(())
    }

    /// The token, and where it is from.
    fn token(&self) -> Result<Option<(ServerToken, String)>> {
        let path = self.service.files.token_path();
        Ok(match (&self.token, files::read_if_exists(&path)?) {
            (Some(token), _) => Some((token.clone(), "--token".to_owned())),
            (None, Some(text)) => {
                let source = path.display().to_string();
                let token = ServerToken::parse(&text, None).with_context(|| source.clone())?;
                Some((token.with_context(|| format!("{source} is not a server token"))?, source))
            }
            (None, None) => {
                self.entropy.as_ref().map(|entropy| (ServerToken::generate(entropy), String::new()))
            }
        })
    }
}
