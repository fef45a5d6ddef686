//! Authenticates bearer tokens, in order: the token file, service accounts, bootstrap tokens, OIDC, the webhook. Requests and
//! TokenReviews take the same path. A token that the cluster signed is never sent to the webhook.

use std::sync::Arc;

use api_machinery::field::aggregate;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use auth::authn::intersection;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, HeaderValue};
use serde_json::{Value, json};
use streaming::upgrade::WEBSOCKET_TOKEN;

use super::bootstrap_token::Verdict;
use super::{Authenticator, TokenFailure, bootstrap_token, service_account};
use crate::auth::guesses::Source;
use crate::auth::tokens::{Claims, TokenError};
use crate::types::UserInfo;

const INVALID: &str = "invalid bearer token";

/// What accepted a token, which determines the audiences that it is valid for.
pub enum TokenOrigin {
    ServiceAccount(Arc<Claims>),
    /// Valid for the server's audiences.
    Bootstrap,
    /// From the token file, or a cached ID token. Valid for the server's audiences.
    Known,
    /// Accepted by an OIDC issuer or the webhook for these audiences.
    Verified(Vec<String>),
}

pub fn token_from_header(header: Option<&HeaderValue>) -> Option<&str> {
    // A header that is not text still counts as credentials: it becomes an empty token, which fails.
    // `to_str` gives the same, but checks a byte at a time.
    let text = str::from_utf8(header?.as_bytes()).ok().filter(|text| text.is_ascii()).unwrap_or("Bearer ?");
    api_machinery::go_text::bearer_token(text)
}

/// The token among the subprotocols of a WebSocket request, where browsers put it.
pub fn websocket_token(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    if !headers.get(UPGRADE).is_some_and(|upgrade| upgrade.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        return Ok(None);
    }

    let lines = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|line| line.to_str().ok());
    let offered: Vec<&str> = lines.flat_map(|line| line.split(',')).map(str::trim).collect();
    let tokens: Vec<&str> =
        offered.iter().filter_map(|protocol| protocol.strip_prefix(WEBSOCKET_TOKEN)).collect();

    match tokens[..] {
        [] => Ok(None),
        // There must be another protocol for the server to select, so that it never echoes the token.
        [encoded] if offered.len() > 1 => {
            let token = URL_SAFE_NO_PAD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            token.filter(|token| !token.is_empty()).map(Some).ok_or_else(ApiError::unauthorized)
        }
        _ => Err(ApiError::unauthorized()),
    }
}

/// The user of a token. The reason for a rejection is logged, not returned.
pub async fn authenticate(
    authenticator: &Authenticator,
    token: &str,
    source: Source,
) -> Result<(UserInfo, TokenOrigin), ApiError> {
    match verify_token(authenticator, token, source, authenticator.tokens.audiences()).await {
        Ok(authenticated) => Ok(authenticated),
        Err(TokenFailure::Rejected { reason }) => {
            tracing::debug!(reason, "rejected a bearer token");
            Err(ApiError::unauthorized())
        }
        Err(TokenFailure::Internal(error)) => Err(error),
    }
}

/// Fills in the status of a TokenReview.
pub async fn review_token(authenticator: &Authenticator, review: &mut Value) -> Result<(), ApiError> {
    let token = review.str_at("/spec/token");
    let listed: Vec<String> =
        review.array_at("/spec/audiences").iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let server_audiences = authenticator.tokens.audiences();
    let wanted: &[String] = if listed.is_empty() { server_audiences } else { &listed };
    let result = verify_token(authenticator, token, Source::Unknown, wanted).await;

    // As upstream, the fields of the request's status that the result does not have are returned as they were sent.
    let mut status = review["status"].as_object().cloned().unwrap_or_default();
    match result {
        Ok((user, origin)) => {
            let audiences = match origin {
                TokenOrigin::ServiceAccount(claims) => intersection(wanted, &claims.aud),
                TokenOrigin::Bootstrap | TokenOrigin::Known => intersection(wanted, server_audiences),
                TokenOrigin::Verified(audiences) => audiences,
            };
            status.insert("authenticated".to_owned(), true.into());
            status.insert("user".to_owned(), user_value(&user));
            status.insert("audiences".to_owned(), json!(audiences));
        }
        Err(TokenFailure::Internal(error)) => return Err(error),
        Err(TokenFailure::Rejected { reason }) => {
            status.remove("authenticated");
            status.entry("user").or_insert_with(|| json!({}));
            status.insert("error".to_owned(), reason.into());
        }
    }

    review["status"] = status.into();
    Ok(())
}

pub fn user_value(user: &UserInfo) -> Value {
    let mut value = json!({"username": user.name});
    if !user.uid.is_empty() {
        value["uid"] = user.uid.as_str().into();
    }
    if !user.groups.is_empty() {
        value["groups"] = user.groups.clone().into();
    }
    if !user.extra.is_empty() {
        value["extra"] = json!(user.extra);
    }
    value
}

/// The user of a token for one of the `wanted` audiences.
async fn verify_token(
    authenticator: &Authenticator,
    token: &str,
    source: Source,
    wanted: &[String],
) -> Result<(UserInfo, TokenOrigin), TokenFailure> {
    let now = authenticator.clock.now();
    let server_audiences = authenticator.tokens.audiences();
    let configured = &authenticator.methods.sign_in.authentication;
    let is_for_server = || wanted.iter().any(|audience| server_audiences.contains(audience));

    if let Some(user) = configured.known_user(token, now)
        && is_for_server()
    {
        return Ok((user_info(&user), TokenOrigin::Known));
    }

    match authenticator.tokens.verify_with_new_keys(token, wanted, now).await {
        Ok(claims) => {
            return match service_account::authenticate(authenticator, token, &claims, now).await {
                Ok(user) => Ok((user, TokenOrigin::ServiceAccount(claims))),
                Err(TokenFailure::Rejected { reason }) => Err(invalid_token(&[reason])),
                Err(internal) => Err(internal),
            };
        }
        // Not signed by this cluster, so another authenticator may know it.
        Err(TokenError::Invalid) => {}
        Err(error) => return Err(invalid_token(&[error.to_string()])),
    }

    let mut over_limit = None;
    if let Some((id, secret)) = bootstrap_token::parse(token)
        && authenticator.methods.bootstrap_tokens
        && is_for_server()
    {
        match Box::pin(bootstrap_token::authenticate(authenticator, id, secret, source)).await? {
            Verdict::Accepted(user) => return Ok((user, TokenOrigin::Bootstrap)),
            Verdict::Rejected => {}
            // The webhook's tokens may have the same form.
            Verdict::OverLimit(error) => over_limit = Some(error),
        }
    }

    // OIDC and the webhook come last, since they may have to call another server.
    match configured.verify(token, server_audiences, wanted, now).await {
        Ok(identity) => Ok((user_info(&identity.user), TokenOrigin::Verified(identity.audiences))),
        Err(reasons) => Err(over_limit.map_or_else(|| invalid_token(&reasons), TokenFailure::Internal)),
    }
}

/// Joins the distinct errors of the token authenticators, like upstream's `unionAuthTokenHandler`.
fn invalid_token(reasons: &[String]) -> TokenFailure {
    let mut all_reasons = vec![INVALID.to_owned()];
    all_reasons.extend_from_slice(reasons);
    TokenFailure::rejected(aggregate(&all_reasons))
}

fn user_info(user: &auth::User) -> UserInfo {
    let auth::User { name, uid, groups, extra } = user.clone();
    UserInfo { name, uid, groups, extra }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::authn::account_user;

    #[test]
    fn headers() {
        let table = [
            ("Bearer abc", Some("abc")),
            ("bearer  abc ", Some("abc")),
            ("Bearer", None),
            ("Bearer ", None),
            ("Basic YTpi", None),
            ("abc", None),
        ];
        for (header, want) in table {
            assert_eq!(token_from_header(Some(&HeaderValue::from_static(header))), want, "{header}");
        }
        assert_eq!(token_from_header(None), None);
        let bytes = HeaderValue::from_bytes(b"Bearer \xff").expect("allowed in a header");
        assert_eq!(token_from_header(Some(&bytes)), Some("?"));
    }

    #[test]
    fn accounts_are_users() {
        let user = account_user("ns", "sa", "u");
        assert_eq!(user.name, "system:serviceaccount:ns:sa");
        assert_eq!(
            user.groups,
            ["system:serviceaccounts", "system:serviceaccounts:ns", "system:authenticated"]
        );
        assert_eq!(user_value(&user)["uid"], "u");
    }

    #[test]
    fn websocket_subprotocols() {
        let token = |upgrade: &'static str, offered: &str| {
            let offered =
                HeaderValue::from_bytes(offered.replace('@', WEBSOCKET_TOKEN).as_bytes()).expect("a header");
            let headers = [(UPGRADE, HeaderValue::from_static(upgrade)), (SEC_WEBSOCKET_PROTOCOL, offered)];
            websocket_token(&HeaderMap::from_iter(headers)).map_err(|error| error.code())
        };
        assert_eq!(token("websocket", "v4.channel.k8s.io, @YWJj"), Ok(Some("abc".to_owned())));
        assert_eq!(token("websocket", "v4.channel.k8s.io"), Ok(None));
        assert_eq!(token("SPDY/3.1", "v4.channel.k8s.io, @YWJj"), Ok(None));
        for invalid in ["@YWJj", "a, @YWJj, @YWJj", "a, @!"] {
            assert_eq!(token("websocket", invalid), Err(401), "{invalid}");
        }
    }
}
