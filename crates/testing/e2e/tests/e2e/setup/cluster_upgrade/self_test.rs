//! A new binary with which the node is Ready, but starts no container.

use k8s_openapi::api::core::v1::{Pod, ServiceAccount};

use super::{FIRST_SERVER, Host, OPT_IN, assert_upgrade_fails, connect_administrator, shell, start_network};
use crate::harness::machine::{binary, until};
use crate::setup::self_test::wait_until_passed;
use crate::setup::tutorial::assert_shows;

/// Creates no container while the installed binary is the file `new`.
const RUNC: &str = r#"#!/bin/sh
case $* in *create*) ! tail -c 20 /usr/local/bin/skiff | grep -q "another build" || exit 1 ;; esac
exec REAL "$@"
"#;

#[test]
fn a_binary_that_starts_no_pods_goes_no_further() {
    let network = start_network("upgrade-self-test");
    let server = Host::new(&network, "server-1", FIRST_SERVER);
    let runc = RUNC.replace("REAL", &network.inside("command -v runc"));
    shell(&network, &format!("echo '{runc}' | install /dev/stdin server-1-disk/bin/runc"));
    shell(&network, &format!("ln -s {} old; echo another build | cat old - >new", binary().display()));
    server.install(&format!("server --container-runtime containerd {OPT_IN}"));
    connect_administrator(&network, &["server-1"]);

    // This keeps the node Ready.
    network.api().wait_until_created::<ServiceAccount>("default");
    network.kubectl("run resident --image skiff.local/busybox:1.35 --command -- sleep 7777");
    network.api().wait_until_ready::<Pod>("resident");
    let wait_for_conditions = |expected: &str| {
        let get = r#"get node server-1 -o jsonpath='{.status.conditions[?(@.status=="True")].type}'"#;
        until(180, expected, || network.try_kubectl(get).is_ok_and(|found| found == expected));
    };

    assert_upgrade_fails(&network, "--binary new", "rolled back to…the node can no longer start pods");
    shell(&network, "cmp old server-1-disk/bin/skiff");
    wait_for_conditions("Ready");

    // Without a report, nothing shows that the old binary did better.
    wait_until_passed(&server.machine.data(), "a container");
    std::fs::write(server.machine.data().join("agent/self-test.json"), "").expect("an unreadable report");
    for _attempt in 0..2 {
        assert_upgrade_fails(
            &network,
            "--binary new",
            "node server-1 has the new binary and cannot start pods",
        );
    }

    // Such a node can still get the binary that repairs it.
    assert_shows(&shell(&network, "skiff upgrade --cluster"), "[1/1] server server-1: ready");
    wait_for_conditions("Ready");
}
