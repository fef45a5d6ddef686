//! Authenticates bearer tokens that the cluster did not issue: from a token file, by OIDC providers, or by a webhook.

mod config;
mod issuers;
mod jwt;
mod mapping;
mod provider;
#[cfg(test)]
mod tests;
mod token_file;
mod validation;
mod webhook;

use std::sync::Arc;

use futures::future::BoxFuture;
use jiff::Timestamp;

pub(crate) use self::config::{ClaimRule, JwtAuthenticator, Mapping};
pub(crate) use self::issuers::Issuers;
pub(crate) use self::jwt::ALGORITHMS;
pub(crate) use self::token_file::TokenFile;
pub(crate) use self::webhook::TokenWebhook;
use crate::cache::digest;
use crate::file::Reloading;
use crate::log_limit::LogLimit;
use crate::review_client::truncate_message;
use crate::user::User;

/// A longer token is rejected without being parsed or sent anywhere.
const MAX_TOKEN_BYTES: usize = 64 << 10;

/// Where requests without credentials are accepted, as the user `system:anonymous`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Anonymous {
    /// Nowhere.
    Disabled,
    /// On the paths for health, version and cluster discovery.
    #[default]
    PublicPaths,
    /// On exactly these paths.
    Paths(Vec<String>),
    /// On every path.
    Everywhere,
}

/// The user of a token, and those of the requested audiences that the token is valid for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The user.
    pub user: Arc<User>,
    /// Never empty.
    pub audiences: Vec<String>,
}

/// The configured token authenticators. The default has none.
#[derive(Default)]
pub struct Authentication {
    /// Where anonymous requests are accepted.
    pub anonymous: Anonymous,
    pub(crate) token_file: Option<Reloading<TokenFile>>,
    pub(crate) issuers: Option<Arc<Reloading<Issuers>>>,
    pub(crate) webhook: Option<TokenWebhook>,
    pub(crate) log_limit: LogLimit,
}

impl Authentication {
    /// Starts to fetch the providers' keys, so that a wrong setting is logged at once, and to report their metrics.
    /// Needs a Tokio runtime.
    pub fn start(&self) {
        if let Some(issuers) = &self.issuers {
            issuers.get().prefetch();
            instrumentation::API_SERVER.add_collector(Arc::<Reloading<Issuers>>::downgrade(issuers));
        }
    }

    /// Reloads the configuration file if it has changed, so that its errors are logged before a token needs it.
    pub fn reload(&self) {
        if let Some(issuers) = &self.issuers {
            issuers.get();
        }
    }

    /// The user of a token that is in the token file or was verified recently. It is valid for the server's audiences.
    pub fn known_user(&self, token: &str, now: Timestamp) -> Option<Arc<User>> {
        if self.token_file.is_none() && self.issuers.is_none() {
            return None;
        }

        let digest = digest(token.as_bytes());
        if let Some(file) = &self.token_file
            && let Some(user) = file.get().user(&digest)
        {
            return Some(user);
        }
        self.issuers.as_ref()?.get().cached_user(&digest, now)
    }

    /// Tries the token's OIDC issuer and then the webhook. `api_audiences` are the server's audiences. The error has the reason of
    /// each authenticator that gave one.
    pub fn verify<'a>(
        &'a self,
        token: &'a str,
        api_audiences: &'a [String],
        requested_audiences: &'a [String],
        now: Timestamp,
    ) -> BoxFuture<'a, Result<Identity, Vec<String>>> {
        Box::pin(async move {
            if token.len() > MAX_TOKEN_BYTES {
                return Err(vec![format!("the token is longer than {MAX_TOKEN_BYTES} bytes")]);
            }

            let mut reasons = Vec::new();
            let audiences = intersection(requested_audiences, api_audiences);
            if !audiences.is_empty()
                && let Some(issuers) = &self.issuers
            {
                match issuers.get().verify(token, now).await {
                    Ok(Some(user)) => return Ok(Identity { user, audiences }),
                    Ok(None) => {}
                    Err(error) => reasons.push(truncate_message(format!("{error:#}"))),
                }
            }

            if let Some(webhook) = &self.webhook {
                match webhook.verify(token, api_audiences, requested_audiences).await {
                    Ok(Some(identity)) => return Ok(identity),
                    Ok(None) => {}
                    Err(error) => reasons.push(truncate_message(format!("{error:#}"))),
                }
            }

            if !reasons.is_empty() && self.log_limit.allows() {
                tracing::warn!(reason = reasons.join("; "), "unable to authenticate a bearer token");
            }
            Err(reasons)
        })
    }
}

/// The audiences of `requested_audiences` that are in `valid`.
pub fn intersection(requested_audiences: &[String], valid: &[String]) -> Vec<String> {
    requested_audiences.iter().filter(|audience| valid.contains(audience)).cloned().collect()
}

/// Parses `text` as a token, a key set, a token file and an AuthenticationConfiguration, for fuzzing. Returns how many of
/// these it is.
pub fn parse_all(text: &str) -> usize {
    let keys = serde_json::from_str(text).ok().and_then(|set| jwt::Key::from_key_set(&set));
    let token = jwt::Jwt::parse(text);
    let is_valid =
        token.is_some_and(|token| token.check_claims(&["a".to_owned()], Timestamp::UNIX_EPOCH).is_ok());
    let parsed =
        [is_valid, keys.is_some(), TokenFile::parse(text).is_ok(), Issuers::parse(text, &[], None).is_ok()];
    parsed.into_iter().filter(|parsed| *parsed).count()
}
