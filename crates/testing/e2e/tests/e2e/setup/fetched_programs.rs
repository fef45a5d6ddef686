//! etcd and kubectl from images, on a machine that has neither.

use managed_runtime::archive::{Content, Image, ImageFile};

use crate::harness::machine::{Cluster, Form, NODE, binary, repository, until};
use crate::node::registries::start_registry;

/// Writes the archive of an image with one program, at the path that the official image has. Returns the archive's path.
fn pack(cluster: &Cluster, name: &str, path: &str, program: &str) -> String {
    // The image has a script that runs the real program, whose size would only cost time.
    let script = format!("#!/bin/sh\nexec {} \"$@\"\n", repository().join(program).display());
    let image = Image {
        name: format!("registry.k8s.io/{name}"),
        files: vec![ImageFile {
            path: path.to_owned(),
            content: Content::File { bytes: script.into_bytes(), mode: 0o755 },
        }],
        entrypoint: Vec::new(),
        env: Vec::new(),
    };
    let archive = cluster.state().join(format!("{}.tar", name.replace(':', "-")));
    std::fs::write(&archive, image.pack("amd64").expect("packed")).expect("written");
    archive.display().to_string()
}

/// Serves the images from a mirror. Returns a config.yaml that names it.
fn start_mirror(cluster: &Cluster, images: &[(&str, &str)]) -> String {
    let directory = start_registry(cluster, images);
    let registries = directory.join("registries.yaml");
    std::fs::write(
        &registries,
        format!("mirrors: {{registry.k8s.io: {{endpoint: ['http://{NODE}:5000']}}}}"),
    )
    .expect("written");

    let config = directory.join("config.yaml");
    let settings =
        format!("private-registry: {}\ndisable-default-registry-endpoint: true", registries.display());
    std::fs::write(&config, settings).expect("written");
    config.display().to_string()
}

#[test]
fn a_member_takes_etcd_from_an_image_and_keeps_it() {
    let cluster = Cluster::machine("fetched-etcd", Form::Server);
    let newer = pack(&cluster, "etcd:v3.6.18", "usr/local/bin/etcd", "out/etcd-3.5/usr/bin/etcd");
    let config = start_mirror(&cluster, &[("etcd:v3.6.18", &newer)]);
    let arguments =
        format!("{} --cluster-init --disable-agent --config {config}", cluster.server_arguments());
    let without_etcd = format!("env PATH=/nonexistent {} {arguments}", binary().display());
    let stop = || {
        cluster.kill_control_plane();
        cluster.kill_nine("^[^ ]*etcd-3.5/usr/bin/etcd ");
    };

    cluster.start_program("server.log", &format!("exec setsid {without_etcd}"));
    cluster.wait_for_server();
    cluster.kubectl("create configmap kept");
    stop();

    // Debian's etcd 3.4 is in PATH now.
    cluster.start_skiff("server.log", &arguments);
    cluster.wait_for_server();
    cluster.kubectl("get configmap kept");
    stop();

    let older = pack(&cluster, "etcd:older", "usr/local/bin/etcd", "/usr/bin/etcd");
    cluster.inside(&format!("install -D {older} {}/agent/images/air-gap.tar", cluster.data().display()));
    let refusal = cluster
        .try_inside(&format!("timeout 60 {without_etcd} --etcd-image registry.k8s.io/etcd:older"))
        .expect_err("a downgrade");
    assert!(refusal.contains("but the cluster has etcd 3.5"), "{refusal}");

    std::fs::remove_file(cluster.data().join("server/programs/etcd")).expect("removed");
    let refusal = cluster.try_inside(&format!("timeout 60 {without_etcd}")).expect_err("no etcd");
    assert!(refusal.contains("this member's etcd is missing"), "{refusal}");
}

#[test]
fn an_ordinary_user_gets_kubectl_from_an_image() {
    let cluster = Cluster::machine("fetched-kubectl", Form::Server);
    let name = format!("kubectl:{}", api_machinery::VERSION.split('+').next().expect("a version"));
    let archive = pack(&cluster, &name, "bin/kubectl", "/srv/real-kubectl");
    let config = start_mirror(&cluster, &[(&name, &archive)]);

    // The checkout may be in a directory that only root can enter.
    cluster.inside(&format!(
        "scripts/mount-over /srv -t tmpfs none && touch /srv/skiff /srv/real-kubectl && mount --bind {} /srv/skiff && \
         mount --bind out/bin/kubectl /srv/real-kubectl && cp $(dirname {config})/registries.yaml /srv && \
         sed 's,/.*/,/srv/,' {config} >/srv/config.yaml",
        binary().display()
    ));
    let kubectl = |home: &str| {
        cluster.try_inside(&format!(
            "cd /srv && setpriv --reuid 1234 --regid 1234 --clear-groups env -i HOME=/srv/{home} SKIFF_CONFIG_FILE=/srv/config.yaml \
             /srv/skiff kubectl version --client 2>&1"
        ))
    };
    let first = kubectl("first").expect("kubectl is fetched");
    assert!(
        first.contains("taking it from registry.k8s.io/kubectl") && first.contains("Client Version"),
        "{first}"
    );

    cluster.kill_nine("^docker-registry");
    until(30, "the mirror is down", || cluster.inside("ss -Hltn").is_empty());
    assert!(!kubectl("first").expect("kubectl is kept").contains("taking it"));
    assert!(
        kubectl("second")
            .expect_err("no mirror")
            .contains("kubectl was not found in PATH, and cannot be taken")
    );
}
