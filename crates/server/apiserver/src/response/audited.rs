//! Gives the audit record a response in the shape that the client gets, and as JSON whatever its encoding.

use api_machinery::clock::Clock;
use api_machinery::negotiate::Transform;
use api_machinery::status::ApiError;
use audit::{Level, MAX_OBJECT_BYTES, Record};
use http::StatusCode;
use serde_json::Value;

use super::table;
use crate::call::ResourceCall;
use crate::conversion::Converter;
use crate::registry::Page;
use crate::storage::watch::CachedObject;
use crate::types::telemetry;

/// Records the outcome before it is sent, since the client of a write may have disconnected.
pub fn record_outcome(call: &ResourceCall, code: StatusCode) {
    telemetry::audit(Level::Metadata, |record| {
        record.set_code(code.as_u16());
        if call.deprecation.is_some() {
            record.annotate("k8s.io/deprecated", "true".to_owned());
        }
    });
}

pub fn record_object(clock: &Clock, call: &ResourceCall, object: &CachedObject) {
    telemetry::audit(Level::RequestResponse, |record| {
        if call.accept.transform == Transform::Table {
            let head = table::without_items(clock, call, &Page::whole(Vec::new(), 0));
            let rows = table::item_renderer(clock, call);
            return record.set_response_list(&head, rows.field, &mut std::iter::once(rows.value(object)));
        }

        // The response fails for an unreadable object, and its error is recorded.
        let Ok(value) = table::decode_as_requested(call, object) else { return };
        record.set_response_object(match call.accept.transform {
            Transform::None => value,
            _ => table::metadata_of(call, &value),
        });
    });
}

pub fn record_value(value: &Value) {
    telemetry::audit(Level::Metadata, |record| {
        if value["kind"] == "Status" && value["apiVersion"] == "v1" {
            record.set_status(value);
        } else if record.wants(Level::RequestResponse) {
            record.set_response_object(value.clone());
        }
    });
}

pub async fn record_list(
    converter: &Converter,
    clock: &Clock,
    call: &ResourceCall,
    page: &Page,
) -> Result<(), ApiError> {
    // Decoding a long list would take long, only for the result to be dropped.
    if page.objects.iter().map(|object| object.size()).sum::<usize>() > MAX_OBJECT_BYTES {
        telemetry::audit(Level::RequestResponse, Record::mark_truncated);
        return Ok(());
    }

    let objects = converter.to_requested_version(call, page.objects.clone()).await?;
    telemetry::audit(Level::RequestResponse, |record| {
        let head = table::without_items(clock, call, page);
        let items = table::item_renderer(clock, call);

        // As upstream, the items of a built-in list do not repeat their type.
        let is_untyped = call.custom.is_none() && call.accept.transform == Transform::None;
        let mut values = objects.iter().map(|object| {
            let mut value = items.value(object);
            if is_untyped {
                table::remove_type(&mut value);
            }
            value
        });
        record.set_response_list(&head, items.field, &mut values);
    });
    Ok(())
}
