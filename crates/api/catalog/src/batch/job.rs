//! Jobs.

use api_machinery::clock;
use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::resource::{Cell, Column};
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::at::At;
use crate::check;
use crate::core::pod;
use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{Fill, at_mut, each_mut, fill, get, has_condition, object_at, remove, set, set_if_absent};
use crate::print::{container_names, images, integer_or_zero, selector};

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &[
            "metadata.deletionTimestamp",
            "spec.completions",
            "spec.parallelism",
            "spec.selector",
            "spec.template.spec.containers.image",
            "spec.template.spec.containers.name",
            "status.completionTime",
            "status.conditions.status",
            "status.conditions.type",
            "status.startTime",
            "status.succeeded",
        ],
        &[
            column("Status", "string", computed(state_cell)),
            column("Completions", "string", computed(completions_cell)),
            column("Duration", "string", computed(duration_cell)),
            column("Age", "string", Cell::Age),
            wide_column(
                "Containers",
                "string",
                computed(|job, _| container_names(&job["spec"]["template"]["spec"])),
            ),
            wide_column("Images", "string", computed(|job, _| images(&job["spec"]["template"]["spec"]))),
            wide_column("Selector", "string", computed(|job, _| selector(&job["spec"]["selector"]))),
        ],
    )
}

fn state_cell(job: &Value, _: Timestamp) -> Value {
    if let Some(finished) = first_true_condition(job, &["Complete", "Failed"]) {
        return finished.into();
    }
    if meta::is_deleting(job) {
        return "Terminating".into();
    }
    first_true_condition(job, &["Suspended", "FailureTarget", "SuccessCriteriaMet"])
        .unwrap_or("Running")
        .into()
}

fn first_true_condition(job: &Value, types: &[&'static str]) -> Option<&'static str> {
    types.iter().copied().find(|kind| has_condition(job, kind))
}

fn completions_cell(job: &Value, _: Timestamp) -> Value {
    let done = integer_or_zero(&job["status"]["succeeded"]);
    let wanted = get(&job["spec"], "completions");
    let parallel = integer_or_zero(&job["spec"]["parallelism"]);
    Value::from(match wanted {
        Some(wanted) => format!("{done}/{}", integer_or_zero(wanted)),
        None if parallel > 1 => format!("{done}/1 of {parallel}"),
        None => format!("{done}/1"),
    })
}

fn duration_cell(job: &Value, now: Timestamp) -> Value {
    let time = |field: &str| job["status"][field].as_str().and_then(clock::parse);
    let Some(start) = time("startTime") else { return "".into() };
    let end = time("completionTime").unwrap_or(now);
    api_machinery::table::human_duration(end.as_second() - start.as_second()).into()
}

/// Follows upstream's `SetDefaults_Job`.
pub(crate) fn default(job: &mut Value) {
    if let Some(spec) = object_at(job, &["spec"]) {
        spec_defaults(spec);
    }

    let labels = job.pointer("/spec/template/metadata/labels").filter(|l| l.is_object()).cloned();
    if let Some(labels) = labels
        && meta::labels(job).is_none_or(|own| own.is_empty())
    {
        meta::metadata_mut(job).insert("labels".to_owned(), labels);
    }
}

pub(crate) fn spec_defaults(spec: &mut Value) {
    if let Some(template) = object_at(spec, &["template"]) {
        pod::defaults::template(template);
    }

    if get(spec, "completions").is_none() && get(spec, "parallelism").is_none() {
        set(spec, "completions", 1);
    }
    fill(
        spec,
        &[
            ("parallelism", Fill::Int(1)),
            ("completionMode", Fill::TextIfAbsent("NonIndexed")),
            ("suspend", Fill::Flag(false)),
            ("manualSelector", Fill::Flag(false)),
        ],
    );

    super::job_spec::default_failure_policy(spec);
    let per_index = get(spec, "backoffLimitPerIndex").is_some();
    set_if_absent(spec, "backoffLimit", if per_index { i64::from(i32::MAX) } else { 6 });
    let has_policy = get(spec, "podFailurePolicy").is_some();
    set_if_absent(spec, "podReplacementPolicy", if has_policy { "Failed" } else { "TerminatingOrFailed" });
}

/// Generates the selector and the pod labels from the Job's UID, as upstream's `generateSelector` does.
pub(crate) fn prepare_create(job: &mut Value) {
    set(job, "status", json!({}));

    let uid = meta::uid(job).to_owned();
    let name = meta::name(job).to_owned();
    if job["spec"]["manualSelector"] == true || uid.is_empty() {
        return;
    }

    let Some(spec) = object_at(job, &["spec"]) else { return };
    if let Some(labels) = object_at(spec, &["template", "metadata", "labels"]) {
        for (key, value) in generated_labels(&uid, &name) {
            set_if_absent(labels, key, value);
        }
    }
    if let Some(selected) = object_at(spec, &["selector", "matchLabels"]) {
        set_if_absent(selected, CONTROLLER_UID, uid);
    }
}

const CONTROLLER_UID: &str = "batch.kubernetes.io/controller-uid";
const JOB_NAME: &str = "batch.kubernetes.io/job-name";

fn generated_labels<'a>(uid: &'a str, name: &'a str) -> [(&'static str, &'a str); 4] {
    [("controller-uid", uid), ("job-name", name), (CONTROLLER_UID, uid), (JOB_NAME, name)]
}

/// Unless the selector is manual, it and the template's labels are the generated ones.
fn validate_generated_selector(job: &Value, has_prefixed_labels: bool, errors: &mut Errors) {
    let spec = At::named("spec", &job["spec"]);
    let selector = spec.get("selector");
    let template = spec.get("template");
    if spec.get("manualSelector").flag() || !selector.is_set() {
        return;
    }

    let metadata = template.get("metadata");
    let labels = metadata.get("labels");
    let mut expected = generated_labels(meta::uid(job), meta::name(job)).to_vec();
    expected.retain(|(key, _)| has_prefixed_labels || !key.contains('/'));
    for &(key, value) in &expected {
        match labels.key(key).value() {
            None => labels.key(key).required(errors, &format!("must be '{value}'")),
            Some(found) if found == value => {}
            Some(_) => {
                labels.key(key).invalid_as(errors, labels.value().cloned(), format!("must be '{value}'"))
            }
        }
    }

    let value_of = |key: &str| expected.iter().find(|(known, _)| *known == key).map(|(_, value)| *value);
    if LabelSelector::from_object(selector.value()).is_ok_and(|parsed| !parsed.matches_with(value_of)) {
        selector.invalid(errors, "`selector` not auto-generated");
    }
}

pub(crate) fn validate_create(job: &Value, errors: &mut Errors) {
    validate_generated_selector(job, true, errors);
}

/// A Job keeps the selector and labels that it was stored with. It needs the prefixed labels only if it had them.
fn validate_generated_selector_update(new: &Value, old: &Value, errors: &mut Errors) {
    let spec = &new["spec"];
    let old_spec = &old["spec"];
    let labels = &old_spec["template"]["metadata"]["labels"];
    if spec["selector"] != old_spec["selector"]
        || spec["template"]["metadata"]["labels"] != *labels
        || old_spec["manualSelector"] == true
    {
        let had_prefixed_labels = labels[CONTROLLER_UID].is_string() && labels[JOB_NAME].is_string();
        validate_generated_selector(new, had_prefixed_labels, errors);
    }
}

pub(crate) fn validate(job: &Value, errors: &mut Errors) {
    let root = At::root(job);
    let spec = root.get("spec");
    let selector = spec.get("selector");
    let template = spec.get("template");
    let metadata = template.get("metadata");
    let labels = metadata.get("labels");
    let parsed = LabelSelector::from_object(selector.value());
    let manual = spec.get("manualSelector").flag();
    super::job_spec::validate(&spec, errors);

    // Without a UID, the selector has not been generated yet.
    if selector.is_set() || manual || !meta::uid(job).is_empty() {
        if !selector.is_set() {
            selector.required(errors, "");
        }
        check::label_selector(&selector, errors);
        if !selector.is_set() || parsed.is_ok_and(|parsed| !parsed.matches(labels.object())) {
            labels.invalid(errors, "`selector` does not match template `labels`");
        }
    }

    // The hostname of an indexed pod ends with its index. Upstream's `ValidateJob` checks the longest one up front, since
    // the controller could not create that pod.
    if spec.get("completionMode").text() == "Indexed"
        && let Some(completions) = spec.get("completions").int()
        && completions > 0
    {
        let hostname = format!("{}-{}", meta::name(job), completions - 1);
        if !api_machinery::names::is_dns1123_label(&hostname).is_empty() {
            let detail = format!("will not able to create pod with invalid DNS label: {hostname}");
            root.get("metadata").get("name").invalid_text(errors, detail);
        }
    }
}

/// The immutable fields of the spec.
const IMMUTABLE_FIELDS: [&str; 6] =
    ["completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy", "selector"];

pub(crate) fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    validate_generated_selector_update(new, old, errors);

    let new = At::root(new);
    let old = At::root(old);
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    for field in IMMUTABLE_FIELDS {
        check::immutable(&spec.get(field), &old_spec.get(field), errors);
    }

    if spec.get("completionMode").text() != "Indexed" {
        check::immutable(&spec.get("completions"), &old_spec.get("completions"), errors);
    } else if let Some(completions) = spec.get("completions").int()
        && ![old_spec.get("completions").int(), spec.get("parallelism").int()].contains(&Some(completions))
    {
        spec.get("completions").invalid(errors, "can only be modified in tandem with spec.parallelism");
    }

    let template = spec.get("template");
    let old_template = old_spec.get("template");
    if old.value().is_some_and(is_suspended_without_pods) {
        // As in upstream's `validatePodResourceUpdatesOnly`, the template's metadata may change too.
        let pod = template.get("spec").value().map(without_mutable_fields);
        let old_pod = old_template.get("spec").value().map(without_mutable_fields);
        if !check::equivalent(pod.as_ref(), old_pod.as_ref()) {
            template.get("spec").invalid(errors, check::IMMUTABLE);
        }
    } else if !check::equivalent(template.value(), old_template.value()) {
        template.invalid(errors, check::IMMUTABLE);
    }
}

/// Whether a Job is suspended, and has either never started or stopped all its pods.
fn is_suspended_without_pods(job: &Value) -> bool {
    let status = &job["status"];
    let has_stopped = has_condition(job, "Suspended") && status["active"].as_i64().unwrap_or(0) == 0;
    job["spec"]["suspend"] == true && (status["startTime"].is_null() || has_stopped)
}

/// The scheduling directives and container resources of a Job may change while it is suspended without pods.
fn without_mutable_fields(pod_spec: &Value) -> Value {
    let mut spec = pod_spec.clone();
    if let Some(affinity) = at_mut(&mut spec, &["affinity"]) {
        remove(affinity, "nodeAffinity");
    }
    for field in ["nodeSelector", "tolerations", "schedulingGates"] {
        remove(&mut spec, field);
    }
    if spec["affinity"].as_object().is_some_and(|affinity| affinity.is_empty()) {
        remove(&mut spec, "affinity");
    }

    for list in ["containers", "initContainers"] {
        for container in each_mut(&mut spec, list) {
            set(container, "resources", Value::Null);
        }
    }
    spec
}
