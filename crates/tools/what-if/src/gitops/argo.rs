//! The tasks of a sync of Argo CD. See `getSyncTasks` and `Sync` in its gitops-engine.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::{Value, json};
use small_code::StableSort;
use why::text;

use super::application::{self, APPLICATIONS, Applications, OPTIONS, TRACKING_ID, has_option};
use super::{ARGO_HOOK, Operation, Phase, Sync, Task};
use crate::deploy::annotations::{ARGO, HELM, has_entry, is_hook};
use crate::deploy::health::Rules;
use crate::deploy::method::WriteMethod;
use crate::deploy::permission::first_of_its_kind;
use crate::finding::Subject;
use crate::objects::{CRDS, defines, find};
use crate::release;

/// `dropped` are the live objects that the commit no longer has.
pub fn plan(
    sync: &mut Sync,
    objects: Vec<Value>,
    dropped: Vec<Value>,
    live: &Objects,
    has_read: &dyn Fn(&str, &str) -> bool,
) {
    let existing =
        Vec::from_iter(objects.iter().map(|object| find(live, object, &sync.namespace).unwrap_or_default()));
    let applications = Applications::find(&existing, &dropped, live);
    sync.unknowns.extend(applications.unknowns());
    for unknowns in [ARGO.unknowns(&objects), ARGO.unknowns(&dropped), HELM.unknowns(&objects)] {
        sync.unknowns.extend(unknowns);
    }

    let main = applications.of(&Value::Null);
    let today = Vec::from_iter(existing.iter().chain(&dropped));
    // Without the CRDs, the copy does not try to list Applications.
    let may_list = has_read(CRDS, "") && has_read(APPLICATIONS, "");
    describe_unread_settings(sync, main, may_list, &objects, &today, live);
    if !has_option(main, "PrunePropagationPolicy=background") {
        sync.propagation = "Foreground";
    }

    add_prunes(sync, dropped, &applications);
    add_namespace(sync, main, live);
    let has_failure_hook = objects.iter().any(|object| has_entry(object, ARGO_HOOK, "SyncFail"));
    for (object, existing) in objects.into_iter().zip(&existing) {
        let application = applications.of(existing);
        if existing.is_null() {
            sync.unknowns.extend(application::project_doubt(application, &object, &sync.namespace, live));
        }
        add_object(sync, object, existing, application);
    }

    advance_containers(sync);
    sync.tasks.stable_sort_by_key(|task| task.wave);
    plan_waits(sync, has_failure_hook, live);
}

/// One Argo CD often deploys to many clusters. Only today's objects then tell about the Application and its project.
fn describe_unread_settings(
    sync: &mut Sync,
    application: &Value,
    may_list: bool,
    objects: &[Value],
    today: &[&Value],
    live: &Objects,
) {
    if meta::name(application).is_empty() {
        if !today.iter().copied().any(application::is_tracked) {
            sync.assumptions.push(
                "No Application has these objects, so the options and the project are the defaults.".into(),
            );
            return;
        }
        if !may_list {
            sync.unknowns.push("Argo CD's options are in an Application, and you may not list applications.argoproj.io or the CRDs.".into());
            return;
        }
        sync.assumptions.push(
            "The Application is in another cluster, and has only the options that its objects show.".into(),
        );
    }

    if application::project_of(application, live).is_none()
        && let Some(object) = first_of_its_kind(objects, today.iter().copied(), &sync.namespace, live)
    {
        sync.unknowns
            .push(text!("Argo CD's project could not be read, and may not permit {}.", Subject::of(object)));
    }
}

fn add_prunes(sync: &mut Sync, dropped: Vec<Value>, applications: &Applications) {
    // What was created last is deleted first.
    let waves = Vec::from_iter(BTreeSet::from_iter(dropped.iter().map(wave_of)));

    for object in dropped {
        let application = applications.of(&object);
        let has_own_setting = meta::annotation(&object, OPTIONS).is_some_and(|list| list.contains("Prune="));
        let is_set = |option| {
            if has_own_setting {
                has_entry(&object, OPTIONS, option)
            } else {
                has_option(application, option)
            }
        };
        if is_set("Prune=false") {
            continue;
        }
        if is_set("Prune=confirm") {
            sync.unknowns
                .push(text!("Argo CD waits until the pruning of {} is confirmed.", Subject::of(&object)));
        }

        let is_last =
            has_entry(&object, OPTIONS, "PruneLast=true") || has_option(application, "PruneLast=true");
        let own_wave = wave_of(&object);
        let later = waves.iter().filter(|wave| **wave > own_wave).count();
        let wave = if is_last { i64::MAX } else { waves[later] };
        sync.tasks.push(Task::new((Phase::Main, wave), Operation::Prune, object));
    }
}

fn add_namespace(sync: &mut Sync, application: &Value, live: &Objects) {
    let name = application.str_at("/spec/destination/namespace");
    if has_option(application, "CreateNamespace=true")
        && !name.is_empty()
        && !live.contains("namespaces", "", name)
    {
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        sync.tasks.push(Task::new((Phase::Before, i64::MIN), Operation::Apply, namespace));
    }
}

fn add_object(sync: &mut Sync, mut object: Value, existing: &Value, application: &Value) {
    // Argo CD adds it to each manifest, so it is no change.
    if let Some(id) = meta::annotation(existing, TRACKING_ID) {
        meta::set_annotation(&mut object, TRACKING_ID, id);
    }

    // These two options count on the live object too.
    let [is_replaced, is_forced] = ["Replace=true", "Force=true"]
        .map(|option| has_entry(&object, OPTIONS, option) || has_entry(existing, OPTIONS, option));
    let is_server_side = !has_entry(&object, OPTIONS, "ServerSideApply=false")
        && (has_entry(&object, OPTIONS, "ServerSideApply=true")
            || has_option(application, "ServerSideApply=true"));
    let method = if is_replaced || has_option(application, "Replace=true") {
        WriteMethod::Replace
    } else if is_server_side {
        WriteMethod::Forced
    } else {
        WriteMethod::ClientSide
    };

    let wave = wave_of(&object);
    if is_hook(&object) {
        for phase in phases_of(&object) {
            let task = Task::new((phase, wave), Operation::Hook, object.clone());
            sync.tasks.push(Task { method: method.clone(), ..task });
        }
        return;
    }

    let operation = match method {
        _ if !is_forced => Operation::Apply,
        // To delete one of these would delete all that it holds.
        WriteMethod::Replace if is_container(&object) => Operation::Apply,
        WriteMethod::Replace => Operation::Recreate,
        WriteMethod::ClientSide => Operation::Force,
        _ => {
            sync.unknowns
                .push(text!("Force with ServerSideApply is not simulated for {}.", Subject::of(&object)));
            Operation::Apply
        }
    };
    let is_skipped_if_unchanged = has_option(application, "ApplyOutOfSyncOnly=true");
    sync.tasks.push(Task {
        method,
        is_skipped_if_unchanged,
        ..Task::new((Phase::Main, wave), operation, object)
    });
}

/// Argo CD cannot tell an installation from an upgrade. Hooks of other types, such as Skip, do not run in a sync.
fn phases_of(hook: &Value) -> Vec<Phase> {
    let types: [(Phase, &str, &[&str]); 3] = [
        (Phase::Before, "PreSync", &["pre-install", "pre-upgrade"]),
        (Phase::Main, "Sync", &[]),
        (Phase::After, "PostSync", &["post-install", "post-upgrade"]),
    ];

    let mut phases = Vec::new();
    for (phase, own, of_helm) in types {
        let runs = if meta::annotation(hook, ARGO_HOOK).is_some() {
            has_entry(hook, ARGO_HOOK, own)
        } else {
            of_helm.iter().any(|event| has_entry(hook, release::HOOK, event))
        };
        if runs {
            phases.push(phase);
        }
    }
    phases
}

/// A Namespace or a CRD moves up to the first wave that needs it.
fn advance_containers(sync: &mut Sync) {
    let is_written = |task: &Task| task.operation != Operation::Prune;
    let mut waves = BTreeMap::new();
    for (index, container) in sync.tasks.iter().enumerate() {
        if !is_written(container) || !is_container(&container.object) {
            continue;
        }

        let holds = |object: &Value| match (meta::kind(&container.object), meta::namespace(object)) {
            ("Namespace", "") => meta::name(&container.object) == sync.namespace,
            ("Namespace", namespace) => meta::name(&container.object) == namespace,
            _ => defines(&container.object, object),
        };
        let users = sync.tasks.iter().filter(|task| is_written(task) && holds(&task.object));
        waves.insert(index, users.map(|task| task.wave).fold(container.wave, Ord::min));
    }

    for (index, wave) in waves {
        sync.tasks[index].wave = wave;
    }
}

/// The sync ends once its last wave is applied, unless that has a hook. In a sync of one step, only hooks are awaited.
fn plan_waits(sync: &mut Sync, has_failure_hook: bool, live: &Objects) {
    let Some(last) = sync.waves().last() else { return };
    let last_wave = last[0].wave;
    let has_several_steps = has_failure_hook || sync.tasks[0].wave != last_wave;
    let awaits_last_wave = has_several_steps && last.iter().any(|task| task.operation == Operation::Hook);
    let custom_checks = application::custom_health_checks(live);

    for task in &mut sync.tasks {
        task.is_awaited = match task.operation {
            Operation::Hook => true,
            Operation::Apply | Operation::Force | Operation::Recreate
                if has_entry(&task.object, OPTIONS, "SkipHealthCheck=true") =>
            {
                false
            }
            _ => task.wave != last_wave || awaits_last_wave,
        };
        if !task.is_awaited || task.operation == Operation::Prune {
            continue;
        }

        if application::has_custom_check(&custom_checks, &task.object) {
            task.is_awaited = task.operation == Operation::Hook;
            sync.unknowns.push(text!(
                "Argo CD waits for {} with a health check from argocd-cm, which is not simulated.",
                Subject::of(&task.object)
            ));
            continue;
        }

        let today = match task.operation {
            Operation::Hook | Operation::Recreate => Value::Null,
            _ => find(live, &task.object, &sync.namespace).unwrap_or_default(),
        };
        sync.unknowns.extend(Rules::Argo.doubt(&task.object, &today, live));
    }
}

fn is_container(object: &Value) -> bool {
    matches!(meta::kind(object), "Namespace" | "CustomResourceDefinition")
}

fn wave_of(object: &Value) -> i64 {
    let keys = ["argocd.argoproj.io/sync-wave", "helm.sh/hook-weight"];
    keys.iter().find_map(|key| meta::annotation(object, key)?.parse().ok()).unwrap_or(0)
}
