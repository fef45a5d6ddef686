//! Shares that hang and disks that are slow hold up only what needs them.

use k8s_openapi::api::core::v1::Pod;

use crate::harness::machine::{Cluster, Form, NODE, binary, until};

/// A command that mounts a share which never responds: FUSE, with a server that does not read.
pub fn hung_share_command(directory: &str) -> String {
    format!(
        "mkdir -p {directory} && exec 9<>/dev/fuse && \
         mount -i -c -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0 share {directory} && exec sleep 7001"
    )
}

/// A command that delays each fsync of these processes by 3 s for as long as it runs.
pub fn slow_disk_command(pids: &str) -> String {
    format!(
        "exec strace -qq -f -o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter=3s -p \"{pids}\""
    )
}

pub fn pod_with_volume(name: &str, node: &str, source: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: {node}, terminationGracePeriodSeconds: 0, \
         volumes: [{{name: v, {source}}}], containers: [{{name: c, image: 'skiff.local/busybox:1.35', \
         command: [sleep, '7002'], volumeMounts: [{{name: v, mountPath: /v}}]}}]}}}}\n"
    )
}

/// A PVC with the name of its class, which is provisioned without a pod.
fn claim_of_class(class: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {class}, \
         annotations: {{volume.kubernetes.io/selected-node: skiff-node}}}}, spec: {{storageClassName: {class}, \
         accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}\n"
    )
}

pub fn wait_for_explanation(cluster: &Cluster, object: &str, phrase: &str) {
    let why = format!("{} why {object} --kubeconfig {}", binary().display(), cluster.kubeconfig().display());
    until(90, &format!("skiff why {object} says {phrase:?}"), || {
        cluster.try_inside(&why).unwrap_or_else(|text| text).contains(phrase)
    });
}

fn start_server(cluster: &Cluster, flags: &str) {
    cluster.prepare();
    cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
    cluster.wait_for_server();
    cluster.wait_for(90, "node skiff-node", ".status.conditions[*].reason", |reasons| {
        reasons.contains("KubeletReady")
    });
}

#[test]
fn a_share_that_hangs_holds_up_only_its_pods() {
    let cluster = Cluster::machine("hung-share", Form::Server);
    let share = cluster.state().join("share").display().to_string();
    cluster.start_program("share.log", &hung_share_command(&share));
    until(30, "the share is mounted", || cluster.process("^sleep 7001").is_ok());
    start_server(&cluster, &format!("--default-local-storage-path {share}/volumes"));

    let pod = |name: &str, source: &str| pod_with_volume(name, "skiff-node", source);
    let mut manifest = format!(
        "---\n{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: share}}, spec: {{capacity: {{storage: 1Mi}}, \
         accessModes: [ReadWriteMany], local: {{path: {share}}}, nodeAffinity: {{required: {{nodeSelectorTerms: \
         [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: Exists}}]}}]}}}}}}}}\n\
         ---\n{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: share}}, spec: {{storageClassName: '', \
         volumeName: share, accessModes: [ReadWriteMany], resources: {{requests: {{storage: 1Mi}}}}}}}}\n"
    );
    manifest += &pod("local", "persistentVolumeClaim: {claimName: share}");
    manifest += &pod("untyped", &format!("hostPath: {{path: {share}}}"));
    manifest += &pod("below", &format!("hostPath: {{path: {}}}", cluster.state().display()))
        .replace("mountPath: /v", "mountPath: /v, subPath: share/inner");
    for number in 0..50 {
        manifest += &pod(
            &format!("typed-{number}"),
            &format!("hostPath: {{path: {share}/{number}, type: Directory}}"),
        );
    }
    let disk = cluster.state().join("disk");
    manifest += &format!(
        "---\n{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: disk}}, provisioner: rancher.io/local-path, \
         volumeBindingMode: WaitForFirstConsumer, parameters: {{nodePath: {}}}}}\n",
        disk.display()
    );
    manifest += &(claim_of_class("local-path") + &claim_of_class("disk"));
    cluster.apply(&manifest);
    let doomed = cluster.wait_for(60, "pvc local-path", ".spec.volumeName", |name| !name.is_empty());
    cluster.kubectl("delete pvc local-path --timeout=60s");

    for name in ["local", "untyped", "below", "typed-49"] {
        wait_for_explanation(&cluster, &format!("pod/{name}"), "Wake or repair");
    }
    wait_for_explanation(&cluster, &format!("pv/{doomed}"), "is not responding");
    let agent = cluster.process("skiff agent").expect("the agent runs");
    let waiting = cluster.inside(&format!("grep -sl '^State:.D' /proc/{agent}/task/*/status | wc -l"));
    // A few for each directory of volumes on the share, but not one for each of the 50 pods.
    assert!((1..25).contains(&waiting.parse::<usize>().expect("a count")), "{waiting} threads wait");

    cluster.apply(&pod("unrelated", "persistentVolumeClaim: {claimName: disk}"));
    cluster.api().wait_until_ready::<Pod>("unrelated");
    cluster.kubectl("delete pod/typed-0 pod/unrelated pvc/disk --grace-period 1 --timeout=60s");
    // `ls` leaves out `.deleted`, which keeps the files.
    let list = format!("ls {}/skiff-volumes", disk.display());
    until(60, "the other volume is removed", || cluster.inside(&list).is_empty());

    cluster.inside(&format!("umount --lazy --no-canonicalize {share}"));
    cluster.kill_nine("^sleep 7001");
    cluster.api().wait_until_ready::<Pod>("local");
    cluster.api().wait_until_ready::<Pod>("untyped");
    until(60, "the volume on the share is removed", || !cluster.kubectl("get pv").contains(&doomed));
}

#[test]
fn with_fsyncs_of_three_seconds_an_address_is_announced_and_the_log_says_why_all_is_slow() {
    let cluster = Cluster::machine("slow-disk", Form::Server);
    start_server(&cluster, "--load-balancer-pool 172.30.0.200-172.30.0.210");

    let server = cluster.process("skiff server").expect("the server runs");
    cluster.start_program("strace.log", &slow_disk_command(&server));
    until(30, "the disk is slow", || {
        cluster.try_inside(&format!("grep -q 'TracerPid:.[1-9]' /proc/{server}/status")).is_ok()
    });
    cluster.kubectl("create service loadbalancer web --tcp 80");
    cluster.wait_for(120, "events", ".items[*].reason", |reasons| reasons.contains("AddressAnnounced"));

    let log = std::fs::read_to_string(cluster.state().join("server.log")).expect("a log");
    assert!(log.contains("the disk is slow") && !log.contains("lost the leader lease"), "{log}");
}

#[test]
fn the_managed_etcd_takes_arguments_and_is_defragmented_before_its_quota() {
    let cluster = Cluster::machine("etcd-arguments", Form::Server);
    let flags = "--cluster-init --disable-agent --etcd-expose-metrics --etcd-arg quota-backend-bytes=20000000 \
                 --kube-apiserver-arg etcd-compaction-interval=2s";
    cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
    cluster.wait_for_server();
    let metric = |name: &str| -> f64 {
        let line = format!("curl -s --noproxy '*' http://{NODE}:2381/metrics | sed -n 's/^etcd_{name} //p'");
        cluster.inside(&line).parse().expect("a number")
    };
    assert_eq!(metric("server_quota_backend_bytes"), 20e6);

    let file = cluster.state().join("filler");
    std::fs::write(&file, "x".repeat(300_000)).expect("a file");
    // To 70 % of the quota. The pages that etcd has replaced on the way may be reason enough already.
    let is_defragmented = || metric("disk_backend_defrag_duration_seconds_count") > 0.0;
    for number in (0..60).take_while(|_| metric("mvcc_db_total_size_in_bytes") < 14e6 && !is_defragmented()) {
        cluster.kubectl(&format!("create configmap filler-{number} --from-file {}", file.display()));
    }

    cluster.kubectl("delete --raw /api/v1/namespaces/default/configmaps");
    until(120, "the database is defragmented", is_defragmented);
}
