//! PVCs of the default StorageClass: data outlives its pod and is deleted with the PVC.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use crate::harness::driver::{self, Driver};
use crate::harness::machine::{Cluster, Form, until};

const SET: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      securityContext: {runAsUser: 1000}
      containers:
        - name: c
          image: skiff.local/busybox:1.35
          command: [sh, -c, "date >> /data/starts; touch /part/file && cat /data/starts; sleep 1000"]
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: data, mountPath: /part, subPath: below/here}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: scratch}
spec:
  restartPolicy: Never
  containers:
    - name: c
      image: skiff.local/busybox:1.35
      command: [sh, -c, "echo it works > /tmp/v/file && cat /tmp/v/file"]
      volumeMounts: [{name: v, mountPath: /tmp/v}]
  volumes:
    - name: v
      ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}}
"#;

/// A disk of a driver that has an attacher of its own.
const DISK: &str = r#"
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: disks.example.com}
spec: {attachRequired: true}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  storageClassName: disks
  csi: {driver: disks.example.com, volumeHandle: d-1, fsType: ext4}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: disk}
spec: {accessModes: [ReadWriteOnce], storageClassName: disks, resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: c
      image: skiff.local/busybox:1.35
      command: [sh, -c, "cat /v/words; sleep 1000"]
      volumeMounts: [{name: v, mountPath: /v}]
  volumes: [{name: v, persistentVolumeClaim: {claimName: disk}}]
"#;

/// `cargo xtask vm` tests the file systems that can.
#[test]
fn a_size_that_cannot_be_enforced_refuses_the_pvc_and_a_volume_without_its_limit_reaches_no_pod() {
    let cluster = Cluster::machine("enforced-size", Form::Server);
    cluster.begin();
    let disk = cluster.state().join("disk").display().to_string();
    cluster.inside(&format!("mkdir {disk} && mount -t tmpfs tmpfs {disk}"));
    let wait_for_event = |reason: &str, expected: &str| {
        let events = format!("get events --field-selector reason={reason}");
        until(60, expected, || cluster.kubectl(&events).contains(expected));
    };
    let create_class = |enforce_size: &str| {
        cluster.kubectl("delete storageclass enforced --ignore-not-found");
        cluster.apply(&format!(
            "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: enforced}}, provisioner: rancher.io/local-path,
               volumeBindingMode: WaitForFirstConsumer, parameters: {{enforceSize: '{enforce_size}', nodePath: {disk}/volumes}}}}"
        ));
    };
    let create_pod = |name: &str| {
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 0,
               containers: [{{name: c, image: 'skiff.local/busybox:1.35', command: [sleep, '1000'],
                 volumeMounts: [{{name: v, mountPath: /v}}]}}],
               volumes: [{{name: v, persistentVolumeClaim: {{claimName: data}}}}]}}}}"
        ));
    };

    create_class("yes");
    cluster.apply(
        "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
          spec: {storageClassName: enforced, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}",
    );
    create_pod("first");
    wait_for_event("ProvisioningFailed", r#"the parameter enforceSize must be "true" or "false""#);

    create_class("true");
    let reason =
        format!("its file system, tmpfs at {disk}, has no project quotas; use a directory on XFS or ext4");
    wait_for_event(
        "ProvisioningFailed",
        &format!("node skiff-node cannot enforce sizes in {disk}/volumes: {reason}"),
    );
    assert_eq!(cluster.kubectl("get pv -o name"), "");

    create_class("false");
    cluster.api().wait_until_ready::<Pod>("first");
    cluster.wait_for(60, "node/skiff-node", ".metadata.annotations", |all| !all.contains("size-check."));

    // As if its disk had had quotas when it was provisioned.
    cluster.api().delete::<Pod>("first");
    cluster.kubectl("annotate pv --all local-path.skiff.dev/size-enforced=true");
    create_pod("second");
    wait_for_event("FailedMount", &reason);
    assert_eq!(cluster.kubectl("get pod second -o jsonpath={.status.phase}"), "Pending");
}

#[test]
fn fs_group_keeps_the_modes_that_an_earlier_pod_set_unless_the_policy_is_always() {
    let cluster = Cluster::machine("fs-group", Form::Server);
    cluster.begin();

    let run_pod = |policy: &str, script: &str| {
        cluster.apply(&format!(
            r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: data}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: db}}
spec:
  restartPolicy: Never
  securityContext: {{runAsUser: 1000, fsGroup: 2000, fsGroupChangePolicy: {policy}}}
  containers:
    - name: c
      image: skiff.local/busybox:1.35
      command: [sh, -c, "{script}; stat -c %a:%g /data/key"]
      volumeMounts: [{{name: data, mountPath: /data}}]
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: data}}}}]
"#
        ));
        cluster.wait_for(60, "pod/db", ".status.phase", |phase| phase == "Succeeded");
        let mode_and_group = cluster.kubectl("logs db");

        // The group is not applied while another pod has the volume.
        let uid = cluster.kubectl("get pod db -o jsonpath='{.metadata.uid}'");
        cluster.kubectl("delete pod db");
        until(60, "the pod's directory is removed", || {
            cluster.try_inside(&format!("cd /var/lib/kubelet/pods && test ! -e {uid}")).is_ok()
        });
        mode_and_group
    };

    assert_eq!(run_pod("null", "umask 077; touch /data/key"), "600:2000");
    assert_eq!(run_pod("null", "true"), "600:2000");
    assert_eq!(run_pod("Always", "true"), "660:2000");
}

#[test]
fn data_outlives_its_pod_and_goes_with_its_claim() {
    let cluster = Cluster::machine("storage", Form::Server);
    cluster.inside(&format!("cd {} && mkdir disk && ln -s disk data", cluster.state().display()));
    cluster.begin();
    let class = cluster.kubectl("get storageclass");
    assert!(class.contains("local-path (default)") && class.contains("rancher.io/local-path"), "{class}");
    cluster.apply(SET);
    cluster.api().wait_until_ready::<Pod>("db-0");
    assert!(cluster.kubectl("get pvc data-db-0").contains("Bound"));
    let volume = cluster.kubectl("get pvc data-db-0 -o jsonpath='{.spec.volumeName}'");
    let path = cluster.kubectl(&format!("get pv {volume} -o jsonpath='{{.spec.local.path}}'"));
    assert!(path.ends_with(&format!("/storage/{volume}_default_data-db-0")), "{path}");
    let starts = || cluster.inside(&format!("wc -l < {path}/starts"));
    until(30, "the pod writes", || starts() == "1");
    until(30, "the pod writes to its subPath", || {
        cluster.try_inside(&format!("test -f {path}/below/here/file")).is_ok()
    });
    cluster.inside(&format!("touch {path}/below/here/kept"));
    for (page, expected) in
        [("metrics", r#"persistentvolumeclaim="data-db-0""#), ("stats/summary", "data-db-0")]
    {
        let request = format!("get --raw /api/v1/nodes/skiff-node/proxy/{page}");
        until(60, "the PVC has statistics", || cluster.kubectl(&request).contains(expected));
    }

    let first = cluster.kubectl("get pod db-0 -o jsonpath='{.metadata.uid}'");
    cluster.kubectl("delete pod db-0");
    until(60, "another pod has its name", || {
        let found = cluster.try_kubectl("get pod db-0 -o jsonpath='{.metadata.uid}'");
        found.is_ok_and(|uid| uid != first)
    });
    cluster.api().wait_until_ready::<Pod>("db-0");
    until(30, "what the first pod wrote is there", || cluster.kubectl("logs db-0").lines().count() == 2);
    cluster.inside(&format!("test -f {path}/below/here/kept"));

    cluster.wait_for(60, "pod/scratch", ".status.phase", |phase| phase == "Succeeded");
    assert_eq!(cluster.kubectl("logs scratch"), "it works");

    // A mount in a deleted volume moves with it. The ephemeral volume is not kept.
    let user = cluster.state().join("user").display().to_string();
    cluster.inside(&format!(
        "mkdir {user} {path}/mounted && touch {user}/kept && mount --bind {user} {path}/mounted"
    ));
    cluster.kubectl("delete statefulset db");
    cluster.kubectl("delete pvc data-db-0 --timeout=60s");
    cluster.kubectl("delete pod scratch");
    until(60, "nothing is left", || cluster.kubectl("get pvc,pv -o name").is_empty());
    let kept =
        cluster.inside(&format!("test ! -e {path} && echo {}/storage/.deleted/*", cluster.data().display()));
    cluster.inside(&format!("test -f {kept}/data/below/here/kept"));

    // Its purge leaves what is mounted alone.
    let id = kept.rsplit('/').next().expect("an ID");
    cluster.kubectl(&format!("annotate node skiff-node purge.local-path.skiff.dev/{id}=wanted"));
    let refusals = "get events --field-selector reason=DeletedVolumeFailedPurge";
    until(60, "the kubelet refuses the removal", || cluster.kubectl(refusals).contains("is a mount point"));
    cluster.inside(&format!("test -f {user}/kept && umount {kept}/gone/mounted"));
    a_disk_is_attached_where_its_pod_is(&Arc::new(cluster));
}

fn a_disk_is_attached_where_its_pod_is(cluster: &Arc<Cluster>) {
    cluster.apply(DISK);
    let wanted = "disks.example.com skiff-node disk";
    let paths =
        "{.items[*].spec.attacher} {.items[*].spec.nodeName} {.items[*].spec.source.persistentVolumeName}";
    let attachments = || cluster.kubectl(&format!("get volumeattachments -o jsonpath='{paths}'"));
    until(30, "the attachment", || attachments() == wanted);
    let words = "driver name disks.example.com not found in the list of registered CSI drivers";
    until(30, "the kubelet says what is missing", || cluster.kubectl("get events").contains(words));

    let labels = || cluster.get("node skiff-node")["metadata"]["labels"].clone();
    let mut expected = labels();
    expected["topology.disks.example.com/rack"] = "r1".into();
    let _driver = Driver::start(cluster, "disks.example.com");
    cluster.wait_for(30, "csinode/skiff-node", ".spec.drivers[*].nodeID", |id| id == "machine-1");
    let attachment = cluster.kubectl("get volumeattachments -o name");
    let attached = r#"{"status": {"attached": true}}"#;
    cluster.kubectl(&format!("patch {attachment} --subresource=status --type=merge -p '{attached}'"));
    cluster.api().wait_until_ready::<Pod>("reader");
    until(30, "the pod reads its disk", || cluster.kubectl("logs reader") == driver::WORDS);
    let in_use = cluster.kubectl("get node skiff-node -o jsonpath='{.status.volumesInUse[*]}'");
    assert_eq!(in_use, "kubernetes.io/csi/disks.example.com^d-1");

    cluster.kubectl("delete pod reader --timeout=30s");
    until(30, "it is detached", || attachments().trim().is_empty());
    cluster.kubectl("delete pvc/disk pv/disk csidriver/disks.example.com --timeout=30s");

    assert_eq!(labels(), expected);
    cluster.inside(&format!("rm {}/agent/plugins_registry/*", cluster.data().display()));
    cluster.wait_for(30, "csinode/skiff-node", ".spec.drivers[*].nodeID", str::is_empty);
    assert_eq!(labels(), expected, "a driver that goes away changes no label");
}
