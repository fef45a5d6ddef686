//! Plans the contents of a service account token Secret. Pure.

use k8s_openapi::ByteString;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{ObjectReference, Secret, ServiceAccount};

const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
const TOKEN: &str = "token";
const AUTHORITY: &str = "ca.crt";
const NAMESPACE: &str = "namespace";
/// The longest token lifetime that the API accepts.
const MAX_LIFETIME_SECONDS: i64 = 1 << 32;

/// What to do about a Secret.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// The Secret is complete.
    Nothing,
    /// Its ServiceAccount was deleted, or replaced by another of the same name.
    Delete,
    /// It has a token, but its other entries or its annotations are out of date.
    Write(Box<Secret>),
    /// It lacks a token: request one, and write it with the other entries.
    Issue { secret: Box<Secret>, request: Box<TokenRequest> },
}

/// The account that a Secret names.
pub fn account_name(secret: &Secret) -> Option<&str> {
    annotation(secret, ACCOUNT)
}

fn annotation<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    let value = secret.metadata.annotations.as_ref()?.get(key)?;
    Some(value.as_str()).filter(|value| !value.is_empty())
}

/// Whether a Secret is for this account, and not for an earlier one of its name.
pub fn belongs_to(secret: &Secret, account: &ServiceAccount) -> bool {
    annotation(secret, ACCOUNT_UID).is_none_or(|uid| Some(uid) == account.metadata.uid.as_deref())
}

/// An account's `secrets` without a deleted token; `None` if it does not list that token.
pub fn references_without<'a>(
    account: &'a ServiceAccount,
    token: &Secret,
) -> Option<Vec<&'a ObjectReference>> {
    if !belongs_to(token, account) {
        return None;
    }

    let references = account.secrets.as_ref()?;
    let remaining: Vec<_> =
        references.iter().filter(|reference| reference.name != token.metadata.name).collect();
    (remaining.len() < references.len()).then_some(remaining)
}

/// Decides about a Secret.
pub fn plan(secret: &Secret, account: Option<&ServiceAccount>, authority: &str) -> Action {
    if secret.metadata.deletion_timestamp.is_some() {
        return Action::Nothing;
    }
    let account = account.filter(|account| belongs_to(secret, account));
    let Some(uid) = account.and_then(|account| account.metadata.uid.as_deref()) else {
        return Action::Delete;
    };

    let mut filled = secret.clone();
    filled.metadata.annotations.get_or_insert_default().insert(ACCOUNT_UID.to_owned(), uid.to_owned());
    let data = filled.data.get_or_insert_default();
    if !authority.is_empty() {
        data.insert(AUTHORITY.to_owned(), ByteString(authority.into()));
    }
    // Clients take it as their default namespace, so a user may have chosen another.
    if data.get(NAMESPACE).is_none_or(|namespace| namespace.0.is_empty()) {
        let namespace = secret.metadata.namespace.clone().unwrap_or_default();
        data.insert(NAMESPACE.to_owned(), ByteString(namespace.into_bytes()));
    }

    if data.get(TOKEN).is_none_or(|token| token.0.is_empty()) {
        return Action::Issue { secret: filled.into(), request: token_request(secret).into() };
    }
    if filled == *secret { Action::Nothing } else { Action::Write(filled.into()) }
}

fn token_request(secret: &Secret) -> TokenRequest {
    let bound = BoundObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Secret".to_owned()),
        name: secret.metadata.name.clone(),
        uid: secret.metadata.uid.clone(),
    };
    let spec = TokenRequestSpec {
        bound_object_ref: Some(bound),
        expiration_seconds: Some(MAX_LIFETIME_SECONDS),
        ..TokenRequestSpec::default()
    };
    TokenRequest { spec: Some(spec), ..TokenRequest::default() }
}

/// Puts a token into the Secret that it was issued for.
pub fn add_token(secret: &mut Secret, token: String) {
    secret.data.get_or_insert_default().insert(TOKEN.to_owned(), ByteString(token.into_bytes()));
}
