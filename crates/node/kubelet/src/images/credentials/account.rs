//! The service account data that a credential provider plugin receives: a pod-bound token for its audience, and the
//! annotations that its configuration lists.

use std::collections::BTreeMap;

use api_client::{Api, Context};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use thiserror::Error;

use crate::config::credential_providers::TokenAttributes;
use crate::rules::pod::{namespace, spec};
use crate::shared::api::{RequestError, with_request_timeout};
use crate::shared::tokens::{TokenManager, TokenSpec};

/// A service account as it is passed to a plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Account {
    /// Namespace, name and uid.
    pub identity: [String; 3],
    pub annotations: BTreeMap<String, String>,
    pub token: String,
    pub renew_at: Timestamp,
}

#[derive(Debug, Error)]
pub(super) enum SkipReason {
    #[error("the pod has no service account")]
    NoAccount,
    /// Service accounts opt in to a plugin with its required annotations.
    #[error("required annotation {0} not found")]
    NoAnnotation(String),
    #[error("failed to get the service account: {0}")]
    Unreadable(RequestError),
    #[error("{0}")]
    NoToken(anyhow::Error),
}

impl SkipReason {
    /// Whether skipping is the configured behaviour rather than a failure.
    pub fn is_expected(&self) -> bool {
        matches!(self, Self::NoAccount | Self::NoAnnotation(_))
    }
}

/// The pod's service account. Static pods have none.
pub(super) async fn fetch_service_account(
    context: &Context,
    tokens: &TokenManager,
    pod: &Pod,
    attributes: &TokenAttributes,
) -> Result<Option<Account>, SkipReason> {
    let name = spec(pod).service_account_name.as_deref().unwrap_or_default();
    if name.is_empty() {
        return if attributes.needs_account() { Err(SkipReason::NoAccount) } else { Ok(None) };
    }

    let accounts = Api::<ServiceAccount>::namespaced(context.client.clone(), namespace(pod));
    let metadata = with_request_timeout(accounts.get(name)).await.map_err(SkipReason::Unreadable)?.metadata;
    let annotations = select_annotations(metadata.annotations.unwrap_or_default(), attributes)?;

    let uid = metadata.uid.unwrap_or_default();
    let audience = attributes.service_account_token_audience.as_str();
    let token_spec = TokenSpec { audience, lifetime: None, account: &uid };
    let token = tokens.get(context, pod, token_spec).await.map_err(SkipReason::NoToken)?;

    Ok(Some(Account {
        identity: [namespace(pod).to_owned(), name.to_owned(), uid],
        annotations,
        token: token.text,
        renew_at: token.renew_at,
    }))
}

fn select_annotations(
    mut annotations: BTreeMap<String, String>,
    attributes: &TokenAttributes,
) -> Result<BTreeMap<String, String>, SkipReason> {
    let required = &attributes.required_service_account_annotation_keys;
    let optional = &attributes.optional_service_account_annotation_keys;
    if let Some(missing) = required.iter().find(|key| !annotations.contains_key(*key)) {
        return Err(SkipReason::NoAnnotation(missing.clone()));
    }
    annotations.retain(|key, _| required.contains(key) || optional.contains(key));
    Ok(annotations)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::testing::{context, make_account, pod};
    use super::*;
    use crate::fake_api::FakeApi;

    #[tokio::test(start_paused = true)]
    async fn a_plugin_receives_only_the_configured_account_data() {
        let api = FakeApi::default();
        let context = context(&api);
        let tokens = TokenManager::default();
        let requested = async |name: Option<&str>, attributes: Value| {
            let attributes = serde_json::from_value(attributes).expect("attributes");
            match fetch_service_account(&context, &tokens, &pod("p", name), &attributes).await {
                Ok(Some(found)) => {
                    let configured: Vec<_> = found.annotations.into_values().collect();
                    format!("{} {} {}", found.identity.join("/"), configured.join(","), found.token)
                }
                Ok(None) => "nobody".to_owned(),
                Err(error) => error.to_string(),
            }
        };
        let wants = |required: &str, optional: &str| {
            json!({"serviceAccountTokenAudience": "r", "requireServiceAccount": true,
                "requiredServiceAccountAnnotationKeys": [required], "optionalServiceAccountAnnotationKeys": [optional]})
        };
        assert_eq!(requested(None, json!({})).await, "nobody");
        assert_eq!(requested(None, wants("a", "b")).await, "the pod has no service account");
        assert!(requested(Some("sa"), json!({})).await.starts_with("failed to get the service account: "));
        make_account(&api, "sa", "u1");
        assert_eq!(requested(Some("sa"), wants("x", "a")).await, "required annotation x not found");
        assert_eq!(requested(Some("sa"), wants("a", "x")).await, "n/sa/u1 1 token-of-3600-r-u1-p");
        assert_eq!(requested(Some("sa"), wants("b", "a")).await, "n/sa/u1 1,2 token-of-3600-r-u1-p");
        // A recreated account does not get its predecessor's token.
        make_account(&api, "sa", "u2");
        assert_eq!(requested(Some("sa"), wants("a", "x")).await, "n/sa/u2 1 token-of-3600-r-u2-p");
    }
}
