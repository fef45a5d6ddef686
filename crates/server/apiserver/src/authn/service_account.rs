//! Authenticates service account tokens. `tokens` verifies signature and validity; this module checks on every request
//! that the service account and the bound object still exist, so a token expires with its pod.

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::status::ApiError;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{AUTHENTICATED, Authenticator, CREDENTIAL, legacy_token, metrics};
use crate::telemetry;
use crate::tokens::{Claims, LEEWAY, Reference};
use crate::types::UserInfo;

pub fn account_user(namespace: &str, name: &str, uid: &str) -> UserInfo {
    let own = ["system:serviceaccounts:", namespace].concat();
    UserInfo {
        name: ["system:serviceaccount:", namespace, ":", name].concat(),
        uid: uid.to_owned(),
        groups: vec!["system:serviceaccounts".to_owned(), own, AUTHENTICATED.to_owned()],
        ..UserInfo::default()
    }
}

/// The user of a verified token, or why it is rejected. The outer error is an internal failure.
pub async fn user(
    authenticator: &Authenticator,
    token: &str,
    claims: &Claims,
    now: Timestamp,
) -> Result<Result<UserInfo, String>, ApiError> {
    let bound = &claims.kubernetes;
    let mut wanted = vec![("serviceaccounts", bound.namespace.as_str(), &bound.serviceaccount)];
    wanted.extend(bound.pod.as_ref().map(|pod| ("pods", bound.namespace.as_str(), pod)));
    if let Some(name) = claims.held_by() {
        if let Err(reason) =
            Box::pin(legacy_token::check(authenticator, &bound.namespace, name, token)).await?
        {
            return Ok(Err(reason));
        }
    } else {
        wanted.extend(bound.secret.as_ref().map(|secret| ("secrets", bound.namespace.as_str(), secret)));
    }
    // The node in a pod's token is informational; a token without a pod is bound to its node.
    if bound.pod.is_none() {
        wanted.extend(bound.node.as_ref().map(|node| ("nodes", "", node)));
    }
    for (plural, namespace, reference) in wanted {
        let found = authenticator.lookup.get("", plural, namespace, &reference.name).await?;
        if let Err(reason) = lives(found, plural, reference, now) {
            return Ok(Err(reason));
        }
    }
    let user = user_of(claims);
    if claims.sub != user.name {
        return Ok(Err("the subject is not the service account".to_owned()));
    }
    record_staleness(claims, now);
    Ok(Ok(user))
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

fn lives(
    found: Option<Arc<Value>>,
    plural: &str,
    reference: &Reference,
    now: Timestamp,
) -> Result<(), String> {
    let name = &reference.name;
    let Some(found) = found else { return Err(format!("{plural} {name} is gone")) };
    if meta::uid(&found) != reference.uid {
        return Err(format!("{plural} {name} has a different UID"));
    }
    let horizon = now.checked_sub(SignedDuration::from_secs(LEEWAY)).unwrap_or(now);
    match meta::deletion_timestamp(&found) {
        Some(deadline) if deadline < horizon => Err(format!("{plural} {name} has been deleted")),
        _ => Ok(()),
    }
}

fn user_of(claims: &Claims) -> UserInfo {
    let bound = &claims.kubernetes;
    let mut user = account_user(&bound.namespace, &bound.serviceaccount.name, &bound.serviceaccount.uid);
    let mut extra = |key: [&str; 2], value: &str| {
        if !value.is_empty() {
            user.extra
                .insert(["authentication.kubernetes.io/", key[0], key[1]].concat(), vec![value.to_owned()]);
        }
    };
    for (kind, reference) in [("pod", &bound.pod), ("node", &bound.node)] {
        if let Some(reference) = reference {
            extra([kind, "-name"], &reference.name);
            extra([kind, "-uid"], &reference.uid);
        }
    }
    if !claims.jti.is_empty() {
        user.extra.insert(CREDENTIAL.to_owned(), vec![["JTI=", &claims.jti].concat()]);
    }
    user
}
