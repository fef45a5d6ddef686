//! Events. They are stored as core `v1`; `events.k8s.io` is a view of them.

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::resource::{Cell, Column, Selectable, ViewOf};
use jiff::Timestamp;
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::entry::{columns, computed, selectable as plain};
use crate::fill::{get, remove, set, text};
use crate::print::{number, since};

pub(crate) fn table() -> Vec<Column> {
    let mut all = columns(&[
        ("Last Seen", "string", 0, computed(last_seen)),
        ("Type", "string", 0, Cell::Path(".type".into())),
        ("Reason", "string", 0, Cell::Path(".reason".into())),
        ("Object", "string", 0, computed(object)),
        (
            "Subobject",
            "string",
            1,
            computed(|event, _| Value::from(text(&event["involvedObject"], "fieldPath"))),
        ),
        ("Source", "string", 1, computed(source)),
        ("Message", "string", 0, computed(|event, _| Value::from(text(event, "message").trim()))),
        ("First Seen", "string", 1, computed(first_seen)),
        ("Count", "string", 1, computed(count)),
    ]);
    // The name column comes last.
    let mut name = all.remove(0);
    name.priority = 1;
    all.push(name);
    all
}

fn moment<'a>(event: &'a Value, field: &str) -> &'a Value {
    match get(event, field) {
        Some(time) => time,
        None => &event["eventTime"],
    }
}

fn first_seen(event: &Value, now: Timestamp) -> Value {
    Value::from(since(moment(event, "firstTimestamp"), now))
}

fn last_seen(event: &Value, now: Timestamp) -> Value {
    let series = &event["series"]["lastObservedTime"];
    let time = match (get(event, "lastTimestamp"), series.is_null()) {
        (_, false) => series,
        (Some(last), _) => last,
        (None, _) => moment(event, "firstTimestamp"),
    };
    Value::from(since(time, now))
}

fn count(event: &Value, _: Timestamp) -> Value {
    match (get(&event["series"], "count"), number(&event["count"])) {
        (Some(count), _) => count.clone(),
        (None, 0) => Value::from(1),
        (None, count) => Value::from(count),
    }
}

fn object(event: &Value, _: Timestamp) -> Value {
    let about = &event["involvedObject"];
    match text(about, "name") {
        "" => Value::from(text(about, "kind").to_lowercase()),
        name => Value::from(format!("{}/{name}", text(about, "kind").to_lowercase())),
    }
}

fn source(event: &Value, _: Timestamp) -> Value {
    let component = match text(&event["source"], "component") {
        "" => text(event, "reportingComponent"),
        component => component,
    };
    match text(&event["source"], "host") {
        "" => Value::from(component),
        host => Value::from(format!("{component}, {host}")),
    }
}

pub(crate) fn selectable() -> Vec<Selectable> {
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
    let source = Selectable {
        field: "source".into(),
        pointers: vec!["/source/component".into(), "/reportingComponent".into()],
        absent: "".into(),
    };
    fields.push(source);
    fields
}

/// The same fields under the view's names, in the stored form's places: selectors run on what is stored.
pub(crate) fn view_selectable() -> Vec<Selectable> {
    let named = |(field, place): (&'static str, &'static str)| Selectable {
        field: field.into(),
        pointers: vec![place.into()],
        absent: "".into(),
    };
    let mut fields = selectable();
    fields.extend(VIEW_FIELDS.into_iter().map(named));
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
pub(crate) fn validate(event: &Value, e: &mut Errors) {
    let root = At::root(event);
    let metadata = root.get("metadata");
    let about = root.get("involvedObject");
    let namespace = metadata.get("namespace").text();
    let of = about.get("namespace");
    let timed = root.get("eventTime").is_set();
    // Events of cluster-scoped objects are in `default`.
    let fits = match of.text() {
        "" => matches!(namespace, "default" | "") || timed && namespace == "kube-system",
        home => timed || home == namespace,
    };
    if !fits {
        of.invalid_text(e, "does not match event.namespace");
    }
    if !timed {
        return;
    }
    for (field, most) in [("reportingInstance", 128), ("action", 128), ("reason", 128), ("message", 1024)] {
        let at = root.get(field);
        if field != "message" {
            at.must_be_set(e);
        }
        if at.text().len() > most {
            at.invalid_as(e, "", format!("can have at most {most} characters"));
        }
    }
}

/// Errors name the field as the version of the request does.
fn reporting_controller(event: &Value, name: &str, e: &mut Errors) {
    let controller = At::named(name, &event["reportingComponent"]);
    if get(event, "eventTime").is_some() {
        controller.must_be_set(e);
        controller.all_invalid(e, names::is_qualified_name(controller.text()));
    }
}

pub(crate) fn validate_create(event: &Value, e: &mut Errors) {
    reporting_controller(event, "reportingComponent", e);
}

/// Through `v1`, every field may change.
pub(crate) fn validate_update(new: &Value, _: &Value, e: &mut Errors) {
    validate_create(new, e);
}

/// `events.k8s.io` is stricter than `v1`. The event is in its stored form, as upstream's errors name its fields.
pub(crate) fn validate_view_create(event: &Value, e: &mut Errors) {
    reporting_controller(event, "reportingController", e);
    let root = At::root(event);
    let metadata = root.get("metadata");
    check::name(&metadata.get("generateName"), |prefix| names::dns_subdomain_name(prefix, true), e);
    check::name(&metadata.get("name"), names::is_dns1123_subdomain, e);
    series(&root.get("series"), e);
    root.get("eventTime").must_be_set(e);
    let kind = root.get("type");
    if !matches!(kind.text(), "Normal" | "Warning") {
        kind.invalid_as(e, "", format!("has invalid value: {}", kind.text()));
    }
    for field in ["firstTimestamp", "lastTimestamp", "count", "source"] {
        if !root.get(field).is_empty() {
            root.get(field).invalid_as(e, "", "needs to be unset");
        }
    }
}

fn series(series: &At, e: &mut Errors) {
    if series.is_set() {
        if series.get("count").int() < Some(2) {
            series.get("count").invalid_as(e, "", "should be at least 2");
        }
        series.get("lastObservedTime").must_be_set(e);
    }
}

/// Through `events.k8s.io`, only the series and the metadata may change.
pub(crate) fn validate_view_update(new: &Value, old: &Value, e: &mut Errors) {
    reporting_controller(new, "reportingController", e);
    let new = At::root(new);
    let old = At::root(old);
    if new.get("series").value() != old.get("series").value() {
        series(&new.get("series"), e);
    }
    for field in ["involvedObject", "source", "firstTimestamp", "lastTimestamp", "eventTime", "related"] {
        check::immutable(&new.get(field), &old.get(field), e);
    }
    for field in ["reason", "message", "type", "action", "reportingComponent", "reportingInstance"] {
        if new.get(field).text() != old.get(field).text() {
            let name = if field == "reportingComponent" { "reportingController" } else { field };
            new.get(name).invalid_as(e, new.get(field).text(), check::IMMUTABLE);
        }
    }
    let count = new.get("count").int().unwrap_or(0);
    if count != old.get("count").int().unwrap_or(0) {
        new.get("count").invalid_as(e, count, check::IMMUTABLE);
    }
}

/// Each renamed field, in `events.k8s.io` and in core `v1`.
const NAMES: [(&str, &str); 7] = [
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
        rename(event, NAMES.into_iter());
        set(event, "apiVersion", "v1");
    },
    from_stored: |event| {
        rename(event, NAMES.into_iter().map(|(view, stored)| (stored, view)));
        // These have `omitempty` in this version only.
        for field in ["reportingController", "reportingInstance"] {
            if text(event, field).is_empty() {
                remove(event, field);
            }
        }
        set(event, "apiVersion", "events.k8s.io/v1");
    },
};

fn rename(object: &mut Value, names: impl Iterator<Item = (&'static str, &'static str)>) {
    for (from, to) in names {
        if let Some(value) = remove(object, from) {
            set(object, to, value);
        }
    }
}
