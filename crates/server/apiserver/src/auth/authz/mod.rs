//! Authorization: `system:masters`, then the configured authorizers in order, by default Node and RBAC. The first that allows
//! or denies decides; only a webhook can deny.

pub mod bootstrap_policy;
pub mod claim_status;
mod enforce;
pub mod escalation;
pub mod node;
pub mod policy_params;
pub mod rbac;
pub mod rules;

use std::sync::Arc;

use api_machinery::field::aggregate;
use api_machinery::status::ApiError;
use auth::authz::{Attributes, Authorizers, Mode, WebhookDecision};

pub use self::enforce::{forbidden, require, require_administrator};
use self::node::NodeAuthorizer;
use self::rbac::Rbac;
use self::rules::Rule;
use crate::types::{Decision, Lookup, RequestInfo, UserInfo};

/// Members may do anything, which lets the server create roles before any exist.
pub const MASTERS: &str = "system:masters";

/// The opinion of an authorizer, or of the chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Allowed, with the reason.
    Allow(String),
    /// Not allowed by this authorizer, with an optional reason.
    NoOpinion(String),
    /// Denied, with an optional reason.
    Deny(String),
    /// Not allowed, and a webhook failed.
    Failed {
        /// Whether its failure policy denies the request.
        denied: bool,
        reason: String,
        error: String,
    },
}

impl From<WebhookDecision> for Verdict {
    fn from(WebhookDecision { allowed, denied, reason, error }: WebhookDecision) -> Verdict {
        match error {
            Some(error) => Verdict::Failed { denied, reason, error },
            None if denied => Verdict::Deny(reason),
            None if allowed => Verdict::Allow(reason),
            None => Verdict::NoOpinion(reason),
        }
    }
}

/// The chain of all authorizers.
pub struct Authorizer {
    chain: Arc<Authorizers>,
    node: NodeAuthorizer,
    rbac: Rbac,
}

impl Authorizer {
    /// The default chain.
    #[cfg(test)]
    pub fn new(lookup: Arc<dyn Lookup>) -> Authorizer {
        Authorizer::with_chain(lookup, Arc::default())
    }

    pub fn with_chain(lookup: Arc<dyn Lookup>, chain: Arc<Authorizers>) -> Authorizer {
        Authorizer { chain, node: NodeAuthorizer::new(lookup.clone()), rbac: Rbac::new(lookup) }
    }

    /// Resolves roles for the escalation check, which applies whether or not RBAC is in the chain.
    pub fn rbac(&self) -> &Rbac {
        &self.rbac
    }

    /// Whether every request that RBAC allows is allowed: it is in the chain, and no webhook before it can deny.
    pub fn follows_rbac(&self) -> bool {
        let links = self.chain.links();
        let mut modes =
            links.iter().map(|link| &link.mode).take_while(|mode| !matches!(mode, Mode::Webhook(_)));
        modes.any(|mode| matches!(mode, Mode::Rbac))
    }

    pub async fn explain(&self, user: &UserInfo, info: &RequestInfo) -> Result<Verdict, ApiError> {
        if user.in_group(MASTERS) {
            return Ok(Verdict::Allow(String::new()));
        }

        let links = self.chain.links();
        let mut reasons = Vec::new();
        let mut errors = Vec::new();
        for link in links.iter() {
            let verdict = match &link.mode {
                Mode::Node => self.node.decide(user, info).await?,
                Mode::Rbac => self.rbac.decide(user, info).await?,
                Mode::AlwaysAllow => Verdict::Allow(String::new()),
                Mode::AlwaysDeny => Verdict::NoOpinion("Everything is forbidden.".to_owned()),
                Mode::Abac(policy) if policy.allows(&attributes(user, info)) => Verdict::Allow(String::new()),
                Mode::Abac(_) => Verdict::NoOpinion("No policy matched.".to_owned()),
                Mode::Webhook(webhook) => webhook.authorize(attributes(user, info)).await.into(),
            };

            match verdict {
                Verdict::NoOpinion(reason) if reason.is_empty() => {}
                Verdict::NoOpinion(reason) => reasons.push(reason),
                // As in upstream's `unionAuthzHandler`, a later authorizer may still allow the request.
                Verdict::Failed { denied: false, error, .. } => errors.push(error),
                Verdict::Allow(_) => {
                    link.allowed.inc();
                    return Ok(verdict);
                }
                Verdict::Deny(_) | Verdict::Failed { .. } => {
                    link.count_denial();
                    return Ok(verdict);
                }
            }
        }

        let reason = reasons.join("\n");
        if errors.is_empty() {
            return Ok(Verdict::NoOpinion(reason));
        }
        Ok(Verdict::Failed { denied: false, reason, error: aggregate(&errors) })
    }

    /// As upstream, a request that is not allowed while a webhook fails is an internal error.
    pub async fn decide(&self, user: &UserInfo, info: &RequestInfo) -> Result<Decision, ApiError> {
        match self.explain(user, info).await? {
            Verdict::Allow(reason) => {
                crate::types::telemetry::allowed_because(reason);
                Ok(Decision::Allow)
            }
            Verdict::NoOpinion(reason) | Verdict::Deny(reason) => Ok(Decision::Deny(reason)),
            Verdict::Failed { error, .. } => Err(ApiError::internal(error)),
        }
    }

    /// For optional permissions such as `escalate`, which a failing webhook does not grant.
    pub async fn allows(&self, user: &UserInfo, info: &RequestInfo) -> Result<bool, ApiError> {
        Ok(matches!(self.explain(user, info).await?, Verdict::Allow(_)))
    }

    /// Like [`Authorizer::allows`], but returns the 403 for a permission that is not granted.
    pub async fn denial(&self, user: &UserInfo, info: &RequestInfo) -> Result<Option<ApiError>, ApiError> {
        Ok(match self.explain(user, info).await? {
            Verdict::Allow(_) => None,
            Verdict::NoOpinion(reason) | Verdict::Deny(reason) | Verdict::Failed { reason, .. } => {
                Some(forbidden(user, info, &reason))
            }
        })
    }

    /// The rules that apply to a user in a namespace, and why they are incomplete.
    pub async fn rules(
        &self,
        user: &UserInfo,
        namespace: &str,
    ) -> Result<(Vec<Rule>, Vec<String>), ApiError> {
        let links = self.chain.links();
        let mut rules = Vec::new();
        let mut errors = Vec::new();
        let unresolved = |name: &str| format!("{name} authorizer does not support user rule resolution");

        for link in links.iter() {
            match &link.mode {
                Mode::Node if node::node_name_of(user).is_some() => errors.push(unresolved("node")),
                Mode::Node | Mode::AlwaysDeny => {}
                Mode::Rbac => {
                    let (found, failures) = self.rbac.rules(user, namespace).await?;
                    rules.extend(found);
                    errors.extend(failures);
                }
                Mode::AlwaysAllow => rules.extend(Rule::everything()),
                Mode::Abac(policy) => {
                    rules.extend(
                        policy.rules(&user.name, &user.groups, namespace).iter().map(Rule::from_value),
                    );
                }
                Mode::Webhook(_) => errors.push(unresolved("webhook")),
            }
        }
        Ok((rules, errors))
    }
}

/// The node that a service account's token is bound to, directly or through its pod.
pub fn associated_node(user: &UserInfo) -> Option<&str> {
    match user.extra.get("authentication.kubernetes.io/node-name")?.as_slice() {
        [node] if user.name.starts_with("system:serviceaccount:") => Some(node),
        _ => None,
    }
}

fn attributes<'a>(user: &'a UserInfo, info: &'a RequestInfo) -> Attributes<'a> {
    Attributes {
        user: &user.name,
        uid: &user.uid,
        groups: &user.groups,
        extra: &user.extra,
        verb: &info.verb,
        path: (!info.is_resource).then_some(info.path.as_str()),
        group: &info.api_group,
        version: &info.api_version,
        resource: &info.resource,
        subresource: &info.subresource,
        namespace: &info.namespace,
        name: &info.name,
        field_selector: &info.field_selector,
        label_selector: &info.label_selector,
    }
}
