//! Impersonation through the `Impersonate-*` headers. Every part of the target identity must be authorized.

mod constrained;

use std::collections::BTreeMap;

use api_client::clients::add_authenticated_group;
use api_machinery::names;
use api_machinery::status::ApiError;
use http::HeaderMap;
use percent_encoding::percent_decode_str;

use self::constrained::Outcome;
use super::{UNAUTHENTICATED, account_user};
use crate::auth::authz::Authorizer;
use crate::types::telemetry;
use crate::types::{ANONYMOUS, RequestInfo, UserInfo};

const EXTRA: &str = "impersonate-extra-";
/// The limit on the parts of an identity, each of which is authorized separately.
const MAX_PARTS: usize = 2048;

/// The identity that the headers request.
#[derive(Debug, Default, PartialEq, Eq)]
struct Impersonation {
    user: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

impl Impersonation {
    fn from_headers(headers: &HeaderMap) -> Result<Option<Impersonation>, ApiError> {
        let mut requested = Impersonation::default();
        let mut parts = 0;
        for (name, value) in headers {
            let Some(part) = name.as_str().strip_prefix("impersonate-") else { continue };
            let text = str::from_utf8(value.as_bytes())
                .map_err(|_| ApiError::bad_request(format!("{name} is not text")))?;
            let text = text.to_owned();
            parts += 1;

            match part {
                // Of repeated headers the first counts, as with Go's `Header.Get`.
                "user" | "uid" if headers.get(name) != Some(value) => {}
                "user" => requested.user = text,
                "uid" => requested.uid = text,
                "group" => requested.groups.push(text),
                _ => {
                    let Some(key) = name.as_str().strip_prefix(EXTRA) else { continue };
                    let key = percent_decode_str(key).decode_utf8_lossy().into_owned();
                    requested.extra.entry(key).or_default().push(text);
                }
            }
        }

        if parts > MAX_PARTS {
            return Err(ApiError::bad_request("too many impersonation headers"));
        }
        if requested == Impersonation::default() {
            return Ok(None);
        }
        if requested.user.is_empty() {
            return Err(ApiError::bad_request("requested impersonation without impersonating a user"));
        }
        Ok(Some(requested))
    }

    /// Namespace and name, if the user is a service account.
    fn account(&self) -> Option<(&str, &str)> {
        let (namespace, name) = self.user.strip_prefix("system:serviceaccount:")?.split_once(':')?;
        let is_valid =
            names::is_dns1123_label(namespace).is_empty() && names::is_dns1123_subdomain(name).is_empty();
        is_valid.then_some((namespace, name))
    }

    /// The permissions that an unconstrained impersonation needs; that for the user name first.
    fn required_permissions(&self) -> Vec<RequestInfo> {
        let permission = |group: &str, resource: &str, name: &str| RequestInfo {
            verb: "impersonate".to_owned(),
            api_group: group.to_owned(),
            api_version: "v1".to_owned(),
            resource: resource.to_owned(),
            name: name.to_owned(),
            is_resource: true,
            ..RequestInfo::default()
        };

        let mut permissions = vec![match self.account() {
            Some((namespace, name)) => {
                RequestInfo { namespace: namespace.to_owned(), ..permission("", "serviceaccounts", name) }
            }
            None => permission("", "users", &self.user),
        }];

        permissions.extend(self.groups.iter().map(|group| permission("", "groups", group)));
        for (key, values) in &self.extra {
            permissions.extend(values.iter().map(|value| RequestInfo {
                subresource: key.clone(),
                ..permission("authentication.k8s.io", "userextras", value)
            }));
        }
        if !self.uid.is_empty() {
            permissions.push(permission("authentication.k8s.io", "uids", &self.uid));
        }
        permissions
    }

    fn into_user(self) -> UserInfo {
        // As in upstream's `WithImpersonation`, a service account has its usual groups only if the request
        // names none.
        let mut groups = match self.account() {
            Some((namespace, name)) if self.groups.is_empty() => account_user(namespace, name, "").groups,
            _ => self.groups,
        };

        add_authenticated_group(&self.user, &mut groups);
        if self.user == ANONYMOUS && !groups.iter().any(|group| group == UNAUTHENTICATED) {
            groups.push(UNAUTHENTICATED.to_owned());
        }
        UserInfo { name: self.user, uid: self.uid, groups, extra: self.extra }
    }
}

/// The user that the request acts as.
pub async fn apply(
    user: UserInfo,
    headers: &HeaderMap,
    info: &RequestInfo,
    authorizer: &Authorizer,
) -> Result<UserInfo, ApiError> {
    let Some(requested) = Impersonation::from_headers(headers).transpose() else { return Ok(user) };
    telemetry::record_impersonator(&user);
    // Boxed, so that other requests do not pay for its size.
    Box::pin(authorize(user, requested?, info, authorizer)).await
}

async fn authorize(
    user: UserInfo,
    mut requested: Impersonation,
    info: &RequestInfo,
    authorizer: &Authorizer,
) -> Result<UserInfo, ApiError> {
    // Upstream starts with whichever mode last worked for the user. Starting with the unconstrained one is deterministic,
    // and keeps existing grants as they are.
    if let Some(denial) = first_denial(authorizer, &user, &requested.required_permissions()).await? {
        match constrained::authorize(authorizer, &user, &requested, info).await? {
            Outcome::Allowed(mode) => {
                telemetry::audit(audit::Level::Metadata, |record| {
                    record.set_impersonation_constraint(&mode.verb())
                });
                if mode.is_for_node() {
                    requested.groups.push("system:nodes".to_owned());
                }
            }
            Outcome::Denied(closer_denial) => {
                record_denial(&user, &requested);
                return Err(closer_denial.unwrap_or(denial));
            }
        }
    }

    tracing::info!(user = user.name, impersonated = requested.user, "impersonation");
    Ok(requested.into_user())
}

fn record_denial(user: &UserInfo, requested: &Impersonation) {
    tracing::warn!(user = user.name, impersonated = requested.user, "rejected impersonation");
    let identity =
        serde_json::json!({"username": requested.user, "uid": requested.uid, "groups": requested.groups});
    telemetry::annotate("authentication.skiff.dev/denied-impersonation", &identity.to_string());
}

async fn first_denial(
    authorizer: &Authorizer,
    user: &UserInfo,
    permissions: &[RequestInfo],
) -> Result<Option<ApiError>, ApiError> {
    for permission in permissions {
        if let Some(denial) = authorizer.denial(user, permission).await? {
            return Ok(Some(denial));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;
    use http::header::HeaderName;

    fn requested(pairs: &[(&'static str, &'static str)]) -> Result<Option<Impersonation>, ApiError> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(
                HeaderName::from_static(name),
                HeaderValue::from_bytes(value.as_bytes()).expect("a header"),
            );
        }
        Impersonation::from_headers(&headers)
    }

    #[test]
    fn each_impersonated_attribute_needs_permission() {
        let parts = [
            ("impersonate-user", "ann"),
            ("impersonate-group", "a"),
            ("impersonate-group", "b"),
            ("impersonate-uid", "7"),
            ("impersonate-extra-acme.com%2fscope", "x"),
        ];
        let found = requested(&parts).expect("well formed").expect("something");
        let rights: Vec<String> = found
            .required_permissions()
            .iter()
            .map(|right| {
                format!("{}/{}/{}/{}", right.api_group, right.resource, right.subresource, right.name)
            })
            .collect();
        let want = [
            "/users//ann",
            "/groups//a",
            "/groups//b",
            "authentication.k8s.io/userextras/acme.com/scope/x",
            "authentication.k8s.io/uids//7",
        ];
        assert_eq!(rights, want);
        assert_eq!(found.into_user().groups, ["a", "b", "system:authenticated"]);
    }

    #[test]
    fn special_users() {
        let account = requested(&[("impersonate-user", "system:serviceaccount:ns:sa")])
            .expect("well formed")
            .expect("something");
        assert_eq!(account.required_permissions()[0].namespace, "ns");
        assert!(account.into_user().groups.contains(&"system:serviceaccounts:ns".to_owned()));
        let nobody = requested(&[("impersonate-user", ANONYMOUS)]).expect("well formed").expect("something");
        assert_eq!(nobody.into_user().groups, [UNAUTHENTICATED]);
        let accented = requested(&[("impersonate-user", "oidc:zoë")]).expect("UTF-8").expect("something");
        assert_eq!(accented.user, "oidc:zoë");
        assert_eq!(requested(&[]).expect("well formed"), None);
        assert_eq!(
            requested(&[("impersonate-group", "system:masters")]).map_err(|error| error.code()),
            Err(400)
        );
    }
}
