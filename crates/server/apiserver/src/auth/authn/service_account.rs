//! Authenticates service account tokens. `tokens` verifies signature and validity; this module checks on every request
//! that the service account and the bound object still exist, so a token expires with its pod.

use std::sync::Arc;

use api_client::clients::CREDENTIAL_ID_KEY;
use api_machinery::meta;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{AUTHENTICATED, Authenticator, TokenFailure, legacy_token, metrics};
use crate::auth::tokens::{Claims, LEEWAY_SECONDS, Reference};
use crate::types::UserInfo;
use crate::types::telemetry;

pub fn account_user(namespace: &str, name: &str, uid: &str) -> UserInfo {
    let namespace_group = ["system:serviceaccounts:", namespace].concat();
    UserInfo {
        name: ["system:serviceaccount:", namespace, ":", name].concat(),
        uid: uid.to_owned(),
        groups: vec!["system:serviceaccounts".to_owned(), namespace_group, AUTHENTICATED.to_owned()],
        ..UserInfo::default()
    }
}

/// The user of a verified token.
pub(super) async fn authenticate(
    authenticator: &Authenticator,
    token: &str,
    claims: &Claims,
    now: Timestamp,
) -> Result<UserInfo, TokenFailure> {
    let bound = &claims.kubernetes;
    let mut must_exist = vec![("serviceaccounts", bound.namespace.as_str(), &bound.serviceaccount)];
    must_exist.extend(bound.pod.as_ref().map(|pod| ("pods", bound.namespace.as_str(), pod)));
    if let Some(name) = claims.legacy_secret_name() {
        Box::pin(legacy_token::check(authenticator, &bound.namespace, name, token)).await?;
    } else {
        must_exist.extend(bound.secret.as_ref().map(|secret| ("secrets", bound.namespace.as_str(), secret)));
    }
    // The node in a pod's token is informational; a token without a pod is bound to its node.
    if bound.pod.is_none() {
        must_exist.extend(bound.node.as_ref().map(|node| ("nodes", "", node)));
    }

    for (plural, namespace, reference) in must_exist {
        let found = authenticator.lookup.get("", plural, namespace, &reference.name).await?;
        check_bound_object(found, plural, reference, now)?;
    }

    let user = user_of(claims);
    if claims.sub != user.name {
        return Err(TokenFailure::rejected("the subject is not the service account"));
    }

    record_staleness(claims, now);
    Ok(user)
}

/// Reports the use of a token that is valid only because its lifetime was extended: its client does not reload it.
fn record_staleness(claims: &Claims, now: Timestamp) {
    let Some(warn_after) = claims.kubernetes.warnafter else { return };
    let overdue = now.as_second().saturating_sub(warn_after);
    if overdue > 0 {
        let note = format!("subject: {}, seconds after warning threshold: {overdue}", claims.sub);
        telemetry::annotate("authentication.k8s.io/stale-token", &note);
        metrics::STALE_TOKENS.with([]).inc();
    }
}

fn check_bound_object(
    found: Option<Arc<Value>>,
    plural: &str,
    reference: &Reference,
    now: Timestamp,
) -> Result<(), TokenFailure> {
    let reject =
        |problem: &str| Err(TokenFailure::rejected(format!("{plural} {} {problem}", reference.name)));
    let Some(found) = found else { return reject("is gone") };
    if meta::uid(&found) != reference.uid {
        return reject("has a different UID");
    }

    // An object that a finalizer keeps must not keep its tokens valid. Upstream's `validator.Validate` has
    // the same leeway.
    let horizon = now.checked_sub(SignedDuration::from_secs(LEEWAY_SECONDS)).unwrap_or(now);
    match meta::deletion_timestamp(&found) {
        Some(deadline) if deadline < horizon => reject("has been deleted"),
        _ => Ok(()),
    }
}

fn user_of(claims: &Claims) -> UserInfo {
    let bound = &claims.kubernetes;
    let mut user = account_user(&bound.namespace, &bound.serviceaccount.name, &bound.serviceaccount.uid);

    for (kind, reference) in [("pod", &bound.pod), ("node", &bound.node)] {
        let Some(reference) = reference else { continue };
        for (suffix, value) in [("-name", &reference.name), ("-uid", &reference.uid)] {
            if !value.is_empty() {
                let key = ["authentication.kubernetes.io/", kind, suffix].concat();
                user.extra.insert(key, vec![value.clone()]);
            }
        }
    }

    if !claims.jti.is_empty() {
        user.extra.insert(CREDENTIAL_ID_KEY.to_owned(), vec![["JTI=", &claims.jti].concat()]);
    }
    user
}
