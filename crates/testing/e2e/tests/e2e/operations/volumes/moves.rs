//! Volumes that change their node, and what a team may do with its own.

use super::{AGENT, COUNTER, DIRECTORY, IDLE, REPOSITORY, SERVER, claim, deployment, network};
use crate::setup::procedures::{Host, follow};
use crate::setup::tutorial::assert_shows;

const MOVES: &str = "docs/operations/volume-moves.md";
const NODES_OF_VOLUMES: &str =
    "skiff volume list -n shop | awk '$2 == \"db\" || $2 == \"logs\" { print $3 }' | head -n 2 | xargs";

/// A Deployment with the PVC of its name, and these further fields of its pods.
fn deployment_with(name: &str, fields: &str, container: &str) -> String {
    deployment(name, container).replace("volumes: [", &format!("{fields} volumes: ["))
}

#[test]
fn a_volume_moves_while_it_is_written_and_is_restored_when_its_node_dies() {
    let network = network("volume-move");
    let hosts = [SERVER, AGENT].map(|(name, address)| Host::start(&network, name, address));
    let [server, agent] = &hosts;
    hosts.iter().for_each(|host| host.equip(&["busybox"]));
    server.install_server(&format!(
        "{REPOSITORY}\nkube-controller-manager-arg: [node-monitor-grace-period=15s]"
    ));
    server.start_counter();
    server.create_odd_files();
    let odd_files = server.describe_odd_files(DIRECTORY);
    agent.join(server);

    server.assert_refused("move db --to server-1", "is on node server-1 already");
    server.assert_refused("move db --to nowhere", "node nowhere does not exist");
    server.run("skiff kubectl taint node agent-1 reserved:NoSchedule");
    server
        .assert_refused("move db --to agent-1", "cannot run on node agent-1: node(s) had untolerated taint");
    server.run("skiff kubectl taint node agent-1 reserved-");

    // What the old pod has logged last, it has written before.
    server.run("setsid --fork skiff kubectl logs -n shop deployment/db --follow >old.log 2>&1 </dev/null");
    server.wait_for("cat old.log", "1");
    follow(&hosts, MOVES, "Move a volume");
    server.wait_for_counter("agent-1");
    let first_of_new: u64 =
        server.wait_for("skiff kubectl logs -n shop deployment/db | head -n 1", "").parse().unwrap();
    let last_of_old: u64 = server.run("grep -E '^[0-9]+$' old.log | tail -n 1").parse().unwrap();
    assert!(first_of_new > last_of_old, "{first_of_new} was written again");
    assert_eq!(agent.describe_odd_files(DIRECTORY), odd_files);
    assert_eq!((server.directories().as_str(), agent.directories().as_str()), ("", "shop_db"));

    // The agent has no way to the repository but the server.
    agent.run("umount /mnt/backup");
    server.volume("backup db");

    // It is only cut off, so its pod goes on writing.
    let link = agent.run("ip -o route get 172.30.0.11 | sed -E 's/.* dev ([^ ]+).*/\\1/'");
    agent.run(&format!("nft add table inet cut; nft add chain inet cut in '{{ type filter hook input priority -300; }}'; nft add rule inet cut in iifname {link} drop"));
    server.wait_for("skiff kubectl get node agent-1", "NotReady");
    server.assert_refused(
        "move db --to server-1",
        "node agent-1 is not ready; if it is lost, use `skiff volume restore --to`",
    );
    server.assert_refused("restore db", "choose another with --to");
    assert_shows(
        &server.volume("restore db --to server-1"),
        "If node agent-1 returns, its copy is set aside and kept",
    );
    server.wait_for_counter("server-1");
    assert_eq!(server.describe_odd_files(DIRECTORY), odd_files);

    agent.run("nft delete table inet cut");
    agent.wait_for_directories("replaced");
    server.wait_for("skiff volume list db -n shop", "kept copy: agent-1:");
    server.wait_for_counter("server-1");

    // After the PVC's deletion, the volume and both of its earlier copies are only kept as deleted ones.
    server.run("skiff kubectl delete -n shop deployment/db pvc/db");
    server.wait_for("skiff kubectl get pv", "No resources found");
    assert_eq!(server.directories() + &agent.directories(), "");
    server.wait_for("skiff volume list | grep -c 'an earlier copy'", "2");

    server.volume("undelete db");
    server.create(&[deployment("db", COUNTER)]);
    server.wait_for_counter("server-1");
    let copy = server.run("skiff volume list | awk '/agent-1.*an earlier copy/ { print $(NF - 3) }'");
    server.volume(&format!("undelete db --id {copy} --as copy"));
    assert_eq!(agent.describe_odd_files("/var/lib/skiff/storage/*_shop_copy"), odd_files);
}

/// The namespace's quota is full, which must hide no other refusal.
fn assert_admission_refuses_move(server: &Host<'_>) {
    server.run("skiff kubectl label namespace shop pod-security.kubernetes.io/enforce=restricted");
    server.wait_for("skiff kubectl run probe -n shop --image none --dry-run=server", "violates PodSecurity");
    server.assert_refused("move db", "would not be created again…violates PodSecurity");
    server.run("skiff kubectl label namespace shop pod-security.kubernetes.io/enforce-");

    // It is the controller that has to be admitted.
    server.create(&[
        r#"{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: freeze}, spec: {
             matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]},
             validations: [{message: frozen, expression: "'system:masters' in request.userInfo.groups"}]}}"#
            .to_owned(),
        "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: freeze},
          spec: {policyName: freeze, validationActions: [Deny]}}"
            .to_owned(),
    ]);
    let probe =
        "skiff kubectl run probe -n shop --image none --dry-run=server --as system:kube-controller-manager";
    server.wait_for(probe, "frozen");
    server.assert_refused("move db", "would not be created again…frozen");
    server.run("skiff kubectl delete validatingadmissionpolicybinding freeze");
    server.wait_for(probe, "exceeded quota");
}

#[test]
fn a_move_is_refused_if_a_pod_would_stay_down_or_a_volume_be_deleted() {
    let network = network("volume-refusals");
    let [server, agent] = &[SERVER, AGENT].map(|(name, address)| Host::start(&network, name, address));
    server.equip(&["busybox"]);
    agent.equip(&["busybox"]);
    server.install_server(REPOSITORY);

    let apart = "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [
        {topologyKey: kubernetes.io/hostname, namespaceSelector: {}, labelSelector: {matchLabels: {app: rival}}}]}},";
    let scratch =
        "volumes: [{name: tmp, ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce],
        resources: {requests: {storage: 1Mi}}}}}}, ";
    let mounts = "volumeMounts: [{name: tmp, mountPath: /tmp}, ";
    let render = deployment("render", IDLE).replace("volumes: [", scratch).replace("volumeMounts: [", mounts);
    server.create(&[claim("db"), deployment_with("db", apart, COUNTER), claim("render"), render]);
    server.wait_for_counter("server-1");
    server.run("skiff kubectl rollout status deployment/render -n shop --timeout 120s");
    agent.join(server);

    let ephemeral = server.run("skiff kubectl get pvc -n shop -o name | grep tmp");
    server.assert_refused(
        &format!("move {ephemeral} --force"),
        "would be deleted, and PVC render-…-tmp with it",
    );
    server.assert_refused(
        "move render --to agent-1 --force",
        "-tmp with it. If that may be lost, stop the pod",
    );
    server.assert_refused("restore render --force", "-tmp with it");

    // A team learns nothing about the other's pod.
    server.run(
        r#"skiff kubectl run secret --labels app=rival --image skiff.local/busybox:1.35 \
             --overrides '{"spec": {"nodeName": "agent-1", "terminationGracePeriodSeconds": 0}}' --command -- sleep 5000"#,
    );
    for arguments in ["move db --to agent-1", "move db", "restore db --to agent-1"] {
        let refusal = server.try_run(&format!("skiff volume {arguments} -n shop")).expect_err(arguments);
        assert_shows(&refusal, "cannot run…anti-affinity");
        assert!(!refusal.contains("secret"), "{refusal}");
    }
    server.run("skiff kubectl delete pod secret");

    server.run(
        r#"skiff kubectl create cronjob report -n shop --image none --schedule '0 0 1 1 *'
           skiff kubectl patch cronjob report -n shop -p '{"spec": {"jobTemplate": {"spec": {"template": {"spec": {
             "nodeName": "server-1", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "db"}}]}}}}}}'"#,
    );
    server.assert_refused("move db --to agent-1", "a pod of CronJob report cannot run…nodeName server-1");
    server.run("skiff kubectl delete cronjob report -n shop");

    server.run("skiff kubectl cordon server-1");
    server.assert_refused("restore db", "cannot run on node server-1: node(s) were unschedulable");

    // A quota that is exactly full has space for a successor.
    server.run("skiff kubectl create quota pods -n shop --hard pods=1");
    server.wait_for("skiff kubectl get quota -n shop", "2/1");
    server.assert_refused("move db", "exceed the ResourceQuota pods");
    server.run(r#"skiff kubectl patch quota pods -n shop -p '{"spec": {"hard": {"pods": "2"}}}'"#);
    server.wait_for("skiff kubectl get quota -n shop", "2/2");

    assert_admission_refuses_move(server);

    // A team may read neither PVs nor Nodes.
    server.run(
        "skiff kubectl create rolebinding edit -n shop --clusterrole edit --user shop; skiff kubeconfig --user shop >shop.yaml",
    );
    let report = server
        .try_run("KUBECONFIG=shop.yaml skiff volume move --all --from server-1 -n shop")
        .expect_err("a volume stays");
    assert_shows(&report, "to node agent-1…shop/render stays…-tmp stays: it is an ephemeral volume");
    server.wait_for_counter("agent-1");
    server.run("skiff kubectl get pvc -n shop -o name | grep tmp");
}

/// Has the API server refuse to point the PV of `db` to another node, until the binding `fault` is deleted.
fn keep_db_on_server(server: &Host<'_>) {
    server.create(&[
        r#"{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: fault}, spec: {
             matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [persistentvolumes]}]},
             validations: [{message: injected, expression: "object.spec.claimRef.name != 'db' ||
               object.metadata.annotations['local.path.provisioner/selected-node'] == 'server-1'"}]}}"#
            .to_owned(),
        "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: fault},
          spec: {policyName: fault, validationActions: [Deny]}}"
            .to_owned(),
    ]);
    server.wait_for(
        "skiff kubectl annotate pv --all --overwrite --dry-run=server local.path.provisioner/selected-node=other",
        "injected",
    );
}

#[test]
fn the_volumes_of_a_pod_move_together_or_not_at_all() {
    let network = network("volume-together");
    let hosts = [SERVER, AGENT].map(|(name, address)| Host::start(&network, name, address));
    let [server, agent] = &hosts;
    hosts.iter().for_each(|host| host.equip(&["busybox"]));
    server.install_server(REPOSITORY);

    // Its pod does not stop while there is a file `busy`.
    let slow = "lifecycle: {preStop: {exec: {command: [sh, -c, 'while [ -e /logs/busy ]; do busybox usleep 100000; done']}}}";
    let db = deployment("db", &format!("{COUNTER}, {slow}"))
        .replace("terminationGracePeriodSeconds: 1", "terminationGracePeriodSeconds: 600")
        .replace("volumes: [", "volumes: [{name: logs, persistentVolumeClaim: {claimName: logs}}, ")
        .replace("volumeMounts: [", "volumeMounts: [{name: logs, mountPath: /logs}, ");
    server.create(&[claim("db"), claim("logs"), db]);
    server.wait_for_counter("server-1");
    agent.join(server);

    // The target is lost to the pod at the last moment, and its own node is cordoned.
    server.run(
        "cd /var/lib/skiff/storage/*_shop_logs; echo kept >note; touch busy; cd - >/dev/null; skiff kubectl cordon server-1
         setsid --fork skiff volume move --all --from server-1 -n shop >move.log 2>&1 </dev/null",
    );
    server.wait_for("skiff kubectl get pods -n shop", "Terminating");
    server.run("skiff kubectl cordon agent-1; rm /var/lib/skiff/storage/*_shop_logs/busy");
    server.wait_for("cat move.log", "shop/db stays…cannot run on node agent-1");
    // The next volume's turn comes only once the pod is back.
    server.run("skiff kubectl get pods -n shop | grep -q '1/1 *Running'");
    server.wait_for("cat move.log", "not ready for a drain");
    server.wait_for_counter("server-1");
    assert_eq!(
        (server.run(NODES_OF_VOLUMES).as_str(), agent.directories().as_str()),
        ("server-1 server-1", "")
    );
    server.run("skiff kubectl uncordon server-1 agent-1");

    // The second of the two switches fails.
    keep_db_on_server(server);
    server.run("setsid --fork skiff volume move db -n shop >move.log 2>&1 </dev/null");
    server.wait_for(NODES_OF_VOLUMES, "server-1 agent-1");
    server.run("systemctl restart skiff-server");
    server.wait_for("skiff kubectl delete validatingadmissionpolicybinding fault", "deleted");
    server.wait_for("cat move.log", "to node agent-1, after the other volumes of its pods");
    server.wait_for_counter("agent-1");

    // The second replica is created again only while the first is ready.
    server.run("skiff kubectl cordon server-1");
    server.create(&[format!(
        "{{apiVersion: apps/v1, kind: StatefulSet, metadata: {{name: set}}, spec: {{replicas: 2, selector: {{matchLabels: {{app: set}}}},
           volumeClaimTemplates: [{}], template: {{metadata: {{labels: {{app: set}}}}, spec: {{terminationGracePeriodSeconds: 0,
             containers: [{{name: c, volumeMounts: [{{name: v, mountPath: /data}}], {IDLE}}}]}}}}}}}}",
        claim("v")
    )]);
    server.run("skiff kubectl rollout status statefulset/set -n shop --timeout 120s; skiff kubectl uncordon server-1");

    follow(&hosts, MOVES, "Move all volumes off a node");
    server.wait_for_counter("server-1");
    // The source of the move that was completed after the restart is kept.
    assert_eq!(server.directories(), "replaced shop_db shop_logs shop_v-set-0 shop_v-set-1");
    server.run("grep -q kept /var/lib/skiff/storage/*_shop_logs/note; skiff kubectl uncordon agent-1");

    // Without its node, the server chooses another for a restore.
    server.volume("backup db");
    server.volume("backup logs");
    assert_shows(&server.volume("move logs"), "have moved with it: db");
    server.wait_for_counter("agent-1");
    agent.run("systemctl stop skiff-agent");
    server.run("skiff kubectl delete node agent-1");
    assert_shows(
        &server.volume("restore db"),
        "on node server-1…wait until these PVCs are on node server-1 too: logs",
    );
    server.volume("restore logs");
    server.wait_for_counter("server-1");
}

#[test]
fn the_path_of_a_pattern_is_backed_up_restored_and_moved_only_for_its_own_volume() {
    let network = network("volume-pattern");
    let [server, agent] = &[SERVER, AGENT].map(|(name, address)| Host::start(&network, name, address));
    server.equip(&["busybox"]);
    agent.equip(&["busybox"]);
    server.install_server(REPOSITORY);
    server.create(&[
        "{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: rancher.io/local-path,
        metadata: {name: named, annotations: {storageclass.kubernetes.io/is-default-class: 'true'}},
        volumeBindingMode: WaitForFirstConsumer, parameters: {pathPattern: all/data}}"
            .to_owned(),
    ]);
    server.run("skiff kubectl delete storageclass local-path");
    server.start_counter();

    server.create(&[claim("second"), deployment("second", COUNTER)]);
    server.wait_for("skiff kubectl get events -n shop", "overlaps the directory of another volume");
    server.assert_refused("backup second", "overlaps the directory of another volume");
    server.run("skiff kubectl delete -n shop deployment/second pvc/second");

    server.volume("backup db");
    server.volume("restore db");
    server.wait_for_counter("server-1");
    server.run("test -s /var/lib/skiff/storage/all/data/log");

    agent.join(server);
    server.volume("move db --to agent-1");
    server.wait_for_counter("agent-1");
    assert_eq!(agent.directories(), "shop_db");
    server
        .run("test ! -e /var/lib/skiff/storage/all/data; test -s /var/lib/skiff/storage/.deleted/*/data/log");
}

#[test]
fn a_team_restores_its_own_volumes_and_reaches_no_others() {
    let network = network("volume-teams");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.install_server(REPOSITORY);
    server.start_counter();
    server.run(
        "skiff kubectl create namespace other
         skiff kubectl create rolebinding edit -n shop --clusterrole edit --user shop
         skiff kubectl create rolebinding edit -n other --clusterrole edit --user other
         skiff kubectl create clusterrole resizer --verb get,patch --resource pvc,pv
         skiff kubectl create clusterrolebinding resizer --clusterrole resizer --user resizer
         for user in shop other resizer; do skiff kubeconfig --user $user >$user.yaml; done",
    );
    let run_as =
        |user: &str, command: &str| server.try_run(&format!("KUBECONFIG={user}.yaml skiff {command}"));
    let assert_refused =
        |user, command: &str, expected| assert_shows(&run_as(user, command).expect_err(command), expected);

    run_as("shop", "volume backup db -n shop").unwrap();
    assert_shows(&run_as("shop", "volume list -n shop").unwrap(), "shop … db … server-1");
    assert_shows(&run_as("shop", "volume restore db -n shop --as copy").unwrap(), "restored backup");
    server.run("test -s /var/lib/skiff/storage/restored-*_shop_copy/log");

    // A failed restore leaves no empty PVC that a pod could take for the data.
    assert_refused(
        "shop",
        "volume restore db -n shop --as second --backup ffff",
        "PVC db has no backup ffff, but",
    );
    server.wait_for("skiff kubectl get pvc second -n shop", "NotFound");

    assert_refused("other", "volume backup db -n shop", "forbidden");
    assert_refused(
        "other",
        "volume restore db -n other --size 1Gi",
        "the repository has no backup of PVC db",
    );
    assert_refused("resizer", "volume restore db -n shop", "requires permission to create pods");
    let name = server.run("skiff kubectl get pvc db -n shop -o jsonpath={.spec.volumeName}");
    assert_refused(
        "resizer",
        &format!("kubectl annotate pv {name} --overwrite volume.skiff.dev/record={{}}"),
        "cluster-admin",
    );
    let elsewhere = format!(r#"kubectl patch pv {name} -p '{{"spec": {{"local": {{"path": "/etc"}}}}}}'"#);
    assert_refused("resizer", &elsewhere, "immutable");

    // A pod without a controller is deleted only on request.
    server.create(&["{apiVersion: v1, kind: Pod, metadata: {name: bare}, spec: {terminationGracePeriodSeconds: 1,
        volumes: [{name: v, persistentVolumeClaim: {claimName: copy}}], containers: [{name: c, image: 'skiff.local/busybox:1.35',
        command: [sleep, '5000'], volumeMounts: [{name: v, mountPath: /data}]}]}}"
        .to_owned()]);
    server.run("skiff kubectl wait -n shop pod/bare --for condition=Ready --timeout 120s");
    assert_eq!(server.volume("backup copy").matches("paused").count(), 0, "nothing has changed");
    server.assert_refused("restore copy", "pod bare would be deleted");

    // A namespace that is created again may be another team's.
    let uid = server.run("skiff kubectl get namespace shop -o jsonpath={.metadata.uid}");
    server.run(
        "skiff kubectl delete namespace shop; skiff kubectl create namespace shop
         skiff kubectl create rolebinding edit -n shop --clusterrole edit --user other",
    );
    let from_earlier = format!("volume restore db -n shop --size 1Gi --namespace-uid {uid}");
    assert_refused("other", &from_earlier, "cluster-admin");
    assert_refused("other", "volume restore db -n shop --size 1Gi", "the repository has no backup of PVC db");
    server.wait_for("skiff kubectl get pvc db -n shop", "NotFound");
    server.run(&format!("skiff {from_earlier}; test -s {DIRECTORY}/log"));
}

#[test]
fn a_mount_inside_a_volume_is_named_and_never_verified_or_erased() {
    let network = network("volume-mount");
    let [server, agent] = &[SERVER, AGENT].map(|(name, address)| Host::start(&network, name, address));
    server.equip(&["busybox"]);
    agent.equip(&["busybox"]);
    server.install_server(REPOSITORY);
    server.start_counter();
    agent.join(server);
    server.run(&format!("cd {DIRECTORY}; mkdir disk; mount -t tmpfs tmpfs disk; echo rows >disk/table"));

    assert_shows(&server.volume("backup db"), "it leaves out what is mounted inside the volume, at disk");

    let pods = || server.run("skiff kubectl get pods -n shop -o name");
    let before = pods();
    server.assert_refused("move db --to agent-1", "mounted inside the volume, at disk. Unmount that");
    assert_eq!(pods(), before);

    let moved = server.volume("move db --to agent-1 --force");
    assert_shows(&moved, "but left out what is mounted inside the volume, at disk");
    assert!(!moved.contains("verified"), "{moved}");
    server.wait_for_counter("agent-1");
    assert_eq!(server.run("cat /var/lib/skiff/storage/*replaced*/disk/table"), "rows");
}
