//! Workload controllers in situations that need UIDs, custom kinds or status writes, which scenarios cannot express.

use serde_json::{Value, json};

use crate::world::{
    APPS, BATCH, CORE, THINGS, TRACKING, World, controlled_by, cron_job, job, pod, simulated, template,
    unknown_controller, workload,
};

#[test]
fn a_budget_adds_up_the_scales_of_all_kinds_of_owners() {
    simulated(async {
        let mut world = World::start().await;
        let thing = world.add_thing(2).await;
        world.add_budget("web").await;
        for (name, replicas) in [("stable", 5), ("canary", 1)] {
            let mut set = workload(name, json!({"replicas": replicas}));
            set["metadata"]["ownerReferences"] = thing.clone();
            world.create(&format!("{APPS}/replicasets"), set).await;
        }
        assert_eq!(world.budget_status()["expectedPods"], 6, "ReplicaSets below a custom resource");

        let controller =
            json!({"metadata": {"name": "old"}, "spec": {"replicas": 3, "template": template("old")}});
        world.create(&format!("{CORE}/replicationcontrollers"), controller).await;
        assert_eq!(world.budget_status()["expectedPods"], 9, "and a ReplicationController");

        world.create(&format!("{CORE}/pods"), pod("direct", json!({"ownerReferences": thing}))).await;
        assert_eq!(world.budget_status()["expectedPods"], 11, "and the custom resource's own scale");
        let merge = Some("application/merge-patch+json");
        world.send("PATCH", &format!("{THINGS}/thing"), merge, &json!({"spec": {"replicas": 1}})).await;
        world.pass(30).await;
        assert_eq!(world.budget_status()["expectedPods"], 10);
        assert_eq!(world.budget_status()["disruptionsAllowed"], 1);

        world.create(&format!("{BATCH}/jobs"), job("work", json!({}))).await;
        let status = world.budget_status();
        assert_eq!(status["disruptionsAllowed"], 0);
        assert_eq!(status["conditions"][0]["message"], "jobs.batch does not implement the scale subresource");
    });
}

#[test]
fn a_pod_with_two_budgets_is_reported() {
    simulated(async {
        let mut world = World::start().await;
        world.add_budget("web").await;
        world.add_budget("other").await;
        world.create(&format!("{CORE}/pods"), pod("p", json!({}))).await;
        assert!(world.has_event("MultiplePodDisruptionBudgets"));
    });
}

#[test]
fn a_disruption_that_never_came_is_withdrawn() {
    simulated(async {
        let mut world = World::start().await;
        // No node takes it, so no kubelet writes its status.
        let mut unscheduled = pod("p", json!({}));
        unscheduled["spec"]["schedulerName"] = "none".into();
        world.create(&format!("{CORE}/pods"), unscheduled).await;
        let since = &world.get("pods", "p")["metadata"]["creationTimestamp"];
        let condition = json!({"type": "DisruptionTarget", "status": "True", "reason": "Test", "lastTransitionTime": since});
        world.patch(&format!("{CORE}/pods/p/status"), json!({"status": {"conditions": [condition]}})).await;
        world.pass(90).await;
        assert_eq!(world.get("pods", "p")["status"]["conditions"][0]["status"], "True");
        world.pass(20).await;
        assert_eq!(world.get("pods", "p")["status"]["conditions"][0]["status"], "False");
    });
}

#[test]
fn a_stateful_set_keeps_the_metadata_of_claim_templates_and_the_identity_of_pods() {
    simulated(async {
        let mut world = World::start().await;
        let mut owners = world.add_thing(1).await;
        owners[0]["controller"] = false.into();
        let claim = json!({
            "metadata": {"name": "data", "finalizers": ["test.example/keep"], "ownerReferences": owners},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        });
        let spec = json!({"volumeClaimTemplates": [claim], "podManagementPolicy": "Parallel"});
        world.create(&format!("{APPS}/statefulsets"), workload("db", spec)).await;
        let pvc = world.get("persistentvolumeclaims", "data-db-0");
        assert_eq!(pvc["metadata"]["ownerReferences"], owners);
        assert_eq!(pvc["metadata"]["finalizers"][0], "test.example/keep");

        let label = "statefulset.kubernetes.io/pod-name";
        world.patch(&format!("{CORE}/pods/db-0"), json!({"metadata": {"labels": {label: null}}})).await;
        assert_eq!(world.get("pods", "db-0")["metadata"]["labels"][label], "db-0");
    });
}

#[test]
fn an_orphaned_workload_is_taken_over_without_new_revisions_or_pods() {
    for kind in ["statefulsets", "daemonsets"] {
        simulated(async {
            let mut world = World::start().await;
            let mut set = workload("db", json!({}));
            // Keeps it terminating, and reconciled, after its dependents are orphaned.
            set["metadata"]["finalizers"] = json!(["test.example/hold"]);
            world.create(&format!("{APPS}/{kind}"), set.clone()).await;
            let pods = world.uids("pods");
            let revisions = world.uids("apps/controllerrevisions");
            let path = format!("{APPS}/{kind}/db");
            world.delete(&path, "Orphan").await;
            assert_eq!(world.uids("apps/controllerrevisions"), revisions, "{kind}");
            world.patch(&path, json!({"metadata": {"finalizers": null}})).await;
            world.create(&format!("{APPS}/{kind}"), set).await;
            assert_eq!(world.uids("apps/controllerrevisions"), revisions, "{kind}");
            assert_eq!(world.uids("pods"), pods, "{kind}");
        });
    }
}

#[test]
fn a_duplicate_or_deleted_revision_restarts_no_daemon() {
    simulated(async {
        let mut world = World::start().await;
        world.create(&format!("{APPS}/daemonsets"), workload("agent", json!({}))).await;
        let pods = world.uids("pods");
        let original = world.list("apps/controllerrevisions").remove(0);
        let labels = json!({"app": "web", "set": "agent", "controller-revision-hash": "copy"});
        let metadata = json!({"name": "copy", "labels": labels, "ownerReferences": original["metadata"]["ownerReferences"]});
        let copy = json!({"metadata": metadata, "data": original["data"], "revision": 2});
        world.create(&format!("{APPS}/controllerrevisions"), copy).await;
        assert_eq!(
            world.list("apps/controllerrevisions").len(),
            2,
            "its creator may still need the older one"
        );
        world.pass(60).await;
        assert_eq!(world.list("apps/controllerrevisions").len(), 1);
        assert_eq!(world.list("pods")[0]["metadata"]["labels"]["controller-revision-hash"], "copy");

        world.delete(&format!("{APPS}/controllerrevisions/copy"), "Background").await;
        assert_eq!(world.list("apps/controllerrevisions").len(), 1, "it is created again");
        assert_eq!(world.uids("pods"), pods);
    });
}

#[test]
fn a_pod_without_a_job_loses_the_tracking_finalizer() {
    simulated(async {
        let mut world = World::start().await;
        world.create(&format!("{CORE}/pods"), pod("copy", json!({"finalizers": [TRACKING]}))).await;
        assert_eq!(world.get("pods", "copy")["metadata"]["finalizers"], Value::Null);
    });
}

#[test]
fn finished_and_externally_managed_jobs_adopt_nothing() {
    for spec in [json!({"completions": 0}), json!({"managedBy": "test.example/other"})] {
        simulated(async {
            let mut world = World::start().await;
            let mut job = job("work", spec.clone());
            job["spec"]["manualSelector"] = true.into();
            job["spec"]["selector"] = json!({"matchLabels": {"app": "web"}});
            world.create(&format!("{BATCH}/jobs"), job).await;
            world.create(&format!("{CORE}/pods"), pod("p", json!({}))).await;
            assert_eq!(world.list("pods").len(), 1, "{spec}");
            assert_eq!(world.get("pods", "p")["metadata"]["ownerReferences"], Value::Null, "{spec}");
        });
    }
}

#[test]
fn a_changed_schedule_first_runs_at_its_next_time() {
    simulated(async {
        let mut world = World::start().await;
        let template = json!({"spec": job("tick", json!({}))["spec"]});
        let cron = json!({"metadata": {"name": "tick"}, "spec": {"schedule": "@every 24h", "jobTemplate": template}});
        world.create(&format!("{BATCH}/cronjobs"), cron).await;
        world.pass(300).await;
        world.patch(&format!("{BATCH}/cronjobs/tick"), json!({"spec": {"schedule": "@every 4m"}})).await;
        assert_eq!(world.list("batch/jobs").len(), 0);
        world.pass(180).await;
        assert_eq!(world.list("batch/jobs").len(), 1);
    });
}

#[test]
fn the_rollback_annotation_is_acted_on() {
    simulated(async {
        let mut world = World::start().await;
        let path = format!("{APPS}/deployments/web");
        world.create(&format!("{APPS}/deployments"), workload("web", json!({}))).await;
        world.patch(&path, json!({"spec": {"template": {"spec": {"hostname": "second"}}}})).await;
        world
            .patch(&path, json!({"metadata": {"annotations": {"deprecated.deployment.rollback.to": "1"}}}))
            .await;
        let deployment = world.get("apps/deployments", "web");
        assert_eq!(deployment["spec"]["template"]["spec"]["hostname"], Value::Null);
        assert_eq!(deployment["metadata"]["annotations"], json!({"deployment.kubernetes.io/revision": "3"}));
    });
}

#[test]
fn a_deployment_with_a_long_name_gets_pods() {
    simulated(async {
        let mut world = World::start().await;
        let mut deployment = workload("web", json!({}));
        deployment["metadata"]["name"] = "a".repeat(250).into();
        world.create(&format!("{APPS}/deployments"), deployment).await;
        assert_eq!(world.list("pods").len(), 1);
    });
}

#[test]
fn a_revision_of_an_earlier_owner_restarts_no_pod() {
    for kind in ["statefulsets", "daemonsets"] {
        simulated(async {
            let mut world = World::start().await;
            world.create(&format!("{APPS}/{kind}"), workload("db", json!({}))).await;
            let pods = world.uids("pods");
            world.delete(&format!("{APPS}/{kind}/db"), "Orphan").await;
            let revisions = world.names("apps/controllerrevisions");
            let path = format!("{APPS}/controllerrevisions/{}", revisions[0].as_str().expect("a name"));
            world.patch(&path, json!({"metadata": {"ownerReferences": unknown_controller("Earlier")}})).await;
            world.create(&format!("{APPS}/{kind}"), workload("db", json!({}))).await;
            assert_eq!(world.get(&format!("apps/{kind}"), "db")["status"]["observedGeneration"], 1, "{kind}");
            assert_eq!(world.names("apps/controllerrevisions"), revisions, "{kind}");
            assert_eq!(world.uids("pods"), pods, "{kind}");
        });
    }
}

#[test]
fn a_copy_of_a_pod_in_another_namespace_is_no_replica() {
    simulated(async {
        let mut world = World::start().await;
        world.create(&format!("{APPS}/replicasets"), workload("web", json!({}))).await;
        let controller = controlled_by("apps/v1", "ReplicaSet", &world.get("apps/replicasets", "web"));
        // The second owner keeps the garbage collector from deleting the copy.
        let mut other = unknown_controller("Other")[0].clone();
        other["controller"] = false.into();
        let mut copy = pod("web", json!({"ownerReferences": [controller[0], other]}));
        copy["metadata"]["name"] = "copy".into();
        world.create("/api/v1/namespaces/kube-public/pods", copy).await;
        world.patch(&format!("{APPS}/replicasets/web"), json!({"spec": {"replicas": 2}})).await;
        assert_eq!(world.list("pods").len(), 3, "two replicas and the copy");
    });
}

#[test]
fn a_job_of_another_group_keeps_the_tracking_finalizer_on_its_pods() {
    simulated(async {
        let mut world = World::start().await;
        let metadata = json!({"finalizers": [TRACKING], "ownerReferences": unknown_controller("Job")});
        world.create(&format!("{CORE}/pods"), pod("p", metadata)).await;
        assert_eq!(world.get("pods", "p")["metadata"]["finalizers"], json!([TRACKING]));
    });
}

#[test]
fn a_suspended_job_without_completions_is_complete() {
    simulated(async {
        let mut world = World::start().await;
        world.create(&format!("{BATCH}/jobs"), job("work", json!({"suspend": true, "completions": 0}))).await;
        assert!(world.is("batch/jobs", "work", "Complete"));
    });
}

#[test]
fn a_foreign_job_with_the_due_name_stands_in_for_the_run() {
    simulated(async {
        let mut world = World::start().await;
        world.create(&format!("{BATCH}/jobs"), job("tick-29453762", json!({}))).await;
        world.create(&format!("{BATCH}/cronjobs"), cron_job(json!({}))).await;
        world.pass(240).await;
        assert_eq!(world.names("batch/jobs"), ["tick-29453762", "tick-29453764"]);
        assert!(!world.has_event("FailedCreate"));
    });
}

#[test]
fn an_active_job_without_its_owner_reference_still_forbids_the_next() {
    simulated(async {
        let mut world = World::start().await;
        world.create(&format!("{BATCH}/cronjobs"), cron_job(json!({"concurrencyPolicy": "Forbid"}))).await;
        world.pass(120).await;
        world
            .patch(&format!("{BATCH}/jobs/tick-29453762"), json!({"metadata": {"ownerReferences": null}}))
            .await;
        world.pass(120).await;
        assert_eq!(world.names("batch/jobs"), ["tick-29453762"]);
        assert!(world.has_event("JobAlreadyActive"));
    });
}

#[test]
fn a_replica_set_below_a_deployment_of_another_group_counts_for_itself() {
    simulated(async {
        let mut world = World::start().await;
        world.add_budget("web").await;
        let mut set = workload("web", json!({"replicas": 2}));
        set["metadata"]["ownerReferences"] = unknown_controller("Deployment");
        world.create(&format!("{APPS}/replicasets"), set).await;
        assert_eq!(world.budget_status()["expectedPods"], 2);
    });
}

#[test]
fn a_pvc_that_was_scaled_away_holds_up_only_its_own_pod() {
    simulated(async {
        let mut world = World::start().await;
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        let owners = controlled_by("v1", "Pod", &json!({"metadata": {"name": "db-0", "uid": "earlier"}}));
        let metadata =
            json!({"name": "data-db-0", "ownerReferences": owners, "finalizers": ["test.example/hold"]});
        world
            .create(&format!("{CORE}/persistentvolumeclaims"), json!({"metadata": metadata, "spec": spec}))
            .await;
        let set = json!({
            "replicas": 2, "podManagementPolicy": "Parallel",
            "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": spec}],
        });
        world.create(&format!("{APPS}/statefulsets"), workload("db", set)).await;
        assert_eq!(world.names("pods"), ["db-1"]);
        let path = format!("{CORE}/persistentvolumeclaims/data-db-0");
        world.patch(&path, json!({"metadata": {"finalizers": null}})).await;
        assert_eq!(world.names("pods"), ["db-0", "db-1"]);
    });
}

#[test]
fn a_volume_for_a_pvc_that_is_deleted_before_binding_is_released() {
    simulated(async {
        let mut world = World::start().await;
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "", "resources": {"requests": {"storage": "2Gi"}}});
        let claims = format!("{CORE}/persistentvolumeclaims");
        world.create(&claims, json!({"metadata": {"name": "data"}, "spec": spec})).await;
        let uid = &world.get("persistentvolumeclaims", "data")["metadata"]["uid"];
        // Too small, so that the binding is never completed.
        let spec = json!({
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": {"driver": "test.example", "volumeHandle": "d"},
            "claimRef": {"namespace": "default", "name": "data", "uid": uid},
        });
        world.create("/api/v1/persistentvolumes", json!({"metadata": {"name": "disk"}, "spec": spec})).await;
        assert_eq!(world.get("persistentvolumeclaims", "data")["spec"]["volumeName"], Value::Null);
        world.delete(&format!("{claims}/data"), "Background").await;
        assert_eq!(world.get("persistentvolumes", "disk")["status"]["phase"], "Released");
    });
}
