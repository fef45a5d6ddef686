//! PUT, and the read-modify-write loop that every update goes through.

use std::sync::Arc;

use api_machinery::apply::Tracked;
use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use http::StatusCode;
use serde_json::Value;

use super::answer::Answer;
use super::context::{MAX_ATTEMPTS, Registry, current, names_revision};
use super::create::{self, DesiredObject};
use super::field_manager::FieldManager;
use super::owner_references::{self, Stage};
use super::quota::{self, Charge};
use super::{changes, storable, validate};
use crate::call::query::WriteOptions;
use crate::call::{AdmissionAttributes, Lens, ResourceCall};
use crate::decode::{self, Body};
use crate::storage::{self, Committed};
use crate::types::{Operation, RequestInfo};
use crate::watch::Cached;
use crate::webhooks::type_check;
use crate::{allocation, authz};

/// An update of an existing object, by a client or by the server.
pub struct Change<'a> {
    pub call: &'a ResourceCall,
    pub lens: &'a Lens,
    pub dry_run: bool,
    pub options: Value,
    /// Whether the user's admission applies. The server's own steps (eviction) have been admitted as what they are.
    pub admit: bool,
    pub owner: &'a FieldManager<'a>,
}

#[derive(Debug)]
pub enum Changed {
    Stored(Cached),
    /// The update removed the last finalizer of a terminating object; this was its last state.
    Removed(Cached),
}

impl Changed {
    pub fn into_object(self) -> Cached {
        match self {
            Changed::Stored(object) | Changed::Removed(object) => object,
        }
    }
}

pub async fn replace(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Answer, ApiError> {
    let options = WriteOptions::parse(&call.query, "UpdateOptions")?;
    let lens = Lens::of(&call.stored, &call.info.subresource)?;
    let sent = match lens {
        Lens::Scale(_) => decode::untyped(body)?,
        _ => decode::object(call, body, options.field_validation, warnings)?,
    };
    check_name(call, &sent)?;
    if lens == Lens::Main
        && call.stored.rules.allow_create_on_update
        && current(&registry.backend, call).await?.is_none()
    {
        return create_instead(registry, call, sent.into(), &options, warnings).await;
    }
    let owner = FieldManager::of(registry, call, &lens, &options.manager);
    let change = Change {
        call,
        lens: &lens,
        dry_run: options.dry_run,
        options: options.to_value("UpdateOptions"),
        admit: true,
        owner: &owner,
    };
    let wanted = |old: &Value| lens.put(sent.clone(), old).map(DesiredObject::from);
    let object = change.run(registry, warnings, &wanted).await?.into_object();
    answer(registry, call, &lens, object).await
}

pub async fn answer(
    registry: &Registry,
    call: &ResourceCall,
    lens: &Lens,
    object: Cached,
) -> Result<Answer, ApiError> {
    if lens.is_whole() {
        return Ok(Answer::object(object.into()));
    }
    Ok(Answer::value(lens.view(&*registry.converter.value(call, &object).await?).into_owned()))
}

/// Creates the missing object of a PUT or an apply, which also requires the `create` permission.
pub async fn create_instead(
    registry: &Registry,
    call: &ResourceCall,
    wanted: DesiredObject,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Answer, ApiError> {
    let DesiredObject { mut object, owners } = wanted;
    if names_revision(&object) {
        return Err(call.not_found());
    }
    if !meta::uid(&object).is_empty() {
        let (group, plural) = call.names();
        let why =
            format!("Precondition failed: UID in precondition: {}, UID in object meta: ", meta::uid(&object));
        return Err(ApiError::conflict(group, plural, &call.info.name, why));
    }
    let create = RequestInfo { verb: "create".to_owned(), ..call.info.clone() };
    authz::require(&*registry.gate, &call.user, &create).await?;
    meta::set_name(&mut object, &call.info.name);
    let wanted = DesiredObject { object, owners };
    let made = create::create_object(registry, call, wanted, options, warnings).await?;
    Ok(Answer::object(made.into()).with_code(StatusCode::CREATED))
}

fn check_name(call: &ResourceCall, object: &Value) -> Result<(), ApiError> {
    let (sent, asked) = (meta::name(object), &call.info.name);
    if sent.is_empty() {
        return Err(ApiError::bad_request(format!(
            "the name of the object ({asked} based on URL) was undeterminable: name must be provided"
        )));
    }
    if sent != asked {
        return Err(other_name(sent, asked));
    }
    Ok(())
}

pub fn other_name(sent: &str, asked: &str) -> ApiError {
    ApiError::bad_request(format!(
        "the name of the object ({sent}) does not match the name on the URL ({asked})"
    ))
}

impl Change<'_> {
    /// Reads, changes, admits, validates and commits, retrying on conflicts. `change` maps the stored object to the
    /// desired one.
    pub async fn run(
        &self,
        registry: &Registry,
        warnings: &mut Vec<String>,
        change: &(dyn Fn(&Value) -> Result<DesiredObject, ApiError> + Send + Sync),
    ) -> Result<Changed, ApiError> {
        let before = warnings.len();
        for _ in 0..MAX_ATTEMPTS {
            warnings.truncate(before);
            let stored = current(&registry.backend, self.call).await?.ok_or_else(|| self.call.not_found())?;
            let old = registry.converter.value(self.call, &stored).await?;
            let DesiredObject { object: mut new, owners } = change(&old)?;
            // A patch applies to what its client has read; everything after that compares normal forms.
            let old = decode::stored(&self.call.stored, old);
            // An apply need not repeat the name.
            if !meta::name(&new).is_empty() && meta::name(&new) != meta::name(&old) {
                return Err(other_name(meta::name(&new), meta::name(&old)));
            }
            self.check_revision(&new, &old)?;
            let stage = if self.call.info.verb == "patch" { Stage::Admission } else { Stage::Request };
            warnings.extend(owner_references::deduplicate(&mut new, stage));
            // A manager owns what it sent, not what the kind's strategy makes of it. A subresource owns only its own part.
            let owners = owners.or_else(|| {
                (*self.lens == Lens::Main).then(|| {
                    keep_metadata(&mut new, &old);
                    decode::default(&self.call.stored, &mut new);
                    self.owner.track(Some(&old), &new)
                })
            });
            self.prepare(&mut new, &old)?;
            let owners = owners.unwrap_or_else(|| self.owner.track(Some(&old), &new));
            meta::metadata_mut(&mut new).remove("managedFields");
            // The conflict may be on another key. A stale `resourceVersion` is detected when the object is read again.
            if let Some(changed) = self.finish(registry, warnings, (&stored, old), new, &owners).await? {
                return Ok(changed);
            }
        }
        let (group, plural) = self.call.names();
        Err(ApiError::stale(group, plural, &self.call.info.name))
    }

    /// Another revision than the stored is a conflict, if the client names one.
    fn check_revision(&self, new: &Value, old: &Value) -> Result<(), ApiError> {
        let call = self.call;
        let (group, plural) = call.names();
        let uid = meta::uid(new);
        if !uid.is_empty() && uid != meta::uid(old) {
            let why = format!(
                "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: \
                 Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
                call.store_key(),
                meta::uid(old)
            );
            return Err(ApiError::conflict(group, plural, &call.info.name, why));
        }
        if !names_revision(new) {
            if *self.lens == Lens::Main && !call.stored.rules.allow_unconditional_update {
                let mut errors = api_machinery::field::Errors::new();
                let path = api_machinery::field::Path::new("metadata");
                errors.invalid(&path.child("resourceVersion"), 0, "must be specified for an update");
                return Err(ApiError::invalid(group, &call.resource.kind, &call.info.name, errors));
            }
            return Ok(());
        }
        if meta::resource_version(new) != meta::resource_version(old) {
            return Err(ApiError::stale(group, plural, &call.info.name));
        }
        Ok(())
    }

    /// Restores the fields that this request may not change.
    fn prepare(&self, new: &mut Value, old: &Value) -> Result<(), ApiError> {
        let resource = &*self.call.stored;
        create::set_namespace_from_path(resource, &self.call.namespace, new)?;
        keep_metadata(new, old);
        match self.lens {
            Lens::Status => (resource.rules.prepare_status)(new, old),
            Lens::Main | Lens::Scale(_) => (resource.rules.prepare_update)(new, old),
            Lens::Part(name) => {
                if let Some(part) = resource.part(name) {
                    (part.prepare)(new, old);
                }
            }
            Lens::Finalize => {}
        }
        decode::default(resource, new);
        Ok(())
    }

    /// Increments the generation if the spec has changed. This follows mutating admission, which may undo a change.
    fn count_generation(&self, new: &mut Value, old: &Value) {
        let resource = &*self.call.stored;
        let counted = resource.has_generation && *self.lens != Lens::Status;
        if counted && spec_changed(resource, new, old) {
            // The kind's own rules may have counted this change already.
            meta::set_generation(new, meta::generation(new).max(meta::generation(old) + 1));
        }
    }

    fn warnings(&self, new: &Value, old: &Value) -> Vec<String> {
        let resource = &*self.call.stored;
        let mut warnings = match self.lens {
            Lens::Main | Lens::Scale(_) => (resource.rules.warnings.object)(new, Some(old)),
            Lens::Status => (resource.rules.warnings.status)(new),
            Lens::Part(_) | Lens::Finalize => Vec::new(),
        };
        if matches!(self.lens, Lens::Main | Lens::Part(_)) {
            warnings.extend(field_support::api::warnings(&resource.group, &resource.kind, new));
        }
        warnings
    }

    /// Admission, validation and commit; `None` when the stored object has changed meanwhile.
    async fn finish(
        &self,
        registry: &Registry,
        warnings: &mut Vec<String>,
        (stored, before): (&Cached, Arc<Value>),
        mut new: Value,
        owners: &Tracked,
    ) -> Result<Option<Changed>, ApiError> {
        let (call, old) = (self.call, &*before);
        let admission = AdmissionAttributes {
            call,
            operation: Operation::Update,
            old: Some(old),
            dry_run: self.dry_run,
            options: &self.options,
        };
        if self.admit {
            if registry.admission.mutate(&admission, Some(&mut new), warnings).await? {
                self.prepare(&mut new, old)?;
                warnings.extend(owner_references::deduplicate(&mut new, Stage::Admission));
                meta::metadata_mut(&mut new).remove("managedFields");
            }
            decode::default(&call.stored, &mut new);
        }
        self.count_generation(&mut new, old);
        (call.stored.rules.derive.on_update)(&mut new, old, &registry.clock.now_rfc3339());
        allocation::settle(&registry.allocator, call, Some(old), &mut new)?;
        match validate::updated(call, self.lens, &new, old) {
            Ok(ratcheted) => warnings.extend(ratcheted),
            Err(invalid) => {
                return Err(allocation::first_error(&registry.allocator, &admission, new, invalid).await);
            }
        }
        type_check::update_status(&registry.cache.catalog(), &call.stored, &mut new, Some(old));
        storable::complete(call, &mut new, Some(old))?;
        warnings.extend(self.warnings(&new, old));
        let claims = allocation::plan(&registry.allocator, call, Some(old), Some(&mut new)).await?;
        let mut charge = Charge::nothing();
        if self.admit {
            registry.admission.check(&admission, Some(&mut new), warnings).await?;
            charge = quota::charge(registry, call, &admission, &new).await?;
        }
        let (key, store_key) = (call.key(), call.store_key());
        let bytes = storage::encode_with(&*registry.converter.storable(call, &new).await?, owners)?;
        storable::check_limits(&bytes, &stored.bytes())?;
        registry.memory.check_stored(&bytes, &stored.bytes(), *self.lens == Lens::Status)?;
        // An object in another storage version is rewritten, which is how storage migration works.
        let current = call.custom.is_none() || bytes == stored.bytes();
        let is_unchanged = !owners.changed && is_same(&new, old) && current;
        // So is one that is encrypted with an old key.
        if is_unchanged && !registry.backend.store.is_stale(&store_key).await.map_err(storage::store_error)? {
            return Ok(Some(Changed::Stored(Cached::new(&key, stored.bytes(), stored.revision))));
        }
        if self.dry_run {
            return Ok(Some(Changed::Stored(Cached::new(&key, bytes, stored.revision))));
        }
        let done = super::delete::is_done(&new);
        let (claims, txn) = if done {
            let released = allocation::plan(&registry.allocator, call, Some(old), None).await?;
            (released, storage::removal(&store_key, stored.revision))
        } else {
            (claims, storage::replacement(&store_key, stored.revision, bytes.clone()))
        };
        let is_recorded =
            changes::is_recorded(registry, call) && (done || changes::is_notable(call, &new, old));
        // A decoded value is ten times the size of its text, and many writes wait for the disk together.
        drop((before, new));
        let commit = |txn| charge.commit(&registry.backend, txn);
        let Committed::Done(revision) = claims.commit(&registry.allocator, txn, commit).await? else {
            return Ok(None);
        };
        if is_recorded {
            changes::record(registry, call, (&store_key, revision), Some(stored), (!done).then_some(&bytes));
        }
        let object = Cached::new(&key, bytes, revision);
        Ok(Some(if done { Changed::Removed(object) } else { Changed::Stored(object) }))
    }
}

/// Metadata that belongs to the server stays as it is; what a client leaves out is filled in.
fn keep_metadata(new: &mut Value, old: &Value) {
    let stored = |field| meta::metadata(old).and_then(|metadata| metadata.get(field));
    let metadata = meta::metadata_mut(new);
    metadata.remove("selfLink");
    // Fixed once set; a different value in the body is found by validation, an absent one is filled in.
    for field in ["name", "uid"] {
        if metadata.get(field).is_none_or(serde_json::Value::is_null)
            && let Some(value) = stored(field)
        {
            metadata.insert(field.to_owned(), value.clone());
        }
    }
    for field in [
        "creationTimestamp",
        "generation",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "resourceVersion",
    ] {
        match stored(field) {
            Some(value) => metadata.insert(field.to_owned(), value.clone()),
            None => metadata.remove(field),
        };
    }
}

/// Whether two objects are equal apart from `managedFields`.
fn is_same(new: &Value, old: &Value) -> bool {
    let rest = |object| {
        let fields = Value::as_object(object).into_iter().flatten();
        fields.filter(|(key, _)| *key != "metadata")
    };
    let metadata = |object| {
        let fields = meta::metadata(object).into_iter().flatten();
        fields.filter(|(key, _)| *key != "managedFields")
    };
    rest(new).eq(rest(old)) && metadata(new).eq(metadata(old))
}

/// Whether anything but metadata and status differs. The status counts for a CRD without a status subresource.
fn spec_changed(resource: &Resource, new: &Value, old: &Value) -> bool {
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else { return new != old };
    let status_counts = resource.defined.is_some() && !resource.subresources.status;
    let relevant = |key: &str| match key {
        "metadata" | "apiVersion" | "kind" => false,
        key => key != "status" || status_counts,
    };
    let (new, old) = (new.iter(), old.iter());
    new.filter(|(key, _)| relevant(key)).ne(old.filter(|(key, _)| relevant(key)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn status_that_is_not_set_apart_counts() {
        let definition = |subresources: Value| {
            json!({"spec": {"group": "example.com", "names": {"kind": "Widget", "plural": "widgets"}, "versions": [
                {"name": "v1", "served": true, "storage": true, "subresources": subresources}]}})
        };
        let old = json!({"metadata": {"name": "a"}, "spec": {"x": 1}, "status": {"s": 1}});
        for (subresources, status_counts) in [(json!({}), true), (json!({"status": {}}), false)] {
            let defined =
                api_catalog::custom::define(&definition(subresources)).expect("has the form of a definition");
            let changed = |field: &str| {
                let mut new = old.clone();
                new[field] = json!({"other": 1});
                spec_changed(&defined.storage().resource, &new, &old)
            };
            assert_eq!(
                (changed("metadata"), changed("spec"), changed("status")),
                (false, true, status_counts)
            );
        }
    }
}
