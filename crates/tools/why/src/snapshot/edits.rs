//! When an object was last edited, according to its managed fields.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

/// The field of `metadata` that stands in for the managed fields in the items of lists.
const LAST_EDIT: &str = "lastEdit";

/// The time of the last write that was not to the status; null if that is not known.
pub fn last_edit(object: &Value) -> &Value {
    // An address is the only sign that a load balancer or an ingress controller has succeeded.
    let counts_status = matches!(object.str_field("kind"), "Service" | "Ingress");
    let writes = object.array_at("/metadata/managedFields").iter();
    let times =
        writes.filter(|write| counts_status || write["subresource"] != "status").map(|write| &write["time"]);
    // They are all in UTC, with whole seconds.
    times.max_by_key(|time| time.str_or_empty()).unwrap_or(&object["metadata"][LAST_EDIT])
}

/// Removes the managed fields, which are half of an object, and keeps what [`last_edit`] needs.
pub fn shorten(object: &mut Value) {
    let time = last_edit(object).clone();
    if let Some(Value::Object(metadata)) = object.get_mut("metadata")
        && metadata.remove("managedFields").is_some()
    {
        metadata.insert(LAST_EDIT.to_owned(), time);
    }
}
