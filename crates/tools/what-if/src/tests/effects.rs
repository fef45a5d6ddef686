//! What the copy can decide by itself.

use pod_rules::local_path::PROVISIONER;
use pod_rules::volume_status::{REQUEST, STATUS};
use serde_json::json;

use super::fixture::*;
use crate::{Change, Options};

#[test]
fn a_budget_makes_a_drain_safe_or_blocks_it() {
    let with = |minimum| cluster(&[web(2), service("web"), budget("web", minimum)]);
    expect(&with(0), drain("a"), &["Not safe: Service default/web would have no ready endpoint for about"]);
    expect(&with(1), drain("a"), &["Safe: draining a", "Deployment default/web would restart 2 pods"]);
    expect(
        &with(2),
        drain("a"),
        &["Not safe: PodDisruptionBudget default/web would block the drain of a", "needs 2 healthy"],
    );
}

#[test]
fn an_outage_lasts_from_the_loss_through_the_toleration_and_the_pods_own_start() {
    let patient =
        json!({"tolerations": [{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1200}]});
    let mut copy = cluster(&[deployment("web", 1, "1", patient), service("web")]);
    edit(&mut copy, "pods", |pod| pod["status"]["startTime"] = "2025-12-31T23:52:00Z".into());
    expect(
        &copy,
        lose("a"),
        &["Not safe: Service default/web would have no ready endpoint for about 3", "10m for web"],
    );
    expect(&copy, lose("b"), &["Safe"]);
}

#[test]
fn a_stranded_volume_comes_with_the_command_that_moves_or_restores_it() {
    let mut copy = cluster(&database(PROVISIONER));
    edit(&mut copy, "persistentvolumeclaims", |pvc| {
        let status =
            json!({"node": "a", "backups": [{"id": "1", "time": "2026-01-01T00:00:00Z", "bytes": 1}]});
        pvc["metadata"]["annotations"][STATUS] = status.to_string().into();
    });
    edit(&mut copy, "nodes", |node| {
        if node["metadata"]["name"] == "b" {
            node["status"]["allocatable"]["cpu"] = "50m".into();
        }
    });

    expect(
        &copy,
        drain("a"),
        &["Not safe", "which is cordoned", "skiff volume move data-db-0 -n default --to c\n"],
    );
    expect(
        &copy,
        lose("a"),
        &["Not safe", "last backed up", "skiff volume restore data-db-0 -n default --to c\n"],
    );
}

#[test]
fn an_order_for_a_volume_is_not_copied_and_a_new_one_is_not_simulated() {
    let [class, set] = database(PROVISIONER);
    let [mut pvc, _] = disk("files");
    let mut copy = cluster(&[class, set, pvc.clone()]);
    edit(&mut copy, "persistentvolumeclaims", |pvc| {
        pvc["metadata"]["annotations"][REQUEST] = "waiting".into()
    });

    pvc["metadata"]["labels"] = json!({"team": "a"});
    expect(&copy, apply(&[pvc.clone()]), &["Safe"]);

    pvc["metadata"]["annotations"] = json!({REQUEST: "new"});
    expect(&copy, apply(&[pvc]), &["Cannot tell", "orders a backup, restore or move"]);
}

#[test]
fn a_local_volume_keeps_its_pod_from_moving_and_is_listed_first_when_deleted() {
    let copy = cluster(&database(PROVISIONER));
    expect(
        &copy,
        drain("a"),
        &["Not safe: StatefulSet default/db would have 1 pod stay Pending", "affinity"],
    );
    expect(
        &copy,
        lose("a"),
        &["Not safe: StatefulSet default/db would lack 1 ready pod", "stays Terminating on a"],
    );
    expect(
        &copy,
        Change::Delete(target("pvc", "data-db-0")),
        &["Not safe: PersistentVolumeClaim default/data-db-0 would stay Terminating"],
    );
    expect(&copy, Change::Delete(target("sts", "db")), &["Safe", "ControllerRevision", "lose 1 pod"]);

    let both = Change::Delete([target("sts", "db"), target("pvc", "data-db-0")].concat());
    expect(
        &copy,
        both.clone(),
        &["Not safe: PersistentVolume pvc-", "with its data", "\n\nDeleted volumes:"],
    );

    let mut with_driver = copy;
    edit(&mut with_driver, "persistentvolumes", |volume| {
        volume["metadata"]["annotations"] = json!({"pv.kubernetes.io/provisioned-by": "disks.example.com"});
    });
    expect(&with_driver, both, &["Not safe: PersistentVolume pvc-"]);
}

#[test]
fn what_was_broken_before_does_not_count() {
    let mut copy =
        cluster(&[web(1), service("web"), deployment("huge", 1, "64", json!({})), service("huge")]);
    edit(&mut copy, "pods", |pod| pod["status"]["conditions"] = json!([]));
    let report = report_with(&copy, &drain("a"), Options::default(), 1);
    assert_says(&report, &["Safe"]);
    assert!(!report.contains("huge"));
    expect(&copy, Change::Scale(target("deploy", "web"), 2), &["Not safe", "assumed to fail too"]);
}

#[test]
fn scaling_meets_capacity_and_quotas() {
    let quota = object("v1", "ResourceQuota", "team", json!({"spec": {"hard": {"pods": "4"}}}));
    let copy = cluster(&[quota, deployment("web", 1, "2", json!({}))]);
    let scale = |replicas| Change::Scale(target("deployment", "web"), replicas);
    let more =
        || Options { added_nodes: vec!["like=a,count=2".parse().expect("valid")], ..Options::default() };

    expect(
        &copy,
        scale(4),
        &["Not safe: Deployment default/web would have 1 pod stay Pending", "Insufficient cpu"],
    );
    assert_says(&report_with(&copy, &scale(4), more(), 1), &["Safe", "added-1, added-2"]);
    assert_says(&report_with(&copy, &scale(5), more(), 1), &["Not safe", "Blocked:", "exceeded quota: team"]);
}

#[test]
fn a_release_preempts_stalls_or_is_refused() {
    let on_a = || json!({"nodeSelector": {"kubernetes.io/hostname": "a"}});
    let mut copy = cluster(&[deployment("web", 1, "1500m", on_a()), service("web")]);
    edit(&mut copy, "deployments.apps", |web| {
        let entry = &mut web["metadata"]["managedFields"][0];
        assert_eq!(entry["manager"], "what-if");
        entry["manager"] = "helm".into();
        entry["operation"] = "Update".into();
    });

    let mut urgent = deployment("urgent", 1, "2", on_a());
    urgent["spec"]["template"]["spec"]["priorityClassName"] = "high".into();
    let class = object("scheduling.k8s.io/v1", "PriorityClass", "high", json!({"value": 10}));
    expect(
        &copy,
        apply(&[class, urgent]),
        &["Not safe", "Deployment default/web would have 1 pod preempted"],
    );

    // The surge fits only without the node selector, which the second manifest drops.
    expect(&copy, apply(&[deployment("web", 1, "1", on_a())]), &["Not safe", "stay Pending"]);
    expect(&copy, apply(&[deployment("web", 1, "1", json!({}))]), &["Safe", "its pod template changes"]);

    let misspelt = deployment("web", 1, "1", json!({"nodeSelecter": {}}));
    let unknown = object("example.com/v1", "Widget", "w\x1b[2J", json!({}));
    expect(
        &copy,
        apply(&[misspelt, unknown]),
        &["Not safe", "nodeSelecter", "no matches for kind", "Widget “w\\"],
    );
}

#[test]
fn pods_need_their_config_maps() {
    let mut app = web(1);
    app["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"configMapRef": {"name": "settings"}}]);
    expect(&cluster(&[]), apply(&[app.clone()]), &["Not safe", "there is no ConfigMap settings"]);

    let copy = cluster(&[object("v1", "ConfigMap", "settings", json!({})), app]);
    expect(&copy, Change::Delete(target("cm", "settings")), &["Not safe", "could start no new pod"]);
}

#[test]
fn a_node_takes_its_bare_pods_and_its_control_plane_with_it() {
    let mut daemons = web(1);
    daemons["kind"] = "DaemonSet".into();
    daemons["spec"].as_object_mut().expect("a spec").remove("replicas");
    let bare =
        object("v1", "Pod", "alone", json!({"spec": {"containers": [{"name": "main", "image": "app:1"}]}}));
    let mut copy = cluster(&[daemons, bare]);
    edit(&mut copy, "nodes", |node| {
        if node["metadata"]["name"] == "c" {
            node["metadata"]["labels"]["node-role.kubernetes.io/control-plane"] = "".into();
        }
    });

    expect(&copy, drain("a"), &["Not safe: Pod default/alone would be deleted.", "no controller"]);
    expect(&copy, lose("b"), &["Safe"]);
    expect(&copy, lose("c"), &["Not safe: Node c would take the control plane down."]);
}

#[test]
fn where_the_order_of_scheduling_decides_it_says_may() {
    // The large pod fits only if it comes before the two small ones have spread over both nodes.
    let mut copy =
        cluster(&[deployment("small", 2, "500m", json!({})), deployment("large", 1, "1", json!({}))]);
    edit(&mut copy, "nodes", |node| node["status"]["allocatable"]["cpu"] = "1200m".into());
    let report = report_with(&copy, &drain("a"), Options::default(), 8);
    assert_says(
        &report,
        &["Cannot tell: Deployment default/large may have 1 pod stay Pending", "of 8 trials"],
    );
}

#[test]
fn a_node_pool_is_replaced_with_surge_nodes() {
    let upgrade = |surge| Change::UpgradeNodes { nodes: vec!["a".to_owned(), "b".to_owned()], surge };
    let mut copy = cluster(&[deployment("web", 3, "2", json!({})), service("web"), budget("web", 2)]);
    expect(&copy, upgrade(1), &["Safe: replacing a, b", "restart 2 pods"]);

    copy = cluster(&[deployment("web", 6, "1", json!({})), budget("web", 5)]);
    expect(&copy, upgrade(0), &["Not safe: PodDisruptionBudget default/web would block the drain of a"]);
    expect(&copy, upgrade(2), &["Safe"]);

    let [class, set] = database(PROVISIONER);
    copy = cluster(&[class, set, object("v1", "ConfigMap", "cluster-autoscaler-status", json!({}))]);
    expect(
        &copy,
        upgrade(1),
        &["Not safe: PersistentVolume", "it is on a disk of a", "would have 1 pod stay Pending"],
    );
}
