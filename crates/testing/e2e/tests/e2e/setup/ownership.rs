//! Skiff changes nothing in another program's data directory, and removes only what it created.

use crate::harness::machine::{Cluster, Form, NODE, binary, repository};
use crate::setup::system::use_private_directories;

fn create_files(cluster: &Cluster, files: &str) {
    let data = cluster.data();
    cluster.inside(&format!(
        "for file in {files}; do echo theirs | install -D /dev/stdin {}/$file; done",
        data.display()
    ));
}

fn list_files(cluster: &Cluster) -> String {
    cluster.inside(&format!(
        "find {} ! -type d -printf '%P\\n' | LC_ALL=C sort | xargs",
        cluster.data().display()
    ))
}

/// Runs a command on the data directory. A server that wrongly starts is ended by the timeout.
fn skiff(cluster: &Cluster, command: &str) -> Result<String, String> {
    cluster.try_inside(&format!(
        "timeout 60 {} {command} --data-dir {}",
        binary().display(),
        cluster.data().display()
    ))
}

fn uninstall(cluster: &Cluster) {
    skiff(cluster, &format!("uninstall --delete-data --cgroup-root /skiff-{}", cluster.name()))
        .expect("uninstalled");
}

#[test]
fn no_command_changes_another_programs_directory() {
    let cluster = Cluster::machine("foreign-data", Form::Server);
    use_private_directories(&cluster);
    cluster.inside("iptables -t nat -N KUBE-SERVICES");
    let data = cluster.data();
    let describe = || cluster.inside(&format!("find {} -printf '%p %C@\\n'", data.display()));

    for (program, files) in [
        ("k3s", "server/db/state.db server/token storage/pvc-1_default_photos/one"),
        ("k3s or RKE2", "agent/client-kubelet.crt agent/containerd/containerd.log"),
        ("a kubelet", "cpu_manager_state pods/uid/etc-hosts"),
        ("etcd", "member/snap/db"),
    ] {
        create_files(&cluster, files);
        let before = describe();

        let agent = format!("agent --server https://{NODE}:6443 --token secret");
        for command in [
            "install server",
            "server --disable-agent",
            &agent,
            "snapshot restore file",
            "snapshot save",
            "store repair",
        ] {
            let refusal = skiff(&cluster, command).expect_err(command);
            assert!(refusal.contains(&format!("holds the data of {program}")), "{command}: {refusal}");
        }
        uninstall(&cluster);

        assert_eq!(describe(), before);
        cluster.inside(&format!("rm -r {}", data.display()));
    }
    cluster.inside("iptables -t nat -S KUBE-SERVICES");
}

#[test]
fn uninstall_leaves_the_users_files() {
    let cluster = Cluster::machine("own-data", Form::Server);
    use_private_directories(&cluster);
    let earlier = "photos/one server/tls/shop.crt storage/pvc-1_default_old/rows";
    create_files(&cluster, earlier);
    uninstall(&cluster);
    assert_eq!(list_files(&cluster), earlier);
    let refusal = skiff(&cluster, "cluster delete photos").expect_err("not a cluster");
    assert!(refusal.contains("nothing was deleted"), "{refusal}");

    cluster.start_skiff("server.log", &format!("{} --disable-agent", cluster.server_arguments()));
    cluster.wait_for_server();
    create_files(&cluster, "agent/later .skiff-overlay-test-1/lower/file");
    uninstall(&cluster);
    assert_eq!(list_files(&cluster), format!("agent/later {earlier}"));
}

#[test]
fn what_interrupted_checks_leave_fails_no_later_one() {
    let cluster = Cluster::machine("interrupted-checks", Form::Server);
    let data = cluster.data().display().to_string();
    let skiff = binary().display().to_string();

    // After `exec`, Skiff has the PID in the names. Other checks may fail on this machine.
    let report = cluster.inside(&format!(
        "sh -c 'mkdir -p {data}/.skiff-overlay-test-$$/lower && exec {skiff} check-config --data-dir {data}' || true"
    ));
    assert!(report.contains("overlayfs works"), "{report}");

    let server = format!("{} --disable-agent --write-kubeconfig {data}/copy", cluster.server_arguments());
    cluster.start_program("server.log", &format!("sh -c 'touch {data}/.skiff-$$ && exec {skiff} {server}'"));
    cluster.wait_for_server();
}

#[test]
fn uninstall_knows_the_files_of_a_released_version() {
    let cluster = Cluster::machine("released-data", Form::Server);
    use_private_directories(&cluster);
    let others = "photo server/notes storage/films/one";
    create_files(&cluster, others);
    let archive = repository().join("crates/testing/e2e/fixtures/format-1/embedded.tar.gz");
    cluster.inside(&format!(
        "tar -xzf {} -C {} --strip-components 1 data",
        archive.display(),
        cluster.data().display()
    ));

    uninstall(&cluster);
    assert_eq!(list_files(&cluster), others);
}
