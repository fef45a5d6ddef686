//! The attributes of a write that admission plugins, policies and webhooks see.

use serde_json::Value;

use super::resource::ResourceCall;
use crate::types::{AdmissionRequest, Operation};

/// One write, with the request that it belongs to.
pub struct AdmissionAttributes<'a> {
    pub call: &'a ResourceCall,
    pub operation: Operation,
    /// The stored object before the write.
    pub old: Option<&'a Value>,
    pub dry_run: bool,
    pub options: &'a Value,
    /// Webhooks and policies are skipped, because none could match when the write began. Only then may the objects lack
    /// the parts that the write leaves unchanged.
    pub built_in_only: bool,
}

impl<'a> AdmissionAttributes<'a> {
    /// The attributes of a create without an old object, such as a review, binding or eviction.
    pub fn creating(call: &'a ResourceCall, dry_run: bool, options: &'a Value) -> AdmissionAttributes<'a> {
        AdmissionAttributes {
            call,
            operation: Operation::Create,
            old: None,
            dry_run,
            options,
            built_in_only: false,
        }
    }

    /// The view that built-in plugins get.
    pub fn request<'b>(&'b self, object: Option<&'b mut Value>) -> AdmissionRequest<'b> {
        AdmissionRequest {
            operation: self.operation,
            info: &self.call.info,
            user: &self.call.user,
            resource: &self.call.stored,
            object,
            old: self.old,
            dry_run: self.dry_run,
            options: self.options,
        }
    }
}
