//! A subresource as a view of its object: what a client sees, and what its writes may change.

use std::borrow::Cow;

use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::resource::{Resource, ScalePaths};
use api_machinery::selector::LabelSelector;
use api_machinery::status::{ApiError, Reason};
use serde_json::{Map, Value, json};

/// The part of an object that a request addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lens {
    /// The object, except for its status where there is a status subresource.
    Main,
    Status,
    Scale(ScalePaths),
    /// A named subresource that changes one part of the object, such as `resize`.
    Part(&'static str),
}

impl Lens {
    pub fn of(resource: &Resource, subresource: &str) -> Result<Lens, ApiError> {
        match subresource {
            "" => Ok(Lens::Main),
            "status" => Ok(Lens::Status),
            "scale" => {
                resource.subresources.scale.clone().map(Lens::Scale).ok_or_else(ApiError::no_such_path)
            }
            other => {
                if let Some(part) = resource.part(other) {
                    return Ok(Lens::Part(part.name));
                }
                let text = format!("the subresource {other} is not served by this server yet");
                Err(ApiError::new(Reason::Unknown, text).with_code(501))
            }
        }
    }

    pub fn is_whole(&self) -> bool {
        !matches!(self, Lens::Scale(_))
    }

    /// The object as this subresource shows it.
    pub fn view<'a>(&self, object: &'a Value) -> Cow<'a, Value> {
        match self {
            Lens::Scale(paths) => Cow::Owned(scale_of(object, paths)),
            _ => Cow::Borrowed(object),
        }
    }

    /// Converts an applied view into a partial object. For a scale that is the number of replicas.
    pub fn to_applied_object(&self, view: &Value, resource: &Resource) -> Value {
        let Lens::Scale(paths) = self else { return view.clone() };

        let mut object = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": {}});
        for field in ["name", "namespace", "uid", "resourceVersion", "managedFields"] {
            if let Some(value) = view.get("metadata").and_then(|metadata| metadata.get(field)) {
                object["metadata"][field] = value.clone();
            }
        }
        if let Some(replicas) = view.pointer("/spec/replicas") {
            set_pointer(&mut object, &paths.spec_replicas, replicas.clone());
        }
        object
    }

    /// Resets what clients may not change through this subresource.
    pub fn prepare(&self, resource: &Resource, new: &mut Value, old: &Value) {
        match self {
            Lens::Status => (resource.rules.prepare_status)(new, old),
            Lens::Main | Lens::Scale(_) => (resource.rules.prepare_update)(new, old),
            Lens::Part(name) => {
                if let Some(part) = resource.part(name) {
                    (part.prepare)(new, old);
                }
            }
        }
    }

    /// The object after the client changed its view of it.
    pub fn write_back(&self, view: Value, old: &Value) -> Result<Value, ApiError> {
        match self {
            Lens::Main | Lens::Status | Lens::Part(_) => Ok(view),
            Lens::Scale(paths) => with_scale(&view, old, paths),
        }
    }
}

fn scale_of(object: &Value, paths: &ScalePaths) -> Value {
    let number = |pointer: &str| object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0);
    let mut metadata = Map::new();
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object.get("metadata").and_then(|metadata| metadata.get(field)) {
            metadata.insert(field.to_owned(), value.clone());
        }
    }

    let spec = match number(&paths.spec_replicas) {
        0 => json!({}),
        replicas => json!({"replicas": replicas}),
    };
    let mut scale = json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata,
        "spec": spec,
        "status": {"replicas": number(&paths.status_replicas)},
    });

    let selector = paths.selector.as_ref().and_then(|pointer| object.pointer(pointer));
    if let Some(selector) = selector.and_then(selector_text) {
        scale["status"]["selector"] = selector.into();
    }
    scale
}

/// The string form of a selector that is an object or, in old kinds, a plain map. Custom resources have the text itself.
fn selector_text(selector: &Value) -> Option<String> {
    if let Some(text) = selector.as_str().filter(|text| !text.is_empty()) {
        return Some(text.to_owned());
    }

    let fields = selector.as_object()?;
    if fields.contains_key("matchLabels") || fields.contains_key("matchExpressions") {
        return LabelSelector::from_object(Some(selector)).ok().map(|selector| selector.to_string());
    }
    Some(LabelSelector::from_set(fields).to_string())
}

/// Validates a Scale and returns its replicas.
fn requested_replicas(scale: &Value, old: &Value, paths: &ScalePaths) -> Result<i64, ApiError> {
    let api_version = meta::api_version(scale);
    if !matches!((api_version, meta::kind(scale)), ("autoscaling/v1" | "", "Scale" | "")) {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({api_version}) does not match the expected API version (autoscaling/v1)"
        )));
    }

    let replicas = match scale.pointer("/spec/replicas") {
        None | Some(Value::Null) => 0,
        Some(value) => value
            .as_i64()
            .filter(|replicas| i32::try_from(*replicas).is_ok())
            .ok_or_else(|| invalid_replicas(scale, old, "must be a 32-bit integer"))?,
    };

    // Upstream marks the missing replicas of a custom resource with this number.
    if replicas == i64::from(i32::MIN) && !is_built_in(old) {
        let field = paths.spec_replicas.replace('/', ".");
        return Err(ApiError::bad_request(format!("the spec replicas field {field:?} cannot be empty")));
    }
    // The validation of a custom resource reports this at its own path.
    if replicas < 0 && is_built_in(old) {
        return Err(invalid_replicas(scale, old, "must be greater than or equal to 0"));
    }
    Ok(replicas)
}

fn invalid_replicas(scale: &Value, old: &Value, detail: &str) -> ApiError {
    let mut errors = Errors::new();
    errors.invalid(&Path::new("spec").child("replicas"), scale["spec"]["replicas"].clone(), detail);
    ApiError::invalid("autoscaling", "Scale", meta::name(old), errors)
}

fn with_scale(scale: &Value, old: &Value, paths: &ScalePaths) -> Result<Value, ApiError> {
    let replicas = requested_replicas(scale, old, paths)?;

    let mut new = old.clone();

    meta::set_text(&mut new, "resourceVersion", meta::resource_version(scale));
    // The update refuses these if they are not the object's own.
    for field in ["name", "namespace", "uid"] {
        if let Some(value) = scale["metadata"][field].as_str().filter(|value| !value.is_empty()) {
            meta::set_text(&mut new, field, value);
        }
    }
    set_pointer(&mut new, &paths.spec_replicas, replicas.into());
    Ok(new)
}

fn is_built_in(object: &Value) -> bool {
    let api_version = meta::api_version(object);
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let (catalog, kind) = (api_catalog::catalog(), meta::kind(object));
    catalog.get_kind(group, version, kind).is_some()
        || catalog
            .beta()
            .iter()
            .any(|beta| beta.group == group && beta.version == version && beta.kind == kind)
}

/// Sets a field by JSON pointer, creating missing parents.
fn set_pointer(object: &mut Value, pointer: &str, value: Value) {
    let mut place = object;
    for field in pointer.split('/').skip(1) {
        if !place.is_object() {
            *place = json!({});
        }
        place = &mut place[field];
    }
    *place = value;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths() -> ScalePaths {
        ScalePaths {
            spec_replicas: "/spec/replicas".into(),
            status_replicas: "/status/replicas".into(),
            selector: Some("/spec/selector".into()),
        }
    }

    #[test]
    fn scale_round_trips() {
        let object = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": "a", "namespace": "b", "resourceVersion": "7", "labels": {"x": "y"}},
            "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "a"}}, "other": 1},
            "status": {"replicas": 1},
        });
        let lens = Lens::Scale(paths());
        let mut scale = lens.view(&object).into_owned();
        assert_eq!(scale["status"], json!({"replicas": 1, "selector": "app=a"}));
        assert_eq!(scale["metadata"], json!({"name": "a", "namespace": "b", "resourceVersion": "7"}));
        let custom = json!({"spec": {"selector": "app in (a,b)"}});
        assert_eq!(lens.view(&custom)["status"]["selector"], "app in (a,b)");
        scale["spec"]["replicas"] = json!(5);
        let mut expected = object.clone();
        expected["spec"]["replicas"] = json!(5);
        assert_eq!(lens.write_back(scale.clone(), &object).expect("a good scale"), expected);
        scale["spec"]["replicas"] = json!(-1);
        assert_eq!(lens.write_back(scale.clone(), &object).expect_err("negative").code(), 422);
        assert_eq!(lens.write_back(scale.clone(), &custom).expect("validated later")["spec"]["replicas"], -1);
        scale["spec"]["replicas"] = json!(i32::MIN);
        assert_eq!(lens.write_back(scale.clone(), &custom).expect_err("taken for missing").code(), 400);
        scale["spec"]["replicas"] = json!("5");
        assert_eq!(lens.write_back(scale, &object).expect_err("text").code(), 422);
    }
}
