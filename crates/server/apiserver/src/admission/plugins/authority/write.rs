//! A write that is being checked: what it changes, and what its user may do.

use std::fmt::Display;

use api_machinery::meta;
use api_machinery::status::ApiError;
use serde_json::Value;

use crate::admission::plugins::forbidden;
use crate::auth::authz::{Authorizer, escalation};
use crate::types::{AdmissionRequest, Lookup, Operation, RequestInfo};

const RBAC: &str = "rbac.authorization.k8s.io";

pub struct Write<'a, 'b> {
    pub lookup: &'a dyn Lookup,
    pub authorizer: &'a Authorizer,
    pub request: &'a AdmissionRequest<'b>,
}

/// What a user must be able to do without the help of the code that acts on an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authority {
    /// Bind cluster-admin with a ClusterRoleBinding.
    Administrator,
    /// Create pods in the request's namespace. A pod can use any ServiceAccount and Secret there.
    PodCreator,
}

impl Authority {
    fn describe(self) -> &'static str {
        match self {
            Self::Administrator => "grant cluster-admin",
            Self::PodCreator => "create pods in the namespace",
        }
    }
}

impl Write<'_, '_> {
    /// The object after the write; null for a deletion.
    pub fn new_object(&self) -> &Value {
        self.request.object.as_deref().unwrap_or(&Value::Null)
    }

    /// The object before the write; null for a creation.
    pub fn old_object(&self) -> &Value {
        self.request.old.unwrap_or(&Value::Null)
    }

    /// Both versions, since a write must not move an object into or out of what is guarded.
    pub fn versions(&self) -> [&Value; 2] {
        [self.old_object(), self.new_object()]
    }

    pub fn changes_label(&self, key: &str) -> bool {
        meta::label(self.old_object(), key) != meta::label(self.new_object(), key)
    }

    pub fn changes_field(&self, field: &str) -> bool {
        self.old_object()[field] != self.new_object()[field]
    }

    /// Whether it stores the object again as it is, as a storage version migration does.
    pub fn changes_nothing(&self) -> bool {
        let [old, new] = self.versions();
        self.request.operation == Operation::Update
            && escalation::only_collector_fields_changed(new, Some(old))
            && meta::owner_references(old) == meta::owner_references(new)
            && meta::finalizers(old) == meta::finalizers(new)
    }

    /// Whether it is the work of the garbage collector or the namespace controller, which may delete everything.
    pub async fn is_garbage_collection(&self) -> Result<bool, ApiError> {
        let only_deletes = self.request.operation == Operation::Delete
            || escalation::only_collector_fields_changed(self.new_object(), self.request.old);
        Ok(only_deletes && self.user_may("delete", "*", "*").await?)
    }

    pub async fn user_has(&self, authority: Authority) -> Result<bool, ApiError> {
        match authority {
            Authority::Administrator => {
                let name = "cluster-admin".to_owned();
                let bind = RequestInfo { name, ..permission("bind", RBAC, "clusterroles") };
                Ok(self.allows(&bind).await? && self.user_may("create", RBAC, "clusterrolebindings").await?)
            }
            Authority::PodCreator => {
                let namespace = self.request.info.namespace.clone();
                self.allows(&RequestInfo { namespace, ..permission("create", "", "pods") }).await
            }
        }
    }

    /// Whether the user has a permission in all namespaces.
    pub async fn user_may(&self, verb: &str, group: &str, resource: &str) -> Result<bool, ApiError> {
        self.allows(&permission(verb, group, resource)).await
    }

    pub async fn allows(&self, permission: &RequestInfo) -> Result<bool, ApiError> {
        self.authorizer.allows(self.request.user, permission).await
    }

    /// Refuses the write, unless the user has the authority or the write gives no orders. `reason` completes "…, so this requires".
    pub async fn require(&self, authority: Authority, reason: &str) -> Result<(), ApiError> {
        if self.changes_nothing() || self.user_has(authority).await? || self.is_garbage_collection().await? {
            return Ok(());
        }
        Err(self.refuse(format_args!("{reason}, so this requires permission to {}", authority.describe())))
    }

    pub fn refuse(&self, reason: impl Display) -> ApiError {
        forbidden(self.request, reason)
    }
}

/// A permission in all namespaces.
pub fn permission(verb: &str, group: &str, resource: &str) -> RequestInfo {
    RequestInfo {
        verb: verb.to_owned(),
        api_group: group.to_owned(),
        api_version: "*".to_owned(),
        resource: resource.to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    }
}
