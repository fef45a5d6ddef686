//! What became of the requests of a change.

use api_machinery::meta;
use serde_json::Value;
use why::{Quoted, Text};

use crate::finding::{Category, Finding, Subject};
use crate::requests::Response;

/// What the actions did. It is valid at any moment, since a drain may never end.
#[derive(Debug, Default)]
pub struct ActionLog {
    pub blockers: Vec<Finding>,
    /// The objects that were created, changed or deleted.
    pub written: Vec<Value>,
    /// Where the copy could not be changed as the cluster would be.
    pub unknowns: Vec<Text>,
    pub assumptions: Vec<Text>,
    pub added_nodes: usize,
    pub is_complete: bool,
}

impl ActionLog {
    pub fn record(&mut self, object: Value, response: &Response) {
        if response.is_success() {
            self.written.push(object);
        } else {
            self.refuse(&object, response.message());
        }
    }

    pub fn refuse_kind(&mut self, object: &Value) {
        let kind = meta::kind(object);
        let version = meta::api_version(object);
        self.refuse(object, &format!("no matches for kind {kind:?} in version {version:?}"));
    }

    pub fn refuse(&mut self, object: &Value, reason: &str) {
        self.blockers.push(refusal(object).because(Quoted::new(reason)));
    }
}

pub fn refusal(object: &Value) -> Finding {
    Finding::harm(Category::Blocked, Subject::of(object), "be refused")
}
