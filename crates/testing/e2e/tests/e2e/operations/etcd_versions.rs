//! Real etcds of different versions meet each other, and each other's data.

use std::path::{Path, PathBuf};

use managed_runtime::archive::{Content, Image, ImageFile};

use crate::harness::machine::{Cluster, Form, repository, require_files};
use crate::setup::procedures::{Host, follow};
use crate::setup::tutorial::assert_shows;

const PAGE: &str = "docs/operations/etcd-versions.md";
const IMAGE_3_5: &str = "registry.k8s.io/etcd:v3.5.37";
const IMAGE_3_6: &str = "registry.k8s.io/etcd:v3.6.18";
const ETCD_3_5: &str = "out/etcd-3.5/usr/bin/etcd";
const JOIN: &str = "server --server https://172.30.0.11:6443 --token the-secret-of-this-cluster";
/// Without agents, and with a mirror that is down, so that a pull fails at once.
const CONFIGURE: &str =
    "printf 'disable-agent: true\\ndisable-default-registry-endpoint: true\\n' >>/etc/skiff/config.yaml
     echo 'mirrors: {\"*\": {endpoint: [\"http://127.0.0.1:1\"]}}' >/etc/skiff/registries.yaml";
/// Passes for 3.6, and leaves a file if it is started.
const BROKEN_3_6: &str = "#!/bin/sh\n[ $1 = --version ] && exec echo etcd Version: 3.6.8\n: >/run/started\nsleep 1\necho disk on fire\n";
const NOT_READY: &str =
    "has version 3.6.8, but etcd 3.6 may only follow while all members…have 3.5.32 or later";

fn start_servers<'a, const N: usize>(network: &'a Cluster) -> [Host<'a>; N] {
    const SERVERS: [(&str, &str); 3] =
        [("server-1", "172.30.0.11"), ("server-2", "172.30.0.12"), ("server-3", "172.30.0.13")];
    network.prepare();
    std::array::from_fn(|index| {
        let host = Host::start(network, SERVERS[index].0, SERVERS[index].1);
        host.add_binary();
        host.run(CONFIGURE);
        host
    })
}

/// Returns the command that gives a machine an archive of the image `name`, with this program as its etcd.
fn pack(network: &Cluster, name: &str, bytes: Vec<u8>) -> String {
    let program =
        ImageFile { path: "usr/local/bin/etcd".to_owned(), content: Content::File { bytes, mode: 0o755 } };
    let image =
        Image { name: name.to_owned(), files: vec![program], entrypoint: Vec::new(), env: Vec::new() };

    let archive = network.state().join(format!("{}.tar", name.replace(['/', ':'], "-")));
    std::fs::write(&archive, image.pack("amd64").expect("packed")).expect("written");
    format!("install -D --target-directory /var/lib/skiff/agent/images {}", archive.display())
}

fn read_program(path: &Path) -> Vec<u8> {
    std::fs::read(repository().join(path)).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// No package has a 3.5 that is ready for 3.6, so Debian's gets that version's number.
fn read_late_3_5() -> Vec<u8> {
    let mut program = read_program(ETCD_3_5.as_ref());
    for start in 0..program.len() {
        if program[start..].starts_with(b"3.5.16") {
            program[start..][..6].copy_from_slice(b"3.5.37");
        }
    }
    program
}

#[test]
fn a_server_joins_only_with_an_etcd_that_fits_and_a_crashed_member_recovers() {
    require_files(&[ETCD_3_5]);
    let network = Cluster::machine("etcd-versions-join", Form::Server);
    let [first, second] = start_servers(&network);
    let add_3_5 = pack(&network, IMAGE_3_5, read_program(ETCD_3_5.as_ref()));
    first.run("skiff install server --cluster-init --token the-secret-of-this-cluster; skiff kubectl create configmap kept");

    // The second machine has only 3.6, installed and as an image.
    std::fs::write(network.state().join("etcd"), BROKEN_3_6).expect("a script");
    second.run(&format!("install etcd /usr/local/bin; {}", pack(&network, IMAGE_3_6, BROKEN_3_6.into())));
    for flags in [String::new(), format!("--etcd-image {IMAGE_3_6}")] {
        let refusal =
            second.try_run(&format!("timeout 120 skiff {JOIN} {flags}")).expect_err("3.6 must not join");
        assert_shows(
            &refusal,
            "has version 3.6.8, but the cluster has etcd 3.4, so a member needs 3.4 or 3.5",
        );
    }
    second.run("test ! -e /run/started -a ! -e /var/lib/skiff/server/tls");

    second.run(&format!("{add_3_5}; skiff install {JOIN}"));
    first.wait_for("skiff etcd list", "server-1 … 3.4.…server-2 … 3.5.");

    // Like 3.6's announcement of itself, this request of 3.5 becomes an entry that 3.4 does not know.
    first.run("systemctl stop skiff-server");
    let tls = "/var/lib/skiff/server/tls/etcd";
    second.run(&format!(
        "head -c 5 /dev/zero | curl --silent --noproxy '*' --max-time 20 --http2 --cacert {tls}/ca.crt --cert {tls}/member.pem \
         -H content-type:application/grpc --data-binary @- -o /dev/null https://172.30.0.12:2379/etcdserverpb.Auth/AuthStatus"
    ));
    first.wait_for("cat /var/lib/skiff/server/etcd/etcd.log", "panic: not implemented");
    for command in ["server", "etcd reset", "snapshot save"] {
        let refusal = first.try_run(&format!("timeout 120 skiff {command}")).expect_err(command);
        assert_shows(&refusal, "has written an entry on which 3.4 panics, so this member needs 3.5");
    }

    // The log is what shows the crash, so without it the server has to see one more.
    first.run(&format!("{add_3_5}; rm /var/lib/skiff/server/etcd/etcd.log; systemctl start skiff-server"));
    first.wait_for("skiff etcd list", "server-1 … 3.5.…server-2 … 3.5.");
    first.wait_for("skiff kubectl get configmap kept -o name", "configmap/kept");
}

#[test]
fn an_upgrade_goes_back_if_it_fails_and_no_older_etcd_opens_the_data() {
    require_files(&[ETCD_3_5]);
    let network = Cluster::machine("etcd-versions-upgrade", Form::Server);
    let [server, joining] = start_servers(&network);
    server.run("skiff install server --cluster-init --token the-secret-of-this-cluster; skiff kubectl create configmap kept");

    let refusal = server.try_run("skiff etcd upgrade").expect_err("no image");
    assert_shows(
        &refusal,
        "nothing was changed: cannot take etcd from registry.k8s.io/etcd:v3.5.…agent/images",
    );

    server.run(&pack(&network, IMAGE_3_5, read_program(ETCD_3_5.as_ref())));
    assert_shows(
        &server.run("skiff etcd upgrade"),
        "pre-etcd-upgrade…upgraded this member from etcd 3.4.… to 3.5.",
    );

    // No way leads from an early 3.5 to 3.6.
    let add_3_6 = pack(&network, IMAGE_3_6, BROKEN_3_6.into());
    server.run(&add_3_6);
    assert_shows(
        &server.try_run("skiff etcd upgrade").expect_err("an early 3.5"),
        "which is not newer than 3.5.16",
    );

    std::fs::write(network.state().join("etcd"), BROKEN_3_6).expect("a script");
    joining.run(&format!("install etcd /usr/local/bin; {add_3_6}"));
    // Until the cluster has raised its version, the refusal is that of 3.4.
    joining.wait_for(&format!("! timeout 120 skiff {JOIN} 2>&1"), NOT_READY);

    server.run("systemctl stop skiff-server");
    let refusal =
        server.try_run(&format!("timeout 120 skiff server --etcd-image {IMAGE_3_6}")).expect_err("an image");
    assert_shows(&refusal, NOT_READY);

    // As after an upgrade of the distribution, the member has only the installed etcd. It takes 3.5 from the image again.
    server.run(
        "install etcd /usr/local/bin; rm /var/lib/skiff/server/programs/etcd; systemctl start skiff-server",
    );
    server.wait_for("skiff kubectl get configmap kept -o name", "configmap/kept");
    server.run("test ! -e /run/started; rm /usr/local/bin/etcd");

    server.run(&pack(&network, IMAGE_3_5, read_late_3_5()));
    assert_shows(&server.run("skiff etcd upgrade --no-snapshot"), "from etcd 3.5.16 to 3.5.37");
    let failure = server.try_run("skiff etcd upgrade --no-snapshot").expect_err("a broken etcd");
    assert_shows(&failure, "etcd 3.6.8 does not work: …this member runs 3.5.… again");
    server.wait_for("skiff kubectl get configmap kept -o name", "configmap/kept");

    // The manual's change to the installed etcd, which is 3.4.
    server.run("skiff stop; cd /var/lib/skiff; rm server/programs/etcd; mv agent/images images; sha256sum server/etcd/data/member/snap/db >sum");
    let refusal = server.try_run("timeout 120 skiff server").expect_err("3.4 on the data of 3.5");
    assert_shows(&refusal, "has version 3.4.…, but the cluster has etcd 3.5");
    assert_shows(&server.run("skiff check-config server || true"), "but the cluster has etcd 3.5");

    server.run(
        "cd /var/lib/skiff; sha256sum --check sum; mv images agent/images; systemctl start skiff-server",
    );
    server.wait_for("skiff kubectl get configmap kept -o name", "configmap/kept");

    // A reboot after an upgrade of the distribution, without any image. The cluster was ready when it last ran.
    server.wait_for("cat /var/lib/skiff/server/etcd/last-version.json", "3.5.37");
    server.run("skiff stop; install etcd /usr/local/bin; cd /var/lib/skiff; rm -r server/programs/etcd agent/images /run/started");
    server.try_run("timeout 120 skiff server").expect_err("a broken etcd");
    server.run("test -e /run/started");
}

#[test]
#[ignore = "needs etcd 3.6, which no package has: see docs/development/testing.md"]
fn three_servers_follow_the_manual_from_3_4_to_3_6() {
    let program = |variable| read_program(&PathBuf::from(std::env::var_os(variable).expect(variable)));
    let network = Cluster::machine("etcd-versions-manual", Form::Server);
    let hosts: [Host<'_>; 3] = start_servers(&network);
    let [first, second, third] = &hosts;
    let add_3_5 = pack(&network, IMAGE_3_5, program("SKIFF_ETCD_3_5"));
    let add_3_6 = pack(&network, IMAGE_3_6, program("SKIFF_ETCD_3_6"));

    first.run("skiff install server --cluster-init --token the-secret-of-this-cluster");
    for host in &hosts[1..] {
        host.run(&format!("skiff install {JOIN}"));
        host.wait_for("skiff kubectl get --raw /readyz", "ok");
    }
    for host in &hosts {
        host.run(&format!("{add_3_5}; {add_3_6}"));
    }

    // Every write that is acknowledged during the upgrade must be there afterwards.
    second.run(
        "setsid --fork sh -c 'for n in $(seq 2000); do [ -e done ] && break; skiff kubectl create configmap c$n -o name; sleep 0.2; done >acknowledged; \
         touch stopped' </dev/null >/dev/null 2>&1",
    );
    follow(&hosts, PAGE, "Upgrade to 3.6");
    assert_shows(&first.run("skiff etcd upgrade"), "which is up to date");
    second.wait_for("touch done; ls", "stopped");
    third.run("test -s acknowledged; skiff kubectl get configmaps -o name >stored; ! grep -vxFf stored acknowledged");

    // A replacement has only 3.4 installed, and takes the cluster's version.
    third.run("skiff uninstall");
    third.add_binary();
    third.run(&format!("{add_3_6}; skiff install {JOIN}"));
    first.wait_for("skiff etcd list | grep -cE '(leader|follower) +3.6'", "3");

    // The rescue commands work on 3.6.
    second.run("skiff stop");
    third.run("skiff stop");
    assert_shows(&first.run("skiff stop; skiff snapshot save"), "saved ");
    assert_shows(&first.run("skiff etcd reset; systemctl start skiff-server"), "is now the only member");
    first.wait_for(
        "skiff kubectl get configmaps -o name >stored && ! grep -vxFf stored acknowledged && echo all",
        "all",
    );
}
