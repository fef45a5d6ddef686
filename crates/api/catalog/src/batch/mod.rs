//! `batch/v1`: Jobs and CronJobs.

mod cron_job;
mod indexes;
mod job;
mod job_spec;
mod job_status;

use std::sync::Arc;

use api_machinery::resource::{Propagation, Resource, Rules, SelectableField};
use api_machinery::schema::Arena;
use serde_json::json;

use crate::entry::{GroupVersion, texts, with_status};
use crate::fill::set;

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let batch = GroupVersion { arena, group: "batch", version: "v1", package: "io.k8s.api.batch.v1" };
    vec![cron_job_resource(&batch), job_resource(&batch)]
}

fn cron_job_resource(batch: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["cj"]),
        categories: texts(&["all"]),
        subresources: with_status(),
        has_generation: true,
        columns: cron_job::table(),
        rules: Rules {
            default: cron_job::default,
            validate: cron_job::validate,
            prepare_create: |object| set(object, "status", json!({})),
            ..Rules::default()
        },
        ..batch.kind("CronJob", "cronjobs")
    }
}

fn job_resource(batch: &GroupVersion) -> Resource {
    Resource {
        categories: texts(&["all"]),
        subresources: with_status(),
        has_generation: true,
        columns: job::table(),
        // Upstream's `JobToSelectableFields` names the selector differently from the field.
        selectable: vec![SelectableField {
            field: "status.successful".into(),
            absent: "0".into(),
            ..SelectableField::plain("status.succeeded")
        }],
        rules: Rules {
            default: job::default,
            section: Some(&crate::core::pod::section::TEMPLATE),
            validate: job::validate,
            validate_create: job::validate_create,
            validate_update: job::validate_update,
            validate_status_update: job_status::validate,
            prepare_create: job::prepare_create,
            propagation: Propagation::Orphan,
            ..Rules::default()
        },
        ..batch.kind("Job", "jobs")
    }
}
