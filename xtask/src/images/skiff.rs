//! Skiff's own image, which runs `skiff cluster` in a privileged container.

use serde_json::json;

use super::{GROUP, Image, PASSWD};

pub(super) const IMAGE: Image = Image {
    reference: "skiff.local/skiff:latest",
    archive: "skiff-image.tar",
    packages: &[
        "coreutils",
        "dash",
        "libacl1",
        "libattr1",
        "libbsd0",
        "libc6",
        "libedit2",
        "libgmp10",
        "libjansson4",
        "libmd0",
        "libmnl0",
        "libnftables1",
        "libnftnl11",
        "libpcre2-8-0",
        "libselinux1",
        "libtinfo6",
        "libxtables12",
        "netbase",
        "nftables",
        "util-linux",
    ],
    copies: &[
        ("out/bin/skiff", "usr/bin/skiff"),
        ("packaging/image/entrypoint", "usr/bin/entrypoint"),
        ("LICENSE", "LICENSE"),
        ("NOTICE", "NOTICE"),
        ("out/notices", "usr/share/doc/skiff"),
    ],
    files: &[("etc/passwd", PASSWD), ("etc/group", GROUP), ("etc/hosts", "127.0.0.1 localhost\n")],
    directories: &["root", "run", "tmp", "var/lib/skiff"],
    links: &[],
    config: || {
        json!({
            "Entrypoint": ["/usr/bin/entrypoint"],
            "Env": ["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "SKIFF_CLUSTERS=/var/lib/skiff/clusters"],
            "ExposedPorts": {"6443/tcp": {}},
            // A container's own overlayfs cannot hold the layers of other containers.
            "Volumes": {"/var/lib/skiff": {}},
        })
    },
};
