//! The files of deleted local-path volumes: who gets them back, and when they are purged. Also the paths of a `pathPattern`.

use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};

use crate::api::users;
use crate::harness::machine::{Cluster, Form, binary, until};

/// A server with a user `team` who administers `shop`, and its own kubeconfig.
struct Shop(Cluster);

impl Shop {
    /// `disk` has the options of a tmpfs for the data directory.
    fn start(name: &str, disk: &str) -> Shop {
        let cluster = Cluster::machine(name, Form::Server);
        let data = cluster.data().display().to_string();
        cluster.inside(&format!(
            "mkdir -p {data} && mount -t tmpfs -o {disk} disk {data} && mkdir -p {data}/agent/images && \
             cp out/images/busybox.tar {data}/agent/images"
        ));
        cluster.start_control_plane();
        cluster.api().wait_until_ready::<Node>("skiff-node");

        let shop = Shop(cluster);
        shop.create_namespace();
        shop
    }

    fn create_namespace(&self) {
        self.0.kubectl("create namespace shop");
        self.0.kubectl("-n shop create rolebinding team --clusterrole admin --serviceaccount shop:default");
        self.0.api_in("shop").wait_until_created::<ServiceAccount>("default");

        let token = self.0.kubectl("-n shop create token default");
        let file = self.0.state().join("team.yaml").display().to_string();
        self.0.kubectl(&format!("config view --raw --flatten >{file}"));
        self.0.kubectl(&format!("config --kubeconfig {file} set-credentials team --token {token}"));
        self.0.kubectl(&format!("config --kubeconfig {file} set-context --current --user team"));
        until(30, "the team can use its namespace", || self.team("volume list").is_ok());
    }

    fn skiff(&self, arguments: &str, kubeconfig: &std::path::Path) -> Result<String, String> {
        let line =
            format!("{} {arguments} -n shop --kubeconfig {} 2>&1", binary().display(), kubeconfig.display());
        self.0.try_inside(&line)
    }

    fn admin(&self, arguments: &str) -> Result<String, String> {
        self.skiff(arguments, &self.0.kubeconfig())
    }

    fn team(&self, arguments: &str) -> Result<String, String> {
        self.skiff(arguments, &self.0.state().join("team.yaml"))
    }

    fn create_pod(&self, claim: &str) {
        self.0.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {claim}, namespace: shop}}, spec: {{terminationGracePeriodSeconds: 0,
               volumes: [{{name: v, persistentVolumeClaim: {{claimName: {claim}}}}}],
               containers: [{{name: c, image: 'skiff.local/busybox:1.35', command: [sleep, '5004'],
                 volumeMounts: [{{name: v, mountPath: /data}}]}}]}}}}"
        ));
    }

    fn create_claim(&self, claim: &str, class: &str) {
        self.0.apply(&format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {claim}, namespace: shop}},
               spec: {{storageClassName: {class}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}"
        ));
        self.create_pod(claim);
    }

    /// Runs a command in the pod of a PVC.
    fn run(&self, claim: &str, command: &str) -> String {
        self.0.api_in("shop").wait_until_ready::<Pod>(claim);
        self.0.kubectl(&format!("-n shop exec {claim} -- sh -c '{command}'"))
    }

    fn delete(&self, claim: &str) {
        let volume = self.0.kubectl(&format!("-n shop get pvc {claim} -o jsonpath={{.spec.volumeName}}"));
        self.0.kubectl(&format!("-n shop delete pod/{claim} pvc/{claim} --ignore-not-found --timeout=60s"));
        until(60, "the PV is gone", || !self.0.kubectl("get pv -o name").contains(&volume));
    }

    /// Waits until the administrator's list has the deleted volumes of exactly these PVCs.
    fn wait_for_deleted(&self, expected: &[&str]) {
        until(60, &format!("the deleted volumes are {expected:?}"), || {
            let list = self.admin("volume list").expect("a list");
            let rows = list.split_once("DELETED PVC").map_or("", |(_, rows)| rows).lines().skip(1);
            rows.filter_map(|row| row.split_whitespace().nth(1)).eq(expected.iter().copied())
        });
    }

    fn wait_for_event(&self, reason: &str, expected: &str) {
        let events = format!("get events -A --field-selector reason={reason}");
        until(60, expected, || self.0.kubectl(&events).contains(expected));
    }
}

#[track_caller]
fn assert_refused(outcome: Result<String, String>, expected: &str) {
    let refusal = outcome.expect_err(expected);
    assert!(refusal.contains(expected), "{refusal}");
}

#[test]
fn a_team_gets_its_own_deleted_volume_back_and_never_that_of_an_earlier_namespace() {
    let shop = Shop::start("undelete", "size=600m");
    let cluster = &shop.0;
    shop.create_claim("db", "local-path");
    shop.run("db", "echo rows >/data/file");

    // The PVC requests less than its PV has, and comes back so.
    let volume = format!("pv/{}", cluster.kubectl("-n shop get pvc db -o jsonpath={.spec.volumeName}"));
    cluster.kubectl(&format!(r#"patch {volume} -p '{{"spec": {{"capacity": {{"storage": "5Mi"}}}}}}'"#));
    cluster.wait_for(30, "-n shop pvc/db", ".status.capacity.storage", |size| size == "5Mi");

    // The revert does not wait for the PV's end.
    cluster.kubectl("-n shop delete pod/db pvc/db --timeout=60s");
    assert!(shop.team("history pvc/db --revert").expect("reverted").contains("with its files"));
    shop.create_pod("db");
    assert_eq!(shop.run("db", "cat /data/file"), "rows");
    let sizes =
        "-n shop get pvc db -o jsonpath={.spec.resources.requests.storage}/{.status.capacity.storage}";
    assert_eq!(cluster.kubectl(sizes), "1Mi/5Mi");

    cluster.kubectl("-n shop create role widened --verb get --resource pods");
    cluster.kubectl("-n shop create rolebinding widened --role widened --user newcomer");
    shop.delete("db");
    until(60, "the team sees it", || shop.team("volume list").is_ok_and(|list| list.contains("DELETED PVC")));
    assert_eq!(cluster.inside(&format!("stat -c %a {}/storage/.deleted", cluster.data().display())), "700");
    assert_refused(shop.team("volume purge db"), "only an administrator");
    a_newcomer_is_refused(&shop, volume.trim_start_matches("pv/"));
    shop.team("volume undelete db --as old").expect("brought back");
    shop.create_pod("old");
    assert_eq!(shop.run("old", "cat /data/file"), "rows");

    // Another team gets the name, and has learnt all that the first one's request would say.
    let volume = cluster.kubectl("-n shop get pvc old -o jsonpath={.spec.volumeName}");
    let uid = cluster.kubectl("get namespace shop -o jsonpath={.metadata.uid}");
    cluster.kubectl("delete namespace shop --timeout=120s");
    shop.wait_for_deleted(&["old"]);
    shop.create_namespace();
    let ask = |name: &str, more: &str| {
        let request = format!(r#"{{"id":"a","action":"Undelete","to":"skiff-node"{more}}}"#);
        cluster.try_kubectl(&format!(
            "--as system:serviceaccount:shop:default -n shop create -f - <<'END'
{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}, annotations: {{volume.skiff.dev/request: '{request}'}}}},
  spec: {{volumeName: {volume}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}\nEND"
        ))
    };
    assert_refused(ask("named", &format!(r#","namespaceUid":"{uid}""#)), "grant cluster-admin");
    ask("plain", "").expect("anyone may ask");
    cluster.wait_for(30, "-n shop pvc/plain", ".metadata.annotations", |all| all.contains("keeps no files"));
    assert!(!shop.team("volume list").expect("a list").contains("DELETED PVC"));
    assert_refused(shop.admin("history pvc/old --revert"), "earlier namespace");
    assert_refused(shop.admin("volume undelete old"), &uid);

    shop.admin(&format!("volume undelete old --namespace-uid {uid}")).expect("brought back");
    shop.create_pod("old");
    assert_eq!(shop.run("old", "cat /data/file"), "rows");

    // Once the files are gone, nothing starts empty unasked.
    cluster.kubectl("-n shop delete pvc plain --timeout=60s");
    cluster.kubectl("delete namespace shop --timeout=120s");
    shop.wait_for_deleted(&["old"]);
    shop.admin("volume purge old").expect("purged");
    assert_eq!(cluster.inside(&format!("ls -A {}/storage/.deleted", cluster.data().display())), "");
    assert_refused(shop.admin("history namespace/shop --contents --revert"), "keeps no files");
    assert_eq!(cluster.kubectl("-n shop get pvc,pods -o name"), "");
    assert!(
        shop.admin("history namespace/shop --contents --revert --force")
            .expect("forced")
            .contains("empty volume")
    );
    assert_eq!(shop.run("old", "ls /data"), "");
}

#[test]
fn the_oldest_deleted_volumes_give_way_before_a_write_fails_or_a_pod_is_evicted() {
    let shop = Shop::start("purge-early", "size=600m,nr_inodes=20000");
    let cluster = &shop.0;
    for claim in ["older", "newer"] {
        shop.create_claim(claim, "local-path");
        shop.run(claim, "busybox dd if=/dev/zero of=/data/file bs=1M count=150");
        shop.delete(claim);
    }
    shop.create_claim("live", "local-path");
    shop.wait_for_deleted(&["newer", "older"]);

    // A little more than is free, at up to 200 MiB/s.
    let free = cluster.inside(&format!("df --output=avail -m {} | tail -n 1", cluster.data().display()));
    let pieces = free.trim().parse::<u64>().expect("a number") / 10 + 1;
    let piece = "busybox dd if=/dev/zero of=/data/$n bs=1M count=10; busybox usleep 50000";
    shop.run("live", &format!("set -e; for n in $(busybox seq {pieces}); do {piece}; done"));
    shop.wait_for_event("DeletedVolumePurged", "shop/older early");
    shop.wait_for_deleted(&["newer"]);

    let free = cluster.inside(&format!("df --output=iavail {} | tail -n 1", cluster.data().display()));
    let files = free.trim().parse::<u64>().expect("a number") - 1500;
    shop.run("live", &format!("cd /data; busybox seq -w {files} | busybox xargs busybox touch"));
    shop.wait_for_event("DeletedVolumePurged", "low on inodes");
    shop.wait_for_deleted(&[]);
    assert_eq!(cluster.kubectl("get events -A --field-selector reason=EvictionThresholdMet -o name"), "");
    assert_eq!(cluster.kubectl("-n shop get pod live -o jsonpath={.status.phase}"), "Running");
}

#[test]
fn a_volume_that_fills_its_disk_can_be_deleted() {
    let shop = Shop::start("purge-full", "size=600m");
    let disk = shop.0.state().join("disk").display().to_string();
    shop.0.inside(&format!("mkdir {disk} && mount -t tmpfs -o size=8m disk {disk}"));
    shop.0.apply(&format!(
        "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: small}}, provisioner: rancher.io/local-path,
           volumeBindingMode: WaitForFirstConsumer, parameters: {{nodePath: {disk}}}}}"
    ));
    shop.create_claim("db", "small");
    shop.run("db", "! busybox dd if=/dev/zero of=/data/file bs=1M count=9");

    shop.delete("db");

    shop.wait_for_event("DeletedVolumePurged", "because its disk is full");
    assert_eq!(shop.0.inside(&format!("find {disk} -name file")), "");
}

#[test]
fn files_return_to_the_pvcs_of_a_stateful_set_and_to_a_pv_that_exists_again() {
    let shop = Shop::start("undelete-set", "size=600m");
    let cluster = &shop.0;
    cluster.apply(
        "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db, namespace: shop}, spec: {selector: {matchLabels: {app: db}},
          persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete},
          volumeClaimTemplates: [{metadata: {name: v}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}],
          template: {metadata: {labels: {app: db}}, spec: {terminationGracePeriodSeconds: 0, containers: [{name: c,
            image: 'skiff.local/busybox:1.35', command: [sleep, '5004'], volumeMounts: [{name: v, mountPath: /data}]}]}}}}",
    );
    shop.run("db-0", "echo rows >/data/file");
    cluster.wait_for(60, "-n shop pvc/v-db-0", ".metadata.ownerReferences", |owners| {
        owners.contains("StatefulSet")
    });

    cluster.kubectl("delete namespace shop --timeout=120s");
    shop.admin("history namespace/shop --contents --revert").expect("reverted");
    assert_eq!(shop.run("db-0", "cat /data/file"), "rows");

    // As after the restore of a snapshot, the objects are back without the directory.
    let volume = cluster.kubectl("-n shop get pvc v-db-0 -o jsonpath={.spec.volumeName}");
    cluster.kubectl("-n shop delete statefulset db");
    cluster.kubectl(&format!("wait --for delete pv/{volume} --timeout=60s"));
    shop.admin(&format!("history pv/{volume} --revert")).expect("reverted");
    shop.create_claim("v-db-0", &format!("local-path, volumeName: {volume}"));
    cluster.wait_for(60, "-n shop pvc/v-db-0", ".status.conditions", |all| all.contains("DirectoryMissing"));

    shop.admin("volume undelete v-db-0").expect("brought back");
    assert_eq!(shop.run("v-db-0", "cat /data/file"), "rows");
}

#[test]
fn a_pattern_chooses_the_path_but_never_that_of_other_files() {
    let shop = Shop::start("path-pattern", "size=600m");
    let cluster = &shop.0;
    let disk = cluster.state().join("disk").display().to_string();
    let base = format!("{disk}/skiff-volumes");
    cluster.inside(&format!("mkdir -m 755 {disk} {disk}/photos"));
    cluster.apply(&format!(
        "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: named}}, provisioner: rancher.io/local-path,
           volumeBindingMode: WaitForFirstConsumer, parameters: {{nodePath: {disk}, pathPattern: '{{{{ .PVC.Namespace }}}}/data/'}}}}"
    ));
    shop.create_claim("db", "named");
    shop.run("db", "echo rows >/data/file");
    assert_eq!(cluster.kubectl("get pv -o jsonpath={..local.path}"), format!("{base}/shop/data"));
    let modes = || cluster.inside(&format!("stat -c %a {disk} {base} | xargs"));
    assert_eq!(modes(), "755 700");
    cluster.wait_for(60, "-n shop pvc/db", ".metadata.annotations", |all| all.contains("usedBytes"));

    // Neither its pod nor its deletion reaches the first one's files.
    shop.create_claim("second", "named");
    shop.wait_for_event("FailedMount", "overlaps the directory of another volume");
    shop.delete("second");
    assert_eq!(cluster.inside(&format!("cat {base}/shop/data/file")), "rows");

    shop.delete("db");
    shop.wait_for_deleted(&["db"]);
    cluster.inside(&format!("test ! -e {base}/shop/data"));
    shop.admin("volume undelete db").expect("brought back");
    assert_eq!(cluster.inside(&format!("cat {base}/shop/data/file")), "rows");
    shop.create_pod("db");
    assert_eq!(shop.run("db", "cat /data/file"), "rows");

    // This copy leaves the hidden directories out.
    cluster.kubectl("-n shop delete pod/db --timeout=60s");
    cluster.inside(&format!("mv {base} {base}.old && mkdir {base} && cp -a {base}.old/* {base}"));
    shop.create_pod("db");
    assert_eq!(shop.run("db", "cat /data/file"), "rows");
    assert_eq!(modes(), "755 700");
}

#[test]
fn a_purge_waits_for_its_disk_and_spares_what_another_node_is_deleting() {
    let shop = Shop::start("purge-unmounted", "size=600m");
    let cluster = &shop.0;
    let disk = cluster.state().join("disk").display().to_string();
    cluster.inside(&format!("mkdir {disk} {disk}.away && mount -t tmpfs -o size=100m disk {disk}"));
    cluster.apply(&format!(
        "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: shared}}, provisioner: rancher.io/local-path,
           volumeBindingMode: WaitForFirstConsumer, parameters: {{nodePath: {disk}}}}}"
    ));

    // Another node has created this entry, and is about to rename a volume into it.
    let entry = format!("{disk}/skiff-volumes/.deleted/b2c4d5f6g7");
    cluster.inside(&format!("mkdir -p {entry}"));
    for claim in ["first", "second"] {
        shop.create_claim(claim, "shared");
        shop.run(claim, "echo rows >/data/file");
        shop.delete(claim);
    }
    shop.wait_for_deleted(&["first", "second"]);

    // That node lists the same volumes.
    let listed = cluster.kubectl(
        "get node skiff-node -o jsonpath='{.metadata.annotations.local-path\\.skiff\\.dev/deleted}'",
    );
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Node, metadata: {{name: another, annotations: {{local-path.skiff.dev/deleted: '{listed}'}}}}}}"
    ));
    assert!(shop.admin("volume purge first").expect("purged").contains("on node skiff-node"));
    cluster.inside(&format!("test -d {entry}"));

    // For 0.5: the cause is named before a session is opened.
    let status = r#"{"status": {"nodeInfo": {"kubeletVersion": "v1.37.1+skiff-0.5.0"}}}"#;
    cluster.kubectl(&format!("patch node another --subresource status -p '{status}'"));
    cluster.apply(
        r#"{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: old, namespace: shop,
              annotations: {volume.skiff.dev/request: '{"id":"a","action":"Undelete","to":"another"}'}},
            spec: {volumeName: pvc-1, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}"#,
    );
    let cause = "node another runs Skiff 0.5, which keeps no deleted volumes";
    cluster.wait_for(30, "-n shop pvc/old", ".metadata.annotations", |all| all.contains(cause));
    assert_refused(shop.admin("volume undelete never"), cause);

    // The request stays until the files are gone.
    cluster.inside(&format!("mount --bind {disk} {disk}.away && umount {disk}"));
    let purge = format!(
        "{} volume purge second -n shop --kubeconfig {}",
        binary().display(),
        cluster.kubeconfig().display()
    );
    let outcome = cluster.try_inside(&format!("timeout 5 {purge}"));
    assert!(outcome.is_err(), "{outcome:?}");
    assert!(cluster.kubectl("get node skiff-node -o yaml").contains("purge.local-path.skiff.dev/"));
}

#[test]
fn a_purge_that_fails_is_reported_as_that_and_as_done_only_when_it_is() {
    let shop = Shop::start("purge-fails", "size=600m");
    let cluster = &shop.0;
    shop.create_claim("db", "local-path");
    shop.run("db", "busybox mkdir /data/busy");
    shop.delete("db");
    shop.wait_for_deleted(&["db"]);

    // No removal enters a mount.
    let entry = cluster.inside(&format!("echo {}/storage/.deleted/*", cluster.data().display()));
    let (_, id) = entry.rsplit_once('/').expect("a path");
    cluster.inside(&format!("mount -t tmpfs busy {entry}/data/busy"));
    cluster.kubectl(&format!("annotate node skiff-node purge.local-path.skiff.dev/{id}=wanted"));
    shop.wait_for_event("DeletedVolumeFailedPurge", id);
    assert_eq!(cluster.kubectl("get events -A --field-selector reason=DeletedVolumePurged -o name"), "");
    until(30, "it stays listed", || shop.admin("volume list").expect("a list").contains("being purged"));
    assert_refused(shop.admin("volume undelete db"), "being purged");

    // The next deletion has the directory read again, which otherwise takes a minute.
    cluster.inside(&format!("umount {entry}/gone/busy"));
    shop.create_claim("next", "local-path");
    shop.run("next", "true");
    shop.delete("next");
    shop.wait_for_event("DeletedVolumePurged", "shop/db on request");
    cluster.inside(&format!("test ! -e {entry}"));
}

#[test]
fn each_of_500_deleted_volumes_is_listed_and_can_be_brought_back_or_purged() {
    let shop = Shop::start("many-deleted", "size=600m");
    let cluster = &shop.0;
    for claim in ["kept", "purged"] {
        shop.create_claim(claim, "local-path");
        shop.run(claim, "echo rows >/data/file");
        shop.delete(claim);
    }

    // 500 newer ones of an earlier namespace, which the node finds at the next deletion.
    let shelf = format!("{}/storage/.deleted", cluster.data().display());
    cluster.inside(&format!(
        r#"cd {shelf}; record=$(cat $(grep -l '"kept"' */record.json)); for n in $(seq 1000 1499); do mkdir -p copied$n/data; echo "$record" |
           sed -E "s/\"kept\"/\"old-$n\"/; s/(sequence\":)[0-9]+/\1$n/; s/(namespaceUid\":\"|pvc-)..../\1$n/g" >copied$n/record.json; done"#
    ));
    shop.create_claim("last", "local-path");
    shop.run("last", "true");
    shop.delete("last");

    let count = |list: Result<String, String>| list.expect("a list").matches(" skiff-node ").count();
    until(60, "the administrator sees all", || count(shop.admin("volume list")) == 503);
    until(60, "the team sees its own", || count(shop.team("volume list")) == 3);
    assert!(!cluster.kubectl("get node skiff-node -o yaml").contains(r#""kept""#), "the annotation is full");

    shop.team("volume undelete kept").expect("brought back");
    shop.create_pod("kept");
    assert_eq!(shop.run("kept", "cat /data/file"), "rows");
    for claim in ["purged", "old-1000"] {
        shop.admin(&format!("volume purge {claim}")).expect("purged");
        assert_refused(shop.admin(&format!("volume purge {claim}")), "no node keeps");
    }
    assert_eq!(cluster.inside(&format!("ls {shelf} | wc -l")), "500");
}

/// Neither her old binding to a role that has grown since, nor the old binding of a controller, gets her the deleted PV `volume`.
fn a_newcomer_is_refused(shop: &Shop, volume: &str) {
    let cluster = &shop.0;
    cluster.kubectl(
        r#"-n shop patch role widened --type json -p '[{"op": "add", "path": "/rules/0/verbs/-", "value": "create"}]'"#,
    );
    users::user_command(cluster, "add newcomer -n shop --role admin >newcomer").expect("added");
    let newcomer = cluster.state().join("newcomer");
    until(30, "the newcomer has access", || shop.skiff("volume list", &newcomer).is_ok());
    assert_refused(shop.skiff("volume undelete db --as taken", &newcomer), "was deleted before");
    cluster.kubectl("-n shop delete pvc taken --ignore-not-found --timeout=60s");

    cluster.apply(&format!(
        r#"{{apiVersion: apps/v1, kind: StatefulSet, metadata: {{name: set, namespace: shop}}, spec: {{selector: {{matchLabels: {{a: b}}}},
           template: {{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{{name: c, image: x}}]}}}},
           volumeClaimTemplates: [{{
             metadata: {{name: v, annotations: {{volume.skiff.dev/request: "{{\"id\": \"r\", \"action\": \"Undelete\", \"to\": \"skiff-node\"}}"}}}},
             spec: {{volumeName: {volume}, storageClassName: local-path, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}]}}}}"#
    ));
    until(30, "the template's request is refused", || {
        cluster
            .try_kubectl("-n shop get pvc v-set-0 -o yaml")
            .is_ok_and(|pvc| pvc.contains("was deleted before"))
    });
    cluster.kubectl("-n shop delete statefulset/set pvc/v-set-0 --timeout=60s");

    // An administrator's service account may be beside the controllers'.
    cluster.kubectl("create clusterrolebinding deployer --clusterrole cluster-admin --serviceaccount kube-system:deployer");
    let request = r#"{"id": "r", "action": "Undelete", "to": "skiff-node"}"#;
    let claim = format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: v, annotations: {{volume.skiff.dev/request: '{request}'}}}},
           spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}"
    );
    let create = "--as system:serviceaccount:kube-system:deployer -n shop create --dry-run=server -o yaml";
    until(30, "its request is not limited", || {
        cluster
            .try_kubectl(&format!("{create} -f - <<'END'\n---\n{claim}\nEND"))
            .is_ok_and(|pvc| !pvc.contains("accessSince"))
    });
}
