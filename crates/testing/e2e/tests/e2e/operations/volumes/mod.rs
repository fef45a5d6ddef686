//! Backups, restores and moves of local-path volumes, with the real restic.

mod damage;
mod databases;
mod faults;
mod imported;
mod long_jobs;
mod moves;
mod recovery;
mod rehearsal;
mod repositories;

use crate::harness::machine::{Cluster, Form, repository};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

const PAGE: &str = "docs/operations/volume-backups.md";
const SERVER: (&str, &str) = ("server-1", "172.30.0.11");
const AGENT: (&str, &str) = ("agent-1", "172.30.0.12");
const PASSPHRASE: &str = "etcd-snapshot-passphrase-file: /etc/skiff/passphrase";
const REPOSITORY: &str =
    "volume-backup-repository: /mnt/backup/volumes\netcd-snapshot-passphrase-file: /etc/skiff/passphrase";
const IN_S3: &str = "volume-backup-repository: s3:http://127.0.0.1:5000/bucket/cluster
etcd-s3-access-key: key
etcd-s3-secret-key: secret";
/// The directory of the PVC `db` on a node, as a pattern.
const DIRECTORY: &str = "/var/lib/skiff/storage/*_shop_db";

fn network(name: &str) -> Cluster {
    let network = Cluster::machine(name, Form::Server);
    network.prepare();
    network
}

fn claim(name: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}},
           spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}}}"
    )
}

/// A Deployment with the PVC of its name at `/data`. `container` has the other fields.
fn deployment(name: &str, container: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: {name}}}, spec: {{selector: {{matchLabels: {{app: {name}}}}},
           template: {{metadata: {{labels: {{app: {name}}}}}, spec: {{terminationGracePeriodSeconds: 1,
             volumes: [{{name: v, persistentVolumeClaim: {{claimName: {name}}}}}],
             containers: [{{name: c, volumeMounts: [{{name: v, mountPath: /data}}], {container}}}]}}}}}}}}"
    )
}

/// Appends the next number to `/data/log`, and after that to its node's container log. A lost or repeated write shows as a gap.
const COUNTER: &str = "image: 'skiff.local/busybox:1.35', command: [sh, -c,
    'trap exit TERM; n=$(busybox tail -n 1 /data/log); while :; do n=$((n + 1)); echo $n >>/data/log; echo $n; busybox usleep 50000; done']";
const IDLE: &str = "image: 'skiff.local/busybox:1.35', command: [sleep, '5004']";

impl Host<'_> {
    /// Gives an empty machine the binary, images, and at /mnt/backup a disk that outlasts it.
    fn equip(&self, images: &[&str]) {
        self.add_binary();
        for image in images {
            self.run(&format!(
                "mkdir -p /var/lib/skiff/agent/images; ln -s {}/out/images/{image}.tar /var/lib/skiff/agent/images",
                repository().display()
            ));
        }
        self.run("echo 'disable-self-test: true' >>/etc/skiff/config.yaml; mkdir -p backup mnt/backup; mount --bind mnt /mnt");
        self.run("mount --bind backup /mnt/backup; echo 'a passphrase' >/etc/skiff/passphrase");
    }

    fn install_server(&self, settings: &str) {
        self.run(&format!("echo \"{settings}\" >>/etc/skiff/config.yaml; skiff install server"));
        self.run("skiff kubectl create namespace shop");
    }

    fn join(&self, server: &Host<'_>) {
        let token = server.run("cat /var/lib/skiff/server/node-token");
        self.run(&format!("skiff install agent --server https://{}:6443 --token {token}", SERVER.1));
        server.run(&format!("skiff kubectl wait node/{} --for condition=Ready --timeout 120s", self.name));
    }

    fn create(&self, manifests: &[String]) {
        self.run(&format!("skiff kubectl apply -n shop -f - <<'END'\n{}\nEND", manifests.join("\n---\n")));
    }

    /// Starts [`COUNTER`] as `db`, and waits until it has written.
    fn start_counter(&self) {
        self.create(&[claim("db"), deployment("db", COUNTER)]);
        self.wait_for_counter(self.name);
    }

    /// Starts a `db` that writes nothing.
    fn start_idle(&self) {
        self.create(&[claim("db"), deployment("db", IDLE)]);
        self.run("skiff kubectl rollout status deployment/db -n shop --timeout 120s");
    }

    /// Gives `db` a file `table` with random contents of this size, and its checksum in `sum`.
    fn write_table(&self, size: &str) {
        self.run(&format!("cd {DIRECTORY}; head -c {size} /dev/urandom >table; sha256sum table >sum"));
    }

    /// Waits until `db` runs on a node, checks that its log has no gap, and returns the last number.
    fn wait_for_counter(&self, node: &str) -> u64 {
        self.wait_for(
            "skiff kubectl get pods -n shop -l app=db -o jsonpath='{range .items[*]}{.spec.nodeName} {.status.containerStatuses[0].ready} {end}' | sed 's/.*/<&>/'",
            &format!("<{node} true >"),
        );
        let log = self.wait_for(
            "skiff kubectl exec -n shop deployment/db -- busybox cat /data/log && echo end",
            "1…end",
        );

        let numbers: Vec<u64> = log.lines().map_while(|line| line.parse().ok()).collect();
        assert!(numbers.iter().copied().eq(1..=numbers.len() as u64), "{log}");
        numbers.len() as u64
    }

    fn volume(&self, arguments: &str) -> String {
        self.run(&format!("skiff volume {arguments} -n shop"))
    }

    fn assert_refused(&self, arguments: &str, expected: &str) {
        let refusal = self.try_run(&format!("skiff volume {arguments} -n shop"));
        assert_shows(&refusal.expect_err(arguments), expected);
    }

    /// The directories of volumes on this node, without the names of their PVs and operations.
    fn directories(&self) -> String {
        self.run("ls /var/lib/skiff/storage 2>/dev/null | sed -E 's/^[^_]*_//; s/^(replaced|incoming|instant)-.*/\\1/' | sort | xargs")
    }

    fn wait_for_directories(&self, expected: &str) {
        crate::harness::machine::until(
            120,
            &format!("{} has the directories {expected:?}", self.name),
            || self.directories() == expected,
        );
    }

    /// Creates `odd` in the volume, with every kind of file and attribute that must survive.
    fn create_odd_files(&self) {
        self.run(&format!(
            r#"cd {DIRECTORY}; mkdir -p odd/empty odd/private; cd odd
               echo secret >/tmp/outside-$$; ln -s /tmp/outside-$$ absolute; ln -s ../../../../.. up; ln -s nowhere dangling
               echo one >first; ln first private/second; mkfifo pipe; echo text >"$(printf 'new\nline \377')"
               truncate --size 64M sparse; echo middle | dd of=sparse bs=1M seek=32 conv=notrunc status=none
               echo program >setuid; chown 1234:5678 setuid; chmod 6750 setuid; chown -h 42:43 dangling
               python3 -c 'import os; os.setxattr("first", "user.note", b"kept"); os.setxattr("private", "trusted.note", b"\0\1")'
               chown 999:999 private; chmod 700 private; touch -d 2001-02-03T04:05:06.123456789 first; chmod 1773 ..; chown 0:77 .."#
        ));
    }

    /// What GNU tar and `stat` see of those files in the volume whose directory matches a pattern.
    fn describe_odd_files(&self, directory: &str) -> String {
        self.run(&format!(
            "cd {directory}; stat -c '%a %u:%g' .; [ $(stat -c %b odd/sparse) -lt 8192 ] && echo sparse
             tar --xattrs --xattrs-include='*' --numeric-owner --sort=name --format=posix \
                 --pax-option=exthdr.name=%d/%f,delete=atime,delete=ctime -c odd | sha256sum
             find odd -printf '%y %m %U:%G %n %T@ %l\\n' | LC_ALL=C sort"
        ))
    }
}
