//! Small clusters, which a sandbox builds from manifests.

use std::sync::Arc;

use api_machinery::meta;
use import::copy::ClusterCopy;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::actions::{ActionLog, perform};
use crate::sandbox::{ControlPlane, Observer};
use crate::{Change, Forecast, Options, PreparedCluster, Target, report, trial};

/// The nodes `a`, `b` and `c` with two CPUs each. The objects are applied while all but `a` are cordoned.
pub fn cluster(objects: &[Value]) -> ClusterCopy {
    let mut copy =
        ClusterCopy { time: "2026-01-01T00:00:00Z".parse().expect("a time"), ..ClusterCopy::default() };
    for name in ["a", "b", "c"] {
        let node = json!({
            "apiVersion": "v1", "kind": "Node", "spec": {"unschedulable": name != "a"},
            "metadata": {"name": name, "uid": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "20"}, "conditions": [{"type": "Ready", "status": "True"}]},
        });
        copy.objects.insert("nodes", &node).expect("a node");
    }

    let uncordon =
        ["b", "c"].map(|name| object("v1", "Node", name, json!({"spec": {"unschedulable": false}})));
    let empty = Arc::new(PreparedCluster::new(copy.clone(), Options::default()).expect("prepared"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        // With a trial's seed, its new objects would get the UIDs of these.
        let (control_plane, changes) =
            ControlPlane::start(&empty, &empty.state, u64::MAX).await.expect("a server");
        control_plane.start_components().expect("components");
        let mut observer = Observer::new(&empty, &control_plane, changes);
        for change in [apply(&[]), apply(objects), apply(&uncordon)] {
            let mut log = ActionLog::default();
            observer.take_baseline();
            perform(&change, &control_plane, &empty.state.objects, &mut log).await.expect("applied");
            assert!(log.blockers.is_empty(), "{:?}", log.blockers);
            assert!(observer.settle().await.expect("a watch"));
        }
        copy.objects = observer.state.objects;
        copy.time = control_plane.server.clock().now();
    });
    copy
}

/// Changes all objects of a resource past the API server.
pub fn edit(copy: &mut ClusterCopy, resource: &str, change: impl Fn(&mut Value)) {
    for mut object in Vec::from_iter(copy.objects.list(resource)) {
        change(&mut object);
        copy.objects.insert(resource, &object).expect("stored");
    }
}

pub fn report_with(copy: &ClusterCopy, change: &Change, options: Options, trials: u64) -> String {
    let cluster = PreparedCluster::new(copy.clone(), options).expect("prepared");
    report::to_text(&forecast(cluster, change, trials).outline())
}

pub fn forecast(cluster: PreparedCluster, change: &Change, trials: u64) -> Forecast {
    let cluster = Arc::new(cluster);
    let outcomes = (0..trials)
        .map(|seed| trial::run(&cluster, change, seed, &CancellationToken::new()).expect("a trial"));
    Forecast::merge(why::text!("{}", change), outcomes.collect(), &cluster.assumptions)
}

/// The report starts with the first text, and contains the others.
#[track_caller]
pub fn assert_says(report: &str, texts: &[&str]) {
    println!("{report}");
    assert!(report.starts_with(texts[0]), "expected {:?}", texts[0]);
    for text in texts {
        assert!(report.contains(text), "expected {text:?}");
    }
}

#[track_caller]
pub fn expect(copy: &ClusterCopy, change: Change, texts: &[&str]) {
    assert_says(&report_with(copy, &change, Options::default(), 1), texts);
}

pub fn apply(objects: &[Value]) -> Change {
    Change::Apply { objects: objects.to_vec(), namespace: "default".to_owned() }
}

pub fn drain(node: &str) -> Change {
    Change::Drain(vec![node.to_owned()])
}

pub fn lose(node: &str) -> Change {
    Change::Lose(vec![node.to_owned()])
}

pub fn target(resource: &str, name: &str) -> Vec<Target> {
    vec![Target { resource: resource.to_owned(), namespace: "default".to_owned(), name: name.to_owned() }]
}

pub fn object(api_version: &str, kind: &str, name: &str, mut rest: Value) -> Value {
    rest["apiVersion"] = api_version.into();
    rest["kind"] = kind.into();
    rest["metadata"]["name"] = name.into();
    rest
}

/// `pod` has further fields of the pod's spec.
pub fn deployment(name: &str, replicas: u32, cpu: &str, mut pod: Value) -> Value {
    pod["containers"] = json!([{"name": "main", "image": "app:1", "resources": {"requests": {"cpu": cpu}}}]);
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
    let spec =
        json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template});
    object("apps/v1", "Deployment", name, json!({"spec": spec}))
}

pub fn web(replicas: u32) -> Value {
    deployment("web", replicas, "100m", json!({}))
}

/// A StatefulSet `db` with one volume, and its StorageClass.
pub fn database(provisioner: &str) -> [Value; 2] {
    let mut set = deployment("db", 1, "100m", json!({}));
    let pvc = json!({"storageClassName": "disks", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    set["kind"] = "StatefulSet".into();
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": pvc}]);

    let class = json!({"provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer"});
    [object("storage.k8s.io/v1", "StorageClass", "disks", class), set]
}

pub fn service(name: &str) -> Value {
    object("v1", "Service", name, json!({"spec": {"selector": {"app": name}, "ports": [{"port": 80}]}}))
}

pub fn budget(name: &str, min_available: u32) -> Value {
    let spec = json!({"selector": {"matchLabels": {"app": name}}, "minAvailable": min_available});
    object("policy/v1", "PodDisruptionBudget", name, json!({"spec": spec}))
}

/// Sets a field, by a path with dots. What leads to it is created.
pub fn with(mut object: Value, path: &str, value: Value) -> Value {
    let mut field = &mut object;
    for step in path.split('.') {
        field = match step.parse::<usize>() {
            Ok(index) => &mut field[index],
            Err(_) => &mut field[step],
        };
    }
    *field = value;
    object
}

/// Sets a field of a workload's first container.
pub fn with_container(workload: Value, path: &str, value: Value) -> Value {
    with(workload, &format!("spec.template.spec.containers.0.{path}"), value)
}

pub fn with_image(workload: Value, image: &str) -> Value {
    with_container(workload, "image", image.into())
}

pub fn delete(resource: &str, name: &str) -> Change {
    Change::Delete(target(resource, name))
}

/// A webhook on new pods, in a configuration of the same name. It fails closed.
pub fn webhook(kind: &str, name: &str) -> Value {
    let webhook = json!({
        "name": format!("{name}.example.com"), "clientConfig": {"url": "https://127.0.0.1:1"},
        "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
    });
    object(
        "admissionregistration.k8s.io/v1",
        &format!("{kind}WebhookConfiguration"),
        name,
        json!({"webhooks": [webhook]}),
    )
}

pub fn crd(kind: &str) -> Value {
    let plural = kind.to_lowercase() + "s";
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}});
    let spec = json!({
        "group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    });
    object(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        &format!("{plural}.example.com"),
        json!({"spec": spec}),
    )
}

pub fn job(name: &str, mut pod: Value) -> Value {
    pod["restartPolicy"] = "Never".into();
    object(
        "batch/v1",
        "Job",
        name,
        json!({"spec": {"template": deployment(name, 1, "100m", pod)["spec"]["template"]}}),
    )
}

/// A PVC of the class `disks`, and the spec of a pod that has it.
pub fn disk(name: &str) -> [Value; 2] {
    let spec = json!({"storageClassName": "disks", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let pod = json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]});
    [object("v1", "PersistentVolumeClaim", name, json!({"spec": spec})), pod]
}

pub fn annotated(mut object: Value, key: &str, value: &str) -> Value {
    meta::set_annotation(&mut object, key, value);
    object
}

/// Makes another field manager share these fields of a stored object.
pub fn add_manager(object: &mut Value, manager: &str, fields: Value) {
    let entry = json!({
        "manager": manager, "operation": "Update", "apiVersion": object["apiVersion"],
        "fieldsType": "FieldsV1", "fieldsV1": fields,
    });
    if let Some(entries) = object["metadata"]["managedFields"].as_array_mut() {
        entries.push(entry);
    }
}

/// Stores an object in the namespace `default`, with a CRD that allows any contents.
pub fn add_custom_resource(copy: &mut ClusterCopy, group: &str, kind: &str, name: &str, spec: Value) {
    let resource = format!("{}s.{group}", kind.to_lowercase());
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let mut definition = with(crd(kind), "spec.versions.0.schema.openAPIV3Schema", schema);
    definition["spec"]["group"] = group.into();
    definition["metadata"] = json!({"name": resource, "uid": resource});
    copy.objects.insert(crate::objects::CRDS, &definition).expect("stored");

    let rest = json!({"metadata": {"namespace": "default", "uid": kind}, "spec": spec});
    copy.objects.insert(&resource, &object(&format!("{group}/v1"), kind, name, rest)).expect("stored");
}

/// As the controller of this group labels the objects of `default/shop`.
pub fn labelled_by_flux(mut object: Value, group: &str) -> Value {
    meta::set_label(&mut object, &format!("{group}/name"), "shop");
    meta::set_label(&mut object, &format!("{group}/namespace"), "default");
    object
}
