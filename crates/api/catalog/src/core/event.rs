//! Events. They are stored as core `v1`; `events.k8s.io` is a view of them.

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::resource::{Cell, Column, SelectableField, ViewOf};
use jiff::Timestamp;
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::entry::{column, columns_reading, computed, selectable as plain, wide_column};
use crate::fill::{get, remove, set, text};
use crate::print::{integer_or_zero, since};

pub(crate) fn table() -> Vec<Column> {
    let mut all = columns_reading(
        &[
            "count",
            "eventTime",
            "firstTimestamp",
            "involvedObject.fieldPath",
            "involvedObject.kind",
            "involvedObject.name",
            "lastTimestamp",
            "message",
            "reportingComponent",
            "reportingInstance",
            "series",
            "source",
        ],
        &[
            column("Last Seen", "string", computed(last_seen_cell)),
            column("Type", "string", Cell::Path(".type".into())),
            column("Reason", "string", Cell::Path(".reason".into())),
            column("Object", "string", computed(object_cell)),
            wide_column(
                "Subobject",
                "string",
                computed(|event, _| Value::from(text(&event["involvedObject"], "fieldPath"))),
            ),
            wide_column("Source", "string", computed(source_cell)),
            column("Message", "string", computed(|event, _| Value::from(text(event, "message").trim()))),
            wide_column("First Seen", "string", computed(first_seen_cell)),
            wide_column("Count", "string", computed(count_cell)),
        ],
    );

    // The name column comes last.
    let mut name = all.remove(0);
    name.priority = 1;
    all.push(name);
    all
}

fn time_or_event_time<'a>(event: &'a Value, field: &str) -> &'a Value {
    match get(event, field) {
        Some(time) => time,
        None => &event["eventTime"],
    }
}

fn first_seen_cell(event: &Value, now: Timestamp) -> Value {
    Value::from(since(time_or_event_time(event, "firstTimestamp"), now))
}

fn last_seen_cell(event: &Value, now: Timestamp) -> Value {
    let time = get(&event["series"], "lastObservedTime")
        .or_else(|| get(event, "lastTimestamp"))
        .unwrap_or_else(|| time_or_event_time(event, "firstTimestamp"));
    Value::from(since(time, now))
}

fn count_cell(event: &Value, _: Timestamp) -> Value {
    match (get(&event["series"], "count"), integer_or_zero(&event["count"])) {
        (Some(count), _) => count.clone(),
        (None, 0) => Value::from(1),
        (None, count) => Value::from(count),
    }
}

fn object_cell(event: &Value, _: Timestamp) -> Value {
    let involved = &event["involvedObject"];
    match text(involved, "name") {
        "" => Value::from(text(involved, "kind").to_lowercase()),
        name => Value::from(format!("{}/{name}", text(involved, "kind").to_lowercase())),
    }
}

fn source_cell(event: &Value, _: Timestamp) -> Value {
    let component = match text(&event["source"], "component") {
        "" => text(event, "reportingComponent"),
        component => component,
    };
    let instance = match text(&event["source"], "host") {
        "" => text(event, "reportingInstance"),
        host => host,
    };
    if instance.is_empty() { Value::from(component) } else { Value::from(format!("{component}, {instance}")) }
}

pub(crate) fn selectable() -> Vec<SelectableField> {
    let mut fields = plain(&[
        "involvedObject.kind",
        "involvedObject.namespace",
        "involvedObject.name",
        "involvedObject.uid",
        "involvedObject.apiVersion",
        "involvedObject.resourceVersion",
        "involvedObject.fieldPath",
        "reason",
        "reportingComponent",
        "type",
    ]);

    let source = SelectableField {
        field: "source".into(),
        pointers: vec!["/source/component".into(), "/reportingComponent".into()],
        absent: "".into(),
    };
    fields.push(source);
    fields
}

/// Adds the field names of `events.k8s.io`. They point into the `v1` form, because selectors run on stored objects.
pub(crate) fn view_selectable() -> Vec<SelectableField> {
    let mut fields = selectable();
    for (field, pointer) in VIEW_FIELDS {
        fields.push(SelectableField {
            field: field.into(),
            pointers: vec![pointer.into()],
            absent: "".into(),
        });
    }
    fields
}

const VIEW_FIELDS: [(&str, &str); 8] = [
    ("regarding.kind", "/involvedObject/kind"),
    ("regarding.namespace", "/involvedObject/namespace"),
    ("regarding.name", "/involvedObject/name"),
    ("regarding.uid", "/involvedObject/uid"),
    ("regarding.apiVersion", "/involvedObject/apiVersion"),
    ("regarding.resourceVersion", "/involvedObject/resourceVersion"),
    ("regarding.fieldPath", "/involvedObject/fieldPath"),
    ("reportingController", "/reportingComponent"),
];

/// Events with `eventTime` must be complete; older ones need only a matching namespace. Upstream requires a type only
/// in `events.k8s.io`.
/// Follows upstream's `legacyValidateEvent`.
pub(crate) fn validate(event: &Value, errors: &mut Errors) {
    let root = At::root(event);
    let metadata = root.get("metadata");
    let involved = root.get("involvedObject");
    let namespace = metadata.get("namespace").text();
    let involved_namespace = involved.get("namespace");
    let has_event_time = root.get("eventTime").is_set();

    // Events of cluster-scoped objects are in `default`.
    let namespace_matches = match involved_namespace.text() {
        "" => matches!(namespace, "default" | "") || has_event_time && namespace == "kube-system",
        other => has_event_time || other == namespace,
    };
    if !namespace_matches {
        involved_namespace.invalid_text(errors, "does not match event.namespace");
    }

    if !has_event_time {
        return;
    }
    for (field, max) in [("reportingInstance", 128), ("action", 128), ("reason", 128), ("message", 1024)] {
        let at = root.get(field);
        if field != "message" {
            at.must_be_set(errors);
        }
        if at.text().len() > max {
            at.invalid_as(errors, "", format!("can have at most {max} characters"));
        }
    }
}

/// Errors name the field as the version of the request does.
fn validate_reporting_controller(event: &Value, name: &str, errors: &mut Errors) {
    let controller = At::named(name, &event["reportingComponent"]);
    if get(event, "eventTime").is_some() {
        controller.must_be_set(errors);
        controller.all_invalid(errors, names::is_qualified_name(controller.text()));
    }
}

pub(crate) fn validate_create(event: &Value, errors: &mut Errors) {
    validate_reporting_controller(event, "reportingComponent", errors);
}

/// Through `v1`, every field may change.
pub(crate) fn validate_update(new: &Value, _: &Value, errors: &mut Errors) {
    validate_create(new, errors);
}

/// `events.k8s.io` is stricter than `v1`. The event is in its stored form, as upstream's errors name its fields.
pub(crate) fn validate_view_create(event: &Value, errors: &mut Errors) {
    validate_reporting_controller(event, "reportingController", errors);

    let root = At::root(event);
    let metadata = root.get("metadata");
    check::name(&metadata.get("generateName"), |prefix| names::dns_subdomain_name(prefix, true), errors);
    check::name(&metadata.get("name"), names::is_dns1123_subdomain, errors);

    validate_series(&root.get("series"), errors);
    root.get("eventTime").must_be_set(errors);
    let kind = root.get("type");
    if !matches!(kind.text(), "Normal" | "Warning") {
        kind.invalid_as(errors, "", format!("has invalid value: {}", kind.text()));
    }

    for field in ["firstTimestamp", "lastTimestamp", "count", "source"] {
        if !root.get(field).is_empty() {
            root.get(field).invalid_as(errors, "", "needs to be unset");
        }
    }
}

fn validate_series(series: &At, errors: &mut Errors) {
    if series.is_set() {
        if series.get("count").int() < Some(2) {
            series.get("count").invalid_as(errors, "", "should be at least 2");
        }
        series.get("lastObservedTime").must_be_set(errors);
    }
}

/// Through `events.k8s.io`, only the series and the metadata may change.
pub(crate) fn validate_view_update(new: &Value, old: &Value, errors: &mut Errors) {
    validate_reporting_controller(new, "reportingController", errors);

    let new = At::root(new);
    let old = At::root(old);
    if new.get("series").value() != old.get("series").value() {
        validate_series(&new.get("series"), errors);
    }

    for field in ["involvedObject", "source", "firstTimestamp", "lastTimestamp", "eventTime", "related"] {
        check::immutable(&new.get(field), &old.get(field), errors);
    }
    for field in ["reason", "message", "type", "action", "reportingComponent", "reportingInstance"] {
        if new.get(field).text() != old.get(field).text() {
            let name = if field == "reportingComponent" { "reportingController" } else { field };
            new.get(name).invalid_as(errors, new.get(field).text(), check::IMMUTABLE);
        }
    }

    let count = new.get("count").int().unwrap_or(0);
    if count != old.get("count").int().unwrap_or(0) {
        new.get("count").invalid_as(errors, count, check::IMMUTABLE);
    }
}

/// Each renamed field, in `events.k8s.io` and in core `v1`.
const RENAMED_FIELDS: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

/// `events.k8s.io` events are core's with other field names.
pub(crate) const VIEW: ViewOf = ViewOf {
    group: "",
    version: "v1",
    plural: "events",
    to_stored: |event| {
        rename_fields(event, RENAMED_FIELDS.into_iter());
        set(event, "apiVersion", "v1");
    },
    from_stored: |event| {
        rename_fields(event, RENAMED_FIELDS.into_iter().map(|(view, stored)| (stored, view)));
        // These have `omitempty` in this version only.
        for field in ["reportingController", "reportingInstance"] {
            if text(event, field).is_empty() {
                remove(event, field);
            }
        }
        set(event, "apiVersion", "events.k8s.io/v1");
    },
};

fn rename_fields(object: &mut Value, names: impl Iterator<Item = (&'static str, &'static str)>) {
    for (from, to) in names {
        if let Some(value) = remove(object, from) {
            set(object, to, value);
        }
    }
}
