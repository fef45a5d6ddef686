//! The description of an API resource that the generic request path works from.
//!
//! Built-in and custom resources use the same type. Per-kind behaviour is data or a pure function in [`Rules`], never a
//! handler.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde_json::Value;

use crate::field::Errors;
use crate::json::outline::Section;
use crate::names::{self, NameRule};
use crate::schema::SchemaRef;
pub use crate::table::{Cell, Column};

/// A string that is a literal for built-in resources and owned for custom ones.
pub type Text = Cow<'static, str>;

/// One resource in one version.
#[derive(Clone, Debug)]
pub struct Resource {
    /// Empty for core.
    pub group: Text,
    /// Such as `v1`.
    pub version: Text,
    /// Such as `Deployment`.
    pub kind: Text,
    /// Such as `DeploymentList`.
    pub list_kind: Text,
    /// Such as `deployments`; the name in paths.
    pub plural: Text,
    /// Such as `deployment`.
    pub singular: Text,
    /// Such as `deploy`.
    pub short_names: Vec<Text>,
    /// Such as `all`.
    pub categories: Vec<Text>,
    /// Whether objects live in namespaces.
    pub scope: Scope,
    /// The verbs of the main resource.
    pub verbs: Verbs,
    /// Whether objects are persisted.
    pub storage: Storage,
    /// The subresources.
    pub subresources: Subresources,
    /// Whether `metadata.generation` counts changes of anything but metadata and status.
    pub has_generation: bool,
    /// The columns of server-side tables, name first; age is a column like any other.
    pub columns: Vec<Column>,
    /// Fields for field selectors beyond `metadata.name` and `metadata.namespace`.
    pub selectable: Vec<SelectableField>,
    /// The schema of an object.
    pub schema: SchemaRef,
    /// The name of the schema in OpenAPI documents, such as `io.k8s.api.apps.v1.Deployment`.
    pub definition: Text,
    /// The kind's strategy.
    pub rules: Rules,
    /// The group's preferred version comes first in discovery: higher is preferred.
    pub priority: i32,
    /// The deprecation warning.
    pub deprecation: Option<&'static str>,
    /// Set when the objects are another resource's, served in another form.
    pub view_of: Option<ViewOf>,
    /// The validation of a CRD version; `None` for built-in kinds.
    pub defined: Option<Arc<dyn Defined>>,
}

/// The validation and OpenAPI schema of a CRD version, which are cluster data and so cannot be function pointers.
///
/// It runs in addition to [`Rules`]. Pruning, defaulting and types come from the schema, as for built-in kinds.
pub trait Defined: fmt::Debug + Send + Sync {
    /// Validates an object. Errors in values that are unchanged from `old` are ratcheted; returns the warnings about them.
    fn validate(&self, new: &Value, old: Option<&Value>, errors: &mut Errors) -> Vec<String>;

    /// The same for a write to `/status`, whose messages have paths relative to the status.
    fn validate_status(&self, new: &Value, old: &Value, errors: &mut Errors) -> Vec<String>;

    /// The schema in OpenAPI v2 or v3; `reference` builds a `$ref` to another definition.
    fn openapi(&self, v2: bool, reference: &mut dyn FnMut(&str) -> Value) -> Value;
}

/// The conversion of a resource that is stored as another, such as `events.k8s.io` Events as core Events.
///
/// A body is decoded against the view's own schema and converted. From there on it has the stored resource's rules, key
/// and watch. Responses are converted back.
#[derive(Clone, Copy, Debug)]
pub struct ViewOf {
    /// The stored resource's group.
    pub group: &'static str,
    /// The stored resource's version.
    pub version: &'static str,
    /// The stored resource's name in paths.
    pub plural: &'static str,
    /// Turns an object of the view into one of the stored resource, `apiVersion` included.
    pub to_stored: fn(&mut Value),
    /// The reverse conversion.
    pub from_stored: fn(&mut Value),
}

impl Resource {
    /// `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        group_version(&self.group, &self.version)
    }

    /// `deployments.apps`, or `pods`.
    pub fn qualified_plural(&self) -> String {
        crate::status::qualified(&self.group, &self.plural)
    }

    /// Whether objects live in namespaces.
    pub fn namespaced(&self) -> bool {
        self.scope == Scope::Namespaced
    }

    /// The value of a field that selectors may name, or `None` if they may not. Absent fields are the entry's
    /// `absent` text, mostly empty.
    pub fn selectable_value<'a>(&'a self, object: &'a Value, field: &str) -> Option<Cow<'a, str>> {
        match field {
            "metadata.name" => Some(crate::meta::name(object).into()),
            "metadata.namespace" if self.namespaced() => Some(crate::meta::namespace(object).into()),
            _ => self.selectable.iter().find(|entry| entry.field == field).map(|entry| entry.value(object)),
        }
    }

    /// The part of the object that a subresource of this name changes.
    pub fn part(&self, subresource: &str) -> Option<&'static PartialUpdate> {
        self.rules.parts.iter().find(|part| part.name == subresource)
    }

    /// Whether it has this subresource, including `status` and `scale`.
    pub fn has_subresource(&self, name: &str) -> bool {
        match name {
            "status" => self.subresources.status,
            "scale" => self.subresources.scale.is_some(),
            _ => self.subresources.others.iter().any(|other| other.name == name),
        }
    }
}

/// `v1` or `apps/v1`.
pub fn group_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { [group, "/", version].concat() }
}

/// Whether a resource is namespaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// In a namespace.
    Namespaced,
    /// In the cluster.
    Cluster,
}

/// Whether a resource is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Storage {
    /// In the store.
    Stored,
    /// Evaluated on create and not stored, such as `SubjectAccessReview`.
    Review,
    /// Computed on each get or list, such as `ComponentStatus`.
    Computed,
}

/// An API verb.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names are the API's own")]
pub enum Verb {
    Create,
    Delete,
    DeleteCollection,
    Get,
    List,
    Patch,
    Update,
    Watch,
}

impl Verb {
    /// All verbs, in discovery order.
    pub const ALL: [Verb; 8] = [
        Verb::Create,
        Verb::Delete,
        Verb::DeleteCollection,
        Verb::Get,
        Verb::List,
        Verb::Patch,
        Verb::Update,
        Verb::Watch,
    ];

    /// Its name in discovery and in RBAC rules.
    pub fn as_str(self) -> &'static str {
        match self {
            Verb::Create => "create",
            Verb::Delete => "delete",
            Verb::DeleteCollection => "deletecollection",
            Verb::Get => "get",
            Verb::List => "list",
            Verb::Patch => "patch",
            Verb::Update => "update",
            Verb::Watch => "watch",
        }
    }
}

/// A set of verbs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verbs(u8);

impl Verbs {
    /// All eight.
    pub const ALL: Verbs = Verbs(0xff);
    /// None.
    pub const NONE: Verbs = Verbs(0);
    /// The verbs of reviews.
    pub const CREATE: Verbs = Verbs::of(&[Verb::Create]);
    /// The verbs of computed resources.
    pub const GET_LIST: Verbs = Verbs::of(&[Verb::Get, Verb::List]);
    /// The verbs of `status` and `scale`.
    pub const GET_PATCH_UPDATE: Verbs = Verbs::of(&[Verb::Get, Verb::Patch, Verb::Update]);

    /// Exactly these.
    pub const fn of(verbs: &[Verb]) -> Verbs {
        let mut bits = 0;
        let mut index = 0;
        while index < verbs.len() {
            bits |= 1 << verbs[index] as u8;
            index += 1;
        }
        Verbs(bits)
    }

    /// Whether `verb` is among them.
    pub const fn contains(self, verb: Verb) -> bool {
        self.0 & (1 << verb as u8) != 0
    }

    /// In discovery's order.
    pub fn iter(self) -> impl Iterator<Item = Verb> {
        Verb::ALL.into_iter().filter(move |verb| self.contains(*verb))
    }
}

/// The subresources of a resource.
#[derive(Clone, Debug, Default)]
pub struct Subresources {
    /// `/status`, with its own strategy.
    pub status: bool,
    /// `/scale`.
    pub scale: Option<ScalePaths>,
    /// `/binding`, `/log`, `/token` and the like.
    pub others: Vec<Subresource>,
}

/// Where `autoscaling/v1 Scale` finds its fields, as JSON pointers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePaths {
    /// Such as `/spec/replicas`.
    pub spec_replicas: Text,
    /// Such as `/status/replicas`.
    pub status_replicas: Text,
    /// Such as `/spec/selector`: an object-form selector, or a plain map of labels.
    pub selector: Option<Text>,
}

/// A subresource that is neither `status` nor `scale`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// Such as `eviction`.
    pub name: Text,
    /// The group of its body, such as `policy`.
    pub group: Text,
    /// The version of its body.
    pub version: Text,
    /// The kind of its body, such as `Eviction`.
    pub kind: Text,
    /// Its verbs.
    pub verbs: Verbs,
}

/// A field that field selectors support.
#[derive(Clone, Debug)]
pub struct SelectableField {
    /// Such as `spec.nodeName`.
    pub field: Text,
    /// JSON pointers to the value; the first that is set wins.
    pub pointers: Vec<Text>,
    /// The value of an absent field, usually empty.
    pub absent: Text,
}

impl SelectableField {
    /// A field whose name is its path, such as `status.phase`.
    pub fn plain(field: &'static str) -> SelectableField {
        let pointer = format!("/{}", field.replace('.', "/"));
        SelectableField { field: field.into(), pointers: vec![pointer.into()], absent: "".into() }
    }

    /// The value in `object` as text.
    pub fn value<'a>(&'a self, object: &'a Value) -> Cow<'a, str> {
        let found = self.pointers.iter().find_map(|pointer| match object.pointer(pointer) {
            Some(Value::String(text)) if !text.is_empty() => Some(Cow::Borrowed(text.as_str())),
            Some(Value::Bool(flag)) => Some(flag.to_string().into()),
            Some(Value::Number(number)) => Some(number.to_string().into()),
            _ => None,
        });
        found.unwrap_or(Cow::Borrowed(&*self.absent))
    }
}

/// The default propagation policy of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// Deleted in the background: the default.
    Background,
    /// Dependents are orphaned, as a few old kinds do for compatibility.
    Orphan,
    /// The kind has no dependents, so a deletion adds no finalizer whatever it requests.
    Unsupported,
}

/// The strategy of a kind: pure functions for defaulting, preparation and validation.
/// Each sees whole objects, unless the kind declares a [`Section`].
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// Applies defaults that the schema cannot express. Runs after schema defaults, on every write.
    pub default: fn(&mut Value),
    /// The error of upstream's conversion to its internal type, which is part of decoding.
    pub conversion_error: fn(&Value) -> Option<String>,
    /// Checks a new object, or the new state of an updated one.
    pub validate: fn(&Value, &mut Errors),
    /// Checks what only a new object may not have; `validate` runs too.
    pub validate_create: fn(&Value, &mut Errors),
    /// Checks a change of the main resource; `validate` runs too.
    pub validate_update: fn(new: &Value, old: &Value, &mut Errors),
    /// Checks a change through `/status`.
    pub validate_status_update: fn(new: &Value, old: &Value, &mut Errors),
    /// Resets what clients may not set on create, such as status.
    pub prepare_create: fn(&mut Value),
    /// Resets what clients may not change on update, such as status.
    pub prepare_update: fn(new: &mut Value, old: &Value),
    /// Resets what clients may not change through `/status`, such as spec.
    pub prepare_status: fn(new: &mut Value, old: &Value),
    /// The fields that the server sets. A reference, like `warnings`, because each version of each CRD has its own `Rules`.
    pub derive: &'static DerivedFields,
    /// Warnings about requests that are valid but inadvisable.
    pub warnings: &'static WarningRules,
    /// Validates names.
    pub name: NameRule,
    /// When the kind's own validation covers `metadata`.
    pub metadata_validation: MetadataValidation,
    /// Whether field managers own `spec`. They do not in a CertificateSigningRequest.
    pub managed_spec: bool,
    /// The fields of `metadata`, and those that start with `status.`, that no field manager owns through `/status`.
    pub status_resets: &'static [&'static str],
    /// Whether PUT to a name that does not exist creates the object.
    pub allow_create_on_update: bool,
    /// Whether PUT without a `resourceVersion` overwrites.
    pub allow_unconditional_update: bool,
    /// The grace period in seconds, given the request's `gracePeriodSeconds`; `None` for kinds without graceful
    /// deletion.
    pub graceful_delete: Option<fn(object: &Value, requested: Option<i64>) -> i64>,
    /// The default propagation policy.
    pub propagation: Propagation,
    /// A finalizer that deletion adds, for kinds that need cleanup before they are removed.
    pub cleanup: Option<&'static str>,
    /// Whether a DELETE that removes the object returns it, and not a Status.
    pub return_deleted_object: bool,
    /// Whether a finalizer needs a domain, unless it is a standard one.
    pub qualified_finalizers: bool,
    /// Subresources other than `status` through which a part of the object itself is changed, such as `approval`.
    pub parts: &'static [PartialUpdate],
    /// The part of an object that is not decoded by the writes that leave it unchanged.
    pub section: Option<&'static Section>,
}

/// When upstream's validation of a kind includes `metadata`, with the kind's name rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetadataValidation {
    /// Never: the generic checks run on create only if the kind's validation passes.
    Never,
    /// On create. An update may set any `generateName` that is a path segment.
    OnCreate,
    /// On create, and on updates of the main resource.
    Always,
}

/// Sets the fields that the server derives, after mutating admission and before validation. No field manager owns them.
#[derive(Clone, Copy, Debug)]
pub struct DerivedFields {
    /// Runs once on a new object that has its name and creation time. Returns warnings.
    pub on_create: fn(&mut Value) -> Vec<String>,
    /// Runs on an update of the object or of any subresource. `now` is in RFC 3339 form.
    pub on_update: fn(new: &mut Value, old: &Value, now: &str),
}

impl DerivedFields {
    /// Sets nothing.
    pub const NONE: DerivedFields = DerivedFields { on_create: |_| Vec::new(), on_update: |_, _, _| {} };
}

/// The warnings of a kind, about valid requests.
#[derive(Clone, Copy, Debug)]
pub struct WarningRules {
    /// About a create or an update of the main resource.
    pub object: fn(new: &Value, old: Option<&Value>) -> Vec<String>,
    /// About an update through `/status`.
    pub status: fn(&Value) -> Vec<String>,
    /// About a deletion that does not choose a propagation policy.
    pub default_propagation: Option<&'static str>,
}

impl WarningRules {
    /// No warnings.
    pub const NONE: WarningRules = WarningRules::about(|_, _| Vec::new());

    /// Warnings about the main resource only.
    pub const fn about(object: fn(&Value, Option<&Value>) -> Vec<String>) -> WarningRules {
        WarningRules { object, status: |_| Vec::new(), default_propagation: None }
    }
}

/// A subresource that returns the whole object and updates a part of it, such as `approval`.
#[derive(Clone, Copy, Debug)]
pub struct PartialUpdate {
    /// Its name in paths, such as `approval`; the catalogue entry lists it with the object's own kind.
    pub name: &'static str,
    /// Resets what clients may not change through it.
    pub prepare: fn(new: &mut Value, old: &Value),
    /// Checks a change through it.
    pub validate: fn(new: &Value, old: &Value, &mut Errors),
}

impl Default for Rules {
    fn default() -> Rules {
        Rules {
            default: |_| {},
            conversion_error: |_| None,
            validate: |_, _| {},
            validate_create: |_, _| {},
            validate_update: |_, _, _| {},
            validate_status_update: |_, _, _| {},
            prepare_create: drop_status,
            prepare_update: keep_status,
            prepare_status: keep_all_but_status,
            derive: &DerivedFields::NONE,
            warnings: &WarningRules::NONE,
            name: names::dns_subdomain_name,
            metadata_validation: MetadataValidation::OnCreate,
            managed_spec: true,
            status_resets: &[],
            allow_create_on_update: false,
            allow_unconditional_update: true,
            graceful_delete: None,
            propagation: Propagation::Background,
            cleanup: None,
            return_deleted_object: false,
            qualified_finalizers: false,
            parts: &[],
            section: None,
        }
    }
}

/// `prepare_create` of kinds whose status is written by controllers only.
pub fn drop_status(object: &mut Value) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove("status");
    }
}

/// `prepare_update` of kinds with a `/status`: the stored status stays.
pub fn keep_status(new: &mut Value, old: &Value) {
    copy_field(new, old, "status");
}

/// `prepare_status`: everything but status and metadata stays; of metadata, what upstream lets `/status` change
/// (labels, annotations, finalizers and owner references) may change.
pub fn keep_all_but_status(new: &mut Value, old: &Value) {
    let (Some(fields), Some(stored)) = (new.as_object_mut(), old.as_object()) else { return };
    fields.retain(|key, _| key == "status" || key == "metadata" || stored.contains_key(key));
    for (key, value) in stored {
        if key != "status" && key != "metadata" {
            fields.insert(key.clone(), value.clone());
        }
    }
}

/// Copies a top-level field from `old` to `new`, or removes it if `old` has none.
pub fn copy_field(new: &mut Value, old: &Value, field: &str) {
    let Some(fields) = new.as_object_mut() else { return };
    match old.get(field) {
        Some(value) => fields.insert(field.to_owned(), value.clone()),
        None => fields.remove(field),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn verbs() {
        let words: Vec<&str> = Verbs::GET_PATCH_UPDATE.iter().map(Verb::as_str).collect();
        assert_eq!(words, ["get", "patch", "update"]);
        assert!(!Verbs::CREATE.contains(Verb::Watch));
        assert_eq!(Verbs::ALL.iter().count(), 8);
        assert_eq!(Verbs::of(&Verb::ALL), Verbs::ALL);
    }

    #[test]
    fn status_strategies() {
        let old = json!({"spec": {"a": 1}, "status": {"s": 1}, "data": 1});
        let mut new = json!({"spec": {"a": 2}, "status": {"s": 2}, "extra": 1});
        keep_status(&mut new, &old);
        assert_eq!(new, json!({"spec": {"a": 2}, "status": {"s": 1}, "extra": 1}));
        let mut new = json!({"metadata": {"labels": {}}, "spec": {"a": 2}, "status": {"s": 2}, "extra": 1});
        keep_all_but_status(&mut new, &old);
        assert_eq!(new, json!({"metadata": {"labels": {}}, "spec": {"a": 1}, "status": {"s": 2}, "data": 1}));
    }

    #[test]
    fn selectable_values() {
        let entry =
            SelectableField { absent: "false".into(), ..SelectableField::plain("spec.unschedulable") };
        assert_eq!(entry.value(&json!({"spec": {"unschedulable": true}})), "true");
        assert_eq!(entry.value(&json!({"spec": {}})), "false");
    }
}
