//! Selects the objects of a resource for a list or watch.

use api_machinery::resource::Resource;
use api_machinery::selector::{FieldSelector, FieldTerm, LabelSelector};
use api_machinery::status::ApiError;

use super::object::CachedObject;

/// So many requirements of a label selector are considered for an index or a ring.
const MAX_REQUIRED_LABELS: usize = 4;

/// A namespace or all, a label selector and a field selector, checked against the resource.
#[derive(Clone, Debug)]
pub struct Selection {
    /// Empty for all.
    pub namespace: String,
    labels: LabelSelector,
    fields: FieldSelector,
    /// Terms that apply to a custom resource once it is converted to the requested version. The cache ignores them.
    deferred: FieldSelector,
}

impl Selection {
    /// Parses both selectors; a field that the resource does not offer is a 400.
    pub fn parse(
        resource: &Resource,
        namespace: &str,
        labels: &str,
        fields: &str,
    ) -> Result<Selection, ApiError> {
        let labels =
            LabelSelector::parse(labels).map_err(|error| ApiError::bad_request(error.to_string()))?;
        let fields =
            FieldSelector::parse(fields).map_err(|error| ApiError::bad_request(error.to_string()))?;
        for term in fields.terms() {
            check_selectable(resource, &term.field)?;
        }

        Ok(Selection {
            namespace: namespace.to_owned(),
            labels,
            fields,
            deferred: FieldSelector::everything(),
        })
    }

    /// Selects only objects of this name. As upstream, a field selector that does not require the name itself is a 400.
    pub fn restrict_to_name(&mut self, name: &str) -> Result<(), ApiError> {
        if self.fields.is_empty() {
            self.fields = FieldSelector::exactly("metadata.name", name);
        }
        if self.name() != Some(name) {
            return Err(ApiError::bad_request("fieldSelector metadata.name doesn't match requested name"));
        }
        Ok(())
    }

    /// The same with the fields of a view, such as an Event of `events.k8s.io`, under the stored resource's names.
    pub fn stored_as(self, view: &Resource, stored: &Resource) -> Selection {
        let renamed = self.fields.terms().iter().map(|term| {
            let field = stored_field_name(view, stored, &term.field).unwrap_or(&term.field);
            FieldTerm { field: field.to_owned(), ..term.clone() }
        });
        Selection { fields: renamed.collect(), ..self }
    }

    /// The same with all fields outside of `metadata` left to [`Selection::matches_converted`].
    pub fn deferring_fields(self) -> Selection {
        let terms = |metadata: bool| {
            let terms = self.fields.terms().iter();
            terms.filter(|term| term.field.starts_with("metadata.") == metadata).cloned().collect()
        };
        Selection { fields: terms(true), deferred: terms(false), ..self }
    }

    /// Whether objects that match must also pass [`Selection::matches_converted`].
    pub fn has_deferred_fields(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Whether an object in the requested version has the deferred fields. Unreadable ones cannot be ruled out.
    pub fn matches_converted(&self, resource: &Resource, object: &CachedObject) -> bool {
        object.is_unreadable() || fields_match(&self.deferred, resource, object)
    }

    /// Everything in a namespace, or everywhere.
    pub fn all(namespace: &str) -> Selection {
        Selection {
            namespace: namespace.to_owned(),
            labels: LabelSelector::everything(),
            fields: FieldSelector::everything(),
            deferred: FieldSelector::everything(),
        }
    }

    /// One object.
    pub fn one(namespace: &str, name: &str) -> Selection {
        Selection::by_field(namespace, "metadata.name", name)
    }

    /// Those with this value in a selectable field.
    pub fn by_field(namespace: &str, field: &str, value: &str) -> Selection {
        Selection { fields: FieldSelector::exactly(field, value), ..Selection::all(namespace) }
    }

    /// Whether there is any selector besides the namespace.
    pub fn is_filtered(&self) -> bool {
        !self.labels.is_empty() || !self.fields.is_empty() || self.has_deferred_fields()
    }

    /// The selected name, if the field selector requires a single one.
    pub fn name(&self) -> Option<&str> {
        self.fields.exact("metadata.name")
    }

    /// The prefix of the keys that can match.
    pub fn key_prefix(&self) -> String {
        if self.namespace.is_empty() { String::new() } else { format!("{}/", self.namespace) }
    }

    /// The half-open range of keys that can match, unless all can. A namespace's keys continue with `/`, and `0` is the
    /// next character.
    pub(super) fn key_range(&self) -> Option<[String; 2]> {
        if self.namespace.is_empty() {
            return None;
        }
        Some([format!("{}/", self.namespace), format!("{}0", self.namespace)])
    }

    /// The labels that every selected object has.
    pub(super) fn required_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let keys = self.labels.requirements().iter().map(|requirement| requirement.key());
        keys.take(MAX_REQUIRED_LABELS).filter_map(|key| Some((key, self.labels.exact(key)?)))
    }

    /// The narrowest ring that holds every event this selection may want, without regard to labels.
    pub(super) fn interest(&self, resource: &Resource) -> Interest {
        if let Some(name) = self.name()
            && (!resource.namespaced() || !self.namespace.is_empty())
        {
            return Interest::Object(format!("{}{name}", self.key_prefix()));
        }

        for (position, field) in resource.selectable.iter().enumerate() {
            if let Some(value) = self.fields.exact(&field.field) {
                return Interest::Field { position, value: value.to_owned() };
            }
        }
        if self.namespace.is_empty() { Interest::All } else { Interest::Namespace(self.namespace.clone()) }
    }

    /// Whether an object is selected.
    pub fn matches(&self, resource: &Resource, object: &CachedObject) -> bool {
        if !self.namespace.is_empty() && object.namespace() != self.namespace {
            return false;
        }
        if !self.is_filtered() {
            return true;
        }

        if object.is_unreadable() {
            // Its labels and fields are unknown, so only its key can rule it out.
            return self.name().is_none_or(|name| name == object.name())
                && self
                    .fields
                    .exact("metadata.namespace")
                    .is_none_or(|namespace| namespace == object.namespace());
        }

        if !fields_match(&self.fields, resource, object) {
            return false;
        }
        // Without a label selector, the object's index need not be built.
        if self.labels.is_empty() {
            return true;
        }
        let index = object.selector_index(resource);
        self.labels.matches_with(|key| index.label(key))
    }
}

fn check_selectable(resource: &Resource, field: &str) -> Result<(), ApiError> {
    let is_selectable = match field {
        "metadata.name" => true,
        // Upstream's default for built-in kinds, `DefaultMetaV1FieldSelectorConversion`, accepts it whatever their scope.
        "metadata.namespace" => {
            resource.namespaced() || (resource.selectable.is_empty() && resource.defined.is_none())
        }
        _ => resource.selectable.iter().any(|selectable| selectable.field == field),
    };
    if is_selectable {
        return Ok(());
    }

    Err(ApiError::bad_request(if resource.selectable.is_empty() {
        format!("{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")
    } else {
        format!("field label not supported: {field}")
    }))
}

/// The stored resource's name for the selectable field that reads the same data.
fn stored_field_name<'a>(view: &Resource, stored: &'a Resource, name: &str) -> Option<&'a str> {
    let view_field = view.selectable.iter().find(|field| field.field == name)?;
    let stored_field = stored.selectable.iter().find(|field| field.pointers == view_field.pointers)?;
    Some(&stored_field.field)
}

fn fields_match(fields: &FieldSelector, resource: &Resource, object: &CachedObject) -> bool {
    fields.matches(|path| match path {
        "metadata.name" => Some(object.name()),
        "metadata.namespace" => Some(object.namespace()),
        other => {
            let position = resource.selectable.iter().position(|field| field.field == other)?;
            object.selector_index(resource).field(position)
        }
    })
}

/// The events that a ring receives.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Interest {
    /// Everything.
    All,
    /// One namespace.
    Namespace(String),
    /// One object, by key.
    Object(String),
    /// One value of the selectable field at this position, such as the pods of a node.
    Field { position: usize, value: String },
    /// One value of a label in one namespace or all, as `namespace/key=value`.
    Label(String),
}

impl Interest {
    /// `namespace` is empty for all.
    pub(super) fn label(namespace: &str, key: &str, value: &str) -> Interest {
        Interest::Label([namespace, "/", key, "=", value].concat())
    }
}
