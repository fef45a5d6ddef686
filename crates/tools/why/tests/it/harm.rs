//! Advice that would do damage is withheld, narrowed, or states its cost.

use api_machinery::clock::Clock;
use k8s_openapi::jiff::SignedDuration;
use serde_json::{Value, json};
use why::{Explanation, ObjectQuery};

use super::chains::api_of;

fn ago(seconds: i64) -> Value {
    (Clock::system().now() - SignedDuration::from_secs(seconds)).to_string().into()
}

fn object(api_version: &str, kind: &str, name: &str, fields: Value) -> Value {
    let mut object = fields;
    object["apiVersion"] = api_version.into();
    object["kind"] = kind.into();
    object["metadata"]["name"] = name.into();
    object["metadata"]["uid"] = name.into();
    object["metadata"]["namespace"] = "shop".into();
    object
}

fn owned_by(kind: &str, name: &str) -> Value {
    json!([{"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": name, "controller": true}])
}

/// Gives an object the history of one change, in which a field had another value.
fn changed(mut object: Value, seconds_ago: i64, pointer: &str, old: Value) -> Value {
    object["metadata"]["managedFields"] = json!([{"time": ago(seconds_ago)}]);
    let mut before = object.clone();
    *before.pointer_mut(pointer).expect("the field exists") = old;

    let entry =
        json!({"revision": 7, "time": ago(seconds_ago), "user": "ann", "before": before, "after": object});
    object["history"] = json!([entry]);
    object
}

async fn explanation(objects: Vec<Value>, query: &str) -> Explanation {
    let query = ObjectQuery::parse(query).expect("a query");
    why::explain_object(&api_of(objects), "shop", &query).await.expect("an explanation")
}

async fn explain(objects: Vec<Value>, query: &str) -> String {
    explanation(objects, query).await.to_string()
}

fn pod_spec(image: &str) -> Value {
    let container = json!({"name": "c", "image": image, "envFrom": [{"configMapRef": {"name": "settings"}}]});
    json!({"nodeName": "a", "restartPolicy": "Always", "containers": [container]})
}

fn deployment(image: &str) -> Value {
    let spec = json!({"replicas": 1, "template": {"spec": pod_spec(image)}});
    object("apps/v1", "Deployment", "web", json!({"spec": spec}))
}

fn replica_set(revision: u8, age: i64) -> Value {
    let metadata = json!({
        "ownerReferences": owned_by("Deployment", "web"), "creationTimestamp": ago(age),
        "annotations": {"deployment.kubernetes.io/revision": revision.to_string()},
    });
    let spec = json!({"selector": {}, "template": {"spec": pod_spec(&format!("web:{revision}"))}});
    object("apps/v1", "ReplicaSet", &format!("web-{revision}"), json!({"metadata": metadata, "spec": spec}))
}

fn pod(revision: u8, age: i64, mut status: Value) -> Value {
    for (field, value) in
        [("name", json!("c")), ("image", json!("")), ("imageID", json!("")), ("ready", json!(false))]
    {
        status[field] = value;
    }
    let set = format!("web-{revision}");
    let metadata = json!({"ownerReferences": owned_by("ReplicaSet", &set), "creationTimestamp": ago(age)});
    let status = json!({"phase": "Running", "startTime": ago(age), "containerStatuses": [status]});
    let fields =
        json!({"metadata": metadata, "spec": pod_spec(&format!("web:{revision}")), "status": status});
    object("v1", "Pod", &format!("{set}-a"), fields)
}

fn crashed_pod(revision: u8, age: i64, last_run: i64) -> Value {
    let exit = json!({"exitCode": 1, "startedAt": ago(last_run), "finishedAt": ago(last_run)});
    let waiting = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    pod(revision, age, json!({"restartCount": 4, "state": waiting, "lastState": {"terminated": exit}}))
}

fn settings() -> Value {
    object("v1", "ConfigMap", "settings", json!({"data": {"RETRIES": "3"}}))
}

/// A Deployment whose pod last crashed a minute ago, with a change of its ConfigMap.
fn crash_and_change(change_age: i64) -> Vec<Value> {
    let settings = changed(settings(), change_age, "/data/RETRIES", json!("many"));
    vec![deployment("web:1"), replica_set(1, 900), crashed_pod(1, 900, 60), settings]
}

#[tokio::test]
async fn only_a_change_before_the_last_crash_is_offered_for_undoing() {
    let cause = explain(crash_and_change(200), "deployment/web").await;
    assert!(cause.contains("skiff history configmap/settings -n shop --revert --change=7"), "{cause}");

    let fix = explain(crash_and_change(20), "deployment/web").await;
    assert!(!fix.contains("--revert") && fix.contains("has not run since"), "{fix}");
    assert!(fix.contains("kubectl rollout restart deployment/web -n shop"), "{fix}");

    let mut recreated = crash_and_change(20);
    recreated[3]["history"] = json!([]);
    let fix = explain(recreated, "deployment/web").await;
    assert!(fix.contains("has not run since"), "{fix}");
}

#[tokio::test]
async fn a_change_that_was_made_during_the_failure_is_not_its_cause() {
    let event = json!({
        "reason": "BackOff", "involvedObject": {"name": "web-1-gone"}, "firstTimestamp": ago(400), "lastTimestamp": ago(210),
    });
    let mut objects = crash_and_change(200);
    objects.push(object("v1", "Event", "backoff", event));

    let text = explain(objects, "deployment/web").await;
    assert!(!text.contains("--revert") && text.contains("failed before that too"), "{text}");
}

#[tokio::test]
async fn a_restart_states_its_cost_and_spares_a_pod_without_a_controller() {
    let mut objects = crash_and_change(20);
    objects[2]["spec"]["volumes"] = json!([{"name": "work", "emptyDir": {}}]);
    let text = explain(objects.clone(), "deployment/web").await;
    assert!(text.contains("The data in its emptyDir volumes is lost"), "{text}");

    objects[2]["metadata"]["ownerReferences"] = json!([]);
    let text = explain(objects, "pod/web-1-a").await;
    assert!(text.contains("No controller replaces it") && !text.contains("kubectl delete"), "{text}");
}

#[tokio::test]
async fn a_rollout_is_undone_only_if_it_brought_the_failure() {
    let rollout = |pods: Vec<Value>| {
        let web = changed(deployment("web:2"), 100, "/spec/template/spec/containers/0/image", json!("web:1"));
        [vec![web, replica_set(1, 900), replica_set(2, 100), settings()], pods].concat()
    };
    let bad = explain(rollout(vec![crashed_pod(2, 99, 60)]), "deployment/web").await;
    assert!(bad.contains("kubectl rollout undo"), "{bad}");

    let mut broken_later = rollout(vec![crashed_pod(2, 99, 10)]);
    broken_later[3] = changed(settings(), 20, "/data/RETRIES", json!("4"));
    let text = explain(broken_later, "deployment/web").await;
    assert!(!text.contains("rollout undo") && text.matches("--revert").count() == 1, "{text}");

    let starting =
        pod(2, 99, json!({"restartCount": 0, "state": {"waiting": {"reason": "ContainerCreating"}}}));
    let mut fixed_since = rollout(vec![crashed_pod(2, 99, 60)]);
    fixed_since[3] = changed(settings(), 20, "/data/RETRIES", json!("many"));
    for objects in [
        rollout(vec![crashed_pod(1, 900, 60), starting]),
        rollout(vec![crashed_pod(1, 900, 60), crashed_pod(2, 99, 60)]),
        fixed_since,
    ] {
        let text = explain(objects, "deployment/web").await;
        assert!(text.contains("CrashLoopBackOff"), "{text}");
        assert!(!text.contains("rollout undo") && !text.contains("--revert"), "{text}");
    }
}

#[tokio::test]
async fn a_cron_jobs_fix_is_not_undone_before_its_next_run() {
    let spec = json!({"jobTemplate": {"spec": {"template": {"spec": pod_spec("job:2")}}}});
    let cron = object(
        "batch/v1",
        "CronJob",
        "nightly",
        json!({"spec": spec, "status": {"lastScheduleTime": ago(600)}}),
    );
    let cron = changed(cron, 20, "/spec/jobTemplate/spec/template/spec/containers/0/image", json!("job:1"));
    let job = json!({
        "metadata": {"ownerReferences": owned_by("CronJob", "nightly")},
        "status": {"conditions": [{"type": "Failed", "status": "True"}]},
    });

    let text = explain(vec![cron, object("batch/v1", "Job", "nightly-1", job)], "cronjob/nightly").await;
    assert!(!text.contains("--revert") && text.contains("older than that"), "{text}");
}

#[tokio::test]
async fn a_command_names_who_would_undo_it_and_leaves_renewed_values_alone() {
    for (field, key, manager) in [
        ("annotations", "meta.helm.sh/release-name", "Helm manages"),
        ("annotations", "argocd.argoproj.io/tracking-id", "Argo CD manages"),
        ("labels", "kustomize.toolkit.fluxcd.io/name", "Flux manages"),
    ] {
        let mut objects = crash_and_change(200);
        objects[3]["history"][0]["before"]["metadata"][field] = json!({key: "web"});
        let text = explain(objects, "deployment/web").await;
        assert!(text.contains(manager) && text.contains("--revert"), "{text}");
    }

    let mut objects = crash_and_change(200);
    let entry = &mut objects[3]["history"][0];
    entry["user"] = "system:serviceaccount:operators:manager".into();
    entry["after"]["metadata"]["ownerReferences"] = owned_by("Database", "main");
    let text = explain(objects, "deployment/web").await;
    assert!(text.contains("ConfigMap settings was changed") && !text.contains("--revert"), "{text}");
}

fn release(statuses: &[&str], age: i64) -> Vec<Value> {
    let record = |(status, number): (&&str, u8)| {
        let labels = json!({"owner": "helm", "name": "web", "version": number.to_string(), "status": status});
        let metadata = json!({"labels": labels, "creationTimestamp": ago(age)});
        object("v1", "Secret", &format!("sh.helm.release.v1.web.v{number}"), json!({"metadata": metadata}))
    };
    statuses.iter().zip(1..).map(record).collect()
}

#[tokio::test]
async fn a_locked_release_is_explained_with_the_way_out() {
    for (statuses, age, expected) in [
        (&["superseded", "deployed", "failed", "pending-upgrade"][..], 900, Some("web 2")),
        (&["superseded", "pending-upgrade"], 900, Some("web 2")),
        (&["pending-install"], 900, Some("web 1")),
        (&["deployed", "pending-upgrade"], 10, None),
        (&["superseded", "pending-upgrade", "deployed"], 900, None),
    ] {
        let (mut found, _) =
            why::explain_unhealthy(&api_of(release(statuses, age)), None).await.expect("a list");
        assert_eq!(found.len(), usize::from(expected.is_some()), "{statuses:?}");

        if let (Some(lock), Some(expected)) = (found.first_mut(), expected) {
            lock.select_cluster(&["--context=prod".to_owned()]);
            let command = format!("helm rollback {expected} -n shop --kube-context=prod\n");
            assert!(lock.to_string().ends_with(&command), "{lock}");
        }
    }

    let mut objects = release(&["deployed", "pending-upgrade"], 900);
    objects.push(settings());
    objects[2]["metadata"]["annotations"] = json!({"meta.helm.sh/release-name": "web"});
    let text = explain(objects, "configmap/settings").await;
    assert!(text.contains("Note: the Helm release web is locked"), "{text}");
}

fn service(name: &str, selector: Value, ports: Value) -> Value {
    object("v1", "Service", name, json!({"spec": {"selector": selector, "ports": ports}}))
}

fn serving_pod(labels: Value) -> Value {
    let container = json!({"name": "c", "ports": [{"name": "http", "containerPort": 80}]});
    let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    let fields =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}, "status": status});
    object("v1", "Pod", "web-a", fields)
}

#[tokio::test]
async fn an_idle_variants_service_is_not_pointed_at_other_pods() {
    for (selector, labels, is_problem) in [
        (json!({"app": "web", "track": "canary"}), json!({"app": "web"}), false),
        (json!({"app": "web", "track": "canary"}), json!({"app": "web", "track": "stable"}), false),
        (json!({"app": "web", "version": "v1.11"}), json!({"app": "web", "version": "v1.10"}), false),
        (json!({"app": "web", "canary": "true"}), json!({"app": "web", "scrape": "true"}), false),
        (json!({"app": "web-green"}), json!({"app": "web-blue"}), false),
        (json!({"team": "shop", "app": "api"}), json!({"team": "shop", "app": "web"}), true),
    ] {
        let services = [("web-next", &selector), ("web", &labels)]
            .map(|(name, own)| service(name, own.clone(), json!([])));
        let found = explanation([&services[..], &[serving_pod(labels)]].concat(), "service/web-next").await;
        assert!(!found.to_string().contains("kubectl patch"), "{found}");
        assert_eq!(found.has_problem(), is_problem, "{found}");
    }
}

#[tokio::test]
async fn a_corrected_selector_keeps_its_other_labels() {
    let labels = json!({"app": "web", "app.kubernetes.io/version": "2"});
    let mistyped = service("web", json!({"app": "wbe", "app.kubernetes.io/version": "2"}), json!([]));

    let text = explain(vec![mistyped, serving_pod(labels.clone())], "service/web").await;
    assert!(text.contains(&format!(r#""value":{labels}"#)), "{text}");
}

#[tokio::test]
async fn an_unused_named_port_is_only_a_note() {
    let ports = json!([{"port": 80, "targetPort": "http"}, {"port": 9090, "targetPort": "metrics"}]);
    let labels = json!({"app": "web"});

    let found =
        explanation(vec![service("web", labels.clone(), ports), serving_pod(labels)], "service/web").await;
    assert!(!found.has_problem() && found.to_string().contains("metrics"), "{found}");
}

#[tokio::test]
async fn starting_a_canary_says_that_it_gets_traffic() {
    let spec =
        json!({"replicas": 0, "template": {"metadata": {"labels": {"app": "web", "track": "canary"}}}});
    let canary = object("apps/v1", "Deployment", "canary", json!({"spec": spec}));
    let labels = json!({"app": "web"});

    let objects = vec![canary, service("web", labels.clone(), json!([])), serving_pod(labels)];
    let text = explain(objects, "deployment/canary").await;
    assert!(text.contains("would get a share of the traffic"), "{text}");
}

#[tokio::test]
async fn the_finalizer_that_guards_etcds_quorum_is_not_offered_for_removal() {
    let metadata =
        json!({"name": "a", "deletionTimestamp": ago(900), "finalizers": ["skiff.dev/etcd-member"]});
    let text =
        explain(vec![json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata})], "node/a").await;
    assert!(text.contains("quorum") && !text.contains("kubectl patch"), "{text}");
}

#[tokio::test]
async fn a_released_volume_is_offered_only_to_its_own_namespace_and_only_if_it_is_retained() {
    for (namespace, policy, is_offered) in
        [("shop", "Retain", true), ("bank", "Retain", false), ("shop", "Delete", false)]
    {
        let spec = json!({"claimRef": {"namespace": namespace, "name": "old"}, "persistentVolumeReclaimPolicy": policy});
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"}, "spec": spec,
            "status": {"phase": "Released"},
        });
        let pvc = object("v1", "PersistentVolumeClaim", "data", json!({"spec": {"storageClassName": ""}}));

        let text = explain(vec![pvc, volume], "persistentvolumeclaim/data").await;
        assert_eq!(text.contains("kubectl patch pv"), is_offered, "{text}");
        assert!(!text.contains(r#""claimRef":null"#), "{text}");
    }
}

#[tokio::test]
async fn fs_group_is_not_advised_where_it_does_nothing() {
    for (source, fs_group) in [("hostPath", Value::Null), ("local", json!(2000))] {
        let mut pod = crashed_pod(1, 900, 60);
        pod["log"] = "cannot create /data/db: Permission denied".into();
        pod["spec"]["securityContext"] = json!({"runAsUser": 1000, "fsGroup": fs_group});
        pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/data"}]);
        let pvc = object("v1", "PersistentVolumeClaim", "data", json!({"spec": {"volumeName": "disk"}}));
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"}, "spec": {source: {"path": "/srv"}},
        });

        let text = explain(vec![pod, pvc, volume], "pod/web-1-a").await;
        assert!(text.contains("-> Change the") && !text.contains("Set the pod's fsGroup"), "{text}");
    }
}
