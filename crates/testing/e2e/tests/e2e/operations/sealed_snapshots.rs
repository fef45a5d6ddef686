//! Snapshots leave a machine only sealed, whichever command takes them, and a cluster removes only its own.

use crate::harness::machine::{Cluster, Form, binary, repository, require_files};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

const S3: &str = "--etcd-s3 --etcd-s3-endpoint http://127.0.0.1:5000 --etcd-s3-bucket backups";
const KEYS: &str = "export AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=secret";
const S3_SETTINGS: &str = "etcd-s3: true
etcd-s3-endpoint: http://127.0.0.1:5000
etcd-s3-bucket: backups
etcd-s3-access-key: key
etcd-s3-secret-key: secret";
const NEEDS_PASSPHRASE: &str = "need a passphrase…/dev/urandom…away from this machine";

impl Host<'_> {
    /// Starts an S3 server with this bucket on the machine's loopback.
    pub(super) fn start_s3(&self, bucket: &str) {
        require_files(&["out/moto/bin/moto_server"]);
        let moto = repository().join("out/moto/bin/moto_server");
        self.run(&format!("setsid --fork {} -H 127.0.0.1 -p 5000 >moto.log 2>&1 </dev/null", moto.display()));
        self.wait_for(&format!("curl -sf -X PUT http://127.0.0.1:5000/{bucket} && echo created"), "created");
    }

    /// Leaves the data directory as a release that needed no passphrase does, and starts the service again.
    pub(super) fn restart_as_after_a_package_upgrade(&self, settings: &str) {
        self.run(&format!(
            "systemctl stop skiff-server; rm /var/lib/skiff/server/snapshot-settings.json
             echo '{settings}' >>/etc/skiff/config.yaml; systemctl start skiff-server"
        ));
        self.wait_for("skiff kubectl get --raw /readyz", "ok");
    }

    /// Starts a server whose settings are only in its command line and environment.
    fn start_server(&self, flags: &str) {
        self.run(&format!(
            "{KEYS} SKIFF_SNAPSHOT_PASSPHRASE_FILE=passphrase; echo 'a passphrase' >passphrase
             skiff server --disable-agent {S3} {flags} >>server.log 2>&1 </dev/null & echo $! >server.pid"
        ));
        self.wait_for("skiff kubectl get --raw /readyz", "ok");
    }

    fn stop_server(&self) {
        self.run("kill $(cat server.pid); flock --wait 60 /var/lib/skiff/server true");
    }

    fn refusal(&self, commands: &str) -> String {
        self.try_run(commands).expect_err(commands)
    }
}

fn server_with_s3(network: &Cluster) -> Host<'_> {
    network.prepare();
    let server = Host::start(network, "server-1", "172.30.0.11");
    server.add_binary();
    server.start_s3("backups");
    server
}

#[test]
fn commands_take_the_passphrase_and_the_bucket_from_the_server() {
    let network = Cluster::machine("sealed-commands", Form::Server);
    let server = server_with_s3(&network);

    // A refusal leaves nothing by which the next attempt would pass.
    for flags in [S3, S3, "--volume-backup-repository /mnt/volumes"] {
        let refusal = server.refusal(&format!("{KEYS}; timeout 60 skiff server --disable-agent {flags}"));
        assert_shows(&refusal, NEEDS_PASSPHRASE);
    }
    assert_shows(
        &server.refusal("skiff install server --volume-backup-repository /mnt/volumes"),
        NEEDS_PASSPHRASE,
    );
    assert_shows(
        &server.refusal("skiff install server --etcd-s3-bucket backups"),
        "no effect without --etcd-s3",
    );
    assert_eq!(server.run("ls /etc/systemd/system"), "");

    server.start_server("--etcd-snapshot-dir second-disk --node-name renamed");
    server.run("echo 'etcd-s3-bucket: edited' >>/etc/skiff/config.yaml");
    assert_shows(
        &server.run("cd /; skiff snapshot save"),
        "second-disk/on-demand-renamed-…uploaded s3://backups/",
    );
    let listed = server.run("skiff snapshot list | awk 'NR > 1 {print $4, $5}'");
    assert_eq!(listed, "true <this>\ntrue <this>");
    assert_eq!(server.run("stat -c %a /var/lib/skiff/server/snapshot-settings.json"), "600");

    // What is typed goes first, also in k3s's spelling.
    let typed = server.run("skiff snapshot save --dir typed --s3=false");
    assert!(typed.contains("/typed/on-demand-") && !typed.contains("uploaded"), "{typed}");

    // The settings outlast the server, and open the copy in S3.
    server.stop_server();
    server.run("sed -i /edited/d /etc/skiff/config.yaml; ls second-disk >name; rm second-disk/*");
    assert_shows(&server.run("skiff snapshot restore --force $(cat name)"), "restored");

    // On another machine the bucket alone opens nothing, and a restored server does not count as an upgraded one.
    let elsewhere = format!("{KEYS}; skiff snapshot restore $(cat name) -d other {S3}");
    assert_shows(&server.refusal(&elsewhere), "--passphrase-file");
    server.run(&format!("{elsewhere} --passphrase-file passphrase"));
    for command in ["server --disable-agent", "snapshot save"] {
        assert_shows(
            &server.refusal(&format!("{KEYS}; timeout 60 skiff {command} -d other {S3}")),
            NEEDS_PASSPHRASE,
        );
    }
    let plain = server.run(&format!("{KEYS}; skiff snapshot save -d other {S3} --allow-plaintext"));
    assert_shows(&plain, "uploaded…not encrypted");
    assert_shows(&server.refusal(&format!("{KEYS}; skiff snapshot save -d other {S3}")), NEEDS_PASSPHRASE);

    // The service's unit says where its data directory is.
    server.run("skiff install server --disable-agent -d other --etcd-snapshot-passphrase-file passphrase");
    assert_shows(
        &server.run("skiff snapshot save; skiff snapshot list"),
        "/other/server/snapshots/…true … <this>",
    );
}

#[test]
fn a_rebuilt_or_restored_cluster_removes_only_the_snapshots_that_it_has_taken() {
    let network = Cluster::machine("own-snapshots", Form::Server);
    let server = server_with_s3(&network);
    let flags = "--etcd-snapshot-dir second-disk --etcd-snapshot-schedule-cron '@every 1s' --etcd-snapshot-retention 1";
    let list = || server.run("skiff snapshot list 2>/dev/null | awk 'NR > 1 {print $NF}' | sort");
    let run_until_pruned = || {
        server.run(": >server.log");
        server.start_server(flags);
        server.wait_for("grep 'removed an old snapshot' server.log", "s3://backups/");
        server.stop_server();
        list()
    };

    // Those of 0.5 and of k3s have the same names.
    server.run(&format!(
        "mkdir second-disk; cd second-disk; echo k3s >etcd-snapshot-server-1-2
         cp {}/crates/cluster/backup/tests/fixtures/snapshot-1 etcd-snapshot-server-1-1
         for name in *; do curl -sf -T $name -H 'x-amz-acl: public-read' http://127.0.0.1:5000/backups/$name; done",
        repository().display()
    ));

    let mut kept = run_until_pruned();
    for loss in [
        "rm -r /var/lib/skiff",
        "skiff snapshot restore --force second-disk/$(ls second-disk | sort -V | tail -n 1)",
    ] {
        server.run(loss);
        let later = run_until_pruned();
        assert!(
            kept.lines().all(|location| later.lines().any(|other| other == location)),
            "{kept}\n\n{later}"
        );
        kept = later;
    }

    assert_eq!(kept.matches("etcd-snapshot-server-1-1\n").count(), 2, "{kept}");
    assert_shows(&kept, "s3://backups/etcd-snapshot-server-1-2");
    assert_shows(
        &server.run("skiff snapshot prune --name etcd-snapshot"),
        "kept …/etcd-snapshot-server-1-2, which",
    );
    assert_eq!(server.run("cat second-disk/etcd-snapshot-server-1-2"), "k3s");
}

#[test]
fn an_earlier_bucket_goes_on_without_a_passphrase_until_an_upgrade_demands_one() {
    let network = Cluster::machine("sealed-upgrade", Form::Server);
    let server = server_with_s3(&network);
    server.run("skiff install server --disable-agent --allow-cluster-upgrade");
    server.restart_as_after_a_package_upgrade(S3_SETTINGS);

    server.run("systemctl restart skiff-server");
    let problem = server.wait_for("skiff why", "no passphrase…s3://backups/");
    assert_shows(&server.run("skiff snapshot save"), "uploaded s3://backups/");
    assert_shows(&server.refusal("skiff snapshot save --s3-folder new"), NEEDS_PASSPHRASE);
    server.run("skiff snapshot save --s3-folder script --allow-plaintext");
    assert_shows(&server.run("skiff snapshot save --s3-folder script"), "uploaded s3://backups/script/");

    // In the later forms, all that the installed release knows of the new one's rules is that it does not print its version.
    server.run(&format!("cp {} skiff-new; echo >>skiff-new", binary().display()));
    let describe =
        "cat /run/unit.pid; ls -A /usr/local/bin /etc/systemd/system /var/lib/skiff/server/snapshots";
    let before = server.run(describe);
    assert_shows(&server.refusal("./skiff-new upgrade"), NEEDS_PASSPHRASE);
    let refusal = server.refusal("skiff upgrade --binary skiff-new");
    assert_shows(&refusal, &format!("skiff-new cannot be run…{NEEDS_PASSPHRASE}"));
    let in_cluster = server.refusal("./skiff-new upgrade --cluster");
    assert_shows(&in_cluster, &format!("which is unchanged…{NEEDS_PASSPHRASE}"));
    assert_eq!(server.run(describe), before);

    // The command works as it is printed, and never replaces a passphrase.
    let (_, remedy) = refusal.split_once("Create one with: ").expect("a command");
    let remedy = remedy.lines().next().expect("a line");
    let (command, _) = remedy.split_once(" #").expect("the advice");
    assert_shows(&problem, command);
    server.run(remedy);
    server.run(&format!(
        "cp /etc/skiff/snapshot-passphrase copy; {command} || cmp copy /etc/skiff/snapshot-passphrase"
    ));

    assert_shows(&server.run("./skiff-new upgrade"), "saved …pre-upgrade…replaced build");
    assert_eq!(server.run("skiff snapshot list | awk '/pre-upgrade/ {print $4}'"), "true\ntrue");

    // What has left in plain text is a problem until it is gone. Another cluster's snapshot stays, whatever its name.
    server.run(&format!(
        "curl -sf -T {}/crates/cluster/backup/tests/fixtures/snapshot-1 -H 'x-amz-acl: public-read' \
           http://127.0.0.1:5000/backups/on-demand-server-1-1",
        repository().display()
    ));
    let problem =
        server.wait_for("skiff why", "still has plain-text snapshots…s3://backups/on-demand-server-1-");
    assert_shows(
        &server.refusal("skiff snapshot delete --unsealed --s3-folder script"),
        "has no sealed snapshot",
    );
    assert_shows(
        &server.refusal("echo wrong >wrong; skiff snapshot delete --unsealed --passphrase-file wrong"),
        "nothing was deleted…the passphrase is wrong",
    );
    let (_, remedy) = problem.split_once("run there: ").expect("a command");
    assert_shows(
        &server.run(remedy.lines().next().expect("a line")),
        "kept s3://backups/on-demand-server-1-1,…deleted s3://",
    );
    assert_eq!(server.run("skiff snapshot list | awk '/false.*s3:/ {print $1}'"), "on-demand-server-1-1");
    server.wait_for("skiff why", "No problems found");

    // The exception has ended.
    server.run("rm /etc/skiff/config.yaml.d/passphrase.yaml");
    assert_shows(&server.refusal("skiff install server --disable-agent"), NEEDS_PASSPHRASE);
}

#[test]
fn a_server_joins_only_with_the_clusters_passphrase_which_can_change_one_server_at_a_time() {
    let network = Cluster::machine("sealed-servers", Form::Server);
    network.prepare();
    let first = Host::start(&network, "server-1", "172.30.0.11");
    let second = Host::start(&network, "server-2", "172.30.0.12");
    let common = "--disable-agent --token a-long-token-for-this-test";
    let sealed = |file: &str| {
        format!("--etcd-snapshot-passphrase-file {file} --volume-backup-repository $PWD/repository")
    };
    let joining = format!("server {common} --server https://172.30.0.11:6443");

    first.add_binary();
    first.run(&format!("echo old >first; skiff install server {common} --cluster-init {}", sealed("first")));
    first.wait_for("skiff snapshot verify latest-in-repository", "is intact");

    second.add_binary();
    for (flags, expected) in [(sealed("second"), "has another one"), (String::new(), "has none")] {
        let refusal = second.refusal(&format!("echo new >second; timeout 60 skiff {joining} {flags}"));
        assert_shows(&refusal, &format!("{expected}…Copy the --etcd-snapshot-passphrase-file"));
    }
    assert!(!first.run("skiff etcd list").contains("server-2"));
    second.run(&format!("echo old >second; skiff install {joining} {}", sealed("second")));
    second.wait_for("skiff kubectl get --raw /readyz", "ok");

    second.run("echo new >second; systemctl restart skiff-server");
    first.wait_for(
        "skiff why",
        "Node server-2…cannot be restored with the passphrase of these servers…server-1",
    );

    // Whoever has only the earlier passphrase learns what it still opens.
    second.run("skiff snapshot save repository/cluster-snapshots/cluster-new-9000000000");
    assert_shows(
        &first.refusal("skiff snapshot restore latest-in-repository -d other --passphrase-file first --volume-backup-repository $PWD/repository"),
        "the passphrase is wrong…opens the earlier cluster-…on server-1",
    );
    first.run("truncate -s 2000 repository/cluster-snapshots/cluster-new-9000000000");
    assert_shows(
        &first.refusal("skiff snapshot verify latest-in-repository"),
        "is damaged…opens the earlier cluster-",
    );

    first.run("echo new >first");
    first.wait_for("skiff why", "No problems found");
}
