//! Adds and removes a controller's own finalizer.

use api_client::controller::Next;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::framework::api_errors::{is_conflict, is_not_found};

/// What to do about an object's finalizer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Nothing,
    Add,
    /// Remove it, once the object is no longer in use.
    Remove,
}

/// The step that an object needs.
pub fn next_step(metadata: &ObjectMeta, finalizer: &str) -> Step {
    let has_finalizer = metadata.finalizers.iter().flatten().any(|name| name == finalizer);
    match (metadata.deletion_timestamp.is_some(), has_finalizer) {
        (true, true) => Step::Remove,
        (false, false) => Step::Add,
        (true, false) | (false, true) => Step::Nothing,
    }
}

/// The metadata with a finalizer or without it.
pub fn apply_step(metadata: &ObjectMeta, finalizer: &str, step: Step) -> ObjectMeta {
    let mut finalizers = metadata.finalizers.clone().unwrap_or_default();
    match step {
        Step::Add => finalizers.push(finalizer.to_owned()),
        Step::Remove => finalizers.retain(|name| name != finalizer),
        Step::Nothing => {}
    }
    ObjectMeta { finalizers: Some(finalizers), ..metadata.clone() }
}

/// The result of a conditional write. After a conflict, the change that caused it requeues the key.
pub fn next_after_write<K>(response: kube::Result<K>) -> kube::Result<Next> {
    match response {
        Ok(_) => Ok(Next::Done),
        Err(error) if is_conflict(&error) || is_not_found(&error) => Ok(Next::Done),
        Err(error) => Err(error),
    }
}
