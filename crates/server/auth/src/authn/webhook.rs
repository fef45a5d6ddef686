//! Authenticates tokens by sending a TokenReview to a webhook.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use http_client::CallError;
use serde_json::{Value, json};
use small_code::CollectBTree;

use super::{Identity, intersection};
use crate::cache::{Cache, digest};
use crate::review_client::{ReviewClient, ReviewError, decode_field};
use crate::user::{STRING_OVERHEAD_BYTES, User};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A token webhook and its cache. Failed calls are not cached.
pub struct TokenWebhook {
    client: ReviewClient,
    ttl: Duration,
    accepted: Cache<Identity>,
    /// Separate, so that invalid tokens cannot displace valid ones.
    rejected: Cache<()>,
}

impl TokenWebhook {
    pub fn new(kubeconfig: &Path, version: &str, ttl: Duration) -> Result<TokenWebhook> {
        let client = ReviewClient::new(
            kubeconfig,
            format!("authentication.k8s.io/{version}"),
            "TokenReview",
            TIMEOUT,
        )?;
        Ok(TokenWebhook { client, ttl, accepted: Cache::default(), rejected: Cache::default() })
    }

    /// `None` if the webhook rejects the token without a reason.
    pub async fn verify(
        &self,
        token: &str,
        api_audiences: &[String],
        requested_audiences: &[String],
    ) -> Result<Option<Identity>> {
        let spec = json!({"token": token, "audiences": requested_audiences});
        let key = digest(spec.to_string().as_bytes());
        if let Some(identity) = self.accepted.get(&key) {
            return Ok(Some(identity));
        }
        if self.rejected.get(&key).is_some() {
            return Ok(None);
        }

        let status = self.client.review(key, &spec).await.map_err(without_response_body)?;
        let identity =
            parse_identity(&status, api_audiences, requested_audiences).map_err(without_response_body)?;
        if let Some(identity) = identity {
            let audience_bytes: usize =
                identity.audiences.iter().map(|audience| audience.len() + STRING_OVERHEAD_BYTES).sum();
            let size = identity.user.size() + audience_bytes;
            self.accepted.insert(key, identity.clone(), size, self.ttl);
            return Ok(Some(identity));
        }

        let reason: String = decode_field(&status, "error").map_err(without_response_body)?;
        if !reason.is_empty() {
            bail!(reason.replace(token, "[token]"));
        }
        self.rejected.insert(key, (), 0, self.ttl);
        Ok(None)
    }
}

/// An error page may repeat the request and its token, so it is not quoted.
fn without_response_body(error: ReviewError) -> anyhow::Error {
    match error {
        ReviewError::Call(CallError::Status { code, .. }) => {
            anyhow!("the token webhook responded with the status code {code}")
        }
        other => other.into(),
    }
}

fn parse_identity(
    status: &Value,
    api_audiences: &[String],
    requested_audiences: &[String],
) -> Result<Option<Identity>, ReviewError> {
    // A webhook that knows no audiences validates the token for the server's own.
    let valid: Vec<String> = decode_field(status, "audiences")?;
    let audiences = intersection(requested_audiences, if valid.is_empty() { api_audiences } else { &valid });
    if !decode_field::<bool>(status, "authenticated")? || audiences.is_empty() {
        return Ok(None);
    }

    let info = &status["user"];
    let extra: BTreeMap<String, Option<Vec<String>>> = decode_field(info, "extra")?;
    let user = User {
        name: decode_field(info, "username")?,
        uid: decode_field(info, "uid")?,
        groups: decode_field(info, "groups")?,
        extra: extra.into_iter().map(|(key, values)| (key, values.unwrap_or_default())).collect_btree(),
    };
    if user.name.is_empty() {
        return Err(ReviewError::Malformed("the user has no username".to_owned()));
    }
    Ok(Some(Identity { user: Arc::new(user.with_authenticated_group()), audiences }))
}
