//! Controllers whose writes are refused, as by an admission webhook or a quota. One refusal holds up as little as possible.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use simulation::interception::Interception;

use crate::world::{
    APPS, BATCH, CORE, World, controlled_by, cron_job, deleted_owner, job, pod, simulated, workload,
};

fn with_short_pods(mut job_spec: Value) -> Value {
    job_spec["template"]["metadata"]["annotations"] = json!({"simulation/ends-after": "5s"});
    job_spec
}

fn pod_on(node: &str, name: &str) -> Value {
    let mut pod = pod(name, json!({}));
    pod["spec"]["nodeName"] = node.into();
    pod
}

#[test]
fn an_orphan_that_cannot_be_adopted_is_not_duplicated() {
    for code in [403, 409, 422] {
        simulated(async {
            let mut world = World::start().await;
            for name in ["a", "b"] {
                world.create(&format!("{CORE}/pods"), pod(name, json!({"labels": {"set": "web"}}))).await;
            }
            world.fail("PATCH", "/pods/a", code);
            world.create(&format!("{APPS}/replicasets"), workload("web", json!({"replicas": 2}))).await;
            assert_eq!(world.names("pods"), ["a", "b"], "{code}");
            assert_eq!(world.get("pods", "b")["metadata"]["ownerReferences"][0]["name"], "web", "{code}");
            world.stop_intercepting();
            world.pass(30).await;
            assert_eq!(world.get("pods", "a")["metadata"]["ownerReferences"][0]["name"], "web", "{code}");
        });
    }
}

#[test]
fn a_job_goes_on_while_a_finalizer_cannot_be_removed() {
    simulated(async {
        let mut world = World::start().await;
        world.intercept(|call| {
            call.body.contains("$deleteFromPrimitiveList").then_some(Interception::Fail(403))
        });
        world.create(&format!("{BATCH}/jobs"), job("work", with_short_pods(json!({"completions": 3})))).await;
        world.pass(60).await;
        assert_eq!(world.list("pods").len(), 3);
        world.stop_intercepting();
        world.pass(65).await;
        assert!(world.is("batch/jobs", "work", "Complete"));
        assert_eq!(world.get("batch/jobs", "work")["status"]["succeeded"], 3);
    });
}

#[test]
fn a_job_without_pods_meets_its_deadline_on_time() {
    simulated(async {
        let mut world = World::start().await;
        world.fail("POST", "/pods", 403);
        world.create(&format!("{BATCH}/jobs"), job("work", json!({"activeDeadlineSeconds": 170}))).await;
        world.pass(155).await;
        assert!(!world.is("batch/jobs", "work", "Failed"));
        world.pass(12).await;
        assert!(world.is("batch/jobs", "work", "Failed"));
    });
}

#[test]
fn a_pod_becomes_available_on_time_while_another_is_refused() {
    for kind in ["replicasets", "statefulsets", "daemonsets"] {
        simulated(async {
            let mut world = World::start().await;
            let spec = json!({"minReadySeconds": 200, "podManagementPolicy": "Parallel"});
            world.create(&format!("{APPS}/{kind}"), workload("web", spec)).await;
            world.fail("POST", "/pods", 403);
            world.add_node(2);
            world.patch(&format!("{APPS}/{kind}/web"), json!({"spec": {"replicas": 2}})).await;
            world.pass(205).await;
            assert!(world.has_event("FailedCreate"), "{kind}");
            let field = if kind == "daemonsets" { "numberAvailable" } else { "availableReplicas" };
            assert_eq!(world.get(&format!("apps/{kind}"), "web")["status"][field], 1, "{kind}");
        });
    }
}

#[test]
fn a_refused_pod_of_a_parallel_stateful_set_holds_up_only_later_batches() {
    simulated(async {
        let mut world = World::start().await;
        world.intercept(|call| {
            let is_second_pod = call.path.ends_with("/pods") && call.body.contains("db-1");
            is_second_pod.then_some(Interception::Fail(403))
        });
        let spec = json!({"replicas": 4, "podManagementPolicy": "Parallel"});
        world.create(&format!("{APPS}/statefulsets"), workload("db", spec)).await;
        assert_eq!(world.names("pods"), ["db-0", "db-2"]);
    });
}

#[test]
fn controllers_resume_soon_after_a_long_refusal() {
    simulated(async {
        let mut world = World::start().await;
        world.intercept(|call| {
            let refused = ["/pods", "/pods/lost", "/finalize", "/persistentvolumes/disk/status", "/nodes/n1"];
            let is_refused = call.method != "GET" && refused.iter().any(|end| call.path.ends_with(end));
            is_refused.then_some(Interception::Fail(500))
        });
        world.create(&format!("{BATCH}/jobs"), job("work", json!({}))).await;
        world.create(&format!("{CORE}/pods"), pod_on("missing", "lost")).await;
        world.create("/api/v1/namespaces", json!({"metadata": {"name": "team"}})).await;
        world.delete("/api/v1/namespaces/team", "Background").await;
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/d"}});
        world.create("/api/v1/persistentvolumes", json!({"metadata": {"name": "disk"}, "spec": spec})).await;
        world.patch("/api/v1/nodes/n1", json!({"spec": {"unschedulable": true}})).await;
        let done = |world: &World| {
            [
                world.get("batch/jobs", "work")["status"]["active"] == 1,
                !world.has("pods", "lost"),
                !world.has("namespaces", "team"),
                world.get("persistentvolumes", "disk")["status"]["phase"] == "Available",
                world.get("nodes", "n1")["spec"]["taints"].is_array(),
            ]
        };
        world.pass(700).await;
        assert_eq!(done(&world), [false; 5]);
        world.stop_intercepting();
        world.pass(65).await;
        assert_eq!(done(&world), [true; 5]);
    });
}

#[test]
fn a_cron_job_runs_although_its_history_cannot_be_pruned() {
    simulated(async {
        let mut world = World::start().await;
        world.intercept(|call| (call.method == "DELETE").then_some(Interception::Fail(403)));
        let spec =
            json!({"successfulJobsHistoryLimit": 0, "jobTemplate": {"spec": with_short_pods(json!({}))}});
        world.create(&format!("{BATCH}/cronjobs"), cron_job(spec)).await;
        world.pass(250).await;
        assert_eq!(world.names("batch/jobs"), ["tick-29453762", "tick-29453764"]);
        assert_eq!(world.get("batch/cronjobs", "tick")["status"]["lastScheduleTime"], "2026-01-01T00:04:00Z");
    });
}

#[test]
fn a_cron_job_follows_its_jobs_although_the_next_is_refused() {
    simulated(async {
        let mut world = World::start().await;
        world.create(&format!("{BATCH}/cronjobs"), cron_job(json!({}))).await;
        world.pass(120).await;
        world.fail("POST", "/jobs", 403);
        world.pass(120).await;
        assert!(world.has_event("FailedCreate"));
        assert!(world.get("batch/cronjobs", "tick")["status"]["active"].is_array());
        world.delete(&format!("{BATCH}/jobs/tick-29453762"), "Background").await;
        assert_eq!(world.get("batch/cronjobs", "tick")["status"]["active"], Value::Null);
    });
}

#[test]
fn garbage_that_is_written_all_the_time_is_collected() {
    simulated(async {
        let mut world = World::start().await;
        world.intercept(|call| {
            let is_conditional = call.method == "DELETE" && call.body.contains("resourceVersion");
            is_conditional.then_some(Interception::Fail(409))
        });
        let metadata = json!({"name": "busy", "ownerReferences": deleted_owner()});
        world.create(&format!("{CORE}/configmaps"), json!({"metadata": metadata})).await;
        assert!(!world.has("configmaps", "busy"));
    });
}

#[test]
fn a_dependent_that_cannot_be_orphaned_holds_up_only_its_owner() {
    simulated(async {
        let mut world = World::start().await;
        let maps = format!("{CORE}/configmaps");
        world.create(&maps, json!({"metadata": {"name": "owner"}})).await;
        let owners = controlled_by("v1", "ConfigMap", &world.get("configmaps", "owner"));
        for name in ["a", "b"] {
            world.create(&maps, json!({"metadata": {"name": name, "ownerReferences": owners}})).await;
        }
        world.fail("PATCH", "/configmaps/a", 403);
        world.delete(&format!("{maps}/owner"), "Orphan").await;
        assert_eq!(world.get("configmaps", "b")["metadata"]["ownerReferences"], Value::Null);
        assert!(world.has("configmaps", "owner"));
        world.stop_intercepting();
        world.pass(30).await;
        assert!(!world.has("configmaps", "owner") && world.has("configmaps", "a"));
    });
}

#[test]
fn a_pod_that_cannot_be_marked_not_ready_keeps_no_other_ready() {
    simulated(async {
        let mut world = World::start().await;
        for name in ["a", "b"] {
            world.create(&format!("{CORE}/pods"), pod_on("n1", name)).await;
        }
        world.fail("PATCH", "/pods/a/status", 500);
        world.0.power_off("n1").expect("it runs");
        world.pass(60).await;
        assert!(world.is("pods", "a", "Ready") && !world.is("pods", "b", "Ready"));

        let is_first = AtomicBool::new(true);
        world.intercept(move |call| {
            let conflicts = call.path.ends_with("/pods/a/status") && is_first.swap(false, Ordering::Relaxed);
            conflicts.then_some(Interception::Fail(409))
        });
        world.pass(10).await;
        assert!(!world.is("pods", "a", "Ready"), "a conflict is retried");
    });
}

#[test]
fn a_pod_that_cannot_be_deleted_keeps_no_other_on_a_missing_node() {
    simulated(async {
        let mut world = World::start().await;
        world.fail("DELETE", "/pods/a", 403);
        for name in ["a", "b"] {
            world.create(&format!("{CORE}/pods"), pod_on("missing", name)).await;
        }
        world.pass(45).await;
        assert_eq!(world.names("pods"), ["a"]);
    });
}
