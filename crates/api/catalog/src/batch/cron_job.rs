//! CronJobs.

use api_machinery::cron::Schedule;
use api_machinery::field::Errors;
use api_machinery::resource::{Cell, Column};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{Fill, fill, get, object_at};
use crate::print::{NONE, container_names, images, or_none, selector, since};

/// Leaves room for the timestamp suffix of Job names.
const MAX_NAME_BYTES: usize = 52;

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &[
            "spec.jobTemplate.spec.selector",
            "spec.jobTemplate.spec.template.spec.containers.image",
            "spec.jobTemplate.spec.template.spec.containers.name",
            "spec.suspend",
            "spec.timeZone",
            "status",
        ],
        &[
            column("Schedule", "string", Cell::Path(".spec.schedule".into())),
            column(
                "Timezone",
                "string",
                computed(|job, _| or_none(crate::fill::text(&job["spec"], "timeZone"))),
            ),
            column("Suspend", "boolean", computed(suspended_cell)),
            column(
                "Active",
                "integer",
                computed(|job, _| Value::from(job["status"]["active"].as_array().map_or(0, Vec::len))),
            ),
            column("Last Schedule", "string", computed(last_schedule_cell)),
            column("Age", "string", Cell::Age),
            wide_column("Containers", "string", computed(|job, _| container_names(pod_spec_of(job)))),
            wide_column("Images", "string", computed(|job, _| images(pod_spec_of(job)))),
            wide_column(
                "Selector",
                "string",
                computed(|job, _| selector(&job["spec"]["jobTemplate"]["spec"]["selector"])),
            ),
        ],
    )
}

fn pod_spec_of(job: &Value) -> &Value {
    &job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
}

fn suspended_cell(job: &Value, _: Timestamp) -> Value {
    Value::from(if job["spec"]["suspend"] == true { "True" } else { "False" })
}

fn last_schedule_cell(job: &Value, now: Timestamp) -> Value {
    match get(&job["status"], "lastScheduleTime") {
        Some(time) => Value::from(since(time, now)),
        None => Value::from(NONE),
    }
}

pub(crate) fn default(job: &mut Value) {
    let Some(spec) = object_at(job, &["spec"]) else { return };
    fill(
        spec,
        &[
            ("concurrencyPolicy", Fill::Text("Allow")),
            ("suspend", Fill::Flag(false)),
            ("successfulJobsHistoryLimit", Fill::Int(3)),
            ("failedJobsHistoryLimit", Fill::Int(1)),
        ],
    );

    // The Job gets its defaults when it is created. Only the pod template is defaulted here.
    if let Some(template) = object_at(spec, &["jobTemplate", "spec", "template"]) {
        crate::core::pod::defaults::template(template);
    }
    if let Some(job) = object_at(spec, &["jobTemplate", "spec"]) {
        super::job_spec::default_failure_policy(job);
    }
    object_at(spec, &["jobTemplate", "metadata"]);
}

/// Follows upstream's `ValidateCronJobCreate`.
pub(crate) fn validate(job: &Value, errors: &mut Errors) {
    let root = At::root(job);
    let spec = root.get("spec");
    let metadata = root.get("metadata");
    if metadata.get("name").text().len() > MAX_NAME_BYTES {
        metadata.get("name").invalid(errors, "must be no more than 52 characters");
    }

    let schedule = spec.get("schedule");
    if schedule.must_be_set(errors) {
        validate_schedule(&schedule, errors);
    }

    check::not_negative(&spec.get("startingDeadlineSeconds"), errors);
    check::required_one_of(&spec.get("concurrencyPolicy"), &["Allow", "Forbid", "Replace"], errors);
    check::not_negative(&spec.get("successfulJobsHistoryLimit"), errors);
    check::not_negative(&spec.get("failedJobsHistoryLimit"), errors);

    let zone = spec.get("timeZone");
    if zone.is_set() {
        validate_time_zone(&zone, errors);
    }

    let template = spec.get("jobTemplate");
    let job = template.get("spec");
    super::job_spec::validate(&job, errors);
    if job.get("selector").is_set() {
        job.get("selector").invalid(errors, "`selector` will be auto-generated");
    }
    if job.get("manualSelector").flag() {
        job.get("manualSelector").not_supported_as(errors, true, &["nil", "false"]);
    }
}

/// The schedule must not name a time zone: that belongs in `timeZone`.
fn validate_schedule(at: &At, errors: &mut Errors) {
    let text = at.text();
    if text.contains("TZ") {
        return at.invalid(errors, "cannot use TZ or CRON_TZ in schedule, use timeZone field instead");
    }
    if let Err(problem) = Schedule::parse(text) {
        at.invalid(errors, problem);
    }
}

fn validate_time_zone(at: &At, errors: &mut Errors) {
    let name = at.text();
    if name.is_empty() {
        at.invalid(errors, "timeZone must be nil or non-empty string");
        return;
    }

    if name.eq_ignore_ascii_case("Local") {
        at.invalid(
            errors,
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones",
        );
    }

    // `Local` differs between hosts. The lookup ignores case; upstream's does not.
    if name != "Local" && !TimeZone::get(name).is_ok_and(|zone| zone.iana_name() == Some(name)) {
        at.invalid(errors, format!("unknown time zone {name}"));
    }
}
