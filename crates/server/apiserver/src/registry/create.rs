//! POST: creates an object.

use std::sync::Arc;

use api_catalog::empty_fields;
use api_machinery::apply::Tracked;
use api_machinery::empty_fields::EmptyFields;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::{meta, normalize};
use http::StatusCode;
use serde_json::{Map, Value};

use super::context::{MAX_ATTEMPTS, Registry};
use super::field_manager::FieldManager;
use super::owner_references::{self, Stage};
use super::reply::Reply;
use super::{changes, intake, quota, sections, storable, validate};
use crate::admission::webhooks::type_check;
use crate::call::decode::{self, Body};
use crate::call::query::WriteOptions;
use crate::call::{AdmissionAttributes, Lens, ResourceCall};
use crate::registry::allocation;
use crate::storage::keys;
use crate::storage::watch::CachedObject;
use crate::storage::{self, Committed};

/// Names that are tried for one `generateName`.
const MAX_NAME_ATTEMPTS: usize = 8;
/// The longest `generateName` that fits into 63 characters with its suffix.
const MAX_GENERATED_PREFIX: usize = 58;
const GENERATED_SUFFIX_LENGTH: usize = 5;

/// The object that a request wants stored, in the stored form.
#[derive(Debug)]
pub struct DesiredObject {
    pub object: Value,
    /// The fields that the request sent empty.
    pub empty: EmptyFields,
    /// Its `managedFields`, if the request is an apply.
    pub managed_fields: Option<Tracked>,
}

impl From<Value> for DesiredObject {
    fn from(object: Value) -> DesiredObject {
        DesiredObject::new(object, EmptyFields::default())
    }
}

impl DesiredObject {
    pub fn new(object: Value, empty: EmptyFields) -> DesiredObject {
        DesiredObject { object, empty, managed_fields: None }
    }
}

/// A new object as mutating admission gets it.
#[derive(Clone, Debug)]
struct PreparedObject {
    object: Value,
    empty: EmptyFields,
    managed_fields: Tracked,
    /// Its labels, if they are defaults.
    default_labels: Option<Map<String, Value>>,
    /// Whether the request set a `resourceVersion`.
    has_revision: bool,
}

pub async fn create(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let options = WriteOptions::parse(&call.query, "CreateOptions")?;
    let (object, empty) = decode::object(call, body, None, options.field_validation, warnings)?;

    let created =
        create_object(registry, call, DesiredObject::new(object, empty), &options, warnings).await?;
    Ok(Reply::object(created.into()).with_code(StatusCode::CREATED))
}

/// Creates the decoded object of a POST, of an apply, or of a PUT to a new name.
pub async fn create_object(
    registry: &Registry,
    call: &ResourceCall,
    desired: DesiredObject,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<CachedObject, ApiError> {
    let _defaults = intake::reserve_defaults(registry, call, &desired.object).await?;
    let field_manager = FieldManager::new(registry, call, &Lens::Main, &options.manager);
    let prepared = prepare_object(call, &field_manager, desired, warnings)?;
    create_prepared(registry, call, prepared, options, warnings).await
}

/// The steps before admission.
fn prepare_object(
    call: &ResourceCall,
    field_manager: &FieldManager<'_>,
    desired: DesiredObject,
    warnings: &mut Vec<String>,
) -> Result<PreparedObject, ApiError> {
    let DesiredObject { mut object, empty, managed_fields } = desired;
    let has_revision = names_revision(&object);
    warnings.extend(owner_references::deduplicate(&mut object, Stage::Request));
    let had_labels = meta::labels(&object).is_some();
    wipe_and_default(call, &mut object)?;
    let default_labels = if had_labels { None } else { meta::labels(&object).cloned() };

    // No field manager owns what the kind's strategy or admission sets.
    let managed_fields = managed_fields.unwrap_or_else(|| field_manager.track(None, &object));
    meta::metadata_mut(&mut object).remove("managedFields");
    decode::apply_defaults(&call.stored, &mut object);
    Ok(PreparedObject { object, empty, managed_fields, default_labels, has_revision })
}

/// Admits and stores an object. It starts again while the name that was generated is taken.
async fn create_prepared(
    registry: &Registry,
    call: &ResourceCall,
    mut prepared: PreparedObject,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<CachedObject, ApiError> {
    let (group, plural) = call.group_and_plural();
    if registry.cache.catalog().crd(group, plural).is_some_and(|custom| custom.terminating) {
        let message = "create not allowed while custom resource definition is terminating";
        return Err(ApiError::forbidden(group, plural, meta::name(&prepared.object), message));
    }

    let create_options = options.to_value("CreateOptions");
    let admission = AdmissionAttributes::creating(call, options.dry_run, &create_options);

    let mut attempts = 0;
    let earlier_warnings = warnings.len();
    loop {
        warnings.truncate(earlier_warnings);
        attempts += 1;
        let may_retry = attempts < MAX_NAME_ATTEMPTS && meta::name(&prepared.object).is_empty();
        let for_retry = may_retry.then(|| prepared.clone());
        let PreparedObject { mut object, mut empty, mut managed_fields, default_labels, mut has_revision } =
            prepared;

        if registry.admission.mutate_tracked(&admission, &mut object, &mut managed_fields, warnings).await? {
            // A webhook's patch applies to JSON, which omits the fields that were sent empty.
            empty = EmptyFields::default();
            has_revision |= names_revision(&object);
            warnings.extend(owner_references::deduplicate(&mut object, Stage::Admission));
            wipe_and_default(call, &mut object)?;
            decode::apply_defaults(&call.stored, &mut object);
        }

        // Upstream defaults labels to the very map of the pod template, so they get what the strategy adds to it.
        if default_labels.is_some() && meta::labels(&object) == default_labels.as_ref() {
            meta::metadata_mut(&mut object).remove("labels");
        }

        // The name is generated only now, as in upstream's `Store.create`, so mutating admission does not see
        // it.
        let is_generated = meta::name(&object).is_empty() && !meta::generate_name(&object).is_empty();
        assign_identity(registry, &mut object);
        prepare_for_create(call, &mut object);
        warnings.extend((call.stored.rules.derive.on_create)(&mut object));
        empty_fields::restore_for_admission(&call.stored, &empty, &mut object);

        let name = meta::name(&object).to_owned();
        let created =
            create_named(registry, &admission, object, &empty, &managed_fields, has_revision, warnings)
                .await?;
        if let Some(created) = created {
            return Ok(created);
        }

        if !is_generated {
            return Err(ApiError::already_exists(group, plural, &name));
        }
        prepared = for_retry.ok_or_else(|| ApiError::generate_name_conflict(group, plural, &name, 1))?;
    }
}

/// Removes the metadata that only the server sets, and applies defaults. The result is the form that managers own.
pub fn wipe_and_default(call: &ResourceCall, object: &mut Value) -> Result<(), ApiError> {
    set_namespace_from_path(&call.stored, &call.namespace, object)?;

    // Ignored rather than refused, as by upstream's `WipeObjectMetaSystemFields`, so that an exported object
    // can be created again.
    let metadata = meta::metadata_mut(object);
    for field in [
        "creationTimestamp",
        "deletionGracePeriodSeconds",
        "deletionTimestamp",
        "generation",
        "resourceVersion",
        "selfLink",
        "uid",
    ] {
        metadata.remove(field);
    }

    normalize::decoded_with_defaults(&call.stored, object);
    Ok(())
}

/// Runs the kind's strategy, which resets what clients may not set and derives fields. It follows mutating admission, on which
/// those depend (a pod's QoS class on its limits), and needs the UID (for a Job's selector).
fn prepare_for_create(call: &ResourceCall, object: &mut Value) {
    if call.stored.has_generation {
        meta::set_generation(object, 1);
    }
    (call.stored.rules.prepare_create)(object);
    decode::apply_defaults(&call.stored, object);
}

/// Sets the generated name, the UID and the creation timestamp.
fn assign_identity(registry: &Registry, object: &mut Value) {
    let prefix = meta::generate_name(object);
    if meta::name(object).is_empty() && !prefix.is_empty() {
        let prefix = &prefix[..prefix.floor_char_boundary(MAX_GENERATED_PREFIX)];
        let name = format!("{prefix}{}", registry.entropy.suffix(GENERATED_SUFFIX_LENGTH));
        meta::set_name(object, &name);
    }

    meta::set_uid(object, &registry.entropy.uuid());
    let now = registry.clock.now_rfc3339();
    meta::set_text(object, "creationTimestamp", &now);
}

/// The namespace of the path is the object's; another one in the body is an error.
pub fn set_namespace_from_path(
    resource: &Resource,
    namespace: &str,
    object: &mut Value,
) -> Result<(), ApiError> {
    if !resource.namespaced() {
        meta::set_namespace(object, "");
        return Ok(());
    }

    match meta::namespace(object) {
        "" => meta::set_namespace(object, namespace),
        own if own == namespace => {}
        _ => {
            return Err(ApiError::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
    }
    Ok(())
}

/// Completes a body that is posted to a subresource, so that admission finds what its client may leave out.
pub fn complete_subresource_body(
    call: &ResourceCall,
    api_version: &str,
    kind: &str,
    body: &mut Value,
) -> Result<(), ApiError> {
    body["apiVersion"] = api_version.into();
    body["kind"] = kind.into();
    set_namespace_from_path(&call.stored, &call.namespace, body)
}

/// Whether the store has an object with this key. It is an error if that one is terminating.
async fn is_taken(
    registry: &Registry,
    call: &ResourceCall,
    store_key: &str,
    name: &str,
) -> Result<bool, ApiError> {
    let Some(item) = registry.backend.store.get(store_key).await.map_err(storage::store_error)? else {
        return Ok(false);
    };

    let existing = CachedObject::new(name, item.value, item.mod_revision);
    if !existing.value().is_some_and(|value| meta::is_deleting(&value)) {
        return Ok(true);
    }

    let (group, plural) = call.group_and_plural();
    let taken = ApiError::already_exists(group, plural, name);
    let error = ApiError::new(taken.reason(), format!("object is being deleted: {taken}"));
    Err(error.with_details(taken.details().cloned().unwrap_or_default()))
}

/// Adds the warnings about a new object. Returns whether an update of its section would cause warnings too.
fn add_kind_warnings(resource: &Resource, object: &Value, warnings: &mut Vec<String>) -> bool {
    let earlier_warnings = warnings.len();
    warnings.extend((resource.rules.warnings.object)(object, None));
    warnings.extend(field_support::api::warnings(&resource.group, &resource.kind, object));
    let may_warn = warnings.len() > earlier_warnings && resource.rules.section.is_some();
    may_warn && sections::has_warnings(resource, object)
}

/// Validation and commit for an admitted object with its final name; `None` when the name is taken. `has_revision`
/// says that the request set a `resourceVersion`: as upstream, that is refused last, and not in a dry run.
async fn create_named(
    registry: &Registry,
    admission: &AdmissionAttributes<'_>,
    mut object: Value,
    empty: &EmptyFields,
    managed_fields: &Tracked,
    has_revision: bool,
    warnings: &mut Vec<String>,
) -> Result<Option<CachedObject>, ApiError> {
    let call = admission.call;
    allocation::set_ip_families(&registry.allocator, call, None, &mut object)?;
    validate::validate_create(registry, admission, &object, empty).await?;
    type_check::update_status(&registry.cache.catalog(), &call.stored, &mut object, None);
    storable::complete_and_check(call, &mut object, None)?;
    let has_warnings = add_kind_warnings(&call.stored, &object, warnings);

    let name = meta::name(&object).to_owned();
    // Kept so that allocations can be redone after a conflict.
    let before_allocation = allocation::applies_to(&call.stored).then(|| object.clone());
    let key = keys::key(&call.namespace, &name);
    let store_key = call.prefix() + &key;
    let earlier_warnings = warnings.len();
    let no_managers = Tracked::default();
    let mut managed_fields = managed_fields;
    for _ in 0..MAX_ATTEMPTS {
        // Admission runs again, and would repeat its warnings.
        warnings.truncate(earlier_warnings);

        let allocations = allocation::plan(&registry.allocator, admission, &mut object).await?;
        registry.admission.validate_tracked(admission, &mut object, managed_fields, warnings).await?;
        // Quota comes last, as upstream, so that it counts only what all other admission has accepted.
        let charge = quota::charge(registry, call, admission, &object).await?;
        if has_revision && !admission.dry_run {
            return Err(ApiError::bad_request("resourceVersion should not be set on objects to be created"));
        }

        let bytes = storage::encode_with(
            &*registry.converter.to_storage_version(call, &object, managed_fields).await?,
            managed_fields,
        )?;
        storable::check_limits(&bytes, &[])?;
        registry.memory.check_stored(&bytes, &[], false)?;
        // A decoded value is ten times the size of its text, and many writes wait for the disk together.
        drop(object);

        // A name that the cache does not have is left to the commit.
        let may_exist = admission.dry_run
            || registry.cache.resource(&call.stored).is_none_or(|cache| cache.get(&key).is_some());
        if may_exist && is_taken(registry, call, &store_key, &name).await? {
            return Ok(None);
        }
        if admission.dry_run {
            return Ok(Some(CachedObject::new(&key, bytes, 0)));
        }

        registry.sections.add(&call.stored, &bytes, || has_warnings);
        let txn = storage::create_txn(&store_key, bytes.clone());
        let commit = |txn| charge.commit(&registry.backend, txn);
        let may_drop_managers = call.info.verb != "patch" && !managed_fields.json.is_empty();
        match allocations.commit(&registry.allocator, txn, commit).await {
            Ok(Committed::Done(revision)) => {
                changes::record(registry, call, &store_key, revision, None, Some(&bytes));
                return Ok(Some(CachedObject::new(&key, bytes, revision)));
            }
            Ok(_) => {}
            Err(error) if may_drop_managers && storage::is_too_large(&error) => managed_fields = &no_managers,
            Err(error) => return Err(error),
        }

        if is_taken(registry, call, &store_key, &name).await? {
            return Ok(None);
        }
        // An allocation was taken, the object with this name is gone again, or this one was too large.
        object = match &before_allocation {
            Some(before_allocation) => before_allocation.clone(),
            None => decode_for_retry(registry, call, &CachedObject::new(&key, bytes, 0)).await?,
        };
    }

    let (group, plural) = call.group_and_plural();
    Err(ApiError::server_timeout(group, plural, "create", 1))
}

/// The object of a failed commit as it was before it was encoded.
async fn decode_for_retry(
    registry: &Registry,
    call: &ResourceCall,
    encoded: &CachedObject,
) -> Result<Value, ApiError> {
    let mut object = Arc::unwrap_or_clone(registry.converter.decode_as_requested(call, encoded).await?);
    meta::metadata_mut(&mut object).remove("managedFields");
    Ok(object)
}

/// Whether a new object claims to be stored already. Upstream ignores a `resourceVersion` that is no number, such as a
/// template's placeholder.
fn names_revision(object: &Value) -> bool {
    meta::resource_version(object).parse::<u64>().is_ok_and(|revision| revision != 0)
}
