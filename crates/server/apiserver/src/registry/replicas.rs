//! Lets the creates of replicas share the work that depends only on the request: decoding, defaulting and field
//! management. Admission and validation run for each of them.

use std::collections::VecDeque;
use std::sync::Arc;

use api_machinery::apply::Tracked;
use api_machinery::empty_fields::EmptyFields;
use api_machinery::resource::Resource;
use api_machinery::structural::FieldValidation;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value};

use crate::memory::estimate;

const MAX_REQUESTS: usize = 16;
/// The limits on a request's body, and on the memory of its decoded object.
const MAX_BODY_BYTES: usize = 32 << 10;
const MAX_DECODED_BYTES: usize = 256 << 10;

/// A new object as mutating admission gets it.
#[derive(Clone, Debug)]
pub struct PreparedObject {
    pub object: Value,
    pub empty: EmptyFields,
    pub managed_fields: Tracked,
    /// Its labels, if they are defaults.
    pub default_labels: Option<Map<String, Value>>,
    /// Whether the request set a `resourceVersion`.
    pub has_revision: bool,
}

/// Everything that a [`PreparedObject`] depends on.
#[derive(Clone, Copy)]
pub struct CreateRequest<'a> {
    pub resource: &'a Arc<Resource>,
    pub namespace: &'a str,
    pub manager: &'a str,
    /// The time in `managedFields`.
    pub second: i64,
    pub validation: FieldValidation,
    pub media: &'a str,
    pub body: &'a [u8],
}

struct Entry {
    resource: Arc<Resource>,
    namespace: String,
    manager: String,
    media: String,
    second: i64,
    validation: FieldValidation,
    body: Vec<u8>,
    prepared: Arc<PreparedObject>,
}

/// The creates with a `generateName` of the current second.
#[derive(Default)]
pub struct RecentCreates(Mutex<VecDeque<Entry>>);

impl RecentCreates {
    fn entries(&self) -> MutexGuard<'_, VecDeque<Entry>> {
        self.0.lock()
    }

    pub fn get(&self, request: CreateRequest<'_>) -> Option<Arc<PreparedObject>> {
        let mut entries = self.entries();
        entries.retain(|entry| entry.second >= request.second);
        let is_same = |entry: &&Entry| {
            Arc::ptr_eq(&entry.resource, request.resource)
                && entry.body == request.body
                && entry.namespace == request.namespace
                && entry.manager == request.manager
                && entry.media == request.media
                && entry.second == request.second
                && entry.validation == request.validation
        };
        entries.iter().find(is_same).map(|entry| entry.prepared.clone())
    }

    /// Keeps the result of a request that had no warnings, unless it is large.
    pub fn add(&self, request: CreateRequest<'_>, prepared: &Arc<PreparedObject>) {
        if request.body.len() > MAX_BODY_BYTES || estimate::value(&prepared.object) > MAX_DECODED_BYTES {
            return;
        }
        let entry = Entry {
            resource: request.resource.clone(),
            namespace: request.namespace.to_owned(),
            manager: request.manager.to_owned(),
            media: request.media.to_owned(),
            second: request.second,
            validation: request.validation,
            body: request.body.to_vec(),
            prepared: prepared.clone(),
        };
        let mut entries = self.entries();
        entries.truncate(MAX_REQUESTS - 1);
        entries.push_front(entry);
    }
}
