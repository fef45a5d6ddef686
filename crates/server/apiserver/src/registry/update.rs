//! The read-modify-write loop that every update goes through.
//!
//! An attempt decodes only the parts of the object that the request may change, and carries the others over as text. If
//! that turns out not to be enough, or the request is invalid, the attempt is repeated with the whole object.

use std::borrow::Cow;
use std::sync::Arc;

use api_catalog::empty_fields;
use api_machinery::apply::Tracked;
use api_machinery::empty_fields::EmptyFields;
use api_machinery::field::{Errors, Path};
use api_machinery::outline::{Outline, Section};
use api_machinery::status::ApiError;
use api_machinery::{meta, normalize};
use bytes::Bytes;
use http::StatusCode;
use serde_json::Value;

use super::context::{MAX_ATTEMPTS, Registry, has_resource_version};
use super::create::{self, DesiredObject};
use super::csr_metrics::Issuance;
use super::equality::{is_same, is_stored_as, spec_changed};
use super::field_manager::FieldManager;
use super::owner_references::{self, Stage};
use super::quota::{self, Charge};
use super::reply::Reply;
use super::sections::{self, Known};
use super::states::StateReader;
use super::{changes, intake, storable, validate};
use crate::admission::webhooks::type_check;
use crate::auth::authz;
use crate::call::decode;
use crate::call::query::WriteOptions;
use crate::call::{AdmissionAttributes, Lens, ResourceCall};
use crate::conversion::Converter;
use crate::registry::allocation;
use crate::storage::watch::CachedObject;
use crate::storage::{self, Committed};
use crate::types::{Operation, RequestInfo};

/// How a request changes the stored object.
pub trait Edit: Sync {
    /// An outline of the stored object that withholds only what the request leaves as it is.
    fn outline(&self, stored: &Bytes, section: Option<&Section>) -> Option<Outline>;

    /// The desired object. `old` and the result lack what `outline` withholds.
    fn apply(
        &self,
        old: &Value,
        outline: Option<&Outline>,
        warnings: &mut Vec<String>,
    ) -> Result<DesiredObject, ApiError>;
}

/// An edit that needs the whole object.
struct WholeEdit<'a>(&'a (dyn Fn(&Value) -> Result<DesiredObject, ApiError> + Send + Sync));

impl Edit for WholeEdit<'_> {
    fn outline(&self, _: &Bytes, _: Option<&Section>) -> Option<Outline> {
        None
    }

    fn apply(
        &self,
        old: &Value,
        _: Option<&Outline>,
        _: &mut Vec<String>,
    ) -> Result<DesiredObject, ApiError> {
        (self.0)(old)
    }
}

/// The state that an attempt starts from.
struct AttemptBase<'a> {
    stored: &'a CachedObject,
    /// `None` if the whole object is decoded.
    outline: Option<Outline>,
    /// Whether no webhook or policy can match the request.
    built_in_only: bool,
    /// The number of warnings before the attempt.
    warnings: usize,
    /// Whether the object was too large for the store with its `managedFields`.
    drops_managers: bool,
}

impl AttemptBase<'_> {
    fn withholds_section(&self) -> bool {
        self.outline.as_ref().is_some_and(|outline| outline.section().is_some())
    }
}

/// The two states of the object in one attempt.
struct OldAndNew {
    old: Arc<Value>,
    new: Value,
    /// The fields that the request sent empty.
    empty: EmptyFields,
    /// Those of `new`, which lacks them.
    managed_fields: Tracked,
}

type IsIndependent = fn(&Value, &Value) -> bool;

enum Attempt {
    Done(Updated),
    /// The stored object, or another key of the transaction, has changed meanwhile.
    Conflict,
    /// It needs a part that was withheld.
    NeedsWhole,
}

/// An update of an existing object, by a client or by the server.
pub struct Update<'a> {
    pub call: &'a ResourceCall,
    pub lens: &'a Lens,
    pub dry_run: bool,
    pub options: Cow<'static, Value>,
    /// Whether the user's admission applies. The server's own steps (eviction) have been admitted as what they are.
    pub admit: bool,
    pub field_manager: &'a FieldManager<'a>,
}

#[derive(Debug)]
pub enum Updated {
    Stored(CachedObject),
    /// The update removed the last finalizer of a terminating object; this was its last state.
    Removed(CachedObject),
}

impl Updated {
    fn revision(&self) -> u64 {
        match self {
            Updated::Stored(object) | Updated::Removed(object) => object.revision,
        }
    }

    pub fn into_object(self) -> CachedObject {
        match self {
            Updated::Stored(object) | Updated::Removed(object) => object,
        }
    }
}

pub async fn reply(
    registry: &Registry,
    call: &ResourceCall,
    lens: &Lens,
    object: CachedObject,
) -> Result<Reply, ApiError> {
    if lens.is_whole() {
        return Ok(Reply::object(object.into()));
    }

    let decoded = registry.converter.decode_as_requested(call, &object).await?;
    Ok(Reply::value(lens.view(&decoded).into_owned()))
}

/// Creates the missing object of a PUT or an apply, which also requires the `create` permission.
pub async fn create_instead(
    registry: &Registry,
    call: &ResourceCall,
    desired: DesiredObject,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let DesiredObject { mut object, empty, managed_fields } = desired;
    // A revision or a UID means that the client wants to change an object that is gone, not to create
    // another.
    if has_resource_version(&object) {
        return Err(call.not_found());
    }
    if !meta::uid(&object).is_empty() {
        let (group, plural) = call.group_and_plural();
        let why =
            format!("Precondition failed: UID in precondition: {}, UID in object meta: ", meta::uid(&object));
        return Err(ApiError::conflict(group, plural, &call.info.name, why));
    }

    let create = RequestInfo { verb: "create".to_owned(), ..call.info.clone() };
    authz::require(&*registry.gate, &call.user, &create).await?;

    meta::set_name(&mut object, &call.info.name);
    let desired = DesiredObject { object, empty, managed_fields };
    let created = create::create_object(registry, call, desired, options, warnings).await?;
    Ok(Reply::object(created.into()).with_code(StatusCode::CREATED))
}

pub fn name_mismatch_error(sent: &str, requested: &str) -> ApiError {
    ApiError::bad_request(format!(
        "the name of the object ({sent}) does not match the name on the URL ({requested})"
    ))
}

impl Update<'_> {
    /// Like [`Update::edit`], where `change` maps the whole stored object to the desired one.
    pub async fn edit_whole(
        &self,
        registry: &Registry,
        warnings: &mut Vec<String>,
        change: &(dyn Fn(&Value) -> Result<DesiredObject, ApiError> + Send + Sync),
    ) -> Result<Updated, ApiError> {
        self.edit(registry, warnings, &WholeEdit(change)).await
    }

    /// Reads, changes, admits, validates and commits, retrying on conflicts, like upstream's `GuaranteedUpdate`.
    pub async fn edit(
        &self,
        registry: &Registry,
        warnings: &mut Vec<String>,
        edit: &dyn Edit,
    ) -> Result<Updated, ApiError> {
        let earlier_warnings = warnings.len();
        let built_in_only =
            !self.admit || !registry.admission.dynamic.may_match(self.call, Operation::Update);
        let mut states = StateReader::new(registry, self.call, built_in_only && !self.dry_run);

        // A conflict may be on another key. A stale `resourceVersion` is detected when the object is read again.
        for _ in 0..MAX_ATTEMPTS {
            let stored = states.read().await?;
            let outline = if built_in_only { self.outline(registry, &stored, edit).await } else { None };
            let mut base = AttemptBase {
                stored: &stored,
                outline,
                built_in_only,
                warnings: earlier_warnings,
                drops_managers: false,
            };

            let outcome = loop {
                warnings.truncate(earlier_warnings);
                match self.attempt(registry, warnings, edit, &base).await {
                    Ok(Attempt::Done(changed)) => break Some(Ok(changed)),
                    Ok(Attempt::Conflict) => break None,
                    Ok(Attempt::NeedsWhole) => base.outline = None,
                    // The error may be about a withheld part, or must be worded for the whole object.
                    Err(error) if base.outline.is_some() && matches!(error.code(), 400 | 422) => {
                        base.outline = None
                    }
                    Err(error) if !base.drops_managers && storage::is_too_large(&error) => {
                        base.drops_managers = true;
                        base.outline = None;
                    }
                    Err(error) => break Some(Err(error)),
                }
            };

            if let Some(outcome) = outcome
                && states.is_final(&stored, outcome.as_ref().map(Updated::revision)).await?
            {
                return outcome;
            }
        }

        let (group, plural) = self.call.group_and_plural();
        Err(ApiError::stale(group, plural, &self.call.info.name))
    }

    /// The kind's section, with the test of whether an update through this lens can do without it.
    fn section(&self) -> Option<(&'static Section, IsIndependent)> {
        let section = self.call.stored.rules.section?;
        match self.lens {
            Lens::Status => Some((section, section.status_is_independent)),
            Lens::Main | Lens::Scale(_) => Some((section, section.update_is_independent?)),
            Lens::Part(_) => None,
        }
    }

    /// What an attempt need not decode.
    async fn outline(&self, registry: &Registry, stored: &CachedObject, edit: &dyn Edit) -> Option<Outline> {
        let call = self.call;
        if call.is_view() || !Converter::is_current(call, stored) {
            return None;
        }

        let mut outline = edit.outline(&stored.bytes(), self.section().map(|(section, _)| section))?;
        if !self.lens.is_whole() {
            outline.include_managed_fields();
        }

        let known = outline.section().and_then(|section| registry.sections.get(&call.stored, section));
        let is_withheld = match self.lens {
            Lens::Status => known.is_some(),
            _ => {
                known == Some(Known::NormalWithoutWarnings) && !registry.gate.reads_template(&call.info).await
            }
        };
        if !is_withheld {
            outline.include_section();
        }
        (!outline.is_whole()).then_some(outline)
    }

    /// Whether the withheld section, if there is one, is unchanged and not needed to validate the update.
    fn is_independent(&self, base: &AttemptBase<'_>, new: &Value, old: &Value) -> bool {
        if !base.withholds_section() {
            return true;
        }
        let Some((section, is_independent)) = self.section() else { return true };

        section.of(new).is_some() && section.of(new) == section.of(old) && is_independent(new, old)
    }

    /// The `managedFields` after the update; `None` if that needs the withheld ones decoded.
    fn track_managed_fields(
        &self,
        base: &AttemptBase<'_>,
        new: &Value,
        empty: &EmptyFields,
        old: &Value,
    ) -> Option<Tracked> {
        if base.drops_managers {
            return Some(Tracked { json: String::new(), changed: true });
        }

        let compared = empty_fields::for_field_manager(&self.call.stored, empty, new);
        let new = &*compared;

        let Some(withheld) = base.outline.as_ref().and_then(Outline::managed_fields) else {
            return Some(self.field_manager.track(Some(old), new));
        };

        let sends_list = self.call.info.subresource.is_empty() && !new["metadata"]["managedFields"].is_null();
        if sends_list {
            return None;
        }
        self.field_manager.track_stored(withheld, old, new)
    }

    async fn attempt(
        &self,
        registry: &Registry,
        warnings: &mut Vec<String>,
        edit: &dyn Edit,
        base: &AttemptBase<'_>,
    ) -> Result<Attempt, ApiError> {
        let old = match &base.outline {
            Some(outline) => match sections::decode(outline, base.stored.revision) {
                Some(old) => Arc::new(old),
                None => return Ok(Attempt::NeedsWhole),
            },
            None => registry.converter.decode_as_requested(self.call, base.stored).await?,
        };

        let DesiredObject { object: mut new, empty, mut managed_fields } =
            edit.apply(&old, base.outline.as_ref(), warnings)?;
        let _defaults = intake::reserve_defaults(registry, self.call, &new).await?;
        let empty = empty_fields::new_since(&empty, &old);
        // A patch applies to what its client has read; everything after that compares normal forms.
        let old = decode::normalize_stored(&self.call.stored, old);

        // An apply need not repeat the name.
        if !meta::name(&new).is_empty() && meta::name(&new) != meta::name(&old) {
            return Err(name_mismatch_error(meta::name(&new), meta::name(&old)));
        }
        self.check_uid(&new, &old)?;
        // If webhooks may match, `mutate` checks the revision after them, as upstream's `Store.Update` does.
        if base.built_in_only {
            self.check_revision(&new, &old)?;
        }

        // The warning differs: upstream's `UpdateResource` finds duplicate owners before admission, and its
        // `patchResource` only after it.
        let is_patch = self.call.info.verb == "patch";
        if !is_patch {
            warnings.extend(owner_references::deduplicate(&mut new, Stage::Request));
        }
        // Webhooks and policies get the object before the kind's strategy resets or derives any field.
        let as_sent = (!base.built_in_only).then(|| new.clone());

        // A manager owns what it sent, not what the kind's strategy makes of it. `/status` and `/approval` own only their part.
        let owns_sent = match self.lens {
            Lens::Main => true,
            Lens::Part(_) => self.call.stored.rules.managed_spec,
            Lens::Status | Lens::Scale(_) => false,
        };
        if managed_fields.is_none() && owns_sent {
            keep_metadata(&mut new, &old);
            normalize::decoded_with_defaults(&self.call.stored, &mut new);
            managed_fields = self.track_managed_fields(base, &new, &empty, &old);
            if managed_fields.is_none() {
                return Ok(Attempt::NeedsWhole);
            }
        }

        if is_patch {
            warnings.extend(owner_references::deduplicate(&mut new, Stage::Admission));
        }
        self.prepare_for_update(&mut new, &old)?;
        let managed_fields = managed_fields.or_else(|| self.track_managed_fields(base, &new, &empty, &old));
        let Some(managed_fields) = managed_fields else { return Ok(Attempt::NeedsWhole) };

        if let Some(as_sent) = as_sent {
            new = as_sent;
            create::set_namespace_from_path(&self.call.stored, &self.call.namespace, &mut new)?;
            decode::apply_defaults(&self.call.stored, &mut new);
        }
        meta::metadata_mut(&mut new).remove("managedFields");
        self.admit_and_commit(registry, warnings, base, OldAndNew { old, new, empty, managed_fields }).await
    }

    /// Refuses another UID than the stored one, if the client names one.
    fn check_uid(&self, new: &Value, old: &Value) -> Result<(), ApiError> {
        let call = self.call;
        let (group, plural) = call.group_and_plural();
        let uid = meta::uid(new);
        if uid.is_empty() || uid == meta::uid(old) {
            return Ok(());
        }

        // Upstream takes only the UID of a PUT as a precondition. That of a patch fails validation, which is how its
        // controllers recognize an object that was replaced.
        if call.info.verb == "patch" && !matches!(self.lens, Lens::Scale(_)) {
            self.check_revision(new, old)?;
            let mut errors = Errors::new();
            errors.invalid(&Path::new("metadata").child("uid"), uid, "field is immutable");
            return Err(ApiError::invalid(group, &call.resource.kind, &call.info.name, errors));
        }

        let why = format!(
            "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: \
             Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
            call.store_key(),
            meta::uid(old)
        );
        Err(ApiError::conflict(group, plural, &call.info.name, why))
    }

    /// Another revision than the stored is a conflict, if the client names one.
    fn check_revision(&self, new: &Value, old: &Value) -> Result<(), ApiError> {
        let call = self.call;
        let (group, plural) = call.group_and_plural();
        if !has_resource_version(new) {
            if *self.lens == Lens::Main && !call.stored.rules.allow_unconditional_update {
                let mut errors = Errors::new();
                let path = Path::new("metadata");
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

    /// Restores the fields that this request may not change, like upstream's `BeforeUpdate`.
    fn prepare_for_update(&self, new: &mut Value, old: &Value) -> Result<(), ApiError> {
        let resource = &*self.call.stored;
        create::set_namespace_from_path(resource, &self.call.namespace, new)?;
        keep_metadata(new, old);
        self.lens.prepare(resource, new, old);
        self.apply_defaults(new, old);
        Ok(())
    }

    fn apply_defaults(&self, new: &mut Value, old: &Value) {
        let resource = &*self.call.stored;
        decode::apply_defaults(resource, new);

        // The request's version may have defaults that the storage version lacks. A write to the status must not add
        // them to the spec.
        let has_versions = self.call.custom.as_ref().is_some_and(|crd| crd.definition.versions.len() > 1);
        if has_versions && *self.lens == Lens::Status {
            self.lens.prepare(resource, new, old);
        }
    }

    /// Increments the generation if the spec has changed. This follows mutating admission, which may undo a change.
    fn update_generation(&self, new: &mut Value, old: &Value, empty: &EmptyFields) {
        let resource = &*self.call.stored;
        let has_generation = resource.has_generation && *self.lens != Lens::Status;
        if has_generation
            && (spec_changed(resource, new, old) || empty_fields::changes_generation(resource, empty, new))
        {
            // The kind's own rules may have counted this change already.
            meta::set_generation(new, meta::generation(new).max(meta::generation(old) + 1));
        }
    }

    fn warnings(&self, new: &Value, old: &Value) -> Vec<String> {
        let resource = &*self.call.stored;
        let mut warnings = match self.lens {
            Lens::Main | Lens::Scale(_) => (resource.rules.warnings.object)(new, Some(old)),
            Lens::Status => (resource.rules.warnings.status)(new),
            Lens::Part(_) => Vec::new(),
        };
        if matches!(self.lens, Lens::Main | Lens::Part(_)) {
            warnings.extend(field_support::api::warnings(&resource.group, &resource.kind, new));
        }
        warnings
    }

    fn admission<'a>(&'a self, base: &AttemptBase<'_>, old: &'a Value) -> AdmissionAttributes<'a> {
        AdmissionAttributes {
            call: self.call,
            operation: Operation::Update,
            old: Some(old),
            dry_run: self.dry_run,
            options: &self.options,
            built_in_only: base.built_in_only,
        }
    }

    /// Mutating admission, and the fields that the server derives afterwards.
    async fn mutate(
        &self,
        registry: &Registry,
        objects: &mut OldAndNew,
        base: &AttemptBase<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let resource = &*self.call.stored;
        let OldAndNew { old, new, empty, managed_fields } = objects;
        let old = &**old;

        if self.admit {
            let admission = self.admission(base, old);
            if registry.admission.mutate_tracked(&admission, new, managed_fields, warnings).await? {
                // A webhook's patch applies to JSON, which omits the fields that were sent empty.
                *empty = EmptyFields::default();
            }
            if !base.built_in_only {
                warnings.extend(owner_references::deduplicate(new, Stage::Admission));
                self.check_revision(new, old)?;
                self.prepare_for_update(new, old)?;
            }
            // In an update of a kind with a section, the built-in plugins change nothing else.
            if !base.withholds_section() {
                self.apply_defaults(new, old);
            }
            // The strategy of a subresource may have copied them from the old object.
            meta::metadata_mut(new).remove("managedFields");
        }

        self.update_generation(new, old, empty);
        empty_fields::derive_update(resource, empty, (&mut *new, old), &registry.clock.now_rfc3339());
        allocation::set_ip_families(&registry.allocator, self.call, Some(old), new)
    }

    /// Validates the mutated object, completes it for storage, and adds the kind's warnings.
    async fn validate(
        &self,
        registry: &Registry,
        admission: &AdmissionAttributes<'_>,
        new: &mut Value,
        empty: &EmptyFields,
        old: &Value,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        warnings.extend(validate::validate_update(registry, admission, self.lens, new, empty, old).await?);
        type_check::update_status(&registry.cache.catalog(), &self.call.stored, new, Some(old));
        storable::complete_and_check(self.call, new, Some(old))?;
        warnings.extend(self.warnings(new, old));
        Ok(())
    }

    /// The stored form of the validated object, if it is within the limits.
    async fn encode(
        &self,
        registry: &Registry,
        base: &AttemptBase<'_>,
        new: &Value,
        managed_fields: &Tracked,
    ) -> Result<Bytes, ApiError> {
        let resource = &*self.call.stored;
        let old_bytes = base.stored.bytes();
        let storable = registry.converter.to_storage_version(self.call, new, managed_fields).await?;
        let bytes =
            sections::encode(resource, &storable, managed_fields.json.as_bytes(), base.outline.as_ref())?;

        storable::check_limits(&bytes, &old_bytes)?;
        registry.memory.check_stored(&bytes, &old_bytes, *self.lens == Lens::Status)?;
        if !base.withholds_section() {
            registry.sections.add(resource, &bytes, || sections::has_warnings(resource, new));
        }
        Ok(bytes)
    }

    /// Admission, validation and commit.
    async fn admit_and_commit(
        &self,
        registry: &Registry,
        warnings: &mut Vec<String>,
        base: &AttemptBase<'_>,
        mut objects: OldAndNew,
    ) -> Result<Attempt, ApiError> {
        self.mutate(registry, &mut objects, base, warnings).await?;
        let OldAndNew { old: decoded_old, mut new, empty, managed_fields } = objects;
        let call = self.call;
        let old = &*decoded_old;
        let stored = base.stored;
        let admission = self.admission(base, old);

        if !self.is_independent(base, &new, old) {
            return Ok(Attempt::NeedsWhole);
        }
        self.validate(registry, &admission, &mut new, &empty, old, warnings).await?;

        let allocations = allocation::plan(&registry.allocator, &admission, &mut new).await?;
        let mut charge = Charge::nothing();
        if self.admit {
            registry.admission.validate_tracked(&admission, &mut new, &managed_fields, warnings).await?;
            charge = quota::charge(registry, call, &admission, &new).await?;
        }
        // A warning may be about what the section seems to lack.
        if base.withholds_section() && warnings.len() > base.warnings {
            return Ok(Attempt::NeedsWhole);
        }

        let key = call.key();
        let store_key = call.store_key();
        let bytes = self.encode(registry, base, &new, &managed_fields).await?;

        // An update that changes nothing is not written, so that it wakes no watcher. But an object in another storage
        // version is rewritten, which is how storage migration works.
        let is_unchanged = !managed_fields.changed
            && is_same(&new, old)
            && (call.custom.is_none() || is_stored_as(stored, &bytes));
        // So is one that is encrypted with an old key.
        if is_unchanged && !registry.backend.store.is_stale(&store_key).await.map_err(storage::store_error)? {
            return Ok(Attempt::Done(Updated::Stored(stored.at_revision(stored.revision))));
        }
        if self.dry_run {
            return Ok(Attempt::Done(Updated::Stored(CachedObject::new(&key, bytes, stored.revision))));
        }

        // Removing the last finalizer completes a deletion: upstream's `ShouldDeleteDuringUpdate`.
        let is_removed = super::delete::is_ready_for_removal(&new);
        let (allocations, txn) = if is_removed {
            let released = allocation::plan_removal(&registry.allocator, call, old).await?;
            let txn = storage::delete_txn(&store_key, stored.revision);
            (released, registry.access.with_revocation(txn, &call.stored, meta::name(old))?)
        } else {
            (allocations, storage::replace_txn(&store_key, stored.revision, bytes.clone()))
        };

        if let Some(issued) = registry.access.issued_by_update(&new, old) {
            Box::pin(registry.access.record_signed(issued)).await?;
        }

        let is_recorded =
            changes::is_recorded(registry, call) && (is_removed || changes::is_notable(call, &new, old));
        let issuance = Issuance::of(&new, old);
        // A decoded value is ten times the size of its text, and many writes wait for the disk together.
        drop((decoded_old, new));

        let commit = |txn| charge.commit(&registry.backend, txn);
        let Committed::Done(revision) = allocations.commit(&registry.allocator, txn, commit).await? else {
            return Ok(Attempt::Conflict);
        };

        if let Some(issuance) = issuance {
            issuance.record();
        }
        if is_recorded {
            let after = (!is_removed).then_some(&bytes);
            changes::record(registry, call, &store_key, revision, Some(stored), after);
        }
        let object = CachedObject::new(&key, bytes, revision);
        Ok(Attempt::Done(if is_removed { Updated::Removed(object) } else { Updated::Stored(object) }))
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
