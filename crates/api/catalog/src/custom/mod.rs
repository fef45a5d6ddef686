//! Custom resources: turns a CustomResourceDefinition into one catalog entry per version.
//!
//! Names, scope, subresources, columns and selectable fields are read eagerly. Schemas are large and often unused, so
//! structure, value validations and CEL rules are compiled on first use. The CRD's validity and name conflicts are not
//! checked here.

mod check;
mod defaults;
mod formats;
mod objects;
mod openapi;
mod scheme;
mod structure;
mod validate;
mod versions;

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::resource::{
    Cell, Column, Defined, Resource, Rules, ScalePaths, Scope, SelectableField, Storage, Subresources, Text,
    Verbs, drop_status, keep_status,
};
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use serde_json::{Map, Value};
use small_code::StableSort;

pub(crate) use defaults::validate_defaults;
pub use scheme::VersionSchema;
pub use versions::compare;

/// Why a CRD cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A field is missing or has the wrong type.
    #[error("{0}: missing or of the wrong type")]
    Missing(&'static str),
    /// There is no storage version, or more than one.
    #[error("spec.versions: must have exactly one version marked as storage version")]
    Storage,
}

/// The resources that a CRD defines.
#[derive(Clone, Debug)]
pub struct Definition {
    /// All versions, the preferred one first, served or not.
    pub versions: Vec<Version>,
    /// The index of the storage version.
    storage: usize,
}

/// One version of a custom resource.
#[derive(Clone, Debug)]
pub struct Version {
    /// The catalog entry, which has the version's name.
    pub resource: Arc<Resource>,
    /// Whether clients may use it.
    pub served: bool,
    /// The deprecation warning, if any.
    pub deprecation: Option<String>,
}

impl Definition {
    /// The version in which objects are stored.
    pub fn storage(&self) -> &Version {
        &self.versions[self.storage]
    }

    /// The versions that clients may use, the preferred one first.
    pub fn served(&self) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(|version| version.served)
    }
}

/// Reads a validated CRD.
///
/// # Errors
///
/// The value does not have the shape of a CRD.
pub fn define(crd: &Value) -> Result<Definition, Error> {
    read_crd(crd, scheme::schema_text)
}

/// As [`define`], for a CRD that is stored as `text`. The schemas share its memory.
///
/// # Errors
///
/// The value does not have the shape of a CRD.
pub fn define_stored(crd: &Value, text: &Bytes) -> Result<Definition, Error> {
    let schemas = scheme::stored_schema_texts(text).unwrap_or_default();
    read_crd(crd, |version| match schemas.iter().find(|(name, _)| version["name"] == name.as_str()) {
        Some((_, stored)) => stored.clone(),
        None => scheme::schema_text(version),
    })
}

fn read_crd(crd: &Value, schema_text_of: impl Fn(&Value) -> Bytes) -> Result<Definition, Error> {
    let spec = &crd["spec"];
    let mut versions = Vec::new();
    for version in spec["versions"].as_array().ok_or(Error::Missing("spec.versions"))? {
        versions.push((version, version_resource(spec, version, schema_text_of(version))?));
    }
    versions.stable_sort_by(|(_, a), (_, b)| compare(&a.version, &b.version).reverse());

    let is_storage = |(version, _): &(&Value, Resource)| version["storage"] == Value::Bool(true);
    let storage = versions.iter().position(is_storage).ok_or(Error::Storage)?;
    if versions.iter().filter(|version| is_storage(version)).count() > 1 {
        return Err(Error::Storage);
    }

    let mut versions: Vec<Version> = versions
        .into_iter()
        .map(|(version, resource)| Version {
            served: version["served"] == Value::Bool(true),
            deprecation: versions::deprecation(spec, version),
            resource: Arc::new(resource),
        })
        .collect();
    // Collecting reuses the much larger allocation of the resources.
    versions.shrink_to_fit();
    Ok(Definition { versions, storage })
}

fn required_text(from: &Value, field: &str, name: &'static str) -> Result<Text, Error> {
    match from.str_field(field) {
        "" => Err(Error::Missing(name)),
        text => Ok(Text::Owned(text.to_owned())),
    }
}

fn texts(from: &Value) -> Vec<Text> {
    let words = from.array_or_empty().iter().filter_map(Value::as_str);
    words.map(|word| Text::Owned(word.to_owned())).collect()
}

fn text_or(from: &Value, otherwise: impl FnOnce() -> String) -> Text {
    match from.str_or_empty() {
        "" => Text::Owned(otherwise()),
        text => Text::Owned(text.to_owned()),
    }
}

fn version_resource(spec: &Value, version: &Value, schema: Bytes) -> Result<Resource, Error> {
    let names = &spec["names"];
    let group = required_text(spec, "group", "spec.group")?;
    let name = required_text(version, "name", "spec.versions[*].name")?;
    let kind = required_text(names, "kind", "spec.names.kind")?;
    let subresources = subresources(&version["subresources"]);
    let scheme = Arc::new(VersionSchema::of(schema, subresources.scale.clone(), spec, version));

    Ok(Resource {
        list_kind: text_or(&names["listKind"], || format!("{kind}List")),
        plural: required_text(names, "plural", "spec.names.plural")?,
        singular: text_or(&names["singular"], || kind.to_lowercase()),
        short_names: texts(&names["shortNames"]),
        categories: texts(&names["categories"]),
        scope: if spec["scope"] == "Cluster" { Scope::Cluster } else { Scope::Namespaced },
        verbs: Verbs::ALL,
        storage: Storage::Stored,
        has_generation: true,
        columns: columns(&version["additionalPrinterColumns"]),
        selectable: selectable(&version["selectableFields"]),
        schema: scheme.structure(),
        definition: format!("{}.{kind}", openapi_package(&group, &name)).into(),
        rules: rules(subresources.status),
        priority: 0,
        deprecation: None,
        view_of: None,
        defined: Some(scheme),
        subresources,
        group,
        version: name,
        kind,
    })
}

/// The prefix of the names of a version's kind and list kind in OpenAPI, which must not replace built-in definitions.
fn openapi_package(group: &str, version: &str) -> String {
    let package = format!("{}.{version}", reverse_domain(group));
    let is_in_package = |name: &str| name.rsplit_once('.').is_some_and(|(prefix, _)| prefix == package);
    let is_taken = group.ends_with(".k8s.io")
        && crate::schemas::arena().definitions().any(|(name, _)| is_in_package(name));
    if is_taken { format!("{package}_v2") } else { package }
}

/// `com.example` for `example.com`.
fn reverse_domain(group: &str) -> String {
    group.rsplit('.').collect::<Vec<&str>>().join(".")
}

fn rules(has_status_subresource: bool) -> Rules {
    let common = Rules {
        prepare_status: keep_all_but_status,
        status_resets: crate::storage_options::OWNABLE_METADATA,
        warnings: &crate::warnings::CUSTOM_RESOURCE,
        allow_unconditional_update: false,
        ..Rules::default()
    };

    if has_status_subresource {
        Rules { prepare_create: drop_status, prepare_update: keep_status, ..common }
    } else {
        Rules { prepare_create: |_| {}, prepare_update: |_, _| {}, ..common }
    }
}

/// Through `/status` of a custom resource nothing else changes, not even labels.
fn keep_all_but_status(new: &mut Value, old: &Value) {
    let (Some(fields), Some(stored)) = (new.as_object_mut(), old.as_object()) else { return };
    let status = fields.remove("status");
    let managed_fields = take_metadata_field(fields, "managedFields");
    // The resource version of the request is a precondition, which is checked later.
    let version = take_metadata_field(fields, "resourceVersion");

    fields.clone_from(stored);
    set_or_remove(fields, "status", status);
    if let Some(metadata) = fields.get_mut("metadata").and_then(Value::as_object_mut) {
        set_or_remove(metadata, "managedFields", managed_fields);
        set_or_remove(metadata, "resourceVersion", version);
    }
}

fn take_metadata_field(object: &mut Map<String, Value>, field: &str) -> Option<Value> {
    object.get_mut("metadata")?.as_object_mut()?.remove(field)
}

fn set_or_remove(object: &mut Map<String, Value>, field: &str, value: Option<Value>) {
    object.remove(field);
    if let Some(value) = value {
        object.insert(field.to_owned(), value);
    }
}

fn subresources(declared: &Value) -> Subresources {
    let scale = &declared["scale"];
    let scale = scale.is_object().then(|| ScalePaths {
        spec_replicas: to_json_pointer(scale["specReplicasPath"].str_or_empty()),
        status_replicas: to_json_pointer(scale["statusReplicasPath"].str_or_empty()),
        selector: scale["labelSelectorPath"].as_str().filter(|path| !path.is_empty()).map(to_json_pointer),
    });
    Subresources { status: declared["status"].is_object(), scale, others: Vec::new() }
}

/// A simple path such as `.spec.replicas` as a JSON pointer.
fn to_json_pointer(path: &str) -> Text {
    let steps = path.split('.').filter(|step| !step.is_empty());
    steps.map(|step| format!("/{}", step.replace('~', "~0").replace('/', "~1"))).collect::<String>().into()
}

fn columns(declared: &Value) -> Vec<Column> {
    let declared = declared.array_or_empty();
    if declared.is_empty() {
        return crate::entry::columns(&[crate::entry::column("Age", "date", Cell::Age)]);
    }

    let mut columns = crate::entry::columns(&[]);
    columns.extend(declared.iter().map(printer_column));
    columns
}

/// An entry of `additionalPrinterColumns`.
fn printer_column(declared: &Value) -> Column {
    let string = |field: &str| Text::Owned(declared.str_field(field).to_owned());
    let path = string("jsonPath");
    let default_description = || format!("Custom resource definition column (in JSONPath format): {path}");
    let priority = declared["priority"].as_i64().and_then(|priority| i32::try_from(priority).ok());

    Column {
        name: string("name"),
        kind: string("type"),
        format: string("format"),
        description: text_or(&declared["description"], default_description),
        priority: priority.unwrap_or(0),
        cell: Cell::Path(path),
    }
}

fn selectable(declared: &Value) -> Vec<SelectableField> {
    let paths = declared.array_or_empty().iter().filter_map(|field| field["jsonPath"].as_str());
    let entry = |path: &str| SelectableField {
        field: path.trim_start_matches('.').to_owned().into(),
        pointers: vec![to_json_pointer(path)],
        absent: "".into(),
    };
    paths.map(entry).collect()
}

impl Defined for VersionSchema {
    fn validate(&self, new: &Value, old: Option<&Value>, errors: &mut Errors) -> Vec<String> {
        if let Some(old) = old {
            self.check_type_in_update(new, old, errors);
        }
        self.check(new, old, "", errors)
    }

    fn validate_status(&self, new: &Value, old: &Value, errors: &mut Errors) -> Vec<String> {
        // Upstream validates it against the schema of the status alone.
        self.check(new, Some(old), "status.", errors)
    }

    fn openapi(&self, v2: bool, reference: &mut dyn FnMut(&str) -> Value) -> Value {
        // Old kubectl versions would refuse the fields that a published schema lacks.
        let schema = if v2 && self.preserves_all { Value::Null } else { self.schema() };
        openapi::document(&schema, v2, reference)
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod values_tests;
