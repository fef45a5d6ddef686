//! Volumes that change their node, and what a team may do with its own.

use super::{AGENT, COUNTER, DIRECTORY, REPOSITORY, SERVER, claim, deployment, network};
use crate::setup::procedures::{Host, follow};
use crate::setup::tutorial::assert_shows;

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
    server.assert_refused("move db --to agent-1", "does not tolerate the taint reserved");
    server.run("skiff kubectl taint node agent-1 reserved-");

    // What the old pod has logged last, it has written before.
    server.run("setsid --fork skiff kubectl logs -n shop deployment/db --follow >old.log 2>&1 </dev/null");
    server.wait_for("cat old.log", "1");
    follow(&hosts, "docs/operations/volume-moves.md", "Move a volume");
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
