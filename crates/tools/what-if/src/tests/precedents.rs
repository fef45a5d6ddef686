//! Webhooks, readiness gates and provisioners do for new pods what they did for today's.

use serde_json::json;

use super::fixture::*;
use crate::objects::VALIDATING_WEBHOOKS;
use crate::{Change, Options};

#[test]
fn a_webhook_admits_pods_like_todays_while_it_has_a_pod_itself() {
    let mut copy = cluster(&[web(1), service("web"), webhook("Validating", "policy")]);
    let latest = apply(&[with_image(web(1), "app:latest")]);

    expect(
        &copy,
        apply(&[with_image(web(1), "app:2")]),
        &["Safe", "as they treated today's", "policy.example.com"],
    );
    expect(&copy, latest.clone(), &["Cannot tell", "may refuse a pod with the image tag latest"]);
    let trusting = Options { trusted_webhooks: vec!["policy".to_owned()], ..Options::default() };
    assert_says(&report_with(&copy, &latest, trusting, 1), &["Safe", "admit all requests: policy"]);

    let client = json!({"service": {"namespace": "default", "name": "web", "port": 80}});
    edit(&mut copy, VALIDATING_WEBHOOKS, |policy| policy["webhooks"][0]["clientConfig"] = client.clone());
    expect(&copy, drain("a"), &["Not safe", "no ready endpoint from then on", "no endpoints available"]);
    edit(&mut copy, VALIDATING_WEBHOOKS, |policy| policy["webhooks"][0]["failurePolicy"] = "Ignore".into());
    expect(&copy, drain("a"), &["Not safe: Service default/web would have no ready endpoint for about"]);
}

#[test]
fn new_pods_get_the_sidecars_of_todays() {
    let injector = with(
        webhook("Mutating", "mesh"),
        "webhooks.0.namespaceSelector.matchLabels",
        json!({"kubernetes.io/metadata.name": "default"}),
    );
    let mut copy = cluster(&[web(1), injector]);
    edit(&mut copy, "pods", |pod| {
        let containers = pod["spec"]["containers"].as_array_mut().expect("containers");
        let mounts = containers[0]["volumeMounts"].clone();
        containers.push(json!({"name": "proxy", "image": "proxy:1", "volumeMounts": mounts, "resources": {"requests": {"cpu": "1"}}}));
    });

    expect(&copy, Change::Scale(target("deployment", "web"), 3), &["Safe"]);
    expect(&copy, Change::Scale(target("deployment", "web"), 4), &["Not safe", "Insufficient cpu"]);
    expect(&copy, apply(&[deployment("new", 1, "1500m", json!({}))]), &["Not safe", "Insufficient cpu"]);
    expect(
        &copy,
        delete("mutatingwebhookconfiguration", "mesh"),
        &["Cannot tell", "would lack whatever the webhook"],
    );
}

#[test]
fn only_a_readiness_gate_that_pods_have_passed_opens() {
    let gated = |gate| deployment("web", 1, "100m", json!({"readinessGates": [{"conditionType": gate}]}));
    let mut copy = cluster(&[gated("balancer.example/one")]);
    edit(&mut copy, "pods", |pod| pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]));

    expect(&copy, apply(&[gated("balancer.example/two")]), &["Safe", "pass the readiness gate"]);
    expect(
        &copy,
        apply(&[gated("other.example/one")]),
        &["Cannot tell", "the readiness gate other.example/one"],
    );
}

#[test]
fn a_driver_provisions_a_disk_that_attaches_to_one_node() {
    let driver = object("storage.k8s.io/v1", "CSIDriver", "disks.example.com", json!({"spec": {}}));
    let [class, set] = database("disks.example.com");
    expect(
        &cluster(&[driver, class.clone()]),
        apply(&[set]),
        &["Safe", "The provisioner disks.example.com creates"],
    );

    let [pvc, pod] = disk("uploads");
    // Otherwise the scheduler may request a new volume before this one is Available.
    let pvc = with(pvc, "spec.volumeName", json!("one"));
    let source = json!({"driver": "disks.example.com", "volumeHandle": "1"});
    let spec = json!({"storageClassName": "disks", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": source});
    let app = deployment("web", 1, "1500m", pod);
    let copy =
        cluster(&[class, object("v1", "PersistentVolume", "one", json!({"spec": spec})), pvc, app.clone()]);

    expect(
        &copy,
        apply(&[with_image(app, "app:2")]),
        &["Not safe", "not finish its rollout", "stays attached to a"],
    );
    expect(&copy, drain("a"), &["Safe"]);
}

#[test]
fn an_image_that_runs_as_root_today_fails_with_run_as_non_root() {
    let mut copy = cluster(&[web(1)]);
    edit(&mut copy, "pods", |pod| {
        pod["status"]["containerStatuses"][0]["user"] = json!({"linux": {"uid": 0, "gid": 0}})
    });

    let hardened = with_container(web(1), "securityContext.runAsNonRoot", json!(true));
    expect(&copy, apply(&[hardened]), &["Not safe", "its image runs as root"]);
}
