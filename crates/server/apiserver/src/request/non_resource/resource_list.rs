//! Sends an `APIResourceList` with its keys in the order of Go's structs. Scripts look for what follows a resource's name.

use api_machinery::negotiate::{Media, Offer};
use api_machinery::status::ApiError;
use http::Response;
use serde_json::Value;
use small_code::StableSort;

use crate::call::Call;
use crate::call::negotiate::Accept;
use crate::response::encode;
use crate::types::Body;

/// The keys of the list and of its resources. Others come last.
const KEY_ORDER: [&str; 11] = [
    "name",
    "singularName",
    "namespaced",
    "group",
    "version",
    "kind",
    "apiVersion",
    "groupVersion",
    "verbs",
    "shortNames",
    "categories",
];

/// The list, or a 404.
pub fn respond(call: &Call, list: Option<&Value>) -> Result<Response<Body>, ApiError> {
    let list = list.ok_or_else(ApiError::no_such_path)?;
    let accept = Accept::negotiate(&call.headers, &call.target, Offer::default())?;

    match accept.format {
        Media::Json => Ok(encode::bytes_response(to_ordered_json(list).into(), accept)),
        _ => encode::value_response(list, accept),
    }
}

fn to_ordered_json(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(to_ordered_json)).join(",")),
        Value::Object(fields) => {
            let mut fields = Vec::from_iter(fields);
            fields.stable_sort_by_key(|(key, _)| {
                KEY_ORDER.iter().position(|known| known == key).unwrap_or(usize::MAX)
            });

            let members = fields.iter().map(|(key, value)| format!("\"{key}\":{}", to_ordered_json(value)));
            format!("{{{}}}", Vec::from_iter(members).join(","))
        }
        scalar => scalar.to_string(),
    }
}
