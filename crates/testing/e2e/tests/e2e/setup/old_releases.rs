//! A release before the previous one is refused before anything is written. Scripts stand in for its binary.

use api_machinery::VERSION;
use api_machinery::release::Release;

use crate::harness::machine::{Cluster, Form, binary, until};
use crate::setup::system::use_private_directories;

/// Installs the binary under test, and returns a script that reports a release two before it, and the way from there.
fn install(cluster: &Cluster) -> (String, String) {
    use_private_directories(cluster);
    cluster.inside(&format!("{} install {} --disable-agent", binary().display(), cluster.server_arguments()));

    let Release { major, minor } = Release::of_skiff(VERSION).expect("a release");
    let script = cluster.state().join("oldest");
    std::fs::write(&script, format!("#!/bin/sh\necho skiff v1.37.1+skiff-{major}.{}.0\n", minor - 2))
        .expect("a script");
    (script.display().to_string(), format!("upgrade to {major}.{} first", minor - 1))
}

#[test]
fn it_is_neither_upgraded_nor_installed_over() {
    let cluster = Cluster::machine("old-release", Form::Server);
    let (oldest, way) = install(&cluster);
    cluster.inside(&format!("install {oldest} /usr/local/bin/skiff; mkdir -p /run/systemd/system"));
    let list_files =
        || cluster.inside("find /usr/local/bin /etc/systemd/system -type f -exec sha256sum {} + | sort");
    let before = list_files();

    for command in ["upgrade", "install server --disable-agent", "service check-upgrade"] {
        let refusal = cluster.try_inside(&format!("{} {command}", binary().display())).expect_err(command);
        assert!(refusal.contains(&way), "{command}: {refusal}");
        assert_eq!(list_files(), before, "{command}");
    }
}

#[test]
fn the_trial_of_its_own_upgrade_fails() {
    let cluster = Cluster::machine("old-release-trial", Form::Server);
    let (oldest, way) = install(&cluster);
    cluster.inside(&format!("install {oldest} /usr/local/bin/skiff.fallback"));
    let list_data = || cluster.inside(&format!("find {} || true", cluster.data().display()));
    let before = list_data();

    for command in ["service refresh".to_owned(), format!("{} --disable-agent", cluster.server_arguments())] {
        let refusal =
            cluster.try_inside(&format!("timeout 60 /usr/local/bin/skiff {command}")).expect_err(&command);
        assert!(refusal.contains(&way), "{command}: {refusal}");
    }
    assert_eq!(list_data(), before);
}

#[test]
fn a_server_on_trial_does_not_start_beside_its_node() {
    let cluster = Cluster::machine("old-release-node", Form::Server);
    install(&cluster);
    let server = format!("/usr/local/bin/skiff {} --disable-agent", cluster.server_arguments());
    cluster.start_program("server.log", &format!("exec setsid {server}"));
    cluster.wait_for_server();
    cluster.apply("{apiVersion: v1, kind: Node, metadata: {name: old}, status: {nodeInfo: {kubeletVersion: v1.37.1+skiff-0.1.0}}}");
    cluster.kill_nine("^/usr/local/bin/skiff server");

    cluster.inside("ln /usr/local/bin/skiff /usr/local/bin/skiff.fallback");
    let refusal = cluster.try_inside(&format!("timeout 60 {server}")).expect_err("an old node");
    assert!(refusal.contains("node old must be upgraded"), "{refusal}");
}

#[test]
fn a_package_does_not_restart_a_service_into_refused_flags() {
    let cluster = Cluster::machine("old-release-flags", Form::Server);
    install(&cluster);

    // A process of another file, with a gate that an earlier release accepted.
    std::fs::write(cluster.state().join("server"), "sleep 600; exit").expect("a script");
    let command =
        "exec -a /usr/local/bin/skiff bash server --kube-apiserver-arg feature-gates=SidecarContainers=true";
    cluster.start_program(
        "server.log",
        &format!("cd {}; exec setsid bash -c '{command}'", cluster.state().display()),
    );
    until(30, "the stand-in runs", || cluster.try_inside("pgrep -f '^/usr/local/bin/skiff server'").is_ok());

    let refusal =
        cluster.try_inside("/usr/local/bin/skiff service check-upgrade").expect_err("a removed gate");
    assert!(refusal.contains("would not start") && refusal.contains("SidecarContainers"), "{refusal}");
}
