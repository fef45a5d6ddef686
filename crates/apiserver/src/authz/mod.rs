//! Authorization: `system:masters`, then the Node authorizer, then RBAC. The first that allows decides; none denies
//! explicitly.

pub mod bootstrap_policy;
mod enforce;
pub mod escalation;
pub mod node;
pub mod rbac;
pub mod rules;

use std::sync::Arc;

use api_machinery::status::ApiError;

pub use self::enforce::{forbidden, require};
use self::node::NodeAuthorizer;
use self::rbac::Rbac;
use crate::types::{Decision, Lookup, RequestInfo, UserInfo};

/// Members may do anything, which lets the server create roles before any exist.
pub const MASTERS: &str = "system:masters";

/// The opinion of one authorizer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Allowed, with the reason.
    Allow(String),
    /// Not allowed by this authorizer, with an optional reason.
    NoOpinion(String),
}

/// Messages as one: the only one as it is, more as `[a, b]`.
fn combine<T: std::fmt::Display>(errors: &[T]) -> String {
    api_machinery::field::aggregate(errors)
}

/// The chain of all authorizers.
pub struct Authorizer {
    node: NodeAuthorizer,
    rbac: Rbac,
}

impl Authorizer {
    pub fn new(lookup: Arc<dyn Lookup>) -> Authorizer {
        Authorizer { node: NodeAuthorizer::new(lookup.clone()), rbac: Rbac::new(lookup) }
    }

    pub fn rbac(&self) -> &Rbac {
        &self.rbac
    }

    pub async fn explain(&self, user: &UserInfo, info: &RequestInfo) -> Result<Verdict, ApiError> {
        if user.in_group(MASTERS) {
            return Ok(Verdict::Allow(String::new()));
        }
        let mut reasons = Vec::new();
        match self.node.decide(user, info).await? {
            Verdict::NoOpinion(reason) => reasons.push(reason),
            allowed => return Ok(allowed),
        }
        match self.rbac.decide(user, info).await? {
            Verdict::NoOpinion(reason) => reasons.push(reason),
            allowed => return Ok(allowed),
        }
        reasons.retain(|reason| !reason.is_empty());
        Ok(Verdict::NoOpinion(reasons.join("\n")))
    }

    pub async fn decide(&self, user: &UserInfo, info: &RequestInfo) -> Result<Decision, ApiError> {
        Ok(match self.explain(user, info).await? {
            Verdict::Allow(_) => Decision::Allow,
            Verdict::NoOpinion(reason) => Decision::Deny(reason),
        })
    }

    pub async fn allows(&self, user: &UserInfo, info: &RequestInfo) -> Result<bool, ApiError> {
        Ok(self.decide(user, info).await? == Decision::Allow)
    }
}
