//! The attributes of a request, and their form in a SubjectAccessReview.

use std::collections::BTreeMap;

use api_machinery::selector::{FieldSelector, LabelSelector, Operator};
use serde_json::{Value, json};

/// A user and a request. Absent attributes are empty.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the names are those of a SubjectAccessReview")]
pub struct Attributes<'a> {
    pub user: &'a str,
    pub uid: &'a str,
    pub groups: &'a [String],
    pub extra: &'a BTreeMap<String, Vec<String>>,
    pub verb: &'a str,
    /// The path of a non-resource request.
    pub path: Option<&'a str>,
    pub group: &'a str,
    pub version: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
    pub field_selector: &'a str,
    pub label_selector: &'a str,
}

impl Attributes<'_> {
    /// The `spec` of a SubjectAccessReview in v1, with empty fields.
    pub(super) fn spec(&self) -> Value {
        let mut spec =
            json!({"user": self.user, "uid": self.uid, "groups": self.groups, "extra": self.extra});
        if let Some(path) = self.path {
            spec["nonResourceAttributes"] = json!({"path": path, "verb": self.verb});
            return spec;
        }

        let attributes = &mut spec["resourceAttributes"];
        for (name, value) in [
            ("namespace", self.namespace),
            ("verb", self.verb),
            ("group", self.group),
            ("version", self.version),
            ("resource", self.resource),
            ("subresource", self.subresource),
            ("name", self.name),
        ] {
            attributes[name] = value.into();
        }

        let selectors =
            [("fieldSelector", self.field_requirements()), ("labelSelector", self.label_requirements())];
        for (name, requirements) in selectors {
            if !requirements.is_empty() {
                attributes[name]["requirements"] = requirements.into();
            }
        }
        spec
    }

    /// An invalid selector has no requirements, which can only make the request look broader.
    fn field_requirements(&self) -> Vec<Value> {
        let selector = FieldSelector::parse(self.field_selector).unwrap_or_default();
        let mut requirements = Vec::new();
        for term in selector.terms() {
            let operator = if term.negated { "NotIn" } else { "In" };
            requirements.push(requirement(&term.field, operator, json!([term.value])));
        }
        requirements
    }

    fn label_requirements(&self) -> Vec<Value> {
        let selector = LabelSelector::parse(self.label_selector).unwrap_or_default();
        let mut requirements = Vec::new();
        for label in selector.requirements() {
            let operator = match label.operator() {
                Operator::Equals | Operator::DoubleEquals | Operator::In => "In",
                Operator::NotEquals | Operator::NotIn => "NotIn",
                Operator::Exists => "Exists",
                Operator::DoesNotExist => "DoesNotExist",
                // The API cannot express these, so upstream's `labelSelectorToAuthorizationAPI` leaves them out too.
                Operator::GreaterThan | Operator::LessThan => continue,
            };
            requirements.push(requirement(label.key(), operator, label.values().iter().cloned().collect()));
        }
        requirements
    }
}

fn requirement(key: &str, operator: &str, values: Value) -> Value {
    json!({"key": key, "operator": operator, "values": values})
}

/// Removes the empty fields that Go omits.
pub(super) fn omit_empty(value: &mut Value) {
    match value {
        Value::Array(items) => {
            for item in items {
                omit_empty(item);
            }
        }
        Value::Object(fields) => fields.retain(|name, field| {
            if name == "extra" {
                return field.as_object().is_some_and(|extra| !extra.is_empty());
            }
            omit_empty(field);
            *field != "" && field.as_array().is_none_or(|items| !items.is_empty())
        }),
        _ => {}
    }
}
