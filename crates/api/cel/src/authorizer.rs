//! The `authorizer` variables of admission expressions. The caller supplies the [`Authorizer`].

use crate::opaque::Opaque;
use crate::opaque::authorization::{AUTHORIZER, RESOURCE, Stage};
pub use crate::opaque::authorization::{Attributes, Authorizer, Decision};
use crate::types::Type;
use crate::value::Value;

/// The type of the variable `authorizer`.
pub fn authorizer_type() -> Type {
    Type::Opaque(AUTHORIZER)
}

/// The type of the variable `authorizer.requestResource`.
pub fn request_resource_type() -> Type {
    Type::Opaque(RESOURCE)
}

/// The value of the variable `authorizer`.
pub fn authorizer<'a>(authorizer: &'a dyn Authorizer) -> Value<'a> {
    Value::opaque(Opaque::Authorization(Stage::Authorizer(authorizer, Attributes::default())))
}

/// The value of the variable `authorizer.requestResource`: the resource of the request.
pub fn request_resource<'a>(authorizer: &'a dyn Authorizer, request: Attributes) -> Value<'a> {
    Value::opaque(Opaque::Authorization(Stage::Resource(authorizer, request)))
}
