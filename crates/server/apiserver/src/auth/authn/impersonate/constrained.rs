//! Constrained impersonation (KEP-5284). It takes two permissions: `impersonate:MODE` on the identity, and
//! `impersonate-on:MODE:VERB` on what the request is about. The impersonated user's own permissions apply as well.

use api_machinery::names;
use api_machinery::status::ApiError;

use super::{Impersonation, first_denial};
use crate::auth::authz::{Authorizer, MASTERS, associated_node, forbidden};
use crate::types::{RequestInfo, UserInfo};

/// From this many groups or extra values on, upstream first asks for the name `*`.
const WILDCARD_THRESHOLD: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// The node that the requester's pod runs on.
    AssociatedNode,
    ArbitraryNode,
    ServiceAccount,
    /// Any user that is neither a node nor a service account.
    UserInfo,
}

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Mode::AssociatedNode => "associated-node",
            Mode::ArbitraryNode => "arbitrary-node",
            Mode::ServiceAccount => "serviceaccount",
            Mode::UserInfo => "user-info",
        }
    }

    /// The verb on the identity.
    pub fn verb(self) -> String {
        format!("impersonate:{}", self.name())
    }

    pub fn is_for_node(self) -> bool {
        matches!(self, Mode::AssociatedNode | Mode::ArbitraryNode)
    }
}

pub(super) enum Outcome {
    Allowed(Mode),
    /// With the missing permission, if the user has the other one.
    Denied(Option<ApiError>),
}

pub(super) async fn authorize(
    authorizer: &Authorizer,
    user: &UserInfo,
    requested: &Impersonation,
    info: &RequestInfo,
) -> Result<Outcome, ApiError> {
    let mut closest = None;
    for &mode in applicable_modes(user, requested) {
        let requester = requester_for(mode, user);
        let action =
            RequestInfo { verb: format!("impersonate-on:{}:{}", mode.name(), info.verb), ..info.clone() };
        let action_denial = authorizer.denial(&requester, &action).await?;
        let identity_denial =
            check_identity(authorizer, &requester, &identity_permissions(mode, requested)).await?;

        match (action_denial, identity_denial) {
            (None, None) => return Ok(Outcome::Allowed(mode)),
            (Some(denial), None) | (None, Some(denial)) => closest = closest.or(Some(denial)),
            (Some(_), Some(_)) => {}
        }
    }
    Ok(Outcome::Denied(closest))
}

fn node_name(requested: &Impersonation) -> Option<&str> {
    requested.user.strip_prefix("system:node:").filter(|name| names::is_dns1123_subdomain(name).is_empty())
}

fn applicable_modes(user: &UserInfo, requested: &Impersonation) -> &'static [Mode] {
    let has_only_name = requested.uid.is_empty() && requested.groups.is_empty() && requested.extra.is_empty();
    match (node_name(requested), requested.account()) {
        (None, None) => &[Mode::UserInfo],
        // The groups of nodes and service accounts follow from their names.
        _ if !has_only_name => &[],
        (Some(node), _) if associated_node(user) == Some(node) => {
            &[Mode::AssociatedNode, Mode::ArbitraryNode]
        }
        (Some(_), _) => &[Mode::ArbitraryNode],
        (None, Some(_)) => &[Mode::ServiceAccount],
    }
}

/// Upstream decides about the associated node once for all pods of a DaemonSet, so authorizers see only the extra keys.
fn requester_for(mode: Mode, user: &UserInfo) -> UserInfo {
    let mut requester = user.clone();
    if mode == Mode::AssociatedNode {
        let keys = std::mem::take(&mut requester.extra).into_keys().collect();
        requester.extra.insert("authentication.kubernetes.io/associated-node-keys".to_owned(), keys);
    }
    requester
}

fn identity_permissions(mode: Mode, requested: &Impersonation) -> Vec<RequestInfo> {
    let mut permissions = requested.required_permissions();
    for permission in &mut permissions {
        permission.verb = mode.verb();
        permission.api_group = "authentication.k8s.io".to_owned();
    }

    if let Some(node) = node_name(requested) {
        permissions[0].resource = "nodes".to_owned();
        permissions[0].name = if mode == Mode::AssociatedNode { "*" } else { node }.to_owned();
    }
    permissions
}

/// The 403 for the first part of the identity that the user may not take on.
async fn check_identity(
    authorizer: &Authorizer,
    user: &UserInfo,
    permissions: &[RequestInfo],
) -> Result<Option<ApiError>, ApiError> {
    for permission in permissions {
        if let Some(part) = describe_prohibited(permission) {
            return Ok(Some(forbidden(user, permission, &format!("impersonating {part} is not allowed"))));
        }
    }

    let by_resource: Vec<&[RequestInfo]> = permissions.chunk_by(|a, b| a.resource == b.resource).collect();
    for same_resource in by_resource {
        if same_resource.len() >= WILDCARD_THRESHOLD {
            let mut all = RequestInfo { name: "*".to_owned(), ..same_resource[0].clone() };
            if !all.subresource.is_empty() {
                all.subresource = "*".to_owned();
            }
            if authorizer.allows(user, &all).await? {
                continue;
            }
        }
        if let Some(denial) = first_denial(authorizer, user, same_resource).await? {
            return Ok(Some(denial));
        }
    }
    Ok(None)
}

/// What no role can allow in a constrained impersonation.
fn describe_prohibited(permission: &RequestInfo) -> Option<&'static str> {
    let key = permission.subresource.as_str();
    match (permission.resource.as_str(), permission.name.as_str()) {
        ("groups", "") => Some("the empty string group"),
        ("groups", MASTERS) => Some("the system:masters group"),
        ("userextras", _) if key.is_empty() => Some("the empty string key in extra"),
        ("userextras", _) if !is_valid_extra_key(key) => Some("an invalid key in extra"),
        ("userextras", "") => Some("the empty string value in extra"),
        _ => None,
    }
}

/// A domain-prefixed path in lower case.
fn is_valid_extra_key(key: &str) -> bool {
    let Some((domain, path)) = key.split_once('/') else { return false };
    let is_allowed = |byte: u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"/-._~%!$&'()*+,;=:".contains(&byte)
    };
    names::is_dns1123_subdomain(domain).is_empty() && !path.is_empty() && path.bytes().all(is_allowed)
}
