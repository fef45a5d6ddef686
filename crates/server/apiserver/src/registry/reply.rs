//! The result of a verb, before it is encoded for the client.

use std::sync::Arc;

use bytes::Bytes;
use http::{Response, StatusCode};
use serde_json::{Value, json};

use super::last_known::Freshness;
use crate::limits::memory::Claim;
use crate::storage::watch::{CachedObject, WatchPlan};
use crate::types::Body;

/// The result of a verb.
pub struct Reply {
    pub code: StatusCode,
    pub warnings: Vec<String>,
    pub freshness: Freshness,
    pub content: Content,
}

pub enum Content {
    Object(Arc<CachedObject>),
    Value(Value),
    /// A document that has no other encoding.
    Json(Bytes),
    List(Page),
    Watch(Box<WatchPlan>),
    Whole(Response<Body>),
}

impl Reply {
    fn new(content: Content) -> Reply {
        Reply { code: StatusCode::OK, warnings: Vec::new(), freshness: Freshness::Newest, content }
    }

    pub fn object(object: Arc<CachedObject>) -> Reply {
        Reply::new(Content::Object(object))
    }

    pub fn value(value: Value) -> Reply {
        Reply::new(Content::Value(value))
    }

    pub fn json(document: Bytes) -> Reply {
        Reply::new(Content::Json(document))
    }

    /// The `Status` of a subresource that was posted successfully.
    pub fn created() -> Reply {
        let status =
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
        Reply::value(status).with_code(StatusCode::CREATED)
    }

    pub fn list(page: Page) -> Reply {
        Reply::new(Content::List(page))
    }

    pub fn watch(plan: WatchPlan) -> Reply {
        Reply::new(Content::Watch(Box::new(plan)))
    }

    pub fn whole(response: Response<Body>) -> Reply {
        Reply::new(Content::Whole(response))
    }

    pub fn with_code(mut self, code: StatusCode) -> Reply {
        self.code = code;
        self
    }

    pub fn with_freshness(mut self, freshness: Freshness) -> Reply {
        self.freshness = freshness;
        self
    }

    pub fn with_warnings(mut self, warnings: Vec<String>) -> Reply {
        self.warnings.extend(warnings);
        self
    }
}

/// A list, or a part of one.
#[derive(Debug)]
pub struct Page {
    pub objects: Vec<Arc<CachedObject>>,
    pub revision: u64,
    pub continue_token: Option<String>,
    /// How many are left, when that is known.
    pub remaining: Option<u64>,
    /// The memory of objects that are no longer stored.
    pub claim: Option<Claim>,
}

impl Page {
    pub fn whole(objects: Vec<Arc<CachedObject>>, revision: u64) -> Page {
        Page { objects, revision, continue_token: None, remaining: None, claim: None }
    }

    /// `metadata` of the list. What was not stored has no revision.
    pub fn metadata(&self) -> Value {
        let mut metadata = json!({});
        if self.revision > 0 {
            metadata["resourceVersion"] = self.revision.to_string().into();
        }
        if let Some(token) = &self.continue_token {
            metadata["continue"] = token.as_str().into();
        }
        if let Some(remaining) = self.remaining {
            metadata["remainingItemCount"] = remaining.into();
        }
        metadata
    }
}
