//! Local-path volumes: full disks, backups, and nodes that their pods cannot use.

use k8s_openapi::jiff::SignedDuration;
use kube::Client;
use kube::client::Body;
use pod_rules::volume_status::STATUS;
use pod_rules::volume_usage::USAGE;
use serde_json::{Value, json};
use why::{ObjectQuery, explain_object, explain_unhealthy};

use crate::chains::api_of;

const MIB: u64 = 1 << 20;

fn hours_ago(hours: i64) -> String {
    (api_machinery::clock::Clock::system().now() - SignedDuration::from_hours(hours)).to_string()
}

fn node(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}, "annotations": {"local-path.skiff.dev/folder": "/storage"}},
        "status": {
            "nodeInfo": {"kubeletVersion": "v1"}, "allocatable": {"cpu": "2", "pods": "10"},
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    })
}

/// The node `a`, whose disk of 1000 MiB and 1000 inodes is low on something. It has the volume `pv-photos`.
fn full_node(low_on: &str, volume: Value) -> Value {
    let disk = json!({"capacity": {"bytes": 1000 * MIB, "inodes": 1000}, "lowOn": [low_on]});
    let usage =
        json!({"version": 1, "kubelet": "v1", "disks": {"nodefs": disk}, "volumes": {"pv-photos": volume}});

    let mut node = node("a");
    node["metadata"]["annotations"][USAGE] = usage.to_string().into();
    node["spec"]["taints"] = json!([{"key": "node.kubernetes.io/disk-pressure", "effect": "NoSchedule"}]);
    node["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": "True", "message": "low"}]);
    node
}

fn holding(mebibytes: u64, inodes: u64) -> Value {
    json!({"own": {"bytes": mebibytes * MIB, "inodes": inodes}, "disk": "nodefs"})
}

/// The PVC `shop/photos` of 100Mi, and its PV on the node `a`.
fn photos(mut status: Value) -> [Value; 2] {
    status["node"] = "a".into();
    let annotations = json!({STATUS: status.to_string(), "pv.kubernetes.io/bind-completed": "yes"});
    let on_a = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["a"]});
    [
        json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": "photos", "namespace": "shop", "annotations": annotations},
            "spec": {"volumeName": "pv-photos", "resources": {"requests": {"storage": "100Mi"}}}, "status": {"phase": "Bound"},
        }),
        json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pv-photos"}, "status": {"phase": "Bound"},
            "spec": {
                "claimRef": {"namespace": "shop", "name": "photos"}, "local": {"path": "/storage/pv-photos_shop_photos"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_a]}]}},
            },
        }),
    ]
}

fn backed_up() -> Value {
    json!({"protection": "Scheduled", "backups": [{"id": "1", "time": hours_ago(3), "bytes": 1}]})
}

/// `shop/gallery`, which uses the PVC and waits for a node.
fn gallery() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "gallery", "namespace": "shop"}, "status": {"phase": "Pending"},
        "spec": {
            "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "photos"}}],
        },
    })
}

fn evicted(namespace: &str, resource: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "namespace": namespace},
        "spec": {"nodeName": "a", "containers": [{"name": "c"}]},
        "status": {"phase": "Failed", "reason": "Evicted", "message": format!("The node was low on resource: {resource}.")},
    })
}

fn api(volume: [Value; 2], others: &[Value]) -> Client {
    api_of([&volume[..], others].concat())
}

/// The same API for a user who may not read the paths that contain one of these strings.
fn forbidding(api: Client, forbidden: &'static [&'static str]) -> Client {
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let api = api.clone();
        async move {
            if !forbidden.iter().any(|part| request.uri().path().contains(part)) {
                return api.send(request).await;
            }
            let status = json!({"kind": "Status", "status": "Failure", "code": 403, "reason": "Forbidden"});
            let body = Body::from(status.to_string().into_bytes());
            Ok(http::Response::builder().status(403).body(body).expect("a response"))
        }
    });
    Client::new(service, "default")
}

async fn why(api: &Client, namespace: &str, object: &str) -> String {
    let query = ObjectQuery::parse(&object.replace("pvc/", "persistentvolumeclaim/")).expect("a query");
    explain_object(api, namespace, &query).await.expect("an explanation").to_string()
}

/// The parts are in this order.
#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    println!("{text}");
    let mut rest = text;
    for part in parts {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("expected {part:?} in:\n{text}")).1;
    }
}

#[tokio::test]
async fn the_volume_that_fills_a_disk_is_named_for_all_that_it_affects() {
    let mut waiting = gallery();
    waiting["metadata"]["name"] = "waiting".into();
    let objects =
        [full_node("bytes", holding(900, 5)), node("b"), evicted("blog", "ephemeral-storage"), waiting];
    let api = api(photos(json!({})), &objects);

    for (namespace, object) in
        [("", "node/a"), ("blog", "pod/web"), ("shop", "pod/waiting"), ("shop", "pvc/photos")]
    {
        let text = why(&api, namespace, object).await;
        let expected = [
            "photos",
            "has claimed 100Mi and holds 900Mi, 90% of the disk of node a",
            "its directory is /storage/pv-photos_shop_photos",
            "enforceSize",
            "Delete data",
            ": skiff volume move photos -n shop --to b\n",
        ];
        assert_says(&text, &expected);
        assert!(!text.contains("requests"), "{text}");
    }
}

#[tokio::test]
async fn many_files_and_kept_copies_fill_a_disk_too() {
    let files = api(photos(json!({})), &[full_node("inodes", holding(1, 950)), evicted("shop", "inodes")]);
    assert_says(
        &why(&files, "shop", "pod/web").await,
        &["holds 950 files, 95% of the inodes", "enlarge the disk"],
    );

    let mut volume = holding(50, 1);
    volume["copies"] = json!({"bytes": 800 * MIB, "inodes": 1});
    let copies =
        api(photos(json!({"kept": ["a:/storage/pv-photos_replaced-1"]})), &[full_node("bytes", volume)]);
    assert_says(
        &why(&copies, "", "node/a").await,
        &["holds 850Mi", "800Mi of that is in copies", ": skiff volume discard photos -n shop\n"],
    );
}

#[tokio::test]
async fn a_volume_is_not_blamed_for_what_it_has_not_caused() {
    let mut downgraded = full_node("bytes", holding(900, 5));
    downgraded["status"]["nodeInfo"]["kubeletVersion"] = "v0".into();
    let elsewhere = json!({"own": {"bytes": 900 * MIB, "inodes": 5}});

    for (node, resource) in [
        (full_node("bytes", holding(150, 5)), "ephemeral-storage"),
        (full_node("bytes", elsewhere), "ephemeral-storage"),
        (full_node("inodes", holding(600, 5)), "inodes"),
        (full_node("bytes", holding(900, 5)), "memory"),
        (downgraded, "ephemeral-storage"),
    ] {
        let text = why(&api(photos(json!({})), &[node, evicted("shop", resource)]), "shop", "pod/web").await;
        assert!(!text.contains("photos") && text.contains("Set requests"), "{text}");
    }
}

#[tokio::test]
async fn a_part_of_the_disk_is_blamed_only_on_a_volume_that_has_outgrown_its_claim() {
    for (claimed, is_named) in [("100Mi", true), ("1Gi", false)] {
        let mut volume = photos(json!({}));
        volume[0]["spec"]["resources"]["requests"]["storage"] = claimed.into();

        let text = why(&api(volume, &[full_node("bytes", holding(300, 5))]), "", "node/a").await;
        assert_eq!(text.contains("photos"), is_named, "{text}");
    }
}

#[tokio::test]
async fn a_user_learns_only_of_the_pvcs_that_they_may_read() {
    let pods = ["blog", "shop"].map(|namespace| evicted(namespace, "ephemeral-storage"));
    let objects = [&[full_node("bytes", holding(900, 5))], &pods[..]].concat();
    let api = api(photos(json!({"usedBytes": 900 * MIB})), &objects);

    let other_team = why(&forbidding(api.clone(), &["/shop/"]), "blog", "pod/web").await;
    assert_says(&other_team, &["PersistentVolume pv-photos: holds 900Mi", "may not read"]);
    assert!(!other_team.contains("shop") && !other_team.contains("requests"), "{other_team}");

    let own_team = why(&forbidding(api, &["/nodes", "/persistentvolumes"]), "shop", "pod/web").await;
    assert_says(&own_team, &["photos: holds 900Mi, but has claimed only 100Mi", "skiff why node/a"]);
    assert!(!own_team.contains("requests"), "{own_team}");
}

#[tokio::test]
async fn only_scheduled_backups_that_fail_or_are_long_overdue_are_a_problem() {
    let failure = json!({"time": hours_ago(2), "message": "denied\n-> run this"});
    let running = json!({"request": "", "action": "Backup", "step": "copying", "holdsPods": false});
    for (changes, expected) in [
        (json!({}), None),
        (json!({"backupDue": hours_ago(1)}), None),
        (json!({"backupDue": hours_ago(30), "activity": running}), None),
        (json!({"backupDue": hours_ago(30), "protection": "Off"}), None),
        (json!({"backupFailure": failure, "protection": "Excluded"}), None),
        (json!({"backupDue": hours_ago(30)}), Some("its scheduled backup is 30 h overdue")),
        (json!({"backupFailure": failure}), Some("a backup failed 2 h ago: “denied\n    | -> run this”")),
    ] {
        let mut status = backed_up();
        status.as_object_mut().expect("an object").extend(changes.as_object().expect("an object").clone());
        let api = api(photos(status), &[node("a")]);
        assert_says(&why(&api, "shop", "pvc/photos").await, &["is bound and was last backed up 3 h ago"]);

        for namespace in [Some("shop"), None] {
            let (found, _) = explain_unhealthy(&api, namespace).await.expect("an overview");
            let text: String = found.iter().map(ToString::to_string).collect();
            match expected {
                Some(problem) => assert_says(&text, &[problem, ": skiff volume backup photos -n shop\n"]),
                None => assert_eq!(text, "", "{changes}"),
            }
        }
    }
}

#[tokio::test]
async fn a_failing_backup_is_not_why_a_pod_waits_but_a_move_is() {
    let mut status = backed_up();
    status["backupFailure"] = json!({"time": hours_ago(2), "message": "denied"});
    let text = why(&api(photos(status.clone()), &[node("a"), gallery()]), "shop", "pod/gallery").await;
    assert!(!text.contains("backup"), "{text}");

    status["activity"] =
        json!({"request": "1", "action": "Move", "step": "copying the last changes", "holdsPods": true});
    let text = why(&api(photos(status), &[node("a"), gallery()]), "shop", "pod/gallery").await;
    assert_says(
        &text,
        &["photos: is held by a move: “copying the last changes”", ": skiff volume cancel photos -n shop\n"],
    );
    assert!(!text.contains("nodes are available"), "{text}");
}

fn without_data(status: Value) -> [Value; 2] {
    let mut volume = photos(status);
    volume[0]["status"]["conditions"] = json!([{
        "type": "skiff.dev/DataMissing", "status": "True", "reason": "DirectoryMissing", "message": "gone",
        "lastTransitionTime": hours_ago(1),
    }]);
    volume
}

fn backup(id: &str, hours: i64, is_damaged: bool) -> Value {
    json!({"id": id, "time": hours_ago(hours), "bytes": 1, "damaged": is_damaged})
}

#[tokio::test]
async fn a_backup_that_exists_or_may_exist_is_offered_before_an_empty_volume() {
    let mut pod = gallery();
    pod["spec"]["nodeName"] = "a".into();
    let failure = json!({"time": hours_ago(2), "message": "denied"});
    let restore = ": skiff volume restore photos -n shop\n";

    for (status, state, remedy) in [
        (backed_up(), "last backed up 3 h ago", restore),
        (json!({"isUnlisted": true}), "it may have backups", restore),
        (json!({"health": {"listingFailure": failure}}), "it may have backups", restore),
        (
            json!({"backups": [backup("0a", 9, false), backup("0b", 3, true)]}),
            "not is 9 h old",
            "-n shop --backup 0a\n",
        ),
        (
            json!({"backups": [backup("0a --force", 9, false), backup("0b", 3, true)]}),
            "9 h old",
            "--backup ID\n",
        ),
        (
            json!({"backups": [backup("0b", 3, true)]}),
            "all of its backups are damaged",
            "restic alone restores",
        ),
    ] {
        let api = api(without_data(status), &[node("a"), pod.clone()]);
        for object in ["pod/gallery", "pvc/photos"] {
            let text = why(&api, "shop", object).await;
            let (before, after) = text.split_once("accept an empty volume").expect(&text);
            assert_says(before, &[state, remedy]);
            assert_says(after, &["kubectl annotate pvc photos"]);
        }
    }

    let text = why(&api(without_data(json!({})), &[node("a"), pod.clone()]), "shop", "pvc/photos").await;
    assert!(text.contains("accept an empty volume") && !text.contains("volume restore"), "{text}");

    let videos = without_data(backed_up()).map(|object| {
        serde_json::from_str::<Value>(&object.to_string().replace("photos", "videos")).expect("JSON")
    });
    let both = api(without_data(backed_up()), &[&[node("a"), pod], &videos[..]].concat());
    assert_says(&why(&both, "shop", "pvc/photos").await, &[": skiff volume restore --all -n shop\n"]);
}

#[tokio::test]
async fn backups_that_cannot_be_trusted_are_a_problem() {
    let failure = json!({"time": hours_ago(2), "message": "the reason"});
    let (sound, damaged) = (backup("0a", 9, false), backup("0b", 3, true));
    for (backups, health, is_problem, expected) in [
        (
            json!([sound, damaged]),
            json!({"damage": failure}),
            true,
            ["latest backup is damaged", "the reason", "volume backup photos"],
        ),
        (
            json!([damaged, sound]),
            json!({"damage": failure}),
            true,
            ["of 1 of its earlier", "the reason", "volume list photos"],
        ),
        (
            json!([sound]),
            json!({"damage": failure}),
            false,
            ["since repaired", "the reason", "disk or bucket"],
        ),
        (
            json!([sound]),
            json!({"listingFailure": failure}),
            true,
            ["unreadable for 2 h", "the reason", "--volume-backup-repository"],
        ),
        (
            json!([sound]),
            json!({"maintenanceFailure": failure}),
            true,
            ["check of its backups", "the reason", "volume check photos"],
        ),
        (json!([sound]), json!({"leftOut": ["media"]}), true, ["leave out", "media", "Unmount"]),
    ] {
        let api = api(
            photos(json!({"protection": "Scheduled", "backups": backups, "health": health})),
            &[node("a")],
        );
        let text = why(&api, "shop", "pvc/photos").await;
        assert_says(&text, &["last backed up 9 h ago"]);
        assert_says(&text, &expected);

        let (found, _) = explain_unhealthy(&api, None).await.expect("an overview");
        assert_eq!(!found.is_empty(), is_problem, "{text}");
    }
}

#[tokio::test]
async fn a_volume_of_a_lost_node_is_restored_if_it_has_a_backup() {
    let mut dead = node("a");
    dead["status"]["conditions"][0]["status"] = "Unknown".into();
    dead["spec"]["taints"] = json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}]);
    let mut terminating = gallery();
    terminating["spec"]["nodeName"] = "a".into();
    terminating["metadata"]["deletionTimestamp"] = hours_ago(1).into();

    for (objects, state) in [
        (vec![dead.clone(), node("b"), gallery()], "is unreachable"),
        (vec![dead, node("b"), terminating], "is unreachable"),
        (vec![node("b"), gallery()], "no longer exists"),
    ] {
        for object in ["pod/gallery", "pvc/photos"] {
            let text = why(&api(photos(backed_up()), &objects), "shop", object).await;
            assert_says(
                &text,
                &[state, "last backed up 3 h ago", ": skiff volume restore photos -n shop --to b\n"],
            );

            let text = why(&api(photos(json!({"isUnlisted": true})), &objects), "shop", object).await;
            assert_says(&text, &["it may have backups", ": skiff volume restore photos -n shop --to b\n"]);
            assert!(!text.contains("empty volume"), "{text}");

            let text = why(&api(photos(json!({})), &objects), "shop", object).await;
            assert!(text.contains("it has no backup") && !text.contains("skiff volume"), "{text}");
            assert_eq!(text.contains("delete the PVC"), state == "no longer exists", "{text}");
        }

        let videos = photos(backed_up()).map(|object| {
            serde_json::from_str::<Value>(&object.to_string().replace("photos", "videos")).expect("JSON")
        });
        let both = api(photos(backed_up()), &[&objects[..], &videos[..]].concat());
        assert_says(&why(&both, "shop", "pvc/photos").await, &["restore --all", " --lost-nodes"]);
    }
}

#[tokio::test]
async fn a_drain_that_is_stuck_on_a_volume_names_a_node_that_fits_the_pod() {
    let [mut drained, mut small, mut tainted, fitting] = ["a", "b", "c", "d"].map(node);
    drained["spec"]["unschedulable"] = true.into();
    small["status"]["allocatable"]["cpu"] = "500m".into();
    tainted["spec"]["taints"] = json!([{"key": "gpu", "effect": "NoSchedule"}]);
    let objects = [gallery(), drained, small, tainted, fitting];

    let text = why(&api(photos(json!({})), &objects), "shop", "pod/gallery").await;
    assert_says(
        &text,
        &["its data is on node a, which is cordoned", ": skiff volume move photos -n shop --to d\n"],
    );

    let text = why(&api(photos(json!({})), &objects[..4]), "shop", "pod/gallery").await;
    assert_says(&text, &["No other node could take it", "skiff volume move photos -n shop --to NODE"]);

    let text = why(&api(photos(json!({})), &objects[1..]), "shop", "pvc/photos").await;
    assert_eq!(text, "PersistentVolumeClaim shop/photos is bound.\n", "no pod waits for it");
}

#[tokio::test]
async fn a_pod_whose_volumes_are_on_two_nodes_is_told_to_move_the_smaller() {
    let on_b = photos(json!({"usedBytes": 2 * MIB})).map(|object| {
        let text = object.to_string().replace("photos", "videos").replace(r#"\"a\""#, r#"\"b\""#);
        serde_json::from_str::<Value>(&text.replace(r#"["a"]"#, r#"["b"]"#)).expect("JSON")
    });
    let mut pod = gallery();
    let videos = json!({"name": "videos", "persistentVolumeClaim": {"claimName": "videos"}});
    pod["spec"]["volumes"].as_array_mut().expect("volumes").push(videos);
    let objects = [&[pod, node("a"), node("b")], &on_b[..]].concat();

    let text = why(&api(photos(json!({"usedBytes": MIB})), &objects), "shop", "pod/gallery").await;
    assert_says(&text, &["but that of PVC videos on node b", ": skiff volume move photos -n shop --to b\n"]);
}
