//! The schema of a CRD version, kept as text until first use.

use std::borrow::Cow;
use std::sync::OnceLock;

use api_machinery::field::{ErrorKind, Errors, FieldError, Path};
use api_machinery::meta;
use api_machinery::resource::ScalePaths;
use api_machinery::schema::{SchemaRef, SharedArena};
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use cel::rules::{self, Rules};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::check::ValueValidations;
use super::validate::validate_value;
use super::{objects, structure};

/// The schema of one version.
#[derive(Debug)]
pub struct VersionSchema {
    text: Bytes,
    scale: Option<ScalePaths>,
    /// `spec.preserveUnknownFields`, which only a CRD from `v1beta1` can have.
    pub(super) preserves_all: bool,
    /// Whether an update may keep an `apiVersion` or `kind` that the schema refuses.
    ratchets_type: bool,
    compiled: OnceLock<Compiled>,
}

/// The value validations and CEL rules, compiled when the first object is validated.
#[derive(Debug)]
struct Compiled {
    check: ValueValidations,
    rules: Rules,
}

impl VersionSchema {
    pub(super) fn of(text: Bytes, scale: Option<ScalePaths>, spec: &Value, version: &Value) -> VersionSchema {
        // Stored data: an object must stay writable in some version, which is the storage version if that is served.
        let is_served_storage = |version: &Value| version["storage"] == true && version["served"] == true;
        let ratchets_type =
            is_served_storage(version) || !spec.array_field("versions").iter().any(is_served_storage);

        let preserves_all = spec["preserveUnknownFields"] == true;
        VersionSchema { text, scale, preserves_all, ratchets_type, compiled: OnceLock::new() }
    }

    /// Upstream does not ratchet `apiVersion` and `kind`: the old object is converted, so they never seem to change. A
    /// terminating object is exempt, since the garbage collector removes its finalizers in the preferred version.
    pub(super) fn check_type_in_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        if self.ratchets_type || meta::is_deleting(old) {
            return;
        }

        let mut found = Vec::new();
        for field in ["apiVersion", "kind"] {
            if let Some(check) = self.compiled().check.property(field)
                && let Some(value) = new.get(field)
                && old.get(field) == Some(value)
            {
                validate_value(check, value, None, &Path::new(field), "", &mut found);
            }
        }
        if !found.is_empty() && new != old {
            errors.extend(found);
        }
    }

    /// The structure, built on first use.
    pub(super) fn structure(&self) -> SchemaRef {
        let text = self.text.clone();
        let preserves_all = self.preserves_all;
        let arena = SharedArena::lazy(move || {
            structure::build_arena(&parse_schema(&text), crate::schemas::arena(), preserves_all)
        });
        SchemaRef { arena, root: structure::ROOT }
    }

    /// The schema as it was written.
    pub(super) fn schema(&self) -> Value {
        parse_schema(&self.text)
    }

    fn compiled(&self) -> &Compiled {
        self.compiled.get_or_init(|| {
            let schema = parse_schema(&self.text);
            // Compile errors were reported when the CRD was written. Such a rule is not evaluated.
            let rules = rules::load(&schema);
            Compiled { check: ValueValidations::read(&schema), rules }
        })
    }

    /// Validates an object, and returns the warnings. The paths in messages leave out `path_prefix`.
    pub(super) fn check(
        &self,
        new: &Value,
        old: Option<&Value>,
        path_prefix: &str,
        errors: &mut Errors,
    ) -> Vec<String> {
        let Compiled { check, rules } = self.compiled();
        let root = Path::root();

        let mut value_errors = Vec::new();
        validate_value(check, new, old, &root, path_prefix, &mut value_errors);
        errors.extend(value_errors);
        if let Some(paths) = &self.scale {
            objects::validate_scale(paths, new, errors);
        }
        errors.extend(new_embedded_errors(check, new, old));
        validate_unique_items(check, new, old, errors);

        if rules.is_empty() {
            return Vec::new();
        }
        if errors.iter().any(|error| BLOCKING.contains(&error.kind)) {
            errors.push(FieldError {
                kind: ErrorKind::Invalid,
                field: "<nil>".to_owned(),
                value: Some("null".to_owned()),
                detail: UNCHECKED.to_owned(),
            });
            return Vec::new();
        }

        let findings = rules::validate(rules, new, old, &root);
        errors.extend(findings.errors.into_vec());
        findings.warnings
    }
}

/// As in upstream's `ValidateUpdate` of custom resources, lists may have duplicates if the stored object has any.
fn validate_unique_items(check: &ValueValidations, new: &Value, old: Option<&Value>, errors: &mut Errors) {
    let duplicates_in = |object: &Value| {
        let mut duplicates = Errors::new();
        objects::validate_list_uniqueness(check, object, &Path::root(), &mut duplicates);
        duplicates
    };

    let duplicates = duplicates_in(new);
    if !duplicates.is_empty() && old.is_none_or(|old| duplicates_in(old).is_empty()) {
        errors.extend(duplicates.into_vec());
    }
}

/// The errors of embedded resources.
///
/// Stored data: those that the stored object has too are left out.
fn new_embedded_errors(check: &ValueValidations, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let errors_of = |object: &Value| {
        let mut errors = Errors::new();
        objects::validate_embedded(check, object, &Path::root(), &mut errors);
        errors.into_vec()
    };

    let mut errors = errors_of(new);
    if let Some(old) = old
        && !errors.is_empty()
    {
        let stored = errors_of(old);
        errors.retain(|error| error.is_omission() || !stored.contains(error));
    }
    errors
}

/// The errors that prevent the evaluation of CEL rules, as in upstream's `hasBlockingErr`.
const BLOCKING: [ErrorKind; 5] = [
    ErrorKind::NotSupported,
    ErrorKind::Required,
    ErrorKind::TooLong,
    ErrorKind::TooMany,
    ErrorKind::TypeInvalid,
];
const UNCHECKED: &str = "some validation rules were not checked because the object was invalid; correct the existing \
                         errors to complete validation";

/// The parsed schema. Without one, any object is accepted.
fn parse_schema(text: &[u8]) -> Value {
    serde_json::from_slice(text).unwrap_or_default()
}

/// The text of a version's schema.
pub(super) fn schema_text(version: &Value) -> Bytes {
    version["schema"]["openAPIV3Schema"].to_string().into()
}

/// Each version's schema, as a slice of the stored CRD's text.
pub(super) fn stored_schema_texts(crd: &Bytes) -> Option<Vec<(String, Bytes)>> {
    let read: StoredCrd<'_> = serde_json::from_slice(crd).ok()?;
    let text = |schema: &RawValue| crd.slice_ref(schema.get().as_bytes());
    let versions = read.spec.versions.into_iter();
    Some(versions.map(|version| (version.name.into_owned(), text(version.schema.open_api))).collect())
}

#[derive(Deserialize)]
struct StoredCrd<'a> {
    #[serde(borrow)]
    spec: StoredSpec<'a>,
}

#[derive(Deserialize)]
struct StoredSpec<'a> {
    #[serde(borrow)]
    versions: Vec<StoredVersion<'a>>,
}

#[derive(Deserialize)]
struct StoredVersion<'a> {
    #[serde(borrow)]
    name: Cow<'a, str>,
    #[serde(borrow)]
    schema: StoredSchema<'a>,
}

#[derive(Deserialize)]
struct StoredSchema<'a> {
    #[serde(borrow, rename = "openAPIV3Schema")]
    open_api: &'a RawValue,
}
