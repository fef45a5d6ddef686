//! Authorization checks, which an expression builds step by step, and their decisions.

use std::fmt;

/// Decides the authorization checks of an expression.
pub trait Authorizer {
    /// Decides a check for the service account in the attributes, or else for the request's user.
    fn authorize(&self, attributes: &Attributes) -> Decision;
}

/// The attributes of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The namespace and name of the ServiceAccount to check instead of the request's user.
    pub service_account: Option<(String, String)>,
    /// The verb.
    pub verb: String,
    /// The path of a non-resource check, which leaves the remaining fields empty.
    pub path: Option<String>,
    /// API group.
    pub group: String,
    /// Resource, in the plural.
    pub resource: String,
    /// Subresource.
    pub subresource: String,
    /// Namespace; empty for all namespaces or a cluster-scoped resource.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Field selector, as text.
    pub field_selector: String,
    /// Label selector, as text.
    pub label_selector: String,
}

/// The result of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The authorizer's reason.
    pub reason: String,
    /// The authorizer's error.
    pub error: Option<String>,
}

/// A partly built check, or its decision.
#[derive(Clone)]
pub enum Stage<'a> {
    /// Only the subject is known.
    Authorizer(&'a dyn Authorizer, Attributes),
    /// A path.
    Path(&'a dyn Authorizer, Attributes),
    /// A group.
    Group(&'a dyn Authorizer, Attributes),
    /// A resource.
    Resource(&'a dyn Authorizer, Attributes),
    /// The decision.
    Decision(Decision),
}

impl Stage<'_> {
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Stage::Authorizer(..) => AUTHORIZER,
            Stage::Path(..) => "kubernetes.authorization.PathCheck",
            Stage::Group(..) => "kubernetes.authorization.GroupCheck",
            Stage::Resource(..) => RESOURCE,
            Stage::Decision(_) => "kubernetes.authorization.Decision",
        }
    }
}

impl fmt::Debug for Stage<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.type_name())
    }
}

pub(crate) const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
pub(crate) const RESOURCE: &str = "kubernetes.authorization.ResourceCheck";
