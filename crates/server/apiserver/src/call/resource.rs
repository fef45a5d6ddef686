//! A request after authentication and routing, without its body.

use std::sync::Arc;

use api_machinery::negotiate::Media;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::unreadable::HEADER;
use http::{HeaderMap, Method, Uri, Version};
use serde_json::Value;
use tokio::time::Instant;

use super::negotiate::Accept;
use super::query::Query;
use crate::storage::crd::Crd;
use crate::storage::keys;
use crate::storage::watch::Selection;
use crate::types::{RequestInfo, Sender, UserInfo};

/// Everything about a request but its body.
#[derive(Clone, Debug)]
pub struct Call {
    pub info: RequestInfo,
    pub method: Method,
    pub version: Version,
    /// The path and the query, as they were sent.
    pub target: Uri,
    /// Path segments after the subresource.
    pub rest: Vec<String>,
    pub query: Query,
    pub headers: HeaderMap,
    pub user: UserInfo,
    pub sender: Sender,
    /// The deadline, unless the response streams.
    pub deadline: Instant,
}

/// A request for a resource.
#[derive(Clone, Debug)]
pub struct ResourceCall {
    pub call: Call,
    /// The catalog entry of the path.
    pub resource: Arc<Resource>,
    /// The entry that stores the objects: the same one, unless that is a view of another.
    pub stored: Arc<Resource>,
    /// The CRD of a custom resource, whose objects may need conversion.
    pub custom: Option<Arc<Crd>>,
    /// The deprecation warning of the requested version.
    pub deprecation: Option<String>,
    pub accept: Accept,
    /// The namespace of the object; empty for cluster scope and for all namespaces.
    pub namespace: String,
}

impl std::ops::Deref for ResourceCall {
    type Target = Call;

    fn deref(&self) -> &Call {
        &self.call
    }
}

impl ResourceCall {
    /// The group and plural name for error messages.
    pub fn group_and_plural(&self) -> (&str, &str) {
        (&self.resource.group, &self.resource.plural)
    }

    /// Used to derive another request about the same object.
    pub fn info_mut(&mut self) -> &mut RequestInfo {
        &mut self.call.info
    }

    /// The key of the object below its resource's prefix.
    pub fn key(&self) -> String {
        keys::key(&self.namespace, &self.info.name)
    }

    pub fn prefix(&self) -> String {
        keys::prefix(&self.stored)
    }

    pub fn store_key(&self) -> String {
        [self.prefix(), self.key()].concat()
    }

    pub fn for_object(&self, namespace: &str, name: &str) -> ResourceCall {
        let mut other = self.clone();
        other.namespace = namespace.to_owned();
        other.call.info.name = name.to_owned();
        other.call.info.namespace = namespace.to_owned();
        other
    }

    /// Whether objects are shown otherwise than they are stored.
    pub fn is_view(&self) -> bool {
        self.resource.view_of.is_some()
    }

    pub fn to_stored(&self, mut object: Value) -> Value {
        if let Some(view) = &self.resource.view_of {
            (view.to_stored)(&mut object);
        }
        object
    }

    /// A stored object as the path's version shows it.
    pub fn to_view(&self, mut object: Value) -> Value {
        if let Some(view) = &self.resource.view_of {
            (view.from_stored)(&mut object);
        }
        object
    }

    /// The resource of the watch cache, which has all selectable fields.
    pub fn cache_resource(&self) -> &Arc<Resource> {
        self.custom.as_ref().map_or(&self.stored, |custom| &custom.cached)
    }

    pub fn not_found(&self) -> ApiError {
        let (group, plural) = self.group_and_plural();
        ApiError::not_found(group, plural, &self.info.name)
    }

    /// Whether an error says that the requested object is missing, and not another one such as its namespace.
    pub fn is_not_found(&self, error: &ApiError) -> bool {
        error.code() == 404 && error.details() == self.not_found().details()
    }

    /// The objects that a list, watch or collection delete selects.
    pub fn selection(&self) -> Result<Selection, ApiError> {
        let RequestInfo { name, label_selector, field_selector, .. } = &self.info;
        let mut selection =
            Selection::parse(&self.resource, &self.namespace, label_selector, field_selector)?;

        // The request may have been authorized for this name only.
        if !name.is_empty() {
            selection.restrict_to_name(name)?;
        }

        // Fields are those of the requested version, which need not be the stored one.
        Ok(match self.custom {
            Some(_) => selection.deferring_fields(),
            None => selection.stored_as(&self.resource, &self.stored),
        })
    }

    pub fn accepts_placeholders(&self) -> bool {
        self.headers.contains_key(HEADER) && self.accept.format == Media::Json
    }
}
