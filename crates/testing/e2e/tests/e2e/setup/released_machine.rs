//! The files that a release has put on a machine keep their meaning. See `fixtures/README.md`.

use crate::harness::machine::{Cluster, Form, binary};
use crate::setup::system::use_private_directories;

const ARCHIVE: &str = "crates/testing/e2e/fixtures/machine-f59f7a7e.tar.gz";

#[test]
fn an_installation_from_the_rpm_is_recognised_and_removed() {
    let cluster = Cluster::machine("released-machine", Form::Server);
    let state = cluster.state().display();
    for directory in ["/etc", "/usr/bin", "/usr/share", "/var/cache"] {
        let layers = format!("{state}/layers{directory}");
        cluster.inside(&format!(
            "set -e; mkdir -p {layers}; mount -t tmpfs layers {layers}; mkdir {layers}/upper {layers}/work; \
             mount -t overlay own -o lowerdir={directory},upperdir={layers}/upper,workdir={layers}/work {directory}"
        ));
    }
    use_private_directories(&cluster);
    cluster.inside(&format!(
        "set -e; tar -xzf {ARCHIVE} -C /; touch /usr/bin/skiff; mount --bind {} /usr/bin/skiff",
        binary().display()
    ));

    // A copy of the binary would miss the package's upgrades.
    let data = cluster.data();
    cluster.inside(&format!("/usr/bin/skiff install server --disable-agent --data-dir {}", data.display()));
    assert_eq!(cluster.inside("ls -A /usr/local/bin"), "");

    cluster.inside("/usr/bin/skiff uninstall");
    let left =
        cluster.inside(&format!("for file in $(tar -tzf {ARCHIVE}); do [ ! -e /$file ] || echo $file; done"));
    assert_eq!(left, "usr/share/skiff/installed-by-rpm");
}
