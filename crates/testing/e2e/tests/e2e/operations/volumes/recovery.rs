//! The snapshots of the cluster in the repository, without which its backups die with the server, and the recovery from them.

use super::{AGENT, DIRECTORY, IDLE, IN_S3, PASSPHRASE, REPOSITORY, SERVER, claim, deployment, network};
use crate::harness::machine::{Cluster, repository, require_files, until};
use crate::setup::procedures::{Host, follow};
use crate::setup::tutorial::assert_shows;

const SNAPSHOTS: &str = "/mnt/backup/volumes/cluster-snapshots";
const PAGE: &str = "docs/operations/recovery.md";
const POOL: &str = "172.30.0.100";

impl Host<'_> {
    /// Starts a Deployment with a PVC of its name on a node, and writes that name into the volume.
    fn start_on(&self, node: &Host<'_>, name: &str) {
        let others = format!("-l kubernetes.io/hostname!={}", node.name);
        self.run(&format!("skiff kubectl cordon {others} || true"));
        self.create(&[claim(name), deployment(name, IDLE)]);
        self.run(&format!("skiff kubectl rollout status deployment/{name} -n shop --timeout 120s"));
        self.run(&format!("skiff kubectl uncordon {others} || true"));
        node.run(&format!("echo rows of {name} >$(echo /var/lib/skiff/storage/*_shop_{name})/table"));
    }

    fn wait_for_rows(&self, pod: &str, name: &str) {
        self.wait_for(
            &format!("skiff kubectl exec -n shop {pod} -- busybox cat /data/table"),
            &format!("rows of {name}"),
        );
    }

    fn replace_disk(&self) {
        self.machine.switch_off();
        self.boot_with_empty_disk();
        self.equip(&["busybox"]);
    }
}

/// Whether any machine responds to ARP for the load balancer's address. A former node would still have rules for it.
fn is_pool_announced(network: &Cluster) -> bool {
    let probe = format!("ip neighbour flush all; curl -s -m 3 {POOL} || true; ip neighbour show {POOL}");
    network.inside(&probe).contains("lladdr")
}

#[test]
fn a_bucket_and_the_passphrase_bring_back_a_destroyed_data_directory() {
    let network = network("volume-sealed-s3");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.start_s3("bucket");
    server.install_server(&format!("{IN_S3}\n{PASSPHRASE}"));

    // The PVC is younger than the repository's first snapshot.
    server.wait_for(
        "skiff snapshot list",
        "true … <this> … s3:http://127.0.0.1:5000/bucket/cluster/cluster-snapshots/",
    );
    server.start_counter();
    server.run(&format!("echo rows >$(echo {DIRECTORY})/only-copy"));
    assert_shows(&server.volume("backup db"), "saved backup");
    let list = "skiff snapshot list | awk '/cluster-snapshots/ {print $1}'";
    let snapshots = server.run(list);

    // An empty cluster adds nothing to the repository, and so does not become its latest.
    let destroy = "skiff stop; mv /var/lib/skiff/agent/images .; rm -r /var/lib/skiff
                   mkdir -p /var/lib/skiff/agent; mv images /var/lib/skiff/agent";
    server.run(&format!("{destroy}; systemctl start skiff-server"));
    server.wait_for("skiff why", "in the volume repository…another key than this cluster");
    assert_eq!(server.run(list), snapshots);

    server.run(destroy);
    let refusal = server
        .try_run("echo guess >wrong; skiff snapshot restore latest-in-repository --passphrase-file wrong");
    assert_shows(&refusal.expect_err("another passphrase"), "the passphrase is wrong");

    // The keys stay in the shell's environment, and the server has not started when the volumes are asked for.
    let restored = server.run(
        "mv /etc/skiff/passphrase given; rm -r /etc/skiff /etc/systemd/system/*
         export AWS_ACCESS_KEY_ID=new AWS_SECRET_ACCESS_KEY=renewed
         skiff snapshot restore latest-in-repository --passphrase-file given --volume-backup-repository s3:http://127.0.0.1:5000/bucket/cluster
         rm given; skiff volume restore --all >restored & skiff install server; wait $!; cat restored
         grep -rh aws_secret /etc/skiff; stat -c %a /etc/skiff/* | sort -u",
    );
    assert_shows(&restored, "wrote /etc/skiff/config.yaml with…shop/db: restored backup…= renewed\n600");
    server.wait_for_counter("server-1");
    assert_eq!(server.run(&format!("cat {DIRECTORY}/only-copy")), "rows");

    assert_eq!(server.run("skiff volume restore --all"), "shop/db: has its data on node server-1");

    // The snapshot was taken during the backup, which has succeeded all the same.
    let listed = server.volume("list");
    assert!(!listed.contains("failed"), "{listed}");
    assert_eq!(server.run(list), snapshots);
}

#[test]
fn a_backup_is_not_called_saved_until_a_snapshot_has_its_key() {
    let network = network("volume-sealed");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.install_server("etcd-snapshot-retention: 1");
    server.start_counter();

    // The backups of an upgraded server go on, and no snapshot follows them in plain text.
    server.restart_as_after_a_package_upgrade(
        "volume-backup-repository: /mnt/backup/volumes\nvolume-backup-schedule: \"@every 24h\"",
    );
    let said = server.wait_for("skiff volume backup db -n shop", "is in the repository, but its key is not");
    assert!(!said.contains("saved"), "{said}");
    server.wait_for("skiff why", "no passphrase…/mnt/backup/volumes");
    server.run(&format!("test ! -e {SNAPSHOTS}"));

    server.run(&format!(
        "touch {SNAPSHOTS}; echo '{PASSPHRASE}' >>/etc/skiff/config.yaml; systemctl restart skiff-server"
    ));
    server.wait_for("skiff why", "cannot keep snapshots of the cluster");
    server.wait_for("skiff volume backup db -n shop || echo failed", "that a recovery needs is not…failed");

    // The scheduled retry, which the earlier times make due, adds the snapshot and does not repeat the backup.
    let backups = "ls /mnt/backup/volumes/shop_*/db/snapshots";
    let before = server.run(backups);
    server.run(&format!(
        r#"rm {SNAPSHOTS}; pv=$(skiff kubectl get pv -o name)
           record=$(skiff kubectl get $pv -o 'jsonpath={{.metadata.annotations.volume\.skiff\.dev/record}}' |
             sed -E 's/("backedUp":"|"backupFailure":\{{[^}}]*"time":")[0-9]+/\12000/g')
           skiff kubectl annotate --overwrite $pv "volume.skiff.dev/record=$record""#
    ));
    server.wait_for(
        "skiff volume list -n shop | grep -c 'backup failed' | sed 's/^/failures: /'",
        "failures: 0",
    );
    assert_eq!(server.run(backups), before);

    // The retention leaves another cluster's snapshot, whose number the later ones exceed.
    assert_shows(&server.volume("backup db"), "saved backup");
    server.run(&format!("cd {SNAPSHOTS}; cp $(ls | tail -n 1) cluster-0123456789abcdef-9000000000"));
    for _ in 0..2 {
        assert_shows(&server.volume("backup db"), "saved backup");
    }
    let left = server.run(&format!("ls {SNAPSHOTS} | sed 's/.*-//' | sort | xargs"));
    assert!(left.ends_with("9000000000 9000000002") && !left.contains("9000000001"), "{left}");
    assert_shows(
        &server.run("skiff snapshot verify latest-in-repository"),
        "-9000000002\n…, encrypted\nit has",
    );

    server.run("skiff snapshot delete cluster-0123456789abcdef-9000000000");
    let refusal = server.try_run(&format!("skiff snapshot delete $(ls {SNAPSHOTS} | tail -n 1)"));
    assert_shows(&refusal.expect_err("the newest"), "which a recovery of the volumes needs");
}

#[test]
fn a_site_is_rehearsed_and_recovered_with_its_settings_and_only_missing_volumes() {
    let network = network("volume-site");
    let hosts = [SERVER, AGENT, ("spare-1", "172.30.0.15")]
        .map(|(name, address)| Host::start(&network, name, address));
    let [server, agent, spare] = &hosts;
    hosts.iter().for_each(|host| host.equip(&["busybox"]));
    server.run(&format!(
        "cp /etc/skiff/passphrase snapshot-passphrase; echo '{REPOSITORY}' >>/etc/skiff/config.yaml
         echo '{{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{{level: Metadata, verbs: [create]}}]}}' >/etc/audit.yaml
         SKIFF_LOAD_BALANCER_POOL={POOL} NO_PROXY=example.com skiff install server --node-ip {} \
           --kube-apiserver-arg audit-policy-file=/etc/audit.yaml --kube-apiserver-arg audit-log-path=/var/lib/audit.log
         skiff kubectl create namespace shop; skiff kubectl create service loadbalancer db --tcp 80 -n shop",
        SERVER.1
    ));
    agent.join(server);
    for (node, name) in [(server, "db"), (server, "idle"), (agent, "far")] {
        server.start_on(node, name);
        server.volume(&format!("backup {name}"));
    }

    // The original's agent still responds at the address that the snapshot has for it.
    follow(&hosts, PAGE, "Rehearse");
    spare.wait_for_rows("deployment/far", "far");
    assert_shows(&spare.run("grep -m 1 -o auditID /var/lib/audit.log"), "auditID");

    // No pod tries `idle`, a pod without a controller waits for `db`, and `cache` has no backup.
    server.start_on(server, "cache");
    server.create(&[format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: bare}}, spec: {{volumes: [{{name: v, persistentVolumeClaim: {{claimName: db}}}}],
           containers: [{{name: c, volumeMounts: [{{name: v, mountPath: /data}}], {IDLE}}}]}}}}"
    )]);
    server.run("skiff kubectl scale deployment/idle -n shop --replicas 0; skiff kubectl wait pod/bare -n shop --for condition=Ready");
    server.volume("backup db");

    server.replace_disk();
    agent.replace_disk();
    assert!(!is_pool_announced(&network), "the rehearsal announces the original's address");
    spare.machine.switch_off();

    let restored = server.run(
        "rm -r /etc/skiff
         skiff snapshot restore latest-in-repository --take-over --volume-backup-repository /mnt/backup/volumes --passphrase-file snapshot-passphrase
         skiff install server; cat /etc/systemd/system/skiff-server.service.env",
    );
    assert_shows(&restored, "wrote /etc/skiff/restored/etc/audit.yaml…node-ip…NO_PROXY=example.com");
    let said = server.try_run("skiff volume restore --all").expect_err("two volumes stay missing");
    for line in [
        "shop/db: restored backup",
        "shop/idle: restored backup",
        "shop/cache: FAILED: its data is missing, and it has no backup",
        "shop/far: was left alone, since node agent-1 is not ready",
        "not restored: shop/cache…skiff volume restore --all --lost-nodes",
    ] {
        assert_shows(&said, line);
    }
    assert_shows(&server.volume("restore far --as look"), "restored backup…on node server-1");
    server.wait_for_rows("pod/bare", "db");
    assert_eq!(server.run("cat /var/lib/skiff/storage/*_idle/table"), "rows of idle");
    until(60, "the recovered server announces the address", || is_pool_announced(&network));

    server.run(&format!(
        "skiff kubectl delete deployment,pvc cache -n shop; echo newer rows of db >$(echo {DIRECTORY})/table"
    ));
    agent.join(server);
    follow(&hosts, PAGE, "Nodes that come back");
    server.wait_for_rows("deployment/far", "far");
    assert_eq!(server.run(&format!("cat {DIRECTORY}/table")), "newer rows of db");
}

#[test]
fn data_that_returns_during_a_restore_of_missing_volumes_stays() {
    let network = network("volume-returns");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.wrap_restic(
        "case $2 in restore) touch $here/began; until [ -e $here/back ]; do sleep 0.1; done ;; esac",
    );
    server.install_server(REPOSITORY);
    server.start_on(&server, "db");
    server.volume("backup db");

    let directory = server.run(&format!("echo {DIRECTORY}"));
    server.run(&format!(
        "skiff kubectl delete deployment db -n shop --cascade=foreground
         echo newer rows >{directory}/table; mv {directory} /var/lib/skiff/aside"
    ));
    server.start_volume_command("restore --all");
    server.wait_for("ls", "began");
    server.run(&format!("mv /var/lib/skiff/aside {directory}; touch back"));

    server.wait_for("cat said", "shop/db: FAILED: its data is back on node server-1");
    assert_eq!(server.run(&format!("cat {directory}/table")), "newer rows");
    assert_eq!(server.volume("restore --all"), "shop/db: has its data on node server-1");
    server.wait_for_directories("shop_db");
}

#[test]
fn three_lost_servers_come_back_from_s3_on_one_machine_which_the_others_join() {
    let network = network("volume-three-lost");
    let hosts = [SERVER, ("server-2", "172.30.0.12"), ("server-3", "172.30.0.13")]
        .map(|(name, address)| Host::start(&network, name, address));
    let [first, second, third] = &hosts;

    require_files(&["out/moto/bin/moto_server"]);
    let storage = Host::start(&network, "storage", "172.30.0.19");
    storage.run(&format!(
        "setsid --fork {}/out/moto/bin/moto_server -H 172.30.0.19 -p 5000 >moto.log 2>&1 </dev/null
         printf '[default]\\naws_access_key_id = key\\naws_secret_access_key = secret\\n' >s3-credentials
         echo 'a passphrase' >snapshot-passphrase",
        repository().display()
    ));
    storage.wait_for("curl -sf -X PUT http://172.30.0.19:5000/backups && echo created", "created");

    let settings = IN_S3.replace("127.0.0.1:5000/bucket", "172.30.0.19:5000/backups");
    for host in &hosts {
        host.equip(&["busybox"]);
        host.run(&format!("echo '{settings}\n{PASSPHRASE}' >>/etc/skiff/config.yaml"));
    }
    // The others learn this when they join.
    first.run("echo 'service-cidr: 10.96.0.0/16' >>/etc/skiff/config.yaml");
    follow(&hosts, "docs/high-availability.md", "Set up three servers");
    first.wait_for("skiff kubectl create namespace shop", "already exists");
    for (node, name) in [(first, "own"), (second, "db"), (third, "far")] {
        first.start_on(node, name);
        first.wait_for(&format!("skiff volume backup {name} -n shop"), "saved backup");
    }

    // So the latest snapshot is that of a server that has joined.
    first.run("systemctl stop skiff-server");
    second.wait_for("skiff volume backup db -n shop", "saved backup");
    assert!(!second.run("skiff snapshot verify latest-in-repository").contains("on server-1"));

    hosts.iter().for_each(|host| host.machine.switch_off());
    for host in &hosts {
        host.boot_with_empty_disk();
        host.equip(&["busybox"]);
    }
    follow(&hosts, PAGE, "Several servers");

    for name in ["own", "db", "far"] {
        third.wait_for_rows(&format!("deployment/{name}"), name);
    }
    first.wait_for("echo $(skiff etcd list | grep -cE 'leader|follower') members", "3 members");
    third.wait_for("skiff volume backup far -n shop", "saved backup");
}
