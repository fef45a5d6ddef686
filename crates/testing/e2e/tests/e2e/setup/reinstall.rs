//! Neither a second `skiff install` nor an upgrade drops a setting, and a CronJob's time zone is not changed silently.

use crate::harness::machine::{Cluster, Form, binary};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

#[test]
fn installing_again_keeps_flags_and_variables() {
    let cluster = Cluster::machine("reinstall", Form::Server);
    let skiff = binary().display().to_string();
    let run = |line: &str| cluster.inside(&format!("set -e; cd {}; {line}", cluster.state().display()));
    run("mkdir -p systemd openrc/sbin; touch openrc/sbin/openrc-run");

    for (root, files) in
        [("systemd", "etc/systemd/system/skiff-server.service*"), ("openrc", "etc/init.d/* etc/*.env")]
    {
        let install = |variables: &str, flags: &str| {
            run(&format!(
                "{variables} {skiff} install --root {root} server {flags} >&2; cd {root}; cat {files}"
            ))
        };
        install(
            "SKIFF_SNAPSHOT_PASSPHRASE_FILE=/sealed",
            "--data-dir '/a disk' --tls-san one.test --node-name first",
        );

        let again = install("NO_PROXY=local.test", "--tls-san two.test --node-name second");
        for kept in
            ["--data-dir", "/a disk", "one.test", "two.test", "second", "PASSPHRASE_FILE=/sealed", "NO_PROXY"]
        {
            assert!(again.contains(kept), "{root}: {kept}: {again}");
        }
        assert!(!again.contains("first"), "{root}: {again}");

        let reset = install("", "--reset-flags --tls-san three.test");
        for dropped in ["/a disk", "one.test", "/sealed", "reset-flags"] {
            assert!(!reset.contains(dropped), "{root}: {dropped}: {reset}");
        }
        assert!(reset.contains("three.test") && reset.contains("NO_PROXY"), "{root}: {reset}");
    }
}

#[test]
fn an_image_gets_no_half_configuration_but_may_lack_its_files() {
    let cluster = Cluster::machine("install-halves", Form::Server);
    let install = |settings: &str, flags: &str| {
        cluster.inside(&format!(
            "cd {}; mkdir -p image/etc/skiff; echo '{settings}' >image/etc/skiff/config.yaml
             {} install --root image server {flags} 2>&1 || echo refused, with $(ls image image/etc | xargs)",
            cluster.state().display(),
            binary().display()
        ))
    };
    let policy = "kube-apiserver-arg: [audit-policy-file=/later/policy.yaml]";

    for (settings, flags, expected) in [
        ("", "--etcd-s3-bucket backups", "no effect without --etcd-s3"),
        ("etcd-s3: true", "", "config.yaml: line 1…requires --etcd-s3-bucket"),
        (policy, "", "nothing would be audited"),
    ] {
        let said = install(settings, flags);
        assert_shows(&said, expected);
        assert!(said.ends_with("refused, with image: etc image/etc: skiff"), "{said}");
    }
    assert_shows(&install(policy, "--kube-apiserver-arg audit-log-path=-"), "the service was not started");
}

#[test]
fn installing_again_never_restarts_a_server_into_a_refusal() {
    let network = Cluster::machine("reinstall-checks", Form::Server);
    network.prepare();
    let server = Host::start(&network, "server-1", "172.30.0.11");
    let install = format!("{} install server", binary().display());
    server.run(&format!(
        "{install} --disable-agent --enable traefik --load-balancer-pool 172.30.0.100-172.30.0.110 \
         --kube-apiserver-arg authorization-mode=AlwaysAllow"
    ));
    let process = server.run("pgrep -f '^/usr/local/bin/skiff server'");

    for (flags, expected) in [
        ("--load-balancer-pool 172.30.0.100-172.30.0.120", "--reset-flags drops…overlap"),
        ("--etcd-s3-bucket backups", "no effect without --etcd-s3"),
    ] {
        assert_shows(&server.try_run(&format!("{install} {flags}")).expect_err(flags), expected);
        assert_eq!(server.run("pgrep -f '^/usr/local/bin/skiff server'"), process);
    }

    server.run(&format!("{install} --disable traefik --kube-apiserver-arg authorization-mode=Node,RBAC"));
    let refusal = server.try_run("skiff kubectl get secrets --as nobody").expect_err("RBAC decides");
    assert_shows(&refusal, "is forbidden");
}

#[test]
fn an_upgrade_first_checks_the_files_of_the_running_server() {
    let network = Cluster::machine("upgrade-checks", Form::Server);
    network.prepare();
    let server = Host::start(&network, "server-1", "172.30.0.11");
    let skiff = binary().display().to_string();
    server.run(&format!("{skiff} install server --disable-agent; cp /etc/skiff/config.yaml original.yaml"));
    let process = server.run("pgrep -f '^/usr/local/bin/skiff server'");

    for (lines, expected) in [
        ("etcd-snapshot-passphrase_file: /p", "did you mean etcd-snapshot-passphrase-file?"),
        ("etcd-snapshot-retention: 9\netcd-snapshot-retention: 1", "has another value in line"),
        ("kube-apiserver-arg: [audit-log-path=-]", "nothing would be audited"),
    ] {
        server.run(&format!("echo '{lines}' | cat original.yaml - >/etc/skiff/config.yaml"));
        assert_shows(&server.try_run(&format!("{skiff} upgrade")).expect_err(lines), expected);
        assert_eq!(server.run("pgrep -f '^/usr/local/bin/skiff server'"), process);
    }
}

#[test]
fn a_server_in_another_time_zone_warns_that_schedules_are_in_utc() {
    let cluster = Cluster::machine("cron-zone", Form::Server);
    cluster.start_skiff_with(
        "TZ=Asia/Tokyo",
        "server.log",
        &format!("{} --disable-agent", cluster.server_arguments()),
    );
    cluster.wait_for_server();

    let create = |name: &str, schedule: &str| {
        cluster.kubectl(&format!("create cronjob {name} --image a --schedule '{schedule}' 2>&1"))
    };
    assert_shows(&create("nightly", "0 3 * * *"), "in UTC, and not in the server's time zone Asia/Tokyo");
    assert_eq!(create("hourly", "0 * * * *"), "cronjob.batch/hourly created");

    let patched = cluster.kubectl(r#"patch cronjob nightly -p '{"spec": {"timeZone": "Asia/Tokyo"}}' 2>&1"#);
    assert_eq!(patched, "cronjob.batch/nightly patched");
}
