//! The packages of `make package`, and the small commands that come with them.

use api_machinery::VERSION;

use crate::harness::machine::{Cluster, Form, NODE, binary, repository, until};
use crate::harness::runtime::Runtime;
use crate::setup::laptop::{SCENARIOS, run_script};
use crate::setup::system::{SYSTEMCTL, use_private_directories};

/// Gives the machine writable system directories of its own.
fn overlay_system(cluster: &Cluster) {
    let layers = cluster.state().join("layers");
    cluster.inside(&format!(
        "for directory in /usr /etc /var/lib/dpkg; do layer={}$directory; mkdir -p $layer/upper $layer/work && \
         mount -t overlay -o lowerdir=$directory,upperdir=$layer/upper,workdir=$layer/work overlay $directory || exit; done; \
         for directory in /run/systemd /var/lib/cni; do mkdir -p $directory; mount -t tmpfs skiff-test $directory; done",
        layers.display()
    ));
}

fn check_small_commands(cluster: &Cluster) {
    assert!(cluster.inside("/usr/bin/skiff version").starts_with(&format!("skiff {VERSION}\n")));
    assert!(
        cluster.inside("/usr/bin/skiff version -o json").contains(&format!("\"gitVersion\": \"{VERSION}\""))
    );
    let build = cluster.inside("sha256sum /usr/bin/skiff | cut -c 1-12");
    assert!(cluster.inside("/usr/bin/skiff version").ends_with(&format!("Build: {build}")));
    assert!(cluster.inside("zcat /usr/share/man/man1/skiff-server.1.gz").contains("tls\\-san"));
    let complete = "bash -c '. /usr/share/bash-completion/completions/skiff; COMP_WORDS=(skiff server --tls-s); \
                    COMP_CWORD=2; _skiff skiff --tls-s server; echo $COMPREPLY'";
    assert_eq!(cluster.inside(complete), "--tls-san");
}

fn check_notices(cluster: &Cluster) {
    let notices = cluster.inside("cat /usr/share/doc/skiff/THIRD-PARTY-NOTICES");
    let expected = [
        "\ntokio 1.",
        "Tokio Contributors",
        "Mozilla Public License",
        "Microsoft Corporation",
        "apt-get source glibc=",
        "GNU LESSER GENERAL PUBLIC LICENSE",
    ];
    for text in expected {
        assert!(notices.contains(text), "the notices lack {text:?}");
    }
    assert!(!notices.contains("\nproptest "), "only tests link it");
}

fn check_sbom(cluster: &Cluster) {
    let packages = cluster.state().join("packages");
    let packages = packages.display();
    cluster.inside(&format!("{}/scripts/releasing/sbom {packages}/*.tar.gz", repository().display()));

    let sbom = cluster.inside(&format!("cat {packages}/skiff-*-linux-amd64.cdx.json"));
    let digest = cluster.inside(&format!("sha256sum {} | cut -c 1-64", binary().display()));
    for text in [
        "CycloneDX",
        "pkg:cargo/tokio@1.",
        "pkg:deb/debian/libc6-dev@",
        "pkg:deb/debian/libseccomp-dev@",
        "pkg:npm/prism-code-editor@",
        &digest,
    ] {
        assert!(sbom.contains(text), "the SBOM lacks {text:?}");
    }
    for text in ["pkg:cargo/proptest@", "pkg:cargo/windows-sys@", "/tmp/"] {
        assert!(!sbom.contains(text), "the SBOM has {text:?}");
    }
}

fn check_containerd_is_not_installed(cluster: &Cluster) {
    let installed_along = cluster.inside("dpkg-query --show --showformat '${Depends} ${Recommends}' skiff");
    assert!(!installed_along.contains("containerd"), "{installed_along}");
}

/// Tries the packages beside stand-ins for other releases, on another machine.
fn check_other_releases(builder: &Cluster) {
    let machine = Cluster::machine("package-releases", Form::Server);
    overlay_system(&machine);
    machine.inside(&format!("cp -r {}/packages {}", builder.state().display(), machine.state().display()));

    run_script(&machine, &format!("{SCENARIOS}/packages.sh"));
}

/// Runs `install.sh` on another machine, against the packages that were built on this one.
fn check_install_script(builder: &Cluster) {
    let machine = Cluster::machine("install-script", Form::Server);
    let state = machine.state().display();
    overlay_system(&machine);
    use_private_directories(&machine);

    let systemctl = SYSTEMCTL.replace("LOG", &format!("{state}/server.log"));
    std::fs::write(machine.state().join("systemctl"), systemctl).expect("a script");
    machine.inside(&format!("install {state}/systemctl /usr/local/bin"));
    machine.inside(&format!("cp -r {}/packages {state}", builder.state().display()));

    run_script(&machine, &format!("{SCENARIOS}/install.sh"));
}

/// Builds the packages in the directory `packages` of a new machine.
fn build_packages(machine_name: &str) -> Cluster {
    let builder = Cluster::machine(machine_name, Form::Server).with_runtime(Runtime::Unset);
    // The test binary is more than three times as large as a release's.
    builder.inside(&format!(
        "SKIFF_GZIP_LEVEL=1 {}/scripts/package {} {}/packages",
        repository().display(),
        binary().display(),
        builder.state().display()
    ));
    builder
}

#[test]
fn the_sbom_the_install_script_and_other_releases_fit_the_packages() {
    let builder = build_packages("package-builder");
    check_sbom(&builder);
    check_install_script(&builder);
    check_other_releases(&builder);
}

#[test]
fn the_packages_install_and_run_the_example_outside_the_checkout() {
    let cluster = build_packages("package");
    let packages = cluster.state().join("packages");
    let packages = packages.display();
    assert_eq!(cluster.inside(&format!("cd {packages} && sha256sum --check SHA256SUMS | grep -c OK")), "3");
    cluster.inside(&format!(
        "rpm --dbpath {packages}/../rpm --query --list --package {packages}/*.rpm | grep -x /usr/bin/skiff"
    ));
    cluster.inside(&format!("tar -tzf {packages}/*.tar.gz | grep -x 'skiff-.*/bin/skiff'"));

    overlay_system(&cluster);
    // Minimal systems tell dpkg to skip documentation.
    cluster.inside(&format!("dpkg --no-triggers --path-include='/usr/share/*' --install {packages}/*.deb"));
    check_small_commands(&cluster);
    check_notices(&cluster);
    check_containerd_is_not_installed(&cluster);

    cluster.prepare();
    cluster.inside(&format!("/usr/bin/skiff install {}", cluster.server_arguments()));
    let command = cluster.inside("sed -n 's/^ExecStart=//p' /etc/systemd/system/skiff-server.service");
    assert!(command.starts_with("\"/usr/bin/skiff\" \"server\""), "{command}");
    cluster.start_program("server.log", &format!("cd / && exec setsid {command}"));
    cluster.wait_for_server();

    let skiff =
        format!("cd / && env -u KUBECONFIG SKIFF_DATA_DIR={} /usr/bin/skiff", cluster.data().display());
    cluster.inside(&format!("{skiff} kubectl apply -f /usr/share/doc/skiff/examples/web.yaml"));
    cluster.inside(&format!("{skiff} kubectl -n default rollout status deployment/web --timeout=120s"));
    until(30, "the application responds", || {
        let page = cluster.try_inside(&format!("curl -s --max-time 2 http://{NODE}:30080/"));
        page.is_ok_and(|page| page.contains("Hello from Skiff"))
    });
    assert!(cluster.inside(&format!("{skiff} images list")).contains("nginx"));
    assert!(cluster.inside(&format!("{skiff} kubectl --help")).contains("kubectl controls"));

    // As the package's postinst does on a machine with systemd.
    let snapshot = cluster.inside("/usr/bin/skiff upgrade --snapshot-only");
    assert!(snapshot.starts_with("saved "), "{snapshot}");
    let upgrade = cluster.try_inside(&format!("{} upgrade", binary().display())).expect_err("dpkg's job");
    assert!(upgrade.contains("runs a package"), "{upgrade}");
    let removal = cluster.try_inside("dpkg --no-triggers --remove skiff").expect_err("the service needs it");
    assert!(removal.contains("Run 'skiff uninstall' first"), "{removal}");
    cluster.inside(&format!("{skiff} uninstall --cgroup-root /skiff-{}", cluster.name()));
    cluster.inside("test -x /usr/bin/skiff && dpkg --no-triggers --remove skiff && ! test -e /usr/bin/skiff");
}
