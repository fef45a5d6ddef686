//! Presents a write to webhooks and policies in the version that they match. Internally, objects are in their stored
//! form.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::auth::authn::user_value;
use crate::call::{AdmissionAttributes, Lens, ResourceCall};
use crate::conversion::Converter;
use crate::storage::catalog::Catalog;
use crate::types::{Operation, UserInfo};

/// The write being admitted.
pub struct Subject<'a> {
    admission: &'a AdmissionAttributes<'a>,
    /// Set when an object is changed through a subresource that shows something else, or only a part of it.
    lens: Option<Lens>,
    name: String,
    namespace: String,
    equivalents: OnceLock<Vec<Arc<Resource>>>,
}

impl<'a> Subject<'a> {
    pub fn new(admission: &'a AdmissionAttributes<'a>, object: Option<&Value>) -> Subject<'a> {
        let info = &admission.call.info;
        let stored = &admission.call.stored;
        let is_update = admission.operation == Operation::Update;
        let name = match info.name.as_str() {
            "" => object.or(admission.old).map(meta::name).unwrap_or_default(),
            name => name,
        };
        let about_namespaces = stored.group.is_empty() && stored.plural == "namespaces";
        let namespace = if about_namespaces { name } else { &info.namespace };

        Subject {
            lens: if is_update { Lens::of(stored, &info.subresource).ok() } else { None },
            name: name.to_owned(),
            namespace: namespace.to_owned(),
            equivalents: OnceLock::new(),
            admission,
        }
    }

    pub fn operation(&self) -> Operation {
        self.admission.operation
    }

    pub fn resource(&self) -> &Arc<Resource> {
        &self.admission.call.resource
    }

    pub fn stored(&self) -> &Arc<Resource> {
        &self.admission.call.stored
    }

    /// Other resources with the same objects and the same subresource.
    pub fn equivalent_resources(&self, catalog: &Catalog) -> &[Arc<Resource>] {
        self.equivalents.get_or_init(|| self.find_equivalents(catalog))
    }

    fn find_equivalents(&self, catalog: &Catalog) -> Vec<Arc<Resource>> {
        let stored = self.stored();
        let versions: Vec<&Arc<Resource>> = if self.admission.call.custom.is_some() {
            catalog.every_version(&stored.group, &stored.plural).collect()
        } else {
            let view = api_catalog::catalog().view_of(stored);
            let served = view.and_then(|view| catalog.find(&view.group, &view.version, &view.plural));
            served.into_iter().chain([stored]).collect()
        };

        let requested = self.resource();
        let subresource = self.subresource();
        versions
            .into_iter()
            .filter(|other| other.group != requested.group || other.version != requested.version)
            .filter(|other| subresource.is_empty() || other.has_subresource(subresource))
            .cloned()
            .collect()
    }

    pub fn subresource(&self) -> &str {
        &self.admission.call.info.subresource
    }

    /// The namespace; for a namespace itself its name.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The name, as far as there is one yet.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn user(&self) -> &'a UserInfo {
        &self.admission.call.user
    }

    /// The 403 of a request: `pods "x" is forbidden: ...`.
    pub fn forbidden(&self, object: Option<&Value>, message: impl std::fmt::Display) -> ApiError {
        let generated = object.map(meta::generate_name).unwrap_or_default();
        let names = [self.name(), generated, "Unknown"];
        let name = names.into_iter().find(|name| !name.is_empty()).unwrap_or_default();
        let (group, plural) = self.admission.call.group_and_plural();
        ApiError::forbidden(group, plural, name, message)
    }

    pub fn is_about_namespaces(&self) -> bool {
        let stored = self.stored();
        stored.group.is_empty() && stored.plural == "namespaces"
    }

    pub fn old(&self) -> Option<&'a Value> {
        self.admission.old
    }

    /// The labels of an object as the request shows it. A Scale has none of its object's.
    pub fn labels<'b>(&self, object: &'b Value) -> Option<&'b Map<String, Value>> {
        if self.lens.as_ref().is_none_or(Lens::is_whole) { meta::labels(object) } else { None }
    }

    pub fn call(&self) -> &'a ResourceCall {
        self.admission.call
    }

    pub fn deadline(&self) -> Instant {
        self.admission.call.deadline
    }

    pub fn is_dry_run(&self) -> bool {
        self.admission.dry_run
    }

    /// An object as `matched_resource` shows it.
    pub async fn convert_to<'b>(
        &self,
        converter: &Converter,
        matched_resource: &Resource,
        object: &'b Value,
    ) -> Result<Cow<'b, Value>, ApiError> {
        match (&self.lens, &matched_resource.view_of) {
            (Some(lens), _) if !lens.is_whole() => Ok(lens.view(object)),
            (_, Some(view)) if self.shows_objects() => {
                let mut object = object.clone();
                (view.from_stored)(&mut object);
                Ok(Cow::Owned(object))
            }
            _ if self.shows_objects() => {
                converter.to_version(self.admission.call, matched_resource, object).await
            }
            _ => Ok(Cow::Borrowed(object)),
        }
    }

    pub async fn convert_new_and_old<'b>(
        &self,
        converter: &Converter,
        matched_resource: &Resource,
        object: Option<&'b Value>,
    ) -> Result<[Option<Cow<'b, Value>>; 2], ApiError>
    where
        'a: 'b,
    {
        let mut shown = [None, None];
        for (slot, object) in shown.iter_mut().zip([object, self.old()]) {
            if let Some(object) = object {
                *slot = Some(self.convert_to(converter, matched_resource, object).await?);
            }
        }
        Ok(shown)
    }

    /// Converts a mutated view back to the stored form of the object.
    pub async fn convert_back(
        &self,
        converter: &Converter,
        matched_resource: &Resource,
        mut shown: Value,
        object: &Value,
    ) -> Result<Value, ApiError> {
        match (&self.lens, &matched_resource.view_of) {
            (Some(lens), _) if !lens.is_whole() => return lens.write_back(shown, object),
            (_, Some(view)) if self.shows_objects() => (view.to_stored)(&mut shown),
            _ if self.shows_objects() => {
                let call = self.admission.call;
                shown = converter.to_version(call, &call.resource, &shown).await?.into_owned();
            }
            _ => {}
        }

        match &self.lens {
            Some(lens) => lens.write_back(shown, object),
            None => Ok(shown),
        }
    }

    /// Whether the object of the request is one of the resource, and not a body that is posted to one.
    pub fn shows_objects(&self) -> bool {
        match self.operation() {
            Operation::Create => self.subresource().is_empty(),
            Operation::Update => self.lens.as_ref().is_none_or(Lens::is_whole),
            Operation::Delete => true,
            Operation::Connect => false,
        }
    }

    /// Group, version and kind of the request's object as `matched_resource` shows it.
    fn kind(&self, matched_resource: &Resource) -> Value {
        let other =
            matched_resource.subresources.others.iter().find(|other| other.name == self.subresource());
        let (group, version, kind) = match (self.subresource(), other) {
            ("scale", _) => ("autoscaling", "v1", "Scale"),
            (_, Some(other)) => (&*other.group, &*other.version, &*other.kind),
            _ => (&*matched_resource.group, &*matched_resource.version, &*matched_resource.kind),
        };
        json!({"group": group, "version": version, "kind": kind})
    }

    /// The `AdmissionRequest` as far as it does not depend on the webhook: all but the objects and its uid.
    pub fn request(&self, matched_resource: &Resource) -> Map<String, Value> {
        let resource =
            |of: &Resource| json!({"group": of.group, "version": of.version, "resource": of.plural});
        let mut request = Map::new();
        let mut set = |field: &str, value: Value| {
            request.insert(field.to_owned(), value);
        };

        set("kind", self.kind(matched_resource));
        set("resource", resource(matched_resource));
        set("requestKind", self.kind(self.resource()));
        set("requestResource", resource(self.resource()));

        for (field, text) in [
            ("subResource", self.subresource()),
            ("requestSubResource", self.subresource()),
            ("name", self.name()),
            ("namespace", self.namespace()),
        ] {
            if !text.is_empty() {
                set(field, text.into());
            }
        }

        set("operation", self.operation().as_str().into());
        set("userInfo", user_value(&self.admission.call.user));
        set("dryRun", self.is_dry_run().into());
        set("options", self.options());
        request
    }

    fn options(&self) -> Value {
        let mut options = self.admission.options.clone();
        match self.operation() {
            Operation::Create | Operation::Update => return options,
            Operation::Connect => return Value::Null,
            Operation::Delete => {}
        }

        if !options.is_object() {
            options = json!({});
        }
        // Clients may omit the kind of their options.
        options["kind"] = "DeleteOptions".into();
        options["apiVersion"] = "meta.k8s.io/v1".into();
        options
    }
}
