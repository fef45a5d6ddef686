//! Warnings about pods and the kinds that hold a pod template. An update repeats them only if it changes the spec.

use api_machinery::{meta, names};
use serde_json::Value;

use super::collector::{Warnings, visit};
use super::pod::{Holder, spec_and_metadata};
use super::storage;
use crate::at::At;
use crate::check;

pub(super) const JOB_ORPHANS_PODS: &str = "child pods are preserved by default when jobs are deleted; \
    set propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning";

fn spec_is_new(new: &Value, old: Option<&Value>) -> bool {
    old.is_none_or(|old| meta::generation(old) != meta::generation(new))
}

fn warn_about_name(object: &Value, used_in: &str, warnings: &mut Warnings) {
    let messages = names::is_dns1123_label(meta::name(object));
    if !messages.is_empty() {
        warnings.add(format_args!(
            "metadata.name: this is used in {used_in}, which can result in surprising behavior; a DNS label is recommended: [{}]",
            messages.join(" ")
        ));
    }
}

fn warn_about_controller_name(new: &Value, old: Option<&Value>, warnings: &mut Warnings) {
    if old.is_none() {
        warn_about_name(new, "Pod names and hostnames", warnings);
    }
}

fn warn_about_template(parent: &At, warnings: &mut Warnings) {
    spec_and_metadata(&parent.get("template"), Holder::Template, warnings);
}

pub(super) fn pod(new: &Value, old: Option<&Value>) -> Vec<String> {
    Warnings::collect(new, |root, warnings| {
        if old.is_none() {
            warn_about_name(new, "the Pod's hostname", warnings);
            spec_and_metadata(root, Holder::Pod, warnings);
        }
    })
}

pub(super) fn pod_template(new: &Value, old: Option<&Value>) -> Vec<String> {
    Warnings::collect(new, |root, warnings| {
        if spec_is_new(new, old) {
            warn_about_template(root, warnings);
        }
    })
}

pub(super) fn replica_set(new: &Value, old: Option<&Value>) -> Vec<String> {
    Warnings::collect(new, |root, warnings| {
        warn_about_controller_name(new, old, warnings);
        if spec_is_new(new, old) {
            warn_about_template(&root.get("spec"), warnings);
        }
    })
}

/// As upstream, an update warns about the template that it replaces.
pub(super) fn replication_controller(new: &Value, old: Option<&Value>) -> Vec<String> {
    Warnings::collect(old.unwrap_or(new), |root, warnings| {
        warn_about_controller_name(new, old, warnings);
        if spec_is_new(new, old) {
            warn_about_template(&root.get("spec"), warnings);
        }
    })
}

pub(super) fn daemon_set(new: &Value, old: Option<&Value>) -> Vec<String> {
    Warnings::collect(new, |root, warnings| {
        let template = new.pointer("/spec/template");
        if old.is_none_or(|old| !check::equal_ignoring_empty(template, old.pointer("/spec/template"))) {
            warn_about_template(&root.get("spec"), warnings);
        }
    })
}

pub(super) fn stateful_set(new: &Value, old: Option<&Value>) -> Vec<String> {
    Warnings::collect(new, |root, warnings| {
        let spec = root.get("spec");
        if spec_is_new(new, old) {
            warn_about_template(&spec, warnings);
        }

        // Upstream's paths leave out `spec` on create, and capitalize it on update.
        for pvc in spec.get("volumeClaimTemplates").items() {
            let resources = pvc.get("spec").get("resources").value();
            let parent = if old.is_some() { pvc.get("Spec") } else { pvc };
            storage::warn_about_pvc_resources(&parent.child_with_value("resources", resources), warnings);
        }

        let limit = spec.get("revisionHistoryLimit");
        if limit.int().is_some_and(i64::is_negative) {
            warnings.add_at(
                &limit,
                "a negative value retains all historical revisions; a value >= 0 is recommended",
            );
        }
    })
}

/// Follows upstream's `WarningsForJobSpec`.
fn warn_about_job_spec(spec: &At, warnings: &mut Warnings) {
    let exceeds = |field, limit| spec.get(field).int().is_some_and(|number| number > limit);
    if spec.get("completionMode").text() == "Indexed"
        && exceeds("completions", 100_000)
        && exceeds("parallelism", 10_000)
    {
        let text = "In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, \
            Kubernetes might not be able to track completedIndexes when a big number of indexes fail";
        warnings.add_at(spec, text);
    }

    warn_about_template(spec, warnings);
}

pub(super) fn job(new: &Value, old: Option<&Value>) -> Vec<String> {
    Warnings::collect(new, |root, warnings| {
        warn_about_controller_name(new, old, warnings);
        if spec_is_new(new, old) {
            warn_about_job_spec(&root.get("spec"), warnings);
        }
    })
}

pub(super) fn cron_job(new: &Value, old: Option<&Value>) -> Vec<String> {
    Warnings::collect(new, |root, warnings| {
        warn_about_controller_name(new, old, warnings);
        if spec_is_new(new, old) {
            visit(root, "spec.jobTemplate.spec", &mut |spec| warn_about_job_spec(spec, warnings));
        }

        if old.is_some() && root.get("spec").get("schedule").text().contains("TZ") {
            warnings.add(
                "cannot use TZ or CRON_TZ in spec.spec.schedule, use timeZone instead, \
                see https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details",
            );
        }
    })
}
